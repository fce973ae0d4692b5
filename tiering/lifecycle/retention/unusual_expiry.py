"""Keep expired rows for two weeks if their expiry looks like a mistake, so that a person can notice and undo it.

plan/expiry.py decides which expiries are suspicious ("unusual"). The two weeks are measured by the database server's
clock, so pretending a later time with the option `--at` cannot shorten them. Only an explicit confirmation
(`accept_expiries`) ends the wait early.

Such an expiry raises an alert instead of waiting for approval, because deleting on time is often a legal duty.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.context import select_families
from tiering.lifecycle.plan.expiry import (
    SHARE_MAX,
    ExpiryRun,
    arrived_overdue,
    expired_share,
    find_excess_expiries,
    update_retention,
)
from tiering.lifecycle.plan.past_retention import count_overdue_arrivals
from tiering.lifecycle.planning.survey import list_relatives, require_dataset, survey_dataset
from tiering.model import Dataset, Move, Plan, Tier, Transition
from tiering.model.recorded_retention import RecordedRetention
from tiering.model.text import plural
from tiering.policy.spans import subtract_span
from tiering.stores.ledger import expiries, retentions
from tiering.stores.ledger.move_details import ExpiryDetails
from tiering.stores.ledger.records import UNUSUAL_KEEP
from tiering.stores.ledger.trash import server_time
from tiering.stores.ledger.units import append_audit, read_units
from tiering.stores.opening import Stores


def record_retention(stores: Stores, dataset: Dataset) -> None:
    """Record the dataset's retention, so that a later expiry can tell that it was shortened."""
    with stores.warm.transaction("record the retention of", dataset.name) as connection:
        if retentions.read_retention(connection, dataset.name) != RecordedRetention(dataset.policy.retention):
            _refresh_retention(connection, dataset, server_time(connection))


def _refresh_retention(connection: Connection, dataset: Dataset, server_now: datetime) -> RecordedRetention:
    old_retention = retentions.read_retention(connection, dataset.name)
    retention = update_retention(old_retention, dataset.policy.retention, server_now - UNUSUAL_KEEP)
    if retention != old_retention:
        retentions.put_retention(connection, dataset.name, retention)
    return retention


def review_plan(stores: Stores, plan: Plan) -> None:
    """Flag a plan's expiries if they look like a mistake, so that the expired rows are kept longer for undo.

    The rows of earlier expiries that contributed to the suspicion are kept longer too.
    """
    _note_overdue_arrivals(stores, plan)
    moves = [move for move in plan.moves if move.transition is Transition.EXPIRE]
    if not moves:
        return
    dataset = require_dataset(stores, plan.dataset)
    family = select_families(stores.policies, [dataset.name])
    with stores.warm.transaction("review the expiry of", dataset.name) as connection:
        server_now = server_time(connection)
        at = min(plan.now, server_now)
        records = read_units(connection, dataset.name, fingerprints=False)
        expired_units = {record.unit for record in records if record.tier is Tier.EXPIRED}
        expired_begins = {unit.begin for unit in expired_units}
        # Another run, or the expiry of a relative, may have committed some of them since they were planned.
        moves = [move for move in moves if move.unit not in expired_units]
        if not moves:
            return
        since, reason = _large_share_reason(
            stores, connection, dataset, [m for m in moves if m.unit.begin not in expired_begins], at
        )
        reason = reason or _overdue_arrival_reason(connection, dataset, moves, expired_begins, plan.now)
        retention = _refresh_retention(connection, dataset, server_now)
        current = dataset.policy.retention
        due_until = subtract_span(plan.expiry_reference or plan.now, retention.usual) if retention.usual else None
        if retention.usual != current and any(due_until is None or move.unit.end > due_until for move in moves):
            reason = f"its retention was shortened from {retention.usual or 'unlimited'} to {current}"
            if retention.shorter != current:
                shortened = RecordedRetention(retention.usual, current, server_now)
                for member in family:
                    retentions.put_retention(connection, member.name, shortened)
        until = server_now + UNUSUAL_KEEP
        expiries.update_open_expiries(connection, dataset.name, ExpiryDetails(expired_at=at))
        if reason:
            expiries.update_open_expiries(
                connection, dataset.name, ExpiryDetails(unusual_reason=reason, keep_until=until)
            )
            for member in family:
                expiries.keep_trash(connection, member.name, since, until)
            details = {"units": len(moves), "unusual": reason, "keep_until": until}
            append_audit(connection, "tiering", "unusual-expiry", dataset.name, None, details)


