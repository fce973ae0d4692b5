"""The order of a reconciliation. Every repair is idempotent, and the brake stays on until the last one is done."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Protocol

from tiering import errors
from tiering.lifecycle.cache import invalidate_cache
from tiering.lifecycle.compliance import holds
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.install import install_schemas
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.integrity.marks import Divergence
from tiering.lifecycle.move_context import retrying
from tiering.model import Dataset, Form
from tiering.model.reconcile import Loss, Reconciled, Repair
from tiering.recovery.reconcile import iceberg, lake
from tiering.recovery.reconcile.documents import DocumentReconcileRun
from tiering.recovery.reconcile.tables import TableReconcileRun
from tiering.recovery.stores import ledger
from tiering.stores.ledger.objects import relocate
from tiering.stores.ledger.takeover import restart_moves
from tiering.stores.ledger.units import audit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions

log = logging.getLogger(__name__)

Progress = Callable[[str, int, int], None]
"""Called with (dataset, done, total)."""

RUNS: dict[Form, type[TableReconcileRun | DocumentReconcileRun]] = {
    Form.TABLE: TableReconcileRun,
    Form.DOCUMENTS: DocumentReconcileRun,
}

_wait_for_steps = retrying(errors.LeaseHeld, errors.CommitConflict, attempts=20, pause=0.25)


class EraseAgain(Protocol):
    """`tiering.erasure.api.reapply`, which is above this package."""

    def __call__(self, stores: Stores, now: datetime, actor: str, *, dry_run: bool = False) -> list[str]:
        """Apply the recorded erasures again, and describe what that changed."""


def reconcile(
    stores: Stores,
    now: datetime,
    actor: str,
    erase_again: EraseAgain,
    *,
    dry_run: bool = False,
    accept_loss: bool = False,
    progress: Progress = lambda *_: None,
) -> Reconciled:
    """Repair the ledger from what the stores hold, apply holds and erasures again, and lift the brake.

    A cold unit whose rows are partly or wholly lost stays as it is, so queries over it fail, until its object is back
    or `accept_loss` continues with what is left. On stores that agree, this only reads.

    Raises:
        NotOwner: the database is a copy, or the stores are another installation's.
        TieringError: a store is unreachable, or another reconciliation is running. The brake stays on.
    """
    stores = replace(stores, is_reconciling=True)
    _require_owner(stores, dry_run=dry_run)
    with stores.warm.exclusive("reconcile", "the stores", "Wait until the other reconciliation has finished."):
        found = marks.divergences(stores)
        if not found and not _is_installed(stores):
            return Reconciled((), (), ())
        texts = tuple(one.text for one in found)
        if dry_run or not found:
            repairs, losses = _repair(stores, now, actor, found, True, accept_loss, progress)
            repairs += _others(holds.reapply(stores, actor, dry_run=True))
            repairs += _others(erase_again(stores, now, actor, dry_run=True))
            if dry_run or not repairs:
                return Reconciled(texts, tuple(repairs), tuple(losses))
        found = _prepare(stores, is_diverged=bool(found))
        # Holds first: they decide whether a missing unit has expired. Erasures last: they search what was taken back.
        held = _others(holds.reapply(stores, actor))
        repairs, losses = _repair(stores, now, actor, found, False, accept_loss, progress)
        repairs += [*held, *_others(erase_again(stores, now, actor))]
        done = Reconciled(texts, tuple(repairs), tuple(losses))
        _settle(stores, actor, found, done)
    log.info("reconciled repairs=%d lost_rows=%d", len(repairs), done.lost_rows)
    return done


def _require_owner(stores: Stores, *, dry_run: bool) -> None:
    """Refuse a copy or a stranger, also in a dry run: what it would list are another database's objects."""
    if not dry_run:
        stores.ownership.require("reconcile", marks.EVERY_STORE)
    elif refusal := stores.ownership.survey(marks.EVERY_STORE).refusal:
        raise refusal.error("reconcile")


def _is_installed(stores: Stores) -> bool:
    with stores.warm.transaction("find", "the ledger", read_only=True) as connection:
        return partitions.exists(connection, "tiering.unit")


def _prepare(stores: Stores, *, is_diverged: bool) -> tuple[Divergence, ...]:
    """Set the brake, wait for the steps that began before it, and return the divergences of every store."""
    install_schemas(stores)
    marks.skip_used_ids(stores)  # fails unless every store is reachable
    if not is_diverged:
        marks.declare(stores, "a reconciliation has begun")
    found = marks.notice(stores)

    def restart() -> None:
        with stores.warm.transaction("restart", "the open moves") as connection:
            restart_moves(connection, [dataset.name for dataset in _datasets(stores)])

    _wait_for_steps(restart)
    return found


def _settle(stores: Stores, actor: str, repaired: Sequence[Divergence], done: Reconciled) -> None:
    """Lift the brake, unless another store was restored meanwhile."""
    seen = {(one.store, one.kind) for one in repaired}
    if new := [one.text for one in marks.notice(stores) if (one.store, one.kind) not in seen]:
        raise errors.CommitConflict("reconcile", "the stores", f"meanwhile, {new[0]}", "Run it again.")
    invalidate_cache(stores)
    marks.settle(stores, actor)
    with stores.warm.transaction("record", "the reconciliation") as connection:
        audit(connection, actor, "reconcile", "", None, {"repairs": len(done.repairs), "lost_rows": done.lost_rows})


def _repair(
    stores: Stores,
    now: datetime,
    actor: str,
    found: Sequence[Divergence],
    dry_run: bool,
    accept_loss: bool,
    progress: Progress,
) -> tuple[list[Repair], list[Loss]]:
    repairs: list[Repair] = []
    losses: list[Loss] = []
    if moved := _relocate(stores, dry_run=dry_run):
        repairs += moved
        if dry_run:  # until the locations are rewritten, every object would seem to be missing
            return repairs, losses
    datasets = _datasets(stores)
    for done, dataset in enumerate(datasets, start=1):
        require_definition(stores, dataset)
        run = RUNS[dataset.form](stores, dataset, now, actor, found, dry_run, accept_loss, repairs, losses)
        objects = lake.DatasetObjects(run)
        run.repair(objects)
        objects.finish()
        iceberg.repair(run, objects)
        progress(dataset.name, done, len(datasets))
    return repairs, losses


def _relocate(stores: Stores, *, dry_run: bool) -> list[Repair]:
    """Point the ledger at this region's lake bucket, if its name is not that of the bucket in the ledger."""
    with stores.warm.transaction("relocate", "the lake") as connection:
        others = ledger.lake_buckets(connection) - {stores.lake_bucket}
        for bucket in () if dry_run else others:
            relocate(connection, bucket, stores.lake_bucket)
    return _others([f"the lake is now in bucket {stores.lake_bucket} instead of {bucket}" for bucket in sorted(others)])


def _datasets(stores: Stores) -> list[Dataset]:
    """List the tables and collections that move. Files stay in their bucket, so the ledger cannot hide them.

    Raises:
        NotFound: a table does not exist but has lake objects, which the sweep would later take for leftovers.
    """
    moving = [dataset for dataset in stores.policies.datasets if dataset.is_tiered and dataset.form in RUNS]
    return [dataset for dataset in moving if RUNS[dataset.form].exists(stores, dataset)]


def _others(texts: Sequence[str]) -> list[Repair]:
    return [Repair("", "", text) for text in texts]
