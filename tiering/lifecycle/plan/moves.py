"""The planner, which decides for each time range of a dataset whether it moves now, and explains why not otherwise.

`plan_moves` is the entry point. It does no I/O: planning/survey.py collects its input, and steps.py runs the moves.

A range's age is counted from its end, so it only moves when its youngest possible row is old enough. ages.py says up to
which time ages are measured.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import Enum

from tiering.errors import VerificationError
from tiering.lifecycle.plan.ages import age_reference, describe_held_back, is_past_retention, newest_row_reference
from tiering.lifecycle.plan.placement import NO_PINS, SHIFTABLE_TRANSITIONS, ActivePins, pin_reason, shift_policy
from tiering.lifecycle.plan.storage_class import CLASS_RANKS, next_class
from tiering.lifecycle.plan.waiting import describe_waiting
from tiering.model import (
    Dataset,
    Move,
    Pin,
    Plan,
    Policy,
    Reason,
    Residence,
    Span,
    State,
    Stay,
    StorageClass,
    Tier,
    Transition,
    Unit,
)
from tiering.model.backup import StoreName
from tiering.model.table_time import off_clock, on_clock
from tiering.model.text import format_time, plural
from tiering.policy.spans import due_time, in_utc, subtract_span

RESUMABLE_STATES = (State.PLANNED, State.SEALED, State.COPIED, State.VERIFIED)
"""The states of an unfinished move that the next run continues. A COMMITTED move only awaits cleanup, and blocks
nothing.
"""

LEAVING_TRANSITIONS = (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD, Transition.EXPIRE)
"""The kinds of move that remove the rows from the tier in which they were stored."""

LEAVING_HOT = (Transition.HOT_TO_WARM, Transition.MERGE)
"""The kinds of move that take rows out of the hot tier."""

FLOW_TRANSITIONS: dict[str, tuple[Transition, ...]] = {
    Transition.HOT_TO_WARM: LEAVING_HOT,
    Transition.COMPRESS: (Transition.COMPRESS,),
    Transition.WARM_TO_COLD: (Transition.WARM_TO_COLD,),
    Transition.ARCHIVE: (Transition.ARCHIVE,),
    Transition.EXPIRE: (Transition.EXPIRE,),
}
"""The kinds of move that each Prefect flow performs, by flow name."""


class LateRows(Enum):
    """What to do with a time range that is due to move but has newly written rows, if the plan does not include
    merges.
    """

    WAIT = "the unit stays"
    MERGE_FIRST = "the unit's merge is planned"
    LEAVE = "the unit moves, and its late rows follow in a later run"
    ASSUME_MERGED = "the unit is planned as it will be after its merge, for a preview"


@dataclass(frozen=True, slots=True)
class _PlanClock:
    """The current time, and the times up to which a plan measures ages, as in `Plan`."""

    now: datetime
    reference: datetime | None
    expiry_reference: datetime | None
    cutoffs: dict[tuple[datetime, Span], datetime] = field(default_factory=dict)
    """A cache of the time before which data has reached each age, because thousands of time ranges use the same few
    ages.
    """

    def is_past(self, end: datetime, span: Span | None, reference: datetime | None) -> bool:
        if span is None or reference is None:
            return False
        if (reference, span) not in self.cutoffs:
            self.cutoffs[reference, span] = subtract_span(reference, span)
        return end <= self.cutoffs[reference, span]


@dataclass(frozen=True, slots=True)
class _UnitCase:
    """The planner's input for one time range: where it is stored (`home`), the ages that apply to it, and the current
    time.
    """

    dataset: Dataset
    home: Residence
    policy: Policy
    pins: ActivePins
    clock: _PlanClock

    def is_due(self, span: Span | None) -> bool:
        return self.clock.is_past(self.home.unit.end, span, self.clock.reference)

    @property
    def has_moved_early(self) -> bool:
        """Whether a moved time range is too young to leave the hot tier, as after a run with a wrong clock.

        A child's late rows have already left their table, with their parents.
        """
        age = self.dataset.policy.hot_age
        if age is None or self.dataset.parent:
            return False
        return not self.clock.is_past(self.home.unit.end, age, on_clock(self.dataset, self.clock.now))

    @property
    def is_past_retention(self) -> bool:
        return is_past_retention(self.dataset, self.home.unit, self.clock.expiry_reference)


def plan_moves(
    dataset: Dataset,
    residences: Sequence[Residence],
    newest_row_at: datetime | None,
    now: datetime,
    transitions: Collection[Transition] = tuple(Transition),
    pins: ActivePins = NO_PINS,
    late_rows: LateRows = LateRows.WAIT,
    *,
    expires_until: datetime | None = None,
) -> Plan:
    """Decide for each time range of a dataset, oldest first, either its next move or the reasons why it stays.

    Args:
        dataset: The dataset and its policy.
        residences: Where each time range is stored now, in any order.
        newest_row_at: The time of the dataset's newest row in any tier, or None if it has no rows.
        now: The time to plan for.
        transitions: The kinds of move to plan. A range that is due for another kind stays, as `other_transition`.
        pins: The decisions to move ranges earlier or later than the policy, from `placement.index_active_pins`.
        late_rows: What to do with a due range that has unmerged new rows, if `transitions` includes no merge.
        expires_until: The result of `read_expiry_reference`. Without it, ages for expiry count up to the newest row.

    Raises:
        ValueError: A timestamp has no time zone, or a time range belongs to another dataset.
        VerificationError: The plan failed its own sanity check. This is a bug, and nothing may be moved.
    """
    now = in_utc(now)
    reference = age_reference(dataset, newest_row_at, now)
    expiry_reference = newest_row_reference(dataset, expires_until or newest_row_at, now)
    clock = _PlanClock(now, reference, expiry_reference)
    moves: list[Move] = []
    stays: list[Stay] = []
    for residence in sorted(residences, key=lambda item: (item.unit.begin, item.unit.end)):
        if residence.unit.dataset != dataset.name:
            raise ValueError(f"{residence.unit} is not a unit of {dataset.name}")
        case = _UnitCase(dataset, residence, _effective_policy(dataset, residence, pins), pins, clock)
        verdict = _decide_unit(case, transitions, late_rows)
        if isinstance(verdict, Move):
            moves.append(verdict)
        else:
            stays.append(Stay(residence.unit, residence.tier, verdict))
    plan = Plan(dataset.name, now, reference, tuple(moves), tuple(stays), expiry_reference)
    if Transition.EXPIRE in transitions and not dataset.parent:
        plan = replace(plan, held_back=describe_held_back(dataset, residences, expiry_reference, now))
    check_plan(plan, dataset, residences, pins)
    return plan


def is_needless_round(transitions: Sequence[Transition], earlier_plans: Sequence[Plan]) -> bool:
    """Return whether a run can skip planning moves to S3, because its earlier plans show that nothing can be due."""
    if tuple(transitions) != (Transition.WARM_TO_COLD,) or not earlier_plans:
        return False
    if any(plan.moves for plan in earlier_plans):
        return False
    stays = [stay for plan in earlier_plans for stay in plan.stays]
    return not any(stay.tier is Tier.WARM or stay.reasons[0].code in ("other_transition", "moving") for stay in stays)


def plan_rounds(dataset: Dataset, transitions: Sequence[Transition]) -> list[tuple[Transition, ...]]:
    """Split the kinds of move in a run into rounds, each of which is planned and executed before the next.

    If the policy has no warm tier, rows only leave the hot tier in a run that also moves them on to S3.
    """
    if not dataset.policy.skips_warm or not dataset.has_rows:
        return [tuple(transitions)]
    if Transition.WARM_TO_COLD in transitions:
        return [LEAVING_HOT, tuple(transitions)]
    return [(Transition.MERGE,) if Transition.HOT_TO_WARM in transitions else tuple(transitions)]


def passes_warm_tier(dataset: Dataset, unit: Unit, now: datetime) -> bool:
    """Return whether a time range that leaves the hot tier may skip the warm tier and go directly to S3."""
    policy = dataset.policy
    # A unit that is past its retention expires from the warm tier, and never reaches the lake or its mirrors.
    is_overdue = policy.retention is not None and unit.end <= subtract_span(now, policy.retention)
    return policy.skips_warm and not is_overdue


def _effective_policy(dataset: Dataset, residence: Residence, pins: ActivePins) -> Policy:
    """Return the policy's ages for one time range, adjusted for how often it is read. Cold data and files are not
    adjusted.
    """
    is_shifted = residence.tier in (Tier.HOT, Tier.WARM) and dataset.has_rows
    return shift_policy(dataset.policy, pins, residence.unit) if is_shifted else dataset.policy


def _decide_unit(
    case: _UnitCase, transitions: Collection[Transition], late_rows: LateRows
) -> Move | tuple[Reason, ...]:
    dataset = case.dataset
    residence = case.home
    if not dataset.is_tiered:
        return (unmoved_reason(dataset),)
    if residence.dropped_table:
        return (Reason("dropped", f"{residence.dropped_table} was dropped; see docs/runbooks/dropped-tables.md"),)
    if residence.is_kept and (residence.tier is not Tier.EXPIRED or residence.late_count):
        return (_kept_hot_reason(dataset, residence),)
    if residence.lease_owner and residence.move_transition is not None:
        text = f"{residence.lease_owner} is moving it: {residence.move_transition} at {residence.move_state}"
        return (Reason("leased", f"{text}; if that run dies, the next one resumes the move"),)
    if residence.move_state is State.QUARANTINED or residence.quarantine:
        hint = f"fix the cause, then run: tiering release {residence.unit.name}"
        return (Reason("quarantined", f"{residence.quarantine or 'a checkpoint failed'}; {hint}"),)
    if residence.move_state in RESUMABLE_STATES and residence.move_transition is not None:
        # An open move is resumed before a new transition is chosen, because a unit can have only one.
        return _resume_open_move(case, residence.move_transition, transitions)
    if residence.overlaps and not residence.location.endswith("_late"):
        text = f"the partition overlaps {residence.overlaps}, which has already been moved, so rows may be in both"
        return (Reason("overlap", f"{text}; run: tiering reconcile"),)
    if residence.overlaps:
        text = (
            f"the rows are in the partition for late rows, and their time range overlaps {residence.overlaps}, "
            "which has a different length"
        )
        return (Reason("overlap", f"{text}; see docs/runbooks/stuck-unit.md"),)

    step = _next_transition(case)
    if step is None:
        return _with_waiting_rows(case, _stay_reasons(case))
    is_passing = case.policy.skips_warm and residence.tier is Tier.WARM and case.is_due(case.policy.warm_to_cold)
    if is_passing and step not in transitions and Transition.WARM_TO_COLD in transitions:
        # The export goes ahead of the merge, or a steady flow of late rows would keep the unit out of the lake.
        step = Transition.WARM_TO_COLD
    if step not in transitions and (late_step := _step_for_late_rows(case, step, transitions, late_rows)):
        step = late_step
        transitions = (late_step,)

    if step in LEAVING_TRANSITIONS and (reason := _backup_wait_reason(case, step)):
        return (reason,)
    if step not in transitions:
        text = f"{step} comes first; this plan is for {_format_transitions(transitions)}"
        return (Reason("other_transition", text, case.clock.now),)
    return _build_move(case, step)


def _step_for_late_rows(
    case: _UnitCase, step: Transition, transitions: Collection[Transition], late_rows: LateRows
) -> Transition | None:
    """Choose a move for a time range with unmerged new rows, when this run does not perform its next `step`. None means
    wait.
    """
    if late_rows is LateRows.WAIT or step not in LEAVING_HOT:
        return None
    if case.dataset.parent and late_rows is not LateRows.ASSUME_MERGED:
        # A child's rows have already left the application's table with their parents, so any run moves them on.
        return step
    due_step = _next_transition(replace(case, home=replace(case.home, late_count=0)))
    if due_step is None or due_step not in transitions:
        return None
    # A merge writes a new copy, which would have to wait for the next backup, and by then has late rows again.
    needs_backup = case.dataset.wait_for_backup and due_step in LEAVING_TRANSITIONS
    if late_rows is LateRows.MERGE_FIRST and not needs_backup:
        return Transition.MERGE
    return due_step


def hold_back_expiries(plan: Plan, residences: Sequence[Residence], relative_plans: Sequence[Plan]) -> Plan:
    """Remove from a plan the expiry of each time range whose parent or child rows cannot expire at the same time.

    `relative_plans` are the expiry plans of the parent and child datasets.
    """
    tiers = {residence.unit.begin: residence.tier for residence in residences}
    obstacles: dict[datetime, Stay] = {}
    for relative_plan in relative_plans:
        obstacles |= {stay.unit.begin: stay for stay in relative_plan.stays if stay.tier is not Tier.EXPIRED}
    moves: list[Move] = []
    stays = list(plan.stays)
    for move in plan.moves:
        tier = tiers[move.unit.begin]
        obstacle = obstacles.get(move.unit.begin)
        if obstacle and move.transition is Transition.EXPIRE and tier is not Tier.EXPIRED:
            text = f"it expires together with {obstacle.unit.name}, which stays: {obstacle.reasons[0].text}"
            stays.append(Stay(move.unit, tier, (Reason("family", text),)))
        else:
            moves.append(move)
    return replace(plan, moves=tuple(moves), stays=tuple(sorted(stays, key=lambda stay: stay.unit.begin)))


def _backup_wait_reason(case: _UnitCase, step: Transition) -> Reason | None:
    """Return a reason to postpone a move, if the dataset sets `wait_for_backup` and no backup contains the rows yet."""
    residence = case.home
    if not case.dataset.wait_for_backup or residence.tier is Tier.EXPIRED:
        return None
    # Without a recorded write time, the unit's end counts: the later of its readings in UTC and on the column's clock.
    written_at = residence.written_at or max(residence.unit.end, off_clock(case.dataset, residence.unit.end))
    if residence.backed_up_at and residence.backed_up_at >= written_at:
        return None
    newest = f"the newest began {format_time(residence.backed_up_at)}" if residence.backed_up_at else "there is none"
    store = store_to_back_up(case.dataset, residence.tier)
    text = f"{step} is due; it waits for a backup of {store} that began after {format_time(written_at)}, and {newest}"
    return Reason("waiting_for_backup", f"{text}: tiering backup {store}")


def store_to_back_up(dataset: Dataset, tier: Tier) -> StoreName:
    """Return which backup (PostgreSQL, MongoDB or S3) contains the dataset's data in this tier."""
    is_object = tier is Tier.COLD or not dataset.has_rows
    return StoreName.LAKE if is_object else StoreName(dataset.hot)


