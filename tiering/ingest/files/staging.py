"""Load rows through a temporary staging table, where PostgreSQL finds the invalid, duplicate and conflicting lines."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.ingest.files.feed import copy_in, silent, try_copy_in
from tiering.ingest.files.plan.values import are_exact
from tiering.ingest.files.reading import LINE, TableReader
from tiering.ingest.files.sheet import bad_rows
from tiering.lifecycle import install
from tiering.model import Dataset
from tiering.model.text import plural
from tiering.policy.spans import unit_of
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions as tables
from tiering.stores.postgres.connection import execute, fetch, fetch_one, identifier, names

PROBLEMS_SHOWN = 20
STAGES = ("loaded_in_part", "loaded_text", "loaded", "met")


def load_staged(
    stores: Stores, connection: Connection, dataset: Dataset, reader: TableReader, subject: str, on_conflict: str
) -> dict[str, int]:
    """Load a table in the open transaction, and return the counts for `Loaded`. Raises like `api.load`."""
    columns = [one.column for one in reader.matched.inputs]
    types = {one.column: one.pg_type for one in reader.matched.inputs}
    rows = _stage(connection, reader, types, subject) if are_exact(types.values()) else None
    if rows is None:
        table = _create(connection, "loaded_text", dict.fromkeys(types, "text"))
        rows = copy_in(connection, table, reader, [LINE, *types])
        _refuse_bad(connection, subject, dataset, types)
        _cast(connection, types)
    execute(connection, sql.SQL("CREATE INDEX ON pg_temp.loaded ({})").format(names(dataset.key)))
    execute(connection, "ANALYZE pg_temp.loaded")
    _refuse_duplicates(connection, subject, dataset)
    instants = _instants(connection, dataset)
    make_units(stores, dataset, instants)
    late = late_rows(stores, connection, dataset, instants)
    if late and on_conflict != "replace":
        # The colder tiers are not checked for conflicts, and a late row would overwrite the row with its key.
        cause = f"found {plural(late, 'row')} for units that have left the hot tier; nothing was loaded"
        hint = "Use --on-conflict replace to load them. They replace any older rows with the same keys."
        raise errors.PermanentError("load", subject, cause, hint)
    counts = _insert(connection, subject, dataset, columns, on_conflict)
    rename = sql.SQL("ALTER TABLE IF EXISTS pg_temp.{} RENAME TO {}")
    for name in STAGES:  # free the names for the file's next table
        execute(connection, rename.format(sql.Identifier(name), sql.Identifier(f"{name}_{id(reader)}")))
    return {"rows": rows, "late": late} | counts


def _stage(connection: Connection, reader: TableReader, types: Mapping[str, str], subject: str) -> int | None:
    """Copy the rows into a typed staging table. Return None if a value is invalid."""
    rows = try_copy_in(connection, subject, _create(connection, "loaded", types), reader, [LINE, *types], silent)
    if rows is None:
        execute(connection, "ALTER TABLE pg_temp.loaded RENAME TO loaded_in_part")
    return rows


def _create(connection: Connection, table: str, types: Mapping[str, str]) -> sql.Identifier:
    fields = sql.SQL(", ").join(sql.SQL("{} {}").format(sql.Identifier(name), sql.SQL(types[name])) for name in types)
    statement = sql.SQL("CREATE TEMP TABLE {} ({} bigint, {}) ON COMMIT DROP")
    execute(connection, statement.format(sql.Identifier(table), sql.Identifier(LINE), fields))
    return sql.Identifier("pg_temp", table)


# -- validation in PostgreSQL -----------------------------------------------------------------------------------


def _refuse_bad(connection: Connection, subject: str, dataset: Dataset, types: Mapping[str, str]) -> None:
    """Reject the file if a value is invalid for its column or would be rounded, or a key column is NULL."""
    tests = []
    for name, pg_type in types.items():
        checks = {}
        if connection.server_version >= 160000:  # older servers fail at the first bad cast, without a line number
            checks["{c} IS NOT NULL AND NOT pg_input_is_valid({c}, {name})"] = f" is not a valid {pg_type}"
        if pg_type.startswith("numeric("):
            # PostgreSQL silently rounds to the column's scale, which would change the value.
            checks["{c}::numeric <> {c}::numeric::{t}"] = f" would be rounded to {pg_type}"
        for condition, problem in checks.items():
            when = sql.SQL(condition).format(c=sql.Identifier(name), name=sql.Literal(pg_type), t=sql.SQL(pg_type))
            then = (sql.Literal(f"{name} "), sql.Identifier(name), sql.Literal(problem))
            tests.append(sql.SQL("WHEN {} THEN {} || quote_literal({}) || {}").format(when, *then))
    tests += [
        sql.SQL("WHEN {} IS NULL THEN {}").format(sql.Identifier(name), sql.Literal(f"{name} is empty"))
        for name in dict.fromkeys((*dataset.key, dataset.time_column))
    ]
    select = sql.SQL("SELECT {} AS line, CASE {} END AS problem FROM pg_temp.loaded_text")
    _refuse(connection, subject, select.format(sql.Identifier(LINE), sql.SQL(" ").join(tests)))


def _refuse(connection: Connection, subject: str, select: sql.Composable, remedy: str = "") -> None:
    """Raise SchemaMismatch if `select`, a query for `line` and `problem`, finds any problem."""
    statement = "SELECT line, problem, count(*) OVER () FROM ({}) checked WHERE problem IS NOT NULL ORDER BY 1 LIMIT {}"
    if bad := fetch(connection, sql.SQL(statement).format(select, sql.Literal(PROBLEMS_SHOWN))):
        raise bad_rows(subject, [(line, problem) for line, problem, _ in bad], bad[0][2], remedy)


def _cast(connection: Connection, types: Mapping[str, str]) -> None:
    casts = sql.SQL(", ").join(
        sql.SQL("{0}::{1} AS {0}").format(sql.Identifier(name), sql.SQL(pg_type)) for name, pg_type in types.items()
    )
    statement = sql.SQL("CREATE TEMP TABLE loaded ON COMMIT DROP AS SELECT {}, {} FROM pg_temp.loaded_text")
    execute(connection, statement.format(sql.Identifier(LINE), casts))


def _refuse_duplicates(connection: Connection, subject: str, dataset: Dataset) -> None:
    select = sql.SQL(
        """SELECT line, 'same key as line ' || first AS problem FROM (
             SELECT {line} AS line, min({line}) OVER (PARTITION BY {key}) AS first FROM pg_temp.loaded) keyed
           WHERE line <> first"""
    )
    _refuse(connection, subject, select.format(line=sql.Identifier(LINE), key=names(dataset.key)))


# -- into the hot table -----------------------------------------------------------------------------------------


def _instants(connection: Connection, dataset: Dataset) -> dict[datetime, int]:
    """Count the staged rows per hour or day."""
    step = sql.Literal("hour" if dataset.unit.hours else "day")
    statement = sql.SQL(
        """SELECT date_trunc({step}, {ts}, 'UTC'), count(*) FROM pg_temp.loaded
           WHERE {ts} >= '0001-01-02' AND {ts} < '9999-01-01' GROUP BY 1 ORDER BY 1"""
    )
    return dict(fetch(connection, statement.format(step=step, ts=sql.Identifier(dataset.time_column))))


def make_units(
    stores: Stores, dataset: Dataset, instants: Iterable[datetime], on_partition: Callable[[str], None] = lambda _: None
) -> None:
    """Create the partitions for these timestamps."""
    install.create_units(
        stores, dataset, sorted({unit_of(instant, dataset.unit) for instant in instants}), on_partition
    )


def late_rows(stores: Stores, connection: Connection, dataset: Dataset, instants: Mapping[datetime, int]) -> int:
    """Count the rows whose units have left the hot tier. No other unit can leave until the transaction ends."""
    # Take a writer's lock, so that no unit is sealed between this check and the insert.
    tables.lock(connection, tables.hot_parent(dataset.name), "ROW EXCLUSIVE")
    gone = {record.unit.begin for record in stores.ledger.units(dataset.name, fingerprints=False)}
    gone |= {part.begin for part in tables.partitions(connection, tables.sealed_parent(dataset.name)) if part.begin}
    return sum(count for instant, count in instants.items() if unit_of(instant, dataset.unit)[0] in gone)


def _insert(
    connection: Connection, subject: str, dataset: Dataset, columns: list[str], on_conflict: str
) -> dict[str, int]:
    """Insert the new rows, apply `on_conflict` to the others, and return the counts for `Loaded`."""
    hot = identifier(tables.hot_parent(dataset.name))
    same_key = sql.SQL(" AND ").join(sql.SQL("h.{0} = l.{0}").format(sql.Identifier(name)) for name in dataset.key)
    others = [name for name in columns if name not in dataset.key]
    differs = sql.SQL(
        "ROW({}) IS DISTINCT FROM ROW({})" if others else "false AND ROW({}) IS DISTINCT FROM ROW({})"
    ).format(names(others or columns, "h"), names(others or columns, "l"))
    execute(
        connection,
        sql.SQL(
            """CREATE TEMP TABLE met ON COMMIT DROP AS SELECT l.{line} AS line, {differs} AS differs
               FROM pg_temp.loaded l JOIN {hot} h ON {same}"""
        ).format(line=sql.Identifier(LINE), differs=differs, hot=hot, same=same_key),
    )
    row = fetch_one(connection, "SELECT count(*), count(*) FILTER (WHERE differs) FROM pg_temp.met")
    assert row is not None
    met, different = row
    if different and on_conflict == "refuse":
        select = "SELECT line, 'conflicts with a row in the hot tier' AS problem FROM pg_temp.met WHERE differs"
        _refuse(connection, subject, sql.SQL(select), "Use --on-conflict skip or replace")
    replaced = 0
    if different and on_conflict == "replace":
        sets = sql.SQL(", ").join(sql.SQL("{0} = l.{0}").format(sql.Identifier(name)) for name in others)
        replaced = execute(
            connection,
            sql.SQL(
                """UPDATE {hot} h SET {sets} FROM pg_temp.loaded l JOIN pg_temp.met m ON m.line = l.{line} AND m.differs
                   WHERE {same}"""
            ).format(hot=hot, sets=sets, line=sql.Identifier(LINE), same=same_key),
        )
    inserted = execute(
        connection,
        sql.SQL(
            """INSERT INTO {hot} ({columns}) SELECT {columns} FROM pg_temp.loaded l
               WHERE NOT EXISTS (SELECT 1 FROM pg_temp.met m WHERE m.line = l.{line})"""
        ).format(hot=hot, columns=names(columns), line=sql.Identifier(LINE)),
    )
    return {
        "inserted": inserted,
        "unchanged": met - different,
        "skipped": different if on_conflict == "skip" else 0,
        "replaced": replaced,
    }
