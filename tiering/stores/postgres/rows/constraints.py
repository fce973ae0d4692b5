"""Predict which rows the constraints of the application's table would reject if the rows were moved back.

The constraints are translated into SQL conditions on the table that currently holds the rows. In these conditions, that
table's alias is the dataset's name. Nothing is written.
"""

from __future__ import annotations

from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.stores.postgres import partitions
from tiering.stores.postgres.catalog_sql import COLUMN_NAMES
from tiering.stores.postgres.connection import column_list, fetch, fetch_value, identifier
from tiering.stores.postgres.rows.children import columns_equal
from tiering.stores.postgres.time_settings import database_times

_HAS_PLAIN_COLUMNS = """conkey <@ ARRAY(SELECT attnum FROM pg_attribute
                                        WHERE attrelid = conrelid AND attnum > 0 AND attgenerated = '')"""
_REFERENCES = f"""
    SELECT conname, nspname || '.' || relname, {COLUMN_NAMES.format("conkey", "conrelid")},
           {COLUMN_NAMES.format("confkey", "confrelid")}
    FROM pg_constraint k JOIN pg_class c ON c.oid = confrelid JOIN pg_namespace n ON n.oid = relnamespace
    WHERE conrelid = to_regclass(%s) AND contype = 'f' AND conparentid = 0 AND convalidated AND {_HAS_PLAIN_COLUMNS}
      AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
      AND NOT row_security_active(c.oid) ORDER BY 1"""
_CHECKS = f"""SELECT conname, pg_get_expr(conbin, conrelid) FROM pg_constraint
              WHERE conrelid = to_regclass(%s) AND contype = 'c' AND convalidated AND {_HAS_PLAIN_COLUMNS} ORDER BY 1"""


@dataclass(frozen=True, slots=True)
class OutgoingKey:
    """A foreign key from a table's `columns` to the `referenced` columns of the table `target`."""

    name: str
    target: str
    columns: list[str]
    referenced: list[str]

    def orphan_condition(self, alias: str) -> sql.Composed:
        """Return an SQL condition that selects the rows whose foreign key refers to a row that does not exist."""
        return sql.SQL('(ROW({}) IS NOT NULL AND NOT EXISTS (SELECT FROM {} "Target" WHERE {}))').format(
            column_list(self.columns, alias),
            identifier(self.target),
            columns_equal("Target", self.referenced, alias, self.columns),
        )


def outgoing_keys(connection: Connection, table: str) -> list[OutgoingKey]:
    """List a table's validated foreign keys, except those to tables whose rows the current role cannot all see."""
    return [OutgoingKey(*row) for row in fetch(connection, _REFERENCES, (partitions.regclass(table),))]


def has_match(connection: Connection, dataset: Dataset, table: str, condition: sql.Composable) -> bool:
    """Return whether a row of one of a dataset's tables meets a condition."""
    statement = sql.SQL("SELECT EXISTS (SELECT FROM {} {} WHERE {})")
    select = statement.format(identifier(table), sql.Identifier(dataset.name), condition)
    with database_times(connection):
        return bool(fetch_value(connection, select))


def is_superseded(dataset: Dataset) -> sql.Composable:
    """Return an SQL condition that selects the moved rows for which the application's table has a newer version."""
    if dataset.append_only:
        return sql.SQL("false")
    key = [name for name in dataset.key if name not in dataset.inherited]
    statement = sql.SQL('EXISTS (SELECT FROM {} "Newer" WHERE {} OFFSET 0)')
    return statement.format(identifier(dataset.hot_table), columns_equal("Newer", key, dataset.name))


def find_violations(
    connection: Connection, dataset: Dataset, table: str, piece: sql.Composable
) -> tuple[list[str], sql.Composable]:
    """Find the rows of `table` that the application's table would certainly reject, among those that match `piece`.

    Return a message for each violated constraint, and an SQL condition that selects those rows. Evaluate the condition
    inside `database_times`.

    This is only an optimization, which avoids trying those rows one by one. It does not cover unique indexes or
    triggers.
    """
    hot_table = dataset.hot_table
    alias = dataset.name
    conditions: dict[str, sql.Composable] = {}
    # These rows may be accepted despite a violation: a superseded row is skipped, and a NULL may get the default.
    uncertain = [is_superseded(dataset)]
    defaults = partitions.column_defaults(connection, hot_table)
    for name, _, is_not_null in partitions.described_columns(connection, hot_table):
        is_null = sql.SQL("num_nulls({}) = 1").format(sql.Identifier(name))
        if is_not_null and name in defaults:
            uncertain.append(is_null)
        elif is_not_null:
            conditions[f'null value in column "{name}" violates not-null constraint'] = is_null
    for name, check in fetch(connection, _CHECKS, (partitions.regclass(hot_table),)):
        conditions[f'a row violates check constraint "{name}"'] = sql.SQL(f"({check}) IS FALSE")
    for key in outgoing_keys(connection, hot_table):
        # A row of the same family may return in the same statement, so its absence proves nothing.
        if all(key.target != member.table for member in dataset.family):
            cause = f'a row violates foreign key constraint "{key.name}": its key is not present in {key.target}'
            conditions[cause] = key.orphan_condition(alias)

    causes = []
    for cause, condition in conditions.items():
        if has_match(connection, dataset, table, sql.SQL("{} AND {}").format(piece, condition)):
            causes.append(cause)
    violated = sql.SQL(" OR ").join([sql.SQL("false"), *(conditions[cause] for cause in causes)])
    return causes, sql.SQL("(({}) AND NOT ({}))").format(violated, sql.SQL(" OR ").join(uncertain))
