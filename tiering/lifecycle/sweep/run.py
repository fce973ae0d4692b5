"""Classes that all parts of the cleanup job (`tiering sweep`) share: a run's settings, and the result for an item."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.held_ranges import lock_dataset_holds
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.plan.marks import LAKE
from tiering.lifecycle.planning.survey import require_dataset
from tiering.stores.ledger.records import TrashRecord
from tiering.stores.ledger.trash import lock_items
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

OBJECTS_AT_ONCE = 200
"""The number of objects deleted between two checks for legal holds. This limits how long placing a hold can wait."""


@dataclass(frozen=True, slots=True)
class SweepResult:
    """What the cleanup job did with one table, file or other item, and why.

    The item was kept if `is_kept` is true. Otherwise it was deleted, or would have been deleted without the dry run.
    """

    store: str
    location: str
    size_bytes: int
    reason: str
    is_kept: bool = False

    @classmethod
    def kept(cls, store: str, location: str, reason: str) -> SweepResult:
        """Create the result for an item that the cleanup job did not delete, with the reason."""
        return cls(store, location, 0, f"kept: {reason}", True)


@dataclass(frozen=True, slots=True)
class SweepRun:
    """The connections and settings of one run of the cleanup job.

    Attributes:
        now: The time that the caller gave, which may be in the future.
        clock: The earlier of `now` and the database server's time. The age of leftovers and `keep_until` dates are
            compared with this time, so that a wrong `now` cannot delete data early.
        ended_ids: If not None, the sweep deletes only the old copies with these IDs, whatever their undo window.
    """

    stores: Stores
    now: datetime
    clock: datetime
    actor: str
    dry_run: bool
    ended_ids: frozenset[int] | None = None

    def guard_destruction(self, needs: Collection[str] = ()) -> None:
        """Check that no database or bucket was restored unnoticed, before the cleanup job deletes data.

        This also advances the restore detection markers, so that restoring Tiering's metadata to an earlier time is
        noticed. The marker on S3 is always checked, and `needs` names further databases to check. A dry run does
        nothing.
        """
        if not self.dry_run:
            marks.guard_move(self.stores, "sweep", {LAKE, *needs}, advances=True)

    @contextmanager
    def claim_trash(self, items: Sequence[TrashRecord]) -> Iterator[tuple[Connection, list[TrashRecord]]]:
        """Lock old copies for deletion, and yield the metadata transaction and the copies that may be deleted.

        Copies that are under legal hold, or that an undo or another cleanup run is using, are left out. Delete the
        copies inside the `with` block: until it ends, nobody can place a legal hold on them or use them for an undo.
        """
        with self.stores.warm.transaction("sweep", items[0].location, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            holds = lock_dataset_holds(self.stores, connection, require_dataset(self.stores, items[0].dataset))
            unheld_items = [item for item in items if not holds.reason_for_copy(item.begin)]
            yield connection, lock_items(connection, unheld_items)
