"""Record the history of a table's columns, and apply column changes to Tiering's own copies of the table.

These copies, called companion tables, hold rows that are being moved or are in the warm tier. Each of their columns has
a permanent field ID in its comment, so it can be identified after a rename or a crash. `lifecycle/plan/columns.py`
assigns the field IDs. The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from weakref import WeakSet

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import LakeColumn
from tiering.model.columns import TYPE_SCHEMA
from tiering.stores.postgres.connection import execute, execute_format, fetch, fetch_value
from tiering.stores.postgres.partitions import (
    COLUMN_TYPE,
    NUMBERED_COLUMNS,
    column_defaults,
    numbered_columns,
    regclass,
)
from tiering.upgrade.readers.ledgers import QUALIFIED_TYPE

_TAG = "tiering field "

_CLUSTER = "SELECT system_identifier, timeline_id FROM pg_control_system(), pg_control_checkpoint()"
_MAY_READ_CONTROL = """SELECT has_function_privilege('pg_control_system()', 'EXECUTE')
                          AND has_function_privilege('pg_control_checkpoint()', 'EXECUTE')"""
_control_readers: WeakSet[Connection] = WeakSet()

# A recorded type with its present schema, because it may have been moved. The warm table's column has the type itself.
_PRESENT_TYPE = f"""coalesce(
    (SELECT present FROM pg_class w JOIN pg_attribute a ON attrelid = w.oid, {COLUMN_TYPE} present
     WHERE (relnamespace, relname) = (to_regnamespace('warm'), %(dataset)s) AND atttypid >= 16384  -- not built in
       AND col_description(w.oid, a.attnum) = '{_TAG}' || field_id
       AND regexp_replace(present, %(schema)s, '') = regexp_replace(c.pg_type, %(schema)s, '') LIMIT 1),
    {QUALIFIED_TYPE},
    c.pg_type)"""


@dataclass(frozen=True, slots=True)
class WantedColumn:
    """The definition that a column should have in Tiering's copies of the application's table.

    `default` is the value for existing rows, and for rows from Parquet files that were written before the column
    existed.
    """

    field_id: int
    name: str
    pg_type: str
    is_nullable: bool = True
    default: str | None = None


def table_identity(connection: Connection, table: str) -> str:
    """Return a string that distinguishes a PostgreSQL table from earlier tables with the same name.

    As long as the string is unchanged, a column number (attnum) refers to the same column. The string includes the
    server's timeline, because column numbers may be reused after a point-in-time recovery.
    """
    return identify_columns(connection, table)[1]


def identify_columns(connection: Connection, table: str) -> tuple[list[tuple[int, str, str, bool]], str]:
    """Return a table's columns, and a string that distinguishes the table from earlier tables with the same name.

    Each column is given as (number, name, type, whether it is NOT NULL). Both results come from one statement.
    """
    cluster = _CLUSTER if _may_read_control(connection) else "SELECT"
    rows = fetch(
        connection,
        f"""SELECT attnum, attname, pg_type, attnotnull, d.oid, to_regclass(%s)::oid, cluster.*
            FROM pg_database d CROSS JOIN ({cluster}) cluster LEFT JOIN ({NUMBERED_COLUMNS}) columns ON true
            WHERE datname = current_database() ORDER BY attnum""",
        (regclass(table), regclass(table)),
    )
    columns = [row[:4] for row in rows if row[0] is not None]
    return columns, ".".join(map(str, rows[0][4:]))


def _may_read_control(connection: Connection) -> bool:
    """Return whether the current role may read the PostgreSQL cluster's identifier.

    A positive answer is cached for the connection. If the privilege is revoked later, one transaction will therefore
    fail.
    """
    if connection not in _control_readers and fetch_value(connection, _MAY_READ_CONTROL):
        _control_readers.add(connection)
    return connection in _control_readers


def without_timeline(identity: str) -> str:
    """Remove the PostgreSQL timeline from a table's identity string.

    The remaining part stays the same after a standby is promoted or a point-in-time recovery is run.
    """
    return ".".join(identity.split(".")[:3])


def find_table_by_identity(connection: Connection, identity: str) -> str:
    """Return the current `schema.name` of the table that `table_identity` identified, or "" if it is not found."""
    statement = """SELECT nspname || '.' || relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                   WHERE c.oid::text = split_part(%s, '.', 2) AND relkind IN ('r', 'p')"""
    table: str = fetch_value(connection, statement, (identity,)) or ""
    # In a restored dump or another database, the same OID may belong to an unrelated table.
    if table and without_timeline(table_identity(connection, table)) == without_timeline(identity):
        return table
    return ""


def find_missing_types(connection: Connection, pg_types: Sequence[str]) -> set[str]:
    """Return the type names in `pg_types` that do not exist in this database."""
    statement = "SELECT name FROM unnest(%s::text[]) name WHERE to_regtype(name) IS NULL"
    return {name for (name,) in fetch(connection, statement, (list(pg_types),))}


def known_columns(connection: Connection, dataset: str) -> tuple[str, list[LakeColumn]]:
    """Return the recorded identity string of the application's table, and every column that the table has ever had."""
    # Through JSON, so that a reader that may not migrate can use a ledger that lacks some of these columns.
    rows = fetch(
        connection,
        f"""SELECT source, field_id, name, {_PRESENT_TYPE}, attnum, is_live, j ->> 'initial_default',
                  (j ->> 'unknown_until')::timestamptz, (j ->> 'is_examined')::boolean IS TRUE
           FROM tiering.lake_column c, to_jsonb(c) j WHERE dataset = %(dataset)s ORDER BY field_id""",
        {"dataset": dataset, "schema": TYPE_SCHEMA},
    )
    return (rows[0][0] if rows else ""), [LakeColumn(*row[1:]) for row in rows]


