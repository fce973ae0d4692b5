"""Search the text columns of PostgreSQL tables for the IDs of erased people, to verify an erasure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.erasure.bookkeeping import AUDIT_DETAILS, COLUMNS_WITH_NUMBERS, has_common_number
from tiering.erasure.plan import SHORT_NAME_BYTES_MAX, DataSubject
from tiering.erasure.stores.derived import DerivedCopy, list_derived_copies
from tiering.erasure.stores.heaps import HEAP_COLUMNS, BlockRange, Heap
from tiering.erasure.stores.mentions import MatchRule, MentionFinder
from tiering.erasure.stores.postgres import (
    IN_SCOPE,
    MOVE_ORDER,
    NAMES,
    bind_names,
    person_tables,
    scope_parameters,
)
from tiering.model import Column, Dataset, Kind
from tiering.model.subjects import SubjectColumn
from tiering.stores.postgres.connection import fetch, identifier
from tiering.stores.postgres.copy.read import read_batches
from tiering.stores.postgres.saved_files import BYTES_COLUMN

FILTERED_NAMES_MAX = 8
"""The most ID spellings for which PostgreSQL filters the rows. With more, fetching all text is cheaper.

The reason is that the server makes one pass over each value for each spelling.
"""

_TEXT_TYPES = ("text", "varchar", "bpchar", "json", "jsonb", "bytea", "name", "uuid", "xml", "citext")
_UUID_PART = re.compile(b"[0-9a-f-]{8,36}")


@dataclass(frozen=True, slots=True)
class TracedColumn:
    """A column to search for people's IDs. If `member` is set, only that key of the column's JSON is searched."""

    name: str
    is_array: bool
    is_binary: bool
    rule: MatchRule
    member: str = ""


@dataclass(frozen=True, slots=True)
class TracedTable:
    """A table and its columns to search for people's IDs. `subject` names its user ID column, or is empty."""

    heap: Heap
    columns: Sequence[TracedColumn]
    subject: str
    derived_copy: DerivedCopy | None = None


def list_traced_tables(
    connection: Connection,
    datasets: Sequence[Dataset],
    subject_columns: Collection[SubjectColumn],
    finder: MentionFinder,
) -> list[TracedTable]:
    """List the PostgreSQL tables to search for the people's IDs, with the columns that could contain an ID.

    The list covers Tiering's own tables, the datasets' tables, and the materialized views built on the datasets.
    """
    subjects: dict[str, str] = {}
    dataset_names = [dataset.name for dataset in datasets]
    for column in subject_columns:
        subjects |= {table.name: table.subject for table in person_tables(connection, column, dataset_names)}
    copies = list_derived_copies(connection, subject_columns)
    copies_by_table: dict[str, DerivedCopy] = {}
    for copy in copies:
        copies_by_table |= dict.fromkeys([copy.storage, *copy.chunks], copy)
    subject_names = {name for column in subject_columns for name in (column.name, *column.trash_names)}
    statement = f"""
        SELECT (SELECT json_agg(json_build_array(attname, t.typcategory = 'A', base.typname,
                                ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = base.oid)) ORDER BY attnum)
                FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
                LEFT JOIN pg_type e ON e.oid = t.typelem AND t.typcategory = 'A'
                JOIN pg_type base
                  ON base.oid = coalesce(nullif(e.typbasetype, 0), e.oid, nullif(t.typbasetype, 0), t.oid)
                WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped), {HEAP_COLUMNS}
        FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE {IN_SCOPE} AND c.relkind IN ('r', 'm') ORDER BY {MOVE_ORDER}"""
    text_types = set(_TEXT_TYPES)
    if not any(map(_UUID_PART.fullmatch, finder.forms)):
        text_types.remove("uuid")
    tables = []
    for attributes, *heap_fields in fetch(connection, statement, scope_parameters(datasets, copies)):
        # Compressed bytes match short IDs by chance, so a saved file is searched as Parquet instead.
        if any(name == BYTES_COLUMN for name, *_ in attributes or ()):
            continue
        heap = Heap(*heap_fields)
        subject = subjects.get(heap.name, "")
        derived_copy = copies_by_table.get(heap.name)
        id_columns = subject_names if derived_copy else {subject}
        columns = []
        for name, is_array, type_name, labels in attributes or ():
            if type_name == "bytea":
                columns.append(TracedColumn(name, is_array, True, MatchRule.SUBSTRING))
            elif type_name in text_types or finder.has_any_name(" ".join(labels).encode()):
                columns.append(TracedColumn(name, is_array, False, MatchRule.WORD))
            if name in id_columns and (type_name == "bytea" or not (type_name in _TEXT_TYPES or labels)):
                columns.append(TracedColumn(name, is_array, False, MatchRule.VALUE))
            if f"{heap.name}.{name}" == AUDIT_DETAILS and any(map(has_common_number, finder.people)):
                columns.append(TracedColumn(name, False, False, MatchRule.WORD, "reason"))
        if columns:
            tables.append(TracedTable(heap, columns, subject, derived_copy))
    return tables


