"""Task states: set one for work that found a problem or had nothing to do, and read them in a flow."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from typing import TypeVar, cast
from uuid import UUID

import httpx
from prefect import State, get_client, runtime
from prefect.futures import PrefectFuture
from prefect.states import Completed, Failed

from tiering.errors import TieringError

log = logging.getLogger(__name__)

T = TypeVar("T")


def failed_if(problem: str, result: T) -> T:
    """Return a task's result. With a problem, the task ends as Failed, and `result_of` still gives the result."""
    return cast(T, Failed(message=problem, data=result)) if problem else result


def mark_skipped(reason: str, result: T) -> T:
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


def states_of(futures: Iterable[PrefectFuture[T]]) -> Iterator[State[T]]:
    """Wait for each submitted task in turn, and yield its state."""
    for future in futures:
        future.wait()
        yield future.state


def result_of(state: State[T]) -> T:
    """Return the result of a task, also of one that `failed_if` failed. If the task raised an exception, raise it."""
    result = state.result(raise_on_failure=False)
    if isinstance(result, BaseException):
        raise result
    return result


def error_of(state: State[T]) -> str:
    """Describe why a task did not complete. A TieringError is given without Prefect's preamble."""
    error = state.result(raise_on_failure=False) if state.is_failed() else None
    return str(error if isinstance(error, TieringError) else state.message)