def _note_overdue_arrivals(stores: Stores, plan: Plan) -> None:
    """Record which planned moves take hot rows that are already past retention, for the later expiry's review."""
    leaving_units = [move.unit for move in plan.moves if move.transition in (Transition.HOT_TO_WARM, Transition.MERGE)]
    if not leaving_units:
        return
    policy = require_dataset(stores, plan.dataset).policy
    if begins := [unit.begin for unit in leaving_units if arrived_overdue(policy, unit, plan.now)]:
        with stores.warm.transaction("record the moves of", plan.dataset) as connection:
            expiries.note_overdue_arrival(connection, plan.dataset, begins, plan.now)


def _overdue_arrival_reason(
    connection: Connection, dataset: Dataset, moves: Sequence[Move], expired_begins: Collection[datetime], now: datetime
) -> str | None:
    """Return a warning if these expiries remove rows that were already past their retention when inserted, or else
    None.

    New rows in the already expired time ranges `expired_begins` count as inserted now.
    """
    arrivals = expiries.overdue_arrivals(connection, dataset.name, [move.unit.begin for move in moves])
    arrivals |= dict.fromkeys(expired_begins, now)
    count = count_overdue_arrivals(dataset, [(move.unit, arrivals.get(move.unit.begin)) for move in moves])
    return f"rows of {plural(count, 'unit')} were already past their retention when they arrived" if count else None


def _large_share_reason(
    stores: Stores, connection: Connection, dataset: Dataset, moves: Sequence[Move], at: datetime
) -> tuple[datetime, str | None]:
    """Check whether recent expiries, including `moves`, remove an unusually large share of the dataset.

    If so, return the start of that period and a description. Otherwise return `at` and None.
    """
    row_counts = {move.unit.begin: move.row_count for move in moves}
    runs = [ExpiryRun(*row) for row in expiries.list_recent_runs(connection, dataset.name, at - 2 * UNUSUAL_KEEP)]
    earlier_runs = [run for run in runs if run.at <= at]
    excess = next(
        find_excess_expiries(
            [*earlier_runs, ExpiryRun(at, len(row_counts), sum(row_counts.values()))], dataset.unit, UNUSUAL_KEEP
        ),
        None,
    )
    if excess is None:
        return at, None
    residences = [residence for residence in survey_dataset(stores, dataset)[0] if residence.tier is not Tier.EXPIRED]
    remaining_counts = [residence.row_count for residence in residences if residence.unit.begin not in row_counts]
    share = expired_share(excess, ExpiryRun(at, len(remaining_counts), sum(remaining_counts)))
    if share <= SHARE_MAX:
        return at, None
    since = f" since {excess.at:%Y-%m-%d}" if excess.at < at else ""
    return excess.at, f"it takes {share:.0%} of the dataset{since}, in {plural(excess.units, 'unit')}"


def format_warning(stores: Stores, move_ids: Sequence[int]) -> str:
    """Return a warning for the operator if these moves of one dataset are an unusual expiry; otherwise ""."""
    move = next((move for move in stores.ledger.read_moves(move_ids) if move.expiry.unusual_reason), None)
    if move is None:
        return ""
    name = move.unit.dataset
    reason = move.expiry.unusual_reason
    until = move.expiry.keep_until
    return (
        f"The expiry of {name} is unusual: {reason}. A copy of the expired rows is kept until {until:%Y-%m-%d}. "
        f"If the expiry is a mistake, correct the policy and run `tiering undo {name} --expired`. If it is "
        f"intended, run `tiering sweep --accept-expiry {name}`."
    )


def accept_expiries(stores: Stores, dataset: Dataset, actor: str) -> int:
    """Confirm that the flagged expiries and the current retention of a dataset and its related tables are intended.

    The expired rows are then only kept for the normal undo window. Return the number of affected time ranges.
    """
    total = 0
    with stores.warm.transaction("accept the expiry of", dataset.name) as connection:
        for member in (dataset, *list_relatives(stores, dataset.name)):
            retentions.put_retention(connection, member.name, RecordedRetention(member.policy.retention))
            count = expiries.accept_expiries(connection, member.name)
            details = {"units": count, "retention": member.policy.retention}
            append_audit(connection, actor, "accept-expiry", member.name, None, details)
            total += count
    return total
