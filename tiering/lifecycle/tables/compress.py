"""The move that compresses one time range of a warm PostgreSQL table. Queries read the result through the same view.

If new rows are later merged into the time range, the compressed copy is replaced with an uncompressed one.
"""

from __future__ import annotations

from contextlib import closing

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.lake.lake_file import read_rows, warm_relation
from tiering.lifecycle.move_context import (
    MoveContext,
    compared_columns,
    fingerprint_relation,
    require_equal_fingerprints,
    require_no_lost_rows,
)
from tiering.lifecycle.pacer import pacer_of
from tiering.lifecycle.schema.value_changes import require_converted
from tiering.lifecycle.tables.hot_to_warm import create_stage
from tiering.model import Column, Fingerprint, State, Tier
from tiering.model.migration import ChangeKind
from tiering.stores.ledger.move_details import CompressionDetails
from tiering.stores.ledger.records import MoveRecord, TrashStore, UnitRecord, fingerprint_from_json, fingerprint_to_json
from tiering.stores.postgres import fingerprint as pghash
from tiering.stores.postgres import partitions
from tiering.stores.postgres.pieces import Piece, split_relation
from tiering.stores.warm.segments import Segments, analyze_segments, append_segments, array_columns

COMPRESS_BYTES = 512 << 20
"""The bytes of rows compressed per transaction.

A group of rows that is compressed together cannot span two transactions, so a smaller size would compress less well.
"""


class TableCompression(TransitionEffects):
    """The steps of a move that replaces a partition of the warm table with a compressed copy."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the partition's name, size and row count in the move. The partition is already read-only."""
        unit = context.unit_record(Tier.WARM)
        with context.stores.warm.transaction("measure", str(context.unit)) as connection:
            size = partitions.size_bytes(connection, unit.location) or unit.size_bytes
        return context.advance_and_commit(
            State.SEALED, source=unit.location, bytes_before=size, row_count=unit.row_count
        )

    def copy(self, context: MoveContext) -> MoveRecord:
        """Compress the partition's rows, either into a new table or in place, depending on the warm storage engine.

        The rows' checksum is computed first, because compressing in place leaves no original to read afterwards.
        """
        require_converted(context.stores, context.dataset, [ChangeKind.TEXT])
        stores = context.stores
        columns = context.stored_columns()
        rows = warm_relation(context, columns)
        source = fingerprint_relation(stores.warm, rows, context.dataset, columns, str(context.unit))
        if stores.warm_tables.compressed_types(context.dataset, columns):
            target = _write_segments(context, rows, columns)
        else:
            target = _compress_in_place(context, source, columns)
        with stores.warm.transaction("measure", str(context.unit)) as connection:
            size = stores.warm_tables.size_bytes(connection, context.dataset, target)
        details = CompressionDetails(compressed_fingerprint=fingerprint_to_json(source))
        return context.advance_and_commit(State.COPIED, target=target, bytes_after=size, details=details)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Read the compressed copy, and compare its checksum with the one that was computed before compression."""
        columns = context.stored_columns()
        subject = str(context.unit)
        stores = context.stores
        with stores.warm.transaction("find", subject) as connection:
            copy = stores.warm_tables.compressed_relation(connection, context.dataset, context.record.target, columns)
            # The export reuses the fingerprint while this stamp is unchanged. The stamp is read before the scan, so
            # that a change during the scan invalidates it.
            if isinstance(copy, Segments):
                details = CompressionDetails(segments_stamp=copy.change_stamp(connection))
            else:
                details = CompressionDetails()

        source = fingerprint_from_json(context.record.compression.compressed_fingerprint)
        assert source is not None, "written by copy"
        # The recorded fingerprint does not cover the columns that were added after the copy.
        hashed_names = {column.name for column in source.columns}
        columns = tuple(column for column in columns if column.name in hashed_names)
        if isinstance(copy, Segments) and array_columns(context.dataset, columns) is not None:
            # This is half the work of unnesting and hashing on the server.
            with closing(read_rows(context, copy, columns)) as batches:
                actual = pghash.fingerprint_batches(batches, columns, context.dataset.key, source.version)
        else:
            actual = fingerprint_relation(stores.warm, copy, context.dataset, columns, subject, source.version)
        require_equal_fingerprints(subject, source, actual)
        require_no_lost_rows(context, context.unit_record(Tier.WARM), source.row_count)
        return context.advance_and_commit(State.VERIFIED, row_count=source.row_count, details=details)

    def commit(self, context: MoveContext) -> MoveRecord:
        """Replace the uncompressed partition with the compressed copy, and keep the old table, if any, for undo."""
        unit = context.unit_record(Tier.WARM)
        with context.commit() as connection:
            trash = partitions.trash_table(context.unit, context.record.move_id, "rows")
            location, trashed_table = context.stores.warm_tables.swap_compressed(
                connection, context.dataset, unit, context.record.target, trash
            )
            # Compressing in place leaves no old table.
            if trashed_table:
                context.record_trash(connection, TrashStore.WARM, trashed_table, unit.size_bytes)
            record = context.record
            new_record = UnitRecord(
                context.unit,
                Tier.WARM,
                location,
                is_compressed=True,
                row_count=record.row_count,
                size_bytes=record.bytes_after,
            )
            context.put_unit(connection, new_record)
            context.audit(connection, "compress", before=record.bytes_before, after=record.bytes_after)
            return context.advance(connection, State.COMMITTED, target=location)


def _write_segments(context: MoveContext, rows: sql.Composable, columns: tuple[Column, ...]) -> str:
    """Write the rows in compressed groups (segments) to a staging table, in several transactions. Return the table's
    name.
    """
    stage = create_stage(context, partitions.stage_table(context.unit, "packed"), is_compressed=True)
    split = split_relation(context.stores.warm, rows, str(context.unit), COMPRESS_BYTES)
    next_number = 0

    def write_piece(connection: Connection, piece: Piece) -> int:
        nonlocal next_number
        row_count, next_number = append_segments(
            connection, context.dataset, context.unit, piece.relation, stage.table, columns, next_number
        )
        # The table is also analyzed after the first piece, or else autovacuum would analyze the arrays meanwhile.
        if piece in (split.pieces[0], split.pieces[-1]):
            analyze_segments(connection, context.dataset, stage.table, columns)
        return row_count

    stage.write_pieces(split, write_piece, "compress")
    return stage.table


def _compress_in_place(context: MoveContext, source: Fingerprint, columns: tuple[Column, ...]) -> str:
    """Compress a partition in place and verify its checksum in the same transaction, so that a mismatch rolls back."""
    stores = context.stores
    dataset = context.dataset
    record = context.unit_record(Tier.WARM)
    pacer_of(stores, stores.warm, dataset).wait()
    with stores.warm.transaction("compress", str(context.unit)) as connection:
        stores.ledger.require_lease(connection, context.record)
        target = stores.warm_tables.compress(connection, dataset, record, context.unit, columns)
        rows = stores.warm_tables.compressed_relation(connection, dataset, target, columns)
        actual = pghash.fingerprint(connection, rows, compared_columns(dataset, columns), dataset.key)
        require_equal_fingerprints(str(context.unit), source, actual)
    return target
