"""Copy TimescaleDB chunks that are being moved into a compressed hypertable, and detect later writes to the chunks.

A compressed chunk cannot be detached, so this copy is kept for undo in its place. The copy is about as small as the
chunk, because TimescaleDB compresses the rows as it inserts them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Column, Dataset, Kind, Unit
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.connection import column_list, execute, execute_format, fetch, fetch_value, identifier
from tiering.stores.postgres.hypertables.chunks import (
    Chunk,
    count_compressed_rows,
    drop_chunk,
    list_batch_tables,
    read_extension_schema,
    union_of,
)
from tiering.stores.postgres.hypertables.compressed_writes import skip_invalidation
from tiering.stores.postgres.owner_partitions import is_hypertable
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.pieces import count_pieces
from tiering.stores.postgres.rows import transfer
from tiering.stores.postgres.rows.catalog import schema_signature

_ROW_BYTES = 100
"""The assumed size of a decompressed row, for deciding into how many transactions a copy is split."""

_VERSION = sql.SQL("concat_ws(' ', tableoid, ctid, xmin) AS \"tiering version\"")
"""An SQL expression that identifies one version of a row or compressed batch, until the table is rewritten."""

_CREATE_HYPERTABLE = """
    SELECT {}.create_hypertable({}::regclass, column_name, create_default_indexes => false,
               chunk_time_interval => coalesce(integer_interval, 1e6 * extract(epoch FROM time_interval))::bigint)
    FROM timescaledb_information.dimensions
    WHERE (hypertable_schema, hypertable_name, dimension_number) = ({}, {}, 1)"""
_SETTINGS = """
    SELECT (SELECT coalesce(string_agg(quote_ident(name), ', '), '') FROM unnest(segmentby) name),
           (SELECT string_agg(concat(quote_ident(name), CASE WHEN is_descending THEN ' DESC' END), ', ')
            FROM unnest(orderby, orderby_desc) o (name, is_descending))
    FROM _timescaledb_catalog.compression_settings WHERE compress_relid = %s::regclass"""
_FIRST_SEGMENT_COLUMNS = """SELECT DISTINCT segmentby[1] FROM _timescaledb_catalog.compression_settings
                            WHERE compress_relid = ANY (%s::regclass[])"""


@dataclass(frozen=True, slots=True)
class CompressedCopy:
    """The two staging tables used to copy the compressed chunks of one unit (time range).

    The first table holds the rows. The second records the row version of each copied row that was uncompressed in its
    chunk.
    """

    dataset: Dataset
    unit: Unit

    @property
    def table(self) -> str:
        """The name of the staging hypertable that holds the copied rows."""
        return partitions.stage_table(self.unit, "copy")

    @property
    def versions_table(self) -> str:
        """The name of the table that records the row versions of the copied rows that were uncompressed."""
        return partitions.stage_table(self.unit, "seen")

    def create(self, connection: Connection, chunks: Sequence[Chunk]) -> None:
        """Create the empty staging hypertable, with the chunks' compression settings, and the table of row versions."""
        self.discard(connection)
        execute_format(connection, 'CREATE TABLE {} ("tiering version" text)', self.versions_table)
        execute_format(connection, "CREATE TABLE {} (LIKE {})", self.table, partitions.sealed_parent(self.dataset.name))
        names = map(sql.Literal, (regclass(self.table), *self.dataset.table.split(".", 1)))
        execute_format(connection, _CREATE_HYPERTABLE, read_extension_schema(connection), *names)
        [(segment_by, order_by)] = fetch(connection, _SETTINGS, (regclass(list_batch_tables(chunks)[0]),))
        options = sql.SQL("timescaledb.enable_columnstore, timescaledb.segmentby = ") + sql.Literal(segment_by)
        if order_by:
            options += sql.SQL(", timescaledb.orderby = ") + sql.Literal(order_by)
        execute_format(connection, "ALTER TABLE {} SET ({})", self.table, options)

    def discard(self, connection: Connection) -> None:
        """Drop the staging hypertable and the table of row versions, if they exist."""
        for table in (self.table, self.versions_table):
            partitions.drop(connection, table)

    def add_rows(
        self, connection: Connection, chunks: Sequence[Chunk], columns: Sequence[Column], where: sql.Composable
    ) -> tuple[sql.Composable, int]:
        """Copy the chunks' rows that match `where`. The caller's transaction must be REPEATABLE READ.

        Return a subquery that selects the source rows, and the number of those rows that were uncompressed.
        """
        names = [chunk.name for chunk in chunks]
        present_names = [name for name, _, _ in partitions.described_columns(connection, self.dataset.table)]
        values = []
        for column in columns:
            name = sql.Identifier(column.name)
            value = name if column.name in present_names else sql.NULL
            values.append(sql.SQL("{}::{} AS {}").format(value, sql.SQL(column.pg_type), name))
        # Reading the chunks by name takes no lock on the hypertable, which the commits of other units need.
        source = sql.SQL("(SELECT {} FROM {} WHERE {}) AS source").format(
            sql.SQL(", ").join(values), union_of(names, column_list(present_names), only=False), where
        )
        # The owner may have declared that inserted rows are sorted. Ours are not, and most of them would be lost.
        unsorted = """SELECT set_config(name, 'off', true) FROM pg_settings
                      WHERE name = 'timescaledb.enable_direct_compress_insert_client_sorted'"""
        execute(connection, unsorted)
        insert = "SET LOCAL timescaledb.enable_direct_compress_insert = on; INSERT INTO {} ({}) SELECT * FROM {}"
        execute_format(connection, insert, self.table, column_list([column.name for column in columns]), source)
        record = sql.SQL('INSERT INTO {} SELECT "tiering version" FROM {} WHERE {}').format(
            identifier(self.versions_table), _uncompressed_rows(chunks, present_names), where
        )
        return source, execute(connection, record)

    def has_altered_value(
        self, connection: Connection, source: sql.Composable, columns: Sequence[Column], where: sql.Composable
    ) -> bool:
        """Return whether compressing the copy has changed how a value is written, for example from 1.0 to 1."""
        names = [column.name for column in columns if column.kind is Kind.EXACT_TEXT]
        if not names:
            return False
        hash_sum = sql.SQL('sum(hashtextextended(ROW({})::text COLLATE "C", 0))').format(
            column_list([self.dataset.time_column, *names])
        )
        statement = sql.SQL("SELECT (SELECT {0} FROM {1}) <> (SELECT {0} FROM {2} WHERE {3})")
        return bool(fetch_value(connection, statement.format(hash_sum, source, identifier(self.table), where)))

    def read_stamp(self, connection: Connection, chunks: Sequence[Chunk]) -> str:
        """Return a string that changes whenever the chunks' compressed data, the tables' files or the hypertable's
        definition do.
        """
        batch_tables = list_batch_tables(chunks)
        tables = [self.table, self.versions_table, *(chunk.name for chunk in chunks), *batch_tables]
        statement = sql.SQL(
            """SELECT concat_ws(' ', {}, count(*), sum(hashtextextended("tiering version", 0)),
                                ARRAY(SELECT pg_relation_filenode(to_regclass(name)) FROM unnest({}::text[]) name))
               FROM {}"""
        ).format(
            sql.Literal(schema_signature(connection, [self.dataset.table])),
            sql.Literal(list(map(regclass, tables))),
            union_of(batch_tables, _VERSION),
        )
        return str(fetch_value(connection, statement))

    def has_outdated_row(self, connection: Connection, chunks: Sequence[Chunk]) -> bool:
        """Return whether one of the copied rows that were uncompressed has been updated or deleted since."""
        statement = sql.SQL("TABLE {} EXCEPT SELECT * FROM {} LIMIT 1")
        return bool(fetch(connection, statement.format(identifier(self.versions_table), _uncompressed_rows(chunks))))

    def replace_chunks(self, connection: Connection, chunks: Sequence[Chunk], trash: str) -> None:
        """Drop the copied chunks, and rename their copy to `trash` so that it is kept for undo. The caller locks the
        chunks.

        Rows that were written to the chunks after the copy was made are put back into the hypertable.
        """
        members = list(transfer.read_members(connection, self.dataset, ""))
        late_table = partitions.stage_table(self.unit, "new")
        keep = sql.SQL(
            """CREATE UNLOGGED TABLE {} AS SELECT * FROM {}
               WHERE NOT EXISTS (SELECT FROM {} seen WHERE seen."tiering version" = stored."tiering version")"""
        )
        rows = _uncompressed_rows(chunks, members[0].columns)
        execute(connection, "SET LOCAL enable_nestloop = off")  # neither side has statistics
        late_count = execute(connection, keep.format(identifier(late_table), rows, identifier(self.versions_table)))
        execute(connection, "SET LOCAL enable_nestloop = DEFAULT")
        for chunk in chunks:
            drop_chunk(connection, chunk.name)
        if late_count:
            skip_invalidation(connection)
            transfer.move_rows_back(connection, members, sql.SQL("TABLE ") + identifier(late_table), yields=False)
        partitions.drop(connection, late_table)
        partitions.rename_table(connection, self.table, trash)
        self.discard(connection)


