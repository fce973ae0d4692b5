"""Run the daily cleanup job, which deletes old copies of moved rows, unused S3 objects and outdated metadata."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial

from tiering.errors import NotOwner, NotReconciled, ObjectLocked, TieringError, TransientError
from tiering.lifecycle.compliance import compliance_records
from tiering.lifecycle.compliance.audit import anchor_head
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.integrity.validation_results import RESULTS_MAX
from tiering.lifecycle.lake.registrations import refresh_catalogs
from tiering.lifecycle.maintenance import rehydrate
from tiering.lifecycle.operations.declarations import Operation
from tiering.lifecycle.operations.entry import begin_operation
from tiering.lifecycle.space.reclaim import require_no_running_move, vacuum_tables
from tiering.lifecycle.stores.version_copies import list_version_copies
from tiering.lifecycle.sweep import leftovers, trash
from tiering.lifecycle.sweep.lake import sweep_lake
from tiering.lifecycle.sweep.run import SweepResult, SweepRun
from tiering.model import Dataset
from tiering.stores.ledger.trash import close_moves, server_time
from tiering.stores.ledger.units import append_audit
from tiering.stores.ledger.validations import prune_results
from tiering.stores.ledger.versions import prune_versions
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

VERSION_OBJECTS_MAX = 200
"""How many objects with the history of time ranges the bucket may have before the sweep combines them."""

Job = Callable[[], list[SweepResult]]


def run_sweep(stores: Stores, now: datetime, actor: str, *, dry_run: bool = False) -> list[SweepResult]:
    """Delete all old copies and leftovers that are no longer needed, and list them. This is safe to repeat or run
    concurrently.

    The list also includes the copies that are kept beyond their undo window, with the reason. The undo window and the
    grace period are counted back from `now`. `actor` is recorded in the audit trail. A dry run only lists.

    Raises:
        NotReconciled: A database was restored or failed over, and `tiering reconcile` has not run yet.
        TieringError: The first error that occurred. It is raised after everything else has been cleaned up.
    """
    with begin_operation(stores, Operation.SWEEP, actor, dry_run=dry_run):
        return _sweep_stores(stores, stores.policies.datasets, now, actor, dry_run=dry_run)


def end_undo(
    stores: Stores, family: Sequence[Dataset], trash_ids: Collection[int], now: datetime, actor: str
) -> list[SweepResult]:
    """Sweep a table and its child tables as if the undo window of the old copies `trash_ids` were over.

    Every other reason to keep a copy still applies. Copies that are not listed stay, because nobody has agreed to lose
    them.

    Raises:
        LeaseHeld: A move of these datasets is running. Nothing was deleted.
    """
    with begin_operation(stores, Operation.SWEEP, actor):
        for member in family:
            require_no_running_move(stores, member)
        with stores.warm.transaction("end the undo of", family[0].name) as connection:
            append_audit(connection, actor, "end-undo", family[0].name, None, {"copies": len(trash_ids)})
        return _sweep_stores(stores, family, now, actor, ended_ids=frozenset(trash_ids))


def _sweep_stores(
    stores: Stores,
    datasets: Sequence[Dataset],
    now: datetime,
    actor: str,
    *,
    dry_run: bool = False,
    ended_ids: frozenset[int] | None = None,
) -> list[SweepResult]:
    if dry_run:
        marks.warn_if_diverged(stores)
    else:
        compliance_records.synchronize_records(stores)
    with stores.warm.transaction("read the clock of", stores.warm.name) as connection:
        run = SweepRun(stores, now, min(now, server_time(connection)), actor, dry_run, ended_ids)
    results: list[SweepResult] = []
    # External catalogs are refreshed first, because this sweep may delete the files that they still point to.
    problems = [] if dry_run else refresh_catalogs(stores)

    def try_job(job: Job) -> None:
        try:
            results.extend(job())
        except NotOwner, NotReconciled:
            raise
        except TieringError as exc:
            # A missing file, or a table that a reader or a view blocks, must not stop the other jobs.
            problems.append(exc)

    for dataset in datasets:
        if dataset.is_tiered:
            try_job(partial(_sweep_dataset, run, dataset, try_job))
        # A table can have empty partitions before its first move.
        if dataset.is_tiered_table:
            try_job(partial(leftovers.sweep_empty_partitions, stores, dataset, now, dry_run))
    if ended_ids is None:  # these belong to any dataset
        try_job(partial(leftovers.sweep_stage_tables, stores, dry_run))
        try_job(partial(leftovers.sweep_read_logs, stores, now, dry_run))
        try_job(partial(leftovers.sweep_sessions, stores, now, dry_run))
        try_job(partial(_sweep_read_copies, run))

    if not dry_run:
        vacuum_tables(stores, datasets)
        with stores.warm.transaction("close", "moves") as connection:
            close_moves(connection)
            prune_results(connection, RESULTS_MAX)
            prune_versions(connection)
        anchor_head(stores, now)
        # Outdated marks and versions only take up space, and the next sweep tries again.
        with suppress(TransientError, ObjectLocked):
            _combine_version_copies(stores)
            stores.objects.delete(marks.outdated_keys(stores))

    # The caller gets an exception instead of the results, so log the kept copies and the other errors.
    if problems:
        for result in results:
            if result.is_kept:
                log.warning("%s %s", result.location, result.reason)
        for problem in problems[1:]:
            log.warning("%s", problem)
        raise problems[0]
    return results


def _sweep_dataset(run: SweepRun, dataset: Dataset, try_job: Callable[[Job], None]) -> list[SweepResult]:
    """Delete a dataset's expired old copies and unused S3 objects, each through `try_job`. Return the copies that are
    kept.
    """
    require_definition(run.stores, dataset)
    due_items, kept_results = trash.choose_due_trash(run, dataset)
    if due_items:
        run.guard_destruction(marks.stores_of(run.stores, dataset))
    for job in trash.destruction_jobs(run, dataset, due_items):
        try_job(job)
    # If the ledger knows nothing of the dataset, every object under its prefix would be taken for a leftover.
    is_known = bool(due_items) or run.stores.ledger.has_moves(dataset.name)
    if is_known and dataset.has_rows:
        try_job(partial(sweep_lake, run, dataset, [item for item in due_items if item.store == "lake"]))
    return kept_results


def _combine_version_copies(stores: Stores) -> None:
    keys = list(list_version_copies(stores.objects))
    if len(keys) > VERSION_OBJECTS_MAX:
        marks.copy_all_versions(stores)
        stores.objects.delete(keys)


def _sweep_read_copies(run: SweepRun) -> list[SweepResult]:
    copies = rehydrate.expire_read_copies(run.stores, run.now, run.actor, dry_run=run.dry_run)
    return [SweepResult("warm", copy.location, copy.size_bytes, "read copy expired") for copy in copies]
