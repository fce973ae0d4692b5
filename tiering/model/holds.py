"""The value type for legal holds, which protect rows from being changed or deleted."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from tiering.model import Unit


@dataclass(frozen=True, slots=True)
class Hold:
    """An active legal hold on the time range `[begin, end)` of a dataset, or on the whole dataset if `begin` is None.

    If the hot database was down when a hold was placed, `end` is None until Tiering has looked up the held time range.
    """

    dataset: str
    begin: datetime | None
    reason: str
    placed_by: str
    end: datetime | None = None

    @property
    def name(self) -> str:
        """The name by which commands refer to the hold: `market_bars` or `market_bars/2024-01-05`."""
        return Unit(self.dataset, self.begin, self.begin).name if self.begin else self.dataset

    def overlaps(self, begin: datetime, end: datetime) -> bool:
        """Return whether this legal hold covers any part of the time range `[begin, end)`."""
        if self.begin is None:
            return True
        return self.begin < end and (self.end is None or begin < self.end)
