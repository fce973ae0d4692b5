"""Find, delete and search for a person's rows in PostgreSQL.

Functions that take a connection run in the caller's transaction. The driver sends parameters as part of a statement's
text, which the server logs if the statement fails or is slow. So the name is sent once, by `bind_person`, in a
statement that does neither, and the others read it from a setting. It is never put into an error message or log line.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.erasure.plan import DataSubject, SparedRanges
from tiering.model import Dataset, Unit
from tiering.model.table_time import is_epoch, on_clock
from tiering.stores.postgres.connection import Postgres, execute, fetch, fetch_one, identifier, map_errors
from tiering.stores.postgres.late_guard import bypass_guard
from tiering.stores.postgres.partitions import period_start, regclass, relation_exists
from tiering.stores.postgres.rows.transfer import delete_with_children
from tiering.stores.postgres.times import as_timestamptz, unit_condition

SCHEMAS = ("hot", "warm", "live", "tiering", "tiering_stage", "tier_trash")
_IN_SCOPE = """(n.nspname = ANY(%s) OR c.oid IN (
    WITH RECURSIVE tree (oid) AS (SELECT to_regclass(name)::oid FROM unnest(%s::text[]) AS name
                                  UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid) TABLE tree))"""
"""The relation `c` in the schema `n` is ours, an owner's tiered table, or one of its partitions or chunks."""
_TEXT_TYPES = ("text", "varchar", "bpchar", "json", "jsonb", "bytea", "name", "uuid", "xml", "citext")
_NAME = sql.SQL("(SELECT current_setting('tiering.person'))")
_PATTERN = sql.SQL("(SELECT current_setting('tiering.person_pattern'))")
# The name as a value of another type, or null if it is none. A failed cast would put the name into the server's log.
_NAME_AS_INTEGER = """
    CASE WHEN name !~ '^-?[0-9]{1,19}$' THEN NULL
         WHEN name::numeric BETWEEN -9223372036854775808 AND 9223372036854775807 THEN name::bigint END"""
_NAME_BY_TYPE = {
    "smallint": _NAME_AS_INTEGER,
    "integer": _NAME_AS_INTEGER,
    "bigint": _NAME_AS_INTEGER,
    "numeric": "CASE WHEN name ~ '^(NaN|-?Infinity|-?[0-9]+([.][0-9]+)?)$' THEN name::numeric END",
    "uuid": "CASE WHEN name ~ '^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$' THEN name::uuid END",
    "character": "name::bpchar",
    "bpchar": "name::bpchar",
    "citext": "name::citext",
}
PARALLEL_VACUUMS = 4
"""Tables vacuumed in parallel, because each VACUUM spends time waiting for the disk."""


@dataclass(frozen=True, slots=True)
class PersonTable:
    """A table that has a subject column.

    Attributes:
        name: `schema.table`.
        subject_type: the column's type, or a domain's base type; an array in a compressed table whose segments mix
            several people.
        is_compressed: its rows are compressed segments.
        is_sealed: it has the trigger that blocks writes.
        time_type: the type of the dataset's time column; empty if the table lacks it.
    """

    name: str
    subject_type: str
    is_compressed: bool
    is_sealed: bool
    time_type: str

    @property
    def schema(self) -> str:
        """The schema part of the name."""
        return self.name.split(".", 1)[0]


def person_tables(connection: Connection, dataset: Dataset, dataset_names: Sequence[str]) -> list[PersonTable]:
    """List a dataset's plain tables and partitions that have the subject column, in our schemas or the owner's.

    A table of ours belongs to the dataset in `dataset_names` whose name is the longest prefix of its own.
    """
    rows = fetch(
        connection,
        """SELECT n.nspname, c.relname,
                  CASE WHEN t.typtype = 'd' AND t.typcategory <> 'A' THEN format_type(t.typbasetype, t.typtypmod)
                       ELSE format_type(a.atttypid, a.atttypmod) END,
                  EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = 'segment' AND NOT attisdropped)
                  AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = 'unit_begin'),
                  EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'sealed_rows'),
                  coalesce((SELECT format_type(atttypid, atttypmod) FROM pg_attribute WHERE attrelid = c.oid
                            AND attname = %(time)s AND NOT attisdropped), ''), is_hot
           FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
           JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname = %(subject)s AND NOT a.attisdropped
           JOIN pg_type t ON t.oid = a.atttypid,
           LATERAL (SELECT coalesce(pg_partition_root(c.oid), c.oid) = to_regclass(%(hot)s)) AS root (is_hot)
           WHERE (is_hot OR n.nspname = ANY(%(schemas)s)) AND c.relkind = 'r' ORDER BY 1, 2""",
        {
            "subject": dataset.subject,
            "time": dataset.time_column,
            "schemas": list(SCHEMAS),
            "hot": regclass(dataset.hot_table),
        },
    )
    tables = []
    for schema, table, kind, is_compressed, is_sealed, time_type, is_hot in rows:
        owners = [name for name in dataset_names if table == name or table.startswith(f"{name}_")]
        is_hypertable = f"{schema}.{table}" == f"warm.{dataset.name}"  # its chunks are listed separately
        if is_hot or (schema != "tiering" and max(owners, key=len, default="") == dataset.name and not is_hypertable):
            tables.append(PersonTable(f"{schema}.{table}", kind, is_compressed, is_sealed, time_type))
    return tables


