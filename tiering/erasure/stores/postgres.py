"""Find and delete people's rows in PostgreSQL, and search the planner statistics for their IDs.

Functions that take a connection run in the caller's transaction.

People's IDs must never reach an error message or a log. The driver puts parameters into the statement's text, which the
server logs if the statement fails or is slow. `bind_people` therefore stores the IDs in a setting, with one fast and
safe statement, and the other statements read the IDs from that setting.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.erasure.bookkeeping import has_common_number
from tiering.erasure.plan import DataSubject, KeyedRow, SparedRanges, number_ids
from tiering.erasure.stores.derived import DerivedCopy, list_derived_copies
from tiering.erasure.stores.heaps import ALL_ROWS, HEAP_COLUMNS, BlockRange, Heap, describe_heap
from tiering.model import Column, Dataset, Unit
from tiering.model.subjects import CITEXT, IdType, SubjectColumn, TypedId
from tiering.model.table_time import on_clock, time_axis
from tiering.stores.postgres.connection import (
    Postgres,
    column_list,
    execute,
    fetch,
    fetch_value,
    identifier,
    map_errors,
)
from tiering.stores.postgres.hypertables.compressed_writes import has_compressed_chunks, lift_decompression_limit
from tiering.stores.postgres.late_guard import bypass_guard
from tiering.stores.postgres.partitions import period_start, regclass, relation_exists
from tiering.stores.postgres.rows.transfer import delete_with_children
from tiering.stores.postgres.times import as_timestamptz, unit_condition
from tiering.stores.warm.segments import series_columns

SCHEMAS = ("hot", "warm", "live", "tiering", "tiering_stage", "tier_trash")
IN_SCOPE = """c.oid IN (
    WITH RECURSIVE tree (oid) AS (
        SELECT oid FROM pg_class WHERE relnamespace IN (SELECT oid FROM pg_namespace WHERE nspname = ANY(%s))
        UNION SELECT to_regclass(name)::oid FROM unnest(%s::text[]) AS name
        UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid) TABLE tree)"""
"""A SQL condition that selects the relations `c` that an erasure searches.

These are Tiering's own tables, the application's tiered tables, derived copies such as materialized views, and their
partitions and chunks.
"""
_BATCH_TABLES = f"""SELECT to_jsonb(s) ->> 'compress_relid' FROM _timescaledb_catalog.compression_settings s
                    JOIN pg_class c ON c.oid = s.relid WHERE {IN_SCOPE}"""
"""SQL for the tables that hold TimescaleDB's compressed batches, which also have planner statistics.

Old TimescaleDB versions lack the column `compress_relid`.
"""
MOVE_ORDER = """array_position('{hot,tiering_stage,warm,tier_trash}', n.nspname::text) NULLS FIRST,
                NOT c.relispartition, n.nspname, c.relname"""
"""A SQL sort order that lists tables in the order in which rows move through them, from hot to warm.

