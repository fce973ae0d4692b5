"""Check rows that were moved out of the application's table against that table's unique indexes.

PostgreSQL enforces those indexes only among the rows that are still in the table. The functions run in the caller's
transaction.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.stores.postgres.connection import column_list, execute, fetch, fetch_value, identifier
from tiering.stores.postgres.partitions import parent_table, regclass, sealed_parent

log = logging.getLogger(__name__)

# Columns are always quoted, because DuckDB reserves other words. PostgreSQL 14 lacks indnullsnotdistinct.
_INDEXES = """
    SELECT relname, array_agg(coalesce(attname::text, definition) ORDER BY place),
           array_agg(coalesce('"' || replace(attname, '"', '""') || '"', definition) ORDER BY place),
           min(pg_get_expr(indpred, indrelid)), bool_or(to_jsonb(x) @> '{"indnullsnotdistinct": true}'),
           bool_and(attname IS NOT NULL AND indpred IS NULL)
    FROM pg_index x JOIN pg_class c ON c.oid = indexrelid CROSS JOIN generate_series(1, indnkeyatts) place
    CROSS JOIN pg_get_indexdef(indexrelid, place, false) definition
    LEFT JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[place - 1]
    WHERE indrelid = to_regclass(%s) AND indisunique AND indisvalid GROUP BY relname ORDER BY relname"""


@dataclass(frozen=True, slots=True)
class UniqueIndex:
    """A unique index, described as SQL fragments with which other tables can be searched for duplicates.

    Attributes:
        parts: The names of the index's columns, and the text of its expressions.
        values: The index's columns and expressions as an SQL select list.
        condition: An SQL condition that selects the rows in which the values must be unique.
        is_plain: Whether the index has neither an expression nor a WHERE clause.
    """

    name: str
    parts: tuple[str, ...]
    values: str
    condition: str = "true"
    is_plain: bool = True


def list_unguarded_indexes(connection: Connection, dataset: Dataset) -> list[UniqueIndex]:
    """List the unique indexes that rows in different tiers can violate: those that do not contain the dataset's key."""
    indexes = []
    rows = fetch(connection, _INDEXES, (regclass(dataset.hot_table),))
    for name, parts, values, predicate, are_nulls_equal, is_plain in rows:
        if dataset.append_only or not set(dataset.key) <= set(parts):
            tests = [] if are_nulls_equal else [f"({value}) IS NOT NULL" for value in values]
            condition = " AND ".join([predicate or "true", *tests])
            indexes.append(UniqueIndex(name, tuple(parts), ", ".join(values), condition, is_plain))
    return indexes


def count_repeated_values(connection: Connection, index: UniqueIndex, table: str) -> int:
    """Count the values of a unique index that occur more than once in a table."""
    return _count_values(connection, index, "SELECT FROM {2} WHERE {1} GROUP BY {0} HAVING count(*) > 1", table)


def count_shared_values(connection: Connection, index: UniqueIndex, relation: sql.Composable, table: str) -> int:
    """Count the values of a unique index that occur both in `relation` and in `table`."""
    template = "SELECT {0} FROM {2} WHERE {1} INTERSECT SELECT {0} FROM {3} WHERE {1}"
    return _count_values(connection, index, template, table, relation)


def _count_values(connection: Connection, index: UniqueIndex, template: str, table: str, *more: sql.Composable) -> int:
    """Count the rows that a query template returns when it is filled in with an index's columns and condition.

    Logs a warning and returns 0 if the index's expressions cannot be evaluated in this database.
    """
    values = sql.SQL(template).format(sql.SQL(index.values), sql.SQL(index.condition), identifier(table), *more)
    statement = sql.SQL("SELECT count(*) FROM ({}) counted").format(values)
    execute(connection, "SAVEPOINT count_values")
    try:
        return int(fetch_value(connection, statement))
    except (psycopg2.ProgrammingError, psycopg2.DataError) as exc:  # such as a function that the warm database lacks
        execute(connection, "ROLLBACK TO SAVEPOINT count_values")
        log.warning("unique index not checked index=%s table=%s cause=%s", index.name, table, type(exc).__name__)
        return 0


def has_repeated_key(connection: Connection, dataset: Dataset, table: str) -> bool:
    """Return whether two rows have the same key in a sealed table, the read-only table that holds rows during a move.

    Always returns False for any other table, and for an append-only dataset.
    """
    if dataset.append_only or parent_table(connection, table) != sealed_parent(dataset.name):
        return False
    statement = sql.SQL("SELECT FROM {} GROUP BY {} HAVING count(*) > 1 LIMIT 1")
    return bool(fetch(connection, statement.format(identifier(table), column_list(dataset.key))))
