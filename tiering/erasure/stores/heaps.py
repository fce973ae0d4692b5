"""Scan a PostgreSQL table for an erasure while the table is in use, one range of blocks per transaction.

Unlike `stores/postgres/pieces.py`, this module allows concurrent writes and reads no rows to choose the ranges. An
interrupted scan can resume, because the table is usually split into the same ranges even after it has grown. A row that
is not modified during the scan is read exactly once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Protocol

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.postgres.connection import Postgres, fetch_one, fetch_value, identifier, map_errors
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.pieces import PIECE_BYTES

ALL_ROWS = sql.SQL("true")
LISTINGS_MAX = 50

HEAP_COLUMNS = f"""
    n.nspname || '.' || c.relname, c.oid || '/' || pg_relation_filenode(c.oid),
    coalesce(pg_relation_size(c.oid), 0) / current_setting('block_size')::int,
    coalesce(pg_relation_size(c.oid), 0) + coalesce(pg_relation_size(nullif(c.reltoastrelid, 0)), 0),
    least({PIECE_BYTES}, pg_size_bytes(nullif(current_setting('tiering.piece_bytes', true), ''))),
    EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'sealed_rows'), c.relhassubclass,
    NOT c.relispartition AND EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid)
        AND EXISTS (SELECT FROM pg_extension WHERE extname = 'timescaledb')"""
"""The SELECT list for the fields of a `Heap`, given `pg_class c` and `pg_namespace n`."""


class TableReplaced(errors.CommitConflict):
    """A table was renamed, dropped or rewritten since it was listed."""


@dataclass(frozen=True, slots=True)
class BlockRange:
    """A range of disk blocks in a PostgreSQL table. If `end` is None, the range extends to the end of the table."""

    begin: int
    end: int | None
    size_bytes: int

    @property
    def condition(self) -> sql.Composable:
        """A SQL condition on `ctid` that selects the rows in this range of blocks."""
        lower_bound = sql.SQL("ctid >= {}").format(sql.Literal(f"({self.begin},0)"))
        if self.end is None:
            return lower_bound if self.begin else ALL_ROWS
        return sql.SQL("{} AND ctid < {}").format(lower_bound, sql.Literal(f"({self.end},0)"))


@dataclass(frozen=True, slots=True)
class Heap:
    """The physical properties of a PostgreSQL table that are needed to scan it in ranges of blocks.

    Attributes:
        name: The table's name, as `schema.table`.
        file_id: An ID that changes when a rewrite, such as VACUUM FULL, gives the rows new positions.
        size_bytes: The table's size, including TOAST data and excluding indexes.
        is_sealed: Whether Tiering has made the table read-only with a trigger.
        is_chunk: Whether the table may be a TimescaleDB chunk, whose compressed rows have no `ctid`.
    """

    name: str
    file_id: str
    block_count: int
    size_bytes: int
    piece_bytes: int
    is_sealed: bool
    has_children: bool
    is_chunk: bool

    @property
    def is_large(self) -> bool:
        """Whether the table is too large to be scanned in a single statement."""
        return self.size_bytes > self.piece_bytes

    def split(self) -> list[BlockRange]:
        """Split the table into ranges of blocks that can be scanned one at a time.

        The length of a range is a power of two, so the boundaries rarely change when the table grows.
        """
        if not self.block_count and not self.is_chunk:
            return []
        if self.is_chunk or not self.is_large:
            return [BlockRange(0, None, self.size_bytes)]
        block_bytes = self.size_bytes // self.block_count
        length = 1 << (max(1, self.piece_bytes // block_bytes).bit_length() - 1)
        *begins, last_begin = range(0, self.block_count, length)
        ranges = [BlockRange(begin, begin + length, length * block_bytes) for begin in begins]
        return [*ranges, BlockRange(last_begin, None, (self.block_count - last_begin) * block_bytes)]


class _ListedTable(Protocol):
    @property
    def heap(self) -> Heap: ...


def describe_heap(connection: Connection, table: str) -> Heap | None:
    """Read the size and other physical properties of `schema.table`, or return None if the table does not exist."""
    statement = f"""SELECT {HEAP_COLUMNS} FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
                    WHERE c.oid = to_regclass(%s)"""
    fields = fetch_one(connection, statement, (regclass(table),))
    return Heap(*fields) if fields else None


def pin_heap(connection: Connection, heap: Heap) -> None:
    """Lock a PostgreSQL table so that it cannot be replaced during this transaction.

    Raise TableReplaced if the table has already been replaced. The transaction is also set to avoid sequential scans
    where possible, and to use no parallel workers.
    """
    statement = sql.SQL(
        """SET LOCAL enable_seqscan = off; SET LOCAL max_parallel_workers_per_gather = 0; SELECT FROM ONLY {} LIMIT 0;
           SELECT id::oid || '/' || pg_relation_filenode(id) FROM to_regclass({}) AS id"""
    ).format(identifier(heap.name), sql.Literal(regclass(heap.name)))
    with suppress(errors.NotFound), map_errors("search", heap.name):
        if fetch_value(connection, statement) == heap.file_id:
            return
    raise TableReplaced("search", heap.name, "the table was moved or rewritten during the search", RUN_AGAIN_HINT)


@contextmanager
def read_heap(database: Postgres, heap: Heap) -> Iterator[Connection]:
    """Open a read-only transaction during which the given table cannot be dropped or rewritten.

    Raises:
        TableReplaced: The table was renamed, dropped or rewritten since it was listed.
    """
    with database.snapshot("search", heap.name) as connection:
        pin_heap(connection, heap)
        yield connection


def visit_tables[Table: _ListedTable, Result](
    database: Postgres, list_tables: Callable[[Connection], Sequence[Table]], visit: Callable[[Table], Result]
) -> list[tuple[Table, Result]]:
    """Call `visit` on each listed table, and return (table, result) pairs.

    The listing is repeated until it shows no table that was created, renamed or rewritten in the meantime.

    Raises:
        CommitConflict: tables are created faster than they are visited.
    """
    results: dict[tuple[str, str], Result] = {}
    for _ in range(LISTINGS_MAX):
        with database.transaction("list the tables of", database.name, read_only=True) as connection:
            tables = {(table.heap.name, table.heap.file_id): table for table in list_tables(connection)}
        new_keys = [key for key in tables if key not in results]
        if not new_keys:
            return [(table, results[key]) for key, table in tables.items()]
        for key in new_keys:
            with suppress(TableReplaced):
                results[key] = visit(tables[key])
    hint = "Tiering creates tables while it moves old rows. Run the same command again when no rows are being moved."
    raise errors.CommitConflict(
        "search",
        database.name,
        "new tables keep appearing in the database, so the search for the rows of the person to erase cannot finish",
        hint,
    )
