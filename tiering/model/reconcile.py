"""The result of `tiering reconcile`, which makes Tiering's metadata match the data after a restore or a failover."""

from __future__ import annotations

from dataclasses import dataclass, field

from tiering.model.text import plural


@dataclass(frozen=True, slots=True)
class Repair:
    """One correction that `tiering reconcile` made, or would make in a dry run.

    `unit` names the affected time range, and is empty if the correction does not concern one. `may_lose_rows` is
    set in a dry run if only the real run can tell whether rows are lost.
    """

    dataset: str
    unit: str
    text: str
    may_lose_rows: bool = False


@dataclass(frozen=True, slots=True)
class Loss:
    """Moved rows that `tiering reconcile` could not find in any database or bucket.

    Attributes:
        is_substitution: Whether an older or newer copy of the time range is used instead. At least `row_count` rows
            differ in that copy. If `row_count` is 0, it is unknown whether any do.
    """

    dataset: str
    unit: str
    row_count: int
    text: str
    is_substitution: bool = False


@dataclass(frozen=True, slots=True)
class Reconciled:
    """The result of `tiering reconcile`: the mismatches that it found, the corrections that it made, and any lost
    rows.
    """

    divergences: tuple[str, ...]
    repairs: tuple[Repair, ...]
    losses: tuple[Loss, ...]
    lost_rows: int = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "lost_rows", sum(loss.row_count for loss in self.losses))

    @property
    def summary(self) -> str:
        """A one-line summary with the number of corrections and of lost rows."""
        if not (self.divergences or self.repairs or self.losses):
            return "the stores agree"
        fate = "lost or changed" if any(loss.is_substitution for loss in self.losses) else "lost"
        parts = [plural(len(self.repairs), "repair")]
        unverified_count = sum(1 for loss in self.losses if not loss.row_count)
        if self.lost_rows or not unverified_count:
            parts.append(f"{plural(self.lost_rows, 'row')} {fate}")
        if unverified_count:
            parts.append(f"{plural(unverified_count, 'result')} not verified")
        return ", ".join(parts)
