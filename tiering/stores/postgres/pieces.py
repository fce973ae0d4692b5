"""Split the scan of an unchanging table into `ctid` ranges (pieces), so that each is read in a short transaction.

The transactions do not share a snapshot. Instead, each read is followed by a check that the table is unchanged. The
check covers the table's file, size and columns, and the trigger that makes it read-only, which any writer must first
disable or drop. Staging tables have no such trigger, but only the run that is working on their move writes to them.

Source: https://www.postgresql.org/docs/release/14.0/ (TID range scans)
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, Protocol, runtime_checkable

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.stores.hints import RETRY_HINT
from tiering.stores.pipe import map_in_background
from tiering.stores.postgres.connection import Postgres, execute, fetch, fetch_one, fetch_value, identifier
from tiering.stores.progress import Progress

PIECE_BYTES = 32 << 20
"""How many bytes of a table are read per transaction, which takes about a second.

The PostgreSQL parameter `tiering.piece_bytes` can lower this size.
"""
LANES = 3
"""How many parts of a table are read concurrently. This matches the default for a parallel scan in PostgreSQL."""

_SHARED_BYTES_MIN = 1 << 19
_INLINE_BYTES = 1_024
"""Rows up to this size are ignored when splitting by TOAST size, because their block's size accounts for them."""
_COMPRESSION_RATIO = 8
"""The compression ratio assumed for a value whose length cannot be read without decompressing it."""

_CONFIGURED_BYTES = "pg_size_bytes(nullif(current_setting('tiering.piece_bytes', true), ''))"
_DESCRIBE = f"""
    SELECT pg_relation_size(c.oid), coalesce(pg_relation_size(nullif(reltoastrelid, 0)), 0),
           current_setting('block_size')::int, {_CONFIGURED_BYTES},
           ARRAY[concat_ws(' ', c.oid, pg_relation_filenode(c.oid), pg_relation_size(c.oid),
                           extract(epoch FROM pg_postmaster_start_time()),
                           (SELECT xmin FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'sealed_rows'))]
           || ARRAY(SELECT concat_ws(' ', attname, atttypid, atttypmod) FROM pg_attribute
                    WHERE attrelid = c.oid AND attnum > 0 ORDER BY attnum)
    FROM pg_class c WHERE c.oid = to_regclass(%s) AND relkind = 'r' AND NOT relhassubclass"""


@runtime_checkable
class DerivedRelation(Protocol):
    """A subquery in which each row comes from one row of one table."""

    table: str

    def restrict(self, condition: sql.Composable) -> sql.Composable:
        """Return the subquery, with an alias, for the rows of the table whose `ctid` meets a condition."""


class DividedTable(sql.Composed):
    """A table or subquery, together with WHERE conditions that split it into parts that are read separately.

    Each row must match exactly one condition. This is for tables that cannot be split by `ctid`, such as compressed
    hypertables and tables that accept writes.
    """

    def __init__(
        self, relation: sql.Composable, conditions: Sequence[sql.Composable], *, has_toast_data: bool = False
    ) -> None:
        super().__init__([relation])
        self.conditions = conditions
        self.has_toast_data = has_toast_data


@dataclass(frozen=True, slots=True)
class Piece:
    """A part of a table that is read in one transaction: the `condition` that selects it, and a subquery for its
    rows.
    """

    condition: sql.Composable
    relation: sql.Composable