def unmoved_reason(dataset: Dataset) -> Reason:
    """Return the reason why a dataset does not move by age."""
    if dataset.is_state_table:
        return Reason("state_table", f"{dataset.name} is a state table: it is backed up, but never moves by age")
    return Reason("not_in_policy", f"{dataset.name} is {dataset.state} in the policy file: nothing moves it")


def _format_transitions(transitions: Collection[Transition]) -> str:
    return transitions if isinstance(transitions, str) else ", ".join(transitions)


def _resume_open_move(
    case: _UnitCase, step: Transition, transitions: Collection[Transition]
) -> Move | tuple[Reason, ...]:
    state = case.home.move_state
    if step is Transition.CORRECTION:
        return (Reason("moving", "a correction was interrupted; the next run cancels its move", case.clock.now),)
    if step is Transition.EXPIRE and case.home.hold:
        return (_hold_reason(case.home), Reason("moving", f"{step} stopped at {state} by the hold"))
    if step is Transition.EXPIRE and not case.is_past_retention:
        # It may have started under another policy or a wrong date, so an expiry is re-evaluated before it resumes.
        return (Reason("moving", f"{step} is open at {state}, but the policy in force does not allow it"),)
    if step not in transitions:
        fence = "" if state is State.PLANNED else ", and its copy does not accept writes"
        text = f"{step} is open at {state}{fence}; this plan is for {_format_transitions(transitions)}"
        return (Reason("moving", text, case.clock.now),)
    return _build_move(case, step)


