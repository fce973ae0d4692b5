"""Queries of recent rows, before and after the history grows tenfold. One minute is hot, and all else is cold."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from statistics import median

from benchmarks.ground import OLD, BenchmarkContext, lay_out
from benchmarks.growth.cost import cost, level
from benchmarks.growth.queries import fill_lake
from benchmarks.rows import Group, Row, at_most
from benchmarks.world import DATASET, DAY, opened
from tiering.query.api import query
from tiering.stores.opening import Stores

LAST_DAY = f"'{OLD - timedelta(days=1):%F}'"
LATEST = f"SELECT symbol, max(ts) AS ts FROM {DATASET} WHERE ts >= {LAST_DAY} GROUP BY 1"
STATEMENTS = {
    "growth.recent_twice_units": f"FROM {DATASET} JOIN ({LATEST}) USING (symbol, ts) WHERE ts >= {LAST_DAY} ORDER BY 1",
    "growth.recent_max_units": f"SELECT max(ts) FROM {DATASET}",
    "growth.recent_newest_units": f"FROM {DATASET} WHERE symbol = '600007.SH' ORDER BY ts DESC LIMIT 3",
    "growth.recent_date_units": f"SELECT symbol, ts, close FROM {DATASET} WHERE ts::date = {LAST_DAY} ORDER BY 1, 2",
}
SECONDS = "growth.recent_cpu_s"


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Count the units that each query reads, and measure all together."""
    days = ground.size(10, 40)
    reads = []
    seconds = {}
    with opened(ground.create("growth_recent"), DAY) as (stores, dataset):
        lay_out(stores, dataset)
        for total, added in ((days, days), (10 * days, 9 * days)):
            fill_lake(stores, dataset, OLD - timedelta(days=total), added, minutes=2)
            reads.append(_read_all(stores))
            seconds[total] = median(cost(ground, partial(_read_all, stores)) for _ in range(3))
    short, long = reads
    for name, statement in STATEMENTS.items():
        rows, unit_count = long[name]
        short_rows, short_count = short[name]
        assert rows == short_rows != [], statement
        yield at_most(name, "units", unit_count, short_count, statement, short_count, f"at {days} units")
    yield level(SECONDS, seconds, "units")


def _read_all(stores: Stores) -> dict[str, tuple[list[object], int]]:
    return {name: _read(stores, statement) for name, statement in STATEMENTS.items()}


def _read(stores: Stores, statement: str) -> tuple[list[object], int]:
    fetched: Counter[str] = Counter()
    result = query(stores, statement, progress=lambda place, count: fetched.update({place: count}))
    return result.to_pylist(), fetched["cold files"]


GROUPS = (Group((*STATEMENTS, SECONDS), run),)
