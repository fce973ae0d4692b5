"""How tasks are run: when they are tried again, and on what they fan out.

A driver's call is tried again by its store (milliseconds), a step by these options (minutes); nothing else retries,
or attempts would multiply. No task has tags: Prefect asks its server for a slot per tag, before every task run.
"""

from __future__ import annotations

from typing import Any

from prefect import Task
from prefect.cache_policies import NO_CACHE
from prefect.client.schemas.objects import State, TaskRun
from prefect.task_runners import TaskRunner, ThreadPoolTaskRunner
from prefect.tasks import exponential_backoff

from tiering.errors import LeaseHeld, TransientError
from tiering.settings import load_settings


def is_transient(task: Task[..., Any], task_run: TaskRun, state: State[Any]) -> bool:
    """Tell whether trying again may help, with one unit of a group at least.

    A leased unit is being worked on by another run: leave it to that one.
    """
    error = state.result(raise_on_failure=False)
    causes = error.exceptions if isinstance(error, ExceptionGroup) else (error,)
    return any(isinstance(cause, TransientError) and not isinstance(cause, LeaseHeld) for cause in causes)


PLAN: dict[str, Any] = {
    # Never cached: the answer depends on the stores, which no cache key can see.
    "cache_policy": NO_CACHE,
    "retries": 3,
    "retry_delay_seconds": exponential_backoff(backoff_factor=1),
    "retry_jitter_factor": 0.5,
    "retry_condition_fn": is_transient,
}
"""For tasks that read."""

_PAUSES = [2, 4, 8, 16, 30, 45, 45]
EFFECT: dict[str, Any] = PLAN | {"retries": len(_PAUSES), "retry_delay_seconds": _PAUSES}
"""For tasks that change something: enough patience for a database to restart, and for what a killed run still holds.

MongoDB ends a killed client's transaction after 90 s at most: it lives for 60, and is looked for every 30.
"""

CHAIN: dict[str, Any] = {"cache_policy": NO_CACHE}
"""For tasks that only call others: those have retries of their own."""


def open_runner() -> TaskRunner[Any]:
    """Choose what a flow fans out on: the Dask cluster of TIERING_DASK_SCHEDULER, else TIERING_FAN_OUT threads."""
    settings = load_settings()
    if settings.dask_scheduler is None:
        return ThreadPoolTaskRunner(max_workers=settings.fan_out)
    from prefect_dask.task_runners import DaskTaskRunner  # 1 s, paid only by those who use it

    return DaskTaskRunner(address=settings.dask_scheduler)