def _next_transition(case: _UnitCase) -> Transition | None:
    """Return the kind of move that is due next for a time range, or None if nothing is due."""
    residence = case.home
    policy = case.policy
    may_expire = case.is_past_retention and not residence.hold
    if not case.dataset.has_rows:
        if residence.tier is Tier.EXPIRED:
            return None
        if may_expire:
            return Transition.EXPIRE
        return Transition.ARCHIVE if case.is_due(_class_age(case)) else None
    if residence.tier is Tier.HOT:
        # Even past its retention: only a sealed, counted copy may expire, so a hot unit moves to warm first.
        return Transition.HOT_TO_WARM if case.is_due(policy.hot_age) and not residence.has_only_waiting_rows else None
    if residence.tier is Tier.EXPIRED:
        # Rows that arrive after their unit expired are expired too, unless its retention has been extended since. Then
        # they start the unit again, but not while an undo could still bring back its other rows from the trash.
        is_revived = not case.is_past_retention and not residence.location
        if may_expire:
            step = Transition.EXPIRE
        elif is_revived:
            step = Transition.MERGE
        else:
            step = None
        return step if residence.late_count else None
    if residence.late_count and not _needs_restore(residence) and not case.has_moved_early:
        # Merge even before an expiry, or the late rows would outlive their unit.
        return Transition.MERGE
    if may_expire:
        return Transition.EXPIRE
    if residence.tier is Tier.COLD:
        return Transition.ARCHIVE if case.is_due(_class_age(case)) else None
    if case.is_due(policy.warm_to_cold):
        return Transition.WARM_TO_COLD
    return Transition.COMPRESS if not residence.is_compressed and case.is_due(policy.compression) else None


