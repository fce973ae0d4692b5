"""Send rows to PostgreSQL by COPY: they are read in one thread while the server works on the last ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, BinaryIO

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from pyarrow import csv

from tiering import errors
from tiering.ingest.files.plan.values import Problems
from tiering.ingest.files.reading import Understood
from tiering.stores.postgres.connection import execute, mapped, names

READ_BYTES = 1 << 20

Progress = Callable[[int], None]
"""Called with the rows read since the last call."""


def silent(_rows: int) -> None:
    """Tell nobody."""


def copy_in(
    connection: Connection, table: Any, found: Understood, columns: Sequence[str], progress: Progress = silent
) -> int:
    """Copy a file's rows into a table; return how many."""
    statement = sql.SQL("COPY {} ({}) FROM STDIN (FORMAT csv)").format(table, names(columns))
    with connection.cursor() as cursor:
        feed: Any = _Feed(_as_csv(found, columns, progress))
        cursor.copy_expert(statement, feed, READ_BYTES)
        return int(cursor.rowcount)


def copied_as_it_is(
    connection: Connection, subject: str, table: Any, found: Understood, stream: BinaryIO, rows: int
) -> int | None:
    """Copy a file's own text, which has so many rows; None as `copied_in` has it."""
    by_position = sorted(found.matched.inputs, key=lambda one: one.positions)
    columns = names([one.column for one in by_position])
    statement = sql.SQL("COPY {} ({}) FROM STDIN (FORMAT csv)").format(table, columns)
    execute(connection, "SAVEPOINT as_it_was")
    with stream, connection.cursor() as cursor:
        try:
            with mapped("load", subject):
                cursor.copy_expert(statement, stream, READ_BYTES)
            if cursor.rowcount == rows:
                return rows
        except errors.PermanentError as exc:
            if type(exc) is not errors.PermanentError:
                raise
    execute(connection, "ROLLBACK TO SAVEPOINT as_it_was")
    return None


def copied_in(
    connection: Connection, subject: str, table: Any, found: Understood, columns: Sequence[str], progress: Progress
) -> int | None:
    """Copy as `copy_in` does; None, and the transaction as it was, where a value does not fit or a key is taken."""
    execute(connection, "SAVEPOINT untouched")
    try:
        with mapped("load", subject):
            return copy_in(connection, table, found, columns, progress)
    except errors.PermanentError as exc:
        if type(exc) is not errors.PermanentError:
            raise
    execute(connection, "ROLLBACK TO SAVEPOINT untouched")
    return None


class _Feed:
    """A file to read from for the driver: pieces are made by a thread, while the server works on the last."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = _ahead(pieces)
        self._piece = memoryview(b"")

    def read(self, size: int) -> bytes:
        """Return up to `size` bytes, none at the end."""
        if not self._piece:
            self._piece = memoryview(next(self._pieces, b""))
        taken, self._piece = self._piece[:size], self._piece[size:]
        return bytes(taken)


def _ahead(pieces: Iterator[bytes]) -> Iterator[bytes]:
    with ThreadPoolExecutor(1) as pool:
        coming = pool.submit(next, pieces, b"")
        while piece := coming.result():
            coming = pool.submit(next, pieces, b"")
            yield piece


def _as_csv(found: Understood, columns: Sequence[str], progress: Progress) -> Iterator[bytes]:
    for batch in found.batches(Problems()):
        buffer = pa.BufferOutputStream()
        csv.write_csv(batch.select(columns), buffer, csv.WriteOptions(include_header=False, quoting_style="needed"))
        yield buffer.getvalue().to_pybytes()
        progress(batch.num_rows)