def were_columns_renamed(connection: Connection, dataset: str, names: Mapping[int, str]) -> bool:
    """Return whether any of these columns was ever renamed, or shares its name with another field id.

    The answer comes from the audit trail, which records every state of the columns as field id → name and type. Return
    True if the role may not read that history.
    """
    if fetch(connection, "SELECT 1 WHERE NOT has_column_privilege('tiering.audit', 'details', 'SELECT')"):
        return True  # an application's role may read only some columns of the audit trail
    history = column_history(connection, dataset)
    for field_id, name in names.items():
        for old_id, text in history:
            has_same_id = field_id == old_id
            has_same_name = text.startswith(f"{name} ")
            if has_same_id != has_same_name:
                return True
    return False


def column_history(connection: Connection, dataset: str) -> list[tuple[int, str]]:
    """List every name and type that a dataset's columns have had, as pairs of field ID and `name type`."""
    statement = """SELECT DISTINCT c.key::integer, c.value FROM tiering.audit, jsonb_each_text(details -> 'field_ids') c
                   WHERE action = 'columns' AND dataset = %s"""
    return fetch(connection, statement, (dataset,))


def put_columns(connection: Connection, dataset: str, source: str, columns: Sequence[LakeColumn]) -> None:
    """Insert or update a dataset's column definitions in `tiering.lake_column`. Existing entries are never removed."""
    for column in columns:
        execute(
            connection,
            """INSERT INTO tiering.lake_column (dataset, field_id, name, pg_type, attnum, source, is_live,
                                                initial_default, unknown_until, is_examined)
               VALUES (%(dataset)s, %(field_id)s, %(name)s, %(pg_type)s, %(attnum)s, %(source)s, %(is_live)s,
                       %(initial_default)s, %(unknown_until)s, %(is_examined)s)
               ON CONFLICT (dataset, field_id) DO UPDATE SET
                   initial_default = excluded.initial_default, unknown_until = excluded.unknown_until,
                   is_examined = excluded.is_examined,
                   name = excluded.name, pg_type = excluded.pg_type, attnum = excluded.attnum,
                   source = excluded.source, is_live = excluded.is_live, changed_at = clock_timestamp()""",
            {"dataset": dataset, "source": source, **asdict(column)},
        )


def relabel_initial_default(connection: Connection, dataset: str, field_id: int, labels: Mapping[str, str]) -> bool:
    """Update a column's recorded initial default after enum labels were renamed.

    `labels` maps old labels to new labels. Return whether the default was one of the old labels.
    """
    statement = """UPDATE tiering.lake_column SET initial_default = new_label FROM unnest(%s, %s) l (label, new_label)
                   WHERE dataset = %s AND field_id = %s AND initial_default = label"""
    return bool(execute(connection, statement, (list(labels), list(labels.values()), dataset, field_id)))


