"""Correct Tiering's metadata about a PostgreSQL table after a restore or a failover, for `tiering reconcile`.

The application writes to the hot database, so that database's state is taken as the truth. If the hot and warm tiers
share a database, the metadata is at the same point in time, and only the files on S3 can differ. With two databases,
the hot database may be newer or older than the metadata.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from datetime import datetime, timedelta
from functools import partial
from typing import IO

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle import MoveContext, install_dataset, kind_of
from tiering.lifecycle.plan import HOT_POSTGRES, NEW_LEDGER, UndoPlan, find_overlaps, has_updated_rows
from tiering.lifecycle.schema import (
    initial_defaults,
    is_dropped,
    read_layout,
    read_table_layout,
    table_layout_of,
)
from tiering.lifecycle.tables import copy_rows, find_lost_units
from tiering.model import Column, Dataset, LakeColumn, Tier, Unit
from tiering.model.text import plural
from tiering.policy.spans import EARLIEST, LATEST, unit_bounds
from tiering.recovery.plan.reconcile import LakeObject, find_renumbered_column, parse_hot_trash
from tiering.recovery.reconcile import files, missing, reopened, untiered
from tiering.recovery.reconcile.lake import DatasetObjects
from tiering.recovery.reconcile.run import LOCK_WAIT_MS, RETURNED_ROWS_ACTION, ReconcileRun
from tiering.recovery.stores.postgres import count_rows, trash_tables
from tiering.stores.arrow.types import read_file_fields
from tiering.stores.ledger.columns import column_history, known_columns, put_columns
from tiering.stores.ledger.reconciliation import read_install_time
from tiering.stores.ledger.records import MoveRecord, UnitRecord
from tiering.stores.ledger.takeover import cancel_move
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import map_errors
from tiering.stores.postgres.late_rows import return_rows
from tiering.stores.postgres.rows.children import count_child_rows

CLOCK_SKEW = timedelta(seconds=1)
"""The tolerance for comparisons with S3 timestamps, which are in whole seconds."""


class TableReconcileRun(ReconcileRun):
    """Corrects Tiering's metadata about one PostgreSQL table after a restore, and recovers misplaced rows."""

    hot_store = HOT_POSTGRES

    @staticmethod
    def exists(stores: Stores, dataset: Dataset) -> bool:
        """Return whether a dataset's PostgreSQL table exists, or Tiering has recorded that the table was dropped.

        Raise NotFound if the table is missing without such a record, although the dataset has Parquet files on S3.
        """
        if is_dropped(stores, dataset):
            return True
        table = partitions.hot_parent(dataset)
        with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
            has_table = partitions.relation_exists(connection, table)
        if not has_table and any(stores.objects.list(f"lake/{dataset.name}/")):
            hint = "Create the table and run `tiering install`, then reconcile again."
            raise errors.NotFound(
                "reconcile", dataset.name, f"the dataset has moved rows on S3, but {table} does not exist", hint
            )
        return has_table

    def repair(self, objects: DatasetObjects) -> None:
        """Recover each time range's rows from old copies and from S3, and correct Tiering's metadata to match."""
        untiered.repair_untiered_units(self, objects)
        retired = _retired_tables(self)
        unsettled = objects.units_to_repair()
        # A new ledger must have the files' field ids before the warm tables are created and the files are read.
        if not self.dry_run and any(divergence.token == NEW_LEDGER.token for divergence in self.found):
            unknown_objects = []
            for begin in unsettled:
                unknown_objects += objects.unknown_objects(begin)
            files.seed_columns(self, unknown_objects)
        if (retired or unsettled) and not self.dry_run:
            install_dataset(self.stores, self.dataset)

        # A hot database that was restored has partitions again for units that the ledger has as warm or cold.
        _convert_to_late_rows(self, set(self.units) - set(self.moving))
        _resolve_overlaps(self)
        for begin in unsettled:
            _repair_cold_unit(self, objects, begin)
        for record in find_lost_units(self.stores, self.units.values()):
            text = f"{record.location} was dropped or emptied; restore it from a backup under this name"
            self.report_loss(record.unit, record.row_count, text)

        row_count = sum(record.row_count for record in self.units.values() if not objects.is_missing(record))
        if self.is_ahead(HOT_POSTGRES):
            # The abandoned history may have committed these rows' moves without retiring their sealed tables.
            row_count += _count_rows(self, partitions.sealed_parent(self.dataset.name))

        # A unit's object has the rows of all moves up to its own, so only the trash of later moves must return.
        needed_tables = {table for move_id, unit, table in retired if move_id > objects.move_of(unit.begin)}
        for _, unit, _ in retired:
            # The open move would retire its rows under a name that the abandoned history has already used.
            self.cancel_move(unit)
        if not self.dry_run:
            # Repeated for the units that were just taken back, and for those whose retired rows are about to return.
            moved_begins = set(self.units) - set(self.moving)
            returning_begins = {unit.begin for _, unit, table in retired if table in needed_tables}
            _convert_to_late_rows(self, moved_begins | returning_begins)
        # The latest table comes first, and keys that are already there are skipped, so a row's newest version wins.
        for _, unit, table in retired:
            _restore_retired_rows(self, unit, table, is_needed=table in needed_tables)
        reopened.restore_removed_versions(self, partial(reopened.insert_missing_rows, self))
        _keep_delete_trash(self)
        missing.count_unrecorded_loss(self, HOT_POSTGRES, row_count + self.given_back)

        if self.found:
            # An update records its trash before it has a row for it, and its undo needs the record in either case.
            waiting_items = self.stores.ledger.trash(self.dataset.name)
            of_updates = {item.location for item in waiting_items if has_updated_rows(item.location)}
            for store, database in (("hot", self.stores.hot), ("warm", self.stores.warm)):
                with database.transaction("list", "trashed tables", read_only=True) as connection:
                    self.correct_trash(store, trash_tables(connection).__contains__, of_updates)
        if unsettled and not self.dry_run:
            install_dataset(self.stores, self.dataset)  # an object may have brought a column
        if not self.dry_run and not is_dropped(self.stores, self.dataset):
            has_unseen_rows = bool(unsettled) or not self.stores.is_one_database
            layout = read_table_layout(self.stores, self.dataset)
            layout.reconcile_late_guard(self.stores, has_unseen_rows=has_unseen_rows)

    def reserve_columns(self, lake_object: LakeObject, file: IO[bytes]) -> None:
        """Record a Parquet file's unknown columns as dropped, so that new columns cannot reuse their field IDs."""
        ids = {column.name: column.field_id for column in self.stored_columns()}
        with self.stores.warm.transaction("read columns of", self.dataset.name, read_only=True) as connection:
            history = column_history(connection, self.dataset.name)
        # A file keeps the name from before a rename, which a later column may have.
        unrecorded_names = {}
        for number, field in read_file_fields(file).items():
            if not any(number == field_id and text.startswith(f"{field.name} ") for field_id, text in history):
                unrecorded_names[number] = field.name
        if renumbered := find_renumbered_column(unrecorded_names, ids):
            raise errors.SchemaMismatch(
                "read",
                lake_object.location,
                f"the table has column {renumbered} under another field id (internal column number) than this Parquet "
                "file",
                "Check that the hot table has the columns that it had when this file was written, in the same order.",
            )

        added = []
        for number, name, pg_type in lake_object.columns:
            if number not in ids.values():
                # The name is shortened so that it fits PostgreSQL's limit for identifiers together with the suffix.
                unique_name = f"{name[:50]}_f{number}" if name in ids else name
                added.append(LakeColumn(number, unique_name, pg_type, 0, is_live=False))
        if not added:
            return
        with self.transaction() as connection:
            put_columns(connection, self.dataset.name, known_columns(connection, self.dataset.name)[0], added)

    def set_aside_warm(self, connection: Connection, unit: Unit, old: UnitRecord) -> None:
        """Detach a time range's table from the warm tier, and keep it until the cleanup job deletes it."""
        table = self.stores.warm_tables.take(connection, self.dataset, old, self.trash_name(connection, unit))
        self.put_in_trash(connection, unit, "warm", table, partitions.size_bytes(connection, table))

    def take_back_warm(self, untier: MoveRecord) -> bool:
        """Reattach the warm table that `tiering untier` had set aside; return False if that table no longer exists."""
        stores = self.stores
        unit = untier.unit
        table = next((item for item in stores.ledger.trash(unit.dataset) if item.move_id == untier.move_id), None)
        if table and self.report_repair(unit, "is warm again, as it was before it was untiered"):
            with self.transaction() as connection:
                cancel_move(connection, unit)
                context = MoveContext(stores, self.dataset, untier, self.now, self.actor)
                plan = UndoPlan(
                    UnitRecord(unit, Tier.HOT, "", is_compressed=False, row_count=0, size_bytes=0), copy=table
                )
                record = kind_of(self.dataset).undo.reinstate(context, connection, plan, unit)
                stores.ledger.put_unit(connection, record)
            self.reload_unit(unit)
        return table is not None


