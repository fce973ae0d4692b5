"""Query servers for their version, settings and our privileges. Read-only; `plan/doctor.py` evaluates the results."""

from __future__ import annotations

import contextlib
from contextlib import closing
from typing import Any

from pydantic import SecretStr
from pymongo.errors import PyMongoError
from redis.exceptions import NoPermissionError, ResponseError

from tiering import errors
from tiering.backup.postgres.wal.stream import SLOT
from tiering.backup.stores.postgres.wal import connect_replication
from tiering.model.servers import MongoFacts, PostgresFacts, RedisFacts
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.connection import RECOVERY_DATABASE, MongoServer
from tiering.stores.postgres.connection import SESSION_SETTINGS, Postgres, fetch, fetch_one
from tiering.stores.redis.errors import connect_node, connect_redis, map_redis_errors
from tiering.stores.redis.snapshot import count_field_expiry

_PROVIDERS = {
    "rds_superuser": "Amazon RDS",
    "cloudsqlsuperuser": "Google Cloud SQL",
    "azure_pg_admin": "Azure Database",
    "supabase_admin": "Supabase",
    "neon_superuser": "Neon",
}
"""Roles that identify a managed service."""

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
               < current_setting('max_replication_slots')::integer
"""
_BACKUP_FUNCTIONS = [
    "pg_available_wal_summaries",
    "pg_create_physical_replication_slot",
    "pg_current_wal_flush_lsn",
    "pg_drop_replication_slot",
    "pg_logical_emit_message",
    "pg_wal_summary_contents",
]
"""Every role may call these, unless that was revoked."""

_COMMANDS = ("psync", "config", "migrate")
_PINNED = ("TimeZone", "DateStyle", "extra_float_digits", "statement_timeout", "row_security")
"""Session settings that reveal a connection pooler that drops them."""


def postgres_facts(url: SecretStr, name: str) -> PostgresFacts:
    """Inspect a PostgreSQL server."""
    database = Postgres(url, name)
    with closing(database), database.transaction("inspect", name, read_only=True) as connection:
        row = fetch_one(connection, _POSTGRES)
        assert row is not None
        version, encoding, is_standby, may_create, may_replicate, level, summaries, wal_keep, spaces, timescale = row
        roles = fetch(connection, "SELECT rolname::text FROM pg_roles WHERE rolname = ANY(%s)", (list(_PROVIDERS),))
        settings = fetch(connection, "SELECT name, current_setting(name) FROM unnest(%s) name", (list(_PINNED),))
        [(user, client, grants, has_slot)] = fetch(connection, _BACKUP_RIGHTS, (_BACKUP_FUNCTIONS, SLOT))
    provider = next((_PROVIDERS[role] for (role,) in roles), "")
    lost_settings = tuple(key for key, value in settings if value != SESSION_SETTINGS[key])
    return PostgresFacts(
        version, encoding, is_standby, may_create, may_replicate, provider, level, summaries, wal_keep, tuple(spaces),
        lost_settings, timescale, role=user, grants=tuple(grants), client=client, has_slot=has_slot,
        replication="" if provider or lost_settings else _try_replication(url),
    )  # fmt: skip


def _try_replication(url: SecretStr) -> str:
    """Return why a replication connection is refused. Only an attempt shows what pg_hba.conf allows."""
    try:
        connect_replication(url, "tiering doctor").close()
    except errors.TieringError as exc:
        return exc.cause.rpartition("FATAL: ")[2]
    return ""


def mongo_facts(url: SecretStr, name: str) -> MongoFacts:
    """Inspect a MongoDB server."""
    with MongoServer(url, name) as server:
        info = server.read_server_info()
        refusal = ""
        try:
            server.oplog().find_one({}, {"ts": 1})
        except PyMongoError as exc:
            refusal = str(exc).split(", full error:")[0]
        series: list[str] = []
        with contextlib.suppress(PyMongoError, errors.TieringError):
            for database in server.databases():
                collections = server.database(database).list_collections(filter={"type": "timeseries"})
                series += [
                    f"{database}.{collection['name']}"
                    for collection in collections
                    if collection.get("type") == "timeseries"
                ]
        with map_errors("inspect", name):
            login = server.client.admin.command("connectionStatus", showPrivileges=True)["authInfo"]
    user = next(((account["user"], account["db"]) for account in login["authenticatedUsers"]), ("", ""))
    roles = _missing_roles(login.get("authenticatedUserPrivileges", []), bool(refusal)) if user[0] else ()
    roles = (
        roles if info["replica_set"] else tuple(role for role in roles if role[1] != RECOVERY_DATABASE)
    )  # it is only read
    return MongoFacts(str(info["version"]), str(info["replica_set"]), refusal, tuple(series), user, roles)


def _missing_roles(privileges: list[dict[str, Any]], is_oplog_refused: bool) -> tuple[tuple[str, str], ...]:
    """A user who may not list every database would back up only some, without an error."""

    def actions_on(*databases: str) -> set[str]:
        resources = [{"anyResource": True}, {"cluster": True}, *({"db": name, "collection": ""} for name in databases)]
        return {action for grant in privileges if grant["resource"] in resources for action in grant["actions"]}

    may_read = actions_on("") >= {"listDatabases", "listCollections", "listIndexes", "find"} and "find" in actions_on(
        "config"
    )
    has_role = {
        ("backup", "admin"): may_read and not is_oplog_refused,
        ("readWrite", RECOVERY_DATABASE): actions_on("", RECOVERY_DATABASE) >= {"find", "insert", "update"},
    }
    return tuple(role for role, is_present in has_role.items() if not is_present and "anyAction" not in actions_on())


def redis_facts(url: SecretStr) -> RedisFacts:
    """Inspect a Redis server, or any node of a cluster."""
    with map_redis_errors("inspect", "Redis"), closing(connect_redis(url)) as client:
        node = client.get_default_node() if hasattr(client, "get_default_node") else None
        routing = {"target_nodes": node} if node else {}
        info = client.info(**routing)
        commands = client.execute_command("COMMAND INFO", *_COMMANDS, **routing)
    if isinstance(commands, dict):
        missing = tuple(command for command in _COMMANDS if command not in commands)
    else:
        missing = tuple(name for name, reply in zip(_COMMANDS, commands, strict=True) if not reply)
    name = "Valkey" if info.get("server_name") == "valkey" else "Redis"
    version = info.get("valkey_version") or info["redis_version"]
    return RedisFacts(
        f"{name} {version}", bool(info.get("cluster_enabled")), str(info.get("maxmemory_policy", "")),
        int(info.get("maxmemory", 0)), missing, count_field_expiry(info), _may_replicate(url),
    )  # fmt: skip


def _may_replicate(url: SecretStr) -> bool:
    with map_redis_errors("inspect", "Redis"), closing(connect_node(url)) as node:
        try:
            node.execute_command("REPLCONF")  # does nothing without arguments
        except ResponseError as exc:
            return not isinstance(exc, NoPermissionError)
    return True
