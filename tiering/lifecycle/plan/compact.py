"""Choose which small Parquet files to combine into larger ones."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering.model import Unit

TARGET_BYTES = 128 << 20
"""The target size of a compacted file. Parquet readers perform best between 64 and 256 MiB."""

SMALL_BYTES = 32 << 20
"""Files of this size or larger are not compacted, because the gain would be small."""

INPUTS_MIN = 2


@dataclass(frozen=True, slots=True)
class CompactionPart:
    """One of the small Parquet files that compaction can combine, with its time range, size and row count."""

    unit: Unit
    location: str
    size_bytes: int
    row_count: int


@dataclass(frozen=True, slots=True)
class CompactionGroup:
    """The Parquet files, oldest first, that compaction combines into one file."""

    parts: tuple[CompactionPart, ...]

    @property
    def begin(self) -> datetime:
        """The start of the period that the combined file covers."""
        return self.parts[0].unit.begin

    @property
    def end(self) -> datetime:
        """The end of the period that the combined file covers."""
        return self.parts[-1].unit.end

    @property
    def size_bytes(self) -> int:
        """The total size of the files to combine. The combined file is somewhat smaller."""
        return sum(part.size_bytes for part in self.parts)

    def __str__(self) -> str:
        return f"{self.parts[0].unit.name} … {self.parts[-1].unit.slug} ({len(self.parts)} files)"


def plan_groups(
    parts: Sequence[CompactionPart],
    partition: str,
    compacted_parts: Sequence[Collection[str]],
    stale_locations: Collection[str] = (),
    *,
    target_bytes: int = TARGET_BYTES,
    small_bytes: int = SMALL_BYTES,
) -> tuple[CompactionGroup, ...]:
    """Group consecutive small Parquet files for compaction, within each Iceberg partition and up to the target size.

    Args:
        parts: The dataset's files whose rows are visible to Iceberg readers.
        partition: The Iceberg table's partitioning: "day", "month", "year", or "" for none.
        compacted_parts: The input files of each earlier compaction. A group with exactly the same files is skipped.
        stale_locations: Files that external readers would misread. They are rewritten whatever their size.
        target_bytes: The maximum size of a group.
        small_bytes: Files of this size or larger are left alone.
    """
    groups: list[list[CompactionPart]] = []
    open_group: list[CompactionPart] = []
    size_bytes = 0
    for part in sorted(parts, key=lambda p: p.unit.begin):
        if part.size_bytes >= small_bytes:
            continue
        is_full = size_bytes + part.size_bytes > target_bytes
        if open_group and (
            is_full or _partition_key(open_group[-1].unit, partition) != _partition_key(part.unit, partition)
        ):
            groups.append(open_group)
            open_group = []
            size_bytes = 0
        open_group.append(part)
        size_bytes += part.size_bytes
    groups.append(open_group)

    existing_groups = {frozenset(locations) for locations in compacted_parts}
    # A large file forms a group of its own, which is due only if the file is stale.
    groups += [[part] for part in parts if part.size_bytes >= small_bytes]
    due_groups = []
    for group in groups:
        locations = frozenset(part.location for part in group)
        is_stale = any(location in stale_locations for location in locations)
        if is_stale or (len(group) >= INPUTS_MIN and locations not in existing_groups):
            due_groups.append(CompactionGroup(tuple(group)))
    return tuple(due_groups)


def _partition_key(unit: Unit, partition: str) -> tuple[int, ...]:
    """Return the Iceberg partition of a time range. Without partitioning, return its year, so no file spans several
    years.
    """
    begin = unit.begin
    parts = {"day": (begin.year, begin.month, begin.day), "month": (begin.year, begin.month)}
    return parts.get(partition, (begin.year,))


def compacted_key(group: CompactionGroup, sha256: str) -> str:
    """Return the object key of a compacted file: `lake/posts/joined/20240105-20240131-<hash>.parquet`."""
    first = group.parts[0].unit
    last = group.parts[-1].unit
    return f"lake/{first.dataset}/joined/{first.slug}-{last.slug}-{sha256[:16]}.parquet"