def count_mentions(
    connection: Connection, table: TracedTable, blocks: BlockRange, finder: MentionFinder
) -> Counter[tuple[DataSubject, str]]:
    """Count the values that contain each person's ID in a range of a table's blocks, per person and column."""
    aliases = {f"c{number}": column for number, column in enumerate(table.columns)}
    values = [sql.SQL("{} AS {}").format(_text_of(column), sql.Identifier(alias)) for alias, column in aliases.items()]
    # OFFSET keeps the planner from converting a value to text again for each condition.
    relation = sql.SQL("(SELECT {} FROM {} {} WHERE {} OFFSET 0) AS texts").format(
        sql.SQL(", ").join(values),
        sql.SQL("ONLY" if table.heap.has_children else ""),
        identifier(table.heap.name),
        blocks.condition,
    )
    where = None
    if len(finder.forms) <= FILTERED_NAMES_MAX:
        bind_names(connection, (form.hex() for form in finder.forms))
        where = sql.SQL(" OR ").join(_may_mention(alias, column, finder) for alias, column in aliases.items())
    wire_columns = [Column(alias, "bytea", Kind.BYTES) for alias in aliases]
    counts: Counter[tuple[DataSubject, str]] = Counter()
    for batch in read_batches(connection, relation, wire_columns, where=where, subject=table.heap.name):
        for alias, column in aliases.items():
            for person, count in finder.count_values(batch.column(alias), column.rule).items():
                if _is_trace(person, table, column):
                    counts[person, column.name] += count
    return counts


def _is_trace(person: DataSubject, table: TracedTable, column: TracedColumn) -> bool:
    """Return whether a match of the person's ID in this column is real personal data, and not a coincidence.

    In Tiering's bookkeeping columns, a short numeric ID counts only in a JSON member that users write. Any other ID
    counts anywhere in the value.
    """
    if column.member:
        return has_common_number(person)
    return not (f"{table.heap.name}.{column.name}" in COLUMNS_WITH_NUMBERS and has_common_number(person))


def _text_of(column: TracedColumn) -> sql.Composed:
    """Return a SQL expression that converts a column to searchable text or bytes.

    Array elements are joined with double quotes around each, and are not escaped.
    """
    if column.member:
        return sql.SQL('({} ->> {}) COLLATE "C"').format(sql.Identifier(column.name), sql.Literal(column.member))
    if column.is_binary and column.is_array:
        template = """(SELECT '"' || string_agg(element, '"') || '"' FROM unnest({}) AS elements (element))"""
    elif column.is_binary:
        template = "{}"
    elif column.is_array:
        template = """('"' || array_to_string({}, '"') || '"') COLLATE "C" """
    else:
        template = '{}::text COLLATE "C"'
    return sql.SQL(template).format(sql.Identifier(column.name))


def _may_mention(alias: str, column: TracedColumn, finder: MentionFinder) -> sql.Composed:
    """Return a cheap SQL prefilter that is true for at least every value containing one of the IDs."""
    value: sql.Composable = sql.Identifier(alias)
    if finder.ignores_case and column.is_binary:
        return sql.SQL("{} IS NOT NULL").format(value)
    if finder.ignores_case:
        value = sql.SQL("lower({})").format(value)
    conditions = []
    for number, form in enumerate(finder.forms, 1):
        name = sql.SQL("decode(({})[{}], 'hex')").format(NAMES, sql.Literal(number))
        if not column.is_binary:
            if form in finder.binary_forms:
                continue
            name = sql.SQL("""convert_from({}, 'UTF8') COLLATE "C" """).format(name)
        template = "position((SELECT {name}) IN {value}) > 0"
        if len(form) <= SHORT_NAME_BYTES_MAX:
            template = """{value} = (SELECT {name}) OR position((SELECT '"' || {name} || '"') IN {value}) > 0"""
        conditions.append(sql.SQL(template).format(name=name, value=value))
    return sql.SQL(" OR ").join(conditions)