def _uncompressed_rows(chunks: Sequence[Chunk], column_names: Sequence[str] = ()) -> sql.Composable:
    select_list = sql.SQL(", ").join([_VERSION, *map(sql.Identifier, column_names)])
    return union_of([chunk.name for chunk in chunks], select_list)


def divide_chunks(connection: Connection, dataset: Dataset, chunks: Sequence[Chunk]) -> list[sql.Composable]:
    """Return WHERE conditions that split the chunks' rows into parts small enough to copy in one transaction each.

    If possible, the rows are split by a `segmentby` column, so that no compressed batch is divided.
    """
    row_count = count_compressed_rows(connection, chunks)
    piece_count = count_pieces(connection, row_count * _ROW_BYTES)
    if piece_count == 1:
        return [sql.SQL("true")]
    name, edges = _find_segment_edges(connection, chunks, row_count // piece_count + 1)
    if len(edges) < piece_count // 2:
        name = dataset.time_column
        step = (chunks[-1].end - chunks[0].begin) / piece_count
        edges = [times.bound_literal(dataset, chunks[0].begin + step * number) for number in range(1, piece_count)]
    column = sql.Identifier(name)
    return [
        sql.SQL("{} < {}").format(column, edges[0]),
        *(sql.SQL("{0} >= {1} AND {0} < {2}").format(column, begin, end) for begin, end in pairwise(edges)),
        sql.SQL("({0} >= {1} OR {0} IS NULL)").format(column, edges[-1]),
    ]


def _find_segment_edges(
    connection: Connection, chunks: Sequence[Chunk], piece_rows: int
) -> tuple[str, list[sql.Composable]]:
    """Return the chunks' first `segmentby` column, and the values that split it into ranges of about `piece_rows` rows.

    Return ("", []) unless all chunks have the same first `segmentby` column.
    """
    batch_tables = list_batch_tables(chunks)
    name, *other_names = (
        row[0] for row in fetch(connection, _FIRST_SEGMENT_COLUMNS, ([*map(regclass, batch_tables)],))
    )
    if other_names or not name:
        return "", []
    statement = sql.SQL(
        """SELECT DISTINCT ON (piece) value::text AS edge FROM (
               SELECT value, div(sum(sum(size)) OVER (ORDER BY value) - sum(size), {}) AS piece
               FROM {} (value, size) WHERE value IS NOT NULL GROUP BY value) segments
           WHERE piece > 0 ORDER BY piece, value"""
    ).format(sql.Literal(piece_rows), union_of(batch_tables, column_list([name, "_ts_meta_count"])))
    return name, [sql.Literal(edge) for (edge,) in fetch(connection, statement)]


def expand_copy(connection: Connection, table: str) -> None:
    """If `table` is a hypertable, replace it with a plain table with the same rows, which can be attached and
    altered.
    """
    if is_hypertable(connection, table):
        plain_table = fetch_value(connection, "SELECT 'tiering_stage.plain_' || %s::regclass::oid", (regclass(table),))
        execute_format(connection, "CREATE TABLE {} AS TABLE {}", plain_table, table)
        partitions.drop(connection, table)
        partitions.rename_table(connection, plain_table, table)
