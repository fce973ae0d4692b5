"""What Prefect adds: from a deployment's submission to the flow's first line, and per unit beside the data's time."""

from __future__ import annotations

import json
import shutil
import time
import urllib.request
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.flow import resident
from benchmarks.ground import OLD, BenchmarkContext, fill, lay_out
from benchmarks.moves import bars
from benchmarks.rows import Group, Row, at_most
from benchmarks.world import DATASET, DAY, NOW, opened
from deployments.demo import data as demo_data
from deployments.runtime import bringup
from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.progress import measure_work
from tiering.model import State, Unit
from tiering.policy.spans import unit_bounds
from tiering.stores.opening import Stores
from tiering.tradingagents.seed import api as history

DEPLOYMENT = "hot-to-warm/market-data"
UP = ("flow.up_first_s", "flow.up_again_s")
UNITS = 12
SECONDS_MAX = 6.0
POLL_SECONDS = 0.25
FIRST_LINE = "after it was scheduled"
"""The flow's first log line reports how long after its scheduled time it started."""


@dataclass(frozen=True)
class PrefectApiClient:
    """A client of the Prefect server's REST API."""

    url: str
    login: str

    @classmethod
    def of(cls, stack: Stack) -> PrefectApiClient:
        """The server of a stack that is up."""
        environment = bringup.client_environment(stack)
        return cls(environment["PREFECT_API_URL"], environment["PREFECT_API_AUTH_STRING"])

    def get(self, path: str) -> Any:
        """Read one thing."""
        return self.ask("GET", path)

    def post(self, path: str, **body: object) -> Any:
        """Create or search."""
        return self.ask("POST", path, body)

    def ask(self, method: str, path: str, body: object = None) -> Any:
        """Send a request; return what the answer has."""
        head = {"Content-Type": "application/json", "Authorization": f"Basic {b64encode(self.login.encode()).decode()}"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, head, method=method)
        with urllib.request.urlopen(request, timeout=30) as answer:
            return json.loads(answer.read() or "null")


def install_history(stores: Stores, *, is_small: bool) -> None:
    """Install every dataset, and seed the demo's history or a small one."""
    now = datetime.now(UTC)
    demo_data.install(stores, now)
    if is_small:
        for data_class in stores.policies.classes:
            history.seed(stores, now, history.SeedScale(symbols=3, days=1), data_class=data_class.name)
    else:
        demo_data.seed(stores, now)


