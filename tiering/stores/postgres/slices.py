"""The cold table of a dataset with `cold_rows: read`. Its partitions, the slices, are foreign tables on the lake.

Each column is a domain, on which postgres_fdw ships no condition, so PostgreSQL evaluates them all. A trigger on the
ledger maintains the slices (cold_rows.sql, decision 42). Functions join the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Sequence

from psycopg2 import NotSupportedError, ProgrammingError, sql
from psycopg2 import errors as driver_errors
from psycopg2.extensions import connection as Connection

import tiering.sql
from tiering import errors
from tiering.model import Column, Dataset, Kind
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, execute_format, fetch, fetch_value, identifier, typed_literal
from tiering.stores.postgres.lake_server import SERVER, token_query, token_table

SCHEMA = "tiering_cold"

_HINT_TYPES = ("smallint", "integer", "bigint", "uuid", "text", "character varying")
_INTEGER_BITS = {Kind.INT4: 31, Kind.INT8: 63}


def cold_table(dataset: str) -> str:
    """Name the parent of a dataset's slices. Its other objects have this name, a space and a suffix."""
    return f"{SCHEMA}.{dataset}"


def require_extension(connection: Connection, dataset: str, role: str) -> None:
    """Create postgres_fdw if the session may. Raise AccessDenied unless the role can then use it."""
    hint = (
        "As an administrator, run `CREATE EXTENSION IF NOT EXISTS postgres_fdw SCHEMA public; "
        f"GRANT USAGE ON FOREIGN DATA WRAPPER postgres_fdw TO {partitions.quote_name(role)}`. "
        "Without the extension, write `cold_rows: error`."
    )
    refusal = errors.AccessDenied("install", dataset, "`cold_rows: read` needs the extension postgres_fdw", hint)
    if not fetch(connection, "SELECT FROM pg_extension WHERE extname = 'postgres_fdw'"):
        try:
            execute(connection, "CREATE EXTENSION postgres_fdw SCHEMA public")  # the default may be our schema
        except (ProgrammingError, NotSupportedError, driver_errors.UndefinedFile):
            raise refusal from None
    if not fetch_value(connection, "SELECT has_foreign_data_wrapper_privilege(%s, 'postgres_fdw', 'USAGE')", (role,)):
        raise refusal


