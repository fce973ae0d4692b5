"""What an untier needs from a kind of dataset. untier.py calls these methods in their order here."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Protocol

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.move_context import MoveContext
from tiering.model import Dataset, Unit
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores


class UntierEffects(Protocol):
    """The effects of bringing one unit back. `connection` is the ledger's open transaction."""

    def has_unretired_source(self, stores: Stores, dataset: Dataset, unit: Unit) -> bool:
        """Return whether a committed move has yet to remove its source."""

    def prepare_hot_store(self, stores: Stores, dataset: Dataset) -> None:
        """Make the hot store ready for the rows, or raise why it cannot take them."""

    def copy_to_hot(
        self, context: MoveContext, connection: Connection, old_copy: UnitRecord
    ) -> AbstractContextManager[None]:
        """Copy the unit to the hot store and verify it, around a block that withdraws it from the lake."""

    def retire_warm_copy(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> None:
        """Put the unit's warm copy in the trash."""

    def hand_over_rows(self, stores: Stores, dataset: Dataset, unit: Unit) -> str:
        """Hand the rows to the application. Return why some of them stay, if any do."""
