"""The steps of a delete or an update that differ between PostgreSQL tables and MongoDB collections.

tables.py, documents.py and updates/effects.py implement these interfaces, and unit.py calls them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence, Set
from dataclasses import dataclass
from datetime import datetime
from typing import Protocol

from psycopg2.extensions import connection as Connection

from tiering.corrections.plan import Span
from tiering.lifecycle import CorrectionRequest, MoveContext, RewriteEffects, UnitSelection
from tiering.lifecycle.schema import ColumnLayout
from tiering.model import Dataset, TimeFormat, Unit
from tiering.stores.ledger.columns import known_columns, without_timeline
from tiering.stores.ledger.move_details import CorrectionDetails
from tiering.stores.ledger.records import MoveKind, MoveRecord, TrashRecord, TrashStore, UnitRecord
from tiering.stores.ledger.validations import forget_samples
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class TrashedRows:
    """The rows that a delete removed from one time range, and that are kept for an undo.

    `item` says where they are kept. `record` says where the time range is stored now, and is None if it is hot.
    """

    context: MoveContext
    item: TrashRecord
    record: UnitRecord | None


class RowEffects(RewriteEffects, Protocol):
    """The steps that deletes and updates need besides the rewrite: saving the old rows, and changing the hot tier."""

    def record_start(
        self, context: MoveContext, connection: Connection, request: CorrectionRequest, target: UnitSelection
    ) -> MoveRecord:
        """Record what was selected and where the old rows will be saved, and write the audit trail."""
        dataset = context.dataset
        selected_count = len(target.keys) + target.hot_child_count
        details = context.record.details | CorrectionDetails(selected_count=selected_count) | request.details
        if dataset.time_format is not TimeFormat.DATE:  # an undo reads the trash by it
            details |= CorrectionDetails(time_format=dataset.time_format, time_zone=dataset.time_zone)
        audited = details.to_json()
        audited.pop("update_digest", None)  # it is the hash of a statement that may name a person
        identity, _ = known_columns(connection, dataset.name)
        details |= CorrectionDetails(table_identity=without_timeline(identity))
        context = context.with_record(context.advance(connection, context.record.state, details=details))
        context.record_trash(connection, *self.locate_trash(context))
        forget_samples(connection, context.unit)
        context.audit(connection, self.action, **audited, reason=request.reason)
        return context.record

    def locate_trash(self, context: MoveContext) -> tuple[TrashStore, str]:
        """Return the database and the table or collection in which the old rows are saved for an undo."""

    def change_hot_rows(self, context: MoveContext, connection: Connection, target: UnitSelection) -> int:
        """Delete or update the selected rows in the hot tier, saving the old rows for an undo. Return their number."""

    def retire_if_empty(self, context: MoveContext, connection: Connection) -> bool:
        """Return whether an unfinished move to the warm tier has no rows left to move.

        If so, the copies that the move has already made are handed to the cleanup job.
        """


class DeletionEffects(RowEffects, Protocol):
    """The steps that delete rows from a table or a collection, and that undo the delete."""

    kind: MoveKind = MoveKind.DELETE
    operation: str = "delete from"
    action: str = "delete"
    noun: str = "a delete"

    def describe_direct_delete(self, dataset: Dataset) -> str:
        """Return the part of an error hint that says how to delete directly from a dataset whose rows are never
        moved.
        """

    def hot_bounds(self, stores: Stores, dataset: Dataset) -> dict[datetime, datetime]:
        """Return the time bounds of the partitions in the hot database, as a map from each start to its end."""

    def require_no_conflict(self, stores: Stores, dataset: Dataset, keys: Iterable[bytes], span: Span) -> None:
        """Raise an error if the condition may have been evaluated on an incomplete version of a row in the time range
        `span`.
        """

    def prepare(self, stores: Stores, dataset: Dataset, read_layout: Callable[[Dataset], ColumnLayout]) -> None:
        """Do any setup that cannot run later, while the delete's transactions hold their locks."""

    def measure_trash(self, stores: Stores, dataset: Dataset, items: Sequence[TrashRecord]) -> int:
        """Return the disk space, in bytes, that the saved copies of deleted rows take in the hot database."""

    def hash_row_versions(self, request: CorrectionRequest, unit: Unit, keys: Set[bytes]) -> set[bytes]:
        """Hash the rows with these keys that the application can still write, so that a row changed later is not
        deleted.
        """

    def hide_older_versions(self, stores: Stores, dataset: Dataset, targets: Sequence[UnitSelection]) -> None:
        """Make sure that older versions of the selected rows, stored in other time ranges, do not reappear after the
        delete.
        """

    def restore_deleted_rows(self, connection: Connection, family: Sequence[TrashedRows]) -> list[int]:
        """Insert deleted rows into the hot database again, and return their number for each of the related tables in
        `family`.

        Child tables are restored first. A row is skipped if its key already exists in any tier.
        """
