"""How costs grow with the days of history (up to ten years of small daily units), backups, and symbols per day.

Measured in CPU seconds of this process and PostgreSQL together.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from functools import partial
from itertools import pairwise
from pathlib import Path

from benchmarks.ground import BenchmarkContext, as_values, fill, lay_out, reach
from benchmarks.growth.cost import FLAT, cost, level, told, unit_counts
from benchmarks.moves import bars
from benchmarks.moves.compression import FIRST
from benchmarks.rows import Group, Row, at_most
from benchmarks.world import DATASET, DAY, NOW, begin, carry_out, opened
from tests.backup.plan.entries import entry
from tiering.backup.api import find_log_gaps
from tiering.backup.catalogue import Catalogue
from tiering.backup.vault.opening import open_vault
from tiering.ingest.files.api import load_file
from tiering.kernels import warm_up
from tiering.lifecycle import saved_plans
from tiering.model import Transition, Unit
from tiering.model.backup import lsn_text
from tiering.policy.spans import unit_bounds
from tiering.query.api import query
from tiering.stores.opening import Stores

RANGES_EACH = 100
BACKUPS_BAR = 3.0
SYMBOLS = ("600000", "000001", "300750")
BARS = {"load": 180.0, "query_symbol": 2.0, "query_count": 5.0, "plan": 3.0, "readers": 5.0, "move": None}
"""CPU seconds at the largest size; per reader for concurrent reads. A move's target is its growth."""

TRANSITIONS = (Transition.HOT_TO_WARM, Transition.COMPRESS, Transition.WARM_TO_COLD)
LATER = timedelta(days=3 * 365)
"""By then a unit that is warm today is due for the lake."""