@contextmanager
def _new_project(ground: BenchmarkContext) -> Iterator[Path]:
    """Yield a project with the shipped policy, and stop its stack afterwards."""
    project = ground.directory / "project"
    (project / "deployments").mkdir(parents=True)
    shutil.copy(bringup.PROJECT / "prefect.yaml", project)
    for file in (bringup.PROJECT / "deployments").glob("*.yaml"):
        shutil.copy(file, project / "deployments")
    ground.say("Prefect: server, deployments, worker")
    try:
        # A port of its own: the well-known one may be another stack's at any moment.
        Stack(project / ".stack").state.port(bringup.SERVER)
        yield project
    finally:
        bringup.down(project / ".stack")


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Start everything but the background services, and run the real deployment."""
    with _new_project(ground) as project:
        for name in UP:
            bringup.down(project / ".stack")
            timings = bringup.up(project / ".stack", project, guarded=False)
            yield at_most(name, "s", sum(astuple(timings)), None, str(timings), None, "")
        yield from _measure(ground, Stack(project / ".stack"))


def run_idle_stack(ground: BenchmarkContext) -> Iterator[Row]:
    """Start everything, as `make up` does, and leave it idle."""
    with _new_project(ground) as project:
        bringup.up(project / ".stack", project)
        stack = Stack(project / ".stack")
        yield resident.measure_idle_stack(ground, stack, PrefectApiClient.of(stack))


def _measure(ground: BenchmarkContext, stack: Stack) -> Iterator[Row]:
    api = PrefectApiClient.of(stack)
    with opened(stack.settings(), DAY) as (stores, dataset):
        lay_out(stores, dataset)
        walk = bars.Walk(ground.seed)
        for number in range(UNITS):
            unit = Unit(DATASET, *unit_bounds(OLD + timedelta(days=number), DAY))
            fill(stores, dataset, unit, [walk.chunk(unit.begin, 20)])
        ground.say("from submission to the flow's first line, by dry runs")
        waits = [_submit(api, dry_run=True)[1] for _ in range(ground.repeats + 1)][1:]
        note = f"submit by the API → worker → the flow's first log line; median of {len(waits)} dry runs, after one"
        yield at_most("flow_overhead_seconds", "s", median(waits), SECONDS_MAX, note, None, "")

        ground.say(f"{UNITS} units through the deployment")
        run_id, _ = _submit(api, dry_run=False)
        data = {
            record.unit.name: sum(record.stage_seconds.values())
            for record in stores.ledger.moves(DATASET, [State.COMMITTED])
        }
    assert len(data) == UNITS, f"{len(data)} units were moved, not {UNITS}"
    whole = wait_until(lambda: _task_seconds(api, run_id), "the task runs to be recorded")
    note = "the units' task runs less the time in the stores, per unit; beside it the time in the stores"
    extra = (whole - sum(data.values())) / UNITS
    yield at_most("flow_overhead_per_unit_seconds", "s", extra, None, note, median(data.values()), "our own data time")
    yield _expire_runs(ground, stack, api)
    yield from resident.measure(ground, stack, api, lambda: _submit(api, dry_run=True))


def _expire_runs(ground: BenchmarkContext, stack: Stack, api: PrefectApiClient) -> Row:
    """Submit every `expire` deployment at once with nothing due, so that all of the time is overhead."""
    deployments = api.post("/deployments/filter", flows={"name": {"any_": ["expire"]}})
    pids = {name: stack.state.processes()[name].pid for name in (bringup.FORK_SERVER, bringup.SERVER, "postgres")}

    def poll(run: str) -> Any:
        time.sleep(2 * POLL_SECONDS)  # each request takes CPU time from the runs
        return _terminal(api, run)

    def once() -> list[float]:
        began = datetime.now(UTC)
        before = [measure_work([pid])[0] for pid in pids.values()]
        paths = (f"/deployments/{one['id']}/create_flow_run" for one in deployments)
        runs = [api.post(path, parameters={"at": NOW.isoformat()})["id"] for path in paths]
        ended = [wait_until(partial(poll, run), "the flow run to end") for run in runs]
        assert {state["type"] for state in ended} == {"COMPLETED"}, ended
        last = max(datetime.fromisoformat(state["timestamp"]) for state in ended)
        used = [measure_work([pid])[0] - then for pid, then in zip(pids.values(), before, strict=True)]
        return [(last - began).total_seconds(), *used]

    seconds, *used = map(median, zip(*(once() for _ in range(ground.pairs)), strict=True))
    cpu = ", ".join(f"{name} {one:.1f}" for name, one in zip(pids, used, strict=True))
    note = f"{len(deployments)} runs, from submission to the last one's end; CPU seconds: {cpu}"
    return at_most("flow.expire_runs_s", "s", seconds, None, note, None, "")


def _submit(api: PrefectApiClient, dry_run: bool) -> tuple[str, float]:
    """Run the deployment to its end; return the run's id and the seconds to its first line."""
    deployment = api.get(f"/deployments/name/{DEPLOYMENT}")["id"]
    parameters = {"data_class": None, "dataset": DATASET, "at": NOW.isoformat(), "dry_run": dry_run}
    began = datetime.now(UTC)
    run_id = api.post(f"/deployments/{deployment}/create_flow_run", parameters=parameters)["id"]
    ended = wait_until(lambda: _terminal(api, run_id), "the flow run to end")
    assert ended["type"] == "COMPLETED", ended["message"]
    first = wait_until(lambda: _first_line(api, run_id), "the flow's first line")
    return run_id, (first - began).total_seconds()


def _terminal(api: PrefectApiClient, run_id: str) -> Any:
    state = api.get(f"/flow_runs/{run_id}")["state"]
    return state if state["type"] in ("COMPLETED", "FAILED", "CRASHED", "CANCELLED") else None


def _first_line(api: PrefectApiClient, run_id: str) -> datetime | None:
    logs = api.post("/logs/filter", logs={"flow_run_id": {"any_": [run_id]}}, sort="TIMESTAMP_ASC")
    found = [log["timestamp"] for log in logs if FIRST_LINE in log["message"]]
    return datetime.fromisoformat(found[0].replace("Z", "+00:00")) if found else None


def _task_seconds(api: PrefectApiClient, run_id: str) -> float | None:
    """Seconds from each group's seal to the end of its commit, once all are recorded (events, so a little later)."""
    runs = api.post("/task_runs/filter", flow_runs={"id": {"any_": [run_id]}})
    ended = {run["name"]: run for run in runs if run["state_type"] == "COMPLETED"}
    seconds = 0.0
    units = 0
    for group in (name.removeprefix("commit ") for name in ended if name.startswith("commit ")):
        if seal := ended.get(f"seal {group}"):
            end = datetime.fromisoformat(ended[f"commit {group}"]["end_time"])
            seconds += (end - datetime.fromisoformat(seal["start_time"])).total_seconds()
            units += int(group.split()[0]) if " units of " in group else 1  # `12 units of …`, or the name of one
    return seconds if units == UNITS else None


NAMES = (*UP, "flow_overhead_seconds", "flow_overhead_per_unit_seconds", "flow.expire_runs_s", *resident.NAMES)
GROUPS = (
    Group(NAMES, run, full_only=("flow.idle_hour_cpu_s",), services=()),
    Group((resident.IDLE_STACK,), run_idle_stack, full_only=(resident.IDLE_STACK,), services=()),
)
