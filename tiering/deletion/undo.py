"""Undo a delete: write its rows from the trash to the hot tier again, where the next merge finds them.

A key that exists in any tier is left alone. So no row that was written since is lost, the undo does not depend on how
the unit has moved since, and it can be killed and repeated. A unit returns in all tables of its family at once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import cache, partial

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.deletion import plan
from tiering.deletion.request import TrashedRows
from tiering.deletion.unit import deletion_effects_of
from tiering.lifecycle import (
    MoveContext,
    UndoableMove,
    block_erasures,
    invalidate_cache,
    prepare_units,
    retry_while_moving,
)
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.integrity import require_reconciled, stores_of
from tiering.lifecycle.lake import require_readable
from tiering.lifecycle.plan import has_deleted_rows
from tiering.lifecycle.planning import require_dataset
from tiering.lifecycle.schema import read_change_state, record_layout, require_not_replaced
from tiering.model import Dataset, Tier, Transition
from tiering.policy.spans import add_span
from tiering.stores.ledger import takeover, trash
from tiering.stores.ledger.expiries import last_discard_move_id
from tiering.stores.ledger.units import read_unit
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

_EXPIRES_AGAIN = (
    "the next expiry deletes these rows again, unless their tenants' retention is longer or they have a hold"
)


def list_deletes(stores: Stores, dataset: Dataset, begin: datetime | None = None) -> list[UndoableMove]:
    """List the deletes that can be undone, one entry per unit, or those of the unit at `begin`. Read-only."""
    trash = stores.ledger.trash(dataset.name)
    items = [item for item in trash if item.move_id and has_deleted_rows(item.location) and begin in (None, item.begin)]
    if not items:
        return []
    tiers = {record.unit.begin: record.tier for record in stores.ledger.units(dataset.name, fingerprints=False)}
    held_begins = {hold.begin for hold in stores.ledger.holds(dataset.name)}
    discard_number = read_change_state(stores, dataset).discard_number
    with stores.warm.transaction("list deletes of", dataset.name, read_only=True) as connection:
        discard_move_id = last_discard_move_id(connection, dataset.name)
    entries = []
    for item, move in zip(items, stores.ledger.read_moves([item.move_id for item in items]), strict=True):
        if move.details.is_given_back:
            continue
        tier = tiers.get(item.begin, Tier.HOT)
        name = plan.unit_name(move.unit)
        refusal = ""
        if move.move_id < discard_number:
            refusal = "its rows are from before `tiering convert --discard-rows`, which has no undo"
        elif move.move_id < discard_move_id:
            refusal = "its rows are from before `tiering discard`, and return only if that is undone"
        elif tier is Tier.EXPIRED and move.details.tier != Tier.EXPIRED:
            refusal = "it has expired since; undo the expiry first"
        until = None if held_begins & {None, item.begin} else add_span(item.trashed_at, stores.policies.undo_window)
        if until and item.keep_until:
            until = max(until, item.keep_until)
        entry = UndoableMove(
            name, item.begin, move.move_id, Transition.DELETE, item.trashed_at, tier, tier, move.details.selected_count,
            until, refusal=refusal, delete=move.details.delete_number,
            warning=_EXPIRES_AGAIN if move.details.expired_at else "",
        )  # fmt: skip
        entries.append(entry)
    return sorted(entries, key=lambda entry: (entry.begin, entry.move_id))


def undo_deletes(
    stores: Stores,
    dataset: Dataset,
    entries: Sequence[UndoableMove],
    now: datetime,
    actor: str,
    reason: str,
    progress: Callable[[str], None] = lambda _: None,
) -> list[UndoableMove]:
    """Undo listed deletes, and return them with the number of rows given back. One that fails gets a `refusal`.

    Raises:
        NotReconciled: the stores diverge after a restore or failover.
        LeaseHeld, HeldError: an erasure is running, or is unfinished.
    """
    needs = stores_of(stores, dataset)
    require_reconciled(stores, "undo", needs)
    read_layout = cache(partial(record_layout, stores, actor=actor))
    for member in require_dataset(stores, dataset.root.name).family:
        lifecycle.finish_interrupted_moves(stores, member, now, actor)
        deletion_effects_of(member).prepare(stores, member, read_layout)
        require_not_replaced(stores, member, "undo")

    def undo_delete(entry: UndoableMove) -> UndoableMove:
        context = MoveContext(stores, dataset, stores.ledger.read_move(entry.move_id), now, actor, read_layout)
        try:
            count: int = retry_while_moving(_restore_deleted_rows, context, reason)
        except errors.TieringError as exc:
            return replace(entry, refusal=f"{exc.cause}. {exc.hint}".rstrip(". "))
        return replace(entry, row_count=count, late_count=0 if entry.tier is Tier.HOT else count)

    results = []
    with block_erasures(stores, dataset):
        try:
            for entry in entries:
                results.append(entry if entry.refusal else undo_delete(entry))
                progress(entry.unit)
        finally:
            invalidate_cache(stores)
    prepare_units(stores, dataset, now)
    return results


def _restore_deleted_rows(context: MoveContext, reason: str) -> int:
    """Give a unit's rows back, while neither the sweep can take its trash nor a move change its copy."""
    stores = context.stores
    number = context.record.details.delete_number
    if context.record.details.is_given_back:  # together with a relative
        return context.record.details.restored_count
    with stores.warm.transaction("undo", context.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        family = _lock_family_trash(context, connection)
        counts = deletion_effects_of(context.dataset).restore_deleted_rows(connection, list(family.values()))
        count_by_name = dict(zip(family, counts, strict=True))
        for name, trashed in family.items():
            takeover.mark_rows_restored(connection, trashed.context.record, count_by_name[name])
            trashed.context.audit(connection, "undo", delete=number, rows=count_by_name[name], reason=reason)
    return count_by_name[context.dataset.name]


def _lock_family_trash(context: MoveContext, connection: Connection) -> dict[str, TrashedRows]:
    """Lock what a delete took from a unit in each table, children first. One that was killed lacks the parents."""
    family: dict[str, TrashedRows] = {}
    for member in reversed(require_dataset(context.stores, context.dataset.root.name).family):
        trashed = _lock_trash(context, connection, member)
        if trashed is None:
            continue
        if any(child.name not in family for child in member.children):
            raise errors.NotFound("undo", context.unit.name, f"the trash lacks the children of {member.name}")
        family[member.name] = trashed
    if context.dataset.name not in family:
        raise errors.NotFound("undo", context.unit.name, "the sweep has destroyed its deleted rows")
    return family


def _lock_trash(context: MoveContext, connection: Connection, member: Dataset) -> TrashedRows | None:
    unit = replace(context.unit, dataset=member.name)
    for item in trash.lock_unit_trash(connection, unit):
        if not item.move_id or not has_deleted_rows(item.location):
            continue
        move = context.stores.ledger.read_move(item.move_id)
        if move.details.delete_number == context.record.details.delete_number:
            takeover.take_unit(connection, unit, "undo")
            if record := read_unit(connection, unit):
                require_readable(context.stores, record, context.now)
            return TrashedRows(replace(context, dataset=member, record=move), item, record)
    return None
