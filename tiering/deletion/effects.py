"""What a delete needs from a kind of dataset. tables.py and documents.py implement it, and unit.py calls it."""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import Protocol

from psycopg2.extensions import connection as Connection

from tiering.deletion.request import Request, Target
from tiering.lifecycle.work import Work
from tiering.model import Dataset, Unit
from tiering.stores.ledger.records import MoveRecord, TrashRecord, UnitRecord
from tiering.stores.opening import Stores


class DeletionEffects(Protocol):
    """The effects of a delete and its undo on one unit. `connection` is the ledger's open transaction."""

    def trash_of(self, work: Work) -> tuple[str, str]:
        """Return the store and the location that keep the unit's deleted rows."""

    def versions(self, request: Request, unit: Unit, keys: Set[bytes]) -> set[bytes]:
        """Hash the rows with these keys that can still change, so that a later write is not deleted."""

    def hide_elsewhere(self, stores: Stores, dataset: Dataset, targets: Sequence[Target]) -> None:
        """Keep older versions of the selected rows in other units from reappearing."""

    def has_unretired_source(self, request: Request, connection: Connection, unit: Unit) -> bool:
        """Return whether a committed move has yet to remove its source."""

    def rewrite(self, work: Work, target: Target, old: UnitRecord) -> tuple[MoveRecord, int] | None:
        """Make and verify the unit's next generation. Return the move and the rows removed; None if it has no key."""

    def commit(self, work: Work, connection: Connection, old: UnitRecord) -> MoveRecord:
        """Make the next generation authoritative. A unit without rows leaves the ledger."""

    def delete_hot(self, work: Work, connection: Connection, target: Target) -> int:
        """Move the hot rows that have not changed to the trash, and return how many."""

    def retire_if_empty(self, work: Work, connection: Connection) -> bool:
        """Return whether an open move to the warm tier has no rows left. If so, trash what it has made."""

    def give_back(self, work: Work, connection: Connection, item: TrashRecord, home: UnitRecord | None) -> int:
        """Return the deleted rows whose key is in no tier to the hot store, and return how many."""