def _resolve_overlaps(run: ReconcileRun) -> None:
    """Resolve overlapping time ranges, by queueing the newer range's rows to be merged into the older range.

    Earlier releases created such overlaps. They put rows that arrived after a move into UTC-aligned time ranges, even
    if the existing ranges had other bounds.
    """
    name = run.dataset.name
    with run.stores.hot.transaction("survey", name, read_only=True) as connection:
        parts = {
            (part.begin, part.end)
            for part in partitions.list_hot_and_sealed(connection, run.dataset)
            if part.begin and part.end
        }
    units = {(record.unit.begin, record.unit.end): record for record in run.units.values()}
    strays = {bounds for pair in find_overlaps([*parts, *units]) for bounds in pair} - units.keys()
    for bounds in strays:
        run.cancel_move(Unit(name, *bounds))
    _convert_to_late_rows(run, {begin for begin, _ in strays})

    for bounds in sorted({bounds for pair in find_overlaps(units) for bounds in pair}):
        # Of two overlapping units, the one on the UTC grid is the one that was created for late rows.
        if bounds == unit_bounds(bounds[0], run.dataset.unit):
            record = units[bounds]
            if record.tier is not Tier.EXPIRED and not run.dry_run:
                columns = read_layout(run.stores, run.dataset).live
                with closing(run.stores.hot.connect("reconcile")) as hot, map_errors("reconcile", record.unit.name):
                    _return_rows(run, hot, copy_rows(run.stores, hot, run.dataset, record, run.now), columns)
                    hot.commit()
            # The hot database commits first. After a crash in between, the rows are in both places and none is lost.
            run.replace_unit(
                record.unit,
                None,
                "its rows became late rows (rows that wait to be merged with the moved rows), because it "
                "overlapped an older time range",
            )


