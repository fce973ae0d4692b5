"""Change the S3 storage class of an application's files as they age, and expire them, one time range at a time.

An object belongs to the time range in which it was created, and always keeps its key. Its class is changed by copying
it onto itself, on condition that its ETag has not changed since the move began. An object that is overwritten or
deleted meanwhile is skipped. An overwritten object counts as new, and belongs to the range of its new date. Expired
objects are only deleted by the cleanup job.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from tiering import errors
from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.held_ranges import read_holds
from tiering.lifecycle.plan.moves import store_to_back_up
from tiering.lifecycle.plan.storage_class import CLASS_RANKS, nearest_class, next_class, tier_of
from tiering.model import Dataset, Residence, State, StorageClass, Tier, Transition, Unit
from tiering.model.batching import batched
from tiering.model.text import plural
from tiering.policy.spans import unit_bounds
from tiering.stores.ledger import catalogue as backup_rows
from tiering.stores.ledger.move_details import StorageClassDetails
from tiering.stores.ledger.objects import ObjectRecord, forget_objects, list_objects, put_objects
from tiering.stores.ledger.records import OPEN_STATES, MoveRecord, TrashStore, UnitRecord
from tiering.stores.ledger.survey import lease_owners, list_unit_records
from tiering.stores.opening import Stores
from tiering.stores.owner.plan import PREFIX as OWNER_PREFIX
from tiering.stores.ports import ObjectStat

if TYPE_CHECKING:
    from tiering.lifecycle.move_context import MoveContext

log = logging.getLogger(__name__)

PARALLEL_REQUESTS = 8
"""The number of concurrent S3 requests per move. Changing a storage class takes a round trip but almost no CPU."""

CHUNK_SIZE = 400
"""The number of S3 objects whose progress is saved per transaction, which limits the work repeated after a crash."""

ONE_CHUNK_MAX = 1 << 20
"""SeaweedFS stores smaller objects in one chunk, and then LIST and HEAD report the same ETag."""

BILLED_BYTES_MIN = {StorageClass.STANDARD_IA: 128 << 10, StorageClass.GLACIER_IR: 128 << 10}
"""The minimum billable object size on AWS."""


def survey_files(stores: Stores, dataset: Dataset) -> tuple[list[Residence], datetime | None]:
    """Return the status of each time range in a dataset of files, and the creation time of its newest object.

    A range counts as being in the storage class of its warmest object, so an object that reappears in an old range is
    moved too.
    """
    objects = list_objects_by_unit(stores, dataset)
    moves = {move.unit.begin: move for move in stores.ledger.moves(dataset.name, OPEN_STATES)}
    holds = read_holds(stores, dataset)
    with stores.warm.transaction("survey", dataset.name, read_only=True) as connection:
        known_records = {record.unit.begin: record for record in list_unit_records(connection, dataset.name)}
        leases = lease_owners(connection, dataset.name) if moves else {}
        backup_times = backup_rows.newest_backup_times(connection) if dataset.wait_for_backup else {}
    trashed_begins = {item.begin for item in stores.ledger.trash(dataset.name)}
    residences = []
    for begin in sorted(objects.keys() | known_records.keys()):
        move = moves.get(begin)
        residence = _build_residence(
            stores, dataset, begin, objects.get(begin, []), known_records.get(begin), begin in trashed_begins
        )
        residences.append(
            replace(
                residence,
                move_state=move.state if move else None,
                move_transition=move.transition if move else None,
                quarantine=move.problem if move and move.state is State.QUARANTINED else "",
                hold=holds.reason_for(residence.unit) or "",
                lease_owner=leases.get(move.move_id, "") if move else "",
                written_at=max((record.created_at for record in objects.get(begin, [])), default=None),
                backed_up_at=backed_up_at(dataset, residence.tier, backup_times),
            )
        )
    creation_times = [record.created_at for records in objects.values() for record in records]
    ends = [record.unit.end for record in known_records.values()]
    return residences, max(creation_times, default=max(ends, default=None))


def backed_up_at(dataset: Dataset, tier: Tier, backup_times: Mapping[tuple[str, str], datetime]) -> datetime | None:
    """Return the start time of the newest backup of the database or bucket that stores one tier of a dataset."""
    store = str(store_to_back_up(dataset, tier))
    start_times = []
    for (name, server), started_at in backup_times.items():
        if name == store and server in ("main", tier):
            start_times.append(started_at)
    return max(start_times, default=None)


def _build_residence(
    stores: Stores,
    dataset: Dataset,
    begin: datetime,
    objects: list[ObjectRecord],
    record: UnitRecord | None,
    is_trashed: bool,
) -> Residence:
    unit = record.unit if record else Unit(dataset.name, *unit_bounds(begin, dataset.unit))
    location = stores.files.location(dataset.prefix)
    if record and record.tier is Tier.EXPIRED and (not objects or is_trashed):
        return Residence(unit, Tier.EXPIRED, location, storage_class=record.storage_class)
    if record and record.tier is Tier.EXPIRED:
        # Objects that reappeared after the sweep expire as a new generation.
        unit = replace(unit, generation=unit.generation + 1)
    storage_class = _warmest_class(objects) or (record.storage_class if record else StorageClass.STANDARD)
    size = sum(item.size for item in objects)
    tier = tier_of(storage_class)
    return Residence(unit, tier, location, row_count=len(objects), size_bytes=size, storage_class=storage_class)


def list_objects_by_unit(stores: Stores, dataset: Dataset, name_prefix: str = "") -> dict[datetime, list[ObjectRecord]]:
    """List a dataset's S3 objects with their original creation times, grouped by the start of their time range."""
    bucket = stores.files.bucket
    prefix = dataset.prefix + name_prefix
    with stores.warm.transaction("list objects of", dataset.name, read_only=True) as connection:
        records = list_objects(connection, dataset=dataset.name, bucket=bucket, prefix=prefix)
    known_records = {record.key: record for record in records}
    by_unit: dict[datetime, list[ObjectRecord]] = {}
    for stat in stores.files.list(prefix):
        if stat.key.startswith(OWNER_PREFIX):
            continue
        # A change of class resets an object's modification time, so a recorded object keeps its recorded time.
        record = known_records.get(stat.key)
        if record is None or not _is_same_object(record, stat):
            begin, _ = unit_bounds(stat.modified_at, dataset.unit)
            record = _build_object_record(bucket, dataset, begin, stat)
        record = replace(record, storage_class=stat.storage_class)
        by_unit.setdefault(record.begin, []).append(record)
    return by_unit