A scan in this order still finds a row that is moved during the scan.
"""
NAMES = sql.SQL("(SELECT current_setting('tiering.people')::text[])::text[]")
_TEXTS = sql.SQL("current_setting('tiering.texts')::text[]")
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
    "bytea": "CASE WHEN name ~ '^.x([0-9a-f]{2})*$' THEN decode(substr(name, 3), 'hex') END",
    "text": "name",
    "character varying": "name",
    "character": "name::bpchar",
    "bpchar": "name::bpchar",
    "citext": "name::citext",
}
_TINY_TABLE_BYTES = 64 << 10
"""The size up to which reading a whole table costs no more than an index lookup."""
_POSITIONS_MAX = 10_000
"""The most row positions to cache for one range of blocks. Beyond that, the whole range is read again."""
PARALLEL_VACUUMS = 4
"""The number of tables to vacuum in parallel. Parallelism helps because VACUUM often waits for the disk."""


@dataclass(frozen=True, slots=True)
class PersonTable:
    """A PostgreSQL table that has a column identifying people, and that an erasure must therefore search.

    Attributes:
        subject: The name of the user ID column. An old copy of a table may still use the name from before a rename.
        subject_type: The column's type, or a domain's base type. It is an array type in a compressed table whose
            segments mix several people.
        is_compressed: Whether each row of the table is a compressed segment that holds many original rows.
        has_index: Whether an index begins with the user ID column, and covers all rows that have an ID.
        time_type: The type of the dataset's time column, or an empty string if the table lacks that column.
        is_hot: Whether this is the table that applications write to, or a partition of that table.
    """

    heap: Heap
    column: SubjectColumn
    subject: str
    subject_type: str
    is_compressed: bool
    has_index: bool
    time_type: str
    is_hot: bool

    @property
    def name(self) -> str:
        """The table's qualified name, as `schema.table`."""
        return self.heap.name

    @property
    def has_positions(self) -> bool:
        """Whether `ctid` identifies a row, which it does not in a hypertable or its chunks."""
        return not (self.heap.has_children or self.heap.is_chunk)

    @property
    def needs_scan(self) -> bool:
        """Whether finding the people's rows takes a full table scan, because the table has no usable index.

        This is false for tiny tables and for TimescaleDB tables, which each statement searches directly.
        """
        if not self.has_positions or (self.has_index and _typed_name(self.subject_type)):
            return False
        return self.heap.is_large or self.heap.size_bytes > _TINY_TABLE_BYTES

    @property
    def schema(self) -> str:
        """The schema part of the name."""
        return self.name.split(".", 1)[0]


def person_tables(connection: Connection, column: SubjectColumn, dataset_names: Sequence[str]) -> list[PersonTable]:
    """List a dataset's tables and partitions that have the subject column, whether Tiering's or the application's.

    A table of Tiering's belongs to the dataset in `dataset_names` whose name is the longest prefix of the table's name.
    """
    dataset = column.dataset
    rows = fetch(
        connection,
        f"""SELECT n.nspname, c.relname, a.attname,
                  CASE WHEN t.typtype = 'd' AND t.typcategory <> 'A' THEN format_type(t.typbasetype, t.typtypmod)
                       ELSE format_type(a.atttypid, a.atttypmod) END,
                  EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = 'segment' AND NOT attisdropped)
                  AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = 'unit_begin'),
                  EXISTS (SELECT FROM pg_index JOIN pg_opclass o ON o.oid = indclass[0]
                          JOIN pg_am m ON m.oid = o.opcmethod AND amname IN ('btree', 'hash')
                          WHERE indrelid = c.oid AND indisvalid AND indkey[0] = a.attnum
                            AND indcollation[0] = a.attcollation AND (indpred IS NULL
                             OR pg_get_expr(indpred, indrelid) = '(' || quote_ident(a.attname) || ' IS NOT NULL)')),
                  coalesce((SELECT format_type(atttypid, atttypmod) FROM pg_attribute WHERE attrelid = c.oid
                            AND attname = %(time)s AND NOT attisdropped), ''), is_hot, {HEAP_COLUMNS}
           FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace,
           LATERAL (SELECT coalesce(pg_partition_root(c.oid), c.oid) = to_regclass(%(hot)s)) AS root (is_hot),
           LATERAL (SELECT * FROM pg_attribute WHERE attrelid = c.oid AND NOT attisdropped
                      AND (attname = %(subject)s OR (is_hot IS NOT TRUE AND attname = ANY(%(names)s::name[])))
                    ORDER BY array_position(%(names)s::name[], attname) LIMIT 1) AS a
           JOIN pg_type t ON t.oid = a.atttypid
           WHERE (is_hot OR n.nspname = ANY(%(schemas)s)) AND c.relkind = 'r'
             AND (is_hot OR starts_with(c.relname, %(dataset)s)) ORDER BY {MOVE_ORDER}""",
        {
            "dataset": dataset.name,
            "subject": column.name,
            "names": list(column.trash_names),
            "time": dataset.time_column,
            "schemas": list(SCHEMAS),
            "hot": regclass(dataset.hot_table),
        },
    )
    tables = []
    for schema, table, subject, kind, is_compressed, has_index, time_type, is_hot, *heap_fields in rows:
        if is_hot and dataset.parent:  # these rows are deleted with their parents
            continue
        owners = [name for name in dataset_names if table == name or table.startswith(f"{name}_")]
        is_hypertable = f"{schema}.{table}" == f"warm.{dataset.name}"  # its chunks are listed separately
        if is_hot or (schema != "tiering" and max(owners, key=len, default="") == dataset.name and not is_hypertable):
            heap = Heap(*heap_fields)
            tables.append(PersonTable(heap, column, subject, kind, is_compressed, has_index, time_type, bool(is_hot)))
    return tables


