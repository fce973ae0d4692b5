"""Which values a read may return, given the writes of its key. It does not import the product."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf


@dataclass
class Write:
    """A write and its monotonic times. One whose outcome is unknown keeps the defaults.

    Attributes:
        settled_at: it cannot replace a write that begins after this.
        visible_at: a read that begins after this gets its value or a later one.
    """

    began_at: float
    worker: int = 0
    acknowledged_at: float = inf
    settled_at: float = inf
    visible_at: float = inf

    def precedes(self, other: Write) -> bool:
        return other.began_at > (self.acknowledged_at if self.worker == other.worker else self.settled_at)


class Register:
    """The writes of one user's row or session, by version. None is the absence before the first."""

    def __init__(self) -> None:
        self.writes: dict[str | None, Write] = {None: Write(-inf, -1, -inf, -inf, -inf)}

    def fault_of(self, version: str | None, read_at: float) -> str:
        """Return "foreign", "stale", or nothing if a read that began at `read_at` may return this version."""
        if version not in self.writes:
            return "foreign"
        visible = [write for write in self.writes.values() if write.visible_at < read_at]
        return "stale" if any(map(self.writes[version].precedes, visible)) else ""
