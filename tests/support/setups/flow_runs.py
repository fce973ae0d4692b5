"""Shared helpers of flow tests: settings as variables, reading runs and artifacts, and faults from a real server."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Callable
from contextvars import copy_context
from datetime import datetime
from pathlib import Path
from typing import Any

from prefect import Flow
from prefect.client.orchestration import get_client
from prefect.client.schemas.filters import ArtifactFilter, ArtifactFilterKey
from prefect.client.schemas.objects import State
from prefect.flow_runs import resume_flow_run
from psycopg2 import sql
from pydantic import SecretStr

from tests.support.setups.table_dataset import NOW, InstalledTable
from tests.support.wait import wait_until
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute, fetch

PROJECT = Path(__file__).parents[3]


def environment(settings: Settings) -> dict[str, str]:
    """Write settings as the environment variables they are read from."""
    values = settings.model_dump(exclude_none=True) | {"policies": PROJECT / "deployments" / "policies.yaml"}
    return {
        f"TIERING_{name.upper()}": value.get_secret_value() if isinstance(value, SecretStr) else str(value)
        for name, value in values.items()
    }


def run(flow: Flow[..., Any], **parameters: Any) -> State[Any]:
    """Run a flow at the world's now, and return how it ended."""
    state: State[Any] = flow(**{"at": NOW, **parameters}, return_state=True)
    return state


def answered(run: Callable[[], State[Any]], *answers: Callable[[str], str | None]) -> State[Any]:
    """Run a flow that pauses for approval, answer each of its forms, and return its final state.

    An answer gets the phrase that the form shows, and returns what to type, or None to decline.
    """
    ended: list[State[Any]] = []
    # Which server Prefect talks to is known by the context, which a thread does not inherit.
    thread = threading.Thread(target=copy_context().run, args=(lambda: ended.append(run()),), daemon=True)
    with get_client(sync_client=True) as client:

        def find_paused() -> set[str]:
            paused = {"flow_runs": {"state": {"type": {"any_": ["PAUSED"]}}}}
            return {found["id"] for found in client.request("POST", "/flow_runs/filter", json=paused).json()}

        of_other_tests = find_paused()
        thread.start()
        for answer in answers:
            wait_until(lambda: find_paused() - of_other_tests or not thread.is_alive(), "the run asks")
            assert thread.is_alive(), ended
            [run_id] = find_paused() - of_other_tests
            submit_form(run_id, answer(phrase_of(read_form(run_id))))
    wait_until(lambda: ended, "the run ends")
    return ended[0]


def read_form(run_id: Any) -> str:
    """Wait until a run is paused, and return the text of its form, which Prefect stores a moment later."""
    with get_client(sync_client=True) as client:

        def read() -> list[str]:
            state = client.read_flow_run(run_id).state
            assert state is not None
            assert not state.is_final(), state.message
            key = (state.state_details.run_input_keyset or {}).get("description") if state.is_paused() else None
            inputs = client.request("POST", f"/flow_runs/{run_id}/input/filter", json={"prefix": "", "limit": 20})
            return [json.loads(stored["value"]) for stored in inputs.json() if stored["key"] == key]

        return str(wait_until(read, "the form is there")[0])


def phrase_of(form: str) -> str:
    """Return the phrase that a form asks for; "" if there is none."""
    return form.partition("To approve, write: `")[2].partition("`")[0]


def submit_form(run_id: Any, confirm: str | None) -> None:
    """Approve a paused run as Ada, or with None decline it."""
    resume_flow_run(run_id, run_input={"approve": confirm is not None, "approved_by": "Ada", "confirm": confirm or ""})


def artifact(key: str) -> Any:
    """Read the newest artifact of a key: a table's rows, or markdown text. Fails when there is none."""
    filters = ArtifactFilter(key=ArtifactFilterKey(any_=[key]))
    with get_client(sync_client=True) as client:
        found = client.request(
            "POST", "/artifacts/filter", json={"artifacts": filters.model_dump(mode="json"), "sort": "CREATED_DESC"}
        ).json()
    assert found, f"no artifact {key}"
    data = found[0]["data"]
    return json.loads(data) if found[0]["type"] == "table" else data


def task_runs(ended: State[Any], count: int) -> dict[str, dict[str, Any]]:
    """Read a finished run's task runs by name, once the server has recorded the last state of `count` of them."""
    body = {"flow_runs": {"id": {"any_": [str(ended.state_details.flow_run_id)]}}}
    with get_client(sync_client=True) as client:

        def read() -> dict[str, dict[str, Any]]:
            found = client.request("POST", "/task_runs/filter", json=body).json()
            settled = [one for one in found if one["state_name"] in ("Completed", "Skipped", "Failed", "NotReady")]
            return {one["name"]: one for one in settled} if len(settled) >= count else {}

        return wait_until(read, f"{count} task runs")


def upstream_tasks(ended: State[Any], count: int) -> dict[str, list[str]]:
    """Read the graph of a finished run: the names of the tasks that each task has an edge from."""
    runs = task_runs(ended, count)
    names = {run["id"]: name for name, run in runs.items()}
    return {
        name: sorted({names[edge["id"]] for edges in run["task_inputs"].values() for edge in edges})
        for name, run in runs.items()
    }


def failed_tasks(ended: State[Any], count: int) -> list[str]:
    """List the tasks of a finished run that have failed, without the suffix that Prefect gives their runs."""
    runs = task_runs(ended, count)
    return sorted(re.sub("-[0-9a-f]{3}$", "", name) for name, one in runs.items() if one["state_type"] == "FAILED")


def states(world: InstalledTable) -> list[tuple[str, str, str]]:
    """List (unit's day, transition, state) of every move, in order."""
    return [
        (f"{begin:%Y-%m-%d}", transition, state)
        for begin, transition, state in ask(
            world, "SELECT begin_at, transition, state FROM tiering.move ORDER BY begin_at, move_id"
        )
    ]


def ask(world: InstalledTable, statement: str) -> list[tuple[Any, ...]]:
    """Query the warm database."""
    with world.stores.warm.transaction("ask", "the ledger") as connection:
        return fetch(connection, statement)


def refuse_unit(world: InstalledTable, begin: datetime, sqlstate: str, times: int | None = None) -> None:
    """Make the server itself refuse to record the unit's new place: with an error, the first `times` times or always.

    A sequence counts, because it is not rolled back with the refused transaction.
    """
    body = """BEGIN
        IF NEW.begin_at = {begin} AND nextval('tiering.refusals') <= {times} THEN
            RAISE EXCEPTION 'refused by the test' USING ERRCODE = {sqlstate};
        END IF;
        RETURN NEW;
    END"""
    text = sql.SQL(body).format(
        begin=sql.Literal(begin), times=sql.Literal(times or 2**60), sqlstate=sql.Literal(sqlstate)
    )
    with world.stores.warm.transaction("arrange", "a fault") as connection:
        execute(connection, "CREATE SEQUENCE tiering.refusals")
        execute(
            connection,
            sql.SQL("CREATE FUNCTION tiering.refuse() RETURNS trigger LANGUAGE plpgsql AS {}").format(
                sql.Literal(text.as_string(connection))
            ),
        )
        execute(
            connection,
            """CREATE TRIGGER refuse BEFORE INSERT OR UPDATE ON tiering.unit
               FOR EACH ROW EXECUTE FUNCTION tiering.refuse()""",
        )
