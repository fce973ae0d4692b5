"""List the moves between storage tiers that can be undone, and undo them, for `tiering undo`.

This module also warns if the policy would make the same move again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.operations.declarations import Operation
from tiering.lifecycle.operations.entry import begin_operation
from tiering.lifecycle.plan.moves import plan_moves
from tiering.lifecycle.plan.placement import ActivePins
from tiering.lifecycle.plan.undo import UndoPlan, plan_undo
from tiering.lifecycle.planning.age_rule import with_age_rule
from tiering.lifecycle.planning.expiry_time import read_expiry_reference
from tiering.lifecycle.planning.survey import read_active_pins, survey_dataset
from tiering.lifecycle.schema.dropped_tables import is_dropped
from tiering.lifecycle.schema.value_changes import require_not_replaced
from tiering.lifecycle.undo.undo_unit import return_unit
from tiering.model import Dataset, Residence, State, Tier, Transition, Unit
from tiering.policy.spans import add_span, subtract_span
from tiering.stores.ledger import takeover
from tiering.stores.ledger.records import OPEN_STATES, MoveKind, MoveRecord, TrashRecord
from tiering.stores.ledger.survey import list_unit_moves
from tiering.stores.ledger.units import append_audit
from tiering.stores.ledger.versions import read_versions
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class UndoableMove:
    """A move as `tiering undo` reports it: either one that can be undone, or the result of undoing it.

    Attributes:
        move_id: The id of the time range's latest move.
        returns_to: The tier in which the time range is after the undo.
        row_count: The number of rows that were moved or, after the undo, the number in the restored copy.
        late_count: The number of merged rows that the undo put back into the hot tier.
        until: The time from which the cleanup job may delete a copy that the undo needs. None during a legal hold.
        refusal: Why the move is not undone, and what the user can do about it.
        warning: What the next scheduled run will do after the undo, such as repeat the move.
        delete: The number of the `tiering delete` operation that made this move, if any.
        update: The number of the `tiering update` operation that made this move, if any.
        skipped_keys: The keys of the rows that the undo of an update left unchanged. Each maps key columns to text.
    """

    unit: str
    begin: datetime
    move_id: int
    transition: Transition
    moved_at: datetime
    tier: Tier
    returns_to: Tier
    row_count: int
    until: datetime | None
    late_count: int = 0
    refusal: str = ""
    warning: str = ""
    delete: int | None = None
    update: int | None = None
    skipped_keys: tuple[dict[str, str], ...] = ()


def list_undoable(stores: Stores, dataset: Dataset, now: datetime, begin: datetime | None = None) -> list[UndoableMove]:
    """List the last move of each of a dataset's time ranges, if it can still be undone. This changes nothing.

    With `begin`, consider only the time range that starts then.
    """
    require_definition(stores, dataset)
    trash: dict[datetime, list[TrashRecord]] = defaultdict(list)
    for item in stores.ledger.trash(dataset.name):
        if item.move_id and begin in (None, item.begin):
            trash[item.begin].append(item)
    if not trash:
        return []
    with stores.warm.transaction("list moves of", dataset.name, read_only=True) as connection:
        move_ids = [row[0] for row in list_unit_moves(connection, dataset.name, list(trash))]
        versions = read_versions(connection, dataset.name, list(trash))
    moves: dict[datetime, list[MoveRecord]] = defaultdict(list)
    for move in stores.ledger.read_moves(move_ids):
        moves[move.unit.begin].append(move)
    records = [r for r in stores.ledger.units(dataset.name, fingerprints=False) if r.unit.begin in trash]
    plans = []
    for record in records:
        start = record.unit.begin
        if plan := plan_undo(dataset.form, record, moves[start], trash[start], versions[start]):
            plans.append(plan)
    if dataset.append_only:  # the older copy has the rows that were given back too, and no key would hide them
        plans = [plan for plan in plans if not plan.passes_delete]
    if not plans:
        return []
    residences, newest = survey_dataset(stores, dataset)
    held_begins = {residence.unit.begin for residence in residences if residence.hold}
    pins = read_active_pins(stores, dataset, now)
    dataset = with_age_rule(stores, dataset)
    policy = _PlannerInputs(dataset, now, newest, pins, read_expiry_reference(stores, dataset, residences, newest, now))
    return [_describe_undo(stores, policy, plan, plan.present.unit.begin in held_begins) for plan in plans]


@dataclass(frozen=True, slots=True)
class _PlannerInputs:
    """Predicts whether the dataset's policy would expire or move a time range again after an undo."""

    dataset: Dataset
    now: datetime
    newest: datetime | None
    pins: ActivePins
    expires_until: datetime | None

    def would_expire(self, unit: Unit) -> bool:
        retention = self.dataset.policy.retention
        return bool(retention and self.expires_until and unit.end <= subtract_span(self.expires_until, retention))

    def would_repeat_move(self, plan: UndoPlan) -> bool:
        transition = plan.move.final_transition
        is_merge = transition is Transition.MERGE
        is_compressed = transition is not Transition.COMPRESS
        # The placeholder hold keeps the planner from choosing an expiry instead of the move in question.
        residence = Residence(
            plan.present.unit, plan.tier, "", is_compressed, late_count=int(is_merge), hold="not expired"
        )
        dataset = replace(self.dataset, wait_for_backup=False)
        return bool(plan_moves(dataset, [residence], self.newest, self.now, [transition], self.pins).moves)


