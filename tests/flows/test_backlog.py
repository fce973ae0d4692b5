"""A backlog moves in bounded runs, each of which queues the next."""

import pytest

from flows.lifecycle import warm_to_cold
from tests.flows.workers import ENDS
from tests.support.setups.flow_runs import ask, refuse_unit, run, states
from tests.support.setups.table_dataset import days_ago
from tests.support.wait import wait_until

POLICY = """
market_data: {{{ages}, retention: 20y}}
sweep: {{run_budget: 1kB}}
datasets:
  market_bars: {{class: market_data, time_column: ts, key: [symbol, market, timeframe, ts, source], unit: 1d}}
"""
DAYS = (3650, 2000, 1000, 800)


@pytest.fixture
def write_policy(world, tmp_path, monkeypatch):
    """Four due units, each of which uses up a run's budget."""

    def write(ages):
        (tmp_path / "backlog.yaml").write_text(POLICY.format(ages=ages))
        monkeypatch.setenv("TIERING_POLICIES", str(tmp_path / "backlog.yaml"))
        return str(tmp_path / "backlog.yaml")

    for days in (*DAYS, 0):
        world.insert_day(days_ago(days))
    return write


def test_a_called_flow_takes_each_pass_to_the_lake_before_the_next(world, write_policy):
    write_policy("warm_to_cold: 2y")
    result = run(warm_to_cold).result()
    assert (result.count, result.backlog, len(result.due)) == (4, 0, 8)
    moves = ask(world, "SELECT begin_at, transition FROM tiering.move ORDER BY move_id")
    assert moves == [(days_ago(days), step) for days in DAYS for step in ("hot-to-warm", "warm-to-cold")]


@pytest.mark.slow
def test_a_deployment_continues_past_a_failing_unit_unless_paused(world, write_policy, processes, fork_server, client):
    processes.variables["TIERING_POLICIES"] = write_policy("hot_to_warm: 7d")
    refuse_unit(world, days_ago(DAYS[0]), "XX001")
    first_run = processes.submit()
    deployment_id = str(client.read_flow_run(first_run).deployment_id)

    def read_runs():
        body = {"flow_runs": {"deployment_id": {"any_": [deployment_id]}}, "sort": "EXPECTED_START_TIME_ASC"}
        runs = client.request("POST", "/flow_runs/filter", json=body).json()
        return [entry for entry in runs if not entry["auto_scheduled"]]

    def committed():
        return [state == "COMMITTED" for _, _, state in states(world)]

    client.request("POST", f"/deployments/{deployment_id}/pause_deployment")
    with processes.worker():
        processes.wait(first_run, *ENDS)
        [paused_run] = read_runs()
        assert "2 units left to the next run by `sweep.run_budget`; no run follows" in paused_run["state"]["message"]
        assert committed() == [False, True]

        client.request("PATCH", f"/deployments/{deployment_id}", json={"schedules": []})  # they go by the real clock
        client.request("POST", f"/deployments/{deployment_id}/resume_deployment")
        processes.submit()
        wait_until(lambda: all(entry["state_type"] in ENDS for entry in read_runs()), "the last run has ended")
    assert committed() == [False, True, True, True]
    assert ["1 unit done" in entry["state"]["message"] for entry in read_runs()] == [True] * 3