def _needs_restore(residence: Residence) -> bool:
    """Return whether a time range's file is in S3 deep archive, and must be restored before it can be read."""
    return (
        residence.storage_class is StorageClass.DEEP_ARCHIVE
        and residence.tier is Tier.COLD
        and not residence.rehydrated_until
    )


def next_storage(
    dataset: Dataset, residence: Residence, reference: datetime | None
) -> tuple[StorageClass, Span] | None:
    """Return the next S3 storage class for a time range and the age at which it applies, or None if there is none."""
    if not dataset.storage:
        return None
    class_step = next_class(dataset.storage, residence.storage_class, residence.unit.end, reference)
    return (class_step[0], dict(dataset.storage)[class_step[0]]) if class_step else None


def _class_age(case: _UnitCase) -> Span | None:
    step = next_storage(case.dataset, case.home, case.clock.reference)
    return step[1] if step else None


def _build_move(case: _UnitCase, step: Transition) -> Move:
    residence = case.home
    span = _transition_ages(case)[step]
    # A move that takes late rows changes the unit's content, and so produces its next generation.
    is_late = step is Transition.MERGE or residence.tier is Tier.EXPIRED
    return Move(
        unit=replace(residence.unit, generation=residence.unit.generation + 1) if is_late else residence.unit,
        transition=step,
        row_count=residence.row_count + (residence.late_count if is_late else 0),
        size_bytes=residence.size_bytes,
        due_at=None if span is None else due_time(residence.unit.end, span),
    )


