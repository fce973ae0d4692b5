"""Run deployments side by side and wait for their ends, for as long as anything moves."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from deployments import bringup
from deployments.demo.report import Broken
from tiering.embedded import Stack
from tiering.embedded.errors import read_log_tail
from tiering.embedded.processes import is_running
from tiering.embedded.progress import Progress

IDLE_SECONDS_MAX = 180.0
"""Longer than a task rests before it is tried again."""

WORK_SECONDS_MAX = 3600.0
ENDED = ["COMPLETED", "FAILED", "CANCELLED", "CRASHED"]


@dataclass(frozen=True)
class Ended:
    """A run that completed: seconds from submit to end, and from submit to its first line."""

    deployment: str
    wall_s: float
    start_s: float
    state: str


@contextmanager
def connected(stack: Stack) -> Iterator[Any]:
    """Log in to the stack's Prefect server; for as long as that lasts, whatever Prefect does here is done there."""
    from prefect.client.orchestration import get_client
    from prefect.settings import PREFECT_API_AUTH_STRING, PREFECT_API_URL, temporary_settings

    environment = bringup.client_environment(stack)
    login = {setting: environment[setting.name] for setting in (PREFECT_API_URL, PREFECT_API_AUTH_STRING)}
    with temporary_settings(login), get_client(sync_client=True) as client:
        yield client


def run(
    stack: Stack,
    client: Any,
    wanted: Mapping[str, Mapping[str, Any]],
    read_signs: Callable[[], object],
    say: Callable[[str], None],
) -> list[Ended]:
    """Run deployments to their ends.

    `wanted` has the parameters of each `flow/deployment`; `read_signs` reads what changes in the stores as runs get on.

    Raises:
        Broken: one did not complete, the worker ended, or nothing moves any more.
    """
    from prefect.deployments import run_deployment

    names: dict[UUID, str] = {}
    for name, parameters in wanted.items():
        submitted: Any = run_deployment(name, parameters=dict(parameters), timeout=0, as_subflow=False)
        names[submitted.id] = name

    # Counts, and one for all runs: to read a run costs Prefect's server as much as to carry out a small move.
    def count_ended(kind: str, flow_runs: Collection[UUID]) -> int:
        chosen: dict[str, Any] = {"flow_runs": {"id": {"any_": [str(flow_run) for flow_run in flow_runs]}}}
        chosen.setdefault(kind, {})["state"] = {"type": {"any_": ENDED}}
        return int(client.request("POST", f"/{kind}/count", json=chosen).json())  # type: ignore[arg-type]

    def signs() -> object:
        return count_ended("task_runs", names.keys()), read_signs()

    progress = Progress(lambda: _pids(stack), signs, IDLE_SECONDS_MAX, WORK_SECONDS_MAX)
    ended: dict[UUID, Ended] = {}
    while waiting := names.keys() - ended.keys():
        if count_ended("flow_runs", waiting):
            for flow_run in waiting:
                if (found := client.read_flow_run(flow_run)).state.is_final():
                    ended[flow_run] = _account_for(names[flow_run], found)
                    say(f"{names[flow_run]}: {ended[flow_run].state}")
        elif cause := progress.stalled() if is_running(stack.state.process(bringup.WORKER)) else "its worker ended":
            log = read_log_tail(stack.directory / "logs" / f"{bringup.WORKER}.log")
            still = ", ".join(sorted(names[flow_run] for flow_run in waiting))
            raise Broken(f"{still} did not end: {cause}. The worker's log says: {log}")
        else:
            progress.pause()
    return list(ended.values())


def _account_for(name: str, flow_run: Any) -> Ended:
    """Say how long a run took and waited.

    Raises:
        Broken: it did not complete.
    """
    if not flow_run.state.is_completed():
        raise Broken(f"{name} ended as {flow_run.state.name}: {flow_run.state.message}")
    due, began = flow_run.expected_start_time, flow_run.start_time
    waited = max(0.0, (began - due).total_seconds()) if began else 0.0
    wall = (flow_run.state.timestamp - due).total_seconds()
    return Ended(name, wall, waited, f"{flow_run.state.name}: {flow_run.state.message or ''}")


def _pids(stack: Stack) -> list[int]:
    """List who works on runs: not Prefect's server, which is busy with itself when nothing runs."""
    return [process.pid for name, process in stack.state.processes().items() if name != bringup.SERVER]
