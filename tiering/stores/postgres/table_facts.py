"""Read a hot table's catalog entries and hash a sample of its rows, so that migrations can be detected.

Functions join the caller's transaction.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Column, Dataset, Kind
from tiering.model.migration import ColumnFacts, SampledRow, TableFacts, TypeFacts
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import fetch, fetch_value, identifier, typed_literal
from tiering.stores.postgres.rows.children import join_ancestors
from tiering.stores.postgres.times import bound_literal

SAMPLE_ROWS = 100
SAMPLE_PAGES = 200
CANDIDATES_MAX = 20_000

# A partitioned table has no file, but whatever rewrites or truncates it does the same to its default partition.
_FILE_NUMBER = """(SELECT max(relfilenode::bigint) FROM pg_class WHERE oid IN (to_regclass(%(table)s),
                     (SELECT partdefid FROM pg_partitioned_table WHERE partrelid = to_regclass(%(table)s))))"""
_TYPE_FACTS = """
    (SELECT coalesce(jsonb_object_agg(e.oid, enumlabel), '{}') FROM pg_enum e
     WHERE enumtypid IN (t.oid, t.typelem, t.typbasetype)),
    ARRAY(SELECT m.attnum FROM pg_type b JOIN pg_attribute m ON m.attrelid = b.typrelid
          WHERE b.oid IN (t.oid, t.typelem, t.typbasetype) AND m.attnum > 0 AND NOT m.attisdropped ORDER BY 1),
    t.typcategory = 'A'"""
_COLUMNS = """pg_attribute a JOIN pg_type t ON t.oid = a.atttypid
              WHERE a.attrelid = to_regclass(%(table)s) AND a.attnum > 0"""


def read_signature(connection: Connection, dataset: Dataset) -> str:
    """Return a text that changes when the hot table is rewritten, or one of its columns or their types is altered."""
    statement = f"""SELECT concat({_FILE_NUMBER}, '-', sum(hashtext(concat(a.attnum, '/', a.xmin, {_TYPE_FACTS}))))
                    FROM {_COLUMNS}"""
    return str(fetch_value(connection, statement, {"table": partitions.regclass(dataset.hot_table)}))


def read_facts(connection: Connection, dataset: Dataset, identity: str, stored: Sequence[Column]) -> TableFacts:
    """Read the definitions of the application table's columns and their types, for detecting migrations later.

    `stored` lists the columns that Tiering has on record, and must include every column of the table.
    """
    table = {"table": partitions.regclass(dataset.hot_table)}
    ids = {c.name: c.field_id for c in stored}
    signature = read_signature(connection, dataset)
    statement = f"""SELECT a.attname, {partitions.COLUMN_TYPE}, concat(a.attnum, '/', a.xmin), a.attnotnull,
                           a.atthasdef OR a.attidentity <> '' OR t.typdefault IS NOT NULL, a.attgenerated <> ''
                    FROM {_COLUMNS}"""
    columns = {ids[row[0]]: ColumnFacts(*row) for row in fetch(connection, statement, table)}
    statement = f"""SELECT field_id, {_TYPE_FACTS}
                    FROM unnest(%s, %s) c (field_id, name) JOIN pg_type t ON t.oid = to_regtype(name)"""
    rows = fetch(connection, statement, ([c.field_id for c in stored], [c.pg_type for c in stored]))
    types = {row[0]: TypeFacts(*row[1:]) for row in rows if row[1] or row[2]}
    return TableFacts(signature, identity, fetch_value(connection, f"SELECT {_FILE_NUMBER}", table), columns, types)


def read_referring_columns(connection: Connection, dataset: Dataset) -> dict[str, bool]:
    """Map each column of the hot table's foreign keys to whether its key is `ON DELETE SET DEFAULT`."""
    statement = """SELECT attname, bool_or(confdeltype = 'd')
                   FROM pg_constraint JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY(conkey)
                   WHERE conrelid = to_regclass(%s) AND contype = 'f' GROUP BY 1"""
    return dict(fetch(connection, statement, (partitions.regclass(dataset.hot_table),)))


