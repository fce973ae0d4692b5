"""Two reporting workloads with rows in every tier, and a twin database that is never tiered.

    with ReportingInstallation.open(fresh_settings, tmp_path, DASHBOARD) as site:
        comparison = site.compare(DASHBOARD.queries(), site.sql)

The tables are in `public` in both databases. TPC-H's rows and queries come from `duckdb-extension-tpch`.
Events are cold before 2025-10 and hot from 2026-04; orders and their items are cold before 1995 and hot from 1998.
"""

from __future__ import annotations

import math
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path

import duckdb
import psycopg2

from tests.support.setups.installation import Installation
from tiering.errors import TieringError
from tiering.query.stores.duck import OFFLINE_CONFIG

HERE = Path(__file__).parent
TPCH_SCALE = 0.01
"""15,000 orders with 60,000 items. At half of this, queries 20 and 21 have no rows."""

TPCH_KEYS = """
ALTER TABLE orders ADD PRIMARY KEY (o_orderkey), ALTER o_orderdate SET NOT NULL;
ALTER TABLE lineitem ADD PRIMARY KEY (l_orderkey, l_linenumber), ADD FOREIGN KEY (l_orderkey) REFERENCES orders;
CREATE INDEX ON orders (o_orderdate);
CREATE INDEX ON lineitem (l_partkey);
CREATE INDEX ON partsupp (ps_partkey);
"""
CLASSES = """
sales: {hot_to_warm: 6mo, compression: 1y, warm_to_cold: 3y, retention: 90y}
clicks: {hot_to_warm: 1mo, compression: 4mo, warm_to_cold: 6mo, retention: 90y}
sweep: {undo_window: 1d, grace: 1d}
"""


@dataclass(frozen=True)
class Workload:
    """Tables, the policy's keys for those that are tiered (parents first), and queries by name."""

    datasets: dict[str, str]
    create_tables: Callable
    queries: Callable


@dataclass
class Comparison:
    """The queries by outcome. `failed` has the error, and `different` the reader's rows and the twin's."""

    equal: list = field(default_factory=list)
    failed: dict = field(default_factory=dict)
    different: dict = field(default_factory=dict)

    def __str__(self):
        return f"{len(self.equal)} equal; failed: {self.failed}; different: {list(self.different)}"


class ReportingInstallation(Installation):
    @classmethod
    @contextmanager
    def open(cls, settings, directory, *workloads, dataset_keys="", is_moved=True):
        """Create and tier the workloads' tables. Each dataset also gets `dataset_keys`, such as `cold_rows: error`."""
        site = cls.configured(settings, directory)
        site.datasets = {name: keys for workload in workloads for name, keys in workload.datasets.items()}
        site.set_dataset_keys(dataset_keys)
        with closing(psycopg2.connect(site.setting("hot_pg_url"))) as connection, connection:
            database = connection.info.dbname
            for workload in workloads:
                workload.create_tables(connection.cursor(), site.directory)
            connection.cursor().execute("ANALYZE")
        site.twin_database = f"{database}_twin"
        site.sql(f"CREATE DATABASE {site.twin_database} TEMPLATE {database}")
        try:
            site.ok("install")
            if is_moved:
                site.move_all()
            yield site
        finally:
            site.sql(f"DROP DATABASE {site.twin_database} WITH (FORCE)")

    def set_dataset_keys(self, dataset_keys):
        """Write the policy with more keys in each dataset."""
        lines = []
        for name, keys in self.datasets.items():
            more_keys = "" if "parent:" in keys else dataset_keys  # a child inherits them
            lines.append(f"  {name}: {{table: public.{name}, {keys}, {more_keys}}}\n")
        (self.directory / "deployments" / "policies.yaml").write_text(f"{CLASSES}datasets:\n{''.join(lines)}")

    def move_all(self):
        for name in self.datasets:
            self.move(name, "hot-to-warm", "warm-to-cold", "compress")

    def twin(self, statement):
        """Like `sql`, in the twin."""
        with closing(psycopg2.connect(self.setting("hot_pg_url"), dbname=self.twin_database)) as connection:
            connection.autocommit = True
            with connection.cursor() as cursor:
                cursor.execute(f"SET TimeZone = UTC; {statement}")
                return cursor.fetchall() if cursor.description is not None else []

    def both(self, statement):
        self.sql(statement)
        self.twin(statement)

    def compare(self, queries, read):
        """Compare the rows of `read(statement)` with the twin's, in order. `read` raises if it has no answer."""
        comparison = Comparison()
        for name, statement in queries.items():
            expected = self.twin(statement)
            try:
                rows = list(read(statement))
            except (psycopg2.Error, TieringError) as error:
                comparison.failed[name] = str(error)
                continue
            if is_same_value(rows, expected):
                comparison.equal.append(name)
            else:
                comparison.different[name] = (rows, expected)
        return comparison


def is_same_value(value, expected):
    """Compare values or rows. A float may differ in its last digits, which depend on the order of a sum."""
    pair = (value, expected)
    if all(isinstance(side, list | tuple) for side in pair):
        return len(value) == len(expected) and all(map(is_same_value, value, expected, strict=False))
    if float in map(type, pair) and all(isinstance(side, int | float | Decimal) for side in pair):
        return math.isclose(value, expected, rel_tol=1e-12)
    return value == expected


@contextmanager
def open_tpch(scale):
    """Open a DuckDB database with TPC-H's tables, and with its queries in `benchmark.queries`."""
    with tempfile.TemporaryDirectory() as directory:
        file = f"{directory}/tpch.duckdb"
        environment = os.environ | {"PYTHONPATH": str(HERE.parents[3])}
        subprocess.run([sys.executable, HERE / "generate_tpch.py", file, str(scale)], env=environment, check=True)
        with duckdb.connect(file, read_only=True, config={**OFFLINE_CONFIG, "threads": 1}) as engine:
            engine.execute("SET enable_progress_bar = false")
            yield engine


def create_tpch(cursor, directory, scale=TPCH_SCALE):
    with open_tpch(scale) as engine:
        tables = engine.execute("SELECT table_name, sql FROM duckdb_tables() WHERE schema_name = 'main'").fetchall()
        for table, definition in tables:
            file = directory / f"{table}.csv"
            engine.table(table).write_csv(str(file), header=False)
            cursor.execute(definition)
            with file.open("rb") as rows:
                cursor.copy_expert(f"COPY {table} FROM STDIN (FORMAT csv)", rows)
            file.unlink()
    cursor.execute(TPCH_KEYS)


def _tpch_queries():
    with open_tpch(0) as engine:
        return {f"q{number}": text for number, text in engine.execute("FROM benchmark.queries").fetchall()}


def _create_events(cursor, directory):
    cursor.execute("SET TimeZone = UTC;" + (HERE / "events.sql").read_text())


def _dashboard_queries():
    return dict(re.findall(r"^-- (\w+)\n(.+)", (HERE / "dashboard.sql").read_text(), re.MULTILINE))


TPCH = Workload(
    {
        "orders": "class: sales, time_column: o_orderdate, key: [o_orderkey], unit: 1y",
        "lineitem": "parent: orders, key: [l_orderkey, l_linenumber]",
    },
    create_tpch,
    _tpch_queries,
)
DASHBOARD = Workload(
    {"events": "class: clicks, time_column: created_at, key: [id], unit: 3mo"}, _create_events, _dashboard_queries
)
