"""Read the structure of a PostgreSQL database with SQLAlchemy, and sample its tables. The connection is read-only."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import sqlalchemy
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset, Kind, TimeFormat
from tiering.model.document_time import MICROS_PER
from tiering.onboarding.plan.candidates import TieringCandidate
from tiering.onboarding.plan.request import DraftRequest
from tiering.onboarding.plan.time_columns import KEY_AXES, TimeColumn, epoch_format, is_placeholder, key_format
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.catalog_sql import TREE
from tiering.stores.postgres.connection import Postgres, execute, fetch, fetch_value, identifier, map_errors
from tiering.stores.postgres.hypertables.chunks import read_extension_schema
from tiering.stores.postgres.rows.children import columns_equal

SAMPLE_BYTES = 32 << 20
SAMPLE_ROWS = 2000
_PLACEHOLDER_NUMBER_MIN = 1e18
"""From this size, a number is no Unix time in any unit, and stands for "never"."""
_INTEGER_TYPES = ("integer", "bigint")
_NUMBER_TYPES = (*_INTEGER_TYPES, "double precision")
_KEY_KINDS = {"uuid": Kind.UUID, "bigint": Kind.INT8} | dict.fromkeys(("text", "character varying"), Kind.TEXT)

_TABLES = r"""
    WITH RECURSIVE tree (root, id) AS (
        SELECT c.oid, c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE relkind IN ('r', 'p') AND c.oid NOT IN (SELECT inhrelid FROM pg_inherits)
          AND nspname !~ '^(pg_|_timescaledb|(information_schema|warm|live|tiering(_cold|_stage)?|tier_trash)$)'
          AND NOT (nspname = 'hot' AND relname ~ '_(sealed|late)$')
          AND c.oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e')
        UNION SELECT root, inhrelid FROM pg_inherits JOIN tree ON inhparent = id)
    SELECT nspname || '.' || r.relname, coalesce(sum(pg_total_relation_size(id)), 0)::bigint,
           coalesce(sum(pg_table_size(id)), 0)::bigint,
           sum(CASE WHEN c.relkind = 'r' THEN greatest(c.reltuples, pg_stat_get_live_tuples(id)) ELSE 0 END)::bigint
    FROM tree JOIN pg_class c ON c.oid = id JOIN pg_class r ON r.oid = root
    JOIN pg_namespace n ON n.oid = r.relnamespace
    GROUP BY 1"""

_HYPERTABLES = """
    SELECT hypertable_schema || '.' || hypertable_name, column_name, compression_enabled,
           {}.hypertable_size(format('%I.%I', hypertable_schema, hypertable_name)::regclass)
    FROM timescaledb_information.dimensions JOIN timescaledb_information.hypertables
         USING (hypertable_schema, hypertable_name)
    WHERE dimension_number = 1"""

_INDEXES = """
    SELECT relname, ARRAY(SELECT attname::text FROM unnest(indkey) WITH ORDINALITY u (number, place)
                          JOIN pg_attribute ON attrelid = indrelid AND attnum = number
                          WHERE place <= indnkeyatts ORDER BY place),
           indisunique, indisvalid AND indpred IS NULL AND indexprs IS NULL
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE indrelid = to_regclass(%s)
    ORDER BY NOT indisprimary, indnkeyatts, relname"""

_VIEWS = f"""{TREE}, readers (id) AS (
        TABLE tree UNION SELECT ev_class FROM readers
        JOIN pg_depend ON (refclassid, refobjid, classid) = ('pg_class'::regclass, id, 'pg_rewrite'::regclass)
        JOIN pg_rewrite w ON w.oid = objid)
    SELECT nspname || '.' || relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE c.oid IN (TABLE readers) AND relkind IN ('v', 'm') AND nspname !~ '^(live$|_timescaledb)' ORDER BY 1"""


@dataclass(frozen=True, slots=True)
class TableIndex:
    """A PostgreSQL index. `is_plain` means that it is valid, and is neither a partial nor an expression index."""

    name: str
    columns: list[str]
    is_unique: bool
    is_plain: bool


@dataclass(frozen=True, slots=True)
class TableReference:
    """A foreign key from a table's `columns` to the columns `referenced` of the table `parent`.

    `is_required` is true if all of `columns` are NOT NULL.
    """

    parent: str
    columns: list[str]
    referenced: list[str]
    on_delete: str
    is_required: bool

    @property
    def is_owning(self) -> bool:
        """Whether a row cannot exist without the row that it refers to."""
        return self.on_delete == "CASCADE" or (self.is_required and not self.on_delete.startswith("SET"))


@dataclass(frozen=True, slots=True)
class TableKeys:
    """A table's keys. `key` is the primary key, or else a unique index on NOT NULL columns, or else empty."""

    key: list[str]
    indexes: list[TableIndex]
    references: list[TableReference]


