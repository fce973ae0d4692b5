"""Export one time range of an ordinary table in place: write its Parquet file from the application's own table.

The first step records a stamp of the row versions. The file is then written and verified without locking any row. One
transaction publishes the file, saves a second copy of the file in the database, and deletes the rows. It rolls back
unless the deleted versions have the recorded stamp. Those versions were then in the table during the whole export, so
the file has all of them. It has no others, because its row count is the same.

Every transaction of the move is ended if another session waits for one of its locks. direct_export.py has the parts
that this route shares with the export of TimescaleDB chunks.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import IO

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.checkpoints import CheckpointReport
from tiering.lifecycle.effects import SinglePassTransitionEffects, SourceChanged
from tiering.lifecycle.key_recording import read_recorder
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.pacer import pacer_of
from tiering.lifecycle.plan import in_place as limits
from tiering.lifecycle.planning.direct_exports import select_exports_in_place
from tiering.lifecycle.rows.batches import TABLE_LOCK_MS
from tiering.lifecycle.schema.table_layout import require_batches_movable
from tiering.lifecycle.stores.table_space import ROW_HEADER_BYTES
from tiering.lifecycle.tables.detach import require_unaltered
from tiering.lifecycle.tables.direct_export import prepare_export, record_export, suspect_source
from tiering.lifecycle.tables.hot_to_warm import TableHotToWarm
from tiering.lifecycle.tables.supported_values import require_supported_values
from tiering.lifecycle.tables.warm_to_cold import validate_and_export
from tiering.model import Move, State, Transition
from tiering.model.buckets import is_object_url
from tiering.stores.ledger.move_details import DirectExportDetails, LakeFileDetails
from tiering.stores.ledger.records import MoveRecord, fingerprint_to_json
from tiering.stores.postgres import partitions, saved_files, times
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute, execute_format, map_errors
from tiering.stores.postgres.enum_columns import list_enum_columns
from tiering.stores.postgres.give_way import LockWatcher
from tiering.stores.postgres.locks import await_holders
from tiering.stores.postgres.pieces import DividedTable, count_pieces
from tiering.stores.postgres.rows import in_place
from tiering.stores.postgres.value_sizes import has_toast_data

log = logging.getLogger(__name__)

_GAVE_WAY = "another session was waiting for one of its locks"


def exports_rows(context: MoveContext) -> bool:
    """Return whether a move exports its rows in place. The answer is fixed after its first step."""
    record = context.record
    if record.transition is not Transition.HOT_TO_WARM:
        return False
    # A move that was quarantined or restarted is PLANNED again, and `RowExport.seal` clears up its earlier attempt.
    if record.direct_export.rows_stamp or (record.state is State.PLANNED and is_object_url(record.target)):
        return True
    return record.state is State.PLANNED and _is_route_open(context)


def _is_route_open(context: MoveContext) -> bool:
    record = context.record
    # Only the warm table's index keeps a forced move from taking rows with duplicate keys to the lake.
    if record.forced_because:
        return False
    move = Move(record.unit, record.transition, record.row_count, record.bytes_before)
    return bool(select_exports_in_place(context.stores, context.dataset, [move], context.now))


class RowExport(SinglePassTransitionEffects):
    """The steps of a move that exports one time range of an ordinary table in place.

    A step raises SourceChanged if the rows or the table have changed since the first step, or if it has given way to
    another session.
    """

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the stamp of the rows. Nothing is written to the application's table."""
        if is_object_url(context.record.target):  # cancelling the move hands its file over to the cleanup job
            raise _changed(context, "its Parquet file was written before the move was interrupted")
        if context.record.direct_export.rows_stamp and not _is_route_open(context):
            return _seal_in_batches(context)
        numbered_columns = prepare_export(context)
        with _giving_way(context) as (watched, _):
            with _reading(watched) as connection:
                versions = _read_versions(context, connection)
                require_unaltered(connection, context.dataset, numbered_columns)
                require_batches_movable(connection, context.dataset)
                # A migration may have ended since the route was chosen. The stamp only reveals later ones.
                obstacle = in_place.find_obstacle(connection, context.dataset)
                is_oversized = _exceeds_limits(context, connection, versions)
            if obstacle:
                raise _changed(context, f"{context.dataset.table} was altered, and {obstacle}")
            if is_oversized:
                context.advance_and_commit(State.PLANNED, details=DirectExportDetails(is_oversized=True))
                raise _changed(context, "this time range is too large for one transaction, and must move in batches")
            # This check follows the stamp, so that a value which is written afterwards cancels the move.
            require_supported_values(watched)
        if not versions.row_count:  # the batches cancel a move that has nothing to take
            return _seal_in_batches(context)
        return context.advance_and_commit(
            State.SEALED,
            source="",
            row_count=versions.row_count,
            bytes_before=versions.value_bytes + versions.row_count * ROW_HEADER_BYTES,
            details=DirectExportDetails(rows_stamp=versions.stamp),
        )

    def check_and_copy(self, context: MoveContext) -> CheckpointReport:
        """Export the rows to Parquet, and upload the file if they pass the data quality check."""
        with _giving_way(context) as (watched, _), suspect_source(partial(_require_unchanged, watched)):
            report = validate_and_export(watched, _select_rows(watched), context.dataset.table)
            if not report.passed:  # a row whose time was updated may have been read twice
                _require_unchanged(watched)
            return report

    def copy(self, context: MoveContext) -> MoveRecord:
        """Export the rows to a Parquet file on S3, without running the data quality checks."""
        with _giving_way(context) as (watched, _), suspect_source(partial(_require_unchanged, watched)):
            return lake_file.write_object(watched, _select_rows(watched), context.stored_columns())

    def verify(self, context: MoveContext) -> MoveRecord:
        """Read the uploaded Parquet file back, and compare its checksum with that of the rows in the table."""
        stamped_count = in_place.count_stamped_rows(context.record.direct_export.rows_stamp)
        if context.record.row_count != stamped_count:
            raise _changed(context, "rows of this time range were inserted, updated or deleted during the export")
        with _giving_way(context) as (watched, _), suspect_source(partial(_require_unchanged, watched)):
            try:
                fingerprint = lake_file.verify_object(watched, _select_rows(watched), context.stored_columns())
            except errors.FingerprintMismatch as exc:
                # The stamp does not cover waiting rows, so a faulty export and an update of one of them look alike.
                if context.dataset.move_when:
                    cause = "a waiting row was probably updated during the export, and so reached the unpublished file"
                    raise _changed(context, cause) from exc
                raise
        if fingerprint.row_count != stamped_count:
            raise _changed(context, "rows of this time range were inserted, updated or deleted during the export")
        return context.mark_verified(details=LakeFileDetails(fingerprint=fingerprint_to_json(fingerprint)))

    def commit(self, context: MoveContext) -> MoveRecord:
        """In one transaction, add the Parquet file to the Iceberg table, save its second copy, and delete the rows."""
        stores = context.stores
        trash = partitions.trash_table(context.unit, context.record.move_id, "parquet")
        with lake_file.open_lake_file(stores, lake_file.written_record(context)) as file:
            pacer_of(stores, stores.hot, context.dataset).wait()
            with _giving_way(context) as (watched, watcher), watched.commit() as connection:
                # Publishing waits for the bucket, so it comes before the locks for which the application could wait.
                record = lake_file.publish_object(context, connection, replaces=None)
                _lock_tables(context, connection)
                try:
                    with map_errors("commit", str(context.record)):
                        _save_file(context, connection, trash, file)
                        _delete_rows(context, connection)
                        record_export(context, connection, record, trash, partitions.size_bytes(connection, trash))
                        # The ledger's triggers lock the tables behind the history views. They must run while watched.
                        execute(connection, "SET CONSTRAINTS ALL IMMEDIATE")
                except errors.CommitConflict as exc:
                    # Each retry would write the WAL of the delete again, whereas batches pass over locked rows.
                    raise _changed(context, "another transaction holds a lock that the move needs") from exc
                # Clients take the time of this update for the time at which the rows left the table.
                record = context.with_record(record).advance(connection, State.COMMITTED)
                watcher.stop()
                if watcher.has_given_way:
                    raise _changed(context, _GAVE_WAY)
        return record


