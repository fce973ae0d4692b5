"""Run the stages of one operation, such as a drill, as separate tasks.

Such tasks pass only small frozen values. The operation itself, with its scratch servers, connections or lease, stays
open in the flow's `resource_scope` block, so these flows run their tasks in threads.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from typing import TypeVar

from prefect import State, allow_failure
from prefect.futures import PrefectFuture

from tasks.outcomes import result_of, states_of

T = TypeVar("T")

_resources: ContextVar[tuple[ExitStack, list[object]]] = ContextVar("resources of the flow run")


@contextmanager
def resource_scope() -> Iterator[None]:
    """Close the resources from `hold_resource` when the block ends, also after a failure or a cancellation."""
    # Prefect attaches its handler to the extra loggers, but leaves their level at the root's WARNING.
    logging.getLogger("tiering").setLevel(logging.INFO)
    with ExitStack() as stack:
        token = _resources.set((stack, []))
        try:
            yield
        finally:
            _resources.reset(token)


def hold_resource(manager: AbstractContextManager[T]) -> T:
    """Open a resource until the flow's `resource_scope` block ends. Call such a task directly, without `submit`."""
    stack, open_resources = _resources.get()
    open_resources.append(resource := stack.enter_context(manager))
    return resource


def held_resource(kind: type[T]) -> T:
    """Return the resource of a class that an earlier task has opened with `hold_resource`."""
    return next(resource for resource in _resources.get()[1] if isinstance(resource, kind))


def after_stages(*stages: PrefectFuture[T] | State[T]) -> list[object]:
    """Return the `wait_for` of a task that runs after these, also if they have failed.

    Prefect draws an edge for every input that has the `id()` of a part of an earlier result, even for `()` or a reused
    address. So results are left out of the states, and kept alive until the end of the `resource_scope` block.
    For the same reason, flows `quote` the arguments that they take from a result.
    """
    if scope := _resources.get(None):
        scope[1].extend(stages)
    states = [stage.model_copy(update={"data": True}) if isinstance(stage, State) else stage for stage in stages]
    return [allow_failure(stage) for stage in states]


def reraise_task_error(state: State[T]) -> State[T]:
    """Return the state of a task, which may have found a problem. If the task raised an exception, raise it."""
    result_of(state)
    return state


def results_of(futures: Iterable[PrefectFuture[T]]) -> list[T]:
    """Wait for all submitted tasks, and return their results as `result_of` does."""
    # All tasks end before an error is raised, or `resource_scope` would close resources that some still use.
    return [result_of(state) for state in list(states_of(futures))]
