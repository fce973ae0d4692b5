"""Merge "late" rows, which were written after their time range was moved, into its warm table or Parquet file.

The merged copy is built beside the old copy and swapped in with one transaction, so a query always sees each key
exactly once. A late row replaces the older row with the same key. If the time range had expired but the policy no
longer expires it, it becomes warm again and contains only the late rows.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.checkpoints import CheckpointReport
from tiering.lifecycle.effects import CheckedTransitionEffects
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.move_context import (
    MoveContext,
    compared_columns,
    fingerprint_relation,
    require_equal_fingerprints,
    require_no_lost_rows,
    sum_piece_fingerprints,
    verify_copy,
)
from tiering.lifecycle.schema.value_changes import require_converted
from tiering.lifecycle.stores.stage_tables import drop_stage_table
from tiering.lifecycle.tables import hot_to_warm, merge_cold
from tiering.lifecycle.tables.seal import sealer_of
from tiering.lifecycle.tables.stage import Stage
from tiering.lifecycle.tables.stored_rows import rows_by_keys
from tiering.lifecycle.tables.supported_values import require_supported_values
from tiering.lifecycle.tables.unique_values import require_unique_values
from tiering.model import Column, ColumnPrint, Dataset, Fingerprint, State, Tier
from tiering.model.migration import ChangeKind
from tiering.model.versions import Change
from tiering.stores.ledger import takeover
from tiering.stores.ledger.move_details import MergeDetails
from tiering.stores.ledger.records import MoveRecord, TrashStore, UnitRecord, superseding_details
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import (
    column_list,
    execute,
    execute_format,
    fetch,
    identifier,
)
from tiering.stores.postgres.fingerprint import fingerprint
from tiering.stores.postgres.pieces import split_relation
from tiering.stores.postgres.unique_indexes import (
    UniqueIndex,
    count_shared_values,
)
from tiering.stores.warm.rehydrate import drop_read_copy


class TableMerge(CheckedTransitionEffects):
    """The steps of a move that merges newly written rows into a time range that is already in the warm or cold tier."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Move the rows to be merged from the hot table into a read-only holding table. Later rows wait for the next
        merge.
        """
        context.columns()  # raises on an incompatible type change before anything has moved
        require_converted(context.stores, context.dataset, tuple(ChangeKind))
        require_supported_values(context)
        return sealer_of(context.stores, context.dataset).seal_late_rows(context)

    def check(self, context: MoveContext) -> CheckpointReport:
        """Run the data quality checks of a hot-to-warm move on the rows to be merged."""
        return hot_to_warm.TableHotToWarm().check(context)

    def copy(self, context: MoveContext) -> MoveRecord:
        """Combine the old and the new rows: in a new Parquet file if the time range is cold, and otherwise in a staging
        table.
        """
        old_copy = context.unit_record()
        if old_copy.tier is Tier.COLD:
            return merge_cold.write_merged_file(context, old_copy)
        late_table = _stage_late_rows(context)
        select_kept = partial(rows_by_keys, context.dataset, table=late_table, are_listed=False)
        stage, row_count = stage_kept_rows(context, old_copy, select_kept)
        require_unique_values(context, partial(_count_conflicts, context, stage.table, late_table))
        row_count += stage.fill(identifier(late_table), context.columns())
        analyze_stage(stage)
        details = MergeDetails(stage_table=stage.table, late_table=late_table)
        return context.advance_and_commit(State.COPIED, target=stage.table, row_count=row_count, details=details)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Verify that the merged copy consists of exactly the new rows and the old rows that they do not replace."""
        old_copy = context.unit_record()
        if old_copy.tier is Tier.COLD:
            return merge_cold.verify_merged_file(context, old_copy)
        subject = str(context.unit)
        columns = context.columns()
        all_columns = context.stored_columns()
        stage = context.record.merge.stage_table
        late_table = context.record.merge.late_table
        old_rows = lake_file.warm_relation(context, all_columns) if old_copy.tier is Tier.WARM else None
        if context.dataset.append_only:
            _verify_appended_rows(context, old_copy, old_rows)
            return context.mark_verified()

        # Compare with the sealed table in the hot database. With two databases, `late_table` is an unverified copy.
        source = fingerprint_relation(
            context.stores.hot, identifier(context.record.source), context.dataset, columns, subject
        )
        late_fingerprint = _fingerprint_by_keys(context, identifier(stage), late_table, columns, is_late=True)
        verify_copy(f"{subject} (late rows)", source, late_fingerprint, context.record.bytes_before)
        if old_rows is not None:
            old_fingerprint = _fingerprint_by_keys(context, old_rows, late_table, all_columns, is_late=False)
            kept_fingerprint = _fingerprint_by_keys(context, identifier(stage), late_table, all_columns, is_late=False)
            require_equal_fingerprints(f"{subject} (older rows)", old_fingerprint, kept_fingerprint)
            replaced_rows = _fingerprint_by_keys(context, old_rows, late_table, all_columns, is_late=True)
            require_no_lost_rows(context, old_copy, old_fingerprint.row_count + replaced_rows.row_count)
        return context.mark_verified()

    def commit(self, context: MoveContext) -> MoveRecord:
        """Replace the old copy with the merged copy. The old copy and the table of new rows are kept for undo."""
        old_copy = context.unit_record()
        stage = context.record.merge.stage_table
        trash = partitions.trash_table(context.unit, context.record.move_id, "hot")
        with context.commit() as connection:
            # Lock the sealed table before the warm one, as readers of the live view do; the other order could deadlock.
            if context.stores.is_one_database:
                hot_to_warm.trash_sealed_table(connection, context.dataset.name, context.record.source, trash)
            elif context.record.merge.late_table:
                retire_table(context, connection, context.record.merge.late_table, "late")
            context.record_trash(connection, TrashStore.HOT, trash, context.record.bytes_before)
            record = _swap_unit_copy(context, connection, old_copy, stage)
            context.audit(connection, "merge", rows=context.record.row_count, tier=str(old_copy.tier))
            return context.with_record(record).advance(
                connection, State.COMMITTED, details=superseding_details(old_copy)
            )


