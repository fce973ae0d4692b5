"""Store how many document conflicts each MongoDB collection has, and which conflicts a user has resolved.

A conflict arises when a newly written document has the same `_id` as a document that was moved earlier, and must not
overwrite it. Losing these records is safe, because conflicts are found by comparing the documents. The functions
run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta

from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import execute, fetch, fetch_one
from tiering.stores.postgres.partitions import relation_exists


def read_conflict_count(connection: Connection, dataset: str) -> int:
    """Return how many documents conflicted with their already moved versions at the last check."""
    if not relation_exists(connection, "tiering.conflict_check"):
        return 0
    row = fetch_one(connection, "SELECT conflict_count FROM tiering.conflict_check WHERE dataset = %s", (dataset,))
    return int(row[0]) if row else 0


def list_conflict_counts(connection: Connection) -> dict[str, int]:
    """Return the number of conflicting documents of each dataset that had any at its last check."""
    if not relation_exists(connection, "tiering.conflict_check"):
        return {}
    rows = fetch(connection, "SELECT dataset, conflict_count FROM tiering.conflict_check WHERE conflict_count > 0")
    return {dataset: int(count) for dataset, count in rows}


def put_conflict_count(connection: Connection, dataset: str, count: int, *, is_partial: bool = False) -> None:
    """Record how many documents conflict with their already moved versions. A partial check never lowers the count."""
    statement = """INSERT INTO tiering.conflict_check AS c VALUES (%s, %s, now()) ON CONFLICT (dataset) DO UPDATE
                   SET conflict_count = excluded.conflict_count, checked_at = excluded.checked_at
                   WHERE NOT %s OR c.conflict_count < excluded.conflict_count"""
    execute(connection, statement, (dataset, count, is_partial))


def has_clean_check(connection: Connection, dataset: str, age_max: timedelta) -> bool:
    """Return whether a check within `age_max` found no document that conflicts with its already moved version."""
    statement = """SELECT 1 FROM tiering.conflict_check
                   WHERE dataset = %s AND conflict_count = 0 AND checked_at > now() - %s"""
    return fetch_one(connection, statement, (dataset, age_max)) is not None


def list_resolutions(connection: Connection, dataset: str) -> set[bytes]:
    """Return the hashes of the conflicts between new and moved documents that a user has resolved."""
    if not relation_exists(connection, "tiering.conflict_resolution"):
        return set()
    rows = fetch(connection, "SELECT digest FROM tiering.conflict_resolution WHERE dataset = %s", (dataset,))
    return {bytes(digest) for (digest,) in rows}


def put_resolutions(connection: Connection, dataset: str, digests: Iterable[bytes]) -> None:
    """Record conflicts between new and moved documents as resolved, given their hashes. Repeating the call is safe."""
    statement = "INSERT INTO tiering.conflict_resolution SELECT %s, unnest(%s::bytea[]) ON CONFLICT DO NOTHING"
    execute(connection, statement, (dataset, list(digests)))


def forget_resolutions(connection: Connection, dataset: str, digests: Iterable[bytes]) -> None:
    """Delete the records of resolved document conflicts that no longer apply to any document."""
    statement = "DELETE FROM tiering.conflict_resolution WHERE dataset = %s AND digest = ANY(%s::bytea[])"
    execute(connection, statement, (dataset, list(digests)))
