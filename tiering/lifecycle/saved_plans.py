"""Plan moves with cost estimates, save the plan to a file, and later run exactly the moves in that file.

Making a plan changes nothing, and applying it twice is harmless. A plan is refused if it was edited, is too old or was
made under another policy, or if one of its time ranges has moved since. The file's checksum has no key, so it detects
edits and damage but not attackers. Anyone who can apply a plan can also run moves directly.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from tiering import errors
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.kinds import require_safe_plan
from tiering.lifecycle.plan.estimates import MoveEstimate, MoveEstimator, MoveSample, PlanTotals, compute_statistics
from tiering.lifecycle.plan.in_place import Route
from tiering.lifecycle.plan.moves import LEAVING_HOT, plan_moves
from tiering.lifecycle.plan.placement import ActivePins
from tiering.lifecycle.planning.age_rule import with_age_rule
from tiering.lifecycle.planning.direct_exports import find_route_obstacles
from tiering.lifecycle.planning.expiry_time import read_expiry_reference
from tiering.lifecycle.planning.survey import (
    align_with_family,
    plan_dataset,
    read_active_pins,
    require_dataset,
    survey_dataset,
    surveyor_of,
)
from tiering.lifecycle.retention import unusual_expiry
from tiering.lifecycle.runs.run import MoveRun
from tiering.lifecycle.space.budget import begin_waves, predict_wait
from tiering.lifecycle.space.estimate import estimate_children, estimate_costs
from tiering.model import Dataset, Move, Plan, Reason, Receipt, Residence, State, Stay, Transition, Unit
from tiering.model.results import MoveResult
from tiering.model.space import BudgetWait, ChildEstimate, SpaceCost
from tiering.model.text import format_time
from tiering.process.files import replace_file
from tiering.stores.ledger import survey as records
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

FORMAT = 1
VALID_FOR = timedelta(hours=24)
SAMPLE_MOVES_MAX = 2000
"""The number of recently finished moves from which the duration and size of future moves are estimated."""

FINISHED_STATES = (State.COMMITTED, State.RECLAIMED)
REPLAN_HINT = "To make a new plan, run `tiering plan --out FILE`."

Progress = Callable[[str, int, int], None]
"""A callback that receives the name of a time range, the number of moves done so far, and the total number of moves."""


@dataclass(frozen=True, slots=True)
class SurveyedDataset:
    """A dataset's planned moves, together with where its time ranges were stored when the plan was made."""

    dataset: Dataset
    residences: tuple[Residence, ...]
    newest: datetime | None
    pins: ActivePins
    plan: Plan

    @property
    def moves(self) -> dict[datetime, Move]:
        """The planned moves, keyed by the start of their time range."""
        return {move.unit.begin: move for move in self.plan.moves}

    @property
    def stays(self) -> dict[datetime, Stay]:
        """The time ranges that will not be moved, with the reasons, keyed by their start."""
        return {stay.unit.begin: stay for stay in self.plan.stays}


@dataclass(frozen=True, slots=True)
class EstimatedPlans:
    """The planned moves of several datasets, with their estimated cost.

    Attributes:
        surveyed: The plan and the current state of each dataset.
        estimates: The estimate for each move, in plan order.
        position: The ID of the last recorded move when the plan was made.
        survey_seconds: How long it took to read the state of the datasets.
        space: The disk space, WAL and S3 space that all moves need, if none has to wait for a cleanup.
        waits: The moves that the disk or WAL limit would postpone now.
        children: The child rows that will move with their parents. `totals` and `space` include them.
    """

    now: datetime
    surveyed: tuple[SurveyedDataset, ...]
    estimates: tuple[MoveEstimate, ...]
    totals: PlanTotals
    position: int
    survey_seconds: float
    space: SpaceCost
    waits: tuple[BudgetWait, ...]
    children: tuple[ChildEstimate, ...] = ()

    @property
    def plans(self) -> tuple[Plan, ...]:
        """The plan of due moves for each dataset."""
        return tuple(entry.plan for entry in self.surveyed)


