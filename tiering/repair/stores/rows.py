"""Look up and write a batch of rows in production. Functions join the caller's transaction.

Values travel as PostgreSQL's text, which does not depend on a server's type OIDs. They are compared as text too,
because types such as `json` have no equality, and that of others overlooks changes, as of case in `citext`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model.repair import RowState
from tiering.policy.inventory import SKIP_TRIGGER
from tiering.repair.plan import TableColumn, TableShape
from tiering.stores.postgres.connection import column_list, execute, execute_format, fetch, identifier
from tiering.stores.postgres.late_guard import bypass_guard
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.rows.catalog import COLUMN_NAMES
from tiering.stores.postgres.rows.children import columns_equal
from tiering.stores.postgres.sequences import advance_sequences

Texts = list[str | None]
FoundRow = tuple[int, Texts, datetime | None]
"""The number of a selected row, with the digests and the time of today's version."""

NO_TIME = sql.SQL("NULL::timestamptz")
_DIGEST = """CASE WHEN octet_length({0}::text) <= 100 THEN {0}::text
             ELSE left({0}::text, 40) || '... ' || encode(sha256(textsend({0}::text)), 'hex') END COLLATE "C" """
_REFUSALS = (
    psycopg2.IntegrityError,
    psycopg2.errors.RaiseException,
    psycopg2.errors.ObjectNotInPrerequisiteState,
)
_VIOLATED_KEY = f"""
    SELECT nspname || '.' || relname,
           {COLUMN_NAMES.format("conkey", "conrelid")}, {COLUMN_NAMES.format("confkey", "confrelid")}
    FROM pg_constraint JOIN pg_class c ON c.oid = confrelid JOIN pg_namespace n ON n.oid = relnamespace
    WHERE conrelid = to_regclass(%s) AND conparentid = 0 AND strpos(%s, conname) > 0
      AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
      AND NOT row_security_active(c.oid)
    ORDER BY length(conname) DESC LIMIT 1"""
"""The foreign key that an error names, if our role can read all rows that it may refer to."""


@dataclass(frozen=True, slots=True)
class SelectedRow:
    """A row of the side copy. `today` has the digests that the comparison has found; None if it is missing."""

    number: int
    values: Texts
    digests: Texts
    today: Texts | None


def digest_array(shape: TableShape, alias: str) -> sql.Composed:
    """Return the array of a row's compared columns: the text of each, or its beginning and its hash if it is long."""
    digests = [sql.SQL(_DIGEST).format(sql.Identifier(alias, name)) for name in shape.compared]
    return sql.SQL("ARRAY[{}]::text[]").format(sql.SQL(", ").join(digests))


def json_literal(rows: Iterable[object]) -> sql.Composable:
    """Quote rows as a JSON array. With a parameter, the driver would take a `%` in a name for a placeholder."""
    return sql.Literal(json.dumps(list(rows), ensure_ascii=False, default=str))


def _batch_relation(columns: Sequence[TableColumn], rows: Sequence[SelectedRow], names: Sequence[str]) -> sql.Composed:
    """Return the relation `b` with the named columns of some rows, and their `tiering_number`."""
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
    """Look up rows by their key in a relation, which `time` calls `t`."""
    statement = sql.SQL("SELECT b.tiering_number, {}, {} FROM {} JOIN (SELECT * FROM {}) t ON {} {}").format(
        digest_array(shape, "t"),
        time,
        _batch_relation(shape.columns, rows, shape.key),
        relation,
        columns_equal("t", shape.key, "b"),
        sql.SQL("FOR NO KEY UPDATE OF t" if locks else ""),
    )
    return fetch(connection, statement)


