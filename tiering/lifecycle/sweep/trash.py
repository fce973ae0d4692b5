"""Delete the old copies of moved data (the "trash") that are no longer needed for undo, as part of the cleanup job.

This module deletes tables, MongoDB documents and expired files. Parquet files are deleted in lake.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import datetime
from functools import partial

from psycopg2.extensions import connection as Connection

from tiering.errors import ObjectLocked
from tiering.lifecycle.documents import locations
from tiering.lifecycle.documents.trash import database_of
from tiering.lifecycle.held_ranges import read_holds
from tiering.lifecycle.plan.undo import has_deleted_rows, has_updated_rows
from tiering.lifecycle.schema.value_changes import read_change_state
from tiering.lifecycle.sweep.restore_window import find_needed_by_backups, has_database_backups, restorable_until
from tiering.lifecycle.sweep.run import OBJECTS_AT_ONCE, SweepResult, SweepRun
from tiering.lifecycle.sweep.successors import check_successors
from tiering.lifecycle.tables import hot_to_warm
from tiering.model import Dataset, State, Tier, Unit
from tiering.model.document_location import DocumentLocation
from tiering.model.document_time import time_field
from tiering.model.text import format_time
from tiering.policy.spans import subtract_span, unit_bounds
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger import takeover, trash
from tiering.stores.ledger.objects import forget_objects, list_objects
from tiering.stores.ledger.records import OPEN_STATES, UNUSUAL_KEEP, TrashRecord, TrashStore, UnitRecord
from tiering.stores.ledger.superseded import clear_superseded
from tiering.stores.ledger.units import read_units
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, take_advisory_lock

log = logging.getLogger(__name__)


def choose_due_trash(run: SweepRun, dataset: Dataset) -> tuple[list[TrashRecord], list[SweepResult]]:
    """Split the old copies whose undo window has ended into copies to delete and copies to keep, with the reasons for
    keeping.

    Copies under legal hold are in neither list. A hold covers old copies too, because they may contain other values
    than the current copy.
    """
    stores = run.stores
    if run.ended_ids is None:
        old_items = stores.ledger.trash(dataset.name, before=subtract_span(run.now, stores.policies.undo_window))
    else:
        old_items = [item for item in stores.ledger.trash(dataset.name) if item.trash_id in run.ended_ids]
    # This check takes no lock. `claim_trash` repeats it in the transaction that destroys a copy.
    if old_items:
        holds = read_holds(stores, dataset)
        old_items = [item for item in old_items if not holds.reason_for_copy(item.begin)]
    if not old_items:
        return [], []

    records = {record.unit.begin: record for record in stores.ledger.units(dataset.name, fingerprints=False)}
    retained_items = _find_retained_items(run, dataset, old_items, {record.location for record in records.values()})
    # Checking a cold successor reads the whole object, so units whose trash is retained anyway are skipped.
    begins = {item.begin for item in old_items if item not in retained_items}
    missing_copies = check_successors(run, dataset, [record for begin, record in records.items() if begin in begins])
    # A move of documents records its trash in the commit, but fills it only when it retires the source.
    moves = stores.ledger.moves(dataset.name, [State.COMMITTED])
    unretired_ids = {move.move_id for move in moves if move.documents.has_unretired_source}

    def keep_reason(item: TrashRecord) -> str | None:
        if item in retained_items:
            return retained_items[item]
        if item.move_id in unretired_ids:
            return "its move has not finished; the next run finishes it"
        return missing_copies.get(item.begin) or _incomplete_copy_reason(run, dataset, item, records.get(item.begin))

    reasons = {item: keep_reason(item) for item in old_items}
    kept_results = [SweepResult.kept(item.store, item.location, reason) for item, reason in reasons.items() if reason]
    return [item for item, reason in reasons.items() if not reason], kept_results


def _find_retained_items(
    run: SweepRun, dataset: Dataset, items: Sequence[TrashRecord], in_use: Collection[str]
) -> dict[TrashRecord, str]:
    """Return the old copies that must be kept beyond their undo window, such as for a backup, each with the reason."""
    policies = run.stores.policies
    retained_items = {}
    files = [item for item in items if item.store == TrashStore.LAKE and item.location not in in_use]
    restorable = [item for item in files if restorable_until(policies, item) > run.now]
    has_backups = bool(restorable and policies.backup_window) and has_database_backups(run.stores)
    for item in restorable:
        if (until := restorable_until(policies, item, has_backups=has_backups)) > run.now:
            retained_items[item] = f"until {format_time(until)}, because a restored database may need it"
    unprotected = [item for item in items if item.location not in in_use and item not in retained_items]
    retained_items |= find_needed_by_backups(run.stores, unprotected, run.now)
    for item in items:
        if item.keep_until and item.keep_until > run.clock:
            cause = "an unusual expiry" if item.move_id else "a restore or failover"
            if not item.move_id and has_deleted_rows(item.location):
                cause += ", or an untier"
            retained_items[item] = f"until {format_time(item.keep_until)}, after {cause}"
    # Only this trash says which rows an interrupted update has already changed.
    updated_items = [item for item in items if has_updated_rows(item.location)]
    if updated_items and (update := read_change_state(run.stores, dataset).open_update):
        retained_items |= dict.fromkeys(updated_items, f"until update {update.number} is finished or undone")
    return retained_items


def _incomplete_copy_reason(
    run: SweepRun, dataset: Dataset, item: TrashRecord, record: UnitRecord | None
) -> str | None:
    """Return the reason to keep the old hot copy of MongoDB documents because their warm copy is incomplete, or else
    None.

    The warm copy is incomplete if it has fewer documents than were moved there. The missing documents may have been
    deleted on purpose, so the old copy is kept only for `UNUSUAL_KEEP`.
    """
    until = item.trashed_at + UNUSUAL_KEEP
    if not item.is_in_hot_mongo or record is None or record.tier is not Tier.WARM or until <= run.now:
        return None
    count = locations.warm_collection(run.stores, dataset).count(record.unit)
    text = f"until {format_time(until)}, because {record.unit.name} has {count:,} of {record.row_count:,} documents"
    return text if count < record.row_count else None


def destruction_jobs(
    run: SweepRun, dataset: Dataset, due_items: Sequence[TrashRecord]
) -> Iterator[Callable[[], list[SweepResult]]]:
    """Yield one function for each old table, MongoDB collection or range of files that is due. Calling the function
    deletes it.
    """
    by_collection: dict[DocumentLocation, list[TrashRecord]] = {}
    for item in due_items:
        if run.dry_run and item.store != TrashStore.LAKE:
            yield partial(_to_sweep_results, [item])
        elif item.store in (TrashStore.HOT, TrashStore.WARM):
            yield partial(_drop_table, run, item)
        elif item.store == TrashStore.FILES:
            yield partial(_drop_files, run, dataset, item)
        elif item.is_warm_range:
            yield partial(_drop_warm_range, run, dataset, item)
        elif location := item.document_location:
            by_collection.setdefault(location.whole, []).append(item)
    yield from (partial(_drop_collection, run, dataset, whole, items) for whole, items in by_collection.items())


def _to_sweep_results(items: Sequence[TrashRecord]) -> list[SweepResult]:
    reasons = {"files": "retention and undo window over"}
    return [SweepResult(t.store, t.location, t.size_bytes, reasons.get(t.store, "undo window over")) for t in items]


def record_reclaimed(run: SweepRun, connection: Connection, items: Sequence[TrashRecord]) -> list[SweepResult]:
    """Record in Tiering's metadata that these old copies were deleted, and return a cleanup result for each copy."""
    for item in items:
        trash.mark_reclaimed(connection, item, run.actor)
        log.info("reclaimed location=%s bytes=%d", item.location, item.size_bytes)
    return _to_sweep_results(items)


