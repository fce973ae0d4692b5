"""Give the steps of the demo their database and S3 connections, and let them run Prefect deployments and wait."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any
from uuid import UUID

from deployments.demo import data, terminal
from deployments.demo.report import DemoFailed
from deployments.runtime import bringup
from tiering.context import load_policies
from tiering.embedded import Stack, WaitProgress, is_running, read_log_tail
from tiering.settings import Settings
from tiering.stores.opening import Stores, open_stores

IDLE_SECONDS_MAX = 180.0
"""How long runs may make no progress before the demo fails. This exceeds the delay before a task is retried."""

WORK_SECONDS_MAX = 3600.0
POLL_SECONDS = 1.0
ENDED = ["COMPLETED", "FAILED", "CANCELLED", "CRASHED"]


@dataclass(frozen=True)
class CompletedRun:
    """A completed Prefect flow run of the demo, with how long it waited to start and how long it took in total."""

    deployment: str
    wall_s: float
    start_s: float
    state: str


@dataclass(frozen=True)
class Demo:
    """The servers, connections and settings that all steps of the demo share.

    Attributes:
        place: The demo's directory.
        prefect: A client for the demo's Prefect server.
        now: The time from which the age of the data is measured.
    """

    place: Path
    stack: Stack
    settings: Settings
    stores: Stores
    prefect: Any
    now: datetime

    def run(self, requests: Mapping[str, Mapping[str, Any]]) -> list[CompletedRun]:
        """Run deployments concurrently and wait for all; `requests` has the parameters of each `flow/deployment`.

        Raises:
            DemoFailed: a run did not complete, the worker exited, or there is no progress.
        """
        from prefect.deployments import run_deployment

        names: dict[UUID, str] = {}
        for name, parameters in requests.items():
            terminal.say(f"prefect deployment run {name}")
            new_run: Any = run_deployment(name, parameters=dict(parameters), timeout=0, as_subflow=False)
            names[new_run.id] = name

        def markers() -> object:
            return self._count_ended("task_runs", names.keys()), data.read_progress(self.stores)

        progress = WaitProgress(lambda: _pids(self.stack), markers, IDLE_SECONDS_MAX, WORK_SECONDS_MAX)
        completed: dict[UUID, CompletedRun] = {}
        while pending_ids := names.keys() - completed.keys():
            if self._count_ended("flow_runs", pending_ids):
                for flow_run in pending_ids:
                    if (current := self.prefect.read_flow_run(flow_run)).state.is_final():
                        run = completed[flow_run] = _summarize(names[flow_run], current)
                        terminal.progress(run.deployment, run.state)
                continue
            has_worker = is_running(self.stack.state.process(bringup.WORKER))
            if cause := progress.stall_reason() if has_worker else "the worker exited":
                log = read_log_tail(self.stack.directory / "logs" / f"{bringup.WORKER}.log")
                pending_names = ", ".join(sorted(names[flow_run] for flow_run in pending_ids))
                raise DemoFailed(f"{pending_names} did not finish: {cause}. The end of the worker's log: {log}")
            time.sleep(POLL_SECONDS)
        return list(completed.values())

    def _count_ended(self, kind: str, flow_runs: Collection[UUID]) -> int:
        """Count how many of these flow runs, or of their task runs, have ended.

        This uses a single request, because reading a run costs the Prefect server as much as a small move.
        """
        filters: dict[str, Any] = {"flow_runs": {"id": {"any_": [str(flow_run) for flow_run in flow_runs]}}}
        filters.setdefault(kind, {})["state"] = {"type": {"any_": ENDED}}
        return int(self.prefect.request("POST", f"/{kind}/count", json=filters).json())


@contextmanager
def open_demo(stack: Stack, place: Path, now: datetime) -> Iterator[Demo]:
    """Connect to the demo's databases and S3, and direct this process's Prefect calls to the demo's Prefect server."""
    from prefect.client.orchestration import get_client
    from prefect.settings import PREFECT_API_AUTH_STRING, PREFECT_API_URL, temporary_settings

    file = place / "deployments" / "policies.yaml"
    settings = stack.settings().model_copy(update={"policies": file, "journal_dir": place / "journal"})
    environment = bringup.client_environment(stack)
    login: dict[Any, str] = {
        setting: environment[setting.name] for setting in (PREFECT_API_URL, PREFECT_API_AUTH_STRING)
    }
    with (
        temporary_settings(login),
        get_client(sync_client=True) as client,
        open_stores(settings, load_policies(file)) as stores,
    ):
        yield Demo(place, stack, settings, stores, client, now)


def _summarize(name: str, flow_run: Any) -> CompletedRun:
    """Compute how long a finished run took and how long it waited.

    Raises:
        DemoFailed: it did not complete.
    """
    if not flow_run.state.is_completed():
        raise DemoFailed(f"{name} ended as {flow_run.state.name}: {flow_run.state.message}")
    due = flow_run.expected_start_time
    began = flow_run.start_time
    waited = max(0.0, (began - due).total_seconds()) if began else 0.0
    wall = (flow_run.state.timestamp - due).total_seconds()
    return CompletedRun(name, wall, waited, f"{flow_run.state.name}: {flow_run.state.message or ''}")


def _pids(stack: Stack) -> list[int]:
    """List the PIDs of the demo's processes, except the Prefect server, which uses CPU even when it is idle."""
    return [process.pid for name, process in stack.state.processes().items() if name != bringup.SERVER]
