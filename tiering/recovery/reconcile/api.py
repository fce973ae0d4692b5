"""Run `tiering reconcile`, which corrects Tiering's records (the ledger) after a restore or a failover.

This module orders the repairs. Every repair is idempotent, and moves stay paused until the last repair is done.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Protocol, cast

from tiering import errors
from tiering.hooks.loader import load_platform
from tiering.lifecycle import Operation, begin_operation, install_schemas, invalidate_cache, retry_patiently
from tiering.lifecycle.compliance import reapply_holds
from tiering.lifecycle.definitions import require_definition
from tiering.lifecycle.integrity import (
    EVERY_STORE,
    declare_divergence,
    find_divergences,
    record_divergences,
    settle_divergences,
    skip_used_ids,
)
from tiering.lifecycle.plan import LAKE
from tiering.model import Dataset
from tiering.model.buckets import describe_location, is_directory
from tiering.model.kinds import select_by_kind
from tiering.model.marks import Divergence, DivergenceKind
from tiering.model.reconcile import Loss, Reconciled, Repair
from tiering.policy.kinds import row_datasets
from tiering.recovery.reconcile import deletes, iceberg, lake
from tiering.recovery.reconcile.documents import DocumentReconcileRun
from tiering.recovery.reconcile.history import read_outside_history
from tiering.recovery.reconcile.outcome import OutcomeCheck
from tiering.recovery.reconcile.steps import record_outcomes
from tiering.recovery.reconcile.survey import RangeSurvey
from tiering.recovery.reconcile.tables import TableReconcileRun
from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.ledger.objects import relocate_lake
from tiering.stores.ledger.reconciliation import lake_buckets
from tiering.stores.ledger.takeover import restart_moves
from tiering.stores.ledger.units import append_audit
from tiering.stores.ledger.versions import AGREEMENT_ACTION, read_ended_terms, read_term
from tiering.stores.objects.lake_directory import LakeDirectory
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

Progress = Callable[[str, int, int], None]
"""A progress callback, which receives a dataset's name, the number of datasets done, and their total number."""


class EraseAgain(Protocol):
    """The type of a function that erases personal data again after a restore has brought it back.

    The caller passes `tiering.erasure.api.reapply_erasures`, which this package may not import.
    """

    def __call__(self, stores: Stores, now: datetime, actor: str, *, dry_run: bool = False) -> list[str]:
        """Apply the recorded erasures again, and describe what that changed."""


def run_reconciliation(
    stores: Stores,
    now: datetime,
    actor: str,
    erase_again: EraseAgain,
    *,
    dry_run: bool = False,
    accept_loss: bool = False,
    relocates: bool = False,
    progress: Progress = lambda *_: None,
) -> Reconciled:
    """Correct Tiering's metadata to match the stored data after a restore, and let data moves run again.

    Legal holds and erasures that the restore undid are applied again. If the data already agrees with the metadata,
    nothing is changed. In either case, the outcome is then compared with the recorded history.

    If a time range on S3 has lost some or all of its rows, its metadata is left unchanged, so that queries over it
    fail. That lasts until its file is restored, or until `accept_loss` accepts the remaining rows.

    `relocates` confirms that the configured directory replaces the recorded lake, even if it could be somebody's copy.

    Raises:
        NotOwner: The database is a copy, or the buckets and MongoDB belong to another installation.
        TieringError: A server is unreachable, or another reconciliation is running. Moves stay paused.
    """
    stores = replace(stores, is_reconciling=True)
    platform = load_platform()
    # Otherwise the ledger would be pointed to a directory that is not mounted, or that the lake has left.
    if is_directory(stores.lake_bucket):
        stores.objects.require_bucket()
    _require_owner(stores, dry_run=dry_run)
    with begin_operation(stores, Operation.RECONCILE, actor):
        divergences = find_divergences(stores)
        if not divergences and not _is_installed(stores):
            return Reconciled((), (), ())
        if not relocates:
            _require_no_stray_copy(stores, divergences)
        texts = tuple(divergence.text for divergence in divergences)

        # If the marks agree, a dry run comes first, so that moves are paused only if something needs a repair.
        if dry_run or not divergences:
            repairs, losses = _repair_datasets(stores, now, actor, divergences, True, accept_loss, progress)
            repairs += _as_repairs(reapply_holds(stores, actor, dry_run=True))
            repairs += _as_repairs(erase_again(stores, now, actor, dry_run=True))
            if not divergences and not repairs:
                losses += OutcomeCheck(stores, _moving_datasets(stores), (), now).find_losses(losses)
                if not dry_run:
                    _record_agreement(stores, actor)
            if dry_run or not repairs:
                unrepaired_datasets = {repair.dataset for repair in repairs}
                losses += platform.reconcile(stores, now, dry_run=dry_run, unrepaired_datasets=unrepaired_datasets)
                return Reconciled(texts, tuple(repairs), tuple(losses))

        divergences = _pause_moves(stores, is_diverged=bool(divergences))
        # Holds first: they decide whether a missing unit has expired. Erasures last: they search what was taken back.
        hold_repairs = _as_repairs(reapply_holds(stores, actor))
        check = OutcomeCheck(stores, _moving_datasets(stores), divergences, now, actor)
        repairs, losses = _repair_datasets(stores, now, actor, divergences, False, accept_loss, progress)
        losses += check.find_losses(losses)
        repairs += [*hold_repairs, *_as_repairs(erase_again(stores, now, actor))]
        losses += platform.reconcile(stores, now, dry_run=False)
        result = Reconciled(texts, tuple(repairs), tuple(losses))
        _resume_moves(stores, actor, divergences, result)
    log.info("reconciled repairs=%d lost_rows=%d", len(repairs), result.lost_rows)
    return result