def stage_kept_rows(
    context: MoveContext, old_copy: UnitRecord, select_kept: Callable[[sql.Composable], sql.Composable]
) -> tuple[Stage, int]:
    """Copy the warm rows that `select_kept` selects to a new staging table. Return that table and the row count."""
    stage = hot_to_warm.create_stage(context, partitions.stage_table(context.unit, "rows"))
    if old_copy.tier is Tier.EXPIRED:
        return stage, 0
    columns = context.stored_columns()
    names = column_list([column.name for column in columns])

    def insert_piece(connection: Connection, piece: sql.Composable) -> int:
        statement = sql.SQL("INSERT INTO {0} ({1}) SELECT {1} FROM {2}")
        return execute(connection, statement.format(identifier(stage.table), names, select_kept(piece)))

    return stage, stage.fill(lake_file.warm_relation(context, columns), columns, insert_piece)


def analyze_stage(stage: Stage) -> None:
    """Run ANALYZE on a staging table, so that the planner has statistics before queries read it."""
    with stage.transaction() as connection:
        execute_format(connection, "ANALYZE {}", stage.table)


def _swap_unit_copy(context: MoveContext, connection: Connection, old_copy: UnitRecord, stage: str) -> MoveRecord:
    """Replace a time range's current copy with the staging table or the new Parquet file, and keep the old copy for
    undo.
    """
    if old_copy.tier is Tier.COLD:
        drop_read_copy(connection, context.stores.warm_tables, context.dataset, context.unit.begin)
        return lake_file.publish_object(context, connection, replaces=old_copy)
    staged = UnitRecord(
        context.unit, Tier.WARM, stage, is_compressed=False, row_count=context.record.row_count, size_bytes=0
    )
    trash = partitions.trash_table(context.unit, context.record.move_id, "old")
    new = swap_warm(context.stores, connection, context.dataset, old_copy, staged, trash, context.record.change)
    if old_copy.tier is Tier.WARM:
        context.record_trash(connection, TrashStore.WARM, trash, partitions.size_bytes(connection, trash))
    return context.advance(connection, State.COMMITTED, target=new.location, bytes_after=new.size_bytes)


def replace_unit_copy(context: MoveContext, connection: Connection, old_copy: UnitRecord) -> MoveRecord:
    """Make a corrected copy of a time range the current one. If no rows remain, remove the time range's record."""
    stage = partitions.stage_table(context.unit, "rows")
    if context.record.row_count:
        return _swap_unit_copy(context, connection, old_copy, stage)
    drop_stage_table(connection, stage)
    if old_copy.tier is Tier.COLD:
        drop_read_copy(connection, context.stores.warm_tables, context.dataset, context.unit.begin)
        lake_file.withdraw_object(context, connection, old_copy)
    else:
        context.trash_partition(connection, old_copy, "old")
    takeover.forget_unit(connection, context.unit, context.record.change)
    return context.record


