"""Keep the application's triggers from firing while Tiering transfers rows. Functions join the caller's transaction."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres import late_guard
from tiering.stores.postgres.catalog_sql import TREE
from tiering.stores.postgres.connection import execute, execute_format, fetch
from tiering.stores.postgres.partitions import regclass

INSERT = 0b100
"""The bit of `pg_trigger.tgtype` of a trigger that an INSERT fires."""

CAN_DISABLE = """(pg_has_role(c.relowner, 'USAGE') AND c.relnamespace::regnamespace::text !~ '^_timescaledb'
                  AND NOT EXISTS (SELECT FROM pg_inherits JOIN pg_class chunk ON chunk.oid = inhrelid
                                  WHERE inhparent = c.oid
                                    AND chunk.relnamespace::regnamespace::text ~ '^_timescaledb'))"""
"""An SQL condition that this role can disable the triggers of the relation `c`. Nobody can on a hypertable."""

LOCK_MS = 250
"""The longest wait for the table's writers. It is below `deadlock_timeout`, so that a deadlock fails Tiering."""

_ENABLED = {"O": "ENABLE", "R": "ENABLE REPLICA", "A": "ENABLE ALWAYS"}
_TRIGGERS = """
    SELECT nspname || '.' || relname, t.tgname, t.tgenabled
    FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid JOIN pg_namespace n ON n.oid = relnamespace
    LEFT JOIN pg_constraint k ON k.oid = t.tgconstraint
    WHERE t.tgenabled <> 'D' AND coalesce(k.contype, 't') = 't' AND (NOT t.tgisinternal OR t.tgparentid <> 0)
      AND NOT starts_with(t.tgname, %(prefix)s) AND t.tgtype & %(kind)s = %(kind)s"""


@contextmanager
def without_triggers(connection: Connection, table: str, kind: int = 0) -> Iterator[None]:
    """Disable a table's triggers, including inherited triggers, while the block runs.

    After an error, the rollback enables them again. Tiering's own triggers are bypassed with a setting instead, which
    needs no lock. Only triggers whose `tgtype` includes all the bits of `kind` are disabled.
    """
    late_guard.bypass_guard(connection)
    arguments = {"table": regclass(table), "prefix": late_guard.TRIGGER_PREFIX, "kind": kind}
    with _disabling(connection, fetch(connection, f"{_TRIGGERS} AND tgrelid = to_regclass(%(table)s)", arguments)):
        yield


@contextmanager
def without_insert_triggers(connection: Connection, tables: Sequence[str]) -> Iterator[None]:
    """Disable the INSERT triggers of tables and their partitions while the block runs, as far as the role can.

    Writers of a table with such a trigger wait until the transaction ends. A trigger that tests `tiering.moving` is
    left alone. The caller must make all constraints immediate, because pending checks forbid enabling a trigger.
    """
    late_guard.bypass_guard(connection)
    statement = f"""{TREE} {_TRIGGERS} AND tgrelid IN (TABLE tree) AND {CAN_DISABLE}
                    AND strpos(pg_get_triggerdef(t.oid), '''tiering.moving''') = 0 ORDER BY c.oid"""
    triggers = []
    for table in tables:
        arguments = {"table": regclass(table), "prefix": late_guard.TRIGGER_PREFIX, "kind": INSERT}
        triggers += fetch(connection, statement, arguments)
    if triggers:
        execute(connection, "SET LOCAL lock_timeout = %s", (LOCK_MS,))
    with _disabling(connection, triggers):
        yield


@contextmanager
def _disabling(connection: Connection, triggers: Sequence[tuple[str, ...]]) -> Iterator[None]:
    for table, name, _ in triggers:
        execute_format(connection, "ALTER TABLE ONLY {} DISABLE TRIGGER {}", table, sql.Identifier(name))
    yield
    for table, name, mode in triggers:
        statement = "ALTER TABLE ONLY {} {} TRIGGER {}"
        execute_format(connection, statement, table, sql.SQL(_ENABLED[mode]), sql.Identifier(name))
