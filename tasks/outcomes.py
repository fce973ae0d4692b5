"""Let a task end as Failed or Skipped while still returning its result. `tasks.stages` reads these states."""

from __future__ import annotations

import logging
from typing import cast
from uuid import UUID

import httpx
from prefect import get_client, runtime
from prefect.states import Completed, Failed

log = logging.getLogger(__name__)


def failed_if[T](problem: str | None, result: T) -> T:
    """Return `result` from a Prefect task, and make the task end as Failed if `problem` is set.

    Even if the task fails, the flow can still read the result through `Stage.result`.
    """
    return cast(T, Failed(message=problem, data=result)) if problem else result


def mark_skipped[T](reason: str, result: T) -> T:
    """Return a task's result, and end the task as Skipped, a completed state."""
    return cast(T, Completed(name="Skipped", message=reason, data=result))


def is_scheduled() -> bool:
    """Return whether Prefect's scheduler created this flow run, possibly from a schedule that is outdated by now."""
    return "auto-scheduled" in runtime.flow_run.tags


def rename_run(run_id: str, name: str) -> None:
    """Rename a flow run. A failure is only logged: the run's work is done."""
    try:
        with get_client(sync_client=True) as client:
            client.set_flow_run_name(UUID(run_id), name)
    except httpx.HTTPError as exc:
        log.warning("could not rename the run to %r: %s", name, type(exc).__name__)