def bind_names(connection: Connection, names: Iterable[str], setting: str = "tiering.people") -> None:
    """Store strings in a transaction-local PostgreSQL setting, so that later statements need not contain them.

    The SQL expression `NAMES` reads the default setting.
    """
    execute(connection, "SELECT FROM set_config(%s, %s::text[]::text, true)", (setting, list(names)))


def bind_people(connection: Connection, column: SubjectColumn, people: Sequence[DataSubject]) -> None:
    """Store the people's IDs in a transaction-local setting.

    Call this before the query functions of this module, with the same people.
    """
    bind_names(connection, number_ids(people, column.space))


def _owners(table: PersonTable, people: Sequence[DataSubject]) -> dict[str, DataSubject]:
    return {text: people[number] for text, number in number_ids(people, table.column.space).items()}


def find_equal_texts(
    connection: Connection, collation: str, names: Sequence[str], texts: Sequence[str]
) -> list[tuple[int, str]]:
    """Ask PostgreSQL which `texts` equal one of the `names` under a collation. Return (name index, text) pairs."""
    bind_names(connection, names)
    bind_names(connection, texts, "tiering.texts")
    # Source: https://www.postgresql.org/docs/current/citext.html, "String Comparison Behavior"
    is_equal = "lower(name) = lower(text)" if collation == CITEXT else f"name = text COLLATE {collation}"
    template = "SELECT n - 1, text FROM unnest({}) WITH ORDINALITY AS names (name, n) JOIN unnest({}) AS text ON {}"
    return fetch(connection, sql.SQL(template).format(NAMES, _TEXTS, sql.SQL(is_equal)))


def native_condition(column: SubjectColumn) -> sql.Composed:
    """Return a SQL condition that matches the people's IDs with the column's own equality operator and collation."""
    value = sql.Identifier(column.name)
    typed_name = _typed_name(column.pg_type)
    return _is_typed_name(value, typed_name) if typed_name else _is_named(column, value)


def erasure_condition(dataset: Dataset, table: PersonTable, people: Sequence[DataSubject]) -> sql.Composed:
    """Return a SQL condition that is true for the rows to erase. It applies to uncompressed rows only."""
    is_named = _is_named(table.column, sql.Identifier(table.subject))
    if not time_axis(dataset).can_read(table.time_type):
        return is_named
    at = _time_or_null(dataset, sql.Identifier(dataset.time_column))
    return sql.SQL("{} AND {}").format(is_named, _covered_condition(dataset, at, people[0]))


def _canonical_text(column: SubjectColumn, value: sql.Composable) -> sql.Composed:
    """Return a SQL expression that converts an ID to normalized text, as `canonical_text` does in Python.

    The cast to text also removes the padding of `character(n)`.
    """
    template = "trim_scale({}::numeric)" if column.id_type is IdType.NUMERIC else "{}"
    return sql.SQL(f'({template}::text COLLATE "C")').format(value)


def _is_named(column: SubjectColumn, value: sql.Composable) -> sql.Composed:
    return _is_among_names(_canonical_text(column, value))


def _is_among_names(text: sql.Composable) -> sql.Composed:
    # IS TRUE prevents a join, so that the names are always put into a hash table.
    return sql.SQL("({} IN (SELECT unnest({}))) IS TRUE").format(text, NAMES)


def _is_typed_name(value: sql.Composable, typed_name: str) -> sql.Composed:
    template = sql.SQL("{} = ANY(ARRAY(SELECT {} FROM unnest({}) AS names (name)))")
    return template.format(value, sql.SQL(typed_name), NAMES)


