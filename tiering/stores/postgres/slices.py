"""Manage the foreign tables through which PostgreSQL reads cold rows from S3, for datasets with `cold_rows: read`.

Each such dataset has a partitioned table whose partitions, called slices, are postgres_fdw foreign tables. The slices
get their rows from the lake service, a small Tiering server that reads the Parquet files. Their columns have domain
types, because postgres_fdw never sends a condition on a domain to the remote server. PostgreSQL therefore evaluates all
conditions itself.

A second, empty table, called the probe, has plain column types, so conditions on the probe do reach the service. The
dataset's view scans the probe first, which tells the service what data it may skip. A trigger on Tiering's metadata
keeps the partitions of both tables up to date (`cold_rows.sql`). The functions run in the caller's transaction.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from psycopg2 import NotSupportedError, ProgrammingError, sql
from psycopg2 import errors as driver_errors
from psycopg2.extensions import connection as Connection

import tiering.sql
from tiering import errors
from tiering.model import Column, Dataset, Kind
from tiering.model.table_time import time_axis
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import (
    column_list,
    execute,
    execute_format,
    fetch,
    fetch_value,
    identifier,
    typed_literal,
)
from tiering.stores.postgres.lake_server import SERVER, token_query, token_table
from tiering.stores.postgres.locks import block_unit_changes
from tiering.stores.postgres.views import find_columns_parsed_by

SCHEMA = "tiering_cold"

_PLAIN_TYPES = re.compile(r"smallint|integer|bigint|uuid|text|character varying(\(\d+\))?")
_STATISTICS_VERSION = 180000
"""The first PostgreSQL version in which the owner of a foreign table can set its statistics."""
_EXTREMES = {
    Kind.INT4: (str(-(2**31)), str(2**31 - 1)),
    Kind.INT8: (str(-(2**63)), str(2**63 - 1)),
    Kind.UUID: ("0" * 32, "f" * 32),
    Kind.TEXT: ("", "8"),  # a ULID begins with a digit up to 7
}
_CHECKED_MONEY = """CASE WHEN (SELECT cash_send('$1.23'::text::money) = int8send(123)
                                      OR live.refuse_setting('lc_monetary', 'C')) THEN {} END"""
"""An SQL template that fails unless the session parses `money` text as the C locale does.