def count_written_rows(connection: Connection, dataset: Dataset, sample: Sequence[SampledRow]) -> int:
    """Count the sampled rows that were updated or deleted since. Return 0 if row-level security hides rows."""
    if fetch_value(connection, "SELECT row_security_active(%s)", (partitions.regclass(dataset.hot_table),)):
        return 0
    statement = sql.SQL("SELECT ctid::text, xmin::text FROM {} WHERE ctid = ANY({}::tid[])").format(
        identifier(dataset.hot_table), sql.Literal([row.ctid for row in sample])
    )
    in_place = set(fetch(connection, statement))
    return sum((row.ctid, row.xmin) not in in_place for row in sample)


def _comparable_text(value: sql.Composable, column: Column) -> sql.Composed:
    """Return SQL for a text form of a value that is unchanged by the usual casts between related types."""
    if column.kind in (Kind.TIMESTAMP, Kind.TIMESTAMPTZ, Kind.DATE):
        template = "trim_scale(extract(epoch FROM {})::numeric)::text"
    elif column.kind in (Kind.FLOAT4, Kind.FLOAT8):
        template = "trim_scale({}::float8::numeric)::text"
    elif column.pg_type.partition("(")[0] == "numeric" and not column.pg_type.endswith("[]"):
        template = "trim_scale({})::text"
    elif column.pg_type in ("json", "jsonb"):  # without the escapes and exponents that only json accepts
        # Escapes are matched and kept: a lookbehind would take quadratic time, a minute for a few megabytes.
        template = r"""regexp_replace(regexp_replace({}::text, '\\u(0000|d[0-9a-f]{{3}})', '\\u0001', 'gi'),
                                      '(\\u[0-9a-f]{{4}})|(e[+-]?\d{{4}})\d+', '\1\2', 'gi')::jsonb::text"""
    else:
        template = "{}::text"
    return sql.SQL(f'({template} COLLATE "C")').format(value)


def _short_hash(value: sql.Composable, column: Column) -> sql.Composed:
    return sql.SQL("hashtext({}) & 65535").format(_comparable_text(value, column))


def hash_initial_default(connection: Connection, column: Column) -> int | None:
    """Hash the value that a column has in rows that were moved before the column was added; None for NULL."""
    if column.initial_default is None:
        return None
    value = typed_literal(column.initial_default, column.pg_type)
    return int(fetch_value(connection, sql.SQL("SELECT {}").format(_short_hash(value, column))))