def create_cold_table(connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> None:
    """Create or replace the cold table, without slices. No view may depend on it."""
    table, time = cold_table(dataset.name), _time_column(dataset, columns)
    # Wait for the moves whose commits would not see the new table.
    execute(connection, "LOCK TABLE tiering.rehydrated, tiering.unit IN SHARE MODE")
    execute(connection, tiering.sql.read("cold_rows"))
    drop_cold_table(connection, dataset.name)
    definitions = []
    for column in columns:
        domain = identifier(f"{table} f{column.field_id}")
        execute_format(connection, "CREATE DOMAIN {} AS {}", domain, sql.SQL(column.pg_type))
        definitions.append(sql.SQL("{} {}").format(_field(column), domain))
    if hint := _hint_column(dataset, columns):
        definitions.append(sql.SQL("{} {}").format(_field(hint, "hf"), sql.SQL(hint.pg_type)))
    create = "CREATE TABLE {} ({}, files text) PARTITION BY RANGE ({})"
    execute_format(connection, create, table, sql.SQL(", ").join(definitions), _field(time))
    # Empty local partitions: pruning by now() or a parameter needs two partitions, and an ordered scan needs an index.
    lowest, highest = _extreme_values(time)
    create = "CREATE TABLE {0} PARTITION OF {1} FOR VALUES FROM {2}; CREATE INDEX ON {0} ({3}); ANALYZE {0}"
    for edge, bounds in (("first", f"(MINVALUE) TO ('{lowest}')"), ("last", f"('{highest}') TO (MAXVALUE)")):
        execute_format(connection, create, f"{table} {edge}", table, sql.SQL(bounds), _field(time))
    create = """CREATE FUNCTION {0}() RETURNS SETOF integer LANGUAGE plpgsql STABLE PARALLEL SAFE ROWS 1
                AS 'BEGIN RETURN NEXT 1; END'; GRANT EXECUTE ON FUNCTION {0} TO PUBLIC"""
    execute_format(connection, create, f"{table} weight")


def cold_rows_query(
    connection: Connection, dataset: Dataset, columns: Sequence[Column], condition: sql.Composable
) -> sql.Composed:
    """Return the SELECT of the cold rows that meet a condition.

    It is ordered so that a query of the newest rows can stop after one slice. The weight function returns one row, but
    claims as many as correct the planner's estimate. It comes before the sort, which would otherwise look cheap.
    """
    table, time = cold_table(dataset.name), _time_column(dataset, columns)
    # A cast to a type with a precision would prevent pruning.
    time_type = fetch_value(connection, "SELECT format_type(%s::regtype, NULL)", (time.pg_type,))
    values = {
        column.name: sql.SQL("{}::{}").format(_field(column), sql.SQL(time_type if column is time else column.pg_type))
        for column in columns
    }
    tests = [
        sql.SQL("files <> (SELECT concat_ws(chr(10), ({}), tiering_cold.list_files({})))").format(
            token_query(dataset.name), sql.Literal(dataset.name)
        ),
        # By pruning, because postgres_fdw connects even for a slice that it never scans.
        sql.SQL("{} >= CASE current_setting('tiering.cold_rows', true) WHEN 'omit' THEN NULL ELSE {} END").format(
            values[time.name], typed_literal(_extreme_values(time)[0], time_type)
        ),
    ]
    if hint := _hint_column(dataset, columns):
        # From `key = 5` the planner derives `hint = 5`, which it ships, and keeps `key = 5`.
        tests.append(sql.SQL("{} = {}").format(values[hint.name], _field(hint, "hf")))
    select_list = (sql.SQL("{} AS {}").format(value, sql.Identifier(name)) for name, value in values.items())
    return sql.SQL(
        "(SELECT w.* FROM (SELECT {0} FROM {1} LEFT JOIN {4}() ON true WHERE {2} ORDER BY {3} DESC) w"
        " WHERE {5} ORDER BY {3} DESC)"
    ).format(
        sql.SQL(", ").join(select_list),
        identifier(table),
        sql.SQL(" AND ").join(tests),
        sql.Identifier(time.name),
        identifier(f"{table} weight"),
        condition,
    )


def update_slices(connection: Connection, dataset: str) -> None:
    """Give a cold table the slices of the ledger's present cold ranges."""
    execute(connection, "SELECT tiering_cold.update_slices(%s)", (dataset,))


def are_slices_current(connection: Connection, dataset: str) -> bool:
    """Return whether `update_slices` would change nothing."""
    return not fetch(connection, "SELECT FROM tiering_cold.slice_changes(%s)", (dataset,))


def probe_service(connection: Connection, dataset: str) -> bool:
    """Have PostgreSQL log in to the lake service, and scan a slice without files. Return False if there is none."""
    listing = """SELECT min(ftrelid::regclass::text) FROM pg_inherits JOIN pg_foreign_table ON ftrelid = inhrelid
                 WHERE inhparent = to_regclass(%s)"""
    if name := fetch_value(connection, listing, (partitions.regclass(cold_table(dataset)),)):
        fetch(connection, f"SELECT FROM {name} WHERE files <> ''")
    return bool(name)


def drop_cold_table(connection: Connection, dataset: str) -> None:
    """Drop a dataset's cold table with its slices, token, domains and function, if it has one."""
    listing = "SELECT typname FROM pg_type WHERE typnamespace = to_regnamespace(%s) AND typtype = 'd' AND typname ^@ %s"
    if domains := fetch(connection, listing, (SCHEMA, f"{dataset} ")):
        table = cold_table(dataset)
        execute_format(connection, "DROP TABLE IF EXISTS {}; DROP FUNCTION IF EXISTS {}", table, f"{table} weight")
        execute_format(connection, "DROP TABLE IF EXISTS {}", token_table(dataset))
        for (name,) in domains:
            execute_format(connection, "DROP DOMAIN {}", f"{SCHEMA}.{name}")


def drop_unused_schema(connection: Connection) -> None:
    """Drop the schema, and with it the ledger's triggers, if it has no cold table."""
    is_unused = """SELECT FROM pg_proc WHERE pronamespace = to_regnamespace(%s) AND proname = 'follow_ledger'
                      AND NOT EXISTS (SELECT FROM pg_class WHERE relnamespace = pronamespace)"""
    if fetch(connection, is_unused, (SCHEMA,)):
        execute_format(connection, "DROP SCHEMA {} CASCADE", SCHEMA)


def drop_server(connection: Connection) -> None:
    """Drop the foreign server and its user mappings, unless a foreign table still uses it."""
    is_unused = """SELECT FROM pg_foreign_server s
                   WHERE srvname = %s AND NOT EXISTS (SELECT FROM pg_foreign_table WHERE ftserver = s.oid)"""
    if fetch(connection, is_unused, (SERVER,)):
        execute_format(connection, "DROP SERVER {} CASCADE", SERVER)


def _field(column: Column, prefix: str = "f") -> sql.Identifier:
    return sql.Identifier(f"{prefix}{column.field_id}")


def _time_column(dataset: Dataset, columns: Sequence[Column]) -> Column:
    return next(column for column in columns if column.name == dataset.time_column)


def _hint_column(dataset: Dataset, columns: Sequence[Column]) -> Column | None:
    """Choose the first column of the key by which the service can skip rows. A NULL would not equal its hint."""
    suitable = {c.name: c for c in columns if not c.nullable and c.pg_type.partition("(")[0] in _HINT_TYPES}
    names = (name for name in dataset.key if name != dataset.time_column and name in suitable)
    return next((suitable[name] for name in names if suitable[name].kind is not Kind.EXACT_TEXT), None)


def _extreme_values(time: Column) -> tuple[str, str]:
    if bits := _INTEGER_BITS.get(time.kind):
        return str(-(2**bits)), str(2**bits - 1)
    return "-infinity", "infinity"
