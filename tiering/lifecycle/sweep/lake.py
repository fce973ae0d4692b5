"""Delete a dataset's obsolete files on S3, as part of the cleanup job.

These are replaced Parquet files, old Iceberg snapshots, and objects that nothing refers to.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from tiering.errors import NotFound
from tiering.lifecycle.integrity.damage import check_object, compare_listing
from tiering.lifecycle.sweep.run import OBJECTS_AT_ONCE, SweepResult, SweepRun
from tiering.lifecycle.sweep.successors import check_successors
from tiering.lifecycle.sweep.trash import record_reclaimed
from tiering.model import Dataset, Tier
from tiering.policy.spans import subtract_span
from tiering.stores.ledger.object_checks import LiveObject, list_damaged
from tiering.stores.ledger.objects import forget_objects
from tiering.stores.ledger.records import OPEN_STATES, TrashRecord, UnitRecord
from tiering.stores.ledger.trash import remove_from_trash
from tiering.stores.opening import Stores
from tiering.stores.ports import ObjectStat

log = logging.getLogger(__name__)


def sweep_lake(run: SweepRun, dataset: Dataset, due_items: Sequence[TrashRecord]) -> list[SweepResult]:
    """Delete a dataset's replaced and orphaned S3 objects, unless current data, an unfinished move or a snapshot needs
    them.

    Raises:
        NotFound: An Iceberg metadata file is missing, so it is unknown which objects are in use. Nothing was deleted.
    """
    stores = run.stores
    name = dataset.name
    has_table = stores.lake.exists(name)
    if not has_table and not due_items:
        return []

    # Snapshots expire first, so that this sweep can delete the files that only they refer to.
    if has_table and not run.dry_run:
        stores.lake.forbid_purge(name)
        stores.lake.expire_snapshots(name, older_than=subtract_span(run.now, stores.policies.grace))

    # List the objects before reading the references, so that an object published in between is seen as referenced.
    prefixes = (f"lake/{name}/", stores.lake.metadata_prefix(name)) if has_table else ()
    listing = {stores.location(stat.key): stat for prefix in prefixes for stat in stores.objects.list(prefix)}
    records = stores.ledger.units(name, fingerprints=False)
    live_locations = {record.location for record in records}
    referenced = live_locations | {move.target for move in stores.ledger.moves(name, OPEN_STATES)}
    # The snapshots are read after the units and the open moves. A move that commits between those two reads is in
    # neither result, but its object is in a snapshot.
    if has_table:
        referenced |= stores.lake.snapshot_files(name)
    superseded = [item for item in due_items if item.location not in referenced]

    # Trash is never a leftover: it has its own undo window, and a legal hold may cover it.
    referenced |= {item.location for item in stores.ledger.trash(name)}
    # A commit writes its Iceberg metadata before anything refers to it, so only their age protects those files. The age
    # is measured by `run.clock`, which a `now` in the future cannot advance.
    cutoff = subtract_span(run.clock, stores.policies.grace)
    leftovers = {
        location: stat for location, stat in listing.items() if stat.modified_at < cutoff and location not in referenced
    }

    keep_reasons = _find_locked_objects(stores, dataset, [*(item.location for item in superseded), *leftovers], cutoff)
    _record_missing_objects(run, records if has_table else (), listing)
    # After a restore or failover, an object that the ledger does not know can be the only copy of a unit.
    if leftovers and (missing := check_successors(run, dataset, _doubtful_units(run, dataset, records, listing))):
        reason = next(iter(missing.values()))
        keep_reasons |= dict.fromkeys(leftovers, f"it may have the rows of a missing copy: {reason}")
    superseded = [item for item in superseded if item.location not in keep_reasons]
    leftovers = {location: stat for location, stat in leftovers.items() if location not in keep_reasons}

    results = [SweepResult("lake", item.location, item.size_bytes, "grace period over") for item in superseded]
    if not run.dry_run:
        if superseded or leftovers:
            run.guard_destruction()
        stores.objects.drop_unfinished(older_than=cutoff, prefix=f"lake/{name}/")
        stores.objects.delete([stat.key for stat in leftovers.values()])
        results = _delete_superseded(run, superseded)
        # A repeated move has written the same object again. The object is in use, so only its trash record is removed.
        reused_items = [item for item in due_items if item.location in live_locations]
        if reused_items:
            with run.claim_trash(reused_items) as (connection, claimed_items):
                remove_from_trash(connection, claimed_items)
    results += [
        SweepResult("lake", location, stat.size, "left by a crashed run") for location, stat in leftovers.items()
    ]
    return results + [SweepResult.kept("lake", location, reason) for location, reason in keep_reasons.items()]


def _record_missing_objects(run: SweepRun, records: Sequence[UnitRecord], listing: Mapping[str, ObjectStat]) -> None:
    """Record which Parquet files are missing from S3, so that the alert fires without waiting for the next full
    check.
    """
    for record in records:
        if record.tier is not Tier.COLD:
            continue
        lake_object = LiveObject.of_unit(record)
        is_suspect = compare_listing(lake_object, listing.get(lake_object.location))
        # The object may have been written after the listing, so it is checked directly before it is reported.
        if is_suspect and (finding := check_object(run.stores, lake_object, is_recorded=not run.dry_run)):
            log.warning("%s: %s. %s", finding.subject, finding.text, finding.remedy)


def _doubtful_units(
    run: SweepRun, dataset: Dataset, records: Sequence[UnitRecord], listing: Mapping[str, ObjectStat]
) -> list[UnitRecord]:
    """List the time ranges whose current copy must be checked before a cleanup: warm ones, and those with a suspect
    file.
    """
    with run.stores.warm.transaction("list damaged objects of", dataset.name, read_only=True) as connection:
        damaged = list_damaged(connection)
    sizes = {location: stat.size for location, stat in listing.items() if location not in damaged}
    doubtful_records = []
    for record in records:
        if record.tier is Tier.WARM or (record.location and sizes.get(record.location) != record.size_bytes):
            doubtful_records.append(record)
    return doubtful_records


def _find_locked_objects(stores: Stores, dataset: Dataset, locations: Iterable[str], clock: datetime) -> dict[str, str]:
    """Return the S3 objects that Object Lock still protects, each with a message. A later cleanup deletes them."""
    if not dataset.lock:
        return {}
    keep_reasons = {}
    for location in locations:
        with suppress(NotFound):
            if (until := stores.objects.locked_until(stores.key(location))) and until > clock:
                keep_reasons[location] = f"under object lock until {until:%Y-%m-%d}"
    return keep_reasons


def _delete_superseded(run: SweepRun, superseded: Sequence[TrashRecord]) -> list[SweepResult]:
    """Delete replaced Parquet files from S3 in batches, except those under legal hold, and list the deleted files."""
    objects = run.stores.objects
    results = []
    for start in range(0, len(superseded), OBJECTS_AT_ONCE):
        with run.claim_trash(superseded[start : start + OBJECTS_AT_ONCE]) as (connection, claimed_items):
            keys = [run.stores.key(item.location) for item in claimed_items]
            # The objects are deleted before the ledger commits. After a crash, the next sweep repeats the deletion.
            objects.delete(keys)
            forget_objects(connection, objects.bucket, keys)
            for result in record_reclaimed(run, connection, claimed_items):
                results.append(replace(result, reason="grace period over"))
    return results