def _typed_name(subject_type: str) -> str | None:
    return None if subject_type.endswith("[]") else _NAME_BY_TYPE.get(subject_type.partition("(")[0])


def _people_condition(table: PersonTable, scope: sql.Composable) -> sql.Composed:
    """Return a SQL condition for the people's rows within `scope`, or for compressed segments that contain any."""
    value = sql.Identifier(table.subject)
    if table.subject_type.endswith("[]"):
        template = sql.SQL("{} AND EXISTS (SELECT FROM unnest({}) AS elements (element) WHERE {})")
        return template.format(scope, value, _is_named(table.column, sql.SQL("element")))
    conditions = [scope, _is_named(table.column, value)]
    typed_name = _typed_name(table.subject_type)
    if typed_name and not table.needs_scan:
        # Only a comparison in the column's type can use its index.
        conditions.append(_is_typed_name(value, typed_name))
    return sql.SQL(" AND ").join(conditions)


def locate_rows(connection: Connection, table: PersonTable, blocks: BlockRange) -> sql.Composable | None:
    """Find the people's rows in a range of blocks, and return a SQL condition on `ctid` that covers those rows.

    Return None if the blocks contain none of their rows.
    """
    statement = sql.SQL("SELECT ctid FROM {} WHERE {} LIMIT {}").format(
        identifier(table.name), _people_condition(table, blocks.condition), sql.Literal(_POSITIONS_MAX)
    )
    rows = fetch(connection, statement)
    if len(rows) == _POSITIONS_MAX:
        return blocks.condition
    return _position_condition(rows) if rows else None


def _position_condition(rows: Sequence[tuple[str, ...]]) -> sql.Composed:
    positions = ",".join(f'"{row[0]}"' for row in rows)
    return sql.SQL("ctid = ANY({}::tid[])").format(sql.Literal(f"{{{positions}}}"))


def _time_or_null(dataset: Dataset, ts: sql.Composable) -> sql.Composed:
    """Return a SQL expression that converts `ts` to timestamptz, or to NULL if it is outside the supported years."""
    return sql.SQL("(CASE WHEN {0} >= '0001-01-02' AND {0} < '9999-01-01' THEN {0} END)").format(
        as_timestamptz(dataset, ts)
    )


def _covered_condition(dataset: Dataset, at: sql.Composable, person: DataSubject) -> sql.Composable:
    if person.until is None:
        return sql.SQL("true")
    until = sql.Literal(on_clock(dataset, person.until))
    later = sql.Literal(sorted(person.later))
    return sql.SQL("coalesce({0} <= {1} OR {0} = ANY({2}::timestamptz[]), true)").format(at, until, later)


def _expanded_text(table: PersonTable) -> sql.Composed:
    value = sql.SQL("unnest({})" if table.subject_type.endswith("[]") else "{}").format(sql.Identifier(table.subject))
    return _canonical_text(table.column, value)


def _subject_relation(
    dataset: Dataset, table: PersonTable, where: sql.Composable, key: sql.Composable = sql.NULL
) -> sql.Composed:
    """Return a SQL subquery with each row's user ID (`subject`), `key` and timestamp (`at`).

    Compressed segments are expanded into their original rows.
    """
    ts: sql.Composable = sql.Identifier(dataset.time_column)
    if table.time_type.endswith("[]"):
        ts = sql.SQL("unnest({})").format(ts)
    at = (
        _time_or_null(dataset, sql.SQL("ts"))
        if time_axis(dataset).can_read(table.time_type)
        else sql.SQL("NULL::timestamptz")
    )
    template = (
        "(SELECT *, {} AS at FROM (SELECT {} AS subject, {} AS key, {} AS ts FROM {} WHERE {}) AS plain) AS dated"
    )
    return sql.SQL(template).format(
        at, _expanded_text(table), key, ts if table.time_type else sql.SQL("NULL"), identifier(table.name), where
    )


