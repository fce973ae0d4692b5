"""Rows of text that come in any order and are wanted by their time, a part at once: a SQLite file, thrown away after.

Why SQLite: it keeps them in order within 8 MB, however many and long they are. DuckDB's sort fails on long rows
at a small memory limit, and without a sort every part would read all rows.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa

from tiering.errors import StoreFull, StoreUnavailable
from tiering.stores.temporary import temporary_directory

_ROWS_AT_ONCE = 2_000
_EPOCH, _TICK = datetime(1970, 1, 1, tzinfo=UTC), timedelta(microseconds=1)

Row = tuple[datetime, Sequence[str | None]]
"""Its time, with a zone, and its values."""


class Spool:
    """Rows with a text, or none, for each of `names`."""

    def __init__(self, database: sqlite3.Connection, names: Sequence[str]) -> None:
        self._database, self._schema = database, pa.schema([(name, pa.string()) for name in names])
        self._columns = ", ".join(f"text_{number}" for number in range(len(names)))
        database.executescript(
            f"""PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -8000;
                CREATE TABLE rows (at INTEGER, characters INTEGER, {self._columns});
                CREATE INDEX by_time ON rows (at, characters)"""
        )

    def add(self, rows: Iterable[Row]) -> None:
        """Take rows in any order."""
        values = (((at - _EPOCH) // _TICK, sum(map(len, filter(None, texts))), *texts) for at, texts in rows)
        with self._database:
            self._database.executemany(f"INSERT INTO rows VALUES (?, ?{', ?' * len(self._schema)})", values)

    def parts(self, characters: int) -> Iterator[tuple[datetime, datetime, pa.Table]]:
        """Yield the first time, the last time and the rows of each part, oldest first.

        A part ends with the instant that brings it to so many characters: rows of one instant stay together.
        """
        first, size = None, 0
        for at, more in self._database.execute("SELECT at, sum(characters) FROM rows GROUP BY at ORDER BY at"):
            first, size = at if first is None else first, size + more
            if size >= characters:
                yield self._between(first, at)
                first, size = None, 0
        if first is not None:
            yield self._between(first, at)

    def _between(self, first: int, last: int) -> tuple[datetime, datetime, pa.Table]:
        found = self._database.execute(f"SELECT {self._columns} FROM rows WHERE at BETWEEN ? AND ?", (first, last))
        batches = []
        while rows := found.fetchmany(_ROWS_AT_ONCE):
            batches.append(pa.record_batch(list(zip(*rows, strict=True)), schema=self._schema))
        return _EPOCH + first * _TICK, _EPOCH + last * _TICK, pa.Table.from_batches(batches)


@contextmanager
def open_spool(names: Sequence[str], scratch: Path | None) -> Iterator[Spool]:
    """Make an empty spool in the scratch directory.

    Raises:
        StoreFull: there is no room.
        StoreUnavailable: the disk fails in another way.
    """
    with temporary_directory("tiering-spool-", scratch) as private:
        try:
            with closing(sqlite3.connect(Path(private) / "rows.sqlite")) as database:
                yield Spool(database, names)
        except sqlite3.OperationalError as exc:
            family = StoreFull if exc.sqlite_errorcode == sqlite3.SQLITE_FULL else StoreUnavailable
            hint = "Set TIERING_SCRATCH_DIR to a directory with more room, then run again."
            raise family("put rows aside", str(Path(private).parent), str(exc), hint) from exc