def _changed(context: MoveContext, cause: str) -> SourceChanged:
    return SourceChanged("export", str(context.unit), cause)


@contextmanager
def _giving_way(context: MoveContext) -> Iterator[tuple[MoveContext, LockWatcher]]:
    """Yield a copy of the context whose transactions are ended if they block another session, and their watcher."""
    watcher = LockWatcher(context.stores.hot, context.dataset.table)
    stores = replace(context.stores, hot=watcher.yielding_database, warm=watcher.yielding_database)
    try:
        yield replace(context, stores=stores), watcher
    except errors.TieringError as exc:
        watcher.stop()
        if watcher.has_given_way:
            raise _changed(context, _GAVE_WAY) from exc
        if watcher.failure:
            cause = f"Tiering cannot watch whether other sessions wait for its locks: {watcher.failure}"
            log.warning("The export of %s is cancelled, because %s", context.unit.name, cause)
            raise _changed(context, cause) from exc
        raise
    finally:
        watcher.stop()


@contextmanager
def _reading(context: MoveContext) -> Iterator[Connection]:
    """Open a read-only transaction whose snapshot is taken after any running migration of the table has ended."""
    with context.stores.hot.transaction("measure", str(context.unit), read_only=True) as connection:
        lock = "SET LOCAL lock_timeout = {}; LOCK TABLE ONLY {} IN ACCESS SHARE MODE"
        execute_format(connection, lock, sql.Literal(LOCK_TIMEOUT_MS), context.dataset.table)
        yield connection