def _peoples_rows(
    dataset: Dataset, table: PersonTable, scope: sql.Composable, key: sql.Composable = sql.NULL
) -> sql.Composed:
    rows = _subject_relation(dataset, table, _people_condition(table, scope), key)
    return sql.SQL("{} WHERE {}").format(rows, _is_among_names(sql.SQL("subject")))


def count_by_day(
    connection: Connection,
    dataset: Dataset,
    table: PersonTable,
    people: Sequence[DataSubject],
    edges: Sequence[datetime],
    scope: sql.Composable = ALL_ROWS,
) -> list[tuple[DataSubject, datetime | None, int]]:
    """Count each person's rows per day or hour, and return (person, period start, count) tuples.

    `edges` are extra boundaries at which a period is split. Rows without a usable timestamp are counted under None.
    """
    statement = sql.SQL(
        """SELECT subject, CASE WHEN at IS NOT NULL THEN {} END, count(*)
           FROM {} AND {} GROUP BY subject, 2"""
    )
    period = period_start(sql.SQL("ts" if time_axis(dataset).can_read(table.time_type) else "NULL"), dataset, edges)
    is_covered = _covered_condition(dataset, sql.SQL("at"), people[0])
    rows = fetch(connection, statement.format(period, _peoples_rows(dataset, table, scope), is_covered))
    owners = _owners(table, people)
    return [(owners[text], instant, count) for text, instant, count in rows]


def times_after(
    connection: Connection,
    dataset: Dataset,
    table: PersonTable,
    people: Sequence[DataSubject],
    until: datetime,
    scope: sql.Composable = ALL_ROWS,
) -> list[tuple[DataSubject, datetime]]:
    """List the times of each person's rows that are dated after `until`."""
    statement = sql.SQL("SELECT DISTINCT subject, at FROM {} AND at > {}").format(
        _peoples_rows(dataset, table, scope), sql.Literal(on_clock(dataset, until))
    )
    owners = _owners(table, people)
    return [(owners[text], at) for text, at in fetch(connection, statement)]


def read_keys(
    connection: Connection, table: PersonTable, keyed: PersonTable, people: Sequence[DataSubject], scope: sql.Composable
) -> list[KeyedRow]:
    """List (person, key, timestamp) for each of the people's rows in a table.

    `keyed` describes the same table as `table`, but its `subject` names the key column.
    """
    rows = _peoples_rows(table.column.dataset, table, scope, _expanded_text(keyed))
    statement = sql.SQL("SELECT subject, key, at FROM {} AND key IS NOT NULL").format(rows)
    owners = _owners(table, people)
    return [(owners[text], key, at) for text, key, at in fetch(connection, statement)]


def list_subjects(
    connection: Connection, dataset: Dataset, table: PersonTable, scope: sql.Composable
) -> list[tuple[TypedId, datetime | None]]:
    """List each user ID in the rows that match `scope`, with the earliest timestamp of that user's rows.

    The timestamp is None if any of the user's rows has no timestamp.
    """
    statement = sql.SQL(
        "SELECT subject, CASE WHEN count(at) = count(*) THEN min(at) END FROM {} WHERE subject IS NOT NULL GROUP BY 1"
    )
    rows = fetch(connection, statement.format(_subject_relation(dataset, table, scope)))
    return [(TypedId(table.column.space, text), at) for text, at in rows]


def count_by_person(
    connection: Connection,
    table: PersonTable,
    relation: sql.Composable,
    where: sql.Composable,
    people: Sequence[DataSubject],
) -> Counter[DataSubject]:
    """Count the rows matching `where` per person. The condition must match only rows of `people`."""
    query = sql.SQL("SELECT {} FROM {} WHERE {}").format(sql.Identifier(table.subject), relation, where)
    return _count_subjects(connection, table, query, people)


def _count_subjects(
    connection: Connection, table: PersonTable, query: sql.Composable, people: Sequence[DataSubject]
) -> Counter[DataSubject]:
    template = sql.SQL("WITH chosen (name) AS ({}) SELECT {}, count(*) FROM chosen GROUP BY 1")
    owners = _owners(table, people)
    counts: Counter[DataSubject] = Counter()
    for text, count in fetch(connection, template.format(query, _canonical_text(table.column, sql.SQL("name")))):
        counts[owners[text]] += count
    return counts