class DatabaseReflection:
    """Reads the schema of a PostgreSQL database and samples its tables, for `tiering init`.

    Each statement runs in its own transaction, so no lock is held for long.
    """

    def __init__(
        self, server: Postgres, connection: Connection, inspector: sqlalchemy.Inspector, request: DraftRequest
    ) -> None:
        self._request = request
        self.server = server
        self.connection = connection
        self._inspector = inspector
        self.tables = {row[0]: TieringCandidate("table", *row) for row in fetch(connection, _TABLES)}
        self._dimensions: dict[str, str] = {}
        self._time_columns: dict[str, list[TimeColumn]] = {}
        self._compressed: set[str] = set()
        if not partitions.relation_exists(connection, "timescaledb_information.dimensions"):
            return
        statement = sql.SQL(_HYPERTABLES).format(read_extension_schema(connection))
        for name, column, is_compressed, size in fetch(connection, statement):
            self._dimensions[name] = column
            if is_compressed and name in self.tables:
                self._compressed.add(name)
                self.tables[name].size_bytes = self.tables[name].data_bytes = size

    def find_root_table(self, name: str) -> tuple[str, bool] | None:
        """Find the top-level table of which the table `name` is a partition or an inheritance child.

        Return (top-level table, whether `name` is a partition), or None if there is no such table.
        """
        statement = """WITH RECURSIVE ancestors (id, is_partition) AS (
                           SELECT c.oid, relispartition FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                           WHERE %s IN (relname::text, nspname || '.' || relname)
                           UNION SELECT inhparent, is_partition FROM pg_inherits JOIN ancestors ON inhrelid = id)
                       SELECT nspname || '.' || relname, is_partition
                       FROM ancestors JOIN pg_class c ON c.oid = id JOIN pg_namespace n ON n.oid = relnamespace
                       ORDER BY 1"""
        for table, is_partition in fetch(self.connection, statement, (name,)):
            if table in self.tables:
                return table, is_partition
        return None

    def read_keys(self, table: str) -> TableKeys:
        """Read a table's primary key, indexes and foreign keys from the catalog."""
        schema, name = table.split(".", 1)
        with _unwrap_driver_errors():
            foreign_keys = self._inspector.get_foreign_keys(name, schema, postgresql_ignore_search_path=True)
        columns = partitions.described_columns(self.connection, table)
        required_names = {name for name, _, is_required in columns if is_required}
        indexes = [TableIndex(*row) for row in fetch(self.connection, _INDEXES, (partitions.regclass(table),))]
        keys = (index.columns for index in indexes if index.is_unique and index.is_plain)
        references = [
            TableReference(
                f"{foreign_key['referred_schema']}.{foreign_key['referred_table']}",
                foreign_key["constrained_columns"],
                foreign_key["referred_columns"],
                foreign_key["options"].get("ondelete", "NO ACTION"),
                required_names.issuperset(foreign_key["constrained_columns"]),
            )
            for foreign_key in foreign_keys
        ]
        return TableKeys(next(filter(required_names.issuperset, keys), []), indexes, references)

    def natural_key(self, table: str, time_column: str) -> list[str]:
        """Return the columns of a unique index that includes the time column and contains no NULLs.

        Return an empty list if there is no such index. An import would use these columns to recognise a row that
        already exists.
        """
        keys = self.read_keys(table)
        for index in keys.indexes:
            extends_key = keys.key and set(keys.key) < set(index.columns)
            if index.is_unique and index.is_plain and time_column in index.columns and not extends_key:
                statement = sql.SQL("SELECT bool_and(num_nulls({}) = 0) FROM {} t WHERE {} IS NOT NULL").format(
                    sql.SQL(", ").join(map(sql.Identifier, index.columns)),
                    self._sampled_rows(table),
                    sql.Identifier(time_column),
                )
                is_guaranteed = partitions.unique_key_covers(self.connection, table, index.columns)
                if is_guaranteed or fetch_value(self.connection, statement):
                    return index.columns
        return []

    def is_readable(self, table: str) -> bool:
        """Return whether the role may read a table."""
        statement = """SELECT has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
                       FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                       WHERE (nspname, relname) = (%s, %s)"""
        return bool(fetch_value(self.connection, statement, table.split(".", 1)))

    def is_empty(self, table: str) -> bool:
        """Return whether a table has no rows."""
        return not partitions.has_rows(self.connection, table)

    def partition_column(self, table: str) -> str | None:
        """Return the column by which a table or hypertable is range-partitioned, or None if it is not."""
        return self._dimensions.get(table) or partitions.partition_column(self.connection, table)

    def time_columns(self, table: str) -> list[TimeColumn]:
        """Return a table's possible time columns with samples: dates, timestamps, and time-like numbers and keys."""
        if table not in self._time_columns:
            self._time_columns[table] = list(self._sample_time_columns(table))
        return self._time_columns[table]

    def sample_time_pairs(
        self, table: str, *sources: tuple[Sequence[TableReference], TimeColumn]
    ) -> list[tuple[float, float]]:
        """Return a pair of times, in seconds, for each sampled row of a table.

        Each of the two `sources` gives a path of foreign keys to follow, and the time column to read at its end.
        """
        joins = list[sql.Composable]()
        values = list[sql.Composable]()
        for path, time in sources:
            alias = "t"
            for reference in path:
                child_alias = alias
                alias = f"t{len(joins)}"
                condition = columns_equal(child_alias, reference.columns, alias, reference.referenced)
                join = sql.SQL("JOIN {} {} ON {}")
                joins.append(join.format(identifier(reference.parent), sql.Identifier(alias), condition))
            values.append(_sampled_value(sql.Identifier(alias, time.name), time.format is TimeFormat.DATE))
        statement = sql.SQL("SELECT {} FROM {} t {}").format(
            sql.SQL(", ").join(values), self._sampled_rows(table), sql.SQL(" ").join(joins)
        )
        left_format, right_format = (time.format for _, time in sources)
        rows = fetch(self.connection, statement)
        pairs = ((self._read(left, left_format), self._read(right, right_format)) for left, right in rows)
        return [(left, right) for left, right in pairs if left and right]

    def list_views(self, table: str) -> list[str]:
        """List the views and materialized views that read a table, directly or not."""
        return [name for (name,) in fetch(self.connection, _VIEWS, {"table": partitions.regclass(table)})]

    def count_days(self, dataset: Dataset) -> dict[datetime | None, float]:
        """Estimate a table's number of rows per day from a sample of its pages.

        A compressed hypertable cannot be sampled, so its whole time column is read.
        """
        sample, fraction = self._sample_clause(dataset.table)
        day = times.period_start(sql.Identifier(dataset.time_column), dataset)
        statement = sql.SQL("SELECT CASE WHEN {} THEN {} END, count(*) FROM {} {} GROUP BY 1")
        rows = fetch(
            self.connection, statement.format(times.dated_condition(dataset), day, identifier(dataset.table), sample)
        )
        return {at: count / fraction for at, count in rows}

    def _read(self, value: Any, time_format: TimeFormat) -> float | None:
        seconds = _to_seconds(value, time_format)
        return None if seconds and is_placeholder(seconds) else seconds

    def _sample_clause(self, table: str) -> tuple[sql.Composable, float]:
        """Return a TABLESAMPLE clause that reads about `SAMPLE_BYTES` of a table, and the fraction that it samples.

        The clause is empty for a small or compressed table.
        """
        size_query = f"{TREE} SELECT sum(pg_relation_size(id))::float8 FROM tree"
        size = fetch_value(self.connection, size_query, {"table": partitions.regclass(table)})
        if table in self._compressed or size <= SAMPLE_BYTES:
            return sql.SQL(""), 1.0
        fraction = SAMPLE_BYTES / size
        return sql.SQL("TABLESAMPLE SYSTEM ({}) REPEATABLE (0)").format(sql.Literal(100 * fraction)), fraction

    def _sampled_rows(self, table: str) -> sql.Composable:
        """Return a SQL subquery that selects a repeatable sample of `SAMPLE_ROWS` rows from a table.

        The rows are shuffled by `ctid`, except in a compressed hypertable, whose rows have none.
        """
        order = sql.SQL("" if table in self._compressed else "ORDER BY hashtid(ctid)")
        sample, _ = self._sample_clause(table)
        subquery = sql.SQL("(SELECT * FROM {} {} {} LIMIT {})")
        return subquery.format(identifier(table), sample, order, sql.Literal(SAMPLE_ROWS))

    def _sample_time_columns(self, table: str) -> Iterator[TimeColumn]:
        keys = self.read_keys(table)
        foreign_names = {name for reference in keys.references for name in reference.columns}
        columns = []
        key_kinds = {}
        for name, pg_type, is_required in partitions.described_columns(self.connection, table):
            # A foreign key, or a part of a key such as the tenant, has the time of another row.
            is_own_key = keys.key == [name] and name not in foreign_names
            is_stated = name in self._request.time_names.values()
            if (is_own_key or is_stated) and (kind := _KEY_KINDS.get(pg_type.partition("(")[0])):
                key_kinds[name] = kind
            if name in key_kinds or pg_type in _NUMBER_TYPES or _is_calendar_type(pg_type):
                columns.append((name, pg_type, is_required))
        serial_names = [name for name, pg_type, _ in columns if keys.key == [name] and pg_type in _INTEGER_TYPES]
        values = (_sampled_value(sql.Identifier(name), _is_calendar_type(pg_type)) for name, pg_type, _ in columns)
        statement = sql.SQL("SELECT {} FROM {} t").format(sql.SQL(", ").join(values), self._sampled_rows(table))
        if serial_names:
            statement += sql.SQL(" ORDER BY t.{}").format(sql.Identifier(*serial_names))
        rows = fetch(self.connection, statement) if columns else []
        for position, (name, pg_type, is_required) in enumerate(columns):
            sample = [row[position] for row in rows]
            time_format = TimeFormat.DATE if _is_calendar_type(pg_type) else epoch_format(sample)
            if not time_format and pg_type in _NUMBER_TYPES:
                time_format = epoch_format(value for value in sample if value and 0 < value < _PLACEHOLDER_NUMBER_MIN)
            if not time_format and name in key_kinds:
                time_format = key_format(key_kinds[name], sample)
            if not time_format:
                continue
            indexes = [index for index in keys.indexes if name in index.columns]
            yield TimeColumn(
                name,
                [self._read(value, time_format) for value in sample],
                time_format,
                needs_zone="without" in pg_type,
                is_required=is_required,
                is_indexed=time_format.is_key or (bool(indexes) and name not in (*serial_names, *foreign_names)),
                is_identifying=not time_format.is_key and any(index.is_unique for index in indexes),
                has_serial_key=bool(serial_names),
            )


