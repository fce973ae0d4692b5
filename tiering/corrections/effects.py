"""What a delete needs from a kind of dataset. tables.py and documents.py implement it, and unit.py calls it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence, Set
from datetime import datetime
from typing import Protocol

from psycopg2.extensions import connection as Connection

from tiering.corrections.plan import Span
from tiering.corrections.request import DeleteRequest, DeleteSelection, TrashedRows
from tiering.lifecycle import MoveContext
from tiering.lifecycle.schema import ColumnLayout
from tiering.model import Dataset, Unit
from tiering.stores.ledger.records import MoveRecord, TrashRecord, UnitRecord
from tiering.stores.opening import Stores


class DeletionEffects(Protocol):
    """The store-specific steps that delete rows from one unit, or undo the delete.

    `connection` is always an open transaction on the ledger's database.
    """

    operation: str = "delete from"
    """The operation's name in error messages."""
    action: str = "delete"
    """The operation's name in the audit trail."""
    noun: str = "a delete"

    def describe_direct_delete(self, dataset: Dataset) -> str:
        """Say where and how to delete from a dataset that does not move."""

    def hot_bounds(self, stores: Stores, dataset: Dataset) -> dict[datetime, datetime]:
        """Map the start of each partition in the hot store to its end."""

    def require_no_conflict(self, stores: Stores, dataset: Dataset, keys: Iterable[bytes], span: Span) -> None:
        """Raise an error if the search of `span` may have evaluated the condition on an incomplete row."""

    def prepare(self, stores: Stores, dataset: Dataset, read_layout: Callable[[Dataset], ColumnLayout]) -> None:
        """Do any setup that cannot run later, while the delete's transactions hold their locks."""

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
        """Write and verify a new version of the unit without the selected rows.

        Return the move and the number of removed rows, or None if the unit contains none of the selected keys.
        """

    def commit(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> MoveRecord:
        """Record the rewritten unit in the ledger, or remove the unit's record if no rows remain."""

    def delete_hot_rows(self, context: MoveContext, connection: Connection, target: DeleteSelection) -> int:
        """Move the hot rows that have not changed to the trash, and return how many."""

    def retire_if_empty(self, context: MoveContext, connection: Connection) -> bool:
        """Return whether an unfinished move to the warm tier has no rows left to move.

        If so, put the copies that the move has made in the trash.
        """

    def restore_deleted_rows(self, connection: Connection, family: Sequence[TrashedRows]) -> list[int]:
        """Put deleted rows back into the hot store, and return their number for each dataset in `family`.

        Children are restored first. A row is skipped if its key already exists in any tier.
        """
