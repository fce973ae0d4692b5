"""Shared keyword arguments for `@task`, which set retries, caching and timeouts for each kind of task.

Retries happen at two levels only. The database and S3 adapters retry a single call for milliseconds, and these options
retry a whole task for minutes. A further level would multiply the attempts.

No task has tags, because Prefect would request a concurrency slot for each tag before every task run.
"""

from __future__ import annotations

from typing import Any

from prefect import Task
from prefect.cache_policies import NO_CACHE
from prefect.client.schemas.objects import State, TaskRun
from prefect.tasks import exponential_backoff

from tiering.errors import LeaseHeld, TransientError
from tiering.lifecycle.plan import StepFailed


def is_transient(task: Task[..., Any], task_run: TaskRun, state: State[Any]) -> bool:
    """Return whether a failed task should be retried, because at least one of its errors is transient.

    LeaseHeld does not count: work that another run has locked is left to that run.
    """
    error = state.result(raise_on_failure=False)
    if isinstance(error, StepFailed):
        error = error.__cause__
    causes = error.exceptions if isinstance(error, ExceptionGroup) else (error,)
    return any(isinstance(cause, TransientError) and not isinstance(cause, LeaseHeld) for cause in causes)


PLAN: dict[str, Any] = {
    # Never cached: the result depends on the stores, which no cache key covers.
    "cache_policy": NO_CACHE,
    "retries": 3,
    "retry_delay_seconds": exponential_backoff(backoff_factor=1),
    "retry_jitter_factor": 0.5,
    "retry_condition_fn": is_transient,
}
"""Options for tasks that only read. Transient errors are retried three times."""

_PAUSES = [2, 4, 8, 16, 30, 45, 45]
EFFECT: dict[str, Any] = PLAN | {"retries": len(_PAUSES), "retry_delay_seconds": _PAUSES}
"""For tasks that write. The retries outlast a database restart, and the locks that a killed run still holds.

MongoDB aborts a killed client's transaction within 90 s: its lifetime is 60 s, and is checked every 30 s.
"""

ONCE: dict[str, Any] = {"cache_policy": NO_CACHE}
"""Options for tasks that are never retried.

These tasks either only call other tasks, which have their own retries, or must succeed the first time.

A test restore or a drill that needs a second attempt has failed, and a repeated recovery needs a new approval.
"""

OPENING: dict[str, Any] = ONCE | {"persist_result": False}
"""Options for tasks that return an object with open connections and keys, which Prefect must never persist."""

BOUNDED: dict[str, Any] = ONCE | {"timeout_seconds": 300}
"""For tasks that send a few HTTP requests. Work that grows with the data relies on `tasks/watchdog.py` instead."""
