"""Fan-out over a Dask cluster: a scheduler and two workers run as separate processes on loopback."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import distributed
import pytest

from flows.lifecycle import hot_to_warm
from tests.flows.test_steps import REFUSE, at_state, chain, chains
from tests.flows.world import PROJECT, environment, run, states
from tests.lifecycle.world import World, days_ago
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import Command, inherited_environment, spawn, stop
from tiering.settings import Settings

pytestmark = pytest.mark.slow

WAIT_SECONDS_MAX = 120


@pytest.fixture
def cluster(
    tmp_path: Path, prefect_environment: dict[str, str], fresh_settings: Settings
) -> Iterator[distributed.Client]:
    """Start the scheduler and the workers with the flows' environment, and yield a client once both are connected."""
    address = f"tcp://127.0.0.1:{choose_port(set())}"
    variables = inherited_environment() | prefect_environment | environment(fresh_settings)
    scheduler = ["scheduler", "--host", address, "--no-dashboard", "--no-show"]
    worker = ["worker", address, "--nthreads", "1", "--no-dashboard", "--no-nanny", "--local-directory", str(tmp_path)]
    with ExitStack() as ending:
        for name, arguments in (("scheduler", scheduler), ("worker-1", worker), ("worker-2", worker)):
            command = [sys.executable, "-m", "dask", *arguments]
            process = spawn(Command(name, command, tmp_path / f"{name}.log", variables, PROJECT))
            ending.callback(stop, process, signal.SIGKILL, 10.0)  # it has no state to save
        client = ending.enter_context(distributed.Client(address, timeout=WAIT_SECONDS_MAX, set_as_default=False))
        client.wait_for_workers(2, timeout=WAIT_SECONDS_MAX)
        yield client


def test_units_are_moved_by_both_workers(
    world: World, cluster: distributed.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    days = range(20, 36)
    for day in (*days, 0):
        world.insert_day(days_ago(day))
    with world.stores.hot.transaction("spoil", "bars") as connection, connection.cursor() as cursor:
        cursor.execute("UPDATE hot.market_bars SET low = high + 1 WHERE ts = %s", (days_ago(20),))
    rows = world.rows()
    monkeypatch.setenv("TIERING_DASK_SCHEDULER", cluster.scheduler.address)
    with distributed.get_task_stream(client=cluster) as stream:
        ended = run(hot_to_warm, dataset="market_bars")
    assert ended.name == "Quarantined", ended.message
    assert sorted(state for _, _, state in states(world)) == ["COMMITTED"] * 15 + ["QUARANTINED"]
    assert len({record["worker"] for record in stream.data}) == 2, stream.data
    assert world.rows() == rows
    assert chains(ended.state_details.flow_run_id, 2) == [chain(), chain(check="Quarantined")]

    # A failed step passes the rest of its group on, here too.
    for day in (41, 40):
        world.insert_day(days_ago(day))
    at_state(world, "COPIED", f"NEW.begin_at = '{days_ago(40)}'", REFUSE)
    ended = run(hot_to_warm, dataset="market_bars")
    assert ended.message.startswith("1 failed; 1 unit done; 1 in quarantine"), ended.message
    assert "refused by the test" in ended.message
    assert chains(ended.state_details.flow_run_id, 1) == [chain(copy="Failed")]