def _is_same_object(record: ObjectRecord, stat: ObjectStat) -> bool:
    """Return whether a listed object is the recorded one, rather than a new object with the same key.

    The storage class is not proof of a new object, because Tiering may have changed the class and crashed before
    recording that.
    """
    if record.size != stat.size:
        return False
    # For multi-chunk objects SeaweedFS lists an ETag with a dash that differs from HEAD's. `seal` checks with HEAD.
    return record.etag == stat.etag or ("-" in stat.etag and record.storage_class == stat.storage_class)


def _build_object_record(bucket: str, dataset: Dataset, begin: datetime, stat: ObjectStat) -> ObjectRecord:
    return ObjectRecord(
        bucket, stat.key, dataset.name, begin, stat.etag, stat.size, stat.modified_at, stat.storage_class
    )


class FileTransition(TransitionEffects):
    """Changes the S3 storage class of the files that were created in one time range, or expires those files."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record which S3 objects the time range contains now, and which storage class they should get."""
        stores = context.stores
        dataset = context.dataset
        if not stores.files.is_versioned():
            # On a store without atomic conditional copies, an object overwritten during the copy could be lost.
            hint = f"Enable versioning on bucket {stores.files.bucket}; this does not change its objects."
            raise errors.PermanentError(
                "seal",
                str(context.unit),
                "the files bucket is not versioned, so changing a file's storage class could overwrite a newer upload",
                hint,
            )
        objects = list_objects_by_unit(stores, dataset).get(context.unit.begin, [])
        current_class, target_class = _choose_classes(context, objects)
        sealed_objects = {record.key: record for record in _list_sealed_objects(context)}
        heads = _map_parallel(objects, lambda record: _refresh_etag(context, record, sealed_objects.get(record.key)))
        records = [record for record in heads if record]
        with stores.warm.transaction("seal", str(context.unit)) as connection:
            forget_objects(connection, stores.files.bucket, sealed_objects.keys() - {record.key for record in records})
            put_objects(connection, records)
            return context.advance(
                connection,
                State.SEALED,
                source=stores.files.location(dataset.prefix),
                row_count=len(records),
                bytes_before=sum(record.size for record in records),
                details=StorageClassDetails(storage_class=target_class, class_before=current_class),
            )

    def copy(self, context: MoveContext) -> MoveRecord:
        """Change the storage class of each S3 object that does not have the target class yet. A retry continues with
        the rest.
        """
        if context.record.transition is Transition.EXPIRE:
            return context.advance_and_commit(State.COPIED)
        target_class = context.record.class_change.storage_class
        pending_objects = []
        for record in _list_sealed_objects(context):
            if CLASS_RANKS[nearest_class(record.storage_class)] < CLASS_RANKS[target_class]:
                pending_objects.append(record)
        billed_min = BILLED_BYTES_MIN.get(target_class, 0)
        # The warning appears if the minimum size would more than double the billed bytes.
        if 2 * sum(record.size for record in pending_objects) < billed_min * len(pending_objects):
            text = "%s: AWS bills each of these small files as %d KB in %s; consider removing that class from `storage`"
            log.warning(text, context.unit, billed_min >> 10, target_class)
        for chunk in batched(pending_objects, CHUNK_SIZE):
            changed_objects = _map_parallel(chunk, lambda record: _change_class(context, record, target_class))
            _update_records(context, chunk, changed_objects)
        return context.advance_and_commit(State.COPIED, target=context.stores.files.location(context.dataset.prefix))

    def verify(self, context: MoveContext) -> MoveRecord:
        """Check each object's class, size and ETag, and then delete the version that it was copied from.

        Raises:
            FingerprintMismatch: an object is not in the target class.
        """
        if context.record.transition is Transition.EXPIRE:
            return context.advance_and_commit(State.VERIFIED)
        target_class = context.record.class_change.storage_class
        kept_objects: list[ObjectRecord] = []
        for chunk in batched(_list_sealed_objects(context), CHUNK_SIZE):
            checked_objects = _map_parallel(chunk, lambda record: _finish_class_change(context, record))
            _update_records(context, chunk, checked_objects)
            kept_objects += [record for record in checked_objects if record]
        wrong_objects = [
            record
            for record in kept_objects
            if CLASS_RANKS[nearest_class(record.storage_class)] < CLASS_RANKS[target_class]
        ]
        if wrong_objects:
            raise errors.FingerprintMismatch(
                "verify",
                str(context.unit),
                f"Tiering found {plural(len(wrong_objects), 'object')} not in {target_class} after changing "
                f"the storage class, including {wrong_objects[0].location}",
                "The objects are unchanged. Check that the object store supports this storage class.",
            )
        size = sum(record.size for record in kept_objects)
        return context.mark_verified(row_count=len(kept_objects), bytes_after=size)

    def commit(self, context: MoveContext) -> MoveRecord:
        """Record the new storage class and tier of the time range's files, or record that they have expired.

        Raises:
            HeldError: The files would expire but are under legal hold. Nothing was changed.
        """
        from tiering.lifecycle.move_context import require_no_hold  # a slow import, which `survey` must not pay for

        record = context.record
        details = record.class_change
        location = context.stores.files.location(context.dataset.prefix)
        new_class = details.storage_class
        with context.commit() as connection:
            if record.transition is Transition.EXPIRE:
                require_no_hold(context, connection)
                old_class = details.class_before
                expired_record = UnitRecord(context.unit, Tier.EXPIRED, location, False, 0, 0, storage_class=old_class)
                context.put_unit(connection, expired_record)
                context.record_trash(connection, TrashStore.FILES, f"{location}#{context.unit}", record.bytes_before)
                context.audit(connection, "expire", rows=record.row_count, bytes=record.bytes_before, location=location)
            elif new_class is not StorageClass.STANDARD:
                unit = UnitRecord(
                    context.unit, tier_of(new_class), location, False, record.row_count, record.bytes_after
                )
                context.put_unit(connection, replace(unit, storage_class=new_class))
                context.audit(
                    connection, "archive", objects=record.row_count, bytes=record.bytes_after, storage_class=new_class,
                    before=details.class_before,
                )  # fmt: skip
            return context.advance(connection, State.COMMITTED)