def _require_owner(stores: Stores, *, dry_run: bool) -> None:
    """Raise NotOwner unless the configured buckets and MongoDB data belong to this PostgreSQL database.

    A dry run is refused too, because it would list another installation's objects.
    """
    if not dry_run:
        stores.ownership.require("reconcile", EVERY_STORE)
    elif refusal := stores.ownership.survey(EVERY_STORE).refusal:
        raise refusal.error("reconcile")


def _require_no_stray_copy(stores: Stores, divergences: Sequence[Divergence]) -> None:
    """Refuse to point the ledger at a directory that may be a copy of a lake which is still in use."""
    if not (is_directory(stores.lake_bucket) and _is_installed(stores)):
        return
    with stores.warm.transaction("locate", "the lake", read_only=True) as connection:
        old_buckets = sorted(lake_buckets(connection) - {stores.lake_bucket})
    is_behind = any((found.store, found.kind) == (LAKE, DivergenceKind.BEHIND) for found in divergences)
    for bucket in old_buckets:
        if is_behind or (is_directory(bucket) and LakeDirectory(Path(bucket)).is_in_use()):
            state = "lacks the latest changes of" if is_behind else "is not the only copy of"
            cause = f"the directory {stores.lake_bucket} {state} the lake {bucket}, which this database uses"
            hint = (
                "If that lake is still in use, correct TIERING_LAKE or TIERING_HOT_PG_URL. If this directory is to "
                "replace it, run `tiering reconcile --relocate`."
            )
            raise errors.NotReconciled("reconcile", "the lake", cause, hint)


def _is_installed(stores: Stores) -> bool:
    with stores.warm.transaction("find", "the ledger", read_only=True) as connection:
        return is_ledger_installed(connection)


def _record_agreement(stores: Stores, actor: str) -> None:
    """Record that a failover has left nothing to repair, so that a file of the replaced primary is never taken."""
    with stores.warm.transaction("record", "the reconciliation") as connection:
        term = read_term(connection)
        if term > max(1, read_ended_terms(connection).stop):
            append_audit(connection, actor, AGREEMENT_ACTION, "", None, {"term": term})


def _pause_moves(stores: Stores, *, is_diverged: bool) -> tuple[Divergence, ...]:
    """Pause all data moves, wait for running steps, and return how each system disagrees with Tiering's metadata."""
    install_schemas(stores)
    # Repairs name their trash by new ids, which must not collide with those of an abandoned history. This call also
    # fails unless every store is reachable.
    skip_used_ids(stores)
    # A recorded divergence is what stops moves and the sweep, also after this process is killed.
    if not is_diverged:
        declare_divergence(stores, "a reconciliation has begun")
    divergences = record_divergences(stores)

    def restart() -> None:
        with stores.warm.transaction("restart", "the open moves") as connection:
            restart_moves(connection, [dataset.name for dataset in _moving_datasets(stores)])

    # `restart_moves` raises LeaseHeld while a step is running, so the retries wait for it.
    retry_patiently(restart)
    return divergences


