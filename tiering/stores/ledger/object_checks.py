"""List the Parquet files on S3 that contain current rows, and store the result of each file's last integrity check.

Functions join the caller's transaction.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime, timedelta

from psycopg2.extensions import connection as Connection

from tiering.model import Unit
from tiering.model.buckets import URL_SCHEME_PATTERN
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres.connection import execute, fetch, fetch_value

_LIVE_OBJECTS = f"""(SELECT dataset, begin_at, end_at, generation, location, size_bytes, sha256, changed_at
            FROM tiering.unit WHERE tier = 'cold' AND location ~ '{URL_SCHEME_PATTERN}.+/lake/.+[.]parquet$'
            UNION ALL
            SELECT dataset, begin_at, end_at, NULL, location, size_bytes, sha256, NULL FROM tiering.joined) AS live"""
_HASH_IN_NAME = re.compile(r"-([0-9a-f]{16})\.parquet$")


@dataclass(frozen=True, slots=True)
class LiveObject:
    """A Parquet file on S3 that contains current rows, with the size and hash that Tiering expects it to have.

    Attributes:
        unit: The time range that the file contains. None for a compacted file, which combines several time ranges.
        recorded_at: A time since which the file has been on record, or None if unknown.
        problem: The code of the problem that the last check found. Empty if the file was intact or has not been
            checked.
    """

    dataset: str
    unit: Unit | None
    location: str
    size_bytes: int
    sha256: str
    recorded_at: datetime | None = None
    problem: str = ""

    @classmethod
    def of_unit(cls, record: UnitRecord) -> LiveObject:
        """Create a `LiveObject` from the record of a time range that is stored in a Parquet file."""
        unit = record.unit
        return cls(unit.dataset, unit, record.location, record.size_bytes, record.sha256, record.changed_at)

    @property
    def known_hash(self) -> str:
        """The recorded SHA-256, or else the beginning of it that is in the file's name. Empty for a foreign file."""
        named = _HASH_IN_NAME.search(self.location)
        return self.sha256 or (named[1] if named else "")

    def has_hash(self, sha256: str) -> bool:
        """Return whether a SHA-256 agrees with what is known of this file's."""
        return sha256.startswith(self.known_hash)

    @property
    def subject(self) -> str:
        """The name that identifies this object in the findings of a check."""
        return str(self.unit or f"{self.dataset} (compacted)")


def list_live_objects(connection: Connection, dataset: str | None = None) -> list[LiveObject]:
    """List the Parquet files in use by one dataset or by all datasets, least recently verified first.

    A file that a move wrote counts as verified at that time, because every move verifies its output.
    """
    rows = fetch(
        connection,
        f"""SELECT dataset, begin_at, end_at, generation, location, size_bytes, coalesce(sha256, ''), changed_at,
                   coalesce(problem, '')
            FROM {_LIVE_OBJECTS} LEFT JOIN tiering.object_check USING (location)
            WHERE %(dataset)s::text IS NULL OR dataset = %(dataset)s
            ORDER BY coalesce(checked_at, changed_at) NULLS FIRST, location""",
        {"dataset": dataset},
    )
    live_objects = []
    for name, begin, end, generation, *fields in rows:
        unit = Unit(name, begin, end, generation) if generation else None
        live_objects.append(LiveObject(name, unit, *fields))
    return live_objects


def list_damaged(connection: Connection) -> dict[str, str]:
    """Map the location of each current Parquet file that failed its last integrity check to the file's dataset.

    The result is empty if the table of checks does not exist yet, or if the role may not read it.
    """
    if not _can_read_checks(connection):
        return {}
    statement = (
        f"SELECT location, dataset FROM tiering.object_check JOIN {_LIVE_OBJECTS} USING (location) WHERE problem <> ''"
    )
    return dict(fetch(connection, statement))


def list_repaired(connection: Connection, within: timedelta) -> dict[str, str]:
    """Map the location of each current Parquet file that was repaired within the given time to the file's dataset."""
    if not _can_read_checks(connection):
        return {}
    statement = f"""SELECT location, dataset FROM tiering.object_check JOIN {_LIVE_OBJECTS} USING (location)
                    WHERE repaired_at > clock_timestamp() - %s"""
    return dict(fetch(connection, statement, (within,)))


def _can_read_checks(connection: Connection) -> bool:
    return bool(fetch_value(connection, "SELECT has_table_privilege(to_regclass('tiering.object_check'), 'SELECT')"))


def put_repair(connection: Connection, location: str) -> None:
    """Record that a damaged file on S3 has just been rewritten from an intact copy."""
    put_check(connection, location, "")
    execute(connection, "UPDATE tiering.object_check SET repaired_at = checked_at WHERE location = %s", (location,))


def put_check(connection: Connection, location: str, problem: str) -> None:
    """Record the result of a file's integrity check. `problem` is empty if the file is intact."""
    execute(
        connection,
        """INSERT INTO tiering.object_check (location, problem) VALUES (%s, %s)
           ON CONFLICT (location) DO UPDATE SET checked_at = clock_timestamp(), problem = excluded.problem""",
        (location, problem),
    )


def read_block_checksums(connection: Connection, location: str) -> bytes:
    """Return the checksums of a file's blocks, or no bytes if they have not been recorded."""
    if not fetch_value(connection, "SELECT has_table_privilege(to_regclass('tiering.block_checksum'), 'SELECT')"):
        return b""
    rows = fetch(connection, "SELECT checksums FROM tiering.block_checksum WHERE file_name = %s", (_name(location),))
    return bytes(rows[0][0]) if rows else b""


def put_block_checksums(connection: Connection, location: str, checksums: bytes) -> None:
    """Record the checksums of an intact file's blocks."""
    statement = """INSERT INTO tiering.block_checksum AS old VALUES (%s, %s) ON CONFLICT (file_name)
                   DO UPDATE SET checksums = excluded.checksums WHERE old.checksums <> excluded.checksums"""
    execute(connection, statement, (_name(location), checksums))


def _name(location: str) -> str:
    return location.rpartition("/")[2]


def prune_checks(connection: Connection) -> None:
    """Delete the results of integrity checks, and the block checksums, of files that no longer contain current rows."""
    statement = f"""DELETE FROM tiering.object_check AS checked
                    WHERE NOT EXISTS (SELECT FROM {_LIVE_OBJECTS} WHERE live.location = checked.location)"""
    execute(connection, statement)
    statement = f"""DELETE FROM tiering.block_checksum
                    WHERE NOT EXISTS (SELECT FROM {_LIVE_OBJECTS} WHERE split_part(location, '/', -1) = file_name)"""
    execute(connection, statement)


def is_live_object(connection: Connection, location: str) -> bool:
    """Return whether the Parquet file at this location is recorded as containing current rows."""
    return bool(
        fetch_value(connection, f"SELECT EXISTS (SELECT FROM {_LIVE_OBJECTS} WHERE location = %s)", (location,))
    )