def replace_columns(connection: Connection, dataset: str, source: str, columns: Sequence[LakeColumn]) -> None:
    """Replace a dataset's recorded columns. Only safe while no copy of its rows uses the recorded field ids."""
    execute(connection, "DELETE FROM tiering.lake_column WHERE dataset = %s", (dataset,))
    execute(connection, "DELETE FROM tiering.table_evidence WHERE dataset = %s", (dataset,))  # it has the old ids
    put_columns(connection, dataset, source, columns)


def moved_without_column_until(connection: Connection, dataset: str, field_id: int, *, is_new: bool) -> datetime | None:
    """Return the time up to which rows were moved before Tiering knew of a column, or None if there are no such rows.

    The result is the end of the newest time range whose move began before the column was recorded.
    """
    until: datetime | None = fetch_value(
        connection,
        """WITH recorded AS (SELECT min(at) AS first_at, min(at) FILTER (WHERE details -> 'field_ids' ? %(id)s) AS at
                             FROM tiering.audit WHERE dataset = %(dataset)s AND action = 'columns')
           SELECT max(end_at) FROM recorded r, (
               SELECT end_at, planned_at FROM tiering.move WHERE dataset = %(dataset)s AND transition <> 'delete'
               UNION ALL SELECT end_at, changed_at FROM tiering.unit WHERE dataset = %(dataset)s) moved
           WHERE %(is_new)s OR (r.at > r.first_at AND planned_at < r.at)""",
        {"dataset": dataset, "id": str(field_id), "is_new": is_new},
    )
    return until


def tagged_columns(connection: Connection, table: str) -> dict[int, str]:
    """Map field IDs to column names for one of Tiering's tables, by reading the IDs from the column comments."""
    rows = fetch(
        connection,
        """SELECT substr(d.description, %s)::integer, a.attname FROM pg_attribute a
           JOIN pg_description d ON d.objoid = a.attrelid AND d.classoid = 'pg_class'::regclass
             AND d.objsubid = a.attnum
           WHERE a.attrelid = to_regclass(%s) AND NOT a.attisdropped AND d.description ~ %s""",
        (len(_TAG) + 1, regclass(table), f"^{_TAG}[0-9]+$"),
    )
    return dict(rows)


def has_dropped_column(connection: Connection, table: str) -> bool:
    """Return whether a column has been dropped from one of Tiering's copies of the application's table.

    Tiering never drops a column, but `DROP TYPE … CASCADE` does.
    """
    statement = "SELECT FROM pg_attribute WHERE attrelid = to_regclass(%s) AND attisdropped"
    return bool(fetch(connection, statement, (regclass(table),)))


def find_type_changes(connection: Connection, table: str, wanted: Sequence[WantedColumn]) -> list[WantedColumn]:
    """List the columns whose type `sync_columns` would change, which fails while a view depends on the column."""
    types = {name: kind for _, name, kind, _ in numbered_columns(connection, table)}
    ids = _match_columns(connection, table, wanted)
    return [column for column in wanted if column.field_id in ids and types[ids[column.field_id]] != column.pg_type]


def are_columns_synced(connection: Connection, table: str, wanted: Sequence[WantedColumn]) -> bool:
    """Return whether one of Tiering's tables exists and already has the wanted columns, types and field IDs."""
    statement = f"""SELECT col_description(to_regclass(%s), attnum), attname, pg_type, attnotnull
                    FROM ({NUMBERED_COLUMNS}) columns"""
    rows = fetch(connection, statement, (regclass(table), regclass(table)))
    not_nulls = {(tag, name, pg_type): not_null for tag, name, pg_type, not_null in rows}
    for column in wanted:
        not_null = not_nulls.get((f"{_TAG}{column.field_id}", column.name, column.pg_type))
        if not_null is None or (not_null and column.is_nullable):
            return False
    return True


