"""The result of reconciling the stores after a restore or a failover."""

from __future__ import annotations

from dataclasses import dataclass, field

from tiering.model.text import plural


@dataclass(frozen=True, slots=True)
class Repair:
    """One change that a reconciliation made, or that a dry run would make. `unit` is empty if it has none."""

    dataset: str
    unit: str
    text: str


@dataclass(frozen=True, slots=True)
class Loss:
    """Rows that had left the hot tier and are in no store now.

    Attributes:
        is_substitution: the unit continues with an earlier or later copy, in which at least that many rows differ.
    """

    dataset: str
    unit: str
    row_count: int
    text: str
    is_substitution: bool = False


@dataclass(frozen=True, slots=True)
class Reconciled:
    """The result of a reconciliation. `divergences` says how the stores differed from the ledger."""

    divergences: tuple[str, ...]
    repairs: tuple[Repair, ...]
    losses: tuple[Loss, ...]
    lost_rows: int = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "lost_rows", sum(loss.row_count for loss in self.losses))

    @property
    def summary(self) -> str:
        """The result in one line."""
        if not (self.divergences or self.repairs or self.losses):
            return "the stores agree"
        fate = "lost or changed" if any(loss.is_substitution for loss in self.losses) else "lost"
        return f"{plural(len(self.repairs), 'repair')}, {plural(self.lost_rows, 'row')} {fate}"
