"""The same backlog goes to the lake with 1, 2 and 4 Dask workers, which share this machine with the servers."""

from __future__ import annotations

import os
from collections.abc import Iterator
from datetime import timedelta

from benchmarks import child
from benchmarks.ground import OLD, VARIABLES, BenchmarkContext, fill, lay_out
from benchmarks.moves import bars
from benchmarks.rows import Group, Row, at_most
from benchmarks.world import DATASET, DAY, NOW, begin, carry_out, opened
from tests.flows.cluster import dask_cluster
from tests.support.servers.prefect_server import serve
from tests.support.setups.flow_runs import environment
from tiering.model import Transition, Unit
from tiering.policy.spans import unit_bounds

TEMPLATE = "backlog"
UNITS = 16
NAMES = {count: f"flow.backlog_{count}_workers_rows_per_s" for count in (1, 2, 4)}


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Compress some days, as the shipped policy does, and export a copy of them with each number of workers."""
    rows = 0
    walk = bars.Walk(ground.seed)
    with opened(ground.create(TEMPLATE), DAY) as (stores, dataset):
        lay_out(stores, dataset)
        for day in (OLD + timedelta(days=number) for number in range(UNITS)):
            chunk = walk.chunk(day, ground.size(10, bars.SESSION_MINUTES))
            rows += fill(stores, dataset, Unit(DATASET, *unit_bounds(day, DAY)), [chunk])
        for step, now in ((Transition.HOT_TO_WARM, NOW), (Transition.COMPRESS, OLD + timedelta(days=100))):
            carry_out(stores, begin(stores, dataset, step, now), now)
    servers = {name: ground.stack.pids(name) for name in ("postgres", "s3")}
    first = None
    with serve(ground.stack) as server:
        for count, name in NAMES.items():
            ground.say(f"{UNITS} units with {count} of 4 workers")
            settings = ground.create(f"backlog_{count}", TEMPLATE)
            variables = server.client | environment(settings) | VARIABLES | {"PREFECT_LOGGING_LEVEL": "ERROR"}
            with dask_cluster(ground.directory, variables, count) as (client, pids):
                client.run(_import)
                variables["TIERING_DASK_SCHEDULER"] = client.scheduler.address
                processes = servers | {"dask": pids, "prefect": [server.pid]}
                found = ground.child(
                    "backlog", environment=variables, dataset=DATASET, now=NOW.isoformat(), processes=processes
                )
            assert found["message"].startswith(f"{UNITS} units done"), found["message"]
            busy = sum(found["cpu"].values()) / found["seconds"]
            shares = ", ".join(f"{process} {seconds:.1f}" for process, seconds in found["cpu"].items())
            note = f"{rows:,} bars; {busy:.1f} of {os.cpu_count()} cores busy; CPU seconds: {shares}"
            first = first or rows / found["seconds"]
            yield at_most(name, "rows/s", rows / found["seconds"], None, note, first, "one worker")


def _import() -> None:
    import flows.lifecycle  # noqa: F401
    import tiering.lifecycle.api  # noqa: F401

    child._warm_up()
    child._import_as_a_flow_run()


GROUPS = (Group(tuple(NAMES.values()), run),)
