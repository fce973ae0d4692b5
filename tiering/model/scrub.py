"""The result of `tiering scrub`, which checks the Parquet files on S3 for damage and repairs them."""

from __future__ import annotations

from dataclasses import dataclass

from tiering.model.text import format_bytes, plural

BUDGET_GIB = 10
"""The default number of GiB that one run of `tiering scrub` reads from S3."""


@dataclass(frozen=True, slots=True)
class DamagedObject:
    """A cold-tier file on S3 that was found to be missing or damaged.

    Attributes:
        code: The problem code, which is the same as in `tiering fsck`.
        repaired_from: Where an intact copy was taken from, or would be in a dry run. Empty if there is no intact copy.
        remedy: What the operator should do. Empty if the file can be repaired automatically.
    """

    subject: str
    location: str
    code: str
    finding: str
    repaired_from: str
    remedy: str


@dataclass(frozen=True, slots=True)
class ScrubReport:
    """The result of checking the cold-tier files on S3 for damage.

    Attributes:
        object_count: The number of files whose presence and size were checked.
        read_count, read_bytes: The number and total size of the files that were also read completely.
        archived_count: The number of files that were not read because of their S3 storage class.
    """

    dry_run: bool
    object_count: int
    read_count: int
    read_bytes: int
    archived_count: int
    damaged: tuple[DamagedObject, ...]

    @property
    def unrepaired(self) -> tuple[DamagedObject, ...]:
        """The objects that are still missing or damaged."""
        return tuple(damaged for damaged in self.damaged if self.dry_run or not damaged.repaired_from)

    @property
    def summary(self) -> str:
        """A one-line summary of how many files were read, found damaged and repaired."""
        if not self.object_count:
            return "nothing was checked: there is no cold unit"
        read_text = (
            f"read {self.read_count:,} of {plural(self.object_count, 'object')} ({format_bytes(self.read_bytes)})"
        )
        if unread_count := self.object_count - self.read_count:
            read_text += f", checked only the presence and size of {unread_count:,}"
        if not self.damaged:
            return f"{read_text}, no damage"
        repaired_count = len(self.damaged) - len(self.unrepaired)
        return f"{read_text}, {len(self.damaged):,} missing or damaged, {repaired_count:,} repaired"