def _choose_classes(context: MoveContext, objects: Iterable[ObjectRecord]) -> tuple[StorageClass, StorageClass]:
    """Return the current and the target S3 storage class of a time range's files. They are equal if no change is
    due.
    """
    current_class = _warmest_class(objects)
    if current_class is None:
        record = context.stores.ledger.unit(context.dataset.name, context.unit.begin)
        current_class = record.storage_class if record else StorageClass.STANDARD
    step = next_class(context.dataset.storage, current_class, context.unit.end, context.now)
    if context.record.transition is Transition.EXPIRE or step is None or step[1] > context.now:
        return current_class, current_class
    return current_class, step[0]


def _warmest_class(objects: Iterable[ObjectRecord]) -> StorageClass | None:
    return min((nearest_class(item.storage_class) for item in objects), key=CLASS_RANKS.__getitem__, default=None)


def _refresh_etag(
    context: MoveContext, record: ObjectRecord, sealed_record: ObjectRecord | None
) -> ObjectRecord | None:
    """Return the record with the ETag that HEAD reports, which conditional requests need.

    Return None if the object was deleted or replaced.
    """
    is_one_chunk = record.size < ONE_CHUNK_MAX and "-" not in record.etag
    if is_one_chunk and (sealed_record is None or sealed_record.etag == record.etag):
        return record  # HEAD would return the same ETag
    try:
        stat = context.stores.files.stat(record.key)
    except errors.NotFound:
        return None
    if sealed_record:
        is_same = stat.etag == sealed_record.etag
    else:
        # The listed ETag cannot be compared, so the times are. HEAD reports them only in whole seconds.
        is_same = abs(stat.modified_at - record.created_at) < timedelta(seconds=2)
    if not is_same or stat.size != record.size:
        return None
    return replace(record, etag=stat.etag, storage_class=stat.storage_class)


