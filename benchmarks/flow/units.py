"""The cost of a small unit through Prefect, in CPU seconds of the run's process and the servers."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from benchmarks.ground import OLD, BenchmarkContext, fill, lay_out
from benchmarks.moves import bars
from benchmarks.rows import Group, Row, at_most
from benchmarks.world import DATASET, DAY, NOW, opened
from tests.support.servers.prefect_server import serve
from tests.support.setups.flow_runs import environment
from tiering.model import Unit
from tiering.policy.spans import add_span, unit_bounds

WARM_UP = 3
MINUTES = 20
SECONDS_MAX = 0.2


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Move a few units, then many, by the flow itself, in a process that has all its imports."""
    settings = ground.create("small_units")
    units = ground.size(10, 80)
    with opened(settings, DAY) as (stores, dataset):
        lay_out(stores, dataset)
        walk = bars.Walk(ground.seed)
        for number in range(WARM_UP + units):
            unit = Unit(DATASET, *unit_bounds(OLD + timedelta(days=number), DAY))
            fill(stores, dataset, unit, [walk.chunk(unit.begin, MINUTES)])
        assert dataset.policy.hot_to_warm is not None, "the bars move by age"
        first = add_span(unit_bounds(OLD, DAY)[0] + timedelta(days=WARM_UP), dataset.policy.hot_to_warm)
    postgres = ground.stack.state.process("postgres")
    assert postgres is not None, "the stack is up"
    with serve(ground.stack) as server:
        ground.say(f"{units} small units through Prefect")
        found = ground.child(
            "small_units",
            environment=server.client | environment(settings),
            dataset=DATASET,
            instants=[first.isoformat(), NOW.isoformat()],
            servers=[server.pid, postgres.pid],
        )
    assert found["told"].startswith(f"{units} units done"), found["told"]
    own = found["seconds"] / units
    servers = found["server_seconds"] / units
    shares = f"{own:.3f} s the run's process, {servers:.3f} s Prefect's server and PostgreSQL"
    note = f"hot → warm, {units} days of {MINUTES * bars.SYMBOLS:,} bars: {shares}"
    yield at_most("flow.unit_cpu_s", "s", own + servers, SECONDS_MAX, note, None, "")


NAMES = ("flow.unit_cpu_s",)
GROUPS = (Group(NAMES, run, full_only=NAMES),)
