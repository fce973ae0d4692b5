"""The Prefect task runner for the flows that move data between tiers.

Tasks run in threads, or on a Dask cluster if TIERING_DASK_SCHEDULER is set.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack
from functools import cached_property
from typing import Any, Self

from prefect import State, Task, allow_failure
from prefect.client.schemas.objects import RunInput, TaskRunResult
from prefect.context import FlowRunContext
from prefect.futures import PrefectFuture
from prefect.task_runners import TaskRunner, ThreadPoolTaskRunner

from tiering.lifecycle.plan import MoveStep
from tiering.settings import load_settings


class ThreadsOrDask(TaskRunner[Any]):
    """A task runner that delegates to Prefect's `ThreadPoolTaskRunner` or `DaskTaskRunner`.

    The choice is made from the settings when a run submits its first task.

    Importing a flow therefore reads no settings, and a run with nothing to move does not connect to Dask.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._closing = ExitStack()

    def duplicate(self) -> Self:
        """Return a new runner; Prefect calls this for each flow run."""
        return type(self)()

    def __exit__(self, *error: Any) -> None:
        self._closing.__exit__(*error)
        super().__exit__(*error)

    @cached_property
    def _runner(self) -> Any:
        settings = load_settings()
        if settings.dask_scheduler is None:
            # A submitted step occupies a thread while it waits for the step before it, so each needs its own.
            return self._closing.enter_context(ThreadPoolTaskRunner(max_workers=settings.fan_out * len(MoveStep)))
        from prefect_dask.task_runners import DaskTaskRunner  # 1 s, paid only by those who use it

        return self._closing.enter_context(DaskTaskRunner(address=settings.dask_scheduler))

    @property
    def cluster_threads(self) -> int:
        """The number of tasks that the Dask cluster can run at once; 0 without one."""
        return 0 if isinstance(self._runner, ThreadPoolTaskRunner) else sum(self._runner.client.nthreads().values())

    def submit(
        self,
        task: Task[..., Any],
        parameters: dict[str, Any],
        wait_for: Iterable[PrefectFuture[Any]] | None = None,
        dependencies: dict[str, set[RunInput]] | None = None,
    ) -> Any:
        """Submit a task to the threads or the cluster, and return its future."""
        if not isinstance(self._runner, ThreadPoolTaskRunner):
            # Dask turns `allow_failure` into a plain tuple. Pass the result or the error instead, and keep the edge.
            parameters = dict(parameters)
            dependencies = dict(dependencies or {})
            for name, value in parameters.items():
                if isinstance(value, allow_failure):
                    upstream: Any = value.unwrap()
                    parameters[name] = self._runner.client.submit(_result_or_error, upstream.wrapped_future)
                    dependencies[name] = {TaskRunResult(id=upstream.task_run_id)}
        return self._runner.submit(task, parameters, wait_for, dependencies)


def _result_or_error(state: State[Any]) -> Any:
    return state.result(raise_on_failure=False)


def groups_at_once() -> int:
    """Return how many groups of moves the current flow run handles in parallel.

    This is TIERING_FAN_OUT, or the number of threads if the run uses a Dask cluster.
    """
    run = FlowRunContext.get()
    threads = run.task_runner.cluster_threads if run and isinstance(run.task_runner, ThreadsOrDask) else 0
    return max(load_settings().fan_out, threads)