Parquet files store money in the C locale's format. Other locales, such as es_CL, would parse that text as a different
amount.
"""


def cold_table(dataset: str) -> str:
    """Return the name of the partitioned table through which PostgreSQL reads a dataset's cold rows.

    The names of related objects consist of this name, a space and a suffix.
    """
    return f"{SCHEMA}.{dataset}"


def has_plain_equality(column: Column) -> bool:
    """Return whether a column's type compares for equality in Parquet just as in PostgreSQL with its default
    collation.
    """
    return column.kind is not Kind.EXACT_TEXT and bool(_PLAIN_TYPES.fullmatch(column.pg_type))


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
        except ProgrammingError, NotSupportedError, driver_errors.UndefinedFile:
            raise refusal from None
    if not fetch_value(connection, "SELECT has_foreign_data_wrapper_privilege(%s, 'postgres_fdw', 'USAGE')", (role,)):
        raise refusal


def create_cold_table(connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> None:
    """Create or replace the parent tables through which PostgreSQL reads a dataset's cold rows.

    Their foreign partitions are added separately. No view may depend on the existing tables.
    """
    table = cold_table(dataset.name)
    time = _time_column(dataset, columns)
    # Wait for the moves whose commits would not see the new table.
    block_unit_changes(connection)
    execute(connection, tiering.sql.read("cold_rows"))
    drop_cold_table(connection, dataset.name)
    cold_columns = []
    probe_columns = []
    for column in columns:
        domain = identifier(f"{table} f{column.field_id}")
        execute_format(connection, "CREATE DOMAIN {} AS {}", domain, sql.SQL(column.pg_type))
        probe_type: sql.Composable = domain
        if column is time:
            probe_type = sql.SQL(_time_type(connection, time))
        elif has_plain_equality(column):
            probe_type = sql.SQL(column.pg_type)
        cold_columns.append(sql.SQL("{} {}").format(_field(column), domain))
        probe_columns.append(sql.SQL("{} {}").format(_field(column), probe_type))
    _create_parent(connection, f"{table} probe", probe_columns, time)
    _create_parent(connection, table, [*cold_columns, sql.SQL("files text, late text")], time)
    # This level is pruned for `omit`. With a test of the time instead, every query would seem to use that column.
    create = (
        "CREATE TABLE {0} (LIKE {1}) PARTITION BY LIST (scan); ALTER TABLE {0} ATTACH PARTITION {1} FOR VALUES IN ('')"
    )
    execute_format(connection, create, f"{table} probes", f"{table} probe")
    axis = time_axis(dataset)
    if not axis.has_marker_bounds:  # for tiering_cold.slice_bound
        create = "CREATE FUNCTION {}(timestamptz) RETURNS text LANGUAGE sql STABLE RETURN {}::text"
        execute_format(connection, create, f"{table} bound", sql.SQL(axis.bound_sql("$1")))
    if connection.server_version < _STATISTICS_VERSION:
        create = """CREATE FUNCTION {0}() RETURNS SETOF integer LANGUAGE plpgsql STABLE PARALLEL SAFE ROWS 1
                    AS 'BEGIN RETURN NEXT 1; END'; GRANT EXECUTE ON FUNCTION {0} TO PUBLIC"""
        execute_format(connection, create, f"{table} weight")


def _create_parent(connection: Connection, table: str, definitions: Sequence[sql.Composable], time: Column) -> None:
    create = "CREATE TABLE {} ({}, scan text) PARTITION BY RANGE ({})"
    execute_format(connection, create, table, sql.SQL(", ").join(definitions), _field(time))
    # Empty local partitions: pruning by now() or a parameter needs two partitions, and an ordered scan needs an index.
    lowest, highest = _extreme_values(time)
    create = "CREATE TABLE {0} PARTITION OF {1} FOR VALUES FROM {2}; CREATE INDEX ON {0} ({3}); ANALYZE {0}"
    for edge, bounds in (("first", f"(MINVALUE) TO ('{lowest}')"), ("last", f"('{highest}') TO (MAXVALUE)")):
        execute_format(connection, create, f"{table} {edge}", table, sql.SQL(bounds), _field(time))


def add_cold_rows(
    connection: Connection,
    dataset: Dataset,
    columns: Sequence[Column],
    local_selects: Sequence[sql.Composable],
    local_condition: sql.Composable,
    replaced_keys: sql.Composable | None = None,
    cold_condition: sql.Composable | None = None,
) -> sql.Composed:
    """Return a SELECT that combines the rows of `local_selects` with a dataset's cold rows from S3.

    The local rows must meet `local_condition`, and each cold row `w` must meet `cold_condition`. Cold rows whose keys
    the query `replaced_keys` returns are left out.

    The SELECT also scans an empty probe table, which passes the query's conditions to the service that reads S3. The
    service matches the probe to the data scans by a shared scan ID. The probe's SELECT has no WHERE clause, so that the
    planner merges it into the union. That stops the planner from pushing a join key into the union, which would read
    the cold rows again for each outer row.
    """
    table = cold_table(dataset.name)
    time = _time_column(dataset, columns)
    time_type = _time_type(connection, time)
    money_columns = find_columns_parsed_by(connection, columns, "lc_monetary")
    values = []
    for column in columns:
        value = sql.SQL("{}::{}").format(_field(column), sql.SQL(time_type if column is time else column.pg_type))
        if column.name in money_columns:
            value = sql.SQL(_CHECKED_MONEY).format(value)
        values.append(sql.SQL("{} AS {}").format(value, sql.Identifier(column.name)))
    select_list = sql.SQL(", ").join(values)
    template = sql.SQL("SELECT *, 'local'::text, NULL::text, ''::text FROM ({}) tier")
    # `omit` works by pruning, because postgres_fdw connects even for a partition that it never scans.
    unless_omitted = sql.SQL("CASE current_setting('tiering.cold_rows', true) WHEN 'omit' THEN NULL ELSE {} END")
    # The planner folds these tests away where they do not apply. It would not prune by a test inside an OR.
    return sql.SQL(
        """SELECT {names}
           FROM ({local} UNION ALL SELECT {values}, 'probe'::text, scan, scan FROM {probes} UNION ALL ({slices}))
                tiers ({names}, "tiering part", "tiering scan", "tiering gate")
           WHERE ("tiering part" = 'local' OR "tiering scan" IS DISTINCT FROM (SELECT tiering_cold.new_scan_id()))
             AND ("tiering part" <> 'local' OR {local_condition})
             AND "tiering gate" = CASE "tiering part" WHEN 'probe' THEN {any_probe} ELSE '' END"""
    ).format(
        names=column_list([column.name for column in columns]),
        local=sql.SQL(" UNION ALL ").join(map(template.format, local_selects)),
        local_condition=local_condition,
        values=select_list,
        probes=identifier(f"{table} probes"),
        slices=_select_slices(
            connection,
            dataset,
            columns,
            select_list,
            unless_omitted.format(typed_literal(_extreme_values(time)[0], time_type)),
            replaced_keys,
            cold_condition,
        ),
        any_probe=unless_omitted.format(sql.Literal("")),
    )


def _select_slices(
    connection: Connection,
    dataset: Dataset,
    columns: Sequence[Column],
    select_list: sql.Composable,
    earliest_time: sql.Composable,
    replaced_keys: sql.Composable | None,
    cold_condition: sql.Composable | None,
) -> sql.Composed:
    """Return the SELECT of a dataset's cold rows from its foreign partitions, newest first.

    With this order, a query for the newest rows can stop after one partition, and a rescan can reuse the sorted
    results. Unless cold rows may have been replaced by newer writes, the service sends NULL for a key or time column
    that the query does not use.
    """
    table = cold_table(dataset.name)
    has_late_rows = "EXISTS ({keys})" if replaced_keys else "false"
    key_types = [column.pg_type for column in columns if column.name in dataset.key]
    if fetch(connection, "SELECT FROM pg_type WHERE oid = ANY (%s::regtype[]) AND typtype = 'd'", (key_types,)):
        has_late_rows = "true"  # a domain may refuse NULL
    if cold_condition:
        has_late_rows = "true"  # the probe does not show which columns that condition uses
    rows = """SELECT {values}, 'slice'::text AS "tiering part", scan AS "tiering scan", ''::text AS "tiering gate"
              FROM {table}"""
    late = f"(SELECT ({has_late_rows})::text)"
    # These comparisons only pass arguments. The planner expects all rows to pass `<>`, and one to pass `=`.
    if connection.server_version >= _STATISTICS_VERSION:
        rows += f" WHERE files <> {{files}} AND late <> {late}"
    else:
        # The function returns one row, but claims a slice's. It comes before the sort, which would else look cheap.
        rows += f" LEFT JOIN {{weight}}() ON true WHERE files = {{files}} AND late = {late} ORDER BY {{time}} DESC"
    condition = "({time} IS NULL OR {time} >= {earliest})"
    if replaced_keys:
        # The planner expects nearly all rows to pass an IS NOT NULL, and only half to pass a NOT IN.
        condition += " AND CASE WHEN EXISTS ({keys}) AND ({key}) IN ({keys}) THEN NULL ELSE 1 END IS NOT NULL"
    if cold_condition:
        condition += " AND {cold_condition}"
    files = sql.SQL("(SELECT concat_ws(chr(10), ({}), tiering_cold.list_files({}, {})))")
    return sql.SQL(f"SELECT * FROM ({rows}) w WHERE {condition} ORDER BY {{time}} DESC").format(
        values=select_list,
        table=identifier(table),
        weight=identifier(f"{table} weight"),
        files=files.format(token_query(dataset.name), sql.Literal(dataset.name), sql.Literal(dataset.root.name)),
        keys=replaced_keys or sql.NULL,
        cold_condition=cold_condition or sql.NULL,
        key=column_list(dataset.key),
        time=sql.Identifier(dataset.time_column),
        earliest=earliest_time,
    )


def update_slices(connection: Connection, dataset: str) -> None:
    """Update the foreign partitions through which PostgreSQL reads cold rows, to match the time ranges that are on
    S3.
    """
    execute(connection, "SELECT tiering_cold.update_slices(%s)", (dataset,))


def are_slices_current(connection: Connection, dataset: str) -> bool:
    """Return whether the foreign partitions for reading cold rows match the time ranges that are currently on S3."""
    return not fetch(connection, "SELECT FROM tiering_cold.partition_changes(%s)", (dataset,))


def probe_service(connection: Connection, dataset: str) -> bool:
    """Test that PostgreSQL can log in to the service that supplies cold rows, by running a scan that reads no files.

    Return False if the dataset has no foreign partition to scan.
    """
    listing = """SELECT min(ftrelid::regclass::text) FROM pg_inherits JOIN pg_foreign_table ON ftrelid = inhrelid
                 WHERE inhparent = to_regclass(%s)"""
    if name := fetch_value(connection, listing, (partitions.regclass(cold_table(dataset)),)):
        fetch(connection, f"SELECT FROM {name} WHERE files <> ''")
    return bool(name)


def drop_cold_table(connection: Connection, dataset: str) -> None:
    """Drop all tables, domains and functions through which PostgreSQL reads a dataset's cold rows, if they exist."""
    listing = "SELECT typname FROM pg_type WHERE typnamespace = to_regnamespace(%s) AND typtype = 'd' AND typname ^@ %s"
    if domains := fetch(connection, listing, (SCHEMA, f"{dataset} ")):
        table = cold_table(dataset)
        execute_format(connection, "DROP TABLE IF EXISTS {}; DROP FUNCTION IF EXISTS {}", table, f"{table} weight")
        execute_format(connection, "DROP TABLE IF EXISTS {}, {}", f"{table} probes", token_table(dataset))
        execute_format(connection, "DROP FUNCTION IF EXISTS {}", f"{table} bound")
        for (name,) in domains:
            execute_format(connection, "DROP DOMAIN {}", f"{SCHEMA}.{name}")


def drop_unused_schema(connection: Connection) -> None:
    """Drop the schema `tiering_cold`, and the triggers that use its functions, if no dataset has tables in it any
    more.
    """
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


def _field(column: Column) -> sql.Identifier:
    return sql.Identifier(f"f{column.field_id}")


def _time_column(dataset: Dataset, columns: Sequence[Column]) -> Column:
    return next(column for column in columns if column.name == dataset.time_column)


def _time_type(connection: Connection, time: Column) -> str:
    """Return the time column's type name without its precision. A cast with a precision would prevent pruning."""
    return str(fetch_value(connection, "SELECT format_type(%s::regtype, NULL)", (time.pg_type,)))


def _extreme_values(time: Column) -> tuple[str, str]:
    return _EXTREMES.get(time.kind, ("-infinity", "infinity"))
