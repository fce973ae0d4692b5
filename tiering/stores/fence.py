"""Stop an operation from writing after it has lost a lock, and track whether the operation has written anything.

The storage clients check the operation's locks before every PostgreSQL commit and before every write to MongoDB or S3.
An operation therefore cannot forget the check. `lifecycle/operations/` registers the running operations with this
module.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from tiering import errors


@dataclass(eq=False)
class RunningOperation:
    """An operation that has begun. Each of `lock_checks` returns whether one of its locks is still held."""

    name: str
    subject: str
    lock_checks: list[Callable[[], bool]] = field(default_factory=list)
    watches_writes: bool = True
    has_written: bool = False
    lake_tables: set[str] = field(default_factory=set)
    lost_lock: errors.StoreUnavailable | None = None

    def require_locks(self) -> None:
        """Raise StoreUnavailable if the operation has lost one of its locks, for example because PostgreSQL
        restarted.
        """
        if not all(is_held() for is_held in self.lock_checks):
            cause = "the operation stopped because its lock was lost when the database connection closed"
            self.lost_lock = errors.StoreUnavailable(self.name, self.subject, cause, "Run the command again.")
            raise self.lost_lock


class WriteFence:
    """Tracks the running operations of all threads, and checks before each write that they still hold their locks."""

    def __init__(self) -> None:
        self.running: list[RunningOperation] = []

    @property
    def watches_writes(self) -> bool:
        """Whether any running operation needs `admit_write` to be called. If not, a commit can skip a query."""
        return any(operation.watches_writes for operation in tuple(self.running))

    def admit_write(self) -> None:
        """Check before a write that every running operation still holds its locks, and note that each has written.

        Raise StoreUnavailable if an operation has lost a lock.
        """
        for operation in tuple(self.running):
            operation.require_locks()
            operation.has_written = True

    def note_lake_commit(self, table: str) -> None:
        """Record in every running operation that this Iceberg table is being changed."""
        for operation in tuple(self.running):
            operation.lake_tables.add(table)