def _change_class(context: MoveContext, record: ObjectRecord, target_class: StorageClass) -> ObjectRecord | None:
    """Change the storage class of one S3 object. Return None if the object was deleted or replaced meanwhile."""
    try:
        stat = context.stores.files.change_class(record.key, target_class, record.etag, keep_source=True)
    except errors.CommitConflict, errors.NotFound:
        return None
    return replace(record, etag=stat.etag, storage_class=stat.storage_class) if stat.size == record.size else None


def _finish_class_change(context: MoveContext, record: ObjectRecord) -> ObjectRecord | None:
    try:
        stat = context.stores.files.finish_change(record.key, record.etag)
    except errors.CommitConflict, errors.NotFound:
        return None
    return replace(record, storage_class=stat.storage_class) if stat.size == record.size else None


def _list_sealed_objects(context: MoveContext) -> list[ObjectRecord]:
    with context.stores.warm.transaction("list objects of", str(context.unit), read_only=True) as connection:
        return list_objects(
            connection, dataset=context.dataset.name, begin=context.unit.begin, bucket=context.stores.files.bucket
        )


def _update_records(context: MoveContext, before: Iterable[ObjectRecord], after: Iterable[ObjectRecord | None]) -> None:
    """Update the objects' records, and remove those of objects that were overwritten or deleted."""
    pairs = list(zip(before, after, strict=True))
    changed_objects = [new for old, new in pairs if new and new != old]
    lost_keys = [old.key for old, new in pairs if new is None]
    if changed_objects or lost_keys:
        with context.stores.warm.transaction("record objects of", str(context.unit)) as connection:
            context.stores.ledger.require_lease(connection, context.record)
            put_objects(connection, changed_objects)
            forget_objects(connection, context.stores.files.bucket, lost_keys)


def _map_parallel[T, R](items: Iterable[T], action: Callable[[T], R]) -> list[R]:
    """Apply an action to the items concurrently and return the results in order. The first error cancels the rest."""
    with ThreadPoolExecutor(PARALLEL_REQUESTS, "files") as pool:
        try:
            return list(pool.map(action, items))
        finally:
            pool.shutdown(cancel_futures=True)