def _transition_ages(case: _UnitCase) -> dict[Transition, Span | None]:
    policy = case.policy
    return {
        Transition.HOT_TO_WARM: policy.hot_age,
        Transition.MERGE: None,
        Transition.COMPRESS: policy.compression,
        Transition.WARM_TO_COLD: policy.warm_to_cold,
        Transition.ARCHIVE: _class_age(case),
        Transition.EXPIRE: policy.retention,
    }


def _stay_reasons(case: _UnitCase) -> tuple[Reason, ...]:
    """Explain why a time range does not move now: its next move and date, and anything that blocks or shifts that
    move.
    """
    residence = case.home
    reasons = [_hold_reason(residence)] if residence.hold else []
    if residence.tier is Tier.EXPIRED:
        late = f"; {plural(residence.late_count, 'late row')} waiting in the hot tier" if residence.late_count else ""
        text = "its retention is over" if case.is_past_retention else "it expired under a shorter retention"
        if late and residence.location and not case.is_past_retention:
            late += f" until its trash is swept, or brought back: tiering undo {residence.unit.name}"
        return (*reasons, Reason("expired", f"{text}{late}"))
    if residence.late_count and _needs_restore(residence):
        text = (
            f"{plural(residence.late_count, 'late row')} waiting: the merge needs its object restored from deep archive"
        )
        reasons.append(Reason("deep_archive", f"{text}: {_rehydrate_command(residence.unit)}"))
    elif residence.late_count and residence.tier is not Tier.HOT and case.has_moved_early:
        text = f"{plural(residence.late_count, 'late row')} staying in the hot tier until the time range is old enough"
        reasons.append(Reason("moved_early", text))
    if next_step := _next_step(case):
        reasons.append(_waiting_reason(*next_step, case))
    elif not reasons:
        code = "not_in_policy" if residence.tier is Tier.HOT else "no_later_stage"
        text = f"the policy of {case.dataset.policy.name} has no later stage for a {residence.tier} unit"
        reasons.append(Reason(code, text))
    return (*reasons, *_additional_reasons(case))