def _resume_moves(stores: Stores, actor: str, repaired: Sequence[Divergence], result: Reconciled) -> None:
    """Let data moves run again after a reconciliation; raise CommitConflict if another restore happened meanwhile."""
    repaired_keys = {(divergence.store, divergence.kind, divergence.token) for divergence in repaired}
    new_texts = []
    for divergence in record_divergences(stores):
        if (divergence.store, divergence.kind, divergence.token) not in repaired_keys:
            new_texts.append(divergence.text)
    if new_texts:
        raise errors.CommitConflict(
            "reconcile",
            "the stores",
            f"a store changed while the command was running: {new_texts[0]}",
            "Run the command again.",
        )
    # The cache goes first: after a crash in between, the divergence remains, and the next run repeats both.
    invalidate_cache(stores)
    settle_divergences(stores, actor, {"repairs": len(result.repairs), "lost_rows": result.lost_rows})


def _repair_datasets(
    stores: Stores,
    now: datetime,
    actor: str,
    divergences: Sequence[Divergence],
    dry_run: bool,
    accept_loss: bool,
    progress: Progress,
) -> tuple[list[Repair], list[Loss]]:
    repairs: list[Repair] = []
    losses: list[Loss] = []
    if relocations := _relocate_lake(stores, dry_run=dry_run):
        repairs += relocations
        if dry_run:  # until the locations are rewritten, every object would seem to be missing
            return repairs, losses

    datasets = _moving_datasets(stores)
    outside = read_outside_history(stores, divergences)
    for number, dataset in enumerate(datasets, start=1):
        require_definition(stores, dataset)
        run = _run_class_of(dataset)(stores, dataset, now, actor, divergences, dry_run, accept_loss, repairs, losses)
        objects = lake.DatasetObjects(run)
        survey = RangeSurvey(run, objects, outside)
        # A range gets a substitute only if no intact copy of its own file is found.
        lost_records = [record for record in run.units.values() if objects.is_missing(record)]
        objects.restore_missing([record for record in lost_records if survey.plan(record.unit.begin).needs_own_file])
        # Each step needs the one before it. The repaired units decide which objects are unused and what the Iceberg
        # table lists, and a repeated delete commits to that table.
        plans = run.repair(survey)
        objects.finish()
        iceberg.repair_table(run, objects)
        deletes.repeat_revived_deletes(run)
        record_outcomes(survey, plans)
        progress(dataset.name, number, len(datasets))
    return repairs, losses


_RunClass = type[TableReconcileRun | DocumentReconcileRun]


def _run_class_of(dataset: Dataset) -> _RunClass:
    run_class = select_by_kind(dataset, table=TableReconcileRun, documents=DocumentReconcileRun, files=None)
    # mypy infers the base class, which cannot declare `repair` without an import cycle with lake.py.
    return cast(_RunClass, run_class)


def _relocate_lake(stores: Stores, *, dry_run: bool) -> list[Repair]:
    """Update the file locations in Tiering's metadata if they refer to an S3 bucket other than the configured one."""
    with stores.warm.transaction("relocate", "the lake") as connection:
        old_buckets = lake_buckets(connection) - {stores.lake_bucket}
        if not dry_run:
            for bucket in old_buckets:
                relocate_lake(connection, bucket, stores.lake_bucket)
    place = describe_location(stores.lake_bucket)
    return _as_repairs([f"the lake is now in {place} instead of {bucket}" for bucket in sorted(old_buckets)])


def _moving_datasets(stores: Stores) -> list[Dataset]:
    """List the tables and collections whose metadata must be checked after a restore.

    Datasets of files are skipped, because their files stay in their bucket, so wrong metadata cannot hide them.

    Raises:
        NotFound: A table does not exist but has Parquet files, which the cleanup job would later delete as unused.
    """
    return [dataset for dataset in row_datasets(stores.policies) if _run_class_of(dataset).exists(stores, dataset)]


def _as_repairs(texts: Sequence[str]) -> list[Repair]:
    return [Repair("", "", text) for text in texts]
