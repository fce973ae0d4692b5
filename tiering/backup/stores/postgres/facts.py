"""Query a PostgreSQL server for its version, its settings and the role's privileges. Read-only."""

from __future__ import annotations

from contextlib import closing

from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering import errors
from tiering.backup.stores.postgres.wal_stream import connect_replication
from tiering.model.servers import PostgresFacts
from tiering.stores.postgres.connection import SESSION_SETTINGS, Postgres, fetch, fetch_one

_PROVIDERS = {
    "rds_superuser": "Amazon RDS",
    "cloudsqlsuperuser": "Google Cloud SQL",
    "azure_pg_admin": "Azure Database",
    "supabase_admin": "Supabase",
    "neon_superuser": "Neon",
}
"""Maps the built-in roles of managed PostgreSQL services to the provider's name, to detect the provider."""

_POSTGRES = """
    SELECT current_setting('server_version_num')::integer, current_setting('server_encoding'), pg_is_in_recovery(),
           has_database_privilege(current_database(), 'CREATE'),
           (SELECT rolsuper OR rolreplication FROM pg_roles WHERE rolname = current_user),
           current_setting('wal_level'), coalesce(current_setting('summarize_wal', true), 'off'),
           current_setting('max_slot_wal_keep_size', true),
           array(SELECT spcname::text FROM pg_tablespace WHERE oid NOT IN (1663, 1664) ORDER BY 1),
           coalesce((SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'), '')
"""
_BACKUP_RIGHTS = """
    SELECT quote_ident(session_user), coalesce(inet_client_addr()::text, ''),
           array(SELECT 'pg_read_all_settings' WHERE NOT pg_has_role('pg_read_all_settings', 'USAGE')
                 UNION ALL SELECT 'EXECUTE ON FUNCTION ' || oid::regprocedure::text FROM pg_proc
                 WHERE proname = ANY(%s) AND NOT has_function_privilege(oid, 'EXECUTE')),
           (SELECT count(*) FROM pg_replication_slots WHERE slot_name <> %s)
               < current_setting('max_replication_slots')::integer,
           current_setting('max_wal_senders')::integer
               - (SELECT count(*) FROM pg_stat_replication WHERE application_name !~ '^tiering( |$)')
"""
_BACKUP_FUNCTIONS = [
    "pg_available_wal_summaries",
    "pg_create_physical_replication_slot",
    "pg_current_wal_flush_lsn",
    "pg_drop_replication_slot",
    "pg_logical_emit_message",
    "pg_replication_slot_advance",
    "pg_wal_summary_contents",
]
"""The SQL functions that backups need. Every role may call them, unless that privilege was revoked."""

_PINNED = ("TimeZone", "DateStyle", "extra_float_digits", "statement_timeout", "row_security")
"""The session settings that are read back to detect a connection pooler that discards settings."""


def postgres_facts(url: SecretStr, name: str, slot: str = "") -> PostgresFacts:
    """Read a PostgreSQL server's version, settings and privileges, which determine how it can be backed up.

    `slot` is the name of the WAL archiver's replication slot.
    """
    database = Postgres(url, name)
    with closing(database), database.transaction("inspect", name, read_only=True) as connection:
        row = fetch_one(connection, _POSTGRES)
        assert row is not None
        version, encoding, is_standby, may_create, may_replicate, level, summaries, wal_keep, spaces, timescale = row
        roles = fetch(connection, "SELECT rolname::text FROM pg_roles WHERE rolname = ANY(%s)", (list(_PROVIDERS),))
        settings = fetch(connection, "SELECT name, current_setting(name) FROM unnest(%s) name", (list(_PINNED),))
        [(user, client, grants, has_slot, senders)] = fetch(connection, _BACKUP_RIGHTS, (_BACKUP_FUNCTIONS, slot))
        is_pooled = is_behind_pooler(connection)
    provider = next((_PROVIDERS[role] for (role,) in roles), "")
    lost_settings = tuple(key for key, value in settings if value != SESSION_SETTINGS[key])
    return PostgresFacts(
        version, encoding, is_standby, may_create, may_replicate, provider, level, summaries, wal_keep, tuple(spaces),
        lost_settings, timescale, role=user, grants=tuple(grants), client=client, has_slot=has_slot,
        replication="" if (provider and not may_replicate) or lost_settings else _try_replication(url),
        is_pooled=is_pooled, wal_senders=senders,
    )  # fmt: skip


def is_behind_pooler(connection: Connection) -> bool:
    """Return whether the connection goes through a pooler, which announces a PID other than the backend's."""
    return fetch(connection, "SELECT pg_backend_pid()") != [(connection.info.backend_pid,)]


def _try_replication(url: SecretStr) -> str:
    """Try to open a replication connection, and return why the server refuses it, if it does.

    Trying is the only way to find out what pg_hba.conf allows.
    """
    try:
        connect_replication(url, "tiering doctor").close()
    except errors.TieringError as exc:
        return exc.cause.rpartition("FATAL: ")[2]
    return ""
