"""Keep the trash of an unusual expiry for two weeks, so that a person can notice a mistake and undo it.

plan/expiry.py decides what is unusual. The two weeks count by the database server's clock, so that no `--at` shortens
them; only `accept` does.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.plan.expiry import (
    SHARE_MAX,
    ExpiryRun,
    RecordedRetention,
    arrived_overdue,
    excesses,
    follow,
    share_of,
)
from tiering.lifecycle.plan.past_retention import count_overdue_arrivals
from tiering.lifecycle.planning.survey import dataset_named, survey
from tiering.lifecycle.stores import retentions
from tiering.model import Dataset, Move, Plan, Tier, Transition
from tiering.model.text import plural
from tiering.policy.spans import subtract
from tiering.stores.ledger import expiries
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import UNUSUAL_KEEP
from tiering.stores.ledger.trash import server_time
from tiering.stores.ledger.units import audit, units
from tiering.stores.opening import Stores


def note_retention(stores: Stores, dataset: Dataset) -> None:
    """Record the dataset's retention, so that a later expiry can tell that it was shortened."""
    with stores.warm.transaction("record the retention of", dataset.name) as connection:
        _followed(connection, dataset, server_time(connection))


def _followed(connection: Connection, dataset: Dataset, server_now: datetime) -> RecordedRetention:
    before = retentions.read_retention(connection, dataset.name)
    known = follow(before, dataset.policy.retention, server_now - UNUSUAL_KEEP)
    if known != before:
        retentions.put_retention(connection, dataset.name, known)
    return known


def review(stores: Stores, plan: Plan) -> None:
    """If a plan's expiries are unusual, note that in their open moves, and keep the trash of those before them too."""
    _note_overdue_arrivals(stores, plan)
    moves = [move for move in plan.moves if move.transition is Transition.EXPIRE]
    if not moves:
        return
    dataset = dataset_named(stores, plan.dataset)
    with stores.warm.transaction("review the expiry of", dataset.name) as connection:
        server_now = server_time(connection)
        at = min(plan.now, server_now)
        gone = {r.unit.begin for r in units(connection, dataset.name, fingerprints=False) if r.tier is Tier.EXPIRED}
        since, why = _large_share(stores, connection, dataset, [m for m in moves if m.unit.begin not in gone], at)
        why = why or _overdue_on_arrival(connection, dataset, moves, gone, plan.now)
        known, current = _followed(connection, dataset, server_now), dataset.policy.retention
        due_until = subtract(plan.reference or plan.now, known.usual) if known.usual else None
        if known.usual != current and any(due_until is None or move.unit.end > due_until for move in moves):
            why = f"its retention was shortened from {known.usual or 'unlimited'} to {current}"
            if known.shorter != current:
                retentions.put_retention(connection, dataset.name, RecordedRetention(known.usual, current, server_now))
        until = server_now + UNUSUAL_KEEP
        expiries.note_open(connection, dataset.name, MoveDetails(expired_at=at))
        if why:
            expiries.note_open(connection, dataset.name, MoveDetails(unusual_reason=why, keep_until=until))
            expiries.keep_trash(connection, dataset.name, since, until)
            audited = {"units": len(moves), "unusual": why, "keep_until": until}
            audit(connection, "tiering", "unusual-expiry", dataset.name, None, audited)


def _note_overdue_arrivals(stores: Stores, plan: Plan) -> None:
    """Remember which moves take rows out of the hot tier that are past their retention, for the expiry to come."""
    leaving = [move.unit for move in plan.moves if move.transition in (Transition.HOT_TO_WARM, Transition.MERGE)]
    if not leaving:
        return
    policy = dataset_named(stores, plan.dataset).policy
    if begins := [unit.begin for unit in leaving if arrived_overdue(policy, unit, plan.now)]:
        with stores.warm.transaction("record the moves of", plan.dataset) as connection:
            expiries.note_overdue_arrival(connection, plan.dataset, begins, plan.now)


def _overdue_on_arrival(
    connection: Connection, dataset: Dataset, moves: Sequence[Move], gone: Collection[datetime], now: datetime
) -> str:
    """Say so if these expiries take rows that arrived past their retention, such as those of the units in `gone`."""
    arrivals = expiries.overdue_arrivals(connection, dataset.name, [move.unit.begin for move in moves])
    arrivals |= dict.fromkeys(gone, now)
    count = count_overdue_arrivals(dataset, [(move.unit, arrivals.get(move.unit.begin)) for move in moves])
    return f"rows of {plural(count, 'unit')} were already past their retention when they arrived" if count else ""


def _large_share(
    stores: Stores, connection: Connection, dataset: Dataset, moves: Sequence[Move], at: datetime
) -> tuple[datetime, str]:
    """Return since when the expiries, including these, have taken an unusual share, and say so; or `at` and ""."""
    whole = {move.unit.begin: move.row_count for move in moves}
    runs = [ExpiryRun(*row) for row in expiries.recent(connection, dataset.name, at - 2 * UNUSUAL_KEEP)]
    earlier = [run for run in runs if run.at <= at]
    taken = next(excesses([*earlier, ExpiryRun(at, len(whole), sum(whole.values()))], dataset.unit, UNUSUAL_KEEP), None)
    if taken is None:
        return at, ""
    homes = [home for home in survey(stores, dataset)[0] if home.tier is not Tier.EXPIRED]
    left = [home.row_count for home in homes if home.unit.begin not in whole]
    share = share_of(taken, ExpiryRun(at, len(left), sum(left)))
    if share <= SHARE_MAX:
        return at, ""
    since = f" since {taken.at:%Y-%m-%d}" if taken.at < at else ""
    return taken.at, f"it takes {share:.0%} of the dataset{since}, in {plural(taken.units, 'unit')}"


def warning(stores: Stores, move_ids: Sequence[int]) -> str:
    """Tell the operator if these moves of one dataset are an unusual expiry; otherwise return ""."""
    move = next((move for move in stores.ledger.moves_of(move_ids) if move.details.unusual_reason), None)
    if move is None:
        return ""
    name, reason, until = move.unit.dataset, move.details.unusual_reason, move.details.keep_until
    return (
        f"The expiry of {name} is unusual: {reason}. Its trash is kept until {until:%Y-%m-%d}. If it "
        f"is a mistake, correct the policy and run `tiering undo {name} --expired`. If it is intended, run "
        f"`tiering sweep --accept-expiry {name}`."
    )


def accept(stores: Stores, dataset: Dataset, actor: str) -> int:
    """Confirm the dataset's expiries and retention, so that the undo window alone applies. Return how many units."""
    with stores.warm.transaction("accept the expiry of", dataset.name) as connection:
        retentions.put_retention(connection, dataset.name, RecordedRetention(dataset.policy.retention))
        count = expiries.accept(connection, dataset.name)
        details = {"units": count, "retention": dataset.policy.retention}
        audit(connection, actor, "accept-expiry", dataset.name, None, details)
    return count
