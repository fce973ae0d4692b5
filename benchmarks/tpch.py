"""TPC-H's 22 queries on the three engines of `tiering query`, beside an untiered twin and plain DuckDB.

The rows and queries come from `duckdb-extension-tpch`. Five of the seven years of orders and their items are cold.
"""

from __future__ import annotations

import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from statistics import median

import duckdb
import psycopg2
import pyarrow as pa

from benchmarks.ground import BenchmarkContext
from benchmarks.growth.cost import cost
from benchmarks.rows import Group, Row, at_most, lower
from tests.support.setups.reporting import TPCH, ReportingInstallation, create_tpch, is_same_value, open_tpch
from tiering.context import open_current_stores
from tiering.model.choices import QueryEngine
from tiering.query import run_query
from tiering.query.api import THREADS, query
from tiering.query.postgres import api as postgres_engine
from tiering.query.postgres.loading import QueryOptions
from tiering.query.stores.duck import OFFLINE_CONFIG
from tiering.stores.opening import Stores
from tiering.stores.postgres.time_settings import fetch_database_times

DIFFERENT, DEFAULT, BESIDE_DUCKDB, POSTGRES = (
    f"tpch.{name}" for name in ("different_answers", "default_cpu_s", "beside_duckdb_cpu_s", "postgres_cpu_s")
)
AUTO, AUTO_SLOWER, AUTO_EVERYDAY, AUTO_PEAK = (
    f"tpch.auto_{name}" for name in ("cpu_s", "slower_queries", "slower_everyday_queries", "peak_mb")
)
NAMES = (DIFFERENT, DEFAULT, BESIDE_DUCKDB, POSTGRES, AUTO, AUTO_SLOWER, AUTO_EVERYDAY, AUTO_PEAK)
EVERYDAY = {
    "count by month": "SELECT date_trunc('month', l_shipdate::timestamp), count(*) FROM lineitem GROUP BY 1 ORDER BY 1",
    "lookup by key": "SELECT o_custkey, o_totalprice FROM orders WHERE o_orderkey = 4711",
}
NOISE_RATIO = 1.15
NOISE_SECONDS = 0.03
"""The servers' CPU time is counted in ticks of 10 ms, for each process."""
PEAK_OF_COMMAND = """
import atexit, sys
from pathlib import Path
from tiering.cli.main import main
atexit.register(lambda: print(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]))
main()"""
OTHER_KEYS = """
    ALTER TABLE customer ADD PRIMARY KEY (c_custkey); ALTER TABLE part ADD PRIMARY KEY (p_partkey);
    ALTER TABLE supplier ADD PRIMARY KEY (s_suppkey); ALTER TABLE partsupp ADD PRIMARY KEY (ps_partkey, ps_suppkey);
    CREATE INDEX ON orders (o_custkey)"""

Reader = Callable[[str], list[tuple[object, ...]]]


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Run each query on all readers in turn, and compare every answer with the twin's."""
    scale = ground.size(0.01, 0.1)
    queries = TPCH.queries() | EVERYDAY
    different = set()
    rounds = []
    costs: dict[tuple[str, str], list[float]] = defaultdict(list)
    with open_site(ground, scale) as site, open_readers(site, scale) as readers:
        for read in readers.values():
            read(queries["q3"])  # pays for the imports
        for _ in range(ground.repeats):
            seconds = dict.fromkeys(readers, 0.0)
            for number, statement in queries.items():
                answers = {}
                figures = []
                for name, read in readers.items():
                    answers[name], used = _measure(ground, read, statement)
                    seconds[name] += 0 if number in EVERYDAY else used
                    costs[number, name].append(used)
                    figures.append(f"{name} {used:.2f}")
                ground.say(f"{number}: {', '.join(figures)}")
                assert answers["twin"], f"{number} has no rows to compare"
                different |= {f"{number} {n}" for n in readers if not is_same_value(answers[n], answers["twin"])}
            rounds.append(seconds)
        peaks = {number: _measure_peak_mb(site, statement) for number, statement in queries.items()}
    note = ", ".join(sorted(different)) or f"{len(queries)} answers of each engine equal the twin's"
    yield at_most(DIFFERENT, "answers", len(different), 0, note, None, "")
    note = f"all queries at scale {scale}, in a running process, with PostgreSQL and the object store"
    for name, ours, peer, target in (
        (DEFAULT, "default", "twin", 3),
        (BESIDE_DUCKDB, "default", "DuckDB on local files", None),
        (POSTGRES, "postgres", "twin", None),
        (AUTO, "auto", "default", None),
    ):
        yield lower(name, "s", [(seconds[ours], seconds[peer]) for seconds in rounds], peer, target, note)
    slower = [
        n for n in queries if median(costs[n, "auto"]) > median(costs[n, "default"]) * NOISE_RATIO + NOISE_SECONDS
    ]
    for name, numbers, target in (
        (AUTO_SLOWER, [number for number in slower if number not in EVERYDAY], 2),
        (AUTO_EVERYDAY, [number for number in slower if number in EVERYDAY], 0),
    ):
        yield at_most(name, "queries", len(numbers), target, ", ".join(numbers) or "none is slower", None, "")
    largest = max(peaks, key=peaks.__getitem__)
    yield at_most(AUTO_PEAK, "MB", peaks[largest], 600, f"the whole command, for {largest} at scale {scale}", None, "")


