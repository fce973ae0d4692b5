"""Sort rows of text by timestamp in a temporary SQLite file, and read them back in batches of limited size.

SQLite is used because it can sort any number of rows of any length within 8 MB of memory. DuckDB's sort fails on long
rows under a small memory limit. Without sorting, reading each batch would require a scan of all rows.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa

from tiering.stores.scratch_database import scratch_database

_BATCH_ROWS = 2_000
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_TICK = timedelta(microseconds=1)

Row = tuple[datetime, Sequence[str | None]]
"""A timezone-aware timestamp and the row's values."""


class SpoolTable:
    """A temporary SQLite table that sorts rows by timestamp on disk. It has a text column for each of `names`."""

    def __init__(self, database: sqlite3.Connection, names: Sequence[str]) -> None:
        self._database = database
        self._schema = pa.schema([(name, pa.string()) for name in names])
        self._columns = ", ".join(f"text_{number}" for number in range(len(names)))
        database.executescript(
            f"""CREATE TABLE rows (at INTEGER, characters INTEGER, {self._columns});
                CREATE INDEX by_time ON rows (at, characters)"""
        )

    def add(self, rows: Iterable[Row]) -> None:
        """Append rows in any order."""
        values = (((at - _EPOCH) // _TICK, sum(map(len, filter(None, texts))), *texts) for at, texts in rows)
        with self._database:
            self._database.executemany(f"INSERT INTO rows VALUES (?, ?{', ?' * len(self._schema)})", values)

    def parts(self, characters: int) -> Iterator[tuple[datetime, datetime, pa.Table]]:
        """Read the rows back in time order, and yield (first timestamp, last timestamp, rows) for each batch.

        A batch ends once its text has reached `characters`. Rows with the same timestamp stay in one batch.
        """
        first = None
        size = 0
        for at, length in self._database.execute("SELECT at, sum(characters) FROM rows GROUP BY at ORDER BY at"):
            first = at if first is None else first
            size = size + length
            if size >= characters:
                yield self._read_between(first, at)
                first = None
                size = 0
        if first is not None:
            yield self._read_between(first, at)

    def _read_between(self, first: int, last: int) -> tuple[datetime, datetime, pa.Table]:
        cursor = self._database.execute(f"SELECT {self._columns} FROM rows WHERE at BETWEEN ? AND ?", (first, last))
        batches = []
        while rows := cursor.fetchmany(_BATCH_ROWS):
            batches.append(pa.record_batch(list(zip(*rows, strict=True)), schema=self._schema))
        return _EPOCH + first * _TICK, _EPOCH + last * _TICK, pa.Table.from_batches(batches)


@contextmanager
def open_spool(names: Sequence[str], scratch: Path | None) -> Iterator[SpoolTable]:
    """Create a temporary SQLite table for sorting rows on disk, in the directory `scratch`.

    The errors are the same as for `scratch_database`.
    """
    with scratch_database(scratch) as database:
        yield SpoolTable(database, names)
