"""Small units are moved as a group: one that fails stops only itself, and the task runs are named after the group."""

from __future__ import annotations

from collections import Counter
from datetime import datetime
from typing import Any

import pytest
from prefect import flow
from prefect.client.orchestration import get_client
from prefect.utilities.math import lower_clamp_multiple

from flows.lifecycle import hot_to_warm
from tasks import lifecycle as tasks
from tasks.options import EFFECT
from tests.flows.world import artifact, ask, refuse_unit, run
from tests.lifecycle.world import NOW, World, days_ago
from tests.wait import wait_until
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.plan.steps import name_units
from tiering.model import Transition, Unit
from tiering.stores.postgres.connection import execute

DAYS = range(27, 19, -1)
BAD, LEASED, BROKEN, HOPELESS = (days_ago(days) for days in (26, 25, 24, 23))


def task_runs(flow_run_id: object, count: int) -> list[dict[str, Any]]:
    """Wait until `count` task runs of a flow run have ended, and return them. The server learns of them by events."""
    found: list[dict[str, Any]] = []

    def all_ended() -> bool:
        body = {"flow_runs": {"id": {"any_": [str(flow_run_id)]}}, "sort": "EXPECTED_START_TIME_ASC"}
        with get_client(sync_client=True) as client:
            found[:] = client.request("POST", "/task_runs/filter", json=body).json()
        return len([one for one in found if one["end_time"]]) >= count

    wait_until(all_ended, f"{count} task runs that ended")
    return found


@flow(name="one-group")
def one_group(units: dict[int, Unit]) -> tuple[dict[str, str], dict[str, str]]:
    return tasks.move_units(name_units(units.values()), units, NOW, "the group's run")


def spoil(world: World, day: datetime) -> None:
    with world.stores.hot.transaction("spoil", "bars") as connection:
        execute(connection, "UPDATE hot.market_bars SET low = high + 1 WHERE ts = %s", (day,))


@pytest.mark.slow
def test_problem_of_one_unit_does_not_affect_its_group(world: World) -> None:
    for days in (*DAYS, 0):
        world.insert_day(days_ago(days))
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
        ("COMMITTED", 6),
        ("PLANNED", 1),
        ("QUARANTINED", 1),
    ]
    assert "3 violations" in artifact("quarantine-market-bars-2024-05-25-g1")
    epochs = dict(ask(world, "SELECT begin_at, lease_epoch FROM tiering.move"))
    assert epochs[BROKEN] == max(epochs.values()) == 6, "five steps, and one retry of the last"

    runs = task_runs(state.state_details.flow_run_id, 6)
    assert {one["name"]: one["run_count"] for one in runs} == {
        "move 8 units of market_bars, 2024-05-24 … 2024-05-31": 1,
        "seal 8 units of market_bars, 2024-05-24 … 2024-05-31": 1,
        "check 7 units of market_bars, 2024-05-24 … 2024-05-31": 1,
        "copy 6 units of market_bars, 2024-05-24 … 2024-05-31": 1,
        "verify 6 units of market_bars, 2024-05-24 … 2024-05-31": 1,
        "commit 6 units of market_bars, 2024-05-24 … 2024-05-31": 2,
    }
    assert run(hot_to_warm, dataset="market_bars").message.startswith("1 unit done; 1 in quarantine")
    assert len(world.rows()) == len(rows)


@pytest.mark.slow
def test_permanent_failure_names_the_unit_and_fails_its_task_run(world: World) -> None:
    for days in (*DAYS, 0):
        world.insert_day(days_ago(days))
    rows = world.rows()
    refuse_unit(world, HOPELESS, "XX001")
    ended = run(hot_to_warm, dataset="market_bars")
    assert ended.message
    assert ended.message.startswith("1 failed; 7 units done. market_bars/2024-05-28/g1: commit ")
    shown = artifact("hot-to-warm-market-bars")
    assert Counter(row["state"] for row in shown) == {"COMMITTED": 7, "VERIFIED": 1}
    assert [bool(row["problem"]) for row in shown] == [True] + [False] * 7
    runs = task_runs(ended.state_details.flow_run_id, 11)
    (commit,) = (one for one in runs if one["name"].startswith("commit "))
    assert (commit["state_type"], commit["run_count"]) == ("FAILED", 1)
    assert "refused by the test" in commit["state"]["message"]
    assert world.rows() == rows


def test_step_retries_outlast_the_transaction_of_a_killed_run_despite_jitter() -> None:
    lifetime, looked_for_every = 60, 30  # MongoDB's transactionLifetimeLimitSeconds, and half of it
    shortest = sum(EFFECT["retry_delay_seconds"]) * lower_clamp_multiple(1 + EFFECT["retry_jitter_factor"])
    assert shortest > lifetime + looked_for_every