def _drop_table(run: SweepRun, item: TrashRecord) -> list[SweepResult]:
    with run.claim_trash([item]) as (connection, claimed_items):
        if claimed_items and item.store == TrashStore.HOT:
            _drop_hot_table(run, item)
        elif claimed_items and partitions.parent_table(connection, item.location):
            # The table is attached, so it is a unit's copy again and the trash record is outdated.
            trash.remove_from_trash(connection, claimed_items)
            return []
        elif claimed_items:
            partitions.drop(connection, item.location)
        return record_reclaimed(run, connection, claimed_items)


def _drop_hot_table(run: SweepRun, item: TrashRecord) -> None:
    stores = run.stores
    moves = stores.ledger.moves(item.dataset, [State.COMMITTED, *OPEN_STATES], item.begin)
    move = next((move for move in moves if move.move_id == item.move_id and not move.details.undone_generation), None)
    with stores.hot.transaction("sweep", item.location, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        # With two databases, a crash after the commit leaves the hot copy attached under its original name.
        # If a later move has the same source name, the attached table belongs to that move and must stay.
        if move and not any(later.move_id > move.move_id and later.source == move.source for later in moves):
            hot_to_warm.trash_sealed_table(connection, item.dataset, move.source, item.location)
        partitions.drop(connection, item.location)


def _drop_warm_range(run: SweepRun, dataset: Dataset, item: TrashRecord) -> list[SweepResult]:
    """Delete a time range's outdated documents from the warm collection, unless the range is in use again or being
    written.
    """
    location = DocumentLocation.parse(item.location)
    span = location.span
    assert span is not None, "the warm collection is trashed by range"
    with run.claim_trash([item]) as (connection, claimed_items):
        if not claimed_items:
            return []
        # The trash and a new copy of the unit would share this range, so no move may start or advance meanwhile.
        open_move = takeover.block_moves(connection, Unit(dataset.name, *span), "sweep")
        if any(record.tier is not Tier.EXPIRED for record in read_units(connection, dataset.name, item.begin)):
            trash.remove_from_trash(connection, claimed_items)
            return []
        # A move records its target before it writes. Without a target, it has nothing in the range yet.
        if open_move and run.stores.ledger.read_move(open_move).target:
            return [SweepResult.kept(item.store, item.location, "a move is writing to this range")]
        database_of(run.stores, location).remove_range(location.collection, time_field(dataset), *span)
        clear_superseded(connection, Unit(dataset.name, *span))
        return record_reclaimed(run, connection, claimed_items)


def _drop_collection(
    run: SweepRun, dataset: Dataset, location: DocumentLocation, items: Sequence[TrashRecord]
) -> list[SweepResult]:
    """Drop a MongoDB collection of old copies. If it still holds other copies, delete only the time ranges of these
    items.
    """
    documents = database_of(run.stores, location)
    collection = location.collection
    with run.claim_trash(items) as (connection, claimed_items):
        take_advisory_lock(connection, Lock.TRASH_ITEM.format(location))
        # Several moves share a collection. It can be dropped only if this sweep has claimed all of their items.
        if len(claimed_items) == trash.count_collection_items(connection, str(location)) > 0:
            documents.drop(collection)
            return record_reclaimed(run, connection, claimed_items)
        spans = {}
        for item in claimed_items:
            if span := DocumentLocation.parse(item.location).span:
                spans[item] = span
        if spans and documents.exists(collection):
            # A trash collection is created without the time index that deleting a range needs.
            documents.prepare_collection(collection, time_field(dataset))
            for span in spans.values():
                documents.remove_range(collection, time_field(dataset), *span)
        return record_reclaimed(run, connection, list(spans))


def _drop_files(run: SweepRun, dataset: Dataset, item: TrashRecord) -> list[SweepResult]:
    """Delete the S3 objects of an expired time range in batches. An object that was overwritten after the expiry is
    kept.
    """
    files = run.stores.files
    end = _unit_end(run, dataset, item)
    while True:
        # Each batch claims the item again, so a new legal hold waits for one batch at most and protects the rest.
        with run.claim_trash([item]) as (connection, claimed_items):
            if not claimed_items:
                return []
            rows = list_objects(
                connection, dataset=item.dataset, begin=item.begin, bucket=files.bucket, limit=OBJECTS_AT_ONCE
            )
            try:
                for row in rows:
                    files.delete_expired(row.key, row.etag, end)
            except ObjectLocked as exc:
                log.warning("The cleanup kept %s: %s", item.location, exc)
                return []
            forget_objects(connection, files.bucket, [row.key for row in rows])
            if len(rows) < OBJECTS_AT_ONCE:
                return record_reclaimed(run, connection, claimed_items)


def _unit_end(run: SweepRun, dataset: Dataset, item: TrashRecord) -> datetime:
    record = run.stores.ledger.unit(dataset.name, item.begin)
    return record.unit.end if record else unit_bounds(item.begin, dataset.unit)[1]
