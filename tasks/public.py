"""The tasks for your own flows: load a file, run its checkpoint, and move it. See docs/guides/your-prefect.md.

The names, parameters and results in this module are stable. The other modules of `tasks` are internal.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

from prefect import State, Task, allow_failure, get_run_logger, runtime, task

from tasks import lifecycle, report
from tasks.lifecycle import NAMED_MAX, check, commit, copy, group_of, seal, verify
from tasks.options import EFFECT, ONCE
from tasks.stores import open_task_stores
from tiering import errors
from tiering.context import reuse_stores, select_datasets
from tiering.lifecycle.plan.steps import MoveGroup
from tiering.lifecycle.plan.verdicts import TimeRange, Verdict, require_zone
from tiering.model import Receipt, Transition
from tiering.model.space import BudgetWait
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.ingest.files.api import LoadedFile

__all__ = ["Verdict", "flow_result", "load_file", "move_range", "run_checkpoint"]

TRANSITIONS = {
    "hot-to-warm": (Transition.HOT_TO_WARM, Transition.MERGE),
    "compress": (Transition.COMPRESS,),
    "warm-to-cold": (Transition.WARM_TO_COLD,),
    "archive": (Transition.ARCHIVE,),
    "expire": (Transition.EXPIRE,),
}
"""What the move flow of each name does."""

PAUSE_SECONDS_MAX = 30
WAIT_SECONDS_MAX = 6 * 3600
"""How long a task waits for units that other runs have leased."""

T = TypeVar("T")


def flow_result(state: State[T]) -> T:
    """Return the result of one of our flows that was called with `return_state=True`, also if its run has failed.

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
        constants: column → value, for columns that the file lacks (`--set`).
        columns: the file's column → the table's column (`--map`).
        zone: the time zone of times that have none (`--zone`).
        on_conflict: refuse, skip or replace, if any tier has a different row for a key.

    Raises:
        SchemaMismatch: the file is invalid, and nothing was loaded. The error gives the lines.
    """
    from tiering.ingest.files import api as files
    from tiering.ingest.files.plan import zones
    from tiering.ingest.files.plan.columns import ColumnOptions
    from tiering.ingest.files.plan.values import Notation
    from tiering.lifecycle.retention.past_retention import log_past_retention

    if on_conflict not in files.CONFLICTS:
        hint = f"Use one of {', '.join(files.CONFLICTS)}."
        raise errors.BadArgument("load", str(path), f"on_conflict is {on_conflict!r}", hint)
    options = ColumnOptions(constants or {}, columns or {})
    notation = Notation(zone=zones.require_zone(zone) if zone else None)
    with open_task_stores() as stores:
        datasets = select_datasets(stores.policies, dataset)
        tables = files.validate_file(Path(path), files.describe_target(stores, dataset), options, notation)
        loaded = files.load(stores, tables, on_conflict)
        log_past_retention(stores, datasets, _now(None))
        return files.with_range(loaded, tables)


@task(name="run checkpoint", task_run_name="checkpoint {dataset}", **ONCE)
def run_checkpoint(
    dataset: str, begin: datetime | None = None, end: datetime | None = None, *, at: datetime | None = None
) -> Verdict:
    """Seal and check the units of `[begin, end)` that are due to leave the hot tier, and return the range's verdict.

    A unit that fails is quarantined. The others stay sealed until `move_range` or the next scheduled run moves them.

    Raises:
        TieringError: a unit could not be checked. A failed checkpoint is a verdict, not an error.
    """
    from tiering.lifecycle import api

    span, now = TimeRange(begin, end), _now(at)
    with reuse_stores():
        _move_due_units((seal, check), dataset, TRANSITIONS["hot-to-warm"], span, now, [])
        with open_task_stores() as stores:
            return api.read_verdict(stores, api.require_dataset(stores, dataset), span, now)


@task(name="move range", task_run_name="{transition} {dataset}", **ONCE)
def move_range(
    dataset: str,
    begin: datetime | None = None,
    end: datetime | None = None,
    *,
    transition: str = "hot-to-warm",
    at: datetime | None = None,
) -> list[Receipt]:
    """Move the units of `[begin, end)` that are due for a transition, and return a receipt for each.

    It runs the checkpoint if that has not happened, and leaves out units that are already in quarantine.

    Args:
        begin: with a time zone, like `end`. Omit both for the whole dataset.
        transition: hot-to-warm, compress, warm-to-cold, archive or expire.
        at: the time to plan for. Default: now.

    Returns:
        The receipts. A unit that waits for a budget has none, and is logged.

    Raises:
        TieringError: a unit failed, or its wait for a budget needs a person. The others were still moved.
    """
    if transition not in TRANSITIONS:
        hint = f"Use one of {', '.join(TRANSITIONS)}."
        raise errors.BadArgument("move", dataset, f"the transition is {transition!r}", hint)
    span, now, began = TimeRange(begin, end), _now(at), time.monotonic()
    with reuse_stores():
        steps, rounds = (
            (seal, check, copy, verify, commit),
            lifecycle.transition_rounds(dataset, TRANSITIONS[transition]),
        )
        waits: list[BudgetWait] = []
        move_ids = [move_id for batch in rounds for move_id in _move_due_units(steps, dataset, batch, span, now, waits)]
        receipts, space = lifecycle.take_receipts(move_ids) if move_ids else ([], None)
    if receipts:
        report.show_receipts(f"range-{transition}", dataset, receipts, {}, {"in all": time.monotonic() - began}, space)
    for wait in waits:
        if wait.is_stalled:
            raise errors.TieringError("move", dataset, wait.text)
    return receipts


def _now(at: datetime | None) -> datetime:
    require_zone(at)
    return datetime.fromtimestamp(at.timestamp(), UTC) if at else datetime.now(UTC)


def _move_due_units(
    steps: Sequence[Task[..., Any]],
    dataset: str,
    transitions: Sequence[Transition],
    span: TimeRange,
    now: datetime,
    waits: list[BudgetWait],
) -> list[int]:
    """Take the range's due units through the steps, waiting for those that another run has leased. Return move ids."""
    owner = f"{runtime.flow_run.name or runtime.task_run.name} ({runtime.flow_run.id or runtime.task_run.id})"
    lifecycle.choose_datasets(None, dataset)
    lifecycle.prepare_dataset(dataset, now, owner)
    move_ids: set[int] = set()
    pause, waited = 1, 0
    while True:
        plan = span.limit_plan(lifecycle.plan_moves(dataset, now, transitions))
        outcomes: list[MoveGroup] = []
        for groups in lifecycle.begin_waves(plan, now, owner, 1, waits):
            move_ids.update(move_id for group in groups for move_id in group.units)
            outcomes += [_run_steps(steps, group) for group in groups]
        if failures := [error for group in outcomes for error in group.failed.values()]:
            cause = f"{plural(len(failures), 'unit')} failed: {'; '.join(text[:400] for text in failures[:NAMED_MAX])}"
            raise errors.TieringError("move", dataset, cause)
        leased = [unit for group in outcomes for unit in group.leased]
        leased += [str(stay.unit) for stay in plan.stays if stay.reasons[0].code == "leased"]
        if not leased:
            return sorted(move_ids)
        if waited >= WAIT_SECONDS_MAX:
            cause = f"{lifecycle.abbreviate(leased)} still leased by another run after {waited // 3600} hours"
            raise errors.LeaseHeld("move", dataset, cause, "`tiering explain` names that run.")
        get_run_logger().info("waiting for another run that has leased %s", lifecycle.abbreviate(leased))
        time.sleep(pause)
        pause, waited = min(2 * pause, PAUSE_SECONDS_MAX), waited + pause


def _run_steps(steps: Sequence[Task[..., Any]], group: MoveGroup) -> MoveGroup:
    """Call the steps in turn. Submitting them from inside a task could exhaust the threads of the caller's runner."""
    state: Any = steps[0](group, return_state=True)
    for step in steps[1:]:
        state = step(allow_failure(state), return_state=True)
    return group_of(state.result(raise_on_failure=False))
