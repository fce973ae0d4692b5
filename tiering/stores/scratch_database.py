"""A temporary SQLite database, which sorts and joins any number of rows within 8 MB of memory."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tiering.errors import StoreFull, StoreUnavailable
from tiering.stores.temporary import temporary_directory


@contextmanager
def scratch_database(scratch: Path | None) -> Iterator[sqlite3.Connection]:
    """Create an empty database in the scratch directory.

    Raises:
        StoreFull: the disk is full.
        StoreUnavailable: any other disk failure.
    """
    with (
        temporary_directory("tiering-spool-", scratch) as private,
        map_scratch_errors(scratch),
        closing(_connect(Path(private))) as database,
    ):
        yield database


def open_unlinked_database(scratch: Path | None, schema: str) -> sqlite3.Connection:
    """Create a temporary SQLite database with the given schema. The caller closes it.

    The file is deleted while it is open, so the kernel frees its space even if the process is killed.
    """
    with temporary_directory("tiering-spool-", scratch) as private:
        database = _connect(Path(private))
        database.executescript(schema)
    return database


@contextmanager
def map_scratch_errors(scratch: Path | None) -> Iterator[None]:
    """Translate SQLite's disk errors in the block: StoreFull if the disk is full, and otherwise StoreUnavailable."""
    try:
        yield
    except sqlite3.OperationalError as exc:
        family = StoreFull if exc.sqlite_errorcode == sqlite3.SQLITE_FULL else StoreUnavailable
        hint = "Set TIERING_SCRATCH_DIR to a directory with more free space, then run again."
        raise family("spool rows in", str(scratch or tempfile.gettempdir()), str(exc), hint) from exc


def _connect(directory: Path) -> sqlite3.Connection:
    database = sqlite3.connect(directory / "rows.sqlite", check_same_thread=False)
    database.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -8000")
    return database
