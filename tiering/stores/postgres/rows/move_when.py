"""Evaluate a table's `move_when` condition, which keeps old rows in the table until they are finished.

The functions run in the caller's transaction.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset
from tiering.policy.obstacles import Obstacle
from tiering.stores.postgres import owner_partitions, partitions
from tiering.stores.postgres.connection import execute, fetch_value, identifier
from tiering.stores.postgres.partitions import quote_name, regclass
from tiering.stores.postgres.rows import catalog
from tiering.stores.postgres.time_settings import SET_DATABASE_TIMES, database_times

CONDITION_ERRORS = (psycopg2.ProgrammingError, psycopg2.DataError, psycopg2.NotSupportedError, psycopg2.InternalError)
"""The errors with which PostgreSQL rejects a condition, or with which a condition fails on a row."""


def may_move_condition(dataset: Dataset) -> sql.Composable:
    """Return the SQL condition that a row meets the dataset's `move_when`. It is `true` if the dataset has none.

    The condition is NULL for some rows, which must stay. Its columns are unqualified, so the dataset's table must be
    the only relation in the innermost FROM clause. It may contain `%`, so pass no parameters with the statement.

    Run the statement inside `condition_settings`, because the condition needs the database's own time zone, date style
    and currency format. `find_condition_obstacles` must have accepted the condition.
    """
    # The parser has made sure that the text has no comment or semicolon, and cannot close these parentheses.
    return sql.SQL("({})").format(sql.SQL(dataset.move_when)) if dataset.move_when else sql.SQL("true")


def waits_condition(dataset: Dataset) -> sql.Composable:
    """Return the opposite of `may_move_condition`, which includes the rows for which that condition is NULL."""
    return sql.SQL("{} IS NOT TRUE").format(may_move_condition(dataset))


@contextmanager
def condition_settings(connection: Connection, dataset: Dataset) -> Iterator[None]:
    """Use the database's own time zone, date style and currency format in the block, if the dataset has `move_when`.

    The conditions of times.py on a time range mean the same in the block. Do not fetch or hash dates or amounts of
    money there, because their text differs. After an error in the block, the caller must roll back.
    """
    if not dataset.move_when:
        yield
        return
    currency = fetch_value(connection, "SHOW lc_monetary")
    with database_times(connection), explain_condition_errors(dataset):
        use_condition_settings(connection)
        yield
    execute(connection, "SELECT set_config('lc_monetary', %s, true)", (currency,))


@contextmanager
def explain_condition_errors(dataset: Dataset) -> Iterator[None]:
    """Name `move_when` as the cause if a statement that evaluates it fails on a value, as in a division by zero."""
    try:
        yield
    except psycopg2.DataError as exc:
        if not dataset.move_when:
            raise
        hint = f"Correct `move_when` of the dataset {dataset.name}, so that it can be evaluated for every old row."
        raise errors.PermanentError("select rows of", dataset.table, str(exc.diag.message_primary), hint) from exc


def use_condition_settings(connection: Connection) -> None:
    """Switch to the settings of `condition_settings` until the transaction ends."""
    # Unlike `owner_settings`, this keeps the search path, whose added schemas have the operators that join child rows.
    currency = "set_config('lc_monetary', current_setting('tiering.owner_currency', true), true)"
    execute(connection, f"SELECT {SET_DATABASE_TIMES}, {currency}")


def find_condition_obstacles(connection: Connection, dataset: Dataset) -> list[Obstacle]:
    """List the reasons why `move_when` cannot be applied to the dataset's table. No row is read."""
    table = dataset.table
    if not dataset.move_when or not partitions.relation_exists(connection, table):
        return []
    if not catalog.moves_by_rows(connection, dataset) or owner_partitions.is_hypertable(connection, table):
        cause = f"{table} moves whole partitions or chunks, so `move_when` cannot keep single rows in it"
        return [Obstacle(cause, f"Remove `move_when` from the dataset {dataset.name} in the policy file.")]
    if obstacle := _check_condition(connection, dataset):
        return [obstacle]
    is_large = catalog.count_pages(connection, table) > catalog.SMALL_BYTES_MAX // 8192
    if is_large and not catalog.has_index(connection, table, [dataset.time_column]):
        cause = (
            f"no B-tree index of {table} begins with {dataset.time_column}, so every run would scan the table for "
            "rows that meet `move_when`"
        )
        remedy = f"Run `CREATE INDEX CONCURRENTLY ON {regclass(table)} ({quote_name(dataset.time_column)})`."
        return [Obstacle(cause, remedy)]
    return []


def _check_condition(connection: Connection, dataset: Dataset) -> Obstacle | None:
    # PostgreSQL inlines a WITH query unless it calls a volatile function, so the plan shows whether it does. Unlike a
    # temporary view or index, this works in a read-only transaction. The alias rejects columns that are qualified with
    # the table's name, which not every statement of a move could resolve.
    statement = sql.SQL(
        'EXPLAIN (FORMAT JSON) WITH probe AS (SELECT FROM {} "move_when row" WHERE {}) SELECT FROM probe'
    ).format(identifier(dataset.table), may_move_condition(dataset))
    execute(connection, "SAVEPOINT move_when")
    try:
        use_condition_settings(connection)  # until the rollback
        query_plan = fetch_value(connection, statement)
    except CONDITION_ERRORS as exc:
        cause = f"`move_when` is not a valid condition on {dataset.table}: {exc.diag.message_primary}"
        remedy = (
            f"Correct `move_when` of the dataset {dataset.name} in the policy file. Use the table's current column "
            "names, without the table's name."
        )
        return Obstacle(cause, remedy, is_of_role=isinstance(exc, psycopg2.errors.InsufficientPrivilege))
    finally:
        if not connection.closed:
            execute(connection, "ROLLBACK TO move_when; RELEASE move_when")
    if '"Node Type": "CTE Scan"' in json.dumps(query_plan):
        cause = f"`move_when` of {dataset.name} calls a volatile function, which may give a different result each time"
        remedy = (
            "Remove functions such as random() and clock_timestamp() from the condition; now() is allowed. Declare "
            "your own functions STABLE or IMMUTABLE, if they are."
        )
        return Obstacle(cause, remedy)
    return None
