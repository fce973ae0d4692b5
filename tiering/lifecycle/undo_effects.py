"""What undoing or cancelling a move needs from a kind of dataset. Files have no effects: they never leave."""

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
    """The effects on one unit. `connection` is the ledger's open transaction."""

    def prepare(self, dataset: Dataset, read_layout: Callable[[Dataset], ColumnLayout]) -> None:
        """Run the queries that the transaction's locks would block."""

    def trash_exists(self, stores: Stores, dataset: Dataset, item: TrashRecord, move: MoveRecord) -> bool:
        """Return whether the hot or warm store still has a trash item."""

    def emptied_moves(self, stores: Stores, dataset: Dataset, moves: Sequence[MoveRecord]) -> list[MoveRecord]:
        """Return those of the open moves to the warm tier whose source a delete has emptied and trashed."""

    def cancel(self, context: MoveContext, connection: Connection) -> None:
        """Give back what an open move has taken, and trash what it has made."""

    def recount(self, context: MoveContext, connection: Connection, unit: Unit) -> None:
        """Correct a warm unit's record after its move was cancelled."""

    def require_complete(self, context: MoveContext, plan: UndoPlan) -> None:
        """Raise CorruptCopy if the returning copy lacks rows."""

    def give_back(self, context: MoveContext, connection: Connection, plan: UndoPlan) -> int:
        """Return the trashed late rows to where they came from, and count them."""

    def retire(self, context: MoveContext, connection: Connection, plan: UndoPlan) -> None:
        """Trash the present warm copy."""

    def reinstate(self, context: MoveContext, connection: Connection, plan: UndoPlan, unit: Unit) -> UnitRecord:
        """Make the trashed copy the unit's warm copy."""

    def finish(
        self,
        context: MoveContext,
        connection: Connection,
        plan: UndoPlan,
        cold: UnitRecord | None,
        items: Sequence[TrashRecord],
    ) -> None:
        """Complete the ledger, given the lake object that has returned, if any, and the unit's trash."""
