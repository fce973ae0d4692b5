"""Delete rows of a PostgreSQL table from all storage tiers.

Moved rows are never changed in place. For a warm or cold time range, a new copy without the deleted rows is built next
to the old copy, and then replaces it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import datetime
from functools import partial

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.corrections.effects import DeletionEffects, TrashedRows
from tiering.corrections.plan import Span
from tiering.corrections.stores.postgres import KEYS, ROWS, UnitRows
from tiering.lifecycle import (
    CorrectionRequest,
    MoveContext,
    UnitSelection,
    drop_stage_table,
    fingerprint_relation,
    install_dataset,
    require_equal_fingerprints,
)
from tiering.lifecycle.lake import FileRewrite, open_rewrite, warm_relation, write_verified_file
from tiering.lifecycle.schema import (
    ColumnLayout,
    initial_defaults,
    require_converted,
    require_deletable,
    require_table_for_return,
    warn_of_unconverted_trash,
)
from tiering.lifecycle.tables import (
    WRITE_BYTES,
    Stage,
    analyze_stage,
    create_stage,
    find_matching_positions,
    map_trashed_columns,
    open_stored_unit,
    replace_unit_copy,
    select_positions,
    stage_kept_rows,
    trash_sealed_table,
)
from tiering.model import Column, Dataset, Fingerprint, State, Tier, Unit
from tiering.model.migration import ChangeKind
from tiering.stores.arrow.sizes import row_sizes
from tiering.stores.ledger import trash
from tiering.stores.ledger.records import MoveRecord, TrashRecord, TrashStore, UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import late_guard, partitions
from tiering.stores.postgres.connection import identifier, map_errors
from tiering.stores.postgres.copy import stream_table, write_rows
from tiering.stores.postgres.hypertables.compressed_writes import skip_invalidation
from tiering.stores.postgres.matching import read_row_filter
from tiering.stores.postgres.pieces import split_relation
from tiering.stores.postgres.rows.transfer import datasets_in_batch


class TableDeletion(DeletionEffects):
    """Deletes rows of a PostgreSQL table from every storage tier, one time range at a time."""

    def describe_direct_delete(self, dataset: Dataset) -> str:
        """Return the part of an error hint that tells the user to delete from the hot table with SQL."""
        return f"{dataset.hot_table} with SQL"

    def hot_bounds(self, stores: Stores, dataset: Dataset) -> dict[datetime, datetime]:
        """Return the time bounds of the table's partitions in the hot database, as a map from each start to its end."""
        with stores.hot.transaction("list partitions of", dataset.name, read_only=True) as connection:
            parts = partitions.list_hot_and_sealed(connection, dataset)
        return {part.begin: part.end for part in parts if part.is_bounded and part.begin and part.end}

    def require_no_conflict(self, stores: Stores, dataset: Dataset, keys: Iterable[bytes], span: Span) -> None:
        """Do nothing. Unlike a MongoDB document, a row that is written again always contains all its columns."""

    def prepare(
        self,
        stores: Stores,
        dataset: Dataset,
        read_layout: Callable[[Dataset], ColumnLayout],
        operation: str = "delete from",
    ) -> None:
        """Add any new columns of the application's table to Tiering's own tables, and check that rows can be
        deleted.
        """
        install_dataset(stores, dataset)
        require_deletable(stores, dataset)
        # The condition has seen the values from before a migration, so it may have selected other rows.
        require_converted(stores, dataset, (ChangeKind.VALUES, ChangeKind.TEXT), operation)
        read_layout(dataset)

    def locate_trash(self, context: MoveContext) -> tuple[TrashStore, str]:
        """Return the database and the table in which the time range's deleted rows are saved for an undo."""
        return TrashStore.HOT, _trash_table(context)

    def measure_trash(self, stores: Stores, dataset: Dataset, items: Sequence[TrashRecord]) -> int:
        """Return the total size in bytes of the tables that hold deleted rows for an undo."""
        with stores.hot.transaction("measure the trash of", dataset.name, read_only=True) as connection:
            tables = partitions.existing_relations(connection, [item.location for item in items])
            return sum(partitions.size_bytes(connection, table) for table in tables)

    def hash_row_versions(self, request: CorrectionRequest, unit: Unit, keys: Set[bytes]) -> set[bytes]:
        """Return a hash of each row in the hot database that has one of these keys."""
        with request.stores.hot.transaction("delete from", unit.name) as connection:
            rows = open_unit_rows(
                connection, request.dataset, unit, request.read_layout(request.dataset).require_compatible()
            )
            rows.load_keys(rows.hot_table, keys)
            return rows.hash_rows()

    def hide_older_versions(self, stores: Stores, dataset: Dataset, targets: Sequence[UnitSelection]) -> None:
        """Do nothing. The time is part of a row's key, so all versions of a row are in the same time range."""

    def rewrite_unit(
        self, context: MoveContext, target: UnitSelection, old_copy: UnitRecord
    ) -> tuple[MoveRecord, int] | None:
        """Write and verify a copy of the time range without the selected rows, and save those rows for an undo.

        Returns:
            The verified move, and the number of removed rows that readers could see. None if the old copy contains none
            of the selected keys.
        """
        context = context.with_record(context.advance_and_commit(State.SEALED, bytes_before=old_copy.size_bytes))
        deleted_rows = create_stage(context, partitions.stage_table(context.unit, "late"))
        rewrite = _rewrite_cold_unit if old_copy.tier is Tier.COLD else _rewrite_warm_unit
        record = rewrite(context, target, old_copy, deleted_rows)
        if record is None:
            with deleted_rows.transaction(is_paced=False) as connection:
                drop_stage_table(connection, deleted_rows.table)
            return None
        return record, _copy_to_trash(context, deleted_rows.table)

    def commit(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> MoveRecord:
        """Make the new copy the one that readers use. If no rows remain, remove the record of the time range."""
        return commit_table_rewrite(context, connection, old_copy, _trash_table(context))

    def change_hot_rows(self, context: MoveContext, connection: Connection, target: UnitSelection) -> int:
        """Delete the selected rows from the hot database unless they have changed, and return their number.

        The rows are saved for an undo in the same transaction.
        """
        with context.hot_transaction(connection) as hot:
            rows = _unit_rows(context, hot)
            rows.load_keys(rows.hot_table, target.keys)
            if target.record:  # a refresh would compute this range without the rows that have moved
                skip_invalidation(hot)
            children = {}
            for child in datasets_in_batch(context.dataset)[1:]:
                child_move = replace(context.record, unit=replace(context.unit, dataset=child.name))
                child_context = replace(context, dataset=child, record=child_move)
                children[_trash_table(child_context)] = _unit_rows(child_context, hot)
            count = rows.delete_unchanged(target.versions, _trash_table(context), children)
            for table in (_trash_table(context), *children):
                trash.set_size(connection, TrashStore.HOT, table, partitions.size_bytes(hot, table))
            return count

    def retire_if_empty(self, context: MoveContext, connection: Connection) -> bool:
        """Return whether an unfinished move to the warm tier has no rows left. If so, its empty table goes to the
        cleanup job.
        """
        with context.hot_transaction(connection) as hot:
            sealed = _unit_rows(context, hot).sealed_table()
            if sealed is None:
                return not _unit_rows(context, hot).has_hot_rows()
            if partitions.has_rows(hot, sealed):
                return False
            trash = partitions.trash_table(context.unit, context.record.move_id, "hot")
            trash_sealed_table(hot, context.dataset.name, sealed, trash)
            late_guard.remove_unit(hot, context.unit)
            context.record_trash(connection, TrashStore.HOT, trash)
            return True

    def restore_deleted_rows(self, connection: Connection, family: Sequence[TrashedRows]) -> list[int]:
        """Insert the deleted rows again in one transaction, and return their number for each of the related tables.

        Child rows are first inserted into a holding table. They reach the application's table together with their
        parent rows.
        """
        with family[0].context.hot_transaction(connection) as hot:
            return [_restore_rows(connection, hot, trashed) for trashed in family]


def commit_table_rewrite(
    context: MoveContext, ledger: Connection, old_copy: UnitRecord, trash_table: str
) -> MoveRecord:
    """Commit the new copy that a delete or an update has written, and record the size of the saved old rows."""
    with context.hot_transaction(ledger) as hot:
        trash.set_size(ledger, TrashStore.HOT, trash_table, partitions.size_bytes(hot, trash_table))
    drop_stage_table(ledger, partitions.stage_table(context.unit, "late"))
    return replace_unit_copy(context, ledger, old_copy)


def _restore_rows(ledger: Connection, hot: Connection, trashed: TrashedRows) -> int:
    """Insert the deleted rows of one table, except those whose key is in any tier; return how many."""
    context = trashed.context
    dataset = context.dataset
    table = trashed.item.location
    warn_of_unconverted_trash(context.stores, dataset, trashed.item.move_id)
    if not partitions.relation_exists(hot, table):  # the delete was killed, or an erasure has emptied it
        return 0
    require_table_for_return(hot, dataset)
    sources = map_trashed_columns(context, hot, table, trash.field_ids(ledger, trashed.item))
    rows = _unit_rows(context, hot)
    if dataset.append_only:  # the trash lacks the columns that were added since
        rows = replace(rows, key=list(sources))
    rows.create_keys_table()
    if trashed.record and trashed.record.tier is not Tier.EXPIRED:
        key = tuple(column for column in context.columns() if column.name in rows.key)
        narrow = read_row_filter(
            hot, table, [c for c in key if c.name in dataset.key and sources.get(c.name) == c.name]
        )
        with open_stored_unit(context.stores, dataset, trashed.record, key) as copy:
            copy.load_part(hot, KEYS, narrow)
    return rows.insert_absent(table, sources, initial_defaults(context.columns()))


@contextmanager
def _connect_with_keys(context: MoveContext, target: UnitSelection) -> Iterator[Connection]:
    """Open a connection to the warm database, and load the selected keys into a temporary table that lasts until it
    closes.
    """
    subject = str(context.unit)
    with (
        closing(context.stores.warm.connect(f"delete from {subject}")) as connection,
        map_errors("delete from", subject),
    ):
        like = partitions.warm_parent(context.dataset.name)
        _unit_rows(context, connection).load_keys(like, target.keys, on_commit="PRESERVE ROWS")
        connection.commit()
        yield connection


def divide_cold_rows(
    context: MoveContext, target: UnitSelection, rewrite: FileRewrite, selected_rows: Stage
) -> Iterator[pa.RecordBatch] | None:
    """Return an iterator over the file's unselected rows, or None if the file contains no selected row.

    Consuming the iterator also copies the selected rows to the staging table `selected_rows`.
    """
    written_bytes = 0

    def copy_selected_rows(batch: pa.RecordBatch) -> None:
        nonlocal written_bytes
        written_bytes += int(row_sizes(batch).sum())
        # A few rows are no bulk write, so a stale replication slot does not hold them up.
        with selected_rows.transaction(is_paced=written_bytes > WRITE_BYTES) as connection:
            write_rows(connection, identifier(selected_rows.table), rewrite.columns, [batch])

    with _connect_with_keys(context, target) as connection:
        rows = _unit_rows(context, connection)
        like = partitions.warm_parent(context.dataset.name) if context.dataset.append_only else KEYS
        positions = find_matching_positions(connection, rewrite, KEYS, rows.selected_condition(), rows.key, like)
    return rewrite.without_rows(select_positions(positions), copy_selected_rows) if positions else None


def _rewrite_cold_unit(
    context: MoveContext, target: UnitSelection, old_copy: UnitRecord, deleted_rows: Stage
) -> MoveRecord | None:
    with open_rewrite(context, old_copy, context.stored_columns()) as rewrite:
        all_rows = rewrite.expected
        kept_rows = divide_cold_rows(context, target, rewrite, deleted_rows)
        if kept_rows is None:
            return None
        record = write_verified_file(context, rewrite, kept_rows)
    _verify_parts(context, all_rows, rewrite.expected, deleted_rows)
    return record


def divide_warm_rows(
    context: MoveContext, target: UnitSelection, old_copy: UnitRecord, selected_rows: Stage
) -> tuple[Stage, int, int] | None:
    """Split a warm time range: copy the selected rows to `selected_rows`, and all other rows to a new staging table.

    Returns:
        The new staging table, its row count, and the number of selected rows. None if no selected row was found.
    """
    columns = context.stored_columns()
    split = split_relation(context.stores.warm, warm_relation(context, columns), str(context.unit))
    selected_count = 0
    with _connect_with_keys(context, target) as connection:
        rows = replace(_unit_rows(context, connection), columns=[column.name for column in columns])
        for piece in split.pieces:
            selected_rows.pacer.wait()
            with connection:
                selected_count += rows.copy_selected_rows(piece.relation, selected_rows.table)
                split.require_unchanged(connection)
    if not selected_count:
        return None
    stage, row_count = stage_kept_rows(context, old_copy, partial(rows.without_keys_of, selected_rows.table))
    return stage, row_count, selected_count


def _rewrite_warm_unit(
    context: MoveContext, target: UnitSelection, old_copy: UnitRecord, deleted_rows: Stage
) -> MoveRecord | None:
    parts = divide_warm_rows(context, target, old_copy, deleted_rows)
    if parts is None:
        return None
    stage, row_count, deleted_count = parts
    # Rows that the old copy has lost stay in the count, so that `fsck` still finds the loss.
    row_count = max(row_count, old_copy.row_count - deleted_count)
    analyze_stage(stage)
    context = context.with_record(context.advance_and_commit(State.COPIED, target=stage.table, row_count=row_count))
    all_rows = fingerprint_stored_rows(context, warm_relation(context, context.stored_columns()))
    _verify_parts(context, all_rows, fingerprint_stored_rows(context, identifier(stage.table)), deleted_rows)
    return context.mark_verified()


def _verify_parts(context: MoveContext, all_rows: Fingerprint, kept_rows: Fingerprint, deleted_rows: Stage) -> None:
    """Verify by checksum that the remaining rows and the deleted rows together equal the rows of the old copy."""
    both_parts = kept_rows + fingerprint_stored_rows(context, identifier(deleted_rows.table))
    require_equal_fingerprints(f"{context.unit} (remaining and deleted rows)", all_rows, both_parts)


def fingerprint_stored_rows(context: MoveContext, relation: sql.Composable) -> Fingerprint:
    """Compute the checksum of a table or subquery in the warm database, over all columns that moved rows have."""
    columns = context.stored_columns()
    return fingerprint_relation(context.stores.warm, relation, context.dataset, columns, str(context.unit))


def open_unit_rows(connection: Connection, dataset: Dataset, unit: Unit, columns: Sequence[Column]) -> UnitRows:
    """Create the object that runs a delete's SQL on one time range. `columns` are the columns of the hot table."""
    names = [column.name for column in columns]
    return UnitRows(connection, dataset, unit, names, names if dataset.append_only else dataset.key)


def _unit_rows(context: MoveContext, connection: Connection) -> UnitRows:
    return open_unit_rows(connection, context.dataset, context.unit, context.columns())


def _copy_to_trash(context: MoveContext, deleted_table: str) -> int:
    with (
        context.stores.warm.transaction("read", deleted_table, read_only=True) as reader,
        context.stores.hot.transaction("delete from", str(context.unit)) as writer,
    ):
        rows = _unit_rows(context, writer)
        rows.create_rows_table()
        stream_table(reader, identifier(deleted_table), writer, identifier(ROWS), context.columns())
        return rows.trash_visible_rows(_trash_table(context))


def _trash_table(context: MoveContext) -> str:
    return partitions.trash_table(context.unit, context.record.correction.number, "deleted")