def _is_calendar_type(pg_type: str) -> bool:
    return pg_type == "date" or (pg_type.startswith("timestamp") and pg_type.endswith("zone"))


def _sampled_value(column: sql.Identifier, is_calendar: bool) -> sql.Composable:
    # Unlike date_part(), this accepts a date beyond the range of timestamps.
    return sql.SQL("extract(epoch FROM {})::float8").format(column) if is_calendar else column


def _to_seconds(value: Any, time_format: TimeFormat) -> float | None:
    """Convert a sampled value to Unix seconds. Return None for 0 or infinity, which applications use for no time."""
    if time_format.is_key:
        at = KEY_AXES[time_format].time_of(value)
        return at.timestamp() if at else None
    if not value or not math.isfinite(value):
        return None
    return float(value * MICROS_PER.get(time_format, 1e6) / 1e6)


@contextmanager
def open_reflection(database: Postgres, request: DraftRequest) -> Iterator[DatabaseReflection]:
    """Connect to a database for `tiering init`."""
    with (
        closing(database.connect("inspect")) as connection,
        map_errors("inspect", database.name),
        _unwrap_driver_errors(),
    ):
        connection.autocommit = True
        execute(connection, "SET default_transaction_read_only = on; SET lock_timeout = '10s'")
        engine = sqlalchemy.create_engine(
            "postgresql+psycopg2://", creator=lambda: connection, poolclass=sqlalchemy.StaticPool
        )
        with engine.connect() as engine_connection:
            # Otherwise SQLAlchemy reports a referenced table of the default schema in the referring table's schema.
            engine.dialect.default_schema_name = None
            yield DatabaseReflection(database, connection, sqlalchemy.inspect(engine_connection), request)


@contextmanager
def _unwrap_driver_errors() -> Iterator[None]:
    """Re-raise SQLAlchemy's errors as driver errors, for `map_errors`, and ignore its warnings about types."""
    try:
        with warnings.catch_warnings(action="ignore", category=sqlalchemy.exc.SAWarning):
            yield
    except sqlalchemy.exc.DBAPIError as exc:
        raise exc.orig or exc from None