@dataclass(frozen=True, slots=True)
class AppliedPlan:
    """The result of running the moves in a saved plan.

    Attributes:
        done_before: The number of moves that an earlier attempt or another run had already finished.
        problems: The error message for each time range that failed. The other ranges were moved.
    """

    done_before: int
    receipts: tuple[Receipt, ...] = ()
    problems: Mapping[str, str] = field(default_factory=dict)


def make_plans(
    stores: Stores,
    datasets: Iterable[Dataset],
    now: datetime,
    transitions: Collection[Transition] | None = None,
    *,
    is_routine: bool = True,
) -> EstimatedPlans:
    """Plan the datasets' due moves and estimate their cost, without changing anything. Warn of an unreconciled
    restore.
    """
    marks.warn_if_diverged(stores)
    started_at = time.perf_counter()
    with stores.warm.transaction("read", "ledger position", read_only=True) as connection:
        # Read before the survey, so that a move recorded meanwhile counts as newer than the plan.
        position = records.latest_move_id(connection)
        past_moves = records.past_moves(connection, SAMPLE_MOVES_MAX)
    datasets = [with_age_rule(stores, dataset) for dataset in datasets]
    surveys = [(dataset, *survey_dataset(stores, dataset, is_routine=is_routine, now=now)) for dataset in datasets]
    pins = [read_active_pins(stores, dataset, now) for dataset, _, _ in surveys]
    seconds = time.perf_counter() - started_at

    surveyed = []
    waits = []
    costs = dict[Move, SpaceCost]()
    routes = dict[Move, Route]()
    route_reasons = dict[Move, str]()
    for (dataset, residences, newest), dataset_pins in zip(surveys, pins, strict=True):
        kinds = transitions or tuple(Transition)
        until = read_expiry_reference(stores, dataset, residences, newest, now)
        plan = plan_moves(dataset, residences, newest, now, kinds, dataset_pins, expires_until=until)
        plan = align_with_family(stores, plan, residences)
        surveyed.append(SurveyedDataset(dataset, tuple(residences), newest, dataset_pins, plan))
        for move, obstacle in find_route_obstacles(stores, dataset, plan.moves, plan.now).items():
            routes[move] = Route.BATCHES if obstacle else Route.IN_PLACE
            route_reasons[move] = obstacle
        dataset_costs = estimate_costs(stores, dataset, plan.moves, residences, plan.now, routes)
        costs |= dataset_costs
        if wait := predict_wait(stores, plan, dataset_costs):
            waits.append(wait)

    samples = (
        MoveSample(p.dataset, Transition(p.transition), p.bytes_before, p.bytes_after, p.stage_seconds)
        for p in past_moves
    )
    lake_bytes = {move.unit: cost.lake_bytes for move, cost in costs.items()}
    estimator = MoveEstimator(stores.policies.prices, compute_statistics(samples), stores.is_one_database, lake_bytes)
    estimates = tuple(estimate for entry in surveyed for estimate in _estimate_moves(estimator, entry))
    estimates = tuple(
        replace(estimate, route=routes.get(estimate.move, ""), route_reason=route_reasons.get(estimate.move, ""))
        for estimate in estimates
    )
    units = ((entry.dataset, residence) for entry in surveyed for residence in entry.residences)
    totals = estimator.total(units, estimates)
    space = sum(costs.values(), SpaceCost())

    children: tuple[ChildEstimate, ...] = ()
    for entry in surveyed:
        children += tuple(estimate_children(stores, entry.dataset, entry.plan.moves))
    for child in children:
        totals = replace(
            totals, row_count=totals.row_count + child.row_count, size_bytes=totals.size_bytes + child.size_bytes
        )
        space += SpaceCost(lake_bytes=child.lake_bytes)
    return EstimatedPlans(now, tuple(surveyed), estimates, totals, position, seconds, space, tuple(waits), children)


def _estimate_moves(estimator: MoveEstimator, surveyed: SurveyedDataset) -> list[MoveEstimate]:
    residences = {residence.unit.begin: residence for residence in surveyed.residences}
    reference = surveyed.plan.reference
    return [estimator.estimate(surveyed.dataset, residences[m.unit.begin], m, reference) for m in surveyed.plan.moves]