def _describe_undo(stores: Stores, policy: _PlannerInputs, plan: UndoPlan, is_held: bool) -> UndoableMove:
    unit = plan.present.unit
    move = plan.move
    ends = (add_span(item.trashed_at, stores.policies.undo_window) for item in plan.items)
    until = min(max(end, item.keep_until or end) for end, item in zip(ends, plan.items, strict=True))
    refusal = ""
    warning = ""
    if move.transition is Transition.EXPIRE and policy.would_expire(unit):
        if is_held:
            warning = "the policy expires it again once the hold is lifted"
        else:
            refusal = (
                f"its retention of {policy.dataset.policy.retention} is over, so the next run would expire it again; "
                "extend `retention` in the policy file, "
                f"or place a hold with `tiering hold place {policy.dataset.name} --reason TEXT`"
            )
    elif move.expiry.is_discard and not is_dropped(stores, policy.dataset):
        warning = f"{policy.dataset.hot_table} was created after the discard, and inherits these rows"
    elif move.transition is Transition.MERGE:
        warning = "the next run merges the late rows again; correct or delete them in the hot tier first"
    elif move.transition is not Transition.EXPIRE and policy.would_repeat_move(plan):
        warning = (
            f"the next {move.final_transition} run moves it again; change the policy file or pause that deployment"
        )
    moved_at = max(item.trashed_at for item in plan.items)
    return UndoableMove(
        unit.name, unit.begin, plan.moves[0].move_id, move.final_transition, moved_at, plan.present.tier, plan.tier,
        move.row_count, None if is_held else until, refusal=refusal, warning=warning,
    )  # fmt: skip


def nothing_to_undo_error(stores: Stores, unit: Unit) -> errors.NotFound:
    """Build the NotFound error for a time range that has no move that can be undone."""
    record = stores.ledger.unit(unit.dataset, unit.begin)
    if record is None:
        cause = "this time range has not been moved out of the hot tier, so there is no move to undo"
    else:
        cause = f"this time range is {record.tier}, and Tiering has no complete copy of it from before its last move"
        moves = stores.ledger.moves(unit.dataset, list(State), unit.begin)
        if moves and max(moves, key=lambda move: move.move_id).kind is MoveKind.REOPEN:
            cause = "rows of this time range were reopened after its last move, and would get their old versions back"
            return errors.NotFound(
                "undo", unit.name, cause, "To move rows back to your table, see `tiering help untier`."
            )
    hint = (
        "To list what can be undone, run `tiering undo`. Old copies that the cleanup has deleted exist only in backups."
    )
    return errors.NotFound("undo", unit.name, cause, hint)


def undo_moves(
    stores: Stores,
    dataset: Dataset,
    moves: Sequence[UndoableMove],
    now: datetime,
    actor: str,
    reason: str,
    progress: Callable[[str], None] = lambda _: None,
) -> list[UndoableMove]:
    """Undo moves from `list_undoable`, and return them updated with their results.

    If an undo fails, its `refusal` is set and the other undos continue.

    Raises:
        NotReconciled: A database was restored or failed over, and `tiering reconcile` has not run yet.
        LeaseHeld, HeldError: An erasure of personal data is running, or is unfinished.
    """
    # Only an undone expiry changes query results. Any other undo changes where the rows are stored.
    has_expiry = any(move.transition is Transition.EXPIRE for move in moves)
    results = []
    with begin_operation(stores, Operation.UNDO_EXPIRY if has_expiry else Operation.UNDO_MOVE, actor, [dataset]):
        install.install_dataset(stores, dataset)
        require_not_replaced(stores, dataset, "undo")
        # The trash of a committed move is incomplete until its source has been retired.
        lifecycle.finish_interrupted_moves(stores, dataset, now, actor)
        for move in moves:
            results.append(move if move.refusal else _undo_move(stores, dataset, move, now, actor, reason))
            progress(move.unit)
    install.prepare_units(stores, dataset, now)
    return results


def _undo_move(
    stores: Stores, dataset: Dataset, move: UndoableMove, now: datetime, actor: str, reason: str
) -> UndoableMove:
    try:
        result = return_unit(stores, dataset, move.begin, now, actor, reason, latest_id=move.move_id)
    except errors.NotReconciled, errors.NotOwner:
        raise
    except errors.TieringError as exc:
        return replace(move, refusal=f"{exc.cause}. {exc.hint}".rstrip(". "), warning="")
    if result is None:
        return replace(
            move,
            refusal="the time range has moved meanwhile, or its old copy is incomplete. To check, run `tiering fsck`",
            warning="",
        )
    return replace(move, returns_to=result.plan.tier, row_count=result.row_count, late_count=result.late_count)


def cancel_expiries(stores: Stores, dataset: Dataset, now: datetime, actor: str, reason: str) -> int:
    """Cancel unfinished expiries that the current retention policy no longer calls for, and return their number.

    Only time ranges that have not expired yet are affected. An interrupted run leaves such expiries behind, and they
    would block every other move of their time ranges.
    """
    moves = [move for move in stores.ledger.moves(dataset.name, OPEN_STATES) if move.transition is Transition.EXPIRE]
    if not moves:
        return 0
    residences, newest = survey_dataset(stores, dataset)
    until = read_expiry_reference(stores, dataset, residences, newest, now)
    policy = _PlannerInputs(dataset, now, newest, read_active_pins(stores, dataset, now), until)
    live_begins = {residence.unit.begin for residence in residences if residence.tier is not Tier.EXPIRED}
    moves = [move for move in moves if move.unit.begin in live_begins and not policy.would_expire(move.unit)]
    for move in moves:
        with (
            stores.ledger.lease(move.move_id, actor) as record,
            stores.warm.transaction("cancel", str(move)) as connection,
        ):
            # Another run may have committed the expiry before the lease was taken.
            if record.state in OPEN_STATES:
                takeover.mark_undone(connection, [move.move_id], move.unit.generation)
                append_audit(connection, actor, "cancel-expiry", dataset.name, move.unit.begin, {"reason": reason})
    return len(moves)
