"""Compacted lake files: one object that Iceberg readers see instead of several small ones.

The small objects remain the authoritative copies of their units, and are moved, merged, expired and erased
individually. When one of them changes, `change_files` publishes the other parts again and drops the record of the
compacted file in the same transaction; the sweep later deletes its object. Functions join the caller's transaction.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import execute, fetch


@dataclass(frozen=True, slots=True)
class CompactedFile:
    """A compacted file: one row of tiering.joined.

    Attributes:
        parts: the locations of the objects that it replaces.
    """

    dataset: str
    location: str
    begin: datetime
    end: datetime
    row_count: int
    size_bytes: int
    sha256: str
    parts: tuple[str, ...]


def list_compacted(connection: Connection, dataset: str) -> list[CompactedFile]:
    """List a dataset's compacted files, oldest first."""
    rows = fetch(
        connection,
        """SELECT dataset, location, begin_at, end_at, row_count, size_bytes, sha256, parts FROM tiering.joined
           WHERE dataset = %s ORDER BY begin_at""",
        (dataset,),
    )
    return [CompactedFile(*(*row, tuple(parts))) for *row, parts in rows]


def put_compacted(connection: Connection, file: CompactedFile) -> None:
    """Record a compacted file."""
    execute(
        connection,
        """INSERT INTO tiering.joined (dataset, location, begin_at, end_at, row_count, size_bytes, sha256, parts)
           VALUES (%s, %s, %s, %s, %s, %s, %s, %s)""",
        (*astuple(file)[:-1], list(file.parts)),
    )


def forget_compacted(connection: Connection, file: CompactedFile) -> None:
    """Drop the record of a compacted file. Its object becomes an orphan once no snapshot refers to it."""
    execute(
        connection, "DELETE FROM tiering.joined WHERE dataset = %s AND location = %s", (file.dataset, file.location)
    )
