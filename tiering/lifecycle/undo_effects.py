"""The interface through which moves of tables and collections are undone or cancelled.

File datasets need no implementation, because their objects never leave their bucket.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.undo import UndoPlan
from tiering.lifecycle.schema.columns import ColumnLayout
from tiering.model import Dataset, Unit
from tiering.stores.ledger.records import MoveRecord, TrashRecord, UnitRecord
from tiering.stores.opening import Stores


class UndoEffects(Protocol):
    """The database-specific steps of undoing or cancelling a move, implemented for PostgreSQL and for MongoDB.

    In each method, `connection` is the open transaction in Tiering's metadata database.
    """

    def prepare(self, dataset: Dataset, read_layout: Callable[[Dataset], ColumnLayout]) -> None:
        """Before the undo's transaction begins, run the queries that its locks would block."""

    def trash_exists(self, stores: Stores, dataset: Dataset, item: TrashRecord, move: MoveRecord) -> bool:
        """Return whether an old copy that was kept for undo still exists in the hot or warm database."""

    def emptied_moves(self, stores: Stores, dataset: Dataset, moves: Sequence[MoveRecord]) -> list[MoveRecord]:
        """Return the unfinished moves to the warm tier whose source rows have all been removed by `tiering delete`."""

    def cancel(self, context: MoveContext, connection: Connection) -> None:
        """Put back the rows that an unfinished move has taken, and leave the copies that it has made to the cleanup
        job.
        """

    def recount(self, context: MoveContext, connection: Connection, unit: Unit) -> None:
        """Correct the recorded row count of a warm time range after its move was cancelled."""

    def require_complete(self, context: MoveContext, plan: UndoPlan) -> None:
        """Raise CorruptCopy if the old copy that the undo would restore is missing rows."""

    def give_back(self, context: MoveContext, connection: Connection, plan: UndoPlan) -> int:
        """Put the rows that the undone moves had merged back where they came from, and return their number."""

    def retire(self, context: MoveContext, connection: Connection, plan: UndoPlan) -> None:
        """Take the time range's current warm copy out of use, and keep it until the cleanup job deletes it."""

    def reinstate(self, context: MoveContext, connection: Connection, plan: UndoPlan, unit: Unit) -> UnitRecord:
        """Make the old copy that was kept for undo the time range's warm copy again, and return its metadata record."""

    def finish(
        self,
        context: MoveContext,
        connection: Connection,
        plan: UndoPlan,
        cold: UnitRecord | None,
        items: Sequence[TrashRecord],
    ) -> None:
        """Make the last updates to Tiering's metadata at the end of an undo.

        `cold` is the record of the restored Parquet file, if any. `items` are the time range's old copies.
        """
