"""Detect hung tasks by running them under the flow run's watchdog (`tiering/monitor/watchdog.py`).

If a flow run makes no progress, the hung task and all later tasks fail with NoProgress, and the flow ends as it does
after any failure. If the task still does not end, the whole process exits. That last resort is used only in a process
that a Prefect worker started for one of Tiering's flows.
"""

from __future__ import annotations

import functools
import logging
import os
import signal
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from contextvars import Context, copy_context
from typing import TYPE_CHECKING
from uuid import UUID

from prefect import get_client, runtime
from prefect.context import FlowRunContext, TaskRunContext
from prefect.logging.handlers import APILogWorker
from prefect.states import Failed

from tiering import embedded, monitor
from tiering.errors import NoProgress
from tiering.settings import load_watchdog_settings
from tiering.stores import activity

from .logs import is_shipped, prepare_logging

if TYPE_CHECKING:
    from tiering.monitor import ProgressWatchdog

log = logging.getLogger("tiering")

_creating = threading.Lock()


@contextmanager
def watch_progress() -> Iterator[None]:
    """Stop a task if it makes no progress. Use this as a decorator or a `with` block.

    It does nothing outside a task, or when nested.

    Raises:
        NoProgress: the flow run was stopped, before or during the body.
    """
    context = TaskRunContext.get()
    if context is None or activity.current_activity.get() is not None:
        yield
        return
    prepare_logging()  # on a Dask worker and in a user's flow, no flow of ours has done it
    run = context.task_run
    # `lru_cache` alone would let concurrent tasks each create a watchdog for the same run.
    with _creating:
        watchdog = _watchdog_of(run.flow_run_id or run.id, run.flow_run_run_count)
    with watchdog.step(str(run.id), run.name) if watchdog else nullcontext():
        yield


@functools.lru_cache(maxsize=256)
def _watchdog_of(run_id: UUID, attempt: int) -> ProgressWatchdog | None:
    """Return the watchdog of one attempt of a run in this process, or None if the setting disables it."""
    if not (seconds := load_watchdog_settings().no_progress_seconds):
        return None
    give_up = functools.partial(_exit_in_context, copy_context()) if _has_own_process() else _keep_waiting
    return monitor.ProgressWatchdog(runtime.flow_run.flow_name or runtime.task_run.task_name, seconds, give_up)


def _has_own_process() -> bool:
    """Return whether a worker started this process for the current flow run, and the flow is in `flows/`."""
    context = FlowRunContext.get()
    if context is None or context.flow is None or context.flow_run is None:
        return False
    started_for = Context().run(lambda: runtime.flow_run.id)  # outside any run, Prefect reads the worker's variable
    return is_shipped(context.flow.fn) and started_for == str(context.flow_run.id)


def _keep_waiting(error: NoProgress, _: Mapping[str, str]) -> None:
    log.error("%s The task cannot be interrupted, and fails when its call returns.", error)


def _exit_in_context(context: Context, error: NoProgress, task_runs: Mapping[str, str]) -> None:
    context.run(_fail_run_and_exit, error, task_runs)  # the watchdog's thread knows neither the run nor its server


def _fail_run_and_exit(error: NoProgress, task_runs: Mapping[str, str]) -> None:
    """Mark the hung flow run as failed and exit the process. Its work is resumed later, as after any crash."""
    find_descendants = embedded.find_descendants  # imported now, so that the kills follow the new state at once
    state = functools.partial(Failed, message=f"NoProgress: {error}")
    try:
        log.error("%s The task cannot be interrupted, so its process exits.", error)
        with get_client(sync_client=True) as client:
            client.set_flow_run_state(runtime.flow_run.id, state(), force=True)  # this frees the deployment's slot
            for task_run in task_runs:
                client.set_task_run_state(UUID(task_run), state(), force=True)
        APILogWorker.drain_all(timeout=10)
    finally:
        # Child processes are killed last, or a test restore could blame its backup for the scratch server's death.
        try:
            for process in find_descendants(os.getpid()):
                embedded.send_signal(process, signal.SIGKILL)
        finally:
            # `sys.exit` would end only the watchdog's thread.
            os._exit(1)
