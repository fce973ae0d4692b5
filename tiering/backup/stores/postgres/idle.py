"""Queries with which the WAL archiver and its checks tell an idle server from a busy one. No privileges needed."""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.backup.plan.idle_wal import IdleWriters
from tiering.model.backup import lsn_number
from tiering.stores.postgres.connection import fetch, fetch_one

_BUSY = "tiering archiver (busy)"
_IDLE = "tiering archiver (idle)"

_HEARTBEAT_FILE = """
    SELECT d.oid, c.relfilenode FROM pg_database d, pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE d.datname = current_database() AND n.nspname = 'tiering' AND c.relname = 'heartbeat'"""

# Role 10 is the one that initdb created. An owner's own Prefect database is an application like any other.
_EMBEDDED_PREFECT = "SELECT oid FROM pg_database WHERE datname = 'prefect' AND pg_get_userbyid(10) = 'tiering'"

_RECEIVER = """
    SELECT active_pid, coalesce(write_lsn, restart_lsn)::text
    FROM pg_replication_slots LEFT JOIN pg_stat_replication ON pid = active_pid
    WHERE slot_name = %s AND active AND restart_lsn IS NOT NULL"""

_EXCHANGE = """
    SELECT set_config('application_name', %s, false), EXISTS (
        SELECT FROM pg_stat_activity
        WHERE application_name = %s AND datname = current_database() AND pid <> pg_backend_pid())"""


def read_idle_writers(connection: Connection) -> IdleWriters:
    """Find the table and databases that Tiering itself keeps writing to even when the application is idle.

    These are the heartbeat table and the embedded Prefect server's database.
    """
    row = fetch_one(connection, _HEARTBEAT_FILE)
    return IdleWriters((row[0], row[1]) if row else None, [oid for (oid,) in fetch(connection, _EMBEDDED_PREFECT)])


def read_receiver(connection: Connection, slot: str) -> tuple[int, int] | None:
    """Return the PID of a slot's WAL sender and the LSN confirmed to it, or None if the slot is not in use."""
    row = fetch_one(connection, _RECEIVER, (slot,))
    return (row[0], lsn_number(row[1])) if row else None


def exchange_activity(connection: Connection, *, is_busy: bool) -> bool:
    """Publish whether this archiver is busy with real writes, and return whether any other archiver is.

    The state is shared through the session's `application_name`.
    """
    return bool(fetch(connection, _EXCHANGE, (_BUSY if is_busy else _IDLE, _BUSY))[0][1])