def remove_rows(
    connection: Connection,
    dataset: Dataset,
    table: PersonTable,
    people: Sequence[DataSubject],
    spared_ranges: SparedRanges,
    scope: sql.Composable = ALL_ROWS,
) -> Counter[DataSubject]:
    """Delete the people's rows that match the SQL condition `scope`, and return the number deleted per person.

    Rows in the time ranges `spared_ranges` are kept. In a compressed table, whole segments are deleted. A table that
    Tiering made read-only is locked exclusively, and its write-blocking trigger is disabled within the transaction.
    """
    conditions = [_people_condition(table, scope)]
    if people[0].until and table.time_type.endswith("[]"):
        template = sql.SQL("EXISTS (SELECT FROM unnest({0}) AS dated ({0}) WHERE {1})")
        conditions.append(
            template.format(sql.Identifier(dataset.time_column), erasure_condition(dataset, table, people))
        )
    elif people[0].until:
        conditions.append(erasure_condition(dataset, table, people))
    time = "unit_begin" if table.is_compressed else dataset
    for bounds in spared_ranges:
        conditions.append(sql.SQL("({}) IS NOT TRUE").format(unit_condition(Unit(dataset.name, *bounds), time)))
    counts: Counter[DataSubject] = Counter()
    for where in _split_by_subject(connection, table, sql.SQL(" AND ").join(conditions)):
        counts += _delete_where(connection, dataset, table, people, where)
    return counts


def _split_by_subject(connection: Connection, table: PersonTable, where: sql.Composable) -> Iterator[sql.Composable]:
    """Yield `where` unchanged or, for a compressed hypertable, one narrower condition per person's ID.

    Each condition is valid only until the next is yielded.

    Only a plain equality keeps TimescaleDB from decompressing other people's batches; see compressed_writes.py.
    """
    if not (table.heap.has_children and has_compressed_chunks(connection, table.name)):
        yield where
        return
    lift_decompression_limit(connection)
    subject = sql.Identifier(table.subject)
    query = sql.SQL("SELECT DISTINCT {}::text FROM {} WHERE {}").format(subject, identifier(table.name), where)
    for (text,) in fetch(connection, query):
        execute(connection, "SELECT FROM set_config('tiering.person', %s, true)", (text,))
        template = sql.SQL("{} AND {} = current_setting('tiering.person')::{}")
        yield template.format(where, subject, sql.SQL(table.subject_type))


def _delete_where(
    connection: Connection, dataset: Dataset, table: PersonTable, people: Sequence[DataSubject], where: sql.Composable
) -> Counter[DataSubject]:
    if dataset.children and table.name == dataset.table:
        counts = count_by_person(connection, table, identifier(table.name), where, people)
        delete_with_children(connection, dataset, where)
        return counts
    delete = sql.SQL("DELETE FROM {} WHERE {} RETURNING {}")
    bypass_guard(connection)
    with _unsealed(connection, table):
        return _count_subjects(
            connection, table, delete.format(identifier(table.name), where, sql.Identifier(table.subject)), people
        )


def locate_segments(connection: Connection, table: PersonTable, scope: sql.Composable) -> sql.Composable:
    """Return a SQL condition on `ctid` for the compressed segments within `scope` that contain the people's rows."""
    statement = sql.SQL("SELECT ctid FROM {} WHERE {}").format(identifier(table.name), _people_condition(table, scope))
    return _position_condition(fetch(connection, statement))


