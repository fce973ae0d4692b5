"""Read one table over several connections that share a snapshot."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Any

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Column
from tiering.stores.postgres.connection import fetch_value, map_errors
from tiering.stores.postgres.copy.read import ROWS_PER_BATCH, quote_relation, read_batches
from tiering.stores.postgres.value_sizes import FORMATTED_BYTES_MIN, row_size

_READER_BYTES_MIN = 1 << 19
_LONG_ROW_BYTES = 2 << 20
"""A table with a longer row gets one reader, because each holds several copies of a row."""


def read_parallel(
    connect: Callable[[], Connection],
    table: str | tuple[str, ...],
    columns: Sequence[Column],
    *,
    through: sql.Composable | None = None,
    arrays: Collection[str] | None = None,
    readers: int = 3,
    rows_per_batch: int = ROWS_PER_BATCH,
) -> Iterator[pa.RecordBatch]:
    """Read one table over several connections, by block ranges in one snapshot. Batches come in any order.

    Args:
        connect: opens a connection that is not in a transaction; this function closes it.
        table: a plain table or leaf partition. Views and partitioned parents have no blocks.
        columns: the columns to read, in order.
        through: a subquery of the table that includes `ctid`, to read in its place.
        arrays: as in `read_batches`.
        readers: the maximum connections; small tables use one. Two cores need three to stay busy.
        rows_per_batch: the maximum rows per batch.

    Raises:
        TieringError: the first error of any reader, as for `read_batches`.
    """
    subject = ".".join(table) if isinstance(table, tuple) else table
    read = partial(read_batches, arrays=arrays, rows_per_batch=rows_per_batch, subject=subject)
    with map_errors("read", subject):
        leader = connect()
        try:
            blocks, size_bytes, snapshot = _export_snapshot(leader, table)
            if through is None and _has_long_row(leader, table, columns):
                readers = 1
        except BaseException:
            leader.close()
            raise
    ranges = _split_blocks(blocks, max(1, min(readers, blocks, size_bytes // _READER_BYTES_MIN)))
    results: queue.Queue[pa.RecordBatch | BaseException | None] = queue.Queue(maxsize=len(ranges))
    stop = threading.Event()

    def read_range(number: int, where: sql.Composable) -> None:
        connection: Connection | None = None
        try:
            if number == 0:
                connection = leader
            else:
                with map_errors("read", "snapshot"):
                    connection = connect()
                    _import_snapshot(connection, snapshot)
            for batch in read(connection, through or table, columns, where=where):
                if not _put_unless_stopped(results, batch, stop):
                    return
            _put_unless_stopped(results, None, stop)
        except BaseException as exc:
            _put_unless_stopped(results, exc, stop)
        finally:
            # The leader is closed last, below: its snapshot must exist until the others have imported it.
            if connection is not None and connection is not leader:
                connection.close()

    threads = [threading.Thread(target=read_range, args=args, name="read", daemon=True) for args in enumerate(ranges)]
    for thread in threads:
        thread.start()
    try:
        yield from _receive_batches(results, len(threads))
    finally:
        stop.set()
        for thread in threads:
            thread.join()
        leader.close()


def _receive_batches(results: queue.Queue[Any], readers: int) -> Iterator[pa.RecordBatch]:
    """Yield batches until each reader has sent None; raise the first error."""
    while readers:
        item = results.get()
        if item is None:
            readers -= 1
        elif isinstance(item, BaseException):
            raise item
        else:
            yield item


def _put_unless_stopped(target: queue.Queue[Any], item: object, stop: threading.Event) -> bool:
    """Put an item on the queue, unless the consumer has stopped."""
    while not stop.is_set():
        try:
            target.put(item, timeout=0.1)
            return True
        except queue.Full:
            continue
    return False


def _export_snapshot(connection: Connection, table: str | tuple[str, ...]) -> tuple[int, int, str]:
    """Begin a snapshot. Return the table's blocks, its size including TOAST, and the snapshot's name."""
    name = quote_relation(table).as_string(connection)
    with connection.cursor() as cursor:
        connection.autocommit = True
        cursor.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        cursor.execute(
            """SELECT pg_relation_size(t) / current_setting('block_size')::int, pg_table_size(t), pg_export_snapshot()
               FROM CAST(%s AS regclass) AS t""",
            (name,),
        )
        blocks, size_bytes, snapshot = cursor.fetchone() or (0, 0, "")
    return int(blocks), int(size_bytes), str(snapshot)


def _has_long_row(connection: Connection, table: str | tuple[str, ...], columns: Sequence[Column]) -> bool:
    relation, size = quote_relation(table), row_size(columns, FORMATTED_BYTES_MIN)
    toast_bytes = "SELECT pg_relation_size(reltoastrelid) FROM pg_class WHERE oid = %s::regclass"
    if not fetch_value(connection, toast_bytes, (relation.as_string(connection),)):
        return False
    statement = sql.SQL("SELECT EXISTS (SELECT FROM {} WHERE {} > {})")
    return bool(fetch_value(connection, statement.format(relation, size, sql.Literal(_LONG_ROW_BYTES))))


def _import_snapshot(connection: Connection, snapshot: str) -> None:
    with connection.cursor() as cursor:
        connection.autocommit = True
        cursor.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        cursor.execute(sql.SQL("SET TRANSACTION SNAPSHOT {}").format(sql.Literal(snapshot)))


def _split_blocks(blocks: int, readers: int) -> list[sql.Composable]:
    """Split a table into block ranges. The last is open-ended, for rows beyond the measured size."""
    edges = [blocks * i // readers for i in range(readers)]
    ranges: list[sql.Composable] = []
    for i, begin in enumerate(edges):
        condition = sql.SQL("ctid >= {}").format(sql.Literal(f"({begin},0)"))
        if i + 1 < readers:
            condition += sql.SQL(" AND ctid < {}").format(sql.Literal(f"({edges[i + 1]},0)"))
        ranges.append(condition)
    return ranges
