"""Undo a delete: write its rows from the trash to the hot tier again, where the next merge finds them.

A key that exists in any tier is left alone. So no row that was written since is lost, the undo does not depend on how
the unit has moved since, and it can be killed and repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import cache, partial

from tiering import errors
from tiering.deletion import plan
from tiering.deletion.unit import EFFECTS
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.cache import invalidate_cache
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.lake import readable
from tiering.lifecycle.move_context import MoveContext, retrying
from tiering.lifecycle.plan.undo import has_deleted_rows
from tiering.lifecycle.schema.columns import record_layout
from tiering.lifecycle.undo.undo_requests import UndoableMove, without_erasure
from tiering.model import Dataset, Tier, Transition
from tiering.policy.spans import add
from tiering.stores.ledger import takeover, trash
from tiering.stores.ledger.units import read_unit
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

_retry_conflicts = retrying(errors.CommitConflict, errors.LeaseHeld, attempts=20, pause=0.1)


def list_deletes(stores: Stores, dataset: Dataset, begin: datetime | None = None) -> list[UndoableMove]:
    """List the deletes that can be undone, one entry per unit, or those of the unit at `begin`. Read-only."""
    trash = stores.ledger.trash(dataset.name)
    items = [item for item in trash if item.move_id and has_deleted_rows(item.location) and begin in (None, item.begin)]
    if not items:
        return []
    tiers = {record.unit.begin: record.tier for record in stores.ledger.units(dataset.name, fingerprints=False)}
    held = {hold.begin for hold in stores.ledger.holds(dataset.name)}
    listed = []
    for item, move in zip(items, stores.ledger.moves_of([item.move_id for item in items]), strict=True):
        if move.details.is_given_back:
            continue
        tier, name, refusal = tiers.get(item.begin, Tier.HOT), plan.name_of(move.unit), ""
        if tier is Tier.EXPIRED and move.details.tier != Tier.EXPIRED:
            refusal = "it has expired since; undo the expiry first"
        until = None if held & {None, item.begin} else add(item.trashed_at, stores.policies.undo_window)
        one = UndoableMove(
            name, item.begin, move.move_id, Transition.DELETE, item.trashed_at, tier, tier, move.details.selected_count,
            until, refusal=refusal, delete=move.details.delete_number,
        )  # fmt: skip
        listed.append(one)
    return sorted(listed, key=lambda one: (one.begin, one.move_id))


def undo_deletes(
    stores: Stores,
    dataset: Dataset,
    wanted: Sequence[UndoableMove],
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
    needs = marks.stores_of(stores, dataset)
    marks.require_reconciled(stores, "undo", needs)
    lifecycle.finish_open(stores, dataset, now, actor)
    read_layout = cache(partial(record_layout, stores, actor=actor))
    EFFECTS[dataset.form].prepare(stores, dataset, read_layout)

    def undo_one(one: UndoableMove) -> UndoableMove:
        work = MoveContext(stores, dataset, stores.ledger.move(one.move_id), now, actor, read_layout)
        try:
            count: int = _retry_conflicts(_give_back, work, reason)
        except errors.TieringError as exc:
            return replace(one, refusal=f"{exc.cause}. {exc.hint}".rstrip(". "))
        return replace(one, row_count=count, late_count=0 if one.tier is Tier.HOT else count)

    results = []
    with without_erasure(stores, dataset):
        try:
            for one in wanted:
                results.append(one if one.refusal else undo_one(one))
                progress(one.unit)
        finally:
            invalidate_cache(stores)
    install.prepare_units(stores, dataset, now)
    return results


def _give_back(work: MoveContext, reason: str) -> int:
    """Give a unit's rows back, while neither the sweep can take its trash nor a move change its copy."""
    stores, unit = work.stores, work.unit
    with stores.warm.transaction("undo", unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        items = [item for item in trash.lock_unit(connection, unit) if item.move_id == work.record.move_id]
        item = next((item for item in items if has_deleted_rows(item.location)), None)
        if item is None:
            raise errors.NotFound("undo", unit.name, "the sweep has destroyed its deleted rows")
        takeover.take_unit(connection, unit, "undo")
        home = read_unit(connection, unit)
        if home:
            readable.require_readable(stores, home, work.now)
        count = EFFECTS[work.dataset.form].give_back(work, connection, item, home)
        takeover.mark_given_back(connection, work.record)
        work.audit(connection, "undo", delete=work.record.details.delete_number, rows=count, reason=reason)
    return count