def _repair_cold_unit(run: ReconcileRun, objects: DatasetObjects, begin: datetime) -> None:
    """Repair a time range whose Parquet file is missing, or that has a Parquet file that Tiering has no record of."""
    record = run.units.get(begin)
    if record is None or not objects.is_missing(record):
        # An unknown object may have the very changes that a restore was meant to remove. It is taken back only if the
        # hot database was not restored, or has no version of these rows.
        if run.is_ahead(HOT_POSTGRES) or (record is None and _is_unknown_to_database(run, objects, begin)):
            objects.take_successor(begin)
        return

    # The object is missing. The replacement that matches the hot database's point in time is tried first: a later
    # object if that database is ahead, and otherwise the same rows from a compacted file.
    if run.is_ahead(HOT_POSTGRES) and objects.take_successor(begin):
        return
    if objects.take_from_compacted(record) or objects.take_successor(begin) or missing.return_to_trash(run, record):
        return

    # Hot rows in this range are the unit's own only if the database is from before its move. Otherwise they are late.
    was_hot = run.was_hot(HOT_POSTGRES, record.unit)
    row_count = _count_rows(run, partitions.hot_parent(run.dataset), record.unit) if was_hot else 0
    missing.handle_lost_object(
        run, objects, record, row_count, lambda: run.replace_unit(record.unit, None, "is hot again")
    )


def _is_unknown_to_database(run: ReconcileRun, objects: DatasetObjects, begin: datetime) -> bool:
    """Return whether a Parquet file that Tiering has no record of can safely become a time range's current copy.

    This is safe if the hot table has no rows in that time range, or if Tiering's metadata tables were installed after
    the file was written.
    """
    latest = objects.of_unit(begin)[0]
    with run.transaction() as connection:
        installed_at = read_install_time(connection)
    if installed_at is None or installed_at > objects.listed[latest.location].modified_at + CLOCK_SKEW:
        # The ledger was installed after the object was written, so this is a new database and not a restored one.
        return True
    parents = partitions.hot_parent(run.dataset), partitions.sealed_parent(run.dataset.name)
    return not any(_count_rows(run, parent, latest.unit) for parent in parents)


def _count_rows(run: ReconcileRun, table: str, unit: Unit | None = None) -> int:
    """Count the rows of a table in the hot database, optionally within one time range; 0 if the table is missing."""
    with run.stores.hot.transaction("count", table, read_only=True) as connection:
        where = partitions.unit_condition(unit, run.dataset) if unit else None
        if run.dataset.parent and table == run.dataset.table:
            if is_dropped(run.stores, run.dataset):
                return count_rows(connection, partitions.late_partition(connection, run.dataset), where)
            return count_child_rows(connection, run.dataset, where)
        return count_rows(connection, table, where) if partitions.relation_exists(connection, table) else 0


