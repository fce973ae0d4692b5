"""Compacted lake files: one object that Iceberg readers see instead of several small ones.

The small objects remain the authoritative copies of their units, and are moved, merged, expired and erased
individually. When one of them changes, `change_files` publishes the other parts again and drops the record of the
compacted file in the same transaction; the sweep later deletes its object. Functions join the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import astuple, dataclass
from datetime import datetime
from typing import TYPE_CHECKING

from psycopg2.extensions import connection as Connection

from tiering.stores.lake.file import LakeFile
from tiering.stores.postgres.connection import execute, fetch, lock_name

if TYPE_CHECKING:
    from tiering.stores.lake.tables import IcebergLake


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


def lock_publisher(connection: Connection, dataset: str) -> None:
    """Serialise the publishers of a lake table; the loser of a race would have to write its metadata again."""
    lock_name(connection, f"tiering.publish.{dataset}")


def change_files(
    connection: Connection,
    lake: IcebergLake,
    dataset: str,
    *,
    add: Sequence[LakeFile] = (),
    remove: Collection[str] = (),
) -> None:
    """Add and remove units' objects in one Iceberg commit, inside the caller's transaction.

    If a removed object is part of a compacted file, the other parts are published again individually.

    Raises:
        CommitConflict: another commit moved the pointer first.
        NotFound: an object to remove is not published, either directly or in a compacted file.
    """
    lock_publisher(connection, dataset)
    gone = set(remove)
    broken = [file for file in list_compacted(connection, dataset) if gone & set(file.parts)]
    apart = {part for file in broken for part in file.parts}
    again = _files(connection, dataset, apart - gone)
    staged = lake.stage(dataset, add=[*add, *again], remove=[*(gone - apart), *(file.location for file in broken)])
    lake.apply(connection, staged)
    for file in broken:
        forget_compacted(connection, file)


def forget_compacted(connection: Connection, file: CompactedFile) -> None:
    """Drop the record of a compacted file. Its object becomes an orphan once no snapshot refers to it."""
    execute(
        connection, "DELETE FROM tiering.joined WHERE dataset = %s AND location = %s", (file.dataset, file.location)
    )


def _files(connection: Connection, dataset: str, locations: Collection[str]) -> list[LakeFile]:
    rows = fetch(
        connection,
        """SELECT location, size_bytes, row_count FROM tiering.unit
           WHERE dataset = %s AND tier = 'cold' AND location = ANY(%s) ORDER BY begin_at""",
        (dataset, list(locations)),
    )
    return [LakeFile(*row) for row in rows]