@dataclass(frozen=True, slots=True)
class SplitRelation:
    """A table or subquery that has been split into one or more parts (pieces), each of which is read in its own
    transaction.

    Attributes:
        table: The quoted name of the table, or empty if the relation cannot be split by `ctid`.
        size_bytes: The size of the table, including TOAST data but not indexes.
        has_toast_data: Whether the table stores any values out of line.
    """

    database: Postgres
    relation: sql.Composable
    subject: str
    pieces: tuple[Piece, ...]
    table: str = ""
    stamp: tuple[str, ...] = ()
    size_bytes: int = 0
    has_toast_data: bool = False

    def require_unchanged(self, connection: Connection) -> None:
        """Raise CommitConflict if the table has changed since it was split into parts. Call this after reading each
        part.
        """
        if not self.stamp:
            return
        description = fetch_one(connection, _DESCRIBE, (self.table,))
        # A column that was added since comes last, and changes none of those that are being read.
        if description is None or tuple(description[-1][: len(self.stamp)]) != self.stamp:
            cause = f"table {self.table} was changed or rewritten while it was being read"
            raise errors.CommitConflict(
                "read", self.subject, cause, f"The table must be read again from its start. {RETRY_HINT}"
            )

    def prefer_range_scan(self, connection: Connection) -> None:
        """Disable sequential scans in this transaction, so that reading one `ctid` range does not scan the whole table.

        The planner might otherwise choose a full scan with parallel workers.
        """
        if len(self.pieces) > 1:
            execute(connection, "SET LOCAL enable_seqscan = off")

    def whole(self) -> SplitRelation:
        """Return a copy that treats the whole table as a single part, for a statement that needs all rows at once."""
        return replace(self, pieces=_build_pieces(self.relation, ()))

    @contextmanager
    def reading(self, connection: Connection) -> Iterator[None]:
        """Wrap the read of one part of a table, and raise CommitConflict if the table has changed since it was
        split.
        """
        if len(self.pieces) > 1:
            self.require_unchanged(connection)  # with other column types, the read would fail permanently
        self.prefer_range_scan(connection)
        yield
        self.require_unchanged(connection)

    @contextmanager
    def transaction(self, operation: str) -> Iterator[Connection]:
        """Open a read-only transaction for reading one part of the table. Raise CommitConflict if the table has
        changed.
        """
        with self.database.transaction(operation, self.subject, read_only=True) as connection, self.reading(connection):
            yield connection

    def map[Result](
        self,
        operation: str,
        read: Callable[[Connection, sql.Composable], Result],
        count_rows: Callable[[Result], int] | None = None,
    ) -> Iterator[Result]:
        """Call `read` on each part of the table, several parts at a time, and yield the results in order.

        Each part gets its own read-only transaction. Progress is logged in rows if `count_rows` is given, and otherwise
        in parts.
        """

        def read_piece(piece: Piece) -> Result:
            with self.transaction(operation) as connection:
                return read(connection, piece.relation)

        if len(self.pieces) == 1:
            yield read_piece(self.pieces[0])
            return
        progress = Progress(operation, self.subject, len(self.pieces), "row" if count_rows else "piece")
        for result in map_in_background(read_piece, self.pieces, LANES):
            progress.advance(count_rows(result) if count_rows else 1, work=1)
            yield result


