"""Delete from a table. A warm or cold unit is rebuilt without the rows beside its old copy, as in a merge."""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.deletion.effects import DeletionEffects
from tiering.deletion.request import DeleteRequest, DeleteSelection
from tiering.deletion.stores.postgres import KEYS, ROWS, UnitRows
from tiering.lifecycle.install import install_dataset
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.move_context import MoveContext, fingerprint_of, verify_copy
from tiering.lifecycle.schema.columns import ColumnLayout, initial_defaults, read_layout
from tiering.lifecycle.schema.late_writes import unguard_emptied
from tiering.lifecycle.tables import hot_to_warm, merge
from tiering.lifecycle.tables.stored_unit import open_stored_unit
from tiering.lifecycle.tables.undo import in_hot, trashed_names
from tiering.model import Column, Dataset, State, Tier, Unit
from tiering.stores.ledger import takeover, trash
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, TrashRecord, UnitRecord, fingerprint_to_json
from tiering.stores.opening import Stores
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import late_guard, partitions
from tiering.stores.postgres.connection import identifier
from tiering.stores.warm.rehydrate import forget_copy


class TableDeletion(DeletionEffects):
    """Deletes from a table's units."""

    def describe_direct_delete(self, dataset: Dataset) -> str:
        """Name the hot table."""
        return f"{dataset.hot_table} with SQL"

    def key_columns(self, stores: Stores, dataset: Dataset) -> list[Column]:
        """Return the key with the hot table's present types."""
        by_name = {column.name: column for column in read_layout(stores, dataset).live}
        return [by_name[name] for name in dataset.key]

    def hot_bounds(self, stores: Stores, dataset: Dataset) -> dict[datetime, datetime]:
        """Return the bounds of the hot and sealed partitions."""
        with stores.hot.transaction("list partitions of", dataset.name, read_only=True) as connection:
            parts = partitions.hot_and_sealed(connection, dataset)
        return {part.begin: part.end for part in parts if part.is_bounded and part.begin and part.end}

    def prepare(self, stores: Stores, dataset: Dataset, read_layout: Callable[[Dataset], ColumnLayout]) -> None:
        """Give the sealed and warm tables the hot table's present columns, and read them."""
        install_dataset(stores, dataset)
        read_layout(dataset)

    def trash_of(self, work: MoveContext) -> tuple[str, str]:
        """Return the store and the name of the table that keeps the unit's deleted rows."""
        return "hot", _trash_table(work)

    def versions(self, request: DeleteRequest, unit: Unit, keys: Set[bytes]) -> set[bytes]:
        """Hash the hot, late and sealed rows that have these keys."""
        with request.stores.hot.transaction("delete from", unit.name) as connection:
            rows = UnitRows(
                connection,
                request.dataset,
                unit,
                [c.name for c in request.read_layout(request.dataset).require_compatible()],
            )
            rows.load_keys(partitions.hot_parent(request.dataset), keys)
            return rows.digests()

    def hide_elsewhere(self, stores: Stores, dataset: Dataset, targets: Sequence[DeleteSelection]) -> None:
        """Do nothing: the time is part of a row's key, so all its versions are in one unit."""

    def has_unretired_source(self, request: DeleteRequest, connection: Connection, unit: Unit) -> bool:
        """Return whether the hot database still has the sealed rows of a move that has committed."""
        if request.stores.is_one_database:
            return False
        with request.stores.hot.transaction("delete from", unit.name, read_only=True) as hot:
            return partitions.find(hot, request.dataset, partitions.sealed_parent(unit.dataset), unit) is not None

    def rewrite(self, work: MoveContext, target: DeleteSelection, old: UnitRecord) -> tuple[MoveRecord, int] | None:
        """Copy the unit without the keys, verify the copy, and keep the rows that it lacks in the trash.

        Returns:
            The VERIFIED move, and how many of those rows no hot row hides. None if the copy has none of the keys.
        """
        stores, subject, stored = work.stores, str(work.unit), work.stored_columns()
        stage, gone = merge.stage_unit(work, old), partitions.stage_table(work.unit, "late")
        hot_to_warm.create_stage(work, gone)
        with stores.warm.transaction("delete from", subject) as connection:
            rows = _rows(work, connection, stored)
            rows.load_keys(stage, target.keys)
            if not rows.copy_chosen(stage, gone):
                rows.drop_stage(stage, gone)
                return None
        # A cold unit was compared with its recorded fingerprint when it was loaded.
        source = identifier(stage) if old.tier is Tier.COLD else lake_file.warm_relation(work, stored)
        others = merge.fingerprint_by_keys(work, source, gone, stored, is_late=False)
        with stores.warm.transaction("delete from", subject) as connection:
            _rows(work, connection).leave_out(stage, gone)
        work = work.at(work.advance_and_commit(State.SEALED, row_count=others.row_count, bytes_before=old.size_bytes))
        is_written = old.tier is Tier.COLD and others.row_count > 0
        if is_written:
            work = work.at(lake_file.write_object(work, identifier(stage), stored))
        else:
            work = work.at(work.advance_and_commit(State.COPIED, target=stage))
        left = fingerprint_of(stores.warm, identifier(stage), work.dataset, stored, subject)
        if others.row_count or left.row_count:
            verify_copy(f"{subject} (remaining rows)", others, left, old.size_bytes)
        written = lake_file.verify_object(work, identifier(stage), stored) if is_written else None
        count = _keep(work, gone)
        return work.verified(details=MoveDetails(fingerprint=fingerprint_to_json(written) if written else None)), count

    def commit(self, work: MoveContext, connection: Connection, old: UnitRecord) -> MoveRecord:
        """Swap the copies. A unit that has no rows left leaves the ledger, like one that never had any."""
        stage = partitions.stage_table(work.unit, "rows")
        _rows(work, connection).drop_stage(partitions.stage_table(work.unit, "late"))
        if work.record.row_count:
            return merge.swap(work, connection, old, stage)
        _rows(work, connection).drop_stage(stage)
        if old.tier is Tier.COLD:
            forget_copy(connection, work.stores.warm_tables, work.dataset, work.unit.begin)
            lake_file.withdraw(work, connection, old)
        else:
            work.trash_partition(connection, old, "old")
        takeover.forget_unit(connection, work.unit)
        return work.record

    def forget_emptied(self, stores: Stores, dataset: Dataset, unit: Unit) -> None:
        """Stop guarding writes to the unit's range."""
        unguard_emptied(stores, dataset, unit)

    def delete_hot(self, work: MoveContext, connection: Connection, target: DeleteSelection) -> int:
        """Move the hot, late and sealed rows that have not changed to the trash atomically; return how many."""
        with in_hot(work, connection) as hot:
            rows = _rows(work, hot)
            rows.load_keys(partitions.hot_parent(work.dataset), target.keys)
            return rows.delete_unchanged(target.versions, _trash_table(work))

    def retire_if_empty(self, work: MoveContext, connection: Connection) -> bool:
        """Return whether an open move to the warm tier has no rows left. If so, its sealed table becomes trash."""
        with in_hot(work, connection) as hot:
            sealed = _rows(work, hot).sealed_table()
            if sealed is None:
                return not _rows(work, hot).has_hot_rows()
            if partitions.has_rows(hot, sealed):
                return False
            trash = partitions.trash_table(work.unit, work.record.move_id, "hot")
            hot_to_warm.retire_hot(hot, work.dataset.name, sealed, trash)
            late_guard.remove_unit(hot, work.unit)
            work.trash(connection, "hot", trash)
            return True

    def give_back(self, work: MoveContext, connection: Connection, item: TrashRecord, home: UnitRecord | None) -> int:
        """Insert the deleted rows into the hot table, except those whose key is in any tier; return how many."""
        key = tuple(column for column in work.columns() if column.name in work.dataset.key)
        with in_hot(work, connection) as hot:
            if not partitions.exists(hot, item.location):  # the delete was killed, or an erasure has emptied it
                return 0
            rows = _rows(work, hot)
            rows.create_keys(partitions.hot_parent(work.dataset))
            if home and home.tier is not Tier.EXPIRED:
                with open_stored_unit(work.stores, work.dataset, home, key) as copy:
                    copy.load_part(hot, KEYS)
            sources = trashed_names(work, hot, item.location, trash.field_ids(connection, item))
            return rows.insert_absent(item.location, sources, initial_defaults(work.columns()))


def _rows(work: MoveContext, connection: Connection, columns: Sequence[Column] = ()) -> UnitRows:
    return UnitRows(connection, work.dataset, work.unit, [column.name for column in columns or work.columns()])


def _keep(work: MoveContext, gone: str) -> int:
    with (
        work.stores.warm.transaction("read", gone, read_only=True) as reading,
        work.stores.hot.transaction("delete from", str(work.unit)) as writing,
    ):
        rows = _rows(work, writing)
        rows.create_rows()
        pgcopy.stream_table(reading, identifier(gone), writing, identifier(ROWS), work.columns())
        return rows.keep_unhidden(_trash_table(work))


def _trash_table(work: MoveContext) -> str:
    return partitions.trash_table(work.unit, work.record.details.delete_number, "deleted")
