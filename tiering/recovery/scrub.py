"""Implement `tiering scrub`, which checks the Parquet files on S3 for damage and repairs damaged files.

The check is the same as in `tiering fsck`, but each run downloads only a limited number of bytes. Every run compares
the list of all current files with the bucket's listing, and downloads the files that were verified longest ago. The
results are recorded.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tiering import errors
from tiering.backup import ObjectRepair
from tiering.lifecycle import Operation, begin_operation
from tiering.lifecycle.integrity import (
    check_object,
    compare_listing,
    record_check,
    warn_if_diverged,
)
from tiering.lifecycle.plan import FsckFinding, nearest_class
from tiering.lifecycle.planning import require_dataset
from tiering.model.scrub import BUDGET_GIB, DamagedObject, ScrubReport
from tiering.recovery.plan.scrub import ARCHIVE_CLASSES, count_within_budget
from tiering.stores.ledger.object_checks import LiveObject, list_live_objects, prune_checks
from tiering.stores.machine import count_cores
from tiering.stores.opening import Stores
from tiering.stores.progress import Progress as LoggedProgress

READERS_MIN = 4
"""The minimum number of reader threads, even with fewer cores, because readers mostly wait for the network."""
READERS_MAX = 32
"""The maximum number of threads that read files during a scrub. It equals the S3 client's connection pool size."""
NO_COPY = "Run `tiering reconcile`: it rebuilds the object's rows from other copies, or reports them as lost."

Progress = Callable[[str, int, int], None]
"""A progress callback, which receives the dataset's name, the number of files checked, and their total number."""


def run_scrub(
    stores: Stores,
    actor: str,
    *,
    dataset: str | None = None,
    location: str | None = None,
    budget_gib: float = BUDGET_GIB,
    dry_run: bool = False,
    progress: Progress = lambda *_: None,
) -> ScrubReport:
    """Check the Parquet files on S3 for damage, and repair them if an intact copy exists.

    `dataset` limits the check to one dataset and its child tables, and `location` to one file. An interrupted run keeps
    its progress. A dry run neither records results nor repairs files.

    Raises:
        BadArgument: The budget is not positive, the dataset is unknown, or no current file has this location.
        NotReconciled: A restore or failover has not been reconciled yet, so a missing file may not mean damage.
    """
    # Unlike `<= 0`, this also refuses NaN.
    if not budget_gib > 0:
        raise errors.BadArgument(
            "scrub",
            "the lake",
            f"a budget of {budget_gib} GiB is not positive",
            "Choose a budget above 0. The budget limits how much data is read.",
        )
    family = require_dataset(stores, dataset).family if dataset else ()
    if dry_run:
        warn_if_diverged(stores)
    with begin_operation(stores, Operation.SCRUB, actor, dry_run=dry_run):
        objects = [live for live in _live_objects(stores) if location in (None, live.location)]
        if family:
            names = {member.name for member in family}
            objects = [live for live in objects if live.dataset in names]
        if location and not objects:
            raise errors.BadArgument(
                "scrub",
                location,
                "Tiering's records list no current lake file at this location",
                "Check the location. To check all data files on S3, leave out the location.",
            )
        prefixes = [stores.key(location)] if location else sorted({f"lake/{live.dataset}/" for live in objects})
        listing = {stores.location(stat.key): stat for prefix in prefixes for stat in stores.objects.list(prefix)}

        # Suspects are checked regardless of the budget. Other objects in an archive storage class are not read.
        suspects = []
        queue = []
        for live in objects:
            if location or live.problem or compare_listing(live, listing.get(live.location)):
                suspects.append(live)
            elif nearest_class(listing[live.location].storage_class) not in ARCHIVE_CLASSES:
                queue.append(live)
        archived_count = len(objects) - len(suspects) - len(queue)
        to_check = suspects + queue[: count_within_budget([live.size_bytes for live in queue], budget_gib * (1 << 30))]

        damaged = _repair_objects(
            stores, actor, _check_objects(stores, to_check, progress, dry_run=dry_run), dry_run=dry_run
        )
        if not dry_run:
            with stores.warm.transaction("prune", "the checks of lake objects") as connection:
                prune_checks(connection)
    read_sizes = [live.size_bytes for live in to_check if not compare_listing(live, listing.get(live.location))]
    return ScrubReport(dry_run, len(objects), len(read_sizes), sum(read_sizes), archived_count, damaged)


def _live_objects(stores: Stores) -> list[LiveObject]:
    with stores.warm.transaction("list", "lake objects", read_only=True) as connection:
        return list_live_objects(connection)


def _check_objects(
    stores: Stores, objects: Sequence[LiveObject], progress: Progress, *, dry_run: bool
) -> dict[LiveObject, FsckFinding]:
    """Check the files in parallel, and return the problems found.

    Files that a move or an erasure has replaced in the meantime are omitted.
    """
    findings = {}
    logged_progress = LoggedProgress("scrub", "the lake", sum(live.size_bytes for live in objects), "object")
    with ThreadPoolExecutor(min(max(READERS_MIN, count_cores()), READERS_MAX), "scrub") as readers:
        try:
            results = readers.map(
                partial(check_object, stores, is_recorded=False, saves_checksums=not dry_run), objects
            )
            for count, (live, finding) in enumerate(zip(objects, results, strict=True), start=1):
                if not dry_run:
                    record_check(stores, live, finding)
                if finding:
                    findings[live] = finding
                logged_progress.advance(1, live.size_bytes)
                progress(live.dataset, count, len(objects))
        finally:
            # After an error or an interrupt, leaving the pool would otherwise wait for every queued read.
            readers.shutdown(cancel_futures=True)
    still_live = {live.location for live in _live_objects(stores)} if findings else set()
    return {live: finding for live, finding in findings.items() if live.location in still_live}


def _repair_objects(
    stores: Stores, actor: str, findings: dict[LiveObject, FsckFinding], *, dry_run: bool
) -> tuple[DamagedObject, ...]:
    repair = ObjectRepair(stores, actor, dry_run)
    repair.run(list(findings))
    remedy = NO_COPY
    if repair.unreachable:
        remedy = f"Scrub again when {' and '.join(repair.unreachable)} can be reached."
    damaged = []
    for live, finding in findings.items():
        source = repair.sources.get(live.location, "")
        damaged.append(
            DamagedObject(live.subject, live.location, finding.code, finding.text, source, "" if source else remedy)
        )
    return tuple(damaged)