def split_relation(
    database: Postgres, relation: sql.Composable, subject: str, piece_bytes: int = PIECE_BYTES, readers: int = 1
) -> SplitRelation:
    """Split a table into parts (pieces) that can each be read in a short transaction.

    A `DerivedRelation` or a `DividedTable` can be split too. Any other relation, such as a view, stays in one part.

    Args:
        database: The database that contains the relation. Writes of the caller's open transaction are not visible.
        relation: A table name, or a parenthesized subquery with an alias.
        subject: The name to show in errors and progress messages.
        piece_bytes: The size limit per part. It applies separately to the part's pages and to its TOASTed values, not
            counting those of its first row.
        readers: The number of parallel readers. The page ranges are a multiple of this in number, unless they would be
            tiny.
    """
    if isinstance(relation, DividedTable):
        pieces = tuple(Piece(condition, _restrict(relation, condition)) for condition in relation.conditions)
        return SplitRelation(database, relation, subject, pieces, has_toast_data=relation.has_toast_data)
    whole = Piece(sql.SQL("true"), relation)
    table = identifier(relation.table) if isinstance(relation, DerivedRelation) else relation
    if not isinstance(table, sql.Identifier):
        return SplitRelation(database, relation, subject, (whole,))
    with database.transaction("split", subject) as connection:
        name = table.as_string(connection)
        description = fetch_one(connection, _DESCRIBE, (name,))
    if description is None:
        return SplitRelation(database, relation, subject, (whole,))
    heap_bytes, toast_bytes, block_bytes, configured_bytes, stamp = description
    piece_bytes = max(block_bytes, min(piece_bytes, configured_bytes or piece_bytes))
    size_bytes = heap_bytes + toast_bytes
    readers = max(1, min(readers, size_bytes // _SHARED_BYTES_MIN))
    range_count = -(-heap_bytes // (piece_bytes * readers)) * readers
    edges = {(heap_bytes // block_bytes * number // range_count, 0) for number in range(range_count)} - {(0, 0)}
    if toast_bytes * _COMPRESSION_RATIO > piece_bytes:
        block_ranges = SplitRelation(database, table, subject, _build_pieces(table, sorted(edges)))
        edges.update(_find_toast_edges(block_ranges, name, piece_bytes))
    pieces = _build_pieces(relation, sorted(edges))
    return SplitRelation(database, relation, subject, pieces, name, tuple(stamp), size_bytes, toast_bytes > 0)


def count_pieces(connection: Connection, size_bytes: float, piece_bytes: int = PIECE_BYTES) -> int:
    """Return into how many parts `size_bytes` of data should be split, so that each fits into a short transaction."""
    configured_bytes = fetch_value(connection, f"SELECT {_CONFIGURED_BYTES}")
    return int(size_bytes // min(piece_bytes, configured_bytes or piece_bytes)) + 1


def _build_pieces(relation: sql.Composable, edges: Sequence[tuple[int, int]]) -> tuple[Piece, ...]:
    """Split a table into `ctid` ranges at the given (block, item) positions."""
    if not edges:
        return (Piece(sql.SQL("true"), relation),)
    positions = [sql.Literal(f"({block},{item})") for block, item in ((0, 0), *edges)]
    conditions = [sql.SQL("ctid >= {} AND ctid < {}").format(begin, end) for begin, end in pairwise(positions)]
    conditions.append(sql.SQL("ctid >= {}").format(positions[-1]))
    return tuple(Piece(condition, _restrict(relation, condition)) for condition in conditions)


def _restrict(relation: sql.Composable, condition: sql.Composable) -> sql.Composable:
    if isinstance(relation, DerivedRelation):
        return relation.restrict(condition)
    return sql.SQL("(SELECT * FROM {} WHERE {}) AS piece").format(relation, condition)


def _find_toast_edges(block_ranges: SplitRelation, name: str, piece_bytes: int) -> Iterator[Any]:
    """Yield extra `ctid` positions at which to split a table, so that each part has about `piece_bytes` of TOASTed
    values.

    An average per block would not do, because long values are often inserted together. Only the values' pointers are
    read.
    """
    template = sql.SQL(
        """SELECT (min(ctid)::text::point)[0]::bigint, (min(ctid)::text::point)[1]::int
           FROM (SELECT ctid, div(sum(size) OVER (ORDER BY ctid), {}) AS number
                 FROM (SELECT ctid, {} AS size FROM {} WHERE {}) AS sizes WHERE size > {}) AS numbered
           WHERE number > 0 GROUP BY number"""
    )
    for piece in block_ranges.pieces:
        with block_ranges.transaction("split") as connection:
            size = _row_size(connection, name)
            statement = template.format(
                sql.Literal(piece_bytes), size, block_ranges.relation, piece.condition, sql.Literal(_INLINE_BYTES)
            )
            edges = fetch(connection, statement)
        yield from edges


def _row_size(connection: Connection, name: str) -> sql.Composable:
    """Return the SQL for the approximate size of a row's variable-length values after decompression."""
    statement = """SELECT attname, atttypid = ANY('{text,varchar,bytea}'::regtype[]) FROM pg_attribute
                   WHERE attrelid = %s::regclass AND attlen = -1 AND attnum > 0 AND NOT attisdropped"""
    estimate = "pg_column_size({0})::bigint * CASE WHEN pg_column_compression({0}) IS NULL THEN 1 ELSE {1} END"
    sizes: list[sql.Composable] = [sql.SQL("0::bigint")]
    for column, has_length in fetch(connection, statement, (name,)):
        template = sql.SQL("octet_length({0})" if has_length else estimate)
        size = template.format(sql.Identifier(column), sql.Literal(_COMPRESSION_RATIO))
        sizes.append(sql.SQL("coalesce({}, 0)").format(size))
    return sql.SQL(" + ").join(sizes)
