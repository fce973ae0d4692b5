"""Read the structure of a PostgreSQL database with SQLAlchemy, and sample its tables. The connection is read-only."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import datetime

import sqlalchemy
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.onboarding.plan.candidates import TieringCandidate, TimeColumn, epoch_format, may_be_time
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.connection import Postgres, execute, fetch, fetch_value, identifier, map_errors
from tiering.stores.postgres.rows.catalog import TREE, has_index

SAMPLE_BYTES = 32 << 20

_TABLES = r"""
    WITH RECURSIVE tree (root, id) AS (
        SELECT c.oid, c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE relkind IN ('r', 'p') AND c.oid NOT IN (SELECT inhrelid FROM pg_inherits)
          AND nspname !~ '^(pg_|_timescaledb|(information_schema|warm|live|tiering|tiering_stage|tier_trash)$)'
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
           hypertable_size(format('%I.%I', hypertable_schema, hypertable_name)::regclass)
    FROM timescaledb_information.dimensions JOIN timescaledb_information.hypertables
         USING (hypertable_schema, hypertable_name)
    WHERE dimension_number = 1"""

_VIEWS = f"""{TREE}, readers (id) AS (
        TABLE tree UNION SELECT ev_class FROM readers
        JOIN pg_depend ON (refclassid, refobjid, classid) = ('pg_class'::regclass, id, 'pg_rewrite'::regclass)
        JOIN pg_rewrite w ON w.oid = objid)
    SELECT nspname || '.' || relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE c.oid IN (TABLE readers) AND relkind IN ('v', 'm') AND nspname !~ '^(live$|_timescaledb)' ORDER BY 1"""


@dataclass(frozen=True, slots=True)
class TableKeys:
    """A table's keys.

    Attributes:
        key: the primary key, or else a unique index on NOT NULL columns; empty if it has neither.
        unique: the columns of each unique index, by its name.
        parents: for each foreign key, the table that it refers to and whether a delete there cascades.
    """

    key: list[str]
    unique: dict[str, list[str | None]]
    parents: list[tuple[str, bool]]


class DatabaseReflection:
    """One database. Each statement is a transaction of its own, so no lock is held for long."""

    def __init__(self, connection: Connection, inspector: sqlalchemy.Inspector) -> None:
        self.connection, self._inspector = connection, inspector
        self.tables = {row[0]: TieringCandidate("table", *row) for row in fetch(connection, _TABLES)}
        self._dimensions: dict[str, str] = {}
        self._compressed: set[str] = set()
        has_timescale = partitions.relation_exists(connection, "timescaledb_information.dimensions")
        for name, column, is_compressed, size in fetch(connection, _HYPERTABLES) if has_timescale else ():
            self._dimensions[name] = column
            if is_compressed and name in self.tables:
                self._compressed.add(name)
                self.tables[name].size_bytes = self.tables[name].data_bytes = size

    def read_keys(self, table: str) -> TableKeys:
        """Reflect a table's keys."""
        schema, name = table.split(".", 1)
        with _unwrap_driver_errors():
            primary_key = self._inspector.get_pk_constraint(name, schema)
            indexes = [index for index in self._inspector.get_indexes(name, schema) if index["unique"]]
            foreign_keys = self._inspector.get_foreign_keys(name, schema, postgresql_ignore_search_path=True)
        unique = (
            {str(primary_key["name"]): list[str | None](primary_key["constrained_columns"])}
            if primary_key["name"]
            else {}
        )
        unique |= {str(index["name"]): index["column_names"] for index in indexes}
        keys = (list(filter(None, columns)) for columns in unique.values())
        key = next((key for key in keys if partitions.unique_key_covers(self.connection, table, key)), [])
        parents = [
            (
                f"{foreign_key['referred_schema']}.{foreign_key['referred_table']}",
                foreign_key["options"].get("ondelete") == "CASCADE",
            )
            for foreign_key in foreign_keys
        ]
        return TableKeys(key, unique, parents)

    def partition_column(self, table: str) -> str | None:
        """Return the column by whose ranges a table is divided into partitions or chunks."""
        return self._dimensions.get(table) or partitions.partition_column(self.connection, table)

    def time_columns(self, table: str) -> Iterator[TimeColumn]:
        """Yield the dates and timestamps, and the numbers whose name and values are those of a time."""
        for name, pg_type, is_required in partitions.described_columns(self.connection, table):
            if pg_type == "date" or (pg_type.startswith("timestamp") and pg_type.endswith("zone")):
                is_indexed = has_index(self.connection, table, [name])
                yield TimeColumn(name, needs_zone="without" in pg_type, is_required=is_required, is_indexed=is_indexed)
            elif pg_type in ("integer", "bigint", "double precision") and may_be_time(name):
                sample_query = sql.SQL("SELECT {} FROM {} LIMIT 1000").format(sql.Identifier(name), identifier(table))
                if time_format := epoch_format(
                    [number for (number,) in fetch(self.connection, sample_query) if number]
                ):
                    yield TimeColumn(name, time_format, False, is_required, has_index(self.connection, table, [name]))

    def list_views(self, table: str) -> list[str]:
        """List the views and materialized views that read a table, directly or not."""
        return [name for (name,) in fetch(self.connection, _VIEWS, {"table": partitions.regclass(table)})]

    def count_days(self, dataset: Dataset) -> dict[datetime | None, float]:
        """Estimate the rows per day from a sample of pages. Compressed chunks cannot be sampled, and are read."""
        size_query = f"{TREE} SELECT sum(pg_relation_size(id))::float8 FROM tree"
        size = fetch_value(self.connection, size_query, {"table": partitions.regclass(dataset.table)})
        fraction = 1.0 if dataset.table in self._compressed else SAMPLE_BYTES / max(SAMPLE_BYTES, size)
        sample = sql.SQL("TABLESAMPLE SYSTEM ({}) REPEATABLE (0)" * (fraction < 1)).format(sql.Literal(100 * fraction))
        day = times.period_start(sql.Identifier(dataset.time_column), dataset)
        statement = sql.SQL("SELECT CASE WHEN {} THEN {} END, count(*) FROM {} {} GROUP BY 1")
        rows = fetch(
            self.connection, statement.format(times.dated_condition(dataset), day, identifier(dataset.table), sample)
        )
        return {at: count / fraction for at, count in rows}


@contextmanager
def open_reflection(database: Postgres) -> Iterator[DatabaseReflection]:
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
            yield DatabaseReflection(connection, sqlalchemy.inspect(engine_connection))


@contextmanager
def _unwrap_driver_errors() -> Iterator[None]:
    """Raise the driver's own errors, which `mapped` knows, and ignore SQLAlchemy's warnings about unknown types."""
    try:
        with warnings.catch_warnings(action="ignore", category=sqlalchemy.exc.SAWarning):
            yield
    except sqlalchemy.exc.DBAPIError as exc:
        raise exc.orig or exc from None