def _measure_peak_mb(site: ReportingInstallation, statement: str) -> float:
    with site.entered():
        words = [sys.executable, "-c", PEAK_OF_COMMAND, "query", "--engine", "auto", statement]
        output = subprocess.run(words, capture_output=True, text=True, check=True).stdout
    return int(output.split()[-1]) / 1024


def _measure(ground: BenchmarkContext, read: Reader, statement: str) -> tuple[list[tuple[object, ...]], float]:
    rows: list[tuple[object, ...]] = []
    seconds = cost(ground, lambda: rows.extend(read(statement)), ("postgres", "s3"))
    return rows, seconds


@contextmanager
def open_site(ground: BenchmarkContext, scale: float) -> Iterator[ReportingInstallation]:
    """Create the tables and their twin, and move the years before 1997 to the lake."""
    workload = replace(TPCH, create_tables=partial(create_tpch, scale=scale))
    with ReportingInstallation.open(ground.create("tpch"), ground.directory, workload, is_moved=False) as site:
        policy = site.directory / "deployments" / "policies.yaml"
        ages = "hot_to_warm: 6mo, compression: 1y, warm_to_cold: 3y"
        policy.write_text(policy.read_text().replace(ages, "warm_to_cold: 1y, age_from: newest_row"))
        for name in workload.datasets:
            site.move(name, "warm-to-cold")
        assert site.sql("SELECT tier, count(*) FROM tiering.unit GROUP BY 1") == [("cold", 10)]
        site.both(OTHER_KEYS)
        for database in ("tpch", site.twin_database):
            ground.admin("VACUUM ANALYZE", database)
        ground.settle()
        yield site


@contextmanager
def open_readers(site: ReportingInstallation, scale: float) -> Iterator[dict[str, Reader]]:
    """Open the engines and their peers, each with its connection."""
    with (
        site.entered(),
        open_current_stores() as stores,
        closing(psycopg2.connect(site.setting("hot_pg_url"), dbname=site.twin_database)) as twin,
        duckdb.connect(config={**OFFLINE_CONFIG, "threads": THREADS}) as plain,
    ):
        with open_tpch(scale) as source:
            for (table,) in source.execute("SHOW TABLES").fetchall():
                file = str(site.directory / f"{table}.parquet")
                source.table(table).write_parquet(file, compression="zstd")
                plain.read_parquet(file).create_view(table)
        yield {
            "twin": partial(_read_twin, twin),
            "default": partial(_read_default, stores),
            "auto": partial(_read_auto, stores),
            "postgres": partial(_read_postgres, stores),
            "DuckDB on local files": lambda statement: plain.execute(statement).fetchall(),
        }


def _read_twin(connection: psycopg2.extensions.connection, statement: str) -> list[tuple[object, ...]]:
    with connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall()


def _read_default(stores: Stores, statement: str) -> list[tuple[object, ...]]:
    return _as_rows(query(stores, statement, is_ad_hoc=True, warn=lambda _: None))


def _read_auto(stores: Stores, statement: str) -> list[tuple[object, ...]]:
    options = QueryOptions(None, print, times=fetch_database_times(stores.hot))
    rows = run_query(stores, statement, QueryEngine.AUTO, options).rows
    assert isinstance(rows, pa.Table)
    return _as_rows(rows)


def _read_postgres(stores: Stores, statement: str) -> list[tuple[object, ...]]:
    return _as_rows(postgres_engine.query(stores, statement, QueryOptions(None, print)))


def _as_rows(result: pa.Table) -> list[tuple[object, ...]]:
    return list(zip(*(column.to_pylist() for column in result.columns), strict=True))


GROUPS = (Group(NAMES, run, full_only=(DEFAULT, AUTO_SLOWER, AUTO_EVERYDAY)),)