DAY_GROWTH = 12.0
"""For ten times the rows."""


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Load, query, plan and move at each size."""
    warm_up()
    sizes = unit_counts(ground)
    found = {days: measure_history(ground, days) for days in sizes}
    *_, smaller, largest = sizes
    for name, bar in BARS.items():
        row = f"growth.{name}_cpu_s"
        seconds = {days: found[days][name] for days in sizes}
        if bar is None:
            yield level(row, seconds, "daily units")
        else:
            note = told(seconds, "daily units")
            yield at_most(row, "s", seconds[largest], bar, note, seconds[smaller], f"at {smaller:,} units")
    memory = [found[days]["memory"] for days in sizes]
    note = f"a process that plans and runs both queries, at {sizes} units: {[round(one) for one in memory]}"
    yield at_most("growth.peak_rss_mb", "MB", memory[-1], FLAT * memory[0], note, memory[0], f"at {sizes[0]} units")


def run_day(ground: BenchmarkContext) -> Iterator[Row]:
    """Carry one day of one-minute bars through its whole life: hot, warm, compressed, in the lake."""
    counts = ground.size((500, 1_000), (500, 1_000, 10_000))
    found = {symbols: measure_day(ground, symbols) for symbols in counts}
    seconds = [sum(steps.values()) for steps, _ in found.values()]
    notes = (
        f"{symbols:,} symbols: " + ", ".join(f"{step} {one:.3g} s" for step, one in steps.items()) + f", {sizes}"
        for symbols, (steps, sizes) in found.items()
    )
    ratio = seconds[-1] / seconds[-2]
    peer = f"at {counts[-2]:,} symbols"
    yield Row(
        "growth.day_cpu_s",
        "s",
        seconds[-1],
        seconds[-2],
        peer,
        ratio,
        DAY_GROWTH,
        ratio <= DAY_GROWTH,
        "; ".join(notes),
    )


def measure_day(ground: BenchmarkContext, symbols: int) -> tuple[dict[str, float], str]:
    """Measure each transition of a day with so many symbols, and the bytes it takes in each tier."""
    rows = symbols * bars.SESSION_MINUTES
    name = f"day_{symbols}"
    ground.say(f"a day of {symbols:,} symbols, {rows:,} bars")
    settings = ground.create(name)
    steps = {}
    sizes = []
    with opened(settings, DAY) as (stores, dataset):
        lay_out(stores, dataset)
        unit = Unit(DATASET, *unit_bounds(FIRST, DAY))
        walks = (bars.Walk(ground.seed, 600_000 + first) for first in range(0, symbols, bars.SYMBOLS))
        fill(stores, dataset, unit, (walk.chunk(unit.begin, bars.SESSION_MINUTES) for walk in walks))
        for step in TRANSITIONS:
            now = NOW
            if step is Transition.WARM_TO_COLD:
                reach(stores, dataset, now := NOW + LATER)
            steps[str(step)] = cost(ground, partial(carry_out, stores, begin(stores, dataset, step, now), now))
            (record,) = stores.ledger.units(DATASET)
            sizes.append(f"{record.size_bytes / 1e6:,.0f} MB")
    ground.drop(name)
    return steps, " → ".join(sizes)


def measure_history(ground: BenchmarkContext, days: int) -> dict[str, float]:
    """Make a history of so many days in a database of its own, and use it."""
    ground.say(f"{days:,} days of bars")
    name = f"growth_{days}"
    readers = ground.size(4, 50)
    moved = ground.size(4, 20)
    settings = ground.create(name)
    with opened(settings, DAY) as (stores, dataset):
        lay_out(stores, dataset)
        file = write_history(ground.directory / f"{name}.csv", days)
        rows = f"FROM {DATASET}"
        found = {"load": cost(ground, lambda: load_file(stores, file, DATASET))}
        ground.settle()
        queries = {
            "query_symbol": f"SELECT ts, close {rows} WHERE symbol = '{SYMBOLS[0]}.SH'",
            "query_count": f"SELECT count(*) {rows}",
        }
        for kind, statement in queries.items():
            found[kind] = cost(ground, partial(query, stores, statement))
        asked = ground.child("ask_and_plan", values=as_values(settings), queries=list(queries.values()))
        found["memory"] = asked["rss_mb"]
        found["readers"] = cost(ground, lambda: count_at_once(stores, days * len(SYMBOLS), readers)) / readers
        found["plan"] = cost(ground, lambda: saved_plans.make_plans(stores, [dataset], NOW))
        moves = begin(stores, dataset, Transition.HOT_TO_WARM, most=moved + 1)
        carry_out(stores, moves[:1])  # what is done once for all
        found["move"] = cost(ground, lambda: carry_out(stores, moves[1:])) / moved
    ground.drop(name)
    return found


def count_at_once(stores: Stores, rows: int, readers: int) -> None:
    """Let many readers count the whole history at the same time; each has to find every row."""
    with ThreadPoolExecutor(readers) as pool:
        statement = f"SELECT count(*) AS n FROM {DATASET} WHERE ts < '{NOW:%Y-%m-%d}'"
        counts = {answer["n"][0].as_py() for answer in pool.map(partial(query, stores), [statement] * readers)}
    assert counts == {rows}, f"counted {counts} of {rows} rows"


def run_backups(ground: BenchmarkContext) -> Iterator[Row]:
    """List the backups of a growing bucket and check its WAL archive for gaps, as `tiering backups` does."""
    settings = ground.create("growth_backups")
    vault = open_vault(settings.model_copy(update={"backup_bucket": settings.lake_bucket}))
    seconds = []
    counts = ground.size((1, 5), (5, 50, 500))
    for before, count in pairwise((0, *counts)):
        ground.say(f"{count:,} backups, {count * RANGES_EACH:,} ranges of log")
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(partial(store_backup, Catalogue(vault)), range(before, count)))
        seconds.append(cost(ground, partial(list_backups, Catalogue(vault), count)))
    ground.drop("growth_backups")
    note = f"CPU seconds at {counts} backups: " + ", ".join(f"{one:.3g}" for one in seconds)
    yield at_most("growth.backups_cpu_s", "s", seconds[-1], BACKUPS_BAR, note, seconds[-2], f"at {counts[-2]}")


def store_backup(catalogue: Catalogue, number: int) -> None:
    """Store a backup record without data, and one-byte WAL ranges up to the next backup."""
    first = number * RANGES_EACH
    backup = entry(f"b{number:04}", first, first + 1, hours=number).backup
    catalogue.publish(backup)
    for at in range(first, first + RANGES_EACH):
        catalogue.put_log(backup.store, backup.source, backup.incarnation, 1, lsn_text(at), lsn_text(at + 1), b"x")


def list_backups(catalogue: Catalogue, count: int) -> None:
    entries = catalogue.entries()
    assert (len(entries), find_log_gaps(catalogue, entries)) == (count, [])


def write_history(file: Path, days: int, end: datetime = NOW) -> Path:
    """Write bars of the days before `end`, oldest first."""
    lines = ["symbol,market,timeframe,ts,open,high,low,close,volume,source"]
    for number in range(days, 0, -1):
        at = end.replace(hour=2) - timedelta(days=number)
        lines += [f"{symbol}.SH,CN,1m,{at:%Y-%m-%dT%H:%M:%SZ},10.0,10.5,9.5,10.2,100,tushare" for symbol in SYMBOLS]
    file.write_text("\n".join(lines) + "\n")
    return file


HISTORY = (*(f"growth.{name}_cpu_s" for name in BARS), "growth.peak_rss_mb")
GROUPS = tuple(
    Group(names, measure, full_only=names)
    for names, measure in ((HISTORY, run), (("growth.backups_cpu_s",), run_backups), (("growth.day_cpu_s",), run_day))
)
