"""Read the chains of a move's tasks from Prefect, and make a step fail."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from prefect.client.orchestration import get_client

from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago
from tests.support.wait import wait_until
from tiering.lifecycle import install
from tiering.stores.postgres.connection import execute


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


def chains(flow_run_id: object, groups: int) -> list[list[str]]:
    """Follow the edges of the server's graph from each seal, and return each path as `step: state` of its task runs."""
    runs = {one["id"]: one for one in task_runs(flow_run_id, 5 + 5 * groups)}
    with get_client(sync_client=True) as client:
        nodes = dict(client.request("GET", f"/flow_runs/{flow_run_id}/graph-v2").json()["nodes"])

    def linked(node: dict[str, Any], side: str) -> set[str]:
        return {edge["id"] for edge in node[side]}  # the server repeats an edge for each input of its source

    found = []
    for node in sorted((one for one in nodes.values() if one["label"].startswith("seal ")), key=lambda n: n["label"]):
        (begin,) = linked(node, "parents")
        assert nodes[begin]["label"].startswith("begin moves")
        path = [node]
        while path[-1]["children"]:
            (child,) = linked(path[-1], "children")
            assert linked(nodes[child], "parents") == {path[-1]["id"]}
            path.append(nodes[child])
        found.append([f"{one['label'].split()[0]}: {runs[one['id']]['state_name']}" for one in path])
    return found


def chain(**states: str) -> list[str]:
    return [f"{step}: {states.get(step, 'Completed')}" for step in ("seal", "check", "copy", "verify", "commit")]


def insert_large_days(world: InstalledTable, *days: datetime) -> None:
    """Insert today, and days that have 400,000 rows by their statistics, so that each is a group of its own."""
    for day in (*days, days_ago(0)):
        world.insert_day(day, minutes=10)  # above 50 rows, autovacuum would correct the statistics
    install.prepare_units(world.stores, world.dataset, NOW)
    partitions = [f"market_bars_{day:%Y%m%d}" for day in days]
    with world.stores.hot.transaction("arrange", "statistics") as connection:
        execute(
            connection, "UPDATE pg_class SET reltuples = 400000, relpages = 1 WHERE relname = ANY(%s)", (partitions,)
        )


def at_state(world: InstalledTable, state: str, when: str, action: str) -> None:
    """Make the server run a statement whenever a move that meets a condition is about to reach a state."""
    with world.stores.warm.transaction("arrange", "a trigger") as connection:
        execute(
            connection,
            f"""CREATE FUNCTION tiering.at_state() RETURNS trigger LANGUAGE plpgsql AS
                $$BEGIN {action}; RETURN NEW; END$$;
                CREATE TRIGGER at_state BEFORE UPDATE ON tiering.move FOR EACH ROW
                WHEN (NEW.state = '{state}' AND OLD.state <> '{state}' AND {when})
                EXECUTE FUNCTION tiering.at_state()""",
        )


REFUSE = "RAISE EXCEPTION 'refused by the test' USING ERRCODE = 'XX001'"
