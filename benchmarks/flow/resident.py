"""What our processes beside Prefect's server cost: a run, an hour without work, and memory."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

import psutil

from benchmarks.rows import Row, at_most
from deployments.runtime import bringup
from tests.support.wait import wait_until
from tiering.embedded.processes import find_descendants, stop_process
from tiering.embedded.progress import measure_work

if TYPE_CHECKING:
    from benchmarks.flow.runs import PrefectApiClient
    from benchmarks.ground import BenchmarkContext
    from tiering.embedded import Stack

NAMES = ("flow.dry_run_cpu_s", "flow.idle_hour_cpu_s", "flow.resident_mb")
IDLE_STACK = "flow.idle_stack_mb"
DRY_RUN_SECONDS_MAX = 1.5
IDLE_HOUR_SECONDS_MAX = 60.0
RESIDENT_MB_MAX = 450.0
STACK_MB_MAX = 1200.0


def measure(
    ground: BenchmarkContext, stack: Stack, api: PrefectApiClient, dry_run: Callable[[], object]
) -> Iterator[Row]:
    """Measure the processes of a stack that has just been used, and finally a run without the fork server."""
    idle_seconds = ground.size(5, 90)
    ground.say(f"{idle_seconds} seconds without a run")
    wait_until(lambda: not api.post("/flow_runs/filter", flow_runs=BUSY), "runs to end")
    resident, worker = (stack.state.process(name) for name in (bringup.FORK_SERVER, bringup.WORKER))
    assert resident is not None, "the stack is up"
    assert worker is not None, "the stack is up"
    before, _ = measure_work([resident.pid, worker.pid])
    time.sleep(idle_seconds)
    idle = (measure_work([resident.pid, worker.pid])[0] - before) / idle_seconds * 3600
    ours = [resident.pid, worker.pid, *(child.pid for child in find_descendants(resident.pid))]
    memory = sum(_proportional_mb(pid) for pid in ours)

    ground.say("a dry run as a fork of the fork server, and without it")
    warm = median(_seconds_of(ours, dry_run) for _ in range(ground.repeats + 1))
    stop_process(resident, signal.SIGTERM, 30.0)
    cold = median(_seconds_of(ours, dry_run) for _ in range(ground.repeats))
    note = "hot-to-warm/market-data with dry_run: the run's processes, without Prefect's server"
    yield at_most("flow.dry_run_cpu_s", "s", warm, DRY_RUN_SECONDS_MAX, note, cold, "python -m prefect.engine")
    due = _runs_of_an_hour(api)
    note = f"fork server and worker, {idle:.0f} s (from {idle_seconds} s idle); {due} runs of an hour, as dry runs"
    yield at_most("flow.idle_hour_cpu_s", "s", idle + due * warm, IDLE_HOUR_SECONDS_MAX, note, None, "")
    note = "fork server and worker: proportional set size"
    yield at_most("flow.resident_mb", "MB", memory, RESIDENT_MB_MAX, note, None, "")


def measure_idle_stack(ground: BenchmarkContext, stack: Stack, api: PrefectApiClient) -> Row:
    """Add up the memory of all of a stack's processes while no flow runs."""
    time.sleep(ground.size(5, 90))
    wait_until(lambda: not api.post("/flow_runs/filter", flow_runs=BUSY), "runs to end")
    roots = [process.pid for process in stack.state.processes().values()]
    pids = {*roots, *(child.pid for pid in roots for child in find_descendants(pid))}
    note = "stores, Prefect's server, fork server, background services and workers: proportional set size"
    return at_most(IDLE_STACK, "MB", sum(map(_proportional_mb, pids)), STACK_MB_MAX, note, None, "")


BUSY = {"state": {"type": {"any_": ["RUNNING", "PENDING"]}}}


def _seconds_of(ours: list[int], dry_run: Callable[[], object]) -> float:
    """Count the CPU seconds of exited children; one of our long-lived processes has reaped each of a run's."""
    before = _ended_seconds(ours)
    dry_run()
    wait_until(lambda: _ended_seconds(ours) > before, "the run's processes to end")
    time.sleep(1)
    return _ended_seconds(ours) - before


def _ended_seconds(ours: list[int]) -> float:
    ticks = 0
    for pid in ours:
        with suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += int(fields[13]) + int(fields[14])
    return ticks / os.sysconf("SC_CLK_TCK")


def _proportional_mb(pid: int) -> float:
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).memory_full_info().pss / 1e6
    return 0.0


def _runs_of_an_hour(api: PrefectApiClient) -> int:
    now = datetime.now(UTC)
    due = {"after_": now.isoformat(), "before_": (now + timedelta(hours=1)).isoformat()}
    scheduled = {"expected_start_time": due, "state": {"type": {"any_": ["SCHEDULED"]}}}
    return len(api.post("/flow_runs/filter", flow_runs=scheduled))