def bind_person(connection: Connection, person: DataSubject) -> None:
    """Make the person's name known to the transaction. The functions below require it."""
    escaped = "".join(f"\\{ch}" if not (ch.isalnum() or ch == "_" or ord(ch) > 127) else ch for ch in person.name)
    pattern = f'^{escaped}$|"{escaped}"' if person.has_short_name else f"(^|[^A-Za-z0-9_]){escaped}($|[^A-Za-z0-9_])"
    statement = "SELECT set_config('tiering.person', %s, true), set_config('tiering.person_pattern', %s, true)"
    execute(connection, statement, (person.name, pattern))


def erasure_condition(dataset: Dataset, subject_type: str, time_type: str, person: DataSubject) -> sql.Composable:
    """Return the SQL condition that a row, or any row of a compressed segment, is to be erased."""
    is_person, ts = _person_condition(dataset.subject, subject_type), sql.Identifier(dataset.time_column)
    if person.until is None or not _is_time_type(dataset, time_type):
        return is_person
    if time_type.endswith("[]"):
        template = sql.SQL("{} AND EXISTS (SELECT FROM unnest({}) AS dated (at) WHERE {})")
        return template.format(
            is_person, ts, _covered_condition(dataset, _time_or_null(dataset, sql.SQL("dated.at")), person)
        )
    return sql.SQL("{} AND {}").format(is_person, _covered_condition(dataset, _time_or_null(dataset, ts), person))


def _person_condition(column: str, kind: str) -> sql.Composed:
    value = sql.Identifier(column)
    if kind.endswith("[]"):
        return sql.SQL("{} = ANY({}::text[])").format(_NAME, value)
    if kind == "text" or kind.startswith("character varying"):
        return sql.SQL("{} = {}").format(value, _NAME)
    has_same_text = sql.SQL("{}::text = {}").format(value, _NAME)
    typed_name = _NAME_BY_TYPE.get(kind.partition("(")[0])
    if typed_name is None:
        return has_same_text
    # Only a comparison in the column's type can use its index. The text decides, as in the lake: `007` is not 7.
    template = sql.SQL("{} = (SELECT {} FROM current_setting('tiering.person') AS name) AND {}")
    return template.format(value, sql.SQL(typed_name), has_same_text)


def _is_time_type(dataset: Dataset, kind: str) -> bool:
    return bool(kind) if is_epoch(dataset) else kind.startswith(("timestamp", "date"))


def _time_or_null(dataset: Dataset, ts: sql.Composable) -> sql.Composed:
    """Return a time as timestamptz, or null if it is outside the calendar."""
    return sql.SQL("(CASE WHEN {0} >= '0001-01-02' AND {0} < '9999-01-01' THEN {0} END)").format(
        as_timestamptz(dataset, ts)
    )


def _covered_condition(dataset: Dataset, at: sql.Composable, person: DataSubject) -> sql.Composable:
    if person.until is None:
        return sql.SQL("true")
    until, later = sql.Literal(on_clock(dataset, person.until)), sql.Literal(sorted(person.later))
    return sql.SQL("coalesce({0} <= {1} OR {0} = ANY({2}::timestamptz[]), true)").format(at, until, later)


def _subject_relation(dataset: Dataset, table: PersonTable, where: sql.Composable) -> sql.Composed:
    """Return a relation with the `subject` and the time `at` of each row. Compressed segments are expanded."""
    subject: sql.Composable = sql.SQL("{}::text").format(sql.Identifier(dataset.subject))
    if table.subject_type.endswith("[]"):
        subject = sql.SQL("unnest({}[])").format(subject)
    ts: sql.Composable = sql.Identifier(dataset.time_column)
    if table.time_type.endswith("[]"):
        ts = sql.SQL("unnest({})").format(ts)
    at = (
        _time_or_null(dataset, sql.SQL("ts"))
        if _is_time_type(dataset, table.time_type)
        else sql.SQL("NULL::timestamptz")
    )
    template = "(SELECT subject, ts, {} AS at FROM (SELECT {} AS subject, {} AS ts FROM {} WHERE {}) AS plain) AS dated"
    return sql.SQL(template).format(
        at, subject, ts if table.time_type else sql.SQL("NULL"), identifier(table.name), where
    )


