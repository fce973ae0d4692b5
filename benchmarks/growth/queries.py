"""Queries over all tiers, beside DuckDB on the same Parquet files and psql on the same tables.

A year of daily files is written directly into the lake. A month in PostgreSQL is moved and compressed by the policy.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import datetime, timedelta
from functools import partial

import pyarrow as pa

from benchmarks.flow.commands import COMMAND
from benchmarks.ground import OLD, BenchmarkContext, as_values, fill, lay_out, libpq_environment
from benchmarks.growth.cost import cost
from benchmarks.moves import bars
from benchmarks.rows import Group, Row, alternate, lower
from benchmarks.world import DATASET, DAY, NOW, OWNER, PROJECT, begin, carry_out, opened
from tiering.embedded.binaries import find_postgres_bin
from tiering.lifecycle.lake.lake_file import lake_key
from tiering.lifecycle.maintenance.compact import compact_dataset
from tiering.lifecycle.schema.columns import record_layout
from tiering.model import EXACT_COLUMN, Dataset, Tier, Transition, Unit
from tiering.policy.spans import unit_bounds
from tiering.query.api import query
from tiering.query.stores import duck
from tiering.stores.arrow.types import arrow_schema
from tiering.stores.lake.file import LakeFile
from tiering.stores.ledger.object_checks import list_live_objects
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.parquet.file import write_parquet

NAME = "growth_questions"
MINUTES = 10
OF_SYMBOL = f"SELECT ts, close FROM {DATASET} WHERE symbol = '600007.SH'"
SUMS = f"SELECT symbol, sum(volume), max(high) FROM {DATASET}"
COLD = "ts < '2023-01-01'"
NEAR = "ts >= '2023-01-01'"
QUESTIONS = {
    "access.query_cold_point_cpu_s": ("DuckDB", f"{OF_SYMBOL} AND ts = '{OLD + timedelta(days=10, minutes=1):%F %T}'"),
    "access.query_cold_symbol_cpu_s": ("DuckDB", f"{OF_SYMBOL} AND {COLD}"),
    "access.query_cold_scan_cpu_s": ("DuckDB", f"{SUMS} WHERE {COLD} GROUP BY symbol"),
    "access.query_near_symbol_cpu_s": ("psql", f"{OF_SYMBOL} AND {NEAR}"),
    "access.query_near_scan_cpu_s": ("psql", f"{SUMS} WHERE {NEAR} GROUP BY symbol"),
}
COMPACTED = "access.query_compacted_symbol_cpu_s"
LONG_LIST = "access.query_long_list_cpu_s"
TARGETS = {COMPACTED: 0.4, "access.query_near_symbol_cpu_s": 1.5, "access.query_near_scan_cpu_s": 1.5}


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Run each query in alternation with its peer, which also opens its own connection."""
    cold_days = ground.size(20, 250)
    near_days = range(2, 42, ground.size(10, 2))
    ground.say(f"{cold_days} days in the lake and {len(near_days)} in PostgreSQL, {MINUTES * bars.SYMBOLS:,} bars each")
    settings = ground.create(NAME)
    with opened(settings, DAY) as (stores, dataset):
        lay_out(stores, dataset)
        files = fill_lake(stores, dataset, OLD, cold_days, MINUTES)
        walk = bars.Walk(ground.seed)
        for day in (NOW - timedelta(days=back) for back in near_days):
            fill(stores, dataset, Unit(DATASET, *unit_bounds(day, DAY)), [walk.chunk(day, MINUTES)])
        for step in (Transition.HOT_TO_WARM, Transition.COMPRESS):
            carry_out(stores, begin(stores, dataset, step))
        peers = {"DuckDB": partial(ask_duckdb, stores, files), "psql": partial(ask_psql, stores)}
        for name, (peer, statement) in QUESTIONS.items():
            yield compare(ground, name, stores, statement, peer, peers[peer])
        compact_dataset(stores, dataset, OWNER)  # as the schedule does; DuckDB goes on reading the units' own files
        yield compare(ground, COMPACTED, stores, f"{OF_SYMBOL} AND {COLD}", "DuckDB", peers["DuckDB"])
    ground.drop(NAME)