def _with_waiting_rows(case: _UnitCase, reasons: tuple[Reason, ...]) -> tuple[Reason, ...]:
    """Add the rows that wait for `move_when` to the reasons why a time range does not move."""
    residence = case.home
    if residence.tier is Tier.HOT:
        is_held_back = residence.has_only_waiting_rows and case.is_due(case.policy.hot_age)
        return (describe_waiting(residence.waiting_count),) if is_held_back else reasons
    return (*reasons, describe_waiting(residence.waiting_count)) if residence.waiting_count else reasons


def _next_step(case: _UnitCase) -> tuple[datetime, Transition] | None:
    """Return the date and kind of a time range's next move, taking into account schedule adjustments that expire before
    then.
    """
    start: datetime | None = None
    while True:
        end = case.home.unit.end
        steps = _later_stages(case)
        next_step = min(((due_time(end, span), step) for step, span in steps), default=None)
        pin_expiries = [pin.until for pin in _unit_pins(case) if start is None or pin.until > start]
        if next_step is None:
            return None
        at = next_step[0] if start is None else max(next_step[0], start)
        if not pin_expiries or at < min(pin_expiries):
            # No pin expires before that date, so the date is final.
            return at, next_step[1]

        # Otherwise compute the date again, with the ages that apply once the first pin has expired.
        start = min(pin_expiries)
        remaining_pins = {}
        for begin, pins_of_begin in case.pins.by_begin.items():
            if begin in (None, case.home.unit.begin):
                remaining_pins[begin] = tuple(pin for pin in pins_of_begin if pin.until > start)
        pins = replace(case.pins, by_begin=remaining_pins)
        case = replace(case, pins=pins, policy=_effective_policy(case.dataset, case.home, pins))