def _persons_rows(dataset: Dataset, table: PersonTable) -> sql.Composed:
    rows = _subject_relation(dataset, table, _person_condition(dataset.subject, table.subject_type))
    return sql.SQL("{} WHERE subject = {}" if table.subject_type.endswith("[]") else "{} WHERE true").format(
        rows, _NAME
    )


def count_by_day(
    connection: Connection, dataset: Dataset, table: PersonTable, person: DataSubject, edges: Sequence[datetime]
) -> list[tuple[datetime | None, int]]:
    """Count the person's rows by `period_start`. Rows without a timestamp within the calendar count under None."""
    statement = sql.SQL("SELECT CASE WHEN at IS NOT NULL THEN {} END, count(*) FROM {} AND {} GROUP BY 1")
    period, is_covered = (
        period_start(sql.SQL("ts" if _is_time_type(dataset, table.time_type) else "NULL"), dataset, edges),
        _covered_condition(dataset, sql.SQL("at"), person),
    )
    return fetch(connection, statement.format(period, _persons_rows(dataset, table), is_covered))


def times_after(connection: Connection, dataset: Dataset, table: PersonTable, until: datetime) -> list[datetime]:
    """List the times of the person's rows that are dated after `until`."""
    statement = sql.SQL("SELECT DISTINCT at FROM {} AND at > {}")
    return [
        at
        for (at,) in fetch(
            connection, statement.format(_persons_rows(dataset, table), sql.Literal(on_clock(dataset, until)))
        )
    ]


def list_subjects(connection: Connection, dataset: Dataset, table: PersonTable) -> list[tuple[str, datetime | None]]:
    """List each subject value of a table with the earliest time of its rows; None if one of them has no time."""
    statement = sql.SQL(
        "SELECT subject, CASE WHEN count(at) = count(*) THEN min(at) END FROM {} WHERE subject IS NOT NULL GROUP BY 1"
    )
    return fetch(connection, statement.format(_subject_relation(dataset, table, sql.SQL("true"))))


def remove_rows(
    connection: Connection, dataset: Dataset, table: PersonTable, person: DataSubject, spared_ranges: SparedRanges
) -> int:
    """Delete the person's rows, except in the spared ranges. Return their number.

    A sealed table is locked exclusively, and its write-blocking trigger is disabled within the transaction.
    """
    if table.is_sealed:
        execute(connection, sql.SQL("LOCK TABLE {} IN ACCESS EXCLUSIVE MODE").format(identifier(table.name)))
        _toggle_fence(connection, table.name, "DISABLE")
    time = "unit_begin" if table.is_compressed else dataset
    spare_conditions = [
        sql.SQL("({}) IS NOT TRUE").format(unit_condition(Unit(dataset.name, *bounds), time))
        for bounds in spared_ranges
    ]
    where = sql.SQL(" AND ").join(
        [erasure_condition(dataset, table.subject_type, table.time_type, person), *spare_conditions]
    )
    if dataset.children and table.name == dataset.table:
        return delete_with_children(connection, dataset, where)
    bypass_guard(connection)
    removed_count = execute(connection, sql.SQL("DELETE FROM {} WHERE {}").format(identifier(table.name), where))
    if table.is_sealed:
        _toggle_fence(connection, table.name, "ENABLE")
    return removed_count


def _toggle_fence(connection: Connection, table: str, verb: str) -> None:
    execute(connection, sql.SQL("ALTER TABLE {} {} TRIGGER sealed_rows").format(identifier(table), sql.SQL(verb)))


def vacuum_and_analyze(database: Postgres, tables: Sequence[str], parents: Sequence[str]) -> None:
    """Vacuum the tables that lost rows, and analyze them and their parents, because statistics contain values.

    Outside the hot tier there are no writers, so VACUUM FULL is used, which leaves no old rows in the pages.
    """
    with ThreadPoolExecutor(PARALLEL_VACUUMS) as pool:
        shares = [tables[offset::PARALLEL_VACUUMS] for offset in range(PARALLEL_VACUUMS)]
        for _ in pool.map(lambda share: _run_on_tables(database, share, _vacuum_statement), shares):
            pass
    _run_on_tables(database, parents, lambda _: sql.SQL("ANALYZE {}"))


def _vacuum_statement(table: str) -> sql.SQL:
    return sql.SQL("VACUUM (FULL, ANALYZE) {}" if table.partition(".")[0] in SCHEMAS[1:] else "VACUUM (ANALYZE) {}")


