"""A copy of the backup catalogue in `tiering.backup`, for SQL queries. The catalogue in the bucket is authoritative."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.model.backup import CLOCK_AHEAD_MAX, PGBACKREST_SUFFIX, CatalogueEntry
from tiering.stores.postgres.connection import Postgres, execute, fetch

_COLUMNS = """backup_id, store, source, kind, parent_id, incarnation, began_at, ended_at, begins, ends, state,
    proven_at, problem, objects, size_bytes, stored_bytes, facts"""

_DELETE_OTHERS = "DELETE FROM tiering.backup WHERE NOT backup_id = ANY(%s)"

_UPSERT_BACKUP = f"""
    INSERT INTO tiering.backup ({_COLUMNS})
    VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s)
    ON CONFLICT (backup_id) DO UPDATE SET state = excluded.state, proven_at = excluded.proven_at,
        problem = excluded.problem, mirrored_at = clock_timestamp()
    WHERE (backup.state, backup.proven_at, backup.problem)
        IS DISTINCT FROM (excluded.state, excluded.proven_at, excluded.problem)
"""


def read_mirrored_states(database: Postgres) -> dict[str, tuple[object, ...]]:
    """Return backup ID → the columns that can change: state, time of the last test restore, and problem."""
    with database.transaction("mirror", "the backup catalogue", read_only=True) as connection:
        rows = fetch(connection, "SELECT backup_id, state, proven_at, problem FROM tiering.backup")
    return {row[0]: tuple(row[1:]) for row in rows}


def mirror_catalogue(database: Postgres, backup_ids: list[str], changed: Sequence[CatalogueEntry]) -> None:
    """Keep only the rows of `backup_ids`, and write the changed ones, in one transaction."""
    with database.transaction("mirror", "the backup catalogue") as connection:
        execute(connection, _DELETE_OTHERS, (backup_ids,))
        for entry in changed:
            execute(connection, _UPSERT_BACKUP, _entry_to_row(entry))


def newest_backup_times(connection: Connection, *, proven: bool = False) -> dict[tuple[str, str], datetime]:
    """Return (store, source) → start time of the newest backup that did not fail, or of the newest PROVEN one.

    A backup that is dated in the future is left out: it would hide that no backup is taken any more.
    """
    rows = fetch(
        connection,
        """SELECT store, source, max(began_at) FROM tiering.backup
           WHERE CASE WHEN %s THEN state = 'PROVEN' ELSE state <> 'FAILED' END AND began_at <= now() + %s
           GROUP BY store, source""",
        (proven, CLOCK_AHEAD_MAX),
    )
    return {(store, source): began for store, source, began in rows}


def sum_backup_bytes(connection: Connection) -> int:
    """Estimate the size of the backups in the vault. Of those that share their chunks, the largest counts."""
    rows = fetch(
        connection,
        """SELECT CASE WHEN store IN ('lake', 'application_data', 'configuration')
                       THEN max(stored_bytes) ELSE sum(stored_bytes) END
           FROM tiering.backup WHERE backup_id NOT LIKE %s GROUP BY store, source""",
        (f"%{PGBACKREST_SUFFIX}",),
    )
    return sum(int(size_bytes) for (size_bytes,) in rows)


def _entry_to_row(entry: CatalogueEntry) -> tuple[object, ...]:
    backup = entry.backup
    object_count = len(backup.objects) + (backup.chunks.count if backup.chunks else 0)
    return (
        backup.backup_id, str(backup.store), backup.source, str(backup.kind), backup.parent_id, backup.incarnation,
        backup.began_at, backup.ended_at, backup.begins, backup.ends, str(entry.state), entry.proven_at,
        entry.problem, object_count, backup.size_bytes, backup.stored_bytes, json.dumps(dict(backup.facts)),
    )  # fmt: skip
