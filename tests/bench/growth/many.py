"""A day with 200 units of mixed size: to the warm tier and on to the lake, in groups as a flow takes them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial

from tests.bench.ground import OLD, Ground, fill, lay_out
from tests.bench.growth.cost import cost
from tests.bench.moves import bars
from tests.bench.rows import Group, Row, at_most
from tests.bench.world import DATASET, DAY, NOW, OWNER, opened
from tiering.model import Dataset, State, Transition, Unit
from tiering.ops.lifecycle import moves as lifecycle
from tiering.ops.lifecycle.steps import take_group
from tiering.plan.lifecycle.steps import Step, group_moves
from tiering.plan.spans import unit_of
from tiering.stores.opening import Stores

NAME = "bench_many"
MINUTES = (1,) * 180 + (10,) * 18 + (120,) * 2
"""Of each unit, with 500 bars a minute."""

LANES = 2
ROWS = {
    Transition.HOT_TO_WARM: "many_units_to_warm_seconds",
    Transition.WARM_TO_COLD: "many_units_to_cold_seconds",
}


def run(ground: Ground) -> Iterator[Row]:
    """Fill the units, the small ones first, and move them all twice."""
    ground.say(f"{len(MINUTES)} units of {min(MINUTES) * bars.SYMBOLS:,} to {max(MINUTES) * bars.SYMBOLS:,} bars")
    with opened(ground.create(NAME), DAY) as (stores, dataset):
        lay_out(stores, dataset)
        walk, rows = bars.Walk(ground.seed), 0
        for day, minutes in enumerate(MINUTES):
            unit = Unit(DATASET, *unit_of(OLD + timedelta(days=day), DAY))
            rows += fill(stores, dataset, unit, [walk.chunk(unit.begin, minutes)])
        ground.admin("ANALYZE", NAME)  # groups are cut by the server's estimates of rows
        for transition, name in ROWS.items():
            began = time.perf_counter()
            used = cost(ground, partial(move_all, stores, dataset, transition))
            note = f"{len(MINUTES)} units, {rows:,} bars, {LANES} groups at once; {used:.3g} processor seconds"
            yield at_most(name, "s", time.perf_counter() - began, None, note, None, "")
    ground.drop(NAME)


def move_all(stores: Stores, dataset: Dataset, transition: Transition) -> None:
    """Plan one transition and carry it out; every unit has to arrive."""
    plan = lifecycle.plan_dataset(stores, dataset, NOW, [transition])
    ids = dict(zip(plan.moves, lifecycle.begin_moves(stores, plan), strict=True))

    def take(move_ids: list[int]) -> None:
        for step in Step:
            take_group(stores, dataset, move_ids, step, NOW, OWNER, print)

    with ThreadPoolExecutor(LANES) as pool:
        list(pool.map(take, ([ids[move] for move in group] for group in group_moves(plan.moves, LANES))))
    states = [receipt.state for receipt in lifecycle.receipts(stores, list(ids.values()))]
    assert states == [State.COMMITTED] * len(MINUTES), set(states)


GROUPS = (Group(tuple(ROWS.values()), run),)