def _unit_pins(case: _UnitCase) -> list[Pin]:
    if not case.pins.by_begin:
        return []
    return [pin for begin in (None, case.home.unit.begin) for pin in case.pins.by_begin.get(begin, ())]


def has_passed(dataset: Dataset, residence: Residence, step: Transition, target: str) -> bool:
    """Return whether a time range has already undergone this kind of move. For ARCHIVE, `target` is the S3 storage
    class.
    """
    if step is Transition.ARCHIVE:
        return (
            residence.tier is Tier.EXPIRED or CLASS_RANKS[StorageClass(target)] <= CLASS_RANKS[residence.storage_class]
        )
    if step is Transition.EXPIRE:
        return residence.tier is Tier.EXPIRED
    if not dataset.has_rows:
        return False
    if step is Transition.HOT_TO_WARM:
        return residence.tier is not Tier.HOT
    return residence.tier in (Tier.COLD, Tier.EXPIRED) or (step is Transition.COMPRESS and residence.is_compressed)


def _later_stages(case: _UnitCase) -> list[tuple[Transition, Span]]:
    """List the moves still ahead of a time range, with the age for each. Expiry is left out while there is a legal
    hold.
    """
    ages = _transition_ages(case)
    residence = case.home
    if not case.dataset.has_rows or residence.tier is Tier.COLD:
        steps = [Transition.ARCHIVE, Transition.EXPIRE]
    elif residence.tier is Tier.HOT:
        steps = [Transition.WARM_TO_COLD if case.policy.skips_warm else Transition.HOT_TO_WARM]
    elif residence.is_compressed:
        steps = [Transition.WARM_TO_COLD, Transition.EXPIRE]
    else:
        steps = [Transition.COMPRESS, Transition.WARM_TO_COLD, Transition.EXPIRE]
    stages = [(step, ages[step]) for step in steps if not (residence.hold and step is Transition.EXPIRE)]
    is_moved = case.dataset.has_rows and residence.tier is not Tier.HOT
    if is_moved and residence.late_count and case.has_moved_early and not _needs_restore(residence):
        stages.append((Transition.MERGE, case.dataset.policy.hot_age))
    return [(step, span) for step, span in stages if span is not None]


def _waiting_reason(at: datetime, step: Transition, case: _UnitCase) -> Reason:
    clock = case.clock
    at = off_clock(case.dataset, at)
    if clock.reference is None:
        return Reason("no_rows", f"the dataset has no rows to measure age against; {step} at {format_time(at)}", at)
    if case.home.unit.begin > on_clock(case.dataset, clock.now):
        return Reason("future", f"its rows are dated after now and do not age; {step} at {format_time(at)}", at)
    if at <= clock.now and case.dataset.ages_by_calendar:
        return Reason("unconfirmed_date", f"{step} is due at {format_time(at)}, but that time is not confirmed")
    if at <= clock.now:
        text = f"the newest row is from {format_time(clock.reference)}; {step} once rows reach {format_time(at)}"
        return Reason("newest", text, at)
    return Reason("young", f"{step} at {format_time(at)}", at)


def _additional_reasons(case: _UnitCase) -> list[Reason]:
    """List further notes about a time range that stays: schedule adjustments, a temporary warm copy, or S3 deep
    archive.
    """
    residence = case.home
    reasons = []
    for step, _ in _later_stages(case):
        pin = case.pins.find(residence.unit, step) if step in SHIFTABLE_TRANSITIONS else None
        reason = pin_reason(case.dataset.policy, case.pins, residence.unit, step) if pin else None
        if pin and reason and reason.until:
            # The reason ends when the transition is due or the pin expires, whichever is earlier.
            reasons.append(replace(reason, until=min(reason.until, pin.until)))
    if residence.rehydrated_until and residence.rehydrated_until > case.clock.now:
        text = f"a read copy is in the warm tier until {format_time(residence.rehydrated_until)}"
        reasons.append(Reason("rehydrated", text, residence.rehydrated_until))
    if residence.storage_class is StorageClass.DEEP_ARCHIVE and not residence.late_count:
        text = f"reading it needs a restore, which takes hours: {_rehydrate_command(residence.unit)}"
        reasons.append(Reason("deep_archive", text))
    return reasons


