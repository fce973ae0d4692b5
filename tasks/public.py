"""Tasks for your own Prefect flows: load a file, check the data's quality, and move the data between tiers.

See docs/optional/your-prefect.md.

The names, parameters and results in this module are stable. The other modules of `tasks` are internal.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from prefect import State, Task, allow_failure, get_run_logger, runtime, task

from tiering import errors, lifecycle
from tiering.context import load_policies, reuse_stores, select_families
from tiering.ingest import files
from tiering.lifecycle import MoveRun
from tiering.lifecycle.plan import (
    FLOW_TRANSITIONS,
    LEAVING_HOT,
    MoveGroup,
    RunReport,
    TimeRange,
    Verdict,
    plan_rounds,
    require_zone,
)
from tiering.model import Dataset, Receipt, Transition
from tiering.model.text import abbreviate, plural
from tiering.settings import load_settings

from .lifecycle import check, choose_datasets, commit, copy, group_of, seal, take_receipts, verify
from .options import EFFECT, ONCE
from .run_steps import TaskSteps
from .stores import open_task_stores

if TYPE_CHECKING:
    from tiering.ingest.files.api import LoadedFile

__all__ = ["Verdict", "flow_result", "load_file", "move_range", "run_checkpoint"]

PAUSE_SECONDS_MAX = 30
WAIT_SECONDS_MAX = 6 * 3600
"""How long a task waits, in seconds, for time ranges that another run is moving."""


def flow_result[T](state: State[T]) -> T:
    """Return the result of a Tiering flow that was called with `return_state=True`, also if its run has failed.

    Raises:
        Exception: the run ended before it had a result, for example because of a wrong parameter.
    """
    result = state.result(raise_on_failure=False)
    if not isinstance(result, BaseException):
        return result
    if "result" not in vars(result):
        raise result
    return cast(T, vars(result)["result"])


@task(name="load file", task_run_name="load {dataset}", **EFFECT)
def load_file(
    path: str | Path,
    dataset: str,
    *,
    constants: Mapping[str, str] | None = None,
    columns: Mapping[str, str] | None = None,
    zone: str | None = None,
    on_conflict: str = "refuse",
) -> LoadedFile:
    """Load a file into a dataset's hot table in one transaction, as `tiering load` does. Safe to repeat.

    Args:
        constants: Fixed values, by column name, for columns that the file lacks (`--set`).
        columns: A mapping from the file's column names to the table's column names (`--map`).
        zone: The time zone for timestamps that do not specify one (`--zone`).
        on_conflict: What to do if any tier already has a different row with the same key: refuse, skip or replace.

    Raises:
        SchemaMismatch: the file is invalid, and nothing was loaded. The error gives the lines.
    """
    with open_task_stores() as stores:
        return files.api.load_user_file(
            stores, Path(path), dataset, _now(None), constants or {}, columns or {}, zone, on_conflict
        )


@task(name="run checkpoint", task_run_name="checkpoint {dataset}", **ONCE)
def run_checkpoint(
    dataset: str, begin: datetime | None = None, end: datetime | None = None, *, at: datetime | None = None
) -> Verdict:
    """Run the data quality checks on the rows in `[begin, end)` that are due to move out of the hot tier.

    Return the verdict for the whole range. Rows are moved one time range at a time, and each such range is first made
    read-only. A time range that fails is quarantined: it is not moved until you release it. The others stay read-only
    until `move_range` or the next scheduled run moves them.

    Raises:
        TieringError: A time range could not be checked. Rows that fail a check give a negative verdict, not an error.
    """
    span = TimeRange(begin, end)
    now = _now(at)
    with reuse_stores():
        members = [member for member in _family_of(dataset) if member.name == dataset]
        _move_due_units(_task_steps("range-checkpoint", now, (seal, check)), members, [LEAVING_HOT], span)
        with open_task_stores() as stores:
            return lifecycle.api.read_verdict(stores, lifecycle.api.require_dataset(stores, dataset), span, now)


@task(name="move range", task_run_name="{transition} {dataset}", **ONCE)
def move_range(
    dataset: str,
    begin: datetime | None = None,
    end: datetime | None = None,
    *,
    transition: str = "hot-to-warm",
    at: datetime | None = None,
) -> list[Receipt]:
    """Move the data in `[begin, end)` that is due for `transition`, and return a receipt for each moved time range.

    The data quality checks run first, unless they have already run. Time ranges (units) that are already in quarantine
    are skipped. A table is moved together with its parent and child tables.

    Args:
        begin: The start of the period. `begin` and `end` must have a time zone. Omit both to cover the whole dataset.
        transition: The kind of move: hot-to-warm, compress, warm-to-cold, archive or expire.
        at: The time at which the data must be due. The default is now.

    Returns:
        The receipts. A time range that must wait because of a disk space or WAL limit has no receipt, and is logged.

    Raises:
        TieringError: A time range failed to move, or cannot move until an operator acts. The other time ranges were
            still moved.
    """
    if transition not in FLOW_TRANSITIONS:
        hint = f"Use one of {', '.join(FLOW_TRANSITIONS)}."
        raise errors.BadArgument("move", dataset, f"{transition!r} is not a known transition", hint)
    span = TimeRange(begin, end)
    steps = _task_steps(f"range-{transition}", _now(at), (seal, check, copy, verify, commit))
    family = _family_of(dataset)
    with reuse_stores():
        report = _move_due_units(steps, family, plan_rounds(family[0], FLOW_TRANSITIONS[transition]), span)
    for wait in report.waits:
        if wait.is_stalled:
            raise errors.TieringError("move", dataset, wait.text)
    # Read again, because another run may have finished a move that this one began.
    return take_receipts(sorted(report.move_ids))[0] if report.move_ids else []


def _now(at: datetime | None) -> datetime:
    require_zone(at)
    return datetime.fromtimestamp(at.timestamp(), UTC) if at else datetime.now(UTC)


def _family_of(dataset: str) -> list[Dataset]:
    return select_families(load_policies(load_settings().policies), choose_datasets(None, dataset))


def _task_steps(name: str, now: datetime, move_steps: Sequence[Task[..., Any]]) -> TaskSteps:
    def move_groups(groups: Sequence[MoveGroup], on_end: Callable[[MoveGroup], None]) -> None:
        for group in groups:
            on_end(_run_steps(move_steps, group))

    owner = f"{runtime.flow_run.name or runtime.task_run.name} ({runtime.flow_run.id or runtime.task_run.id})"
    return TaskSteps(name, now, owner, moved_at=lambda: now, move_groups=move_groups, forces_search=True)


def _move_due_units(
    steps: TaskSteps, members: Sequence[Dataset], rounds: Sequence[tuple[Transition, ...]], span: TimeRange
) -> RunReport:
    """Run the due moves within `span`. If another run is moving one of the time ranges, wait and try again."""
    run = MoveRun(steps, includes=span.on_clock_of(members[0]).touches)
    pause_seconds = 1
    waited_seconds = 0
    while True:
        run.run_family(members, rounds)
        if failures := [text[:400] for text in run.report.problems.values()]:
            cause = f"{plural(len(failures), 'unit')} failed: {abbreviate(failures)}"
            raise errors.TieringError("move", members[0].name, cause)
        if not run.report.leased:
            return run.report
        leased = abbreviate(list(run.report.leased))
        if waited_seconds >= WAIT_SECONDS_MAX:
            cause = f"another run is still working on {leased} after {waited_seconds // 3600} hours"
            raise errors.LeaseHeld(
                "move", members[0].name, cause, f"To see which run that is, run `tiering explain {members[0].name}`."
            )
        get_run_logger().info("waiting for another run that has leased %s", leased)
        run.report.leased.clear()
        time.sleep(pause_seconds)
        waited_seconds += pause_seconds
        pause_seconds = min(2 * pause_seconds, PAUSE_SECONDS_MAX)


def _run_steps(steps: Sequence[Task[..., Any]], group: MoveGroup) -> MoveGroup:
    """Run the steps of a group of moves one after another, in the current thread.

    Submitting them from inside a task could exhaust the threads of the caller's task runner.
    """
    state: Any = steps[0](group, return_state=True)
    for step in steps[1:]:
        state = step(allow_failure(state), return_state=True)
    return group_of(state.result(raise_on_failure=False))
