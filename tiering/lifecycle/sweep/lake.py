"""Sweep a dataset's part of the lake: superseded objects, old Iceberg snapshots, and objects that nothing refers to."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from tiering.errors import NotFound
from tiering.lifecycle.integrity.damage import check_object, compare_listing
from tiering.lifecycle.sweep.run import OBJECTS_AT_ONCE, SweepResult, SweepRun
from tiering.lifecycle.sweep.successors import SuccessorCheck
from tiering.lifecycle.sweep.trash import reclaim
from tiering.model import Dataset, Tier
from tiering.policy.spans import subtract
from tiering.stores.ledger.object_checks import LiveObject, list_damaged
from tiering.stores.ledger.objects import forget_objects
from tiering.stores.ledger.records import OPEN_STATES, TrashRecord, UnitRecord
from tiering.stores.ledger.trash import take_back
from tiering.stores.opening import Stores
from tiering.stores.ports import ObjectStat

log = logging.getLogger(__name__)


def sweep_lake(
    run: SweepRun, dataset: Dataset, due: Sequence[TrashRecord], check_successors: SuccessorCheck
) -> list[SweepResult]:
    """Delete the due objects and the leftovers that no unit, open move or live snapshot refers to.

    Raises:
        NotFound: a file of the Iceberg table is missing, so what it refers to is unknown. Nothing was deleted.
    """
    stores, name = run.stores, dataset.name
    has_table = stores.lake.exists(name)
    if not has_table and not due:
        return []
    if has_table and not run.dry_run:
        stores.lake.forbid_purge(name)
        stores.lake.expire_snapshots(name, older_than=subtract(run.now, stores.policies.grace))
    # List the objects before reading the references, so that an object published in between is seen as referenced.
    prefixes = (f"lake/{name}/", stores.lake.metadata_prefix(name)) if has_table else ()
    listed = {stores.location(stat.key): stat for prefix in prefixes for stat in stores.objects.list(prefix)}
    records = stores.ledger.units(name, fingerprints=False)
    present = {record.location for record in records}
    referenced = present | {move.target for move in stores.ledger.moves(name, OPEN_STATES)}
    referenced |= stores.lake.snapshot_files(name) if has_table else set()
    superseded = [item for item in due if item.location not in referenced]
    referenced |= {item.location for item in stores.ledger.trash(name)}
    old = subtract(run.clock, stores.policies.grace)
    leftovers = {place: stat for place, stat in listed.items() if stat.modified_at < old and place not in referenced}
    kept = _locked(stores, dataset, [*(item.location for item in superseded), *leftovers], old)
    _record_missing(run, records if has_table else (), listed)
    if leftovers and (missing := check_successors(run, dataset, _doubtful_units(run, dataset, records, listed))):
        why = next(iter(missing.values()))
        kept |= dict.fromkeys(leftovers, f"it may have the rows of a missing copy: {why}")
    superseded = [item for item in superseded if item.location not in kept]
    leftovers = {place: stat for place, stat in leftovers.items() if place not in kept}
    swept = [SweepResult("lake", item.location, item.size_bytes, "grace period over") for item in superseded]
    if not run.dry_run:
        if superseded or leftovers:
            run.before_destroying()
        stores.objects.drop_unfinished(older_than=old, prefix=f"lake/{name}/")
        stores.objects.delete([stat.key for stat in leftovers.values()])
        swept = _delete_superseded(run, superseded)
        if again := [item for item in due if item.location in present]:  # a repeated move wrote the same object
            with run.claim(again) as (connection, free):
                take_back(connection, free)
    swept += [SweepResult("lake", place, stat.size, "left by a crashed run") for place, stat in leftovers.items()]
    return swept + [SweepResult.kept("lake", place, why) for place, why in kept.items()]


def _record_missing(run: SweepRun, records: Sequence[UnitRecord], listed: Mapping[str, ObjectStat]) -> None:
    """Record the cold units whose object the listing lacks, which fires the alert before the next scrub does."""
    for live in (LiveObject.of_unit(record) for record in records if record.tier is Tier.COLD):
        is_suspect = compare_listing(live, listed.get(live.location))  # it may have been written after the listing
        if is_suspect and (finding := check_object(run.stores, live, is_recorded=not run.dry_run)):
            log.warning("%s: %s. %s", finding.subject, finding.text, finding.remedy)


def _doubtful_units(
    run: SweepRun, dataset: Dataset, records: Sequence[UnitRecord], listed: Mapping[str, ObjectStat]
) -> list[UnitRecord]:
    """List the units whose copy the bucket's listing does not confirm."""
    with run.stores.warm.transaction("list damaged objects of", dataset.name, read_only=True) as connection:
        damaged = list_damaged(connection)
    sizes = {place: stat.size for place, stat in listed.items() if place not in damaged}
    return [r for r in records if r.tier is Tier.WARM or (r.location and sizes.get(r.location) != r.size_bytes)]


def _locked(stores: Stores, dataset: Dataset, places: Iterable[str], clock: datetime) -> dict[str, str]:
    """Return the objects that are under object lock, each with the reason. A later sweep deletes them."""
    kept = {}
    for place in places if dataset.lock else ():
        with suppress(NotFound):
            if (until := stores.objects.locked_until(stores.key(place))) and until > clock:
                kept[place] = f"under object lock until {until:%Y-%m-%d}"
    return kept


def _delete_superseded(run: SweepRun, superseded: Sequence[TrashRecord]) -> list[SweepResult]:
    """Delete the objects that no hold covers, in batches, and list them."""
    objects, swept = run.stores.objects, []
    for start in range(0, len(superseded), OBJECTS_AT_ONCE):
        with run.claim(superseded[start : start + OBJECTS_AT_ONCE]) as (connection, free):
            keys = [run.stores.key(item.location) for item in free]
            objects.delete(keys)
            forget_objects(connection, objects.bucket, keys)
            swept += [replace(one, reason="grace period over") for one in reclaim(run, connection, free)]
    return swept
