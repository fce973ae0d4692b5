"""What is asked of an operator: a program or cloud service that runs servers, and would undo what we did ourselves."""

from __future__ import annotations

from datetime import datetime
from typing import Protocol


class Promoter(Protocol):
    """Lets a region's copy take writes.

    Attributes:
        streams_log: the copy is a standby of PostgreSQL, which can be asked how far it is. Else the service copies by
            its own means, and a planned promotion waits for that.
    """

    streams_log: bool

    def why_not(self) -> str:
        """Say what would keep it from promoting; empty if nothing."""

    def promote(self, *, is_planned: bool = False) -> None:
        """Promote the copy; may be called again. `is_planned`: the old primary lives."""


class Resizer(Protocol):
    """Keeps a number of nodes: masters of Redis, or replicas of PostgreSQL."""

    def count(self) -> int:
        """Count the nodes that there are to be."""

    def why_busy(self) -> str:
        """Say why their number should not change now; empty if it may."""

    def resize(self, nodes: int) -> None:
        """Ask for a number of nodes, without waiting for them."""


class PostgresOperator(Promoter, Resizer, Protocol):
    """Runs a PostgreSQL, and owns its configuration."""

    def is_fenced(self) -> bool:
        """Tell whether it was we who made it read-only."""

    def set_fenced(self, is_fenced: bool) -> None:
        """Ask for `default_transaction_read_only` on all its servers, or take that back."""

    def measure_readers(self, now: datetime) -> dict[str, float]:
        """Say what share of its processors each replica uses; the primary, while there is none."""
