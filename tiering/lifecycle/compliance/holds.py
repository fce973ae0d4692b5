"""Place and lift legal holds so that they outlive a restore or a failover.

Each change is first written as a compliance record, outside the database, and then applied to `tiering.hold`, which
expiry, the sweep and erasure check in their own transactions. Holds work while the stores are diverged.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime

from tiering import errors
from tiering.lifecycle.compliance import compliance_records
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.plan.compliance import HoldChange, Subject, holds_in_force
from tiering.model import Unit
from tiering.stores.ledger.compliance import HoldRow, hold_rows, server_time
from tiering.stores.ledger.units import audit
from tiering.stores.opening import Stores
from tiering.stores.owner.plan import LAKE
from tiering.stores.postgres.connection import lock_name


def place(stores: Stores, dataset: str, begin: datetime | None, reason: str, actor: str) -> list[str]:
    """Place a hold on one unit or, if `begin` is None, a dataset. Repeating it replaces the reason.

    It covers the dataset's parent and children too, because their rows are parts of the same records.

    Returns:
        A sentence for each location that the record did not reach. The hold is in force nevertheless.
    """
    if not reason.strip():
        raise errors.BadArgument("hold", dataset, "the reason is empty", "Give the case or the order as the reason.")
    stores.ownership.require("place a hold", [LAKE])
    with _current(stores, actor) as changes:
        placed_at = server_time(stores.warm)
        ends = {name: _placements(changes, (name, begin)) for name in _relatives(stores, dataset)}
        problems = compliance_records.add(
            stores, [HoldChange(name, _utc(begin), placed_at, reason, actor, ends[name]) for name in ends]
        )
        for name in ends:
            stores.ledger.place_hold(name, begin, reason, actor, placed_at)
    marks.advance(stores)
    return problems


def lift(stores: Stores, dataset: str, begin: datetime | None, reason: str, actor: str) -> list[str]:
    """Lift a hold; NotFound if there is none. Return a sentence for each location that the record did not reach."""
    stores.ownership.require("lift a hold", [LAKE])
    with _current(stores, actor) as changes:
        ends = {name: placed for name in _relatives(stores, dataset) if (placed := _placements(changes, (name, begin)))}
        problems = compliance_records.add(
            stores, [HoldChange(name, _utc(begin), None, reason, actor, ends[name]) for name in ends]
        )
        for name in ends or [dataset]:
            stores.ledger.lift_hold(name, begin, reason, actor)
    marks.advance(stores)
    return problems


def _relatives(stores: Stores, name: str) -> list[str]:
    dataset = stores.policies.dataset(name)
    return [one.name for one in stores.policies.datasets if dataset and one.root.name == dataset.root.name] or [name]


def reapply(stores: Stores, actor: str, *, dry_run: bool = False) -> list[str]:
    """Bring the ledger's holds and the records into agreement, and return a sentence for each hold that changed."""
    if dry_run:
        rows, changes = hold_rows(stores.warm), compliance_records.read(stores, HoldChange)
        return [_sentence(change) for change in _due(rows, [*changes, *_unrecorded(rows, changes)])]
    compliance_records.synchronize(stores, HoldChange.KIND)
    with _locked(stores):
        applied = _apply(stores, actor)
    if applied:
        marks.advance(stores)
    return [_sentence(change) for change in applied]


@contextmanager
def _locked(stores: Stores) -> Iterator[None]:
    with stores.warm.transaction("change", "holds") as connection:
        lock_name(connection, "tiering.holds")
        yield


@contextmanager
def _current(stores: Stores, actor: str) -> Iterator[list[HoldChange]]:
    """Apply what the ledger has missed, and yield all records while no other process can change a hold."""
    compliance_records.synchronize(stores, HoldChange.KIND)
    with _locked(stores):
        _apply(stores, actor)
        yield compliance_records.read(stores, HoldChange, is_synchronized=True)


def _apply(stores: Stores, actor: str) -> list[HoldChange]:
    rows, changes = hold_rows(stores.warm), compliance_records.read(stores, HoldChange, is_synchronized=True)
    unrecorded = _unrecorded(rows, changes)
    compliance_records.add(stores, unrecorded)
    due = _due(rows, [*changes, *unrecorded])
    for change in due:
        if change.placed_at:
            stores.ledger.place_hold(change.dataset, change.begin, change.reason, change.actor, change.placed_at)
        else:
            stores.ledger.lift_hold(change.dataset, change.begin, change.reason, change.actor)
        with stores.warm.transaction("audit", change.dataset) as connection:
            audit(connection, actor, "reapply-hold", change.dataset, change.begin, {"placed_at": change.placed_at})
    return due


def _unrecorded(rows: Sequence[HoldRow], changes: Sequence[HoldChange]) -> list[HoldChange]:
    """Make the records of holds that only the ledger knows, because an earlier release placed or lifted them."""
    placed = {(change.dataset, change.begin, change.placed_at) for change in changes}
    ended = {(change.dataset, change.begin, at) for change in changes for at in change.ends}
    made = []
    for row in rows:
        if row.is_lifted and (row.dataset, row.begin, row.placed_at) not in ended:
            made.append(HoldChange(row.dataset, row.begin, None, "lifted in the ledger", "", (row.placed_at,)))
        elif not row.is_lifted and (row.dataset, row.begin, row.placed_at) not in placed:
            made.append(HoldChange(row.dataset, row.begin, row.placed_at, row.reason, row.placed_by))
    return made


def _due(rows: Sequence[HoldRow], changes: Sequence[HoldChange]) -> list[HoldChange]:
    """List the placements that the ledger lacks, and the records that lift a hold which it still has."""
    in_force = holds_in_force(changes)
    active = {(row.dataset, row.begin): row.placed_at for row in rows if not row.is_lifted}
    due = [
        placements[0]
        for subject, placements in in_force.items()
        if active.get(subject) not in [change.placed_at for change in placements]
    ]
    lifts = {(change.dataset, change.begin): change for change in changes if not change.placed_at}
    lifts |= {
        (change.dataset, change.begin): change
        for change in changes
        if not change.placed_at and active.get((change.dataset, change.begin)) in change.ends
    }
    return due + [lifts[subject] for subject in active if subject not in in_force and subject in lifts]


def _placements(changes: Sequence[HoldChange], subject: Subject) -> tuple[datetime, ...]:
    return tuple(sorted({c.placed_at for c in holds_in_force(changes).get(subject, ()) if c.placed_at}))


def _sentence(change: HoldChange) -> str:
    subject = Unit(change.dataset, change.begin, change.begin).name if change.begin else change.dataset
    return f"The legal hold on {subject} is {'placed' if change.placed_at else 'lifted'} again: {change.reason}"


def _utc(begin: datetime | None) -> datetime | None:
    return begin and begin.astimezone(UTC)
