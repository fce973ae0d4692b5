"""Helpers with which flows run tasks, read their outcomes, and control the edges in Prefect's run graph.

    planned = run_stage(plan_recovery, target)
    restored = after(planned).run(recover_source, recovery, source)

A task can end in three ways. It can complete normally. It can report a problem (`failed_if`), in which case it is red
in the graph but still has a result, and the flow continues. Or it can raise an exception, which ends the flow unless
the flow ran the task as an attempt that may fail.

In a recovery, a recovery test, a repair or a failover, all tasks share one open operation, which holds temporary
servers or a lock. The first task opens the operation in the flow's `ExitStack`, and the other tasks take it as an
argument. Such flows must therefore run their tasks in threads of one process.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from prefect import State, Task, allow_failure
from prefect.futures import PrefectFuture
from prefect.utilities.annotations import quote

from tiering.errors import TieringError


@dataclass(frozen=True)
class Stage[T]:
    """A handle on one Prefect task run. Reading any property waits until the task has ended."""

    task_run: State[T] | PrefectFuture[T]
    upstream: tuple[Stage[Any], ...] = ()
    """The preceding stages, referenced here so that their results are not garbage-collected.

    Otherwise Prefect would draw a false edge to a value that reuses the memory address of an earlier result.
    """

    @property
    def state(self) -> State[T]:
        """The task run's final Prefect state."""
        if isinstance(self.task_run, State):
            return self.task_run
        self.task_run.wait()
        return self.task_run.state

    @property
    def exception(self) -> BaseException | None:
        """The exception that the task has raised, if any."""
        if not self.state.is_final():  # it has not started, because an upstream task failed
            return None
        outcome = self.state.result(raise_on_failure=False)
        return outcome if isinstance(outcome, BaseException) else None

    @property
    def result(self) -> T:
        """The task's result, even if it reported a problem. If the task raised an exception, that is raised again."""
        join_stages(self)
        return cast(T, self.state.result(raise_on_failure=False))

    @property
    def problem(self) -> str | None:
        """Why the task did not complete, or None if it did. A TieringError is given without Prefect's preamble."""
        if self.state.is_completed():
            return None
        return str(self.exception if isinstance(self.exception, TieringError) else self.state.message)


@dataclass(frozen=True)
class NextStage:
    """Starts Prefect tasks that depend on exactly the task runs in `upstream`, so that the run graph shows the right
    edges.
    """

    upstream: tuple[Stage[Any], ...]

    def run[**P, T](self, task: Task[P, T], *args: P.args, **kwargs: P.kwargs) -> Stage[T]:
        """Run a task in the flow's thread. If the task raises an exception, raise it in the flow."""
        stage = self.attempt(task, *args, **kwargs)
        join_stages(stage)
        return stage

    def attempt[**P, T](self, task: Task[P, T], *args: P.args, **kwargs: P.kwargs) -> Stage[T]:
        """Run a task in the flow's thread. An exception is not raised, but is available as `Stage.problem`."""
        return self._start(partial(task, return_state=True), args, kwargs)

    def submit[**P, T](self, task: Task[P, T], *args: P.args, **kwargs: P.kwargs) -> Stage[T]:
        """Start a task in the background, in the flow's task runner. Call `join_stages` to wait for it."""
        return self._start(task.submit, args, kwargs)

    def _start(self, start: Callable[..., Any], args: Sequence[object], kwargs: Mapping[str, object]) -> Stage[Any]:
        # Prefect draws an edge for every input that is a part of an earlier result, even for `()`. So the arguments are
        # quoted, and the results are left out of the states.
        wait_for = [allow_failure(_without_result(stage.task_run)) for stage in self.upstream]
        quoted_kwargs = {name: quote(value) for name, value in kwargs.items()}
        return Stage(start(*map(quote, args), **quoted_kwargs, wait_for=wait_for), self.upstream)


def _without_result[T](task_run: State[T] | PrefectFuture[T]) -> object:
    return task_run.model_copy(update={"data": True}) if isinstance(task_run, State) else task_run


def after(*upstream: Stage[Any]) -> NextStage:
    """Return an object that starts tasks after the given task runs, even if those reported problems."""
    return NextStage(upstream)


def run_stage[**P, T](task: Task[P, T], *args: P.args, **kwargs: P.kwargs) -> Stage[T]:
    """Run a task that has no upstream tasks. If the task raises an exception, raise it in the flow."""
    return after().run(task, *args, **kwargs)


def attempt_stage[**P, T](task: Task[P, T], *args: P.args, **kwargs: P.kwargs) -> Stage[T]:
    """Run a task that has no upstream tasks. An exception is not raised, but is available as `Stage.problem`."""
    return after().attempt(task, *args, **kwargs)


def join_stages(*stages: Stage[Any]) -> None:
    """Wait for the given task runs to end, and raise the first exception among them."""
    # All must end first, or the flow would close an operation that some still use.
    states = [stage.state for stage in stages]
    for state in states:
        outcome = state.result(raise_on_failure=False)  # this raises for a task that could not start
        if isinstance(outcome, BaseException):
            raise outcome


def stages_of[T](task_runs: Iterable[State[T] | PrefectFuture[T]]) -> list[Stage[T]]:
    """Wrap task runs as stages, for tasks that were started directly through Prefect, as with `map`."""
    return [Stage(task_run) for task_run in task_runs]


def results_of[T](stages: Iterable[Stage[T]]) -> list[T]:
    """Wait for the given task runs, and return the results of those that completed."""
    return [stage.result for stage in stages if stage.problem is None]


def problems_of(stages: Mapping[str, Stage[Any]]) -> dict[str, str]:
    """Wait for the given task runs, and return why each unsuccessful one failed, under the same key."""
    return {subject: stage.problem for subject, stage in stages.items() if stage.problem is not None}