def _seal_in_batches(context: MoveContext) -> MoveRecord:
    record = context.advance_and_commit(State.PLANNED, details=DirectExportDetails(rows_stamp=""))
    return TableHotToWarm().seal(context.with_record(record))


def _read_versions(context: MoveContext, connection: Connection) -> in_place.RowVersions:
    return in_place.read_versions(connection, context.dataset, context.unit, limits.ROWS_MAX)


def _list_waiting_rows(context: MoveContext, connection: Connection) -> list[str]:
    return in_place.list_waiting_rows(connection, context.dataset, context.unit, limits.WAITING_ROWS_MAX)


def _exceeds_limits(context: MoveContext, connection: Connection, versions: in_place.RowVersions) -> bool:
    """Return whether the time range is too large for one transaction, although its plan expected it to fit."""
    if versions.row_count > limits.ROWS_MAX or len(_list_waiting_rows(context, connection)) > limits.WAITING_ROWS_MAX:
        return True
    estimate_wal = partial(limits.estimate_worst_wal, versions.row_count, versions.value_bytes)
    wal_bytes_max = limits.limit_wal(context.stores.policies.budget.wal_bytes)
    # Old rows are usually adjacent, which saves the scan that counts their pages.
    if estimate_wal(versions.span_bytes) <= wal_bytes_max:
        return False
    return estimate_wal(in_place.measure_pages(connection, context.dataset, context.unit)) > wal_bytes_max


def _require_stamp(context: MoveContext, stamp: str) -> None:
    if stamp != context.record.direct_export.rows_stamp:
        cause = f"rows of this time range were written, or {context.dataset.table} was altered, during the export"
        raise _changed(context, cause)


def _require_unchanged(context: MoveContext) -> None:
    with _reading(context) as connection:
        _require_stamp(context, _read_versions(context, connection).stamp)


def _select_rows(context: MoveContext) -> DividedTable:
    """Return the rows to export, divided by time into parts that are read in separate short transactions."""
    dataset = context.dataset
    with _reading(context) as connection:
        # In a snapshot with the recorded stamp, the rows that do not wait are exactly the recorded ones.
        if dataset.move_when:
            _require_stamp(context, _read_versions(context, connection).stamp)
        waiting_rows = _list_waiting_rows(context, connection)
        count = count_pieces(connection, context.record.bytes_before)
        has_long_values = has_toast_data(connection, dataset.table)
    live = context.columns()
    rows = in_place.select_rows(dataset, context.unit, live, context.stored_columns()[len(live) :], waiting_rows)
    return DividedTable(rows, times.divide_unit(context.unit, dataset, count), has_toast_data=has_long_values)


def _lock_tables(context: MoveContext, connection: Connection) -> None:
    """Take the table locks for deleting the rows, and check that nothing makes deleting them unsafe.

    Raises:
        CommitConflict: A table stayed locked. No row has been deleted, so the commit can simply be tried again.
    """
    sealed_parent = partitions.sealed_parent(context.dataset.name)
    # A long query on a history view would make the end of the transaction fail, after the delete has written its WAL.
    await_holders(connection, [sealed_parent])
    # This lock waits for a write that is comparing its rows with the moved rows (`block_seals`).
    execute_format(connection, "LOCK TABLE ONLY {} IN ROW EXCLUSIVE MODE", sealed_parent)
    # The timeout is below `deadlock_timeout`, so that a deadlock fails the move and not the application.
    execute(connection, "SET LOCAL lock_timeout = %s", (TABLE_LOCK_MS,))
    execute_format(connection, "LOCK TABLE ONLY {} IN ROW EXCLUSIVE MODE", context.dataset.table)
    require_batches_movable(connection, context.dataset)


def _save_file(context: MoveContext, connection: Connection, table: str, file: IO[bytes]) -> None:
    saved_files.save_file(connection, table, file)
    # The stamp is compared afterwards, so these are the labels that the file has.
    enums = {name: enum for name, enum, _ in list_enum_columns(connection, context.dataset.table)}
    saved_files.save_enums(connection, table, {c.field_id: enums[c.name] for c in context.columns() if c.name in enums})


def _delete_rows(context: MoveContext, connection: Connection) -> None:
    recorder = read_recorder(context.stores, connection, context.dataset, context.unit)
    _require_stamp(context, in_place.delete_rows(connection, context.dataset, context.unit, recorder))
    execute(connection, "SET LOCAL lock_timeout = %s", (LOCK_TIMEOUT_MS,))