def compare(
    ground: BenchmarkContext, name: str, stores: Stores, statement: str, peer: str, ask: Callable[[str], int]
) -> Row:
    """Measure one query, after checking that both sides return the same number of rows."""
    rows = query(stores, statement).num_rows
    assert 0 < rows == ask(statement), statement
    ours, theirs = (partial(cost, ground, partial(way, statement)) for way in (partial(query, stores), ask))
    return lower(name, "s", alternate(ours, theirs, ground.pairs, warm_up=False), peer, TARGETS.get(name), statement)


def ask_duckdb(stores: Stores, files: list[str], statement: str) -> int:
    with stores.warm.transaction("list", "lake files", read_only=True) as connection:
        objects = list_live_objects(connection, DATASET)
    with closing(duck.duckdb_connection()) as engine:
        duck.add_lake_files(engine, stores, objects)
        answer = engine.execute(statement.replace(DATASET, f"read_parquet({files}, hive_partitioning = false)"))
        return int(answer.to_arrow_table().num_rows)


def ask_psql(stores: Stores, statement: str) -> int:
    command = [str(find_postgres_bin() / "psql"), "-XAtc", statement.replace(DATASET, f"live.{DATASET}")]
    environment = os.environ | libpq_environment(stores.warm.url.get_secret_value())
    return subprocess.run(command, env=environment, capture_output=True, check=True).stdout.count(b"\n")


def fill_lake(stores: Stores, dataset: Dataset, first: datetime, days: int, minutes: int) -> list[str]:
    """Write days into the lake as their moves would, in one commit and without fingerprints; name the files."""
    columns = record_layout(stores, stores.policies.dataset(DATASET), OWNER).stored
    walk = bars.Walk(0)
    files = []
    stores.lake.ensure_table(DATASET, columns, DAY, dataset.time_column)
    schema = arrow_schema(columns)
    with stores.warm.transaction("fill", "the lake") as connection:
        for day in range(days):
            unit = Unit(DATASET, *unit_bounds(first + timedelta(days=day), DAY))
            file = io.BytesIO()
            rows = walk.chunk(unit.begin, minutes)
            rows = rows.append_column(EXACT_COLUMN, pa.nulls(len(rows), pa.string())).cast(schema)
            made = write_parquet(rows.to_batches(), columns, dataset.sort, file)
            key = lake_key(unit, DAY, made.sha256)
            stores.objects.put_new(key, file, made.size_bytes, made.sha256)
            files.append(LakeFile(stores.location(key), made.size_bytes, made.row_count))
            record = UnitRecord(unit, Tier.COLD, files[-1].location, False, made.row_count, made.size_bytes)
            stores.ledger.put_unit(connection, record)
        stores.lake.apply(connection, stores.lake.stage(DATASET, add=files))
    return [file.location for file in files]


def run_long_list(ground: BenchmarkContext) -> Iterator[Row]:
    """Run `tiering query` with a long and a short IN list, on one hot, one warm and one cold day."""
    settings = ground.create(NAME)
    with opened(settings, DAY) as (stores, dataset):
        lay_out(stores, dataset)
        fill_lake(stores, dataset, OLD, 1, 3)
        walk = bars.Walk(ground.seed)
        for day in (NOW - timedelta(days=back) for back in (40, 1)):
            fill(stores, dataset, Unit(DATASET, *unit_bounds(day, DAY)), [walk.chunk(day, 3)])
        carry_out(stores, begin(stores, dataset, Transition.HOT_TO_WARM))
    variables = {f"TIERING_{name.upper()}": value for name, value in as_values(settings).items()}
    variables |= {"TIERING_POLICIES": str(PROJECT / "deployments" / "policies.yaml"), "PYTHONPATH": str(PROJECT)}

    def measure(count: int) -> float:
        symbols = ", ".join(f"'{600_000 + number}.SH'" for number in range(count))
        statement = f"SELECT count(*) FROM {DATASET} WHERE symbol IN ({symbols})".encode()
        command = partial(subprocess.check_output, [sys.executable, "-c", COMMAND, "query", "-", "--json"])
        return cost(ground, lambda: command(input=statement, cwd=ground.directory, env=os.environ | variables))

    pairs = alternate(partial(measure, 20_000), partial(measure, 2), ground.pairs)
    yield lower(LONG_LIST, "s", pairs, "IN with 2 values", 3, "IN with 20,000 values: the command and PostgreSQL")
    ground.drop(NAME)


GROUPS = (Group((*QUESTIONS, COMPACTED), run, full_only=tuple(TARGETS)), Group((LONG_LIST,), run_long_list))
