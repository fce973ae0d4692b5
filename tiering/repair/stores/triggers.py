"""List and disable the application's triggers and rules during a repair, and count what they write.

The functions run in the caller's transaction.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.repair.plan import Trigger
from tiering.stores.postgres.catalog_sql import COLUMN_NAMES, TREE
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute, execute_format, fetch
from tiering.stores.postgres.late_guard import TRIGGER_PREFIX
from tiering.stores.postgres.liveness import limit_blocking
from tiering.stores.postgres.partitions import regclass

# The bits of tgtype are 4 for INSERT, 8 for DELETE and 16 for UPDATE. PostgreSQL 14 calls an inherited trigger
# internal. The built-in functions, such as tsvector_update_trigger, and TimescaleDB's write none of the owner's rows.
_TRIGGERS = f"""{TREE}, found AS (
        SELECT tgrelid, 'trigger' AS kind, tgname, tgenabled, tgtype & 4 <> 0 AS inserts, tgtype & 16 <> 0 AS updates,
               tgtype & 8 <> 0 AS deletes, {COLUMN_NAMES.format("tgattr::int2[]", "tgrelid")} AS columns, prosrc,
               pg_get_triggerdef(t.oid) AS definition
        FROM pg_trigger t JOIN pg_proc p ON p.oid = tgfoid
        WHERE tgrelid IN (TABLE tree) AND (NOT tgisinternal OR tgparentid <> 0)
          AND NOT starts_with(tgname, %(prefix)s) AND proname <> 'refuse_sealed_write'
          AND pronamespace::regnamespace::text !~ '^(pg_catalog$|_timescaledb)'
        UNION ALL
        SELECT ev_class, 'rule', rulename, ev_enabled, ev_type = '3', ev_type = '2', ev_type = '4', '{{}}',
               pg_get_ruledef(oid), ''
        FROM pg_rewrite WHERE ev_class = to_regclass(%(table)s))
    SELECT nspname || '.' || relname, kind, tgname, inserts, updates, deletes, columns, prosrc, tgenabled = 'A',
           definition ~ '''tiering.moving''.*IS DISTINCT FROM',
           pg_has_role(relowner, 'USAGE') AND NOT starts_with(nspname, '_timescaledb')
    FROM found JOIN pg_class c ON c.oid = tgrelid JOIN pg_namespace n ON n.oid = relnamespace
    WHERE tgenabled IN ('O', 'A') ORDER BY tgname, c.oid"""


def read_triggers(connection: Connection, table: str) -> list[Trigger]:
    """List the enabled triggers and rules of a table and of its partitions."""
    rows = fetch(connection, _TRIGGERS, {"table": regclass(table), "prefix": TRIGGER_PREFIX})
    return [Trigger(table, *row) for row in rows]


def trigger_exists(connection: Connection, name: str) -> bool:
    """Return whether any table has a trigger or rule of this name."""
    statement = "SELECT FROM pg_trigger WHERE tgname = %s UNION ALL SELECT FROM pg_rewrite WHERE rulename = %s"
    return bool(fetch(connection, statement, (name, name)))


@contextmanager
def suppress_triggers(connection: Connection, triggers: Sequence[Trigger]) -> Iterator[None]:
    """Disable triggers during the block. Other sessions do not see that, but their writes wait for the commit.

    `session_replication_role` would need no lock, but it requires a superuser, and it also turns off foreign keys.
    """
    # One deadline for all, because the writers of the first partitions wait while we wait for the others.
    deadline = time.monotonic() + LOCK_TIMEOUT_MS / 1000
    for trigger in triggers:
        limit_blocking(connection, lock_timeout_ms=max(1, int((deadline - time.monotonic()) * 1000)))
        _alter_trigger(connection, trigger, "DISABLE")
    yield
    execute(connection, "SET CONSTRAINTS ALL IMMEDIATE")  # pending checks forbid enabling a trigger
    for trigger in triggers:
        _alter_trigger(connection, trigger, "ENABLE ALWAYS" if trigger.is_always_enabled else "ENABLE")


def _alter_trigger(connection: Connection, trigger: Trigger, action: str) -> None:
    words = sql.SQL(f"{action} {trigger.kind}")
    execute_format(connection, "ALTER TABLE ONLY {} {} {}", trigger.relation, words, sql.Identifier(trigger.name))


def count_writes(connection: Connection, table: str) -> tuple[int, int]:
    """Return the session's counters of (added, changed) rows for a table.

    Only the difference between two calls in the same transaction is meaningful.

    An UPDATE that takes a row to another partition is a DELETE and an INSERT for the server.
    """
    statement = f"""{TREE} SELECT sum(pg_stat_get_xact_tuples_inserted(id) - pg_stat_get_xact_tuples_deleted(id)),
                                  sum(pg_stat_get_xact_tuples_updated(id) + pg_stat_get_xact_tuples_deleted(id))
                           FROM tree"""
    [(added_count, changed_count)] = fetch(connection, statement, {"table": regclass(table)})
    return int(added_count or 0), int(changed_count or 0)