def sync_columns(connection: Connection, table: str, wanted: Sequence[WantedColumn]) -> None:
    """Rename, add and widen a table's columns, and drop NOT NULL, so that they match the wanted columns.

    Columns are matched by field ID. Repeating the call changes nothing.

    Renames go through temporary names, because two columns may have swapped names. Widening rewrites the table.
    """
    current_names = _match_columns(connection, table, wanted)
    renamed_columns = [
        column
        for column in wanted
        if column.field_id in current_names and current_names[column.field_id] != column.name
    ]
    for column in renamed_columns:
        _rename_column(connection, table, current_names[column.field_id], f"tiering_f{column.field_id}")
    for column in renamed_columns:
        _rename_column(connection, table, f"tiering_f{column.field_id}", column.name)

    current_columns = {name: (kind, not_null) for _, name, kind, not_null in numbered_columns(connection, table)}
    tagged_names = tagged_columns(connection, table)
    for column in wanted:
        if column.name not in current_columns:
            add_column(connection, table, column)
        else:
            kind, not_null = current_columns[column.name]
            if kind != column.pg_type:
                new_type: sql.Composable = sql.SQL(column.pg_type)
                if kind in ("text", "text[]"):  # it stood in for a type that was dropped with the hot table
                    new_type = sql.SQL("{0} USING {1}::{0}").format(new_type, sql.Identifier(column.name))
                _alter_table(connection, table, "ALTER COLUMN {} TYPE {}", column.name, new_type)
            if not_null and column.is_nullable and not _is_in_primary_key(connection, table, column.name):
                _alter_table(connection, table, "ALTER COLUMN {} DROP NOT NULL", column.name)
        if tagged_names.get(column.field_id) != column.name:
            tag_columns(connection, table, {column.name: column.field_id})


def _is_in_primary_key(connection: Connection, table: str, column: str) -> bool:
    """Return whether a column is in the primary key of a table or of one of its partitions.

    Such a column must stay NOT NULL, even if it is the time column and is nullable in the application's table. That is
    safe, because rows without a time are never moved.
    """
    statement = """SELECT FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY(indkey)
                   WHERE indisprimary AND attname = %(column)s AND indrelid IN (
                       SELECT %(table)s::regclass UNION SELECT relid FROM pg_partition_tree(%(table)s::regclass))"""
    return bool(fetch(connection, statement, {"table": regclass(table), "column": column}))


def add_column(connection: Connection, table: str, column: WantedColumn) -> None:
    """Add a column to a table with an explicit default, so that the default of a domain type does not apply."""
    default = sql.Literal(column.default)  # without a cast, which TimescaleDB's columnstore does not accept
    _alter_table(connection, table, "ADD COLUMN {} {} DEFAULT {}", column.name, sql.SQL(column.pg_type), default)


def sync_defaults(connection: Connection, table: str, wanted: Sequence[WantedColumn]) -> None:
    """Set the default values of a table's columns, for loading rows from older Parquet files that lack a column."""
    with_default = {
        name for name, text in column_defaults(connection, table).items() if not text.startswith(("NULL", "(NULL"))
    }
    for column in wanted:
        if column.default is not None and column.name not in with_default:
            _alter_table(connection, table, "ALTER COLUMN {} SET DEFAULT {}", column.name, sql.Literal(column.default))
        elif column.default is None and column.name in with_default:
            _alter_table(connection, table, "ALTER COLUMN {} SET DEFAULT NULL", column.name)


def tag_columns(connection: Connection, table: str, field_ids: Mapping[str, int]) -> None:
    """Store each column's permanent field ID in the column's comment. `field_ids` maps column names to IDs."""
    for name, field_id in field_ids.items():
        column_name = sql.Identifier(*table.split(".", 1), name)
        execute_format(connection, "COMMENT ON COLUMN {} IS {}", column_name, sql.Literal(f"{_TAG}{field_id}"))


def _match_columns(connection: Connection, table: str, wanted: Sequence[WantedColumn]) -> dict[int, str]:
    """Map field IDs to a table's current column names.

    The ID is read from the column's comment. An older column without such a comment is matched to `wanted` by name.
    """
    tagged_names = tagged_columns(connection, table)
    untagged = {name for _, name, _, _ in numbered_columns(connection, table)} - set(tagged_names.values())
    by_name = {c.field_id: c.name for c in wanted if c.name in untagged and c.field_id not in tagged_names}
    return tagged_names | by_name


def _rename_column(connection: Connection, table: str, old: str, new: str) -> None:
    _alter_table(connection, table, "RENAME COLUMN {} TO {}", old, sql.Identifier(new))


def _alter_table(connection: Connection, table: str, clause: str, column: str, *parts: sql.Composable) -> None:
    execute_format(connection, "ALTER TABLE {} " + clause, table, sql.Identifier(column), *parts)