def swap_warm(
    stores: Stores,
    connection: Connection,
    dataset: Dataset,
    old_copy: UnitRecord,
    staged: UnitRecord,
    trash: str,
    change: Change,
) -> UnitRecord:
    """Make a staging table the warm copy of a time range, and return the new metadata record.

    The old warm table, if there is one, is renamed to `trash`.
    """
    warm = stores.warm_tables
    if old_copy.tier is Tier.WARM:
        warm.take(connection, dataset, old_copy, trash)
    location = warm.put(connection, dataset, staged.unit, staged.location)
    record = replace(staged, location=location, size_bytes=warm.size_bytes(connection, dataset, location))
    stores.ledger.put_unit(connection, record, change)
    return record


def retire_table(context: MoveContext, connection: Connection, table: str, kind: str) -> None:
    """Hand a table in the warm database to the cleanup job, if it exists. `kind` is the suffix of its new name."""
    if partitions.relation_exists(connection, table):
        trash = partitions.trash_table(context.unit, context.record.move_id, kind)
        partitions.rename_table(connection, table, trash)
        context.record_trash(connection, TrashStore.WARM, trash, partitions.size_bytes(connection, trash))


def _stage_late_rows(context: MoveContext) -> str:
    """Return the name of a table in the warm database with the rows to be merged, copying them there if necessary."""
    if context.stores.is_one_database:
        return context.record.source
    stage = partitions.stage_table(context.unit, "late")
    hot_to_warm.copy_to_stage(context, context.record.source, stage)
    return stage


def _count_conflicts(context: MoveContext, stage: str, late_table: str, index: UniqueIndex) -> int:
    split = split_relation(context.stores.warm, identifier(stage), str(context.unit))
    return sum(split.map("check", lambda connection, piece: count_shared_values(connection, index, piece, late_table)))


def _verify_appended_rows(context: MoveContext, old_copy: UnitRecord, old_rows: sql.Composable | None) -> None:
    """Verify the checksum of a merged copy for a table that has no key.

    Whole rows are hashed, because checksums per column would miss values swapped between rows with the same time.
    """
    columns = context.stored_columns()
    expected = _hash_whole_rows(context, identifier(context.record.source), context.columns())
    if old_rows is not None:
        # The row count is taken from the ledger, or else the commit would hide that the old copy has lost rows.
        expected += replace(_hash_whole_rows(context, old_rows, columns), row_count=old_copy.row_count)
    actual = _hash_whole_rows(context, identifier(context.record.merge.stage_table), columns)
    require_equal_fingerprints(str(context.unit), expected, actual)


def _hash_whole_rows(context: MoveContext, relation: sql.Composable, columns: tuple[Column, ...]) -> Fingerprint:
    """Compute a checksum from the text of each whole row, treating stored columns that are not in `columns` as NULL."""
    names = {column.name for column in columns}
    values = [sql.Identifier(c.name) if c.name in names else sql.NULL for c in context.stored_columns()]
    statement = sql.SQL('SELECT count(*), coalesce(sum(hashtextextended(ROW({})::text COLLATE "C", 0)), 0) FROM {}')

    def hash_piece(connection: Connection, piece: sql.Composable) -> Fingerprint:
        [(row_count, hash_sum)] = fetch(connection, statement.format(sql.SQL(", ").join(values), piece))
        return Fingerprint(row_count, (ColumnPrint("*", row_count, int(hash_sum) % 2**64),))

    return sum_piece_fingerprints(split_relation(context.stores.warm, relation, str(context.unit)), hash_piece)


def _fingerprint_by_keys(
    context: MoveContext, relation: sql.Composable, late_table: str, columns: tuple[Column, ...], *, is_late: bool
) -> Fingerprint:
    """Compute the checksum of the rows whose key occurs in `late_table` or, if `is_late` is false, does not occur
    there.
    """
    dataset = context.dataset

    def hash_piece(connection: Connection, piece: sql.Composable) -> Fingerprint:
        rows = rows_by_keys(dataset, piece, late_table, are_listed=is_late)
        return fingerprint(connection, rows, compared_columns(dataset, columns), dataset.key)

    return sum_piece_fingerprints(split_relation(context.stores.warm, relation, str(context.unit)), hash_piece)
