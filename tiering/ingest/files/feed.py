"""Stream rows to PostgreSQL with COPY. A background thread parses the next batch while the server loads the last."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any, BinaryIO

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from pyarrow import csv

from tiering import errors
from tiering.ingest.files.plan.values import ParseProblems
from tiering.ingest.files.reading import TableReader
from tiering.stores.postgres.connection import column_list, execute, map_errors, owner_settings

READ_BYTES = 1 << 20

Progress = Callable[[int], None]
"""A progress callback. It receives the number of rows that were read since the last call."""

Chunks = Generator[bytes]


def ignore_progress(_rows: int) -> None:
    """Discard a progress report."""


def copy_in(
    connection: Connection,
    table: Any,
    reader: TableReader,
    columns: Sequence[str],
    progress: Progress = ignore_progress,
) -> int:
    """Copy a file's parsed rows into a table, and return their number."""
    return _copy(connection, table, columns, _prefetch_chunks(_as_csv(reader, columns, progress)))


def try_copy_in(
    connection: Connection, subject: str, table: Any, reader: TableReader, columns: Sequence[str], progress: Progress
) -> int | None:
    """Copy a file's parsed rows into a table. On an invalid value or a duplicate key, undo the copy and return None."""
    return _try_copy(connection, subject, table, columns, _prefetch_chunks(_as_csv(reader, columns, progress)))


def try_copy_raw(
    connection: Connection, subject: str, table: Any, reader: TableReader, stream: BinaryIO, rows: int
) -> int | None:
    """Send a file's unparsed bytes to PostgreSQL's COPY, which is the fastest way to load it.

    If COPY fails, or does not load exactly `rows` rows, undo the copy and return None.
    """
    columns = [item.column for item in sorted(reader.matched.inputs, key=lambda item: item.positions)]
    with stream:
        return _try_copy(connection, subject, table, columns, _read_chunks(stream), rows)


def _try_copy(
    connection: Connection,
    subject: str,
    table: Any,
    columns: Sequence[str],
    source: Chunks,
    expected: int | None = None,
) -> int | None:
    execute(connection, "SAVEPOINT before_copy")
    try:
        with map_errors("load", subject):
            rows = _copy(connection, table, columns, source)
        if expected in (None, rows):
            return rows
    except errors.PermanentError as exc:
        if type(exc) is not errors.PermanentError:  # subclasses, such as StoreFull, are not caused by the rows
            raise
    execute(connection, "ROLLBACK TO SAVEPOINT before_copy")
    return None


def _copy(connection: Connection, table: Any, columns: Sequence[str], source: Chunks) -> int:
    statement = sql.SQL("COPY {} ({}) FROM STDIN (FORMAT csv)").format(table, column_list(columns))
    feed: Any = _CopyFeed(source)
    with closing(source), owner_settings(connection), connection.cursor() as cursor:
        try:
            cursor.copy_expert(statement, feed, READ_BYTES)
        except Exception as exc:
            if "error in .read() call: KeyboardInterrupt" in str(exc):  # how the driver reports Ctrl-C
                raise KeyboardInterrupt from None
            raise
        return int(cursor.rowcount)


class _CopyFeed:
    """Adapts an iterator of byte chunks to the file-like object that psycopg2's `copy_expert` reads."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._pieces = chunks
        self._piece = memoryview(b"")

    def read(self, size: int) -> bytes:
        """Return up to `size` bytes; empty at the end."""
        if not self._piece:
            self._piece = memoryview(next(self._pieces, b""))
        chunk = self._piece[:size]
        self._piece = self._piece[size:]
        return bytes(chunk)


def _read_chunks(stream: BinaryIO) -> Chunks:
    while chunk := stream.read(READ_BYTES):
        yield chunk


def _prefetch_chunks(chunks: Iterator[bytes]) -> Chunks:
    """Yield chunks while a thread prepares the next chunk. The thread ends when the generator is closed."""
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(next, chunks, b"")
        while chunk := future.result():
            future = pool.submit(next, chunks, b"")
            yield chunk


def _as_csv(reader: TableReader, columns: Sequence[str], progress: Progress) -> Iterator[bytes]:
    for batch in reader.batches(ParseProblems()):
        buffer = pa.BufferOutputStream()
        csv.write_csv(batch.select(columns), buffer, csv.WriteOptions(include_header=False, quoting_style="needed"))
        yield buffer.getvalue().to_pybytes()
        progress(batch.num_rows)