def filter_segments(
    connection: Connection,
    dataset: Dataset,
    table: PersonTable,
    columns: Sequence[Column],
    condition: sql.Composable,
    positions: sql.Composable,
) -> sql.Composable:
    """Remove the rows that match `condition` from the compressed segments at `positions`.

    Return a SQL condition on `ctid` that selects the rewritten segments.
    """
    arrays = [column.name for column in columns if column.name not in series_columns(dataset)]
    tested_values = [
        sql.SQL("unnest(p.{0}) AS {0}").format(sql.Identifier(name))
        for name in arrays
        if name in (table.subject, dataset.time_column)
    ]
    # A segment that is older than a column has no array for it, which stands for the column's default.
    filtered_array = sql.SQL(
        """CASE WHEN p.{0} IS NOT NULL THEN ARRAY(
               SELECT value FROM (SELECT unnest(p.{0}) AS value, unnest(mask.flags) AS stays) AS pairs
               WHERE stays) END"""
    )
    update = sql.SQL(
        """UPDATE {table} p SET (row_count, {arrays}) = (
               SELECT cardinality(array_positions(mask.flags, true)), {filtered}
               FROM (SELECT ARRAY(SELECT ({condition}) IS NOT TRUE FROM (SELECT {tested}) AS tested) AS flags
                     OFFSET 0) AS mask)
           WHERE {positions} RETURNING ctid"""
    ).format(
        table=identifier(table.name),
        arrays=column_list(arrays),
        filtered=sql.SQL(", ").join(filtered_array.format(sql.Identifier(name)) for name in arrays),
        condition=condition,
        tested=sql.SQL(", ").join(tested_values),
        positions=positions,
    )
    with _unsealed(connection, table):
        new_positions = _position_condition(fetch(connection, update))
        execute(
            connection,
            sql.SQL("DELETE FROM {} WHERE {} AND row_count = 0").format(identifier(table.name), new_positions),
        )
    return new_positions


@contextmanager
def _unsealed(connection: Connection, table: PersonTable) -> Iterator[None]:
    """Temporarily disable the trigger that makes a table read-only, so that this transaction can write to it.

    After an error, the rollback enables the trigger again.
    """
    if table.heap.is_sealed:
        execute(connection, sql.SQL("LOCK TABLE {} IN ACCESS EXCLUSIVE MODE").format(identifier(table.name)))
        _toggle_fence(connection, table.name, "DISABLE")
    yield
    if table.heap.is_sealed:
        _toggle_fence(connection, table.name, "ENABLE")


def _toggle_fence(connection: Connection, table: str, verb: str) -> None:
    execute(connection, sql.SQL("ALTER TABLE {} {} TRIGGER sealed_rows").format(identifier(table), sql.SQL(verb)))


def vacuum_and_analyze(database: Postgres, tables: Sequence[str], parents: Sequence[str]) -> None:
    """Vacuum the tables from which an erasure deleted rows, and analyze those tables and their parents.

    ANALYZE is needed because the planner's statistics contain values from the rows. Tables outside the hot tier have no
    writers, so VACUUM FULL is used, which leaves no old rows in the pages. A large table is not rewritten, because that
    would lock the table and hold a snapshot throughout.
    """
    with ThreadPoolExecutor(PARALLEL_VACUUMS) as pool:
        shares = [tables[offset::PARALLEL_VACUUMS] for offset in range(PARALLEL_VACUUMS)]
        for _ in pool.map(lambda share: _run_on_tables(database, share, _vacuum_statement), shares):
            pass
    _run_on_tables(database, parents, lambda _: sql.SQL("ANALYZE {}"))


def _vacuum_statement(heap: Heap) -> sql.SQL:
    is_rewritten = heap.name.partition(".")[0] in SCHEMAS[1:] and not heap.is_large
    return sql.SQL("VACUUM (FULL, ANALYZE) {}" if is_rewritten else "VACUUM (ANALYZE) {}")


def _run_on_tables(database: Postgres, tables: Sequence[str], statement: Callable[[Heap], sql.SQL]) -> None:
    """Run a statement outside a transaction on each table that still exists."""
    with closing(database.connect("vacuum")) as connection, map_errors("vacuum", "tables of the person"):
        connection.autocommit = True
        execute(connection, "SET lock_timeout = '5s'")
        for table in tables:
            if heap := describe_heap(connection, table):
                execute(connection, statement(heap).format(identifier(table)))


