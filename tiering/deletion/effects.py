"""What a delete needs from a kind of dataset. tables.py and documents.py implement it, and unit.py calls it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence, Set
from datetime import datetime
from typing import Protocol

from psycopg2.extensions import connection as Connection

from tiering.deletion.plan import Span
from tiering.deletion.request import DeleteRequest, DeleteSelection, TrashedRows
from tiering.lifecycle import MoveContext
from tiering.lifecycle.schema import ColumnLayout
from tiering.model import Dataset, Unit
from tiering.stores.ledger.records import MoveRecord, TrashRecord, UnitRecord
from tiering.stores.opening import Stores


class DeletionEffects(Protocol):
    """The effects of a delete and its undo on one unit. `connection` is the ledger's open transaction."""

    operation: str = "delete from"
    """Its name in errors."""
    action: str = "delete"
    """Its name in the audit trail."""
    noun: str = "a delete"

    def describe_direct_delete(self, dataset: Dataset) -> str:
        """Say where and how to delete from a dataset that does not move."""

    def hot_bounds(self, stores: Stores, dataset: Dataset) -> dict[datetime, datetime]:
        """Return start → end of the units that the hot store has laid out."""

    def require_no_conflict(self, stores: Stores, dataset: Dataset, keys: Iterable[bytes], span: Span) -> None:
        """Refuse a selection from a time range that may have seen only a part of a row."""

    def prepare(self, stores: Stores, dataset: Dataset, read_layout: Callable[[Dataset], ColumnLayout]) -> None:
        """Do what the locks of the later transactions would block."""

    def locate_trash(self, context: MoveContext) -> tuple[str, str]:
        """Return the store and the location that keep the unit's deleted rows."""

    def measure_trash(self, stores: Stores, dataset: Dataset, items: Sequence[TrashRecord]) -> int:
        """Return the bytes that deleted rows take in the hot store."""

    def hash_row_versions(self, request: DeleteRequest, unit: Unit, keys: Set[bytes]) -> set[bytes]:
        """Hash the rows with these keys that can still change, so that a later write is not deleted."""

    def hide_older_versions(self, stores: Stores, dataset: Dataset, targets: Sequence[DeleteSelection]) -> None:
        """Keep older versions of the selected rows in other units from reappearing."""

    def rewrite_unit(
        self, context: MoveContext, target: DeleteSelection, old_copy: UnitRecord
    ) -> tuple[MoveRecord, int] | None:
        """Make and verify the unit's next generation. Return the move and the rows removed; None if it has no key."""

    def commit(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> MoveRecord:
        """Make the next generation authoritative. A unit without rows leaves the ledger."""

    def delete_hot_rows(self, context: MoveContext, connection: Connection, target: DeleteSelection) -> int:
        """Move the hot rows that have not changed to the trash, and return how many."""

    def retire_if_empty(self, context: MoveContext, connection: Connection) -> bool:
        """Return whether an open move to the warm tier has no rows left. If so, trash what it has made."""

    def restore_deleted_rows(self, connection: Connection, family: Sequence[TrashedRows]) -> list[int]:
        """Return the deleted rows whose key is in no tier to the hot store, children first. Count each member's."""