@dataclass(frozen=True, slots=True)
class RowSampler:
    """Takes a sample of a table's rows and hashes their values, so that a later data migration can be detected.

    `uses_time` says whether the table's time column can be compared with a time, to narrow the search.
    """

    connection: Connection
    dataset: Dataset
    columns: Sequence[Column]
    uses_time: bool

    def is_allowed(self) -> bool:
        """Return whether the table can be sampled, which is not the case if row-level security applies to this role.

        With FORCE, row-level security applies even to the table's owner.
        """
        table = partitions.regclass(self.dataset.hot_table)
        return not fetch_value(self.connection, "SELECT row_security_active(%s)", (table,))

    def draw(self, since: datetime | None) -> list[SampledRow]:
        """Return a sample of rows from all over the table, oldest first.

        The sample is empty for a hypertable, whose chunks may be compressed.
        """
        statement = """SELECT sum(greatest(relpages, 1)), bool_or(relkind = 'f') OR
                              count(*) > 1 AND NOT bool_or(relkind = 'p') FROM pg_class WHERE oid IN (
                         SELECT %(table)s::regclass
                         UNION SELECT inhrelid FROM pg_inherits WHERE inhparent = %(table)s::regclass)"""
        [(pages, is_opaque)] = fetch(self.connection, statement, {"table": partitions.regclass(self.dataset.hot_table)})
        if is_opaque:
            return []
        condition = sql.SQL("{} IS NOT NULL").format(self._time)
        if since and self.uses_time:
            condition = sql.SQL("{} >= {}").format(self._time, bound_literal(self.dataset.root, since))
        if pages > SAMPLE_PAGES and not self.dataset.parent:
            rows = self._select(condition, f"TABLESAMPLE SYSTEM ({100 * SAMPLE_PAGES / pages:f}) REPEATABLE (0)")
            if len(rows) > SAMPLE_ROWS / 2:
                return self._without_shared_keys(rows)
        return self._without_shared_keys(self._select(condition))

    def find(self, sample: Sequence[SampledRow], written_min: int = 1) -> list[tuple[SampledRow, SampledRow]]:
        """Pair each sampled row with its current version in the table.

        Rows that have been written since must be searched for by key, which may need a scan. That is done only if there
        are at least `written_min` such rows.
        """
        if not sample:
            return []
        ctids = sql.SQL(" AND {} = ANY({}::tid[])").format(self._own("ctid"), sql.Literal([r.ctid for r in sample]))
        in_place = {(row.key_hash, row.ctid, row.xmin): row for row in self._select(self._matches(sample) + ctids)}
        written = [row for row in sample if (row.key_hash, row.ctid, row.xmin) not in in_place]
        by_key = {}
        if len(written) >= written_min:
            by_key = {row.key_hash: row for row in self._select(self._matches(written))}
        pairs = ((row, in_place.get((row.key_hash, row.ctid, row.xmin)) or by_key.get(row.key_hash)) for row in sample)
        return [(old, new) for old, new in pairs if new]

    def _without_shared_keys(self, rows: list[SampledRow]) -> list[SampledRow]:
        """For an append-only table, drop the sampled rows whose time is shared by another row.

        Such a table has no key, so `find` can identify its rows only by their time.
        """
        if not rows or not self.dataset.append_only:
            return rows
        if self.dataset.parent:
            return []
        statement = sql.SQL("SELECT {} FROM {} WHERE {} GROUP BY 1 HAVING count(*) = 1").format(
            self._key_hash, join_ancestors(self.connection, self.dataset), self._matches(rows)
        )
        unique_hashes = {key_hash for (key_hash,) in fetch(self.connection, statement)}
        return [row for row in rows if row.key_hash in unique_hashes]

    def _own(self, name: str) -> sql.Identifier:
        return sql.Identifier(self.dataset.name, name)

    @property
    def _time(self) -> sql.Identifier:
        return sql.Identifier(self.dataset.root.name, self.dataset.root.time_column)

    @property
    def _key_hash(self) -> sql.Composed:
        key = sorted((c for c in self.columns if c.name in self.dataset.key), key=lambda c: c.field_id)
        texts = sql.SQL(", ").join(_comparable_text(self._own(c.name), c) for c in key)
        return sql.SQL("hashtext(ROW({})::text)").format(texts)

    def _matches(self, rows: Sequence[SampledRow]) -> sql.Composed:
        condition = sql.SQL("{} = ANY({})").format(self._key_hash, sql.Literal([row.key_hash for row in rows]))
        times = sql.SQL(", ").join(map(sql.Literal, {row.time for row in rows}))
        return sql.SQL("{} IN ({}) AND {}").format(self._time, times, condition) if self.uses_time else condition

    def _select(self, condition: sql.Composable, method: str = "") -> list[SampledRow]:
        """Select and hash a sample of the rows that match a condition, omitting rows with duplicate keys."""
        dataset = self.dataset
        alias = sql.Identifier(self.dataset.name)
        source = sql.SQL("{} {} {}").format(identifier(dataset.hot_table), alias, sql.SQL(method))
        statement = sql.SQL(
            """SELECT tiering_time::text, ctid::text, xmin::text, {key}, ARRAY[{hashes}] FROM (
                 SELECT * FROM (SELECT {time} AS tiering_time, {alias}.ctid, {alias}.xmin, {alias}.*
                                FROM {source} WHERE {condition} LIMIT {candidates}) candidates
                 ORDER BY hashtext(ctid::text || tiering_time) LIMIT {rows}) {alias} ORDER BY {alias}.tiering_time, 4"""
        ).format(
            key=self._key_hash,
            hashes=sql.SQL(", ").join(_short_hash(self._own(c.name), c) for c in self.columns),
            time=self._time,
            alias=alias,
            source=join_ancestors(self.connection, dataset) if dataset.parent else source,
            condition=condition,
            candidates=sql.Literal(CANDIDATES_MAX),
            rows=sql.Literal(SAMPLE_ROWS),
        )
        ids = [column.field_id for column in self.columns]
        rows = [
            SampledRow(time, ctid, xmin, key_hash, dict(zip(ids, hashes, strict=True)))
            for time, ctid, xmin, key_hash, hashes in fetch(self.connection, statement)
        ]
        counts = Counter(row.key_hash for row in rows)
        return [row for row in rows if counts[row.key_hash] == 1]
