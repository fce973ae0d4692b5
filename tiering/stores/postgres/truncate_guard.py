"""Refuse `TRUNCATE` of a table that has moved rows, because it would empty only the hot tier.

Functions join the caller's transaction.
"""

from __future__ import annotations

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

import tiering.sql
from tiering.model import Dataset
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, execute_format, fetch, fetch_value
from tiering.stores.postgres.late_guard import TRIGGER_PREFIX
from tiering.stores.postgres.locks import lock_briefly

TRIGGER = f"{TRIGGER_PREFIX}truncate"


def has_trigger(connection: Connection, dataset: Dataset) -> bool:
    """Return whether the hot table has the trigger for this dataset, and not one of a dataset's former name."""
    statement = """SELECT FROM pg_trigger WHERE (tgrelid, tgname) = (to_regclass(%s), %s)
                     AND tgargs = textsend(%s) || '\\x00'::bytea || textsend(%s) || '\\x00'::bytea"""
    return bool(fetch(connection, statement, (partitions.regclass(dataset.hot_table), TRIGGER, *_arguments(dataset))))


def set_trigger(connection: Connection, dataset: Dataset, *, is_wanted: bool) -> None:
    """Create or drop the trigger, if the role owns the table. Nothing is locked if there is nothing to change."""
    if has_trigger(connection, dataset) == is_wanted:
        return
    is_owner = "SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = %s::regclass"
    if not fetch_value(connection, is_owner, (partitions.regclass(dataset.hot_table),)):
        return
    if fetch_value(connection, "SELECT to_regproc('tiering.refuse_truncate') IS NULL"):
        execute(connection, tiering.sql.read("truncate_guard"))
    lock_briefly(connection, dataset.hot_table, allows_readers=is_wanted)
    statement = "DROP TRIGGER {} ON {}"
    if is_wanted:
        statement = "CREATE OR REPLACE TRIGGER {} BEFORE TRUNCATE ON {} EXECUTE FUNCTION tiering.refuse_truncate({})"
    arguments = sql.SQL(", ").join(map(sql.Literal, _arguments(dataset)))
    execute_format(connection, statement, sql.Identifier(TRIGGER), dataset.hot_table, arguments)


def _arguments(dataset: Dataset) -> tuple[str, str]:
    return dataset.name, dataset.root.name