def _run_on_tables(database: Postgres, tables: Sequence[str], statement: Callable[[str], sql.SQL]) -> None:
    """Run a statement outside a transaction on each table that still exists."""
    with closing(database.connect("vacuum")) as connection, map_errors("vacuum", "tables of the person"):
        connection.autocommit = True
        execute(connection, "SET lock_timeout = '5s'")
        for table in tables:
            if relation_exists(connection, table):
                execute(connection, statement(table).format(identifier(table)))


def clear_statistics(connection: Connection, columns: Sequence[str]) -> None:
    """Clear the statistics of each `schema.table.column`, because ANALYZE keeps the old ones for an empty table.

    Before PostgreSQL 18 only a superuser can do this, so the verification reports the remaining statistics.
    """
    function_exists = fetch_one(
        connection, "SELECT EXISTS (SELECT FROM pg_proc WHERE proname = 'pg_clear_attribute_stats')"
    )
    for column in columns if function_exists and function_exists[0] else ():
        for inherited in (False, True):
            arguments = (*column.split(".", 2), inherited)
            execute(connection, "SELECT pg_clear_attribute_stats(%s, %s, %s, %s)", arguments)


def _scope_parameters(datasets: Sequence[Dataset]) -> tuple[list[str], list[str]]:
    """Return the parameters of `_IN_SCOPE`."""
    return list(SCHEMAS), [regclass(dataset.table) for dataset in datasets if dataset.table]


def tables_with_text(connection: Connection, datasets: Sequence[Dataset]) -> list[tuple[str, list[str]]]:
    """List our tables and the datasets' with their columns that can contain a name, including arrays."""
    rows = fetch(
        connection,
        f"""SELECT n.nspname || '.' || c.relname, array_agg(a.attname::text ORDER BY a.attnum)
           FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
           JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
           JOIN pg_type t ON t.oid = a.atttypid LEFT JOIN pg_type e ON e.oid = t.typelem AND t.typcategory = 'A'
           WHERE {_IN_SCOPE} AND c.relkind IN ('r', 'm')
             AND (coalesce(e.typname, t.typname)::text = ANY(%s) OR coalesce(e.typtype, t.typtype) = 'e')
           GROUP BY 1 ORDER BY 1""",
        (*_scope_parameters(datasets), list(_TEXT_TYPES)),
    )
    return [(str(name), list(columns)) for name, columns in rows]


def count_mentions(
    connection: Connection, table: str, columns: Sequence[str], is_short_name: bool
) -> list[tuple[str, int]]:
    """Count the values that mention the person in each column. Columns without any are omitted."""
    types = dict(
        fetch(
            connection,
            """SELECT attname::text, format_type(atttypid, NULL) FROM pg_attribute
               WHERE attrelid = to_regclass(%s) AND attname = ANY(%s)""",
            (regclass(table), list(columns)),
        )
    )
    counts = [
        sql.SQL("count(*) FILTER (WHERE {})").format(_mention_condition(c, types[c], is_short_name)) for c in columns
    ]
    row = fetch_one(connection, sql.SQL("SELECT {} FROM {}").format(sql.SQL(", ").join(counts), identifier(table)))
    return [(column, int(count)) for column, count in zip(columns, row or (), strict=False) if count]


def _mention_condition(column: str, kind: str, is_short_name: bool) -> sql.Composed:
    """Return the SQL condition for a mention. A cheap substring search guards the regular expression."""
    value, text = sql.Identifier(column), _NAME
    if kind.endswith("[]") and is_short_name:
        return sql.SQL("{} = ANY({}::text[])").format(text, value)
    if kind == "bytea":
        if is_short_name:
            return sql.SQL("{} = convert_to({}, 'UTF8')").format(value, text)
        return sql.SQL("position(convert_to({}, 'UTF8') IN {}) > 0").format(text, value)
    return sql.SQL("strpos({v}::text, {t}) > 0 AND {v}::text ~ {p}").format(v=value, t=text, p=_PATTERN)


def statistics_mentions(connection: Connection, datasets: Sequence[Dataset]) -> list[str]:
    """List the columns of those tables whose planner statistics contain the name."""
    statement = sql.SQL(
        """SELECT schemaname || '.' || tablename || '.' || attname FROM pg_stats WHERE (schemaname, tablename) IN
               (SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE {1})
             AND ({0} = ANY(most_common_vals::text::text[]) OR {0} = ANY(histogram_bounds::text::text[]))"""
    )
    return [
        str(row[0])
        for row in fetch(connection, statement.format(_NAME, sql.SQL(_IN_SCOPE)), _scope_parameters(datasets))
    ]
