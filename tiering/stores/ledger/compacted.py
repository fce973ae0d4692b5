"""Record compacted Parquet files, each of which replaces several small files in an Iceberg table.

The small files remain on S3 as the authoritative copies, and are changed, expired and erased individually. When one
small file changes, the compacted file becomes outdated. `change_files` then puts the other small files back into the
Iceberg table, and deletes the record of the compacted file in the same transaction. The cleanup job later deletes the
compacted file from S3. The functions run in the caller's transaction.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass
from datetime import datetime, timedelta
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import execute, fetch


@dataclass(frozen=True, slots=True)
class CompactedFile:
    """A large Parquet file that replaces several small files in an Iceberg table, as recorded in `tiering.joined`.

    Attributes:
        parts: The S3 locations of the small files.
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
    typed_rows: list[tuple[Any, ...]] = [(*row, tuple(parts)) for *row, parts in rows]
    return [CompactedFile(*row) for row in typed_rows]


def was_compacted_within(connection: Connection, dataset: str, period: timedelta) -> bool:
    """Return whether one of a dataset's compacted files was written within this period, by the database's clock."""
    statement = "SELECT FROM tiering.joined WHERE dataset = %s AND made_at > now() - %s LIMIT 1"
    return bool(fetch(connection, statement, (dataset, period)))


def put_compacted(connection: Connection, file: CompactedFile) -> None:
    """Record a compacted file."""
    execute(
        connection,
        """INSERT INTO tiering.joined (dataset, location, begin_at, end_at, row_count, size_bytes, sha256, parts)
           VALUES (%s, %s, %s, %s, %s, %s, %s, %s)""",
        (*astuple(file)[:-1], list(file.parts)),
    )


def forget_compacted(connection: Connection, file: CompactedFile) -> None:
    """Delete the record of a compacted Parquet file. The file can be cleaned up once no Iceberg snapshot refers to
    it.
    """
    execute(
        connection, "DELETE FROM tiering.joined WHERE dataset = %s AND location = %s", (file.dataset, file.location)
    )
