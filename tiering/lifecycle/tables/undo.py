"""Undo moves of PostgreSQL tables: reattach the old copy that was kept, and put merged rows back into the hot table."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.undo import UndoPlan
from tiering.lifecycle.schema.columns import ColumnLayout, initial_defaults, wanted_columns, wanted_compressed_columns
from tiering.lifecycle.schema.dropped_tables import require_table_for_return
from tiering.lifecycle.schema.value_changes import warn_of_unconverted_trash
from tiering.lifecycle.tables import hot_to_warm
from tiering.lifecycle.tables.saved_file import unpack_saved_file
from tiering.model import Column, Dataset, Tier, Transition, Unit
from tiering.stores.ledger import trash
from tiering.stores.ledger.columns import has_dropped_column, sync_columns, tag_columns
from tiering.stores.ledger.records import MoveRecord, TrashRecord, TrashStore, UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import fetch_value, identifier
from tiering.stores.postgres.hypertables.compressed_copy import CompressedCopy, expand_copy
from tiering.stores.postgres.late_rows import return_rows

log = logging.getLogger(__name__)


def _is_sealed(connection: Connection, table: str, dataset: str) -> bool:
    return table.startswith("hot.") and partitions.parent_table(connection, table) == partitions.sealed_parent(dataset)


def _return_rows(context: MoveContext, hot: Connection, table: str, field_ids: Mapping[str, int]) -> None:
    require_table_for_return(hot, context.dataset)
    return_rows(
        hot,
        table,
        context.dataset,
        map_trashed_columns(context, hot, table, field_ids),
        initial_defaults(context.columns()),
        context.unit,
    )


def map_trashed_columns(
    context: MoveContext, hot: Connection, table: str, field_ids: Mapping[str, int]
) -> dict[str, str]:
    """Map each column name of the hot table to its name in an old copy, using field ids because columns can be
    renamed.
    """
    _warn_of_lost_columns(hot, context.unit, table, field_ids, context.columns())
    present_names = {name for name, _, _ in partitions.described_columns(hot, table)}
    old_names = {field_id: name for name, field_id in field_ids.items()}
    names = {c.name: old_names.get(c.field_id, "") if field_ids else c.name for c in context.columns()}
    return {new: old for new, old in names.items() if old in present_names}


def _warn_of_lost_columns(
    connection: Connection, unit: Unit, table: str, field_ids: Mapping[str, int], columns: Sequence[Column]
) -> None:
    """Log a warning if an old copy has lost one of these columns because its type was dropped with `DROP … CASCADE`."""
    if not has_dropped_column(connection, table):
        return
    present_names = {name for name, _, _ in partitions.described_columns(connection, table)}
    lost_ids = {field_id for name, field_id in field_ids.items() if name not in present_names}
    if names := [column.name for column in columns if column.field_id in lost_ids]:
        log.warning(
            "rows of %s return without their values of %s, which DROP … CASCADE has destroyed. Only a backup has them.",
            unit.name,
            ", ".join(names),
        )


def _count_rows(connection: Connection, aggregate: str, table: str) -> int:
    return int(fetch_value(connection, sql.SQL("SELECT {} FROM {}").format(sql.SQL(aggregate), identifier(table))) or 0)


class TableUndo:
    """The PostgreSQL-specific steps of undoing a committed move or cancelling an unfinished one."""

    def prepare(self, dataset: Dataset, read_layout: Callable[[Dataset], ColumnLayout]) -> None:
        """Call `read_layout` to load the dataset's columns before the undo takes its locks."""
        read_layout(dataset)

    def trash_exists(self, stores: Stores, dataset: Dataset, item: TrashRecord, move: MoveRecord) -> bool:
        """Return whether a table that was kept for undo still exists.

        After a crash, a table in the hot database may still have the name that it had during the move.
        """
        database = stores.hot if item.store == TrashStore.HOT else stores.warm
        with database.transaction("find", item.location, read_only=True) as connection:
            is_sealed = item.store == TrashStore.HOT and _is_sealed(connection, move.source, item.dataset)
            return is_sealed or partitions.relation_exists(connection, item.location)

    def emptied_moves(self, stores: Stores, dataset: Dataset, moves: Sequence[MoveRecord]) -> list[MoveRecord]:
        """Return the unfinished moves whose source table was emptied and set aside by `tiering delete`.

        If the hot and warm tiers share a database there are none, because the delete cancels the move in the same
        transaction.
        """
        if stores.is_one_database:
            return []
        by_trash = {partitions.trash_table(move.unit, move.move_id, "hot"): move for move in moves}
        with stores.hot.transaction("list trash of", dataset.name, read_only=True) as connection:
            trashed = partitions.existing_relations(connection, list(by_trash))
            return [by_trash[table] for table in trashed if not partitions.has_rows(connection, table)]

    def cancel(self, context: MoveContext, connection: Connection) -> None:
        """Put the rows that an unfinished merge has taken back into the hot table. The cleanup job drops most staging
        tables.
        """
        if context.dataset.table and context.record.transition is Transition.HOT_TO_WARM:
            # This copy may have rows that were deleted or erased while it was being filled.
            CompressedCopy(context.dataset, context.unit).discard(connection)
        name = context.dataset.name
        sealed = partitions.hot_partition(context.unit)
        trash = partitions.trash_table(context.unit, context.record.move_id, "hot")
        with context.hot_transaction(connection) as hot:
            if context.unit.generation > 1 and _is_sealed(hot, sealed, name):
                _return_rows(context, hot, sealed, {})
                hot_to_warm.trash_sealed_table(hot, name, sealed, trash)
            # With two databases, an earlier attempt may have trashed the table without committing in the ledger.
            if partitions.relation_exists(hot, trash):
                context.record_trash(connection, TrashStore.HOT, trash, context.record.bytes_before)

    def give_back(self, context: MoveContext, connection: Connection, plan: UndoPlan) -> int:
        """Copy the rows that the undone moves had merged back into the hot table, and return their number.

        A row is skipped, but counted, if the hot table has a newer row with its key. With two databases, this commits
        before the undo does. If the undo then fails, the next merge applies the same rows again.
        """
        warn_of_unconverted_trash(context.stores, context.dataset, plan.move.correction.number or plan.move.move_id)
        sources = {move.move_id: move.source for move in plan.moves}
        count = 0
        # The items are ordered newest first, so the newest version of a key is the one that returns.
        for item in plan.late:
            with context.hot_transaction(connection) as hot:
                # A crash after the move's commit has left the table sealed under its original name.
                if not partitions.relation_exists(hot, item.location):
                    hot_to_warm.trash_sealed_table(hot, context.dataset.name, sources[item.move_id], item.location)
                _return_rows(context, hot, item.location, trash.field_ids(connection, item))
                count += _count_rows(hot, "count(*)", item.location)
        return count

    def retire(self, context: MoveContext, connection: Connection, plan: UndoPlan) -> None:
        """Detach the time range's current warm table, if it exists, and keep it until the cleanup job drops it."""
        if plan.present.tier is Tier.WARM and partitions.parent_table(connection, plan.present.location):
            context.trash_partition(connection, plan.present, "undone")

    def reinstate(self, context: MoveContext, connection: Connection, plan: UndoPlan, unit: Unit) -> UnitRecord:
        """Reattach the old table that was kept for undo as the time range's warm copy, after updating its columns."""
        assert plan.copy is not None, "a table's unit returns to the warm tier only with a copy"
        table = plan.copy.location
        expand_copy(connection, table)
        unpack_saved_file(context.stores, connection, table)
        dataset = context.dataset
        warm = context.stores.warm_tables
        columns = wanted_columns(context.stored_columns())
        present_names = {name for name, _, _ in partitions.described_columns(connection, table)}
        # A table of segments has these three columns in addition to the dataset's own.
        is_compressed = {"unit_begin", "segment", "row_count"} <= present_names - {column.name for column in columns}
        if is_compressed:
            types = warm.compressed_types(dataset, context.stored_columns())
            columns = wanted_compressed_columns(context.stored_columns(), types)

        # The table has missed the migrations since it was trashed. Field ids identify the renamed columns.
        field_ids = trash.field_ids(connection, plan.copy)
        _warn_of_lost_columns(connection, unit, table, field_ids, context.stored_columns())
        present_ids = {name: field_id for name, field_id in field_ids.items() if name in present_names}
        tag_columns(connection, table, present_ids)
        sync_columns(connection, table, columns)
        parent = partitions.compressed_parent(dataset.name) if is_compressed else partitions.warm_parent(dataset.name)
        partitions.copy_not_null(connection, table, parent)
        partitions.copy_collations(connection, table, parent)  # an unpacked file lacks those of renamed columns

        rows = _count_rows(connection, "sum(row_count)" if is_compressed else "count(*)", table)
        if is_compressed:
            location = f"{partitions.warm_partition(unit)}_packed"
            partitions.rename_table(connection, table, location)
            partitions.attach(connection, parent, location, unit, "unit_begin")
        else:
            location = warm.put(connection, dataset, unit, table)
        trash.remove_from_trash(connection, [plan.copy])
        return UnitRecord(unit, Tier.WARM, location, is_compressed, rows, partitions.size_bytes(connection, location))

    def recount(self, context: MoveContext, connection: Connection, unit: Unit) -> None:
        """Do nothing, because cancelling a move never changes the row count of a warm table."""

    def require_complete(self, context: MoveContext, plan: UndoPlan) -> None:
        """Do nothing, because a table that is kept for undo always has all of its rows."""

    def finish(
        self,
        context: MoveContext,
        connection: Connection,
        plan: UndoPlan,
        cold: UnitRecord | None,
        items: Sequence[TrashRecord],
    ) -> None:
        """Do nothing, because the undo of a table needs no final metadata updates."""
