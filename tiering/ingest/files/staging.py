"""Load rows through a temporary staging table, where PostgreSQL finds the invalid, duplicate and conflicting lines."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.ingest.files.feed import copy_in, ignore_progress, try_copy_in
from tiering.ingest.files.plan.values import are_exact
from tiering.ingest.files.reading import LINE, TableReader
from tiering.ingest.files.sheet import LINES_MAX, abbreviate, bad_rows_error
from tiering.lifecycle import create_units
from tiering.lifecycle.planning import read_grid
from tiering.lifecycle.schema import table_layout_of
from tiering.lifecycle.tables import find_stored_rows, same_key
from tiering.model import Dataset
from tiering.model.text import plural
from tiering.policy.spans import overlaps_any
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import (
    column_list,
    execute,
    execute_format,
    fetch,
    fetch_value,
    identifier,
    owner_settings,
)
from tiering.stores.postgres.hypertables.compressed_writes import prepare_write
from tiering.stores.postgres.late_guard import Bounds, bypass_guard, check_keys_anyway, multirange
from tiering.stores.postgres.time_settings import database_times
from tiering.stores.postgres.times import as_timestamptz

PROBLEMS_SHOWN = 20
STAGES = ("loaded_in_part", "loaded_text", "loaded_twice", "loaded", "repeated", "stored", "met")
WITHOUT_EQUALITY = ("json", "jsonpath", "xml", "point", "polygon", "path", "box", "circle", "line")
"""The PostgreSQL types that have no equality operator. Their values are compared as text."""


@dataclass(slots=True)
class DryRun:
    """The state of a dry run, in which `load_staged` writes only to temporary tables.

    One instance is shared by all files, on one connection.

    Attributes:
        is_shared: whether the dry run covers several input tables. If so, the rows that each table would write are
            kept, so that later tables are compared with them.
        notes: remarks for the user about effects that the row counts do not show.
    """

    is_shared: bool
    notes: list[str] = field(default_factory=list)


def load_staged(
    stores: Stores,
    connection: Connection,
    dataset: Dataset,
    reader: TableReader,
    subject: str,
    on_conflict: str,
    dry_run: DryRun | None = None,
) -> dict[str, int]:
    """Load one input table through a temporary staging table, in the open transaction, and return the row counts.

    Raises SchemaMismatch, with line numbers, if rows are invalid, duplicated or in conflict with stored rows.
    """
    types = {field.column: field.pg_type for field in reader.matched.inputs}
    rows = _stage_typed_rows(connection, reader, types, subject) if are_exact(types.values()) else None
    if rows is None:
        table = _create_staging_table(connection, "loaded_text", dict.fromkeys(types, "text"))
        rows = copy_in(connection, table, reader, [LINE, *types])
        with owner_settings(connection):
            _refuse_invalid_values(connection, subject, dataset, types)
            _cast_staged_rows(connection, types)
    keyed = replace(dataset, key=dataset.table_key or dataset.key)  # the time is then a value like any other
    repeat_note = _deduplicate_rows(connection, subject, keyed, types)
    execute(connection, sql.SQL("CREATE INDEX ON pg_temp.loaded ({})").format(column_list(dataset.key)))
    execute(connection, "ANALYZE pg_temp.loaded")
    if not dry_run:
        make_units(stores, dataset, _staged_periods(connection, dataset))
    elif repeat_note:
        dry_run.notes.append(f"{reader.sheet.name}: {repeat_note}")
    moved_ranges = multirange(_lock_moved_ranges(stores, connection, dataset))
    is_late = sql.SQL("{} <@ {}").format(
        as_timestamptz(dataset, sql.Identifier("l", dataset.time_column)), moved_ranges
    )
    tables = {"hot": partitions.hot_parent(dataset)}
    if fetch(connection, sql.SQL("SELECT FROM pg_temp.loaded l WHERE {} LIMIT 1").format(is_late)):
        # Complete rows that replace the stored ones need not wait for a restore from deep archive.
        needs_all = on_conflict != "replace" or _omitted_columns(connection, dataset, types)
        now = datetime.now(UTC) if needs_all and not dry_run else None
        unread = find_stored_rows(stores, connection, dataset, "pg_temp.loaded", "pg_temp.stored", now)
        if dry_run and unread:
            dry_run.notes.append(
                f"{reader.sheet.name}: not compared with {plural(len(unread), 'unit')} in deep archive"
            )
        tables["stored"] = "pg_temp.stored"
    if dry_run and dry_run.is_shared:
        tables = {"earlier": _earlier_rows(connection, keyed)} | tables
    _compare_with_existing(connection, keyed, types, tables)
    counts = _count_changes(connection, subject, on_conflict, is_late)
    if not dry_run:
        _write_rows(connection, keyed, types, on_conflict == "replace" and counts["replaced"] > 0, "stored" in tables)
    elif dry_run.is_shared:
        _remember_dry_run_rows(connection, keyed, list(types), on_conflict)
    rename = sql.SQL("ALTER TABLE IF EXISTS pg_temp.{} RENAME TO {}")
    for name in STAGES:  # free the names for the file's next table
        execute(connection, rename.format(sql.Identifier(name), sql.Identifier(f"{name}_{id(reader)}")))
    return counts | {"rows": rows, "unchanged": rows - counts["inserted"] - counts["skipped"] - counts["replaced"]}


def _stage_typed_rows(
    connection: Connection, reader: TableReader, types: Mapping[str, str], subject: str
) -> int | None:
    """Copy the rows into a typed staging table. Return None if a value is invalid."""
    rows = try_copy_in(
        connection, subject, _create_staging_table(connection, "loaded", types), reader, [LINE, *types], ignore_progress
    )
    if rows is None:
        execute(connection, "ALTER TABLE pg_temp.loaded RENAME TO loaded_in_part")
    return rows


def _create_staging_table(connection: Connection, table: str, types: Mapping[str, str]) -> sql.Identifier:
    fields = sql.SQL(", ").join(sql.SQL("{} {}").format(sql.Identifier(name), sql.SQL(types[name])) for name in types)
    statement = sql.SQL("CREATE TEMP TABLE {} ({} bigint, {}) ON COMMIT DROP")
    execute(connection, statement.format(sql.Identifier(table), sql.Identifier(LINE), fields))
    return sql.Identifier("pg_temp", table)


# -- validation in PostgreSQL -----------------------------------------------------------------------------------


def _refuse_invalid_values(connection: Connection, subject: str, dataset: Dataset, types: Mapping[str, str]) -> None:
    """Reject the file if a value is invalid for its column or would be rounded, or a key column is NULL."""
    conditions = []
    for name, pg_type in types.items():
        checks = {}
        if connection.server_version >= 160000:  # older servers fail at the first bad cast, without a line number
            checks["{c} IS NOT NULL AND NOT pg_input_is_valid({c}, {name})"] = f" is not a valid {pg_type}"
        if pg_type.startswith("numeric("):
            # PostgreSQL silently rounds to the column's scale, which would change the value.
            exact = "{c}::numeric[]" if pg_type.endswith("[]") else "{c}::numeric"
            checks[f"{exact} <> {exact}::{{t}}"] = f" would be rounded to {pg_type}"
        for condition, problem in checks.items():
            when = sql.SQL(condition).format(c=sql.Identifier(name), name=sql.Literal(pg_type), t=sql.SQL(pg_type))
            then = (sql.Literal(f"{name} "), sql.Identifier(name), sql.Literal(problem))
            conditions.append(sql.SQL("WHEN {} THEN {} || quote_literal({}) || {}").format(when, *then))
    conditions += [
        sql.SQL("WHEN {} IS NULL THEN {}").format(sql.Identifier(name), sql.Literal(f"{name} is empty"))
        for name in dict.fromkeys((*dataset.key, dataset.time_column))
    ]
    select = sql.SQL("SELECT {} AS line, CASE {} END AS problem FROM pg_temp.loaded_text")
    _refuse_problem_lines(connection, subject, select.format(sql.Identifier(LINE), sql.SQL(" ").join(conditions)))


def _refuse_problem_lines(connection: Connection, subject: str, select: sql.Composable, remedy: str = "") -> None:
    """Raise SchemaMismatch if `select`, a query for `line` and `problem`, finds any problem."""
    statement = "SELECT line, problem, count(*) OVER () FROM ({}) checked WHERE problem IS NOT NULL ORDER BY 1 LIMIT {}"
    if problems := fetch(connection, sql.SQL(statement).format(select, sql.Literal(PROBLEMS_SHOWN))):
        raise bad_rows_error(subject, [(line, problem) for line, problem, _ in problems], problems[0][2], remedy)


def _cast_staged_rows(connection: Connection, types: Mapping[str, str]) -> None:
    casts = sql.SQL(", ").join(
        sql.SQL("{0}::{1} AS {0}").format(sql.Identifier(name), sql.SQL(pg_type)) for name, pg_type in types.items()
    )
    statement = sql.SQL("CREATE TEMP TABLE loaded ON COMMIT DROP AS SELECT {}, {} FROM pg_temp.loaded_text")
    execute(connection, statement.format(sql.Identifier(LINE), casts))


def _differs_condition(dataset: Dataset, types: Mapping[str, str], alias: str, other_alias: str) -> sql.Composable:
    """Return a SQL condition that is true if two aliased rows differ in any loaded non-key column."""
    conditions = [
        sql.SQL("{0}{2} IS DISTINCT FROM {1}{2}").format(
            sql.Identifier(alias, name),
            sql.Identifier(other_alias, name),
            sql.SQL("::text" if pg_type.removesuffix("[]") in WITHOUT_EQUALITY else ""),
        )
        for name, pg_type in types.items()
        if name not in dataset.key
    ]
    return sql.SQL(" OR ").join(conditions or [sql.SQL("false")])


def _deduplicate_rows(connection: Connection, subject: str, dataset: Dataset, types: Mapping[str, str]) -> str:
    """Remove duplicate rows from the staging table, keeping the first, and return a note about the removed lines.

    Reject the file if two rows have the same key but different values.
    """
    line = sql.Identifier(LINE)
    find_repeats = sql.SQL(
        """CREATE TEMP TABLE repeated ON COMMIT DROP AS SELECT * FROM (
             SELECT {line} AS line, min({line}) OVER (PARTITION BY {key}) AS first FROM pg_temp.loaded) keyed
           WHERE line <> first"""
    )
    if not (count := execute(connection, find_repeats.format(line=line, key=column_list(dataset.key)))):
        return ""
    select = sql.SQL(
        """SELECT r.line, 'same key as line ' || mod(r.first, {2}) || ', with other values' AS problem
           FROM pg_temp.repeated r
           JOIN pg_temp.loaded a ON a.{0} = r.first JOIN pg_temp.loaded b ON b.{0} = r.line WHERE {1}"""
    )
    differs = _differs_condition(dataset, types, "a", "b")
    _refuse_problem_lines(connection, subject, select.format(line, differs, sql.Literal(LINES_MAX)))
    execute(connection, "ALTER TABLE pg_temp.loaded RENAME TO loaded_twice")
    deduplicate = """CREATE TEMP TABLE loaded ON COMMIT DROP AS SELECT * FROM pg_temp.loaded_twice l
              WHERE NOT EXISTS (SELECT FROM pg_temp.repeated r WHERE r.line = l.{})"""
    execute_format(connection, deduplicate, line)
    examples = fetch(connection, "SELECT line, first FROM pg_temp.repeated ORDER BY 1 LIMIT %s", (PROBLEMS_SHOWN,))
    details = abbreviate(
        [f"line {repeat % LINES_MAX} repeats line {first % LINES_MAX}" for repeat, first in examples], count
    )
    return f"equal rows are loaded once: {details}"


# -- the units --------------------------------------------------------------------------------------------------


def _staged_periods(connection: Connection, dataset: Dataset) -> list[datetime]:
    """List the distinct hours or days of the rows in the staging table."""
    period = partitions.period_start(sql.Identifier(dataset.time_column), dataset)
    select = sql.SQL("SELECT DISTINCT {} FROM pg_temp.loaded WHERE {}")
    return [at for (at,) in fetch(connection, select.format(period, partitions.dated_condition(dataset)))]


def make_units(
    stores: Stores, dataset: Dataset, instants: Iterable[datetime], on_partition: Callable[[str], None] = lambda _: None
) -> None:
    """Create the partitions for these timestamps."""
    create_units(stores, dataset, sorted(set(map(read_grid(stores, dataset).unit_at, instants))), on_partition)


def _lock_moved_ranges(stores: Stores, connection: Connection, dataset: Dataset) -> list[Bounds]:
    """Return the time ranges that were moved out of the hot tier, and block more moves until the transaction ends."""
    execute_format(connection, "LOCK TABLE ONLY {} IN ACCESS SHARE MODE", partitions.hot_parent(dataset))
    if dataset.table:
        table_layout_of(connection, dataset).block_seals(connection)
    return list(
        read_grid(
            stores, dataset, partitions.list_partitions(connection, dataset, partitions.sealed_parent(dataset.name))
        ).taken
    )


def has_late_rows(stores: Stores, connection: Connection, dataset: Dataset, hours: Iterable[datetime]) -> bool:
    """Return whether rows from any of these hours have been moved out of the hot tier.

    This takes a lock that blocks further moves until the transaction ends.
    """
    moved_ranges = _lock_moved_ranges(stores, connection, dataset)
    return any(overlaps_any(hour, hour + timedelta(hours=1), moved_ranges) for hour in hours)


# -- into the hot table -----------------------------------------------------------------------------------------


def _omitted_columns(connection: Connection, dataset: Dataset, loaded: Iterable[str]) -> list[str]:
    """List the writable columns that the file lacks."""
    kinds = partitions.generated_kinds(connection, partitions.hot_parent(dataset))
    file_columns = set(loaded)
    return [name for name, kind in kinds.items() if not kind and name not in file_columns]


def _compare_with_existing(
    connection: Connection, dataset: Dataset, types: Mapping[str, str], tables: Mapping[str, str]
) -> None:
    """Record in the temporary table `met` which staged lines have an existing key, and whether their values differ.

    Each line is compared with the first of `tables` that contains its key.
    """
    execute(connection, "CREATE TEMP TABLE met (line bigint, place text, differs boolean) ON COMMIT DROP")
    for place, table in tables.items():
        execute_format(
            connection,
            """INSERT INTO pg_temp.met SELECT l.{0}, {1}, {2} FROM pg_temp.loaded l JOIN {3} h ON {4}
               WHERE NOT EXISTS (SELECT FROM pg_temp.met m WHERE m.line = l.{0})""",
            sql.Identifier(LINE), sql.Literal(place), _differs_condition(dataset, types, "h", "l"), table,
            same_key(dataset, "h", "l"),
        )  # fmt: skip
        execute(connection, "ANALYZE pg_temp.met")


def _count_changes(connection: Connection, subject: str, on_conflict: str, is_late: sql.Composable) -> dict[str, int]:
    """Apply `on_conflict` to the lines that differ from an existing row, and count what is to be written."""
    if on_conflict == "refuse":
        select = """SELECT line, 'conflicts with a row ' || CASE place WHEN 'hot' THEN 'in the hot tier'
                        WHEN 'stored' THEN 'that has left the hot tier'
                        ELSE 'of an earlier file or sheet' END AS problem FROM pg_temp.met WHERE differs"""
        remedy = (
            "Use --on-conflict skip to keep the stored rows and leave these lines out, "
            "or --on-conflict replace to overwrite the stored values"
        )
        _refuse_problem_lines(connection, subject, sql.SQL(select), remedy)
    is_replacing = on_conflict == "replace"
    counts = sql.SQL(
        """SELECT count(*) FILTER (WHERE m.line IS NULL), count(*) FILTER (WHERE m.differs),
                  count(*) FILTER (WHERE {} AND (m.line IS NULL OR m.differs AND {}))
           FROM pg_temp.loaded l LEFT JOIN pg_temp.met m ON m.line = l.{}"""
    )
    [(new, different, late)] = fetch(
        connection, counts.format(is_late, sql.Literal(is_replacing), sql.Identifier(LINE))
    )
    replaced = different if is_replacing else 0
    return {"inserted": new, "replaced": replaced, "skipped": different - replaced, "late": late}


def _write_rows(
    connection: Connection, dataset: Dataset, types: Mapping[str, str], is_replacing: bool, has_stored: bool
) -> None:
    """Insert the new staged rows into the hot table and, if `is_replacing`, overwrite the rows that differ.

    Columns that the file lacks keep their stored values.
    """
    columns = list(types)
    omitted = _omitted_columns(connection, dataset, types)
    sets = [sql.SQL("{0} = l.{0}").format(sql.Identifier(name)) for name in columns if name not in dataset.key]
    parts = {
        "hot": identifier(partitions.hot_parent(dataset)),
        "line": sql.Identifier(LINE),
        "same": same_key(dataset, "h", "l"),
        "sets": sql.SQL(", ").join(sets),
        "columns": column_list(columns),
        "all": column_list(columns + omitted),
        "merged": sql.SQL(", ").join([column_list(columns, "l"), *(sql.Identifier("h", name) for name in omitted)]),
    }
    different = "pg_temp.loaded l JOIN pg_temp.met m ON m.line = l.{line} AND m.differs"
    bypass_guard(connection)
    check_keys_anyway(connection, replaces=False)
    insert = """INSERT INTO {hot} ({columns}) SELECT {columns} FROM pg_temp.loaded l
                WHERE NOT EXISTS (SELECT FROM pg_temp.met m WHERE m.line = l.{line})"""
    _write_hot_table(connection, sql.SQL(insert).format(**parts))
    if is_replacing:
        source = sql.SQL(different + " WHERE {same} AND m.place = 'hot'").format(**parts)
        is_replaced = sql.SQL("EXISTS (SELECT FROM {})").format(source)
        update = sql.SQL("UPDATE {hot} h SET {sets} FROM {source} AND {segments}")
        for segments in prepare_write(connection, partitions.hot_parent(dataset), "h", is_replaced, dataset.key):
            _write_hot_table(connection, update.format(source=source, segments=segments, **parts))
    if is_replacing and has_stored:
        check_keys_anyway(connection, replaces=True)
        insert = "INSERT INTO {hot} ({all}) OVERRIDING SYSTEM VALUE SELECT {merged} FROM "
        insert += different + " JOIN pg_temp.stored h ON {same} WHERE m.place = 'stored'"
        _write_hot_table(connection, sql.SQL(insert).format(**parts))


def _write_hot_table(connection: Connection, statement: sql.Composable) -> None:
    with database_times(connection):
        execute(connection, statement)


def _earlier_rows(connection: Connection, dataset: Dataset) -> str:
    """Return the temporary table with the rows that a dry run would have written so far, from earlier files."""
    if not fetch_value(connection, "SELECT to_regclass('pg_temp.earlier')"):
        create = "CREATE TEMP TABLE earlier AS TABLE {} WITH NO DATA; CREATE UNIQUE INDEX ON pg_temp.earlier ({})"
        execute_format(connection, create, partitions.hot_parent(dataset), column_list(dataset.key))
    return "pg_temp.earlier"


def _remember_dry_run_rows(connection: Connection, dataset: Dataset, columns: Sequence[str], on_conflict: str) -> None:
    execute_format(
        connection,
        """INSERT INTO pg_temp.earlier ({0}) SELECT {1} FROM pg_temp.loaded l LEFT JOIN pg_temp.met m ON m.line = l.{2}
           WHERE m.line IS NULL OR m.differs AND {3} ON CONFLICT ({4}) DO UPDATE SET ({0}) = ROW({5})""",
        column_list(columns), column_list(columns, "l"), sql.Identifier(LINE), sql.Literal(on_conflict == "replace"),
        column_list(dataset.key), column_list(columns, "excluded"),
    )  # fmt: skip
