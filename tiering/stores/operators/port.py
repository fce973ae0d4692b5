"""The interfaces through which Tiering asks an operator to promote or resize database servers.

An operator is a program or cloud service that manages the servers, such as Patroni or Amazon Aurora. Tiering must go
through the operator, because the operator would undo changes made directly on the servers.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Protocol

from tiering import errors


class NotPromoted(errors.HeldError):
    """Raised when a promotion was refused or never requested.

    Unlike a promotion that timed out, it cannot take effect later.
    """


@contextmanager
def not_promoted_on(*families: type[errors.TieringError]) -> Iterator[None]:
    """Re-raise errors of the given types as NotPromoted, to signal that the promotion certainly did not happen."""
    try:
        yield
    except families as exc:
        raise NotPromoted(exc.operation, exc.subject, exc.cause, exc.hint) from exc


class Promoter(Protocol):
    """The interface for promoting a region's database replica to primary, through the service that manages it.

    Attributes:
        streams_log: Whether the replica is an ordinary PostgreSQL standby whose WAL replay position can be queried.
            Otherwise the service uses its own replication, and waits for that during a planned promotion.
        restarts: Whether the service restarts the server after a promotion, in order to change `archive_mode` from
            `always`.
    """

    streams_log: bool
    restarts: bool = False

    def promotion_obstacle(self, *, is_planned: bool = False) -> str | None:
        """Return why the replica cannot be promoted; None if it can."""

    def promote(self, *, is_planned: bool = False) -> None:
        """Promote the replica to primary. `is_planned` means that the old primary is still up. Repeating the call is
        safe.
        """


class Resizer(Protocol):
    """The interface for changing the number of Redis masters or PostgreSQL replicas in a managed cluster.

    Attributes:
        may_scale_in: Whether the autoscaler may remove nodes. Otherwise only a person may remove them.
    """

    may_scale_in: bool = False

    def node_count(self) -> int:
        """Return the desired number of nodes."""

    def busy_reason(self) -> str:
        """Return why the cluster should not be resized now, or an empty string if it may be."""

    def resize(self, nodes: int) -> None:
        """Request a number of nodes, without waiting for them."""


class PostgresOperator(Promoter, Resizer, Protocol):
    """The interface to a service that manages a PostgreSQL cluster, such as Aurora or CloudNativePG."""

    def fencing_obstacle(self) -> str | None:
        """Return why Tiering would be unable to make the cluster read-only, or None if no reason is known."""

    def is_fenced(self) -> bool:
        """Return whether Tiering, and not an administrator, has made the cluster read-only."""

    def set_fenced(self, is_fenced: bool) -> None:
        """Make all of the cluster's servers read-only through `default_transaction_read_only`, or writable again."""

    def measure_readers(self, now: datetime) -> dict[str, float]:
        """Return the CPU utilization of each replica, or of the primary if there are no replicas."""

    def measure_primary(self, now: datetime) -> dict[str, float]:
        """Return {primary's name: CPU utilization}, or an empty dict if adding a replica would not take over reads."""
