"""The DAG of a move: its edges, its task states, and that a unit that fails stops only itself in its group."""

from __future__ import annotations

import os
import signal
import sys
from contextvars import copy_context
from datetime import datetime
from pathlib import Path

import pytest
from prefect import flow
from prefect.utilities.math import lower_clamp_multiple

from flows.lifecycle import hot_to_warm, submit_move
from tasks.options import EFFECT
from tasks.runner import ThreadsOrDask
from tests.flows.move_steps import REFUSE, at_state, chain, chains, insert_large_days, task_runs
from tests.support.setups.flow_runs import PROJECT, artifact, ask, refuse_unit, run
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago
from tests.support.wait import wait_until
from tiering import context
from tiering.embedded.processes import ServerCommand, is_running, spawn, stop_process
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.plan.steps import MoveGroup
from tiering.model import Transition, Unit
from tiering.stores.postgres.connection import execute

BAD, LEASED, BROKEN, GOOD = (days_ago(days) for days in (26, 25, 24, 23))


@flow(name="one-group", task_runner=ThreadsOrDask())
def one_group(units: dict[int, Unit]) -> tuple[dict[str, str], dict[str, str]]:
    group = submit_move(MoveGroup(units, NOW, "the group's run")).result()
    return group.failed, group.leased


WAIT_FOR_TWO_COMMITS = """WHILE (SELECT count(*) FROM tiering.move WHERE state = 'COMMITTED') < 2 LOOP
    ASSERT clock_timestamp() < now() + interval '2 minutes', 'the other groups do not move';
    PERFORM pg_sleep(0.05);
END LOOP"""
INTERRUPTIBLE_RUN = f"""import signal
from flows.lifecycle import hot_to_warm
signal.signal(signal.SIGINT, signal.default_int_handler)
hot_to_warm(dataset="market_bars", at="{NOW.isoformat()}")"""


def spoil(world: InstalledTable, day: datetime) -> None:
    with world.stores.hot.transaction("spoil", "bars") as connection:
        execute(connection, "UPDATE hot.market_bars SET low = high + 1 WHERE ts = %s", (day,))


@pytest.mark.slow
def test_problem_of_one_unit_does_not_affect_its_group(world: InstalledTable) -> None:
    for day in (BAD, LEASED, BROKEN, GOOD, days_ago(0)):
        world.insert_day(day)
    rows = world.rows()
    spoil(world, BAD)
    refuse_unit(world, BROKEN, "57P03", times=1)
    install.prepare_units(world.stores, world.dataset, NOW)
    plan = lifecycle.plan_dataset(world.stores, world.dataset, NOW, [Transition.HOT_TO_WARM])
    units = dict(zip(lifecycle.begin_moves(world.stores, plan), (move.unit for move in plan.moves), strict=True))
    names = {unit.begin: str(unit) for unit in units.values()}
    (leased,) = (move_id for move_id, unit in units.items() if unit.begin == LEASED)

    with world.stores.ledger.lease(leased, "another run"):
        state = one_group(units, return_state=True)
    failed, left = state.result()
    assert failed == {}
    assert list(left) == [names[LEASED]]
    assert "another run" in left[names[LEASED]]
    assert ask(world, "SELECT state, count(*) FROM tiering.move GROUP BY 1 ORDER BY 1") == [
        ("COMMITTED", 2),
        ("PLANNED", 1),
        ("QUARANTINED", 1),
    ]
    assert "3 violations" in artifact("quarantine-market-bars-2024-05-25-g1")
    epochs = dict(ask(world, "SELECT begin_at, lease_epoch FROM tiering.move"))
    assert epochs[BROKEN] == max(epochs.values()) == 6, "five steps, and one retry of the last"

    runs = task_runs(state.state_details.flow_run_id, 5)
    assert {one["name"]: one["run_count"] for one in runs} == {
        "seal 4 units of market_bars, 2024-05-25 … 2024-05-28": 1,
        "check 3 units of market_bars, 2024-05-25 … 2024-05-28": 1,
        "copy 2 units of market_bars, 2024-05-27 … 2024-05-28": 1,
        "verify 2 units of market_bars, 2024-05-27 … 2024-05-28": 1,
        "commit 2 units of market_bars, 2024-05-27 … 2024-05-28": 2,
    }
    assert run(hot_to_warm, dataset="market_bars").message.startswith("1 unit done; 1 in quarantine")
    assert len(world.rows()) == len(rows)


