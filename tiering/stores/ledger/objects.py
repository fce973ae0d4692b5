"""Record the creation time, storage class and archive restore state of S3 objects, in the table `tiering.object`.

This module does not contact S3. The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model.buckets import location_url
from tiering.stores.ports import RestoreState
from tiering.stores.postgres.connection import execute, fetch, identifier

_COLUMNS = """bucket, object_key, dataset, begin_at, etag, size_bytes, created_at, storage_class, restore_state,
    restore_asked_at, restore_ready_at, restore_until"""

_LOCATIONS = (
    ("tiering.unit", "location"),
    ("tiering.trash", "location"),
    ("tiering.joined", "location"),
    ("tiering.move", "source"),
    ("tiering.move", "target"),
    ("tiering.erasure_place", "place"),
)


@dataclass(frozen=True, slots=True)
class ObjectRecord:
    """What Tiering has recorded about one S3 object, in the table `tiering.object`.

    Attributes:
        begin: The start of the time range that the object belongs to.
        etag: The ETag from the most recent HEAD request.
        created_at: The time from which the object's age is counted. S3's own timestamp is reset by a change of storage
            class.
        storage_class: The storage class as S3 reports it.
        restore_state: The progress of restoring the object from archive storage.
        asked_at: When the restore was requested.
        ready_at: When the restored object became readable. This is an estimate while the state is REQUESTED.
        until: When the restored copy expires.
    """

    bucket: str
    key: str
    dataset: str
    begin: datetime
    etag: str
    size: int
    created_at: datetime
    storage_class: str
    restore_state: RestoreState = RestoreState.NONE
    asked_at: datetime | None = None
    ready_at: datetime | None = None
    until: datetime | None = None

    @property
    def location(self) -> str:
        """The object's URL, in the form `s3://bucket/key`."""
        return f"{location_url(self.bucket)}/{self.key}"


def list_objects(
    connection: Connection,
    *,
    dataset: str | None = None,
    begin: datetime | None = None,
    bucket: str | None = None,
    prefix: str = "",
    state: RestoreState | None = None,
    limit: int | None = None,
) -> list[ObjectRecord]:
    """List the recorded S3 objects that match all the given filters, ordered by bucket and key."""
    rows = fetch(
        connection,
        f"""SELECT {_COLUMNS} FROM tiering.object
            WHERE (%(dataset)s::text IS NULL OR dataset = %(dataset)s)
              AND (%(begin)s::timestamptz IS NULL OR begin_at = %(begin)s)
              AND (%(bucket)s::text IS NULL OR bucket = %(bucket)s)
              AND starts_with(object_key, %(prefix)s)
              AND (%(state)s::text IS NULL OR restore_state = %(state)s)
            ORDER BY bucket, object_key LIMIT %(limit)s""",
        {"limit": limit, "dataset": dataset, "begin": begin, "bucket": bucket, "prefix": prefix, "state": state},
    )
    typed_rows: list[tuple[Any, ...]] = [(*row[:8], RestoreState(row[8]), *row[9:]) for row in rows]
    return [ObjectRecord(*row) for row in typed_rows]


def put_objects(connection: Connection, records: Sequence[ObjectRecord]) -> None:
    """Insert or update object records. The restore state of an existing record is kept."""
    columns = []
    for name in ("bucket", "key", "dataset", "begin", "etag", "size", "created_at", "storage_class"):
        columns.append([getattr(record, name) for record in records])
    execute(
        connection,
        """INSERT INTO tiering.object (bucket, object_key, dataset, begin_at, etag, size_bytes, created_at,
                                       storage_class)
           SELECT * FROM unnest(%s::text[], %s::text[], %s::text[], %s::timestamptz[], %s::text[], %s::bigint[],
                                %s::timestamptz[], %s::text[])
           ON CONFLICT (bucket, object_key) DO UPDATE SET
               dataset = excluded.dataset, begin_at = excluded.begin_at, etag = excluded.etag,
               size_bytes = excluded.size_bytes, created_at = excluded.created_at,
               storage_class = excluded.storage_class, changed_at = clock_timestamp()""",
        columns,
    )


def record_restore_state(
    connection: Connection,
    record: ObjectRecord,
    state: RestoreState,
    *,
    asked_at: datetime | None = None,
    ready_at: datetime | None = None,
    until: datetime | None = None,
) -> bool:
    """Record the progress of restoring an S3 object from archive storage. Return False if it was already recorded.

    The result lets exactly one of several concurrent polls report that the object is ready.
    """
    return bool(
        execute(
            connection,
            """UPDATE tiering.object SET restore_state = %s, restore_asked_at = coalesce(%s, restore_asked_at),
                      restore_ready_at = %s, restore_until = %s, changed_at = clock_timestamp()
               WHERE bucket = %s AND object_key = %s AND (restore_state <> %s OR restore_until IS DISTINCT FROM %s)""",
            (state, asked_at, ready_at, until, record.bucket, record.key, state, until),
        )
    )


def forget_objects(connection: Connection, bucket: str, keys: Iterable[str]) -> None:
    """Delete the records of objects that were deleted or overwritten."""
    statement = "DELETE FROM tiering.object WHERE bucket = %s AND object_key = ANY(%s)"
    execute(connection, statement, (bucket, list(keys)))


def relocate_lake(connection: Connection, old: str, new: str) -> None:
    """Replace the bucket or directory `old` with `new` in every recorded location of a Parquet file."""
    names = {
        "old": f"{location_url(old)}/lake/",
        "new": f"{location_url(new)}/lake/",
        "old_bucket": old,
        "new_bucket": new,
    }
    statement = sql.SQL("UPDATE {0} SET {1} = replace({1}, %(old)s, %(new)s) WHERE strpos({1}, %(old)s) > 0")
    for table, column in _LOCATIONS:
        execute(connection, statement.format(identifier(table), sql.Identifier(column)), names)
    parts = "SELECT replace(part, %(old)s, %(new)s) FROM unnest(parts) WITH ORDINALITY AS p(part, n) ORDER BY n"
    execute(connection, f"UPDATE tiering.joined SET parts = ARRAY({parts})", names)
    execute(connection, "UPDATE tiering.object SET bucket = %(new_bucket)s WHERE bucket = %(old_bucket)s", names)
