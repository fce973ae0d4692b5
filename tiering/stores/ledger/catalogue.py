"""Maintain a copy of the list of backups in the PostgreSQL table `tiering.backup`, so that SQL can query it.

The authoritative list is the catalogue in the backup repository.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from psycopg2.extensions import connection as Connection

from tiering.model.backup import (
    CLOCK_AHEAD_MAX,
    LOGICAL_SUFFIX,
    MONTH,
    PGBACKREST_SUFFIX,
    BackupKind,
    BackupState,
    CatalogueEntry,
    SourceSizes,
    StoreName,
)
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

# The oldest backup's new bytes are left out: they may be the whole source, and no known period has produced them.
_SIZES_BY_KIND = """
    SELECT store, source, kind, count(*), max(began_at) - min(began_at),
           CASE kind WHEN 'incremental' THEN avg(stored_bytes) ELSE sum(stored_bytes) FILTER (WHERE is_newest) END,
           sum((facts ->> 'new_bytes')::bigint) FILTER (WHERE NOT is_oldest),
           max(objects) FILTER (WHERE is_newest AND facts ->> 'new_bytes' IS NOT NULL),
           max((facts ->> 'versions')::bigint) FILTER (WHERE is_newest),
           bool_or(is_newest AND backup_id LIKE %s)
    FROM (SELECT *, lag(began_at) OVER by_age IS NULL AS is_oldest, lead(began_at) OVER by_age IS NULL AS is_newest
          FROM tiering.backup WHERE state <> 'FAILED' AND backup_id NOT LIKE %s
          WINDOW by_age AS (PARTITION BY store, source, kind ORDER BY began_at)) backups
    GROUP BY store, source, kind ORDER BY store, source, kind <> 'full'
"""
_RATE_PERIOD_MIN = timedelta(days=1)
"""The shortest period over which the monthly growth of backups is calculated.

Two backups that are minutes apart cannot be extrapolated to a month.
"""


def read_mirrored_states(database: Postgres) -> dict[str, tuple[object, ...]]:
    """Read the state, last test restore time and problem of each backup in `tiering.backup`, by backup ID."""
    with database.transaction("mirror", "the backup catalogue", read_only=True) as connection:
        rows = fetch(connection, "SELECT backup_id, state, proven_at, problem FROM tiering.backup")
    return {row[0]: tuple(row[1:]) for row in rows}


def mirror_catalogue(database: Postgres, backup_ids: list[str], changed: Sequence[CatalogueEntry]) -> None:
    """Update `tiering.backup` in one transaction: delete backups not in `backup_ids`, and upsert `changed`."""
    with database.transaction("mirror", "the backup catalogue") as connection:
        execute(connection, _DELETE_OTHERS, (backup_ids,))
        for entry in changed:
            execute(connection, _UPSERT_BACKUP, _entry_to_row(entry))


def newest_backup_times(connection: Connection, *, proven: bool = False) -> dict[tuple[str, str], datetime]:
    """Return the start time of the newest usable backup of each source, keyed by (store type, source name).

    With `proven`, only backups that passed a test restore count. Backups dated in the future are ignored, because they
    would hide that backups have stopped.
    """
    rows = fetch(
        connection,
        """SELECT store, source, max(began_at) FROM tiering.backup
           WHERE CASE WHEN %s THEN state = 'PROVEN' ELSE state <> 'FAILED' AND problem = '' END
             AND began_at <= now() + %s
           GROUP BY store, source""",
        (proven, CLOCK_AHEAD_MAX),
    )
    return {(store, source): began for store, source, began in rows}


def sum_backup_bytes(connection: Connection) -> int:
    """Estimate the total size of the backups in the backup repository.

    Where the backups of a source share chunks, only the largest backup is counted.
    """
    rows = fetch(
        connection,
        """SELECT CASE WHEN store IN ('lake', 'application_data', 'configuration')
                       THEN max(stored_bytes) ELSE sum(stored_bytes) END
           FROM tiering.backup WHERE backup_id NOT LIKE %s GROUP BY store, source""",
        (f"%{PGBACKREST_SUFFIX}",),
    )
    return sum(int(size_bytes) for (size_bytes,) in rows)


def read_source_sizes(connection: Connection) -> list[SourceSizes]:
    """Return the backup sizes, counts and monthly growth of each source in the backup repository."""
    by_source: dict[tuple[str, str], SourceSizes] = {}
    for row in fetch(connection, _SIZES_BY_KIND, (f"%{LOGICAL_SUFFIX}", f"%{PGBACKREST_SUFFIX}")):
        store, source, kind, count, period, stored_bytes, new_bytes, chunk_count, version_count, is_logical = row
        kind_bytes = {BackupKind(kind): int(stored_bytes)}
        if sizes := by_source.get((store, source)):  # its full backups came first
            kind_bytes.update(sizes.stored_bytes)
            sizes = replace(sizes, stored_bytes=kind_bytes, backup_count=sizes.backup_count + count)
        else:
            monthly_new_bytes = int(new_bytes or 0) * (MONTH / max(period, _RATE_PERIOD_MIN))
            sizes = SourceSizes(
                StoreName(store), source, kind_bytes, count, monthly_new_bytes, chunk_count or 0, version_count or 0,
                is_logical,
            )  # fmt: skip
        by_source[store, source] = sizes
    return list(by_source.values())


def _entry_to_row(entry: CatalogueEntry) -> tuple[object, ...]:
    backup = entry.backup
    object_count = len(backup.objects) + (backup.chunks.count if backup.chunks else 0)
    state = entry.reported_state
    proven_at = entry.proven_at
    if entry.gaps and state is BackupState.PROVEN:  # or it would permit the removal of data that it may lack
        state = BackupState.VERIFIED
        proven_at = None
    return (
        backup.backup_id, str(backup.store), backup.source, str(backup.kind), backup.parent_id, backup.incarnation,
        backup.began_at, backup.ended_at, backup.begins, backup.ends, str(state), proven_at,
        entry.problem, object_count, backup.size_bytes, backup.stored_bytes, json.dumps(dict(backup.facts)),
    )  # fmt: skip