def _rehydrate_command(unit: Unit) -> str:
    return f"tiering rehydrate {unit.dataset} --from {unit.begin:%Y-%m-%dT%H:%MZ} --to {unit.end:%Y-%m-%dT%H:%MZ}"


def _kept_hot_reason(dataset: Dataset, residence: Residence) -> Reason:
    command = f"tiering untier {dataset.root.name}"
    if residence.tier in (Tier.WARM, Tier.COLD) or residence.move_state:
        return Reason("untiering", f"it is to return to the hot tier; unless that is running, repeat: {command}")
    return Reason("kept_hot", f"it stays hot, and does not expire, until: {command} --resume-tiering")


def _hold_reason(residence: Residence) -> Reason:
    return Reason("held", f"legal hold: {residence.hold}; it does not expire until that is lifted")


def check_plan(plan: Plan, dataset: Dataset, residences: Sequence[Residence], pins: ActivePins = NO_PINS) -> None:
    """Double-check that a plan is safe, for example that it moves nothing too early and expires nothing under legal
    hold.

    Raises:
        VerificationError: The plan breaks a rule. The message names the time range and the rule.
    """
    by_begin = {residence.unit.begin: residence for residence in residences}
    planned_begins = [move.unit.begin for move in plan.moves] + [stay.unit.begin for stay in plan.stays]
    if (
        len(planned_begins) != len(residences)
        or set(planned_begins) != by_begin.keys()
        or len(set(planned_begins)) != len(planned_begins)
    ):
        raise _invalid_plan_error(plan.dataset, "a time range is planned twice or not at all")
    for stay in plan.stays:
        if not stay.reasons:
            raise _invalid_plan_error(str(stay.unit), "the plan says that this time range stays without a reason")

    clock = _PlanClock(plan.now, plan.reference, plan.expiry_reference)
    for move in plan.moves:
        residence = by_begin[move.unit.begin]
        is_hot = residence.tier is Tier.HOT and dataset.has_rows
        if move.transition is Transition.EXPIRE and (residence.hold or is_hot):
            raise _invalid_plan_error(
                str(move.unit), "the plan would expire this time range although it is held or hot"
            )
        written_at = residence.written_at or residence.unit.end
        is_backed_up = residence.backed_up_at is not None and residence.backed_up_at >= written_at
        if (
            dataset.wait_for_backup
            and residence.tier is not Tier.EXPIRED
            and not (is_backed_up or residence.move_state in RESUMABLE_STATES)
            and move.transition in LEAVING_TRANSITIONS[1:]
        ):
            raise _invalid_plan_error(
                str(move.unit),
                f"the plan includes {move.transition} for this time range, although no backup contains its rows",
            )

        # A merge has no age, and an open move is finished even if the policy has changed. An expiry is the exception,
        # because it leads to the deletion of rows.
        is_open = residence.move_state in RESUMABLE_STATES and move.transition is not Transition.EXPIRE
        if is_open or move.transition is Transition.MERGE:
            continue
        case = _UnitCase(dataset, residence, _effective_policy(dataset, residence, pins), pins, clock)
        span = _transition_ages(case)[move.transition]
        reference = plan.expiry_reference if move.transition is Transition.EXPIRE else plan.reference
        if span is None or reference is None or subtract_span(reference, span) < residence.unit.end:
            raise _invalid_plan_error(
                str(move.unit), f"the plan includes {move.transition} for this time range, although it is too young"
            )


def _invalid_plan_error(subject: str, cause: str) -> VerificationError:
    return VerificationError(
        "check plan",
        subject,
        cause,
        "Nothing was changed. This is a fault in Tiering. Report it as a bug, and include this message.",
    )