@pytest.mark.slow
def test_graph_has_the_five_steps_and_their_true_states(world: InstalledTable) -> None:
    for days in (30, 0):
        world.insert_day(days_ago(days))
    spoil(world, days_ago(30))
    ended = run(hot_to_warm, dataset="market_bars")
    skipped = dict.fromkeys(("copy", "verify", "commit"), "Skipped")
    assert chains(ended.state_details.flow_run_id, 1) == [chain(check="Quarantined", **skipped)]
    red = [run["name"] for run in task_runs(ended.state_details.flow_run_id, 10) if run["state_type"] == "FAILED"]
    assert red == ["check market_bars/2024-05-21"]
    [receipts] = [run for run in task_runs(ended.state_details.flow_run_id, 10) if run["name"].startswith("take rec")]
    assert receipts["task_inputs"].get("wait_for")
    assert (ended.is_completed(), ended.name) == (True, "Quarantined")


@pytest.mark.slow
def test_units_go_on_after_a_failed_step_and_a_resumed_unit_skips_what_it_has_done(world: InstalledTable) -> None:
    for days in (31, 30, 0):
        world.insert_day(days_ago(days))
    at_state(world, "COPIED", f"NEW.begin_at = '{days_ago(30)}'", REFUSE)
    ended = run(hot_to_warm, dataset="market_bars")
    assert ended.message.startswith("1 failed; 1 unit done. market_bars/2024-05-21/g1: ")
    assert chains(ended.state_details.flow_run_id, 1) == [chain(copy="Failed")]
    again = run(hot_to_warm, dataset="market_bars")
    skipped = dict.fromkeys(("seal", "check", "verify", "commit"), "Skipped")
    assert chains(again.state_details.flow_run_id, 1) == [chain(copy="Failed", **skipped)]


@pytest.mark.slow
def test_at_most_fan_out_groups_are_sealed_and_a_blocked_group_stops_no_other(world: InstalledTable) -> None:
    """The first of three groups cannot finish before the third."""
    days = [days_ago(days) for days in (32, 31, 30)]
    insert_large_days(world, *days)
    at_state(world, "COPIED", f"NEW.begin_at = '{days[0]}'", WAIT_FOR_TWO_COMMITS)
    ended = run(hot_to_warm, dataset="market_bars")
    assert ended.message.startswith("3 units done; hot-to-warm: ")
    assert chains(ended.state_details.flow_run_id, 3) == [chain()] * 3
    runs = {one["name"]: one for one in task_runs(ended.state_details.flow_run_id, 20)}
    second_committed = datetime.fromisoformat(runs["commit market_bars/2024-05-20"]["end_time"])
    assert second_committed < datetime.fromisoformat(runs["seal market_bars/2024-05-21"]["start_time"])


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_run_after_its_current_step(
    world: InstalledTable, prefect_environment: dict[str, str], tmp_path: Path, number: signal.Signals
) -> None:
    for days in (30, 0):
        world.insert_day(days_ago(days))
    at_state(world, "COPIED", "true", "PERFORM pg_advisory_xact_lock(38)")
    command = ServerCommand(
        "run",
        [sys.executable, "-c", INTERRUPTIBLE_RUN],
        tmp_path / "run.log",
        os.environ | prefect_environment | {"PYTHONPATH": str(PROJECT), "PREFECT_LOGGING_LEVEL": "DEBUG"},
        tmp_path,
    )
    process = spawn(command)
    try:
        with world.stores.warm.transaction("block", "the copy") as connection:
            execute(connection, "SELECT pg_advisory_xact_lock(38)")
            wait_until(lambda: ask(world, "SELECT 1 FROM pg_locks WHERE objid = 38 AND NOT granted"), "the copy")
            os.kill(process.pid, number)
            wait_until(lambda: command.log.read_text().count("Set cancel event") >= 5, "the steps to be cancelled")
        wait_until(lambda: not is_running(process), "the end of the run")
    finally:
        stop_process(process, signal.SIGKILL, 10.0)
    assert ask(world, "SELECT state FROM tiering.move") in ([("SEALED",)], [("COPIED",)])
    assert [receipt.state for receipt in world.run(Transition.HOT_TO_WARM)] == ["COMMITTED"]


def test_stores_are_reused_by_one_caller_at_a_time_until_an_error_or_a_change(
    not_installed: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def borrow() -> object:
        with context.open_current_stores() as stores:
            return stores

    with context.reuse_stores():
        first = borrow()
        elsewhere = copy_context()
        with context.open_current_stores() as lent:
            assert lent is first
            assert elsewhere.run(borrow) is not first
        with pytest.raises(ZeroDivisionError), context.open_current_stores() as failed:
            raise ZeroDivisionError
        kept = borrow()
        assert kept is not failed
        monkeypatch.setenv("TIERING_LAKE_BUCKET", "another")
        assert borrow().lake_bucket == "another"


def test_step_retries_outlast_the_transaction_of_a_killed_run_despite_jitter() -> None:
    lifetime, looked_for_every = 60, 30  # MongoDB's transactionLifetimeLimitSeconds, and half of it
    shortest = sum(EFFECT["retry_delay_seconds"]) * lower_clamp_multiple(1 + EFFECT["retry_jitter_factor"])
    assert shortest > lifetime + looked_for_every