def clear_statistics(connection: Connection, columns: Sequence[str]) -> None:
    """Clear the statistics of each `schema.table.column`, because ANALYZE keeps the old ones for an empty table.

    If the role may not clear a column's statistics, they remain, and the verification of the erasure reports them.
    """
    for column in columns:
        if find_statistics_remedy(connection, column):
            continue
        if connection.server_version < 180000:
            execute(connection, _delete_statistics_statement(column))
            continue
        for inherited in (False, True):
            arguments = (*column.split(".", 2), inherited)
            execute(connection, "SELECT pg_clear_attribute_stats(%s, %s, %s, %s)", arguments)


def find_statistics_remedy(connection: Connection, column: str) -> str | None:
    """Return instructions for clearing a column's planner statistics by hand, or None if Tiering's role can do it.

    `column` is `schema.table.column`.
    """
    if connection.server_version < 180000:
        may_clear = fetch_value(connection, "SELECT has_table_privilege('pg_catalog.pg_statistic', 'DELETE')")
    else:
        query = """SELECT has_table_privilege(to_regclass(format('%%I.%%I', %s, %s)), 'MAINTAIN')
                          OR pg_has_role('pg_database_owner', 'USAGE')"""
        may_clear = fetch_value(connection, query, column.split(".", 2)[:2])
    if may_clear:
        return None
    statement = _delete_statistics_statement(column).as_string(connection)
    return f"ANALYZE the table as its owner while it has an uncompressed row, or run as a superuser `{statement}`"


def _delete_statistics_statement(column: str) -> sql.Composed:
    schema, table, name = column.split(".", 2)
    return sql.SQL(
        "DELETE FROM pg_statistic USING pg_attribute WHERE (starelid, staattnum) = (attrelid, attnum) "
        "AND attrelid = to_regclass({}) AND attname = {}"
    ).format(sql.Literal(regclass(f"{schema}.{table}")), sql.Literal(name))


def scope_parameters(datasets: Sequence[Dataset], copies: Sequence[DerivedCopy]) -> tuple[list[str], list[str]]:
    """Return the schemas and tables that an erasure searches, as parameters for the SQL condition `IN_SCOPE`."""
    tables = [dataset.table for dataset in datasets if dataset.table]
    tables += [copy.storage for copy in copies if copy.is_readable]
    return list(SCHEMAS), list(map(regclass, tables))


def statistics_mentions(
    connection: Connection,
    datasets: Sequence[Dataset],
    subjects: Collection[SubjectColumn],
    people: Sequence[DataSubject],
) -> dict[str, set[DataSubject]]:
    """Find the columns whose planner statistics contain the people's IDs, and map each column to those people.

    Columns are named `schema.table.column`. A short numeric ID is ignored in a numeric column, such as a quantity,
    unless the column has the name of a user ID column.
    """
    statement = sql.SQL(
        """SELECT schemaname || '.' || tablename || '.' || attname, attname, value,
                  (SELECT typcategory = 'N' FROM pg_attribute a JOIN pg_type t ON t.oid = atttypid
                   JOIN pg_class c ON c.oid = attrelid JOIN pg_namespace n ON n.oid = relnamespace
                   WHERE (nspname, relname, a.attname) = (schemaname, tablename, pg_stats.attname))
           FROM pg_stats, unnest(most_common_vals::text::text[] || histogram_bounds::text::text[]) AS value
           WHERE (schemaname, tablename) IN
               (SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE {})
             AND {}"""
    ).format(sql.SQL(IN_SCOPE), _is_among_names(sql.SQL("value")))
    schemas, tables = scope_parameters(datasets, list_derived_copies(connection, subjects))
    if relation_exists(connection, "_timescaledb_catalog.compression_settings"):
        tables += [name for (name,) in fetch(connection, _BATCH_TABLES, (schemas, tables)) if name]
    owners = {text: person for person in people for text in (*person.text_forms, *person.ids_in(IdType.BYTES))}
    bind_names(connection, owners)
    mentions: dict[str, set[DataSubject]] = {}
    subject_names = {name for subject in subjects for name in (subject.name, *subject.trash_names)}
    for column, name, text, is_numeric in fetch(connection, statement, (schemas, tables)):
        if name in subject_names or not (is_numeric and has_common_number(owners[text])):
            mentions.setdefault(column, set()).add(owners[text])
    return mentions