def find_dataset_notes(stores: Stores, dataset: Dataset) -> tuple[Reason, ...]:
    """Return notes about a dataset's rows that never move on their own, such as child rows or rows without a valid
    time.
    """
    if dataset.parent:
        return (
            Reason(
                "child",
                f"the rows of {dataset.table} are moved together with their parent rows in {dataset.parent.name}",
            ),
        )
    return surveyor_of(stores, dataset).explain_undated() + find_unmovable_reasons(stores, dataset)


def find_plan_notes(stores: Stores, dataset: Dataset) -> tuple[Reason, ...]:
    """Return the notes for a plan about data that can never be moved.

    Rows without a valid time are counted only if the dataset derives its time from a key column. In that case, such
    rows can make up most of the table.
    """
    if dataset.time_format.is_key and not dataset.parent:
        return find_dataset_notes(stores, dataset)
    return find_unmovable_reasons(stores, dataset)


def find_unmovable_reasons(stores: Stores, dataset: Dataset) -> tuple[Reason, ...]:
    """Return the reasons why a table's rows or partitions can never be moved, such as a DELETE trigger."""
    return surveyor_of(stores, dataset).explain_unmovable()


# --- the document -----------------------------------------------------------------------------------------------


def plans_to_document(plans: EstimatedPlans, policy_version: str) -> dict[str, Any]:
    """Convert a plan to a JSON object that includes the SHA-256 of its content."""
    residences = {}
    for entry in plans.surveyed:
        for residence in entry.residences:
            residences[entry.dataset.name, residence.unit.begin] = residence
    content = {
        "kind": "tiering-plan",
        "format": FORMAT,
        "policy_version": policy_version,
        "now": _to_iso_time(plans.now),
        "valid_until": _to_iso_time(plans.now + VALID_FOR),
        "datasets": [entry.dataset.name for entry in plans.surveyed],
        "ledger_position": plans.position,
        "totals": asdict(plans.totals),
        "moves": [_move_row(e, residences[e.move.unit.dataset, e.move.unit.begin]) for e in plans.estimates],
    }
    return content | {"sha256": _content_digest(content)}


def _move_row(estimate: MoveEstimate, residence: Residence) -> dict[str, Any]:
    move = estimate.move
    unit = estimate.move.unit
    costs = {item.name: getattr(estimate, item.name) for item in fields(estimate) if item.name != "move"}
    return {
        "dataset": unit.dataset,
        "begin": _to_iso_time(unit.begin),
        "end": _to_iso_time(unit.end),
        "generation": unit.generation,
        "transition": str(move.transition),
        "due_at": _to_iso_time(move.due_at) if move.due_at else None,
        "tier": str(residence.tier),
        "storage_class": str(residence.storage_class),
        "location": residence.location,
        "source_generation": residence.unit.generation,
        "row_count": move.row_count,
        "size_bytes": residence.size_bytes,
        "late_count": residence.late_count,
        "open_at": str(residence.move_state) if residence.move_state else None,
        "estimate": costs,
    }


def _to_iso_time(instant: datetime) -> str:
    return instant.astimezone(UTC).isoformat()


def _content_digest(content: Mapping[str, Any]) -> str:
    text = json.dumps(content, sort_keys=True, separators=(",", ":"), ensure_ascii=True)
    return hashlib.sha256(text.encode()).hexdigest()