def _convert_to_late_rows(run: ReconcileRun, begins: set[datetime]) -> None:
    """Queue the rows of these time ranges' hot partitions to be merged with the rows that were already moved.

    The rows go to the partition for late rows, whose contents take precedence over moved copies. `begins` has the start
    of each time range.
    """
    name = run.dataset.name
    with run.stores.hot.transaction("survey", name, read_only=True) as connection:
        parts = [part for part in partitions.list_hot_and_sealed(connection, run.dataset) if part.begin in begins]
    for part in parts:
        unit = Unit(name, part.begin or EARLIEST, part.end or LATEST)
        if not run.report_repair(unit, f"the rows of {part.name} became late rows"):
            continue
        # The name is recorded before the table gets it, so a crash cannot leave trash that the ledger does not know.
        with run.transaction() as connection:
            trash = run.trash_name(connection, unit)
            run.put_in_trash(connection, unit, "hot", trash)
        columns = read_layout(run.stores, run.dataset).live
        with run.stores.hot.transaction("reconcile", unit.name, lock_timeout_ms=LOCK_WAIT_MS) as hot:
            parent = partitions.parent_table(hot, part.name) or ""
            table_layout_of(hot, run.dataset).lock_for_detach(hot, parent)
            partitions.detach(hot, parent, part.name)
            partitions.drop_foreign_keys(hot, part.name)
            _return_rows(run, hot, part.name, columns)
            partitions.rename_table(hot, part.name, trash)


def _retired_tables(run: ReconcileRun) -> list[tuple[int, Unit, str]]:
    """List the old tables in the hot database that may hold the only copy of their rows, newest first.

    They were set aside by moves that Tiering's metadata has no record of, or that were undone. Each item is (move ID,
    time range, table name).
    """
    undone = run.undone_sources(HOT_POSTGRES)
    with run.stores.hot.transaction("list", "trashed tables", read_only=True) as connection:
        names = [name for name in trash_tables(connection) if ("hot", name) not in run.trashed or name in undone]
    retired_tables = []
    for name in names:
        if origin := parse_hot_trash(run.dataset, name):
            move_id, unit = origin
            retired_tables.append((move_id, unit, name))
    return sorted(retired_tables, reverse=True)


def _keep_delete_trash(run: ReconcileRun) -> None:
    """Schedule the cleanup of tables that unrecorded deletes and updates kept for undo. Their rows are not restored."""
    with run.stores.hot.transaction("list", "trashed tables", read_only=True) as connection:
        names = sorted(name for name in trash_tables(connection) if ("hot", name) not in run.trashed)
    for name in names:
        origin = parse_hot_trash(run.dataset, name, "deleted") or parse_hot_trash(run.dataset, name, "updated")
        if origin is None:
            continue
        _, unit = origin
        if run.report_repair(unit, f"kept {name} for two weeks"):
            with run.transaction() as connection:
                run.put_in_trash(connection, unit, "hot", name)


def _restore_retired_rows(run: ReconcileRun, unit: Unit, table: str, *, is_needed: bool) -> None:
    """Schedule the cleanup of a table that a move had set aside, first copying its rows back if `is_needed`."""
    record = run.units.get(unit.begin)
    is_needed = is_needed and not (record and record.tier is Tier.EXPIRED and run.has_expired(unit))
    count = _count_rows(run, table) if is_needed else 0
    run.given_back += count
    text = f"took {plural(count, 'row')} back from {table}" if count else f"kept {table} for two weeks"
    if not run.report_repair(unit, text):
        return
    if count:
        columns = read_layout(run.stores, run.dataset).live
        with run.stores.hot.transaction("reconcile", table, lock_timeout_ms=LOCK_WAIT_MS) as hot:
            _return_rows(run, hot, table, columns)
    # The table is recorded only after its rows are back. Until then, the next run finds it and copies them again.
    with run.transaction() as connection:
        run.put_in_trash(connection, unit, "hot", table)
        append_audit(
            connection, run.actor, RETURNED_ROWS_ACTION, unit.dataset, unit.begin, {"table": table, "row_count": count}
        )


def _return_rows(run: ReconcileRun, hot: Connection, table: str, columns: Sequence[Column]) -> None:
    column_names = {name for name, _, _ in partitions.described_columns(hot, table)}
    sources = {column.name: column.name for column in columns if column.name in column_names}
    return_rows(hot, table, run.dataset, sources, initial_defaults(columns))
