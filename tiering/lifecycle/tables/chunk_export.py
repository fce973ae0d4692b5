"""Move compressed TimescaleDB chunks from the application's hypertable directly to Parquet files on S3.

The warm tier is skipped. The first step copies the chunks to a compressed staging table. It records their checksum, and
a stamp that changes when the chunks change. The Parquet file is written from that copy, so verifying the file also
verifies the staging table. The commit locks the hypertable, compares the stamp and drops the chunks. The staging table
is then kept for undo.

Until the commit, the application reads and writes the chunks as usual. New rows stay behind for a later merge, and any
other change cancels the move. direct_export.py has the parts that this route shares with the export of an
ordinary table in place.

Rejected alternatives:

- Blocking writes with `freeze_chunk`: the application's writes and pg_dump would fail, also while a worker is down.
- Dropping without a copy: the Parquet file would be the only copy before it is known to exist in every region.
- Keeping an uncompressed table for undo: it has several times the chunk's size.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from functools import reduce

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.checkpoints import CheckpointReport
from tiering.lifecycle.effects import SinglePassTransitionEffects, SourceChanged
from tiering.lifecycle.key_recording import read_recorder
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.move_context import MoveContext, compared_columns, verify_copy
from tiering.lifecycle.pacer import pacer_of
from tiering.lifecycle.planning.whole_chunks import find_whole_chunks, select_chunks
from tiering.lifecycle.schema.table_layout import require_batches_movable
from tiering.lifecycle.tables.detach import require_unaltered
from tiering.lifecycle.tables.direct_export import prepare_export, record_export, suspect_source
from tiering.lifecycle.tables.supported_values import require_supported_values
from tiering.lifecycle.tables.warm_to_cold import validate_and_export
from tiering.model import Fingerprint, State, Transition
from tiering.stores.ledger.move_details import DirectExportDetails, LakeFileDetails, MoveDetails
from tiering.stores.ledger.records import MoveRecord, fingerprint_from_json, fingerprint_to_json
from tiering.stores.postgres import fingerprint as pghash
from tiering.stores.postgres import owner_partitions, partitions
from tiering.stores.postgres.connection import execute, identifier
from tiering.stores.postgres.hypertables import chunks as hypertable
from tiering.stores.postgres.hypertables.chunks import Chunk
from tiering.stores.postgres.hypertables.compressed_copy import CompressedCopy, divide_chunks
from tiering.stores.postgres.locks import lock_briefly
from tiering.stores.postgres.moved_keys.index import record_table
from tiering.stores.postgres.pieces import DividedTable
from tiering.stores.progress import Progress


def exports_chunks(context: MoveContext) -> bool:
    """Return whether a move exports whole TimescaleDB chunks directly to Parquet. The answer is fixed after its first
    step.
    """
    if context.record.transition is not Transition.HOT_TO_WARM:
        return False
    if context.record.state is State.PLANNED:
        return bool(find_whole_chunks(context.stores, context.dataset, [context.unit], context.now))
    return context.record.source == _copy_of(context).table


class ChunkExport(SinglePassTransitionEffects):
    """The steps of a move that exports one time range's compressed TimescaleDB chunks to a Parquet file.

    A step raises SourceChanged if the chunks have changed since they were copied.
    """

    def seal(self, context: MoveContext) -> MoveRecord:
        """Copy the chunks to a staging table, and record their checksum and a stamp that reveals later changes to the
        chunks.
        """
        stores = context.stores
        dataset = context.dataset
        copy = _copy_of(context)
        numbered_columns = prepare_export(context)
        require_supported_values(context)
        with context.commit() as connection:
            stores.ledger.require_lease(connection, context.record)
            require_batches_movable(connection, dataset)
            chunks = _require_chunks(context, connection)
            copy.create(connection, chunks)
            stamp = copy.read_stamp(connection, chunks)
            require_unaltered(connection, dataset, numbered_columns)
            size_bytes = hypertable.measure_chunks(connection, chunks)

        def require_unchanged() -> None:
            with context.commit() as connection:
                _require_current_copy(context, connection, stamp)

        with suspect_source(require_unchanged):
            fingerprint = _copy_pieces(context, chunks)
        with context.commit() as connection:
            _require_current_copy(context, connection, stamp)
            return context.advance(
                connection,
                State.SEALED,
                source=copy.table,
                row_count=fingerprint.row_count,
                bytes_before=size_bytes,
                details=DirectExportDetails(chunks_stamp=stamp)
                | MoveDetails(copied_fingerprint=fingerprint_to_json(fingerprint)),
            )

    def check_and_copy(self, context: MoveContext) -> CheckpointReport:
        """Export the rows to Parquet, and upload the file if they pass the data quality check."""
        return validate_and_export(context, _copied_rows(context), context.dataset.table)

    def copy(self, context: MoveContext) -> MoveRecord:
        """Export the rows to a Parquet file on S3, without running the data quality checks."""
        return lake_file.write_object(context, _copied_rows(context), context.stored_columns())

    def verify(self, context: MoveContext) -> MoveRecord:
        """Read the uploaded Parquet file back, and compare its checksum with the one that PostgreSQL computed from the
        chunks.
        """
        source = fingerprint_from_json(context.record.details.copied_fingerprint)
        assert source is not None, "the seal has recorded it"
        with context.commit() as connection:
            _require_current_copy(context, connection, context.record.direct_export.chunks_stamp)
        hashed_names = {column.name for column in source.columns}  # the policy's `fingerprint` may have changed
        columns = tuple(column for column in context.stored_columns() if column.name in hashed_names)
        fingerprint = lake_file.fingerprint_object(context, columns)
        verify_copy(str(context.unit), source, fingerprint, context.record.bytes_after)
        return context.mark_verified(details=LakeFileDetails(fingerprint=fingerprint_to_json(fingerprint)))

    def commit(self, context: MoveContext) -> MoveRecord:
        """In one transaction, add the Parquet file to the Iceberg table, drop the chunks, and keep their copy for
        undo.
        """
        dataset = context.dataset
        stamp = context.record.direct_export.chunks_stamp
        copy = _copy_of(context)
        trash = partitions.trash_table(context.unit, context.record.move_id, "warm")
        with context.commit() as connection:
            chunks = _require_current_copy(context, connection, stamp)
            require_batches_movable(connection, dataset)
            size_bytes = hypertable.measure_chunks(connection, hypertable.list_chunks(connection, dataset, copy.table))
            referenced_tables = owner_partitions.referenced_tables(connection, dataset.table)
        with context.commit() as connection:
            # Publishing waits for the bucket, so it comes before the lock for which the application waits.
            record = lake_file.publish_object(context, connection, replaces=None)
            record_export(context, connection, record, trash, size_bytes)
            if recorder := read_recorder(context.stores, connection, dataset, context.unit):
                record_table(connection, recorder, copy.table)
            lock_briefly(connection, dataset.table, copy.table, *(chunk.name for chunk in chunks), *referenced_tables)
            _require_current_copy(context, connection, stamp)
            copy.replace_chunks(connection, chunks, trash)
        return record


def _copy_of(context: MoveContext) -> CompressedCopy:
    return CompressedCopy(context.dataset, context.unit)


def _require_chunks(context: MoveContext, connection: Connection) -> list[Chunk]:
    chunks = select_chunks(connection, hypertable.list_chunks(connection, context.dataset), context.unit)
    if not chunks:
        raise SourceChanged("export", str(context.unit), "the chunks of this time range were decompressed or dropped")
    return chunks


def _require_current_copy(context: MoveContext, connection: Connection, stamp: str) -> list[Chunk]:
    """Return the time range's chunks. Raise SourceChanged if a row in them was changed or deleted after it was
    copied.
    """
    copy = _copy_of(context)
    chunks = _require_chunks(context, connection)
    if copy.read_stamp(connection, chunks) != stamp or copy.has_outdated_row(connection, chunks):
        raise SourceChanged(
            "export", str(context.unit), "the chunks of this time range were changed, recompressed or altered meanwhile"
        )
    return chunks


def _copy_pieces(context: MoveContext, chunks: Sequence[Chunk]) -> Fingerprint:
    """Copy the chunks' rows to the staging table in short transactions, and return the checksum of the source rows."""
    stores = context.stores
    dataset = context.dataset
    subject = str(context.unit)
    copy = _copy_of(context)
    columns = context.stored_columns()
    with stores.hot.transaction("divide", subject) as connection:
        row_count = hypertable.count_compressed_rows(connection, chunks)
        conditions = divide_chunks(connection, dataset, chunks)
    pacer = pacer_of(stores, stores.hot, dataset)
    progress = Progress("copy chunks of", subject, row_count)
    fingerprints = []
    for condition in conditions:
        pacer.wait()
        with stores.hot.transaction("copy chunks of", subject) as connection:
            execute(connection, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            stores.ledger.require_lease(connection, context.record)
            source, uncompressed_count = copy.add_rows(connection, chunks, columns, condition)
            if copy.has_altered_value(connection, source, columns, condition):
                raise SourceChanged("seal", subject, "compression would merge equal values, such as 1.0 and 1")
            fingerprints.append(pghash.fingerprint(connection, source, compared_columns(dataset, columns), dataset.key))
        row_count += uncompressed_count
        progress.advance(fingerprints[-1].row_count)
    fingerprint = reduce(operator.add, fingerprints)
    if fingerprint.row_count != row_count:
        cause = (
            f"the metadata of the compressed chunks counts {row_count:,} rows, but {fingerprint.row_count:,} were read"
        )
        hint = f"REINDEX the chunks. To let the move continue, run `tiering release {context.unit.name}`."
        raise errors.FingerprintMismatch("seal", subject, cause, hint)
    return fingerprint


def _copied_rows(context: MoveContext) -> sql.Composable:
    with context.commit() as connection:
        chunks = _require_current_copy(context, connection, context.record.direct_export.chunks_stamp)
        return DividedTable(identifier(context.record.source), divide_chunks(connection, context.dataset, chunks))
