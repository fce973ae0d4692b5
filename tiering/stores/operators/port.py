"""The interfaces of an operator: a program or cloud service that manages servers and would undo direct changes."""

from __future__ import annotations

from datetime import datetime
from typing import Protocol


class Promoter(Protocol):
    """Promotes a region's replica.

    Attributes:
        streams_log: the replica is a PostgreSQL standby whose replay position can be queried. Otherwise the service has
            its own replication, and a planned promotion waits for it.
    """

    streams_log: bool

    def why_not(self) -> str:
        """Return why the replica cannot be promoted; empty if it can."""

    def promote(self, *, is_planned: bool = False) -> None:
        """Promote the replica; idempotent. `is_planned`: the old primary is up."""


class Resizer(Protocol):
    """Maintains a number of nodes: Redis masters or PostgreSQL replicas."""

    def count(self) -> int:
        """Return the desired number of nodes."""

    def why_busy(self) -> str:
        """Return why the number should not change now; empty if it may."""

    def resize(self, nodes: int) -> None:
        """Request a number of nodes, without waiting for them."""


class PostgresOperator(Promoter, Resizer, Protocol):
    """Manages a PostgreSQL cluster and owns its configuration."""

    def is_fenced(self) -> bool:
        """Return whether our fence, and not an administrator, made the cluster read-only."""

    def set_fenced(self, is_fenced: bool) -> None:
        """Request `default_transaction_read_only` on all its servers, or remove that setting."""

    def measure_readers(self, now: datetime) -> dict[str, float]:
        """Return the CPU utilization of each replica, or of the primary if there are no replicas."""