def write_plan(document: Mapping[str, Any], path: Path) -> None:
    """Save a plan to a file that only its owner can read. An existing file is replaced atomically.

    Raises:
        PermanentError: the file cannot be written.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        with replace_file(path, temporary) as file:
            file.write(json.dumps(document, indent=1).encode() + b"\n")
    except OSError as exc:
        raise errors.PermanentError("write plan", str(path), exc.strerror or "failed", "Choose another path.") from exc


def read_plan(path: Path) -> dict[str, Any]:
    """Read a saved plan and verify its checksum.

    Raises:
        PermanentError: the file is not a plan, has another format version, or was altered.
    """
    try:
        document = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as exc:
        cause = (exc.strerror or "unreadable") if isinstance(exc, OSError) else "the file is not a JSON document"
        raise errors.PermanentError("read plan", str(path), cause, REPLAN_HINT) from exc
    if not isinstance(document, dict) or document.get("kind") != "tiering-plan":
        raise errors.PermanentError(
            "read plan", str(path), "the file is not a plan that `tiering plan` has saved", REPLAN_HINT
        )
    if document.get("format") != FORMAT:
        raise errors.PermanentError(
            "read plan",
            str(path),
            f"the file has format {document.get('format')}, but this release of Tiering reads only format {FORMAT}",
            REPLAN_HINT,
        )
    content = {key: value for key, value in document.items() if key != "sha256"}
    if document.get("sha256") != _content_digest(content):
        raise errors.PermanentError(
            "apply plan", str(path), "the plan file was altered after it was saved", REPLAN_HINT
        )
    return document


# --- applying ---------------------------------------------------------------------------------------------------


def apply_plan(
    stores: Stores, document: Mapping[str, Any], now: datetime, owner: str, progress: Progress | None = None
) -> AppliedPlan:
    """Run exactly the moves of a saved plan, skipping those that are already finished.

    Raises:
        PermanentError: the plan is stale because it is too old, was made under another policy, or one of its time
            ranges has moved. Nothing was changed.
        NotFound: a dataset is no longer in the policy file.
    """
    rows: list[dict[str, Any]] = document["moves"]
    open_rows = _unfinished_moves(stores, rows, document["ledger_position"])
    done_before = len(rows) - len(open_rows)
    if open_rows:
        _require_fresh_plan(stores, document, open_rows, now)
    problems: dict[str, str] = {}
    receipts: list[Receipt] = []
    for wave in _begin_moves(stores, open_rows, now, problems):
        receipts += _run_moves(stores, wave, now, owner, problems, progress)
    # Exports and children follow all rows of the plan, because an earlier apply may have been killed after the first
    # moves.
    receipts += _run_moves(stores, _begin_exports(stores, rows, now), now, owner, problems, progress)
    for name, dataset_rows in _group_by_dataset(rows).items():
        begins = {_parse_time(row["begin"]) for row in dataset_rows if row["transition"] in LEAVING_HOT}
        dataset = stores.policies.dataset(name)
        if begins and dataset and dataset.children and not dataset.parent:
            result = _move_children(stores, dataset, begins, now, owner)
            receipts += result.receipts
            problems |= result.problems
    return AppliedPlan(done_before, tuple(receipts), problems)


def _move_children(
    stores: Stores, root: Dataset, begins: Collection[datetime], now: datetime, owner: str
) -> MoveResult:
    """Move the child rows that left the hot tier together with the parent rows of these time ranges.

    A saved plan cannot list these moves, because the child rows had not been taken out yet when it was made.
    """
    from tiering.lifecycle.runs.direct_steps import DirectSteps  # a slow import, which making a plan must not pay for

    rounds: list[tuple[Transition, ...]] = [LEAVING_HOT]
    if root.policy.skips_warm:
        rounds.append((Transition.WARM_TO_COLD,))
    run = MoveRun(DirectSteps(stores, now, owner), includes=lambda unit: unit.begin in begins)
    run.run_family(root.family[1:], rounds)
    return run.report.to_result()


def _begin_exports(stores: Stores, rows: Sequence[dict[str, Any]], now: datetime) -> list[tuple[Move, int]]:
    """Record the follow-up moves to S3 for the planned time ranges whose policy has no warm tier."""
    open_moves: list[tuple[Move, int]] = []
    hot_to_warm_rows = [row for row in rows if row["transition"] == Transition.HOT_TO_WARM]
    for name, dataset_rows in _group_by_dataset(hot_to_warm_rows).items():
        if (dataset := stores.policies.dataset(name)) and dataset.policy.skips_warm:
            units = set(map(_parse_unit, dataset_rows))
            plan = plan_dataset(stores, dataset, now, [Transition.WARM_TO_COLD])
            plan = replace(plan, moves=tuple(move for move in plan.moves if move.unit in units))
            require_safe_plan(stores, plan)
            open_moves += zip(plan.moves, stores.ledger.open_moves(plan, stores.policies), strict=True)
    return open_moves


def _run_moves(
    stores: Stores,
    open_moves: Sequence[tuple[Move, int]],
    now: datetime,
    owner: str,
    problems: dict[str, str],
    progress: Progress | None,
) -> list[Receipt]:
    from tiering.lifecycle.api import run_in_groups  # a slow import, which making a plan must not pay for

    receipts: list[Receipt] = []
    moves = [move for move, _ in open_moves]
    ids = [move_id for _, move_id in open_moves]
    for number, (move, result) in enumerate(zip(moves, run_in_groups(stores, moves, ids, now, owner), strict=True), 1):
        if isinstance(result, errors.TieringError):
            problems[str(move.unit)] = str(result)
        else:
            receipts.append(result)
        if progress:
            progress(move.unit.name, number, len(open_moves))
    return receipts


def _group_by_dataset(rows: Sequence[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    grouped: dict[str, list[dict[str, Any]]] = {}
    for row in rows:
        grouped.setdefault(row["dataset"], []).append(row)
    return grouped


def _unfinished_moves(stores: Stores, rows: Sequence[dict[str, Any]], position: int) -> list[dict[str, Any]]:
    """Return the moves of a saved plan that no run has finished since the plan was made."""
    finished_keys: set[tuple[str, str]] = set()
    with stores.warm.transaction("read", "moves of a plan", read_only=True) as connection:
        for dataset, dataset_rows in _group_by_dataset(rows).items():
            moves = records.list_unit_moves(connection, dataset, [_parse_time(row["begin"]) for row in dataset_rows])
            history: dict[datetime, list[tuple[Any, ...]]] = {}
            for move_id, begin, *rest in moves:
                history.setdefault(begin, []).append((move_id, *rest))
            for row in dataset_rows:
                if _is_move_done(row, history.get(_parse_time(row["begin"]), []), position):
                    finished_keys.add((dataset, row["begin"]))
    return [row for row in rows if (row["dataset"], row["begin"]) not in finished_keys]


def _is_move_done(row: Mapping[str, Any], history: Sequence[tuple[Any, ...]], position: int) -> bool:
    newer = [entry for entry in history if entry[0] > position]
    older = [entry for entry in history if entry[0] <= position]
    # A move that was open when the plan was made is the last one at or before the plan's position.
    candidates = newer + (older[-1:] if row["open_at"] else [])
    move_key = (row["generation"], row["transition"])
    return any((generation, step) == move_key and state in FINISHED_STATES for _, generation, step, state in candidates)


def _require_fresh_plan(
    stores: Stores, document: Mapping[str, Any], rows: Sequence[dict[str, Any]], now: datetime
) -> None:
    """Raise PermanentError if a saved plan is too old, or if the policy or the data has changed since it was made."""
    made_at = _parse_time(document["now"])
    if document["policy_version"] != stores.policies.version:
        cause = (
            f"the policy file has changed since the plan was made, from version {document['policy_version']} to "
            f"{stores.policies.version}"
        )
        raise _stale_plan_error(document, cause)
    if now < made_at:
        raise _stale_plan_error(
            document,
            f"the plan was made for {format_time(made_at)}, which is after the time of this run, {format_time(now)}",
        )
    if now - made_at > VALID_FOR:
        cause = f"the plan was made for {format_time(made_at)} and is more than {VALID_FOR // timedelta(hours=1)} h old"
        raise _stale_plan_error(document, cause)
    changes = []
    for name, dataset_rows in sorted(_group_by_dataset(rows).items()):
        changes += _find_changes(stores, name, dataset_rows, now)
    if changes:
        suffix = f"; and {len(changes) - 10} more" if len(changes) > 10 else ""
        raise _stale_plan_error(
            document,
            f"{len(changes)} of the plan's time ranges changed after the plan was saved: "
            f"{'; '.join(changes[:10])}{suffix}",
        )


def _stale_plan_error(document: Mapping[str, Any], cause: str) -> errors.PermanentError:
    return errors.PermanentError(
        "apply plan",
        document["sha256"][:12],
        f"{cause}. The plan was not applied, and nothing was changed",
        REPLAN_HINT,
    )


def _find_changes(stores: Stores, name: str, rows: Sequence[dict[str, Any]], now: datetime) -> list[str]:
    dataset = with_age_rule(stores, require_dataset(stores, name))
    residences, newest = survey_dataset(stores, dataset, now=now)
    until = read_expiry_reference(stores, dataset, residences, newest, now)
    pins = read_active_pins(stores, dataset, now)
    plan = plan_moves(dataset, residences, newest, now, pins=pins, expires_until=until)
    plan = align_with_family(stores, plan, residences)
    by_begin = {residence.unit.begin: residence for residence in residences}
    verdicts: dict[datetime, Move | Stay] = {move.unit.begin: move for move in plan.moves}
    verdicts |= {stay.unit.begin: stay for stay in plan.stays}
    changes = []
    for row in rows:
        begin = _parse_time(row["begin"])
        if change := _describe_change(row, by_begin.get(begin), verdicts.get(begin)):
            changes.append(change)
    return changes


def _describe_change(row: Mapping[str, Any], residence: Residence | None, verdict: Move | Stay | None) -> str | None:
    """Describe how a time range has changed since the plan was saved. Return None if it has not."""
    unit = _parse_unit(row)
    if residence is None or verdict is None:
        return f"{unit.name} no longer has rows"
    comparisons = {
        "tier": (row["tier"], str(residence.tier)),
        "generation": (row["source_generation"], residence.unit.generation),
        "storage class": (row["storage_class"], str(residence.storage_class)),
        "end": (row["end"], _to_iso_time(residence.unit.end)),
    }
    for label, (before, after) in comparisons.items():
        if before != after:
            return f"{unit.name}: {label} changed from {before} to {after}"
    if isinstance(verdict, Stay):
        return f"{unit.name}: {row['transition']} is not due, {verdict.reasons[0].code}: {verdict.reasons[0].text}"
    if (verdict.transition, verdict.unit) != (row["transition"], unit):
        return f"{unit.name}: {verdict.transition} of generation {verdict.unit.generation} comes first"
    return None


def _begin_moves(
    stores: Stores, rows: Sequence[dict[str, Any]], now: datetime, problems: dict[str, str]
) -> Iterator[list[tuple[Move, int]]]:
    """Record a saved plan's moves, and yield them in batches that fit into the disk and WAL limits.

    Moves that must wait, or whose time range another run is already moving, are added to `problems`.
    """
    waits: list[BudgetWait] = []
    for name, dataset_rows in _group_by_dataset(rows).items():
        plan = Plan(name, now, None, tuple(map(_parse_move, dataset_rows)), ())
        for wave in begin_waves(stores, plan, waits):
            if warning := unusual_expiry.format_warning(stores, [*wave.values()]):
                log.warning("%s", warning)
            for move, record in zip(wave, stores.ledger.read_moves([*wave.values()]), strict=True):
                if (record.transition, record.unit.generation) != (move.transition, move.unit.generation):
                    problems[str(move.unit)] = f"another run started {record} meanwhile, so this time range was skipped"
            yield [(move, move_id) for move, move_id in wave.items() if str(move.unit) not in problems]
    problems.update({wait.dataset: wait.text for wait in waits})


def _parse_move(row: Mapping[str, Any]) -> Move:
    due_at = _parse_time(row["due_at"]) if row["due_at"] else None
    return Move(_parse_unit(row), Transition(row["transition"]), row["row_count"], row["size_bytes"], due_at)


def _parse_unit(row: Mapping[str, Any]) -> Unit:
    return Unit(row["dataset"], _parse_time(row["begin"]), _parse_time(row["end"]), row["generation"])


def _parse_time(text: str) -> datetime:
    return datetime.fromisoformat(text).astimezone(UTC)
