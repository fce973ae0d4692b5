"""Place and lift legal holds in a way that survives a database restore or a failover.

Each change is first saved outside the database, and then applied to the table `tiering.hold`. Expiry, the cleanup job
and erasures check that table in their own transactions. Holds can be changed even before `tiering reconcile` has run
after a restore.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime

from tiering import errors
from tiering.lifecycle.compliance import compliance_records
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.plan.compliance import HoldChange, Subject, combine_holds, held_until, holds_in_force
from tiering.lifecycle.planning.hot_survey import read_grid
from tiering.model import Unit
from tiering.policy.spans import add_span
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.compliance import HoldRow, hold_rows, server_time
from tiering.stores.ledger.holds import set_hold_end
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.owner.plan import LAKE
from tiering.stores.postgres.connection import take_advisory_lock


def place_hold(
    stores: Stores, dataset: str, begin: datetime | None, reason: str, actor: str, end: datetime | None = None
) -> list[str]:
    """Place a legal hold on the time range `[begin, end)` of a dataset.

    Without `end`, the hold covers the one time range (unit) that starts at `begin`. Without `begin`, it covers the
    whole dataset. The hold also covers the dataset's parent and child tables, because their rows belong to the same
    records. Holds with different reasons are lifted separately. A second hold with the same start and reason replaces
    the first, and can only extend its range.

    Returns:
        A warning for each location where the hold could not be recorded. The hold is in force nevertheless.
    """
    if not reason.strip():
        raise errors.BadArgument(
            "hold",
            dataset,
            "the reason is empty",
            "Give a reason for the legal hold, such as the number of the case or of the court order.",
        )
    if begin and end and end <= begin:
        raise errors.BadArgument(
            "hold",
            dataset,
            "the time range is empty",
            "Give an end that is later than the start. The end itself is not part of the range.",
        )
    stores.ownership.require("place a hold", [LAKE])
    if begin and not end:
        end = _find_unit_end(stores, dataset, begin)
    with _lock_current_holds(stores, actor) as changes:
        placed_at = server_time(stores.warm)
        in_force = holds_in_force(changes)
        placements = []
        combined_holds = []
        for name in _family_names(stores, dataset):
            earlier = in_force.get((name, begin), [])
            kept = [hold for hold in earlier if hold.reason != reason]
            replaced = [hold for hold in earlier if hold not in kept]
            placement = HoldChange(name, _to_utc(begin), placed_at, reason, actor, _times_of(replaced), _to_utc(end))
            placements.append(replace(placement, range_end=held_until([placement, *replaced])))
            combined_holds.append(combine_holds([placements[-1], *kept]))
        # The records go first. After a crash before the ledger's update, the next `_apply_records` completes it.
        problems = compliance_records.add_compliance_records(stores, placements)
        for hold in combined_holds:
            _place_in_ledger(stores, hold)
    # The new mark makes a restore to before the hold a divergence, which stops expiry until the hold is reapplied.
    marks.advance_marks(stores)
    return problems


def lift_hold(
    stores: Stores, dataset: str, begin: datetime | None, reason: str, actor: str, case: str | None = None
) -> list[str]:
    """Lift a legal hold, and return a warning for each location where this could not be recorded.

    If several holds have the same start, `case` is the reason of the one to lift.

    Raises:
        NotFound: There is no such hold.
        BadArgument: `case` is needed, or matches none of the holds.
    """
    stores.ownership.require("lift a hold", [LAKE])
    with _lock_current_holds(stores, actor) as changes:
        in_force = holds_in_force(changes)
        holds = {name: in_force[name, begin] for name in _family_names(stores, dataset) if (name, begin) in in_force}
        _require_one_case(_hold_name(dataset, begin), holds.get(dataset, []), case)
        lifts = []
        for name, placements in holds.items():
            if ended := [hold for hold in placements if case in (None, hold.reason)]:
                lifts.append(HoldChange(name, _to_utc(begin), None, reason, actor, _times_of(ended)))
        problems = compliance_records.add_compliance_records(stores, lifts)
        if not holds:
            stores.ledger.lift_hold(dataset, begin, reason, actor)  # raises NotFound
        for lift in lifts:
            if kept := [hold for hold in holds[lift.dataset] if hold.placed_at not in lift.ends]:
                with stores.warm.transaction("audit", lift.dataset) as connection:
                    append_audit(connection, actor, "lift-hold", lift.dataset, begin, {"reason": reason, "case": case})
                _place_in_ledger(stores, combine_holds(kept))
            else:
                stores.ledger.lift_hold(lift.dataset, begin, reason, actor)
    marks.advance_marks(stores)
    return problems


def _require_one_case(name: str, placements: Sequence[HoldChange], case: str | None) -> None:
    reasons = sorted({placement.reason for placement in placements})
    if case is None and len(reasons) > 1:
        cause = f"{len(reasons)} holds have this name"
    elif case is not None and reasons and case not in reasons:
        cause = f"no hold with this name was placed for {case!r}"
    else:
        return
    options = " or ".join(f"--case {shlex.quote(reason)}" for reason in reasons)
    raise errors.BadArgument("lift hold on", name, cause, f"Nothing was lifted. Select a hold with {options}.")


def find_named_holds(stores: Stores, name: str) -> list[Subject]:
    """Return the dataset and start time of each active legal hold with this name, or else of one lifted hold.

    Returning a lifted hold means that lifting it again reports "no such hold". Otherwise the name could be taken for a
    time range that has a different hold.
    """
    rows = [row for row in hold_rows(stores.warm) if _hold_name(row.dataset, row.begin) == name]
    active_rows = [row for row in rows if not row.is_lifted]
    return [(row.dataset, row.begin) for row in active_rows or rows[:1]]


def require_current_holds(stores: Stores, operation: str, actor: str, needs: Collection[str] = ()) -> None:
    """Make sure that the metadata database knows every legal hold before an operation destroys data.

    A restore can remove holds from that database. This function checks the restore detection marker on S3. It also
    reads the external records of holds, because a hold that was placed while S3 was down left no marker. `needs` names
    other databases to check for restores.

    Raises:
        NotReconciled: A database was restored or failed over, and `tiering reconcile` has not run yet.
        TieringError: S3, a database in `needs`, or the record of a hold cannot be read.
    """
    if stores.is_reconciling:  # it has begun by reapplying the holds
        return
    marks.require_reconciled(stores, operation, {LAKE, *needs})
    reapply_holds(stores, actor, required_for=operation)


def _find_unit_end(stores: Stores, name: str, begin: datetime) -> datetime | None:
    """Return the end of the dataset's time range that starts at `begin`, for a legal hold that was given no end.

    If no such range exists yet, use the length from the policy. Return None if the end cannot be determined now. The
    hold then covers one range length, until `_record_missing_ends` fills in the end.
    """
    dataset = stores.policies.dataset(name)
    if dataset is None or dataset.is_state_table:
        return None
    try:
        known_ends = dict(read_grid(stores, dataset.root).known)
    except errors.TieringError:  # a hot database that is down must not block a hold
        return None
    return known_ends.get(begin) or add_span(begin, dataset.unit)


def _record_missing_ends(stores: Stores) -> None:
    """Save an end time for each legal hold that has only a start, so that editing the policy cannot change what it
    covers.
    """
    for row in hold_rows(stores.warm):
        if row.is_lifted or row.end or row.begin is None:
            continue
        if end := _find_unit_end(stores, row.dataset, row.begin):
            compliance_records.add_compliance_records(stores, [_placement_of(replace(row, end=end))])
            with stores.warm.transaction("hold", row.dataset) as connection:
                set_hold_end(connection, row.dataset, row.begin, end)


def _placement_of(row: HoldRow) -> HoldChange:
    return HoldChange(row.dataset, row.begin, row.placed_at, row.reason, row.placed_by, range_end=row.end)


def _place_in_ledger(stores: Stores, change: HoldChange) -> None:
    stores.ledger.place_hold(
        change.dataset, change.begin, change.reason, change.actor, change.placed_at, change.range_end
    )


def _family_names(stores: Stores, name: str) -> list[str]:
    dataset = stores.policies.dataset(name)
    if dataset is None:
        return [name]
    family_names = [member.name for member in stores.policies.datasets if member.root.name == dataset.root.name]
    return family_names or [name]


def reapply_holds(stores: Stores, actor: str, *, dry_run: bool = False, required_for: str = "") -> list[str]:
    """Make the legal holds in the metadata database match their external records, and describe each hold that changed.

    If `required_for` names an operation, that operation is refused when the records cannot be read.
    """
    if dry_run:
        rows = hold_rows(stores.warm)
        changes = compliance_records.read_compliance_records(stores, HoldChange)
        pending_changes = _find_pending_changes(rows, [*changes, *_find_unrecorded_holds(rows, changes)])
        return [_describe_change(change) for change in pending_changes]
    compliance_records.synchronize_records(stores, HoldChange.KIND, required_for=required_for)
    with _lock_holds(stores):
        applied_changes = _apply_records(stores, actor)
    if applied_changes:
        marks.advance_marks(stores)
    return [_describe_change(change) for change in applied_changes]


@contextmanager
def _lock_holds(stores: Stores) -> Iterator[None]:
    with stores.warm.transaction("change", "holds") as connection:
        take_advisory_lock(connection, Lock.HOLDS)
        yield


@contextmanager
def _lock_current_holds(stores: Stores, actor: str) -> Iterator[list[HoldChange]]:
    """Lock the legal holds, bring the metadata database up to date with their external records, and yield those
    records.
    """
    compliance_records.synchronize_records(stores, HoldChange.KIND)
    with _lock_holds(stores):
        _apply_records(stores, actor)
        yield compliance_records.read_compliance_records(stores, HoldChange, is_synchronized=True)


def _apply_records(stores: Stores, actor: str) -> list[HoldChange]:
    rows = hold_rows(stores.warm)
    changes = compliance_records.read_compliance_records(stores, HoldChange, is_synchronized=True)
    unrecorded = _find_unrecorded_holds(rows, changes)
    compliance_records.add_compliance_records(stores, unrecorded)
    pending_changes = _find_pending_changes(rows, [*changes, *unrecorded])
    for change in pending_changes:
        if change.placed_at:
            _place_in_ledger(stores, change)
        else:
            stores.ledger.lift_hold(change.dataset, change.begin, change.reason, change.actor)
        with stores.warm.transaction("audit", change.dataset) as connection:
            append_audit(
                connection, actor, "reapply-hold", change.dataset, change.begin, {"placed_at": change.placed_at}
            )
    _record_missing_ends(stores)
    return pending_changes


def _find_unrecorded_holds(rows: Sequence[HoldRow], changes: Sequence[HoldChange]) -> list[HoldChange]:
    """Build the missing external records for legal holds that were placed or lifted with SQL in `tiering.hold`."""
    placed_holds = {(change.dataset, change.begin, change.placed_at) for change in changes}
    ended_holds = {(change.dataset, change.begin, at) for change in changes for at in change.ends}
    new_changes = []
    for row in rows:
        if row.is_lifted and (row.dataset, row.begin, row.placed_at) not in ended_holds:
            new_changes.append(HoldChange(row.dataset, row.begin, None, "lifted in the ledger", "", (row.placed_at,)))
        elif not row.is_lifted and (row.dataset, row.begin, row.placed_at) not in placed_holds:
            new_changes.append(_placement_of(row))
    return new_changes


def _find_pending_changes(rows: Sequence[HoldRow], changes: Sequence[HoldChange]) -> list[HoldChange]:
    """List the legal holds that were placed or lifted according to the external records, but not in the metadata
    database.
    """
    in_force = holds_in_force(changes)
    active_holds = {(row.dataset, row.begin): row.placed_at for row in rows if not row.is_lifted}
    active_ends = {(row.dataset, row.begin): row.end for row in rows if not row.is_lifted}
    pending_changes = []
    for subject, placements in in_force.items():
        placement_times = [change.placed_at for change in placements]
        end = held_until(placements)
        active_end = active_ends.get(subject)
        is_too_short = end is not None and (active_end is None or active_end < end)
        if active_holds.get(subject) not in placement_times or is_too_short:
            pending_changes.append(combine_holds(placements))

    # A subject may have been lifted several times. The record that ends the ledger's placement is preferred, because
    # its actor and reason go into the audit trail.
    lifts = {(change.dataset, change.begin): change for change in changes if not change.placed_at}
    for change in changes:
        subject = (change.dataset, change.begin)
        if not change.placed_at and active_holds.get(subject) in change.ends:
            lifts[subject] = change

    for subject in active_holds:
        if subject not in in_force and subject in lifts:
            pending_changes.append(lifts[subject])
    return pending_changes


def _times_of(placements: Sequence[HoldChange]) -> tuple[datetime, ...]:
    return tuple(sorted({placement.placed_at for placement in placements if placement.placed_at}))


def _describe_change(change: HoldChange) -> str:
    subject = _hold_name(change.dataset, change.begin)
    return f"The legal hold on {subject} is {'placed' if change.placed_at else 'lifted'} again: {change.reason}"


def _hold_name(dataset: str, begin: datetime | None) -> str:
    return Unit(dataset, begin, begin).name if begin else dataset


def _to_utc(begin: datetime | None) -> datetime | None:
    return begin and begin.astimezone(UTC)