def write_rows_back(connection: Connection, shape: TableShape, rows: Sequence[SelectedRow]) -> dict[int, RowState]:
    """Insert missing rows or replace changed ones, if they are as the comparison found them. Return their new states.

    A changed row that is not in the table is left out of the result.

    Raises:
        RowsRefused: a row violates a constraint, or a trigger rejects or changes it. Roll back.
    """
    table = identifier(shape.name)
    is_update = rows[0].today is not None
    execute(connection, "SET CONSTRAINTS ALL IMMEDIATE; SET LOCAL tiering.moving = 'on'")
    present = {number: digests for number, digests, _ in find_rows(connection, shape, table, rows, locks=is_update)}
    states = dict.fromkeys(present, RowState.OVERTAKEN)
    due_rows = [row for row in rows if present.get(row.number) == row.today]
    if not due_rows:
        return states
    try:
        if is_update:
            _update_rows(connection, shape, due_rows)
        else:
            _insert_rows(connection, shape, due_rows)
    except _REFUSALS as exc:
        # The detail quotes values, and a trigger's message may. They would reach logs that no erasure follows.
        is_trigger = isinstance(exc, psycopg2.errors.RaiseException)
        cause = "a trigger raises an error, see the server's log" if is_trigger else str(exc.diag.message_primary)
        raise errors.RowsRefused("repair", shape.name, cause) from None
    stored = {number: digests for number, digests, _ in find_rows(connection, shape, table, due_rows)}
    if any(stored.get(row.number) != row.digests for row in due_rows):
        raise errors.RowsRefused("repair", shape.name, f"a trigger without `{SKIP_TRIGGER}` changes or skips them")
    return states | dict.fromkeys(stored, RowState.WRITTEN)


def _insert_rows(connection: Connection, shape: TableShape, rows: Sequence[SelectedRow]) -> None:
    names = [column.name for column in shape.columns if not column.is_generated]
    bypass_guard(connection)  # it cannot search the lake, where the comparison has found no row with these keys
    insert = "INSERT INTO {0} ({1}) OVERRIDING SYSTEM VALUE SELECT {1} FROM {2}"
    execute_format(connection, insert, shape.name, column_list(names), _batch_relation(shape.columns, rows, names))
    keys = _batch_relation(shape.columns, rows, shape.key)
    is_inserted = sql.SQL("({0}) IN (SELECT {0} FROM {1})").format(column_list(shape.key), keys)
    advance_sequences(connection, shape.name, shape.name, is_inserted)


def _update_rows(connection: Connection, shape: TableShape, rows: Sequence[SelectedRow]) -> None:
    execute_format(
        connection,
        "UPDATE {} t SET ({}) = ROW({}) FROM {} WHERE {}",
        shape.name,
        column_list(shape.compared),
        column_list(shape.compared, "b"),
        _batch_relation(shape.columns, rows, [*shape.key, *shape.compared]),
        columns_equal("t", shape.key, "b"),
    )


def find_orphans(connection: Connection, shape: TableShape, rows: Sequence[SelectedRow], cause: str) -> set[int]:
    """Return the numbers of the missing rows that violate the foreign key in a refusal's cause, if it names one."""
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
        batch=_batch_relation(shape.columns, rows, names),
        columns=column_list(columns),
        table=identifier(shape.name),
        same=columns_equal("t", shape.key, "b"),
        parent=identifier(parent),
        refers=columns_equal("b", columns, "p", referenced),
    )
    return {number for (number,) in fetch(connection, statement)}


def create_copy(connection: Connection, table: str, columns: Sequence[TableColumn]) -> None:
    """Create a table without constraints, in place of the one that a killed repair has left."""
    definitions = sql.SQL(", ").join(sql.Identifier(column.name) + sql.SQL(f" {column.pg_type}") for column in columns)
    execute_format(connection, "DROP TABLE IF EXISTS {0}; CREATE TABLE {0} ({1})", table, definitions)


def fill_copy(connection: Connection, table: str, columns: Sequence[TableColumn], rows: Sequence[SelectedRow]) -> None:
    """Add rows to the table of `create_copy`."""
    names = [column.name for column in columns]
    batch = _batch_relation(columns, rows, names)
    execute_format(connection, "INSERT INTO {} SELECT {} FROM {}", table, column_list(names), batch)
