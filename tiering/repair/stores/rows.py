"""Look up a batch of rows in production, or copy it there. The functions run in the caller's transaction.

Values are transferred in PostgreSQL's text format, which does not depend on a server's type OIDs. They are also
compared as text, because types such as `json` have no equality operator, and the operators of other types overlook
changes, such as a change of case in `citext`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.repair.plan import TableColumn, TableShape
from tiering.stores.postgres.catalog_sql import COLUMN_NAMES
from tiering.stores.postgres.connection import column_list, execute_format, fetch, identifier
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.rows.children import columns_equal

Texts = list[str | None]
FoundRow = tuple[int, Texts, datetime | None]
"""A selected row that was found in production: its number, and its column digests and timestamp there."""

NO_TIME = sql.SQL("NULL::timestamptz")
_DIGEST = """CASE WHEN octet_length({0}::text) <= 100 THEN {0}::text
             ELSE left({0}::text, 40) || '... ' || encode(sha256(textsend({0}::text)), 'hex') END COLLATE "C" """
_VIOLATED_KEY = f"""
    SELECT nspname || '.' || relname,
           {COLUMN_NAMES.format("conkey", "conrelid")}, {COLUMN_NAMES.format("confkey", "confrelid")}
    FROM pg_constraint JOIN pg_class c ON c.oid = confrelid JOIN pg_namespace n ON n.oid = relnamespace
    WHERE conrelid = to_regclass(%s) AND conparentid = 0 AND strpos(%s, conname) > 0
      AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
      AND NOT row_security_active(c.oid)
    ORDER BY length(conname) DESC LIMIT 1"""
"""SQL that finds the foreign key mentioned in an error, if Tiering's role can read the whole referenced table."""


@dataclass(frozen=True, slots=True)
class SelectedRow:
    """A row read from the restored backup.

    `today` holds the column digests of the same row in production, or None if the row is missing there.
    """

    number: int
    values: Texts
    digests: Texts
    today: Texts | None


def digest_array(shape: TableShape, alias: str, names: Sequence[str] = ()) -> sql.Composed:
    """Return SQL for an array with a digest of each compared column of a row.

    A digest is the value's text or, for a long value, its beginning and its hash.
    """
    digests = [sql.SQL(_DIGEST).format(sql.Identifier(alias, name)) for name in names or shape.compared]
    return sql.SQL("ARRAY[{}]::text[]").format(sql.SQL(", ").join(digests))


def json_literal(rows: Iterable[object]) -> sql.Composable:
    """Quote rows as a JSON array. With a parameter, the driver would take a `%` in a name for a placeholder."""
    return sql.Literal(json.dumps(list(rows), ensure_ascii=False, default=str))


def batch_relation(columns: Sequence[TableColumn], rows: Sequence[SelectedRow], names: Sequence[str]) -> sql.Composed:
    """Return SQL for a subquery named `b` that contains these rows: the named columns and `tiering_number`."""
    places = [place for place, column in enumerate(columns) if column.name in names]
    values = []
    for index, place in enumerate(places, 1):
        values.append(sql.SQL(f"(r ->> {index})::{columns[place].pg_type} AS ") + sql.Identifier(columns[place].name))
    arrays = ([row.number, *map(row.values.__getitem__, places)] for row in rows)
    template = sql.SQL("(SELECT (r ->> 0)::bigint AS tiering_number, {} FROM jsonb_array_elements({}) r) b")
    return template.format(sql.SQL(", ").join(values), json_literal(arrays))


def find_rows(
    connection: Connection,
    shape: TableShape,
    relation: sql.Composable,
    rows: Sequence[SelectedRow],
    time: sql.Composable = NO_TIME,
    *,
    locks: bool = False,
) -> list[FoundRow]:
    """Look up rows in a relation by their key. The SQL expression `time` refers to the relation as `t`."""
    statement = sql.SQL("SELECT b.tiering_number, {}, {} FROM {} JOIN (SELECT * FROM {}) t ON {} {}").format(
        digest_array(shape, "t"),
        time,
        batch_relation(shape.columns, rows, shape.key),
        relation,
        columns_equal("t", shape.key, "b"),
        sql.SQL("FOR NO KEY UPDATE OF t" if locks else ""),
    )
    return fetch(connection, statement)


def find_orphans(connection: Connection, shape: TableShape, rows: Sequence[SelectedRow], cause: str) -> set[int]:
    """Return the numbers of the missing rows that violate the foreign key mentioned in the error text `cause`."""
    keys = fetch(connection, _VIOLATED_KEY, (regclass(shape.name), cause))
    if not keys or rows[0].today is not None:
        return set()
    [(parent, columns, referenced)] = keys
    names = [*shape.key, *columns]
    if parent == shape.name:
        names += referenced
    if not {column.name for column in shape.columns}.issuperset(names):
        return set()
    template = """WITH batch AS (SELECT * FROM {batch})
                  SELECT tiering_number FROM batch b WHERE num_nulls({columns}) = 0
                     AND NOT EXISTS (SELECT FROM {table} t WHERE {same})
                     AND NOT EXISTS (SELECT FROM {parent} p WHERE {refers})"""
    if parent == shape.name:
        template += " AND NOT EXISTS (SELECT FROM batch p WHERE {refers})"
    statement = sql.SQL(template).format(
        batch=batch_relation(shape.columns, rows, names),
        columns=column_list(columns),
        table=identifier(shape.name),
        same=columns_equal("t", shape.key, "b"),
        parent=identifier(parent),
        refers=columns_equal("b", columns, "p", referenced),
    )
    return {number for (number,) in fetch(connection, statement)}


def create_copy(connection: Connection, table: str, columns: Sequence[TableColumn]) -> None:
    """Create a table without constraints, dropping any leftover of an interrupted repair."""
    definitions = sql.SQL(", ").join(sql.Identifier(column.name) + sql.SQL(f" {column.pg_type}") for column in columns)
    execute_format(connection, "DROP TABLE IF EXISTS {0}; CREATE TABLE {0} ({1})", table, definitions)


def fill_copy(connection: Connection, table: str, columns: Sequence[TableColumn], rows: Sequence[SelectedRow]) -> None:
    """Insert rows from the backup into the new table that `create_copy` has created."""
    names = [column.name for column in columns]
    batch = batch_relation(columns, rows, names)
    execute_format(connection, "INSERT INTO {} SELECT {} FROM {}", table, column_list(names), batch)
