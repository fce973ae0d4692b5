"""Halve one symbol's prices in every tier with `tiering update`, beside `tiering delete` of the same rows."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

from benchmarks.ground import OLD, BenchmarkContext, fill, lay_out
from benchmarks.moves import bars
from benchmarks.rows import Group, Row, at_most, lower
from benchmarks.world import DATASET, DAY, NOW, begin, carry_out, opened
from tests.support.setups.installation import Installation
from tiering.embedded.progress import measure_work
from tiering.model import Transition, Unit
from tiering.policy.spans import unit_bounds

RATIO_MAX = 2.0
MEMORY_MB_MAX = 600.0
PAIRS = 3
"""Also at the small size: the servers' background work makes a single pair vary by half."""
DATABASE = "bench_update"
PRICES = ("open", "high", "low", "close")
WARM_AGES = (45, 46)
"""In days."""


def _prepare(context: BenchmarkContext, rows: int) -> Path:
    """Install that many bars in daily units: three fifths cold, and the rest warm, beside one hot minute."""
    settings = context.create(DATABASE)
    days = [OLD + timedelta(days=number) for number in range(3)]
    days += [NOW - timedelta(days=age) for age in WARM_AGES]
    with opened(settings, DAY) as (stores, dataset):
        lay_out(stores, dataset)
        for number, day in enumerate(days):
            unit = Unit(DATASET, *unit_bounds(day, DAY))
            minutes = rows // len(days) // bars.SYMBOLS
            fill(stores, dataset, unit, [bars.Walk(context.seed + number).chunk(unit.begin, minutes)])
        for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
            carry_out(stores, begin(stores, dataset, transition))
    Installation.configured(settings, context.directory)
    context.admin("VACUUM (ANALYZE)", DATABASE)
    return context.directory


def _run(context: BenchmarkContext, directory: Path, symbol: int, verb: str) -> dict[str, Any]:
    """Run a command on one symbol. Its CPU seconds include those of PostgreSQL and the object store."""
    servers = [process.pid for process in context.stack.state.processes().values()]

    def used() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return children.ru_utime + children.ru_stime + measure_work(servers)[0]

    words = [verb, DATASET, "--where", f"symbol = '{600_000 + symbol}.SH'", "--at", NOW.isoformat()]
    if verb == "update":
        words += [f"--set={name} = {name} / 2" for name in PRICES]
    context.settle()
    before = used()
    result = context.child("command", directory=str(directory), words=words)
    assert {unit["tier"] for unit in result["document"]["units"]} == {"hot", "warm", "cold"}, result
    return result | {"cpu_seconds": used() - before}


def measure_update(context: BenchmarkContext) -> Iterator[Row]:
    """Each symbol is first updated and then deleted, so both commands rewrite the same units for the same rows."""
    rows = context.size(120_000, 360_000)
    directory = _prepare(context, rows)
    _run(context, directory, 0, "delete")  # compiles the kernels, and gives each unit a rewritten copy
    pairs = []
    for symbol in range(1, 1 + PAIRS):
        updated = _run(context, directory, symbol, "update")
        deleted = _run(context, directory, symbol, "delete")
        assert updated["document"]["row_count"] == deleted["document"]["row_count"]
        pairs.append((updated["cpu_seconds"], deleted["cpu_seconds"]))
    context.drop(DATABASE)
    note = f"{deleted['document']['row_count']:,} of {rows:,} bars in 3 cold, 2 warm and 1 hot unit; servers included"
    yield lower(NAMES[0], "CPU s", pairs, "tiering delete of the same rows", RATIO_MAX, note)

    directory = _prepare(context, 10 * rows)
    updated = _run(context, directory, 1, "update")
    deleted = _run(context, directory, 1, "delete")
    context.drop(DATABASE)
    note = f"{updated['document']['row_count']:,} of {10 * rows:,} bars"
    pairs = [(updated["cpu_seconds"], deleted["cpu_seconds"])]
    yield lower(NAMES[1], "CPU s", pairs, "tiering delete of the same rows", RATIO_MAX, note)
    yield at_most(NAMES[2], "MB", updated["rss_mb"], MEMORY_MB_MAX, note, deleted["rss_mb"], "tiering delete")


NAMES = ("update_cpu_s", "update_10x_cpu_s", "update_10x_peak_mb")
GROUPS = (Group(NAMES, measure_update),)
