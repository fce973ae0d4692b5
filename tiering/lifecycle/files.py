"""ARCHIVE and EXPIRE for files datasets: move a bucket's objects between storage classes, unit by unit.

A unit consists of the objects created in its time range. An object keeps its key; its class is changed by a copy onto
itself, conditional on the ETag recorded when the unit was sealed. An object that is overwritten or deleted meanwhile is
skipped: an overwritten object is a new one, in the unit of its new date. Only the sweep deletes expired objects.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, TypeVar

from tiering import errors
from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.plan.moves import store_to_back_up
from tiering.lifecycle.plan.storage_class import RANKS, known_class, next_class, tier_of
from tiering.model import Dataset, Residence, State, StorageClass, Tier, Transition, Unit
from tiering.model.text import plural
from tiering.policy.spans import unit_of
from tiering.stores.ledger import catalogue as backup_rows
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.objects import ObjectRecord, forget_objects, list_objects, put_objects
from tiering.stores.ledger.records import OPEN_STATES, MoveRecord, UnitRecord
from tiering.stores.ledger.survey import homes, lease_owners
from tiering.stores.opening import Stores
from tiering.stores.owner.plan import PREFIX as OWNER_PREFIX
from tiering.stores.ports import ObjectStat

if TYPE_CHECKING:
    from tiering.lifecycle.move_context import MoveContext

log = logging.getLogger(__name__)

AT_ONCE = 8
"""Concurrent requests per move. A class change costs a round trip and almost no CPU."""

CHUNK = 400
"""Objects recorded per transaction, and so the most work that a crash can repeat."""

ONE_CHUNK_MAX = 1 << 20
"""SeaweedFS stores smaller objects in one chunk, and then LIST and HEAD report the same ETag."""

BILLED_BYTES_MIN = {StorageClass.STANDARD_IA: 128 << 10, StorageClass.GLACIER_IR: 128 << 10}
"""The minimum billable object size on AWS."""

T = TypeVar("T")
R = TypeVar("R")


def survey(stores: Stores, dataset: Dataset) -> tuple[list[Residence], datetime | None]:
    """Return the location of every unit of a files dataset, and the creation time of its newest object. Read-only.

    A unit has the class of its warmest object, so an object that reappears in an older unit is moved too.
    """
    objects = _by_unit(stores, dataset)
    moves = {move.unit.begin: move for move in stores.ledger.moves(dataset.name, OPEN_STATES)}
    holds = {hold.begin: hold.reason for hold in stores.ledger.holds(dataset.name)}
    with stores.warm.transaction("survey", dataset.name, read_only=True) as connection:
        known = {record.unit.begin: record for record in homes(connection, dataset.name)}
        leases = lease_owners(connection, dataset.name) if moves else {}
        saved = backup_rows.newest(connection) if dataset.wait_for_backup else {}
    waiting = {item.begin for item in stores.ledger.trash(dataset.name)}
    residences = []
    for begin in sorted(objects.keys() | known.keys()):
        move = moves.get(begin)
        home = _residence(stores, dataset, begin, objects.get(begin, []), known.get(begin), begin in waiting)
        residences.append(
            replace(
                home,
                move_state=move.state if move else None,
                move_transition=move.transition if move else None,
                quarantine=move.problem if move and move.state is State.QUARANTINED else "",
                hold=holds.get(begin) or holds.get(None) or "",
                lease_owner=leases.get(move.move_id, "") if move else "",
                written_at=max((record.created_at for record in objects.get(begin, [])), default=None),
                backed_up_at=backed_up_at(dataset, home.tier, saved),
            )
        )
    created = [record.created_at for records in objects.values() for record in records]
    ends = [record.unit.end for record in known.values()]
    return residences, max(created, default=max(ends, default=None))


def backed_up_at(dataset: Dataset, tier: Tier, saved: Mapping[tuple[str, str], datetime]) -> datetime | None:
    """Return the start of the newest backup that covers a tier. Hot and warm may share a server ("main")."""
    store = str(store_to_back_up(dataset, tier))
    return max((began for (name, of), began in saved.items() if name == store and of in ("main", tier)), default=None)


def _residence(
    stores: Stores,
    dataset: Dataset,
    begin: datetime,
    objects: list[ObjectRecord],
    record: UnitRecord | None,
    is_waiting: bool,
) -> Residence:
    unit = record.unit if record else Unit(dataset.name, *unit_of(begin, dataset.unit))
    location = stores.files.location(dataset.prefix)
    if record and record.tier is Tier.EXPIRED and (not objects or is_waiting):
        return Residence(unit, Tier.EXPIRED, location, storage_class=record.storage_class)
    if record and record.tier is Tier.EXPIRED:
        # Objects that reappeared after the sweep expire as a new generation.
        unit = replace(unit, generation=unit.generation + 1)
    storage_class = _warmest(objects) or (record.storage_class if record else StorageClass.STANDARD)
    size = sum(item.size for item in objects)
    tier = tier_of(storage_class)
    return Residence(unit, tier, location, row_count=len(objects), size_bytes=size, storage_class=storage_class)


def _by_unit(stores: Stores, dataset: Dataset) -> dict[datetime, list[ObjectRecord]]:
    """List the dataset's objects by the start of their unit, each with its original creation time."""
    bucket = stores.files.bucket
    with stores.warm.transaction("list objects of", dataset.name, read_only=True) as connection:
        known = {record.key: record for record in list_objects(connection, dataset=dataset.name, bucket=bucket)}
    by_unit: dict[datetime, list[ObjectRecord]] = {}
    for stat in stores.files.list(dataset.prefix):
        if stat.key.startswith(OWNER_PREFIX):
            continue
        record = known.get(stat.key)
        if record is None or not _is_same(record, stat):
            begin, _ = unit_of(stat.modified_at, dataset.unit)
            record = _record(bucket, dataset, begin, stat)
        record = replace(record, storage_class=stat.storage_class)
        by_unit.setdefault(record.begin, []).append(record)
    return by_unit


def _is_same(record: ObjectRecord, listed: ObjectStat) -> bool:
    """Return whether a listed object is the recorded one, rather than a new object with the same key.

    A different storage class does not prove a new object: a run may have crashed before it recorded its own change.
    """
    if record.size != listed.size:
        return False
    # For multi-chunk objects SeaweedFS lists an ETag with a dash that differs from HEAD's. `seal` checks with HEAD.
    return record.etag == listed.etag or ("-" in listed.etag and record.storage_class == listed.storage_class)


def _record(bucket: str, dataset: Dataset, begin: datetime, stat: ObjectStat) -> ObjectRecord:
    return ObjectRecord(
        bucket, stat.key, dataset.name, begin, stat.etag, stat.size, stat.modified_at, stat.storage_class
    )


class FileTransition(TransitionEffects):
    """Changes the storage class of a unit's files, or expires them."""

    def seal(self, work: MoveContext) -> MoveRecord:
        """Record the unit's current objects and their target storage class."""
        stores, dataset = work.stores, work.dataset
        if not stores.files.is_versioned():
            # On a store without atomic conditional copies, an object overwritten during the copy could be lost.
            hint = f"Enable versioning on bucket {stores.files.bucket}; this does not change its objects."
            raise errors.PermanentError("seal", str(work.unit), "the files bucket is not versioned", hint)
        before = _by_unit(stores, dataset).get(work.unit.begin, [])
        current, wanted = _classes(work, before)
        old = {record.key: record for record in _sealed(work)}
        heads = _map_parallel(before, lambda listed: _head_of(work, listed, old.get(listed.key)))
        records = [record for record in heads if record]
        with stores.warm.transaction("seal", str(work.unit)) as connection:
            forget_objects(connection, stores.files.bucket, old.keys() - {record.key for record in records})
            put_objects(connection, records)
            return work.advance(
                connection,
                State.SEALED,
                source=stores.files.location(dataset.prefix),
                row_count=len(records),
                bytes_before=sum(record.size for record in records),
                details=MoveDetails(storage_class=wanted, class_before=current),
            )

    def copy(self, work: MoveContext) -> MoveRecord:
        """Change the class of every object that is still in a warmer one. A retry continues with the rest."""
        if work.record.transition is Transition.EXPIRE:
            return work.advance_and_commit(State.COPIED)
        wanted = work.record.details.storage_class
        todo = [r for r in _sealed(work) if RANKS[known_class(r.storage_class)] < RANKS[wanted]]
        least = BILLED_BYTES_MIN.get(wanted, 0)
        if 2 * sum(record.size for record in todo) < least * len(todo):
            text = "%s: AWS bills each of these small files as %d KB in %s; consider removing that class from `storage`"
            log.warning(text, work.unit, least >> 10, wanted)
        for chunk in _chunks(todo):
            changed = _map_parallel(chunk, lambda record: _changed(work, record, wanted))
            _update_records(work, chunk, changed)
        return work.advance_and_commit(State.COPIED, target=work.stores.files.location(work.dataset.prefix))

    def verify(self, work: MoveContext) -> MoveRecord:
        """Check each object's class, size and ETag, and then delete the version that it was copied from.

        Raises:
            FingerprintMismatch: an object is not in the target class.
        """
        if work.record.transition is Transition.EXPIRE:
            return work.advance_and_commit(State.VERIFIED)
        wanted = work.record.details.storage_class
        kept: list[ObjectRecord] = []
        for chunk in _chunks(_sealed(work)):
            checked = _map_parallel(chunk, lambda record: _finished(work, record))
            _update_records(work, chunk, checked)
            kept += [record for record in checked if record]
        wrong = [record for record in kept if RANKS[known_class(record.storage_class)] < RANKS[wanted]]
        if wrong:
            raise errors.FingerprintMismatch(
                "verify",
                str(work.unit),
                f"{plural(len(wrong), 'object')} not in {wanted}, including {wrong[0].location}",
                "The objects are unchanged. Check that the object store supports this class.",
            )
        size = sum(record.size for record in kept)
        return work.verified(row_count=len(kept), bytes_after=size)

    def commit(self, work: MoveContext) -> MoveRecord:
        """Record the unit's class and tier, or its expiry.

        Raises:
            HeldError: the unit would expire but is under legal hold; nothing was changed.
        """
        from tiering.lifecycle.move_context import require_no_hold  # a slow import, which `survey` must not pay for

        record, details = work.record, work.record.details
        location = work.stores.files.location(work.dataset.prefix)
        now_in = details.storage_class
        with work.commit() as connection:
            if record.transition is Transition.EXPIRE:
                require_no_hold(work, connection)
                was = details.class_before
                last = UnitRecord(work.unit, Tier.EXPIRED, location, False, 0, 0, storage_class=was)
                work.stores.ledger.put_unit(connection, last)
                work.trash(connection, "files", f"{location}#{work.unit}", record.bytes_before)
                work.audit(connection, "expire", rows=record.row_count, bytes=record.bytes_before, location=location)
            elif now_in is not StorageClass.STANDARD:
                unit = UnitRecord(work.unit, tier_of(now_in), location, False, record.row_count, record.bytes_after)
                work.stores.ledger.put_unit(connection, replace(unit, storage_class=now_in))
                work.audit(
                    connection, "archive", objects=record.row_count, bytes=record.bytes_after, storage_class=now_in,
                    before=details.class_before,
                )  # fmt: skip
            return work.advance(connection, State.COMMITTED)


def _classes(work: MoveContext, objects: Iterable[ObjectRecord]) -> tuple[StorageClass, StorageClass]:
    """Return the unit's current and target storage class. They are equal if no change is due."""
    current = _warmest(objects)
    if current is None:
        record = work.stores.ledger.unit(work.dataset.name, work.unit.begin)
        current = record.storage_class if record else StorageClass.STANDARD
    step = next_class(work.dataset.storage, current, work.unit.end, work.now)
    if work.record.transition is Transition.EXPIRE or step is None or step[1] > work.now:
        return current, current
    return current, step[0]


def _warmest(objects: Iterable[ObjectRecord]) -> StorageClass | None:
    return min((known_class(item.storage_class) for item in objects), key=RANKS.__getitem__, default=None)


def _head_of(work: MoveContext, listed: ObjectRecord, known: ObjectRecord | None) -> ObjectRecord | None:
    """Return the record with the ETag from HEAD, which conditions use. None if the object was deleted or replaced."""
    if listed.size < ONE_CHUNK_MAX and "-" not in listed.etag and (known is None or known.etag == listed.etag):
        return listed  # HEAD would return the same ETag
    try:
        stat = work.stores.files.stat(listed.key)
    except errors.NotFound:
        return None
    is_same = stat.etag == known.etag if known else abs(stat.modified_at - listed.created_at) < timedelta(seconds=2)
    if not is_same or stat.size != listed.size:
        return None
    return replace(listed, etag=stat.etag, storage_class=stat.storage_class)


def _changed(work: MoveContext, record: ObjectRecord, wanted: StorageClass) -> ObjectRecord | None:
    """Change one object's class. Return None if the object was deleted or replaced."""
    try:
        stat = work.stores.files.change_class(record.key, wanted, record.etag, keep_source=True)
    except (errors.CommitConflict, errors.NotFound):
        return None
    return replace(record, etag=stat.etag, storage_class=stat.storage_class) if stat.size == record.size else None


def _finished(work: MoveContext, record: ObjectRecord) -> ObjectRecord | None:
    try:
        stat = work.stores.files.finish_change(record.key, record.etag)
    except (errors.CommitConflict, errors.NotFound):
        return None
    return replace(record, storage_class=stat.storage_class) if stat.size == record.size else None


def _sealed(work: MoveContext) -> list[ObjectRecord]:
    with work.stores.warm.transaction("list objects of", str(work.unit), read_only=True) as connection:
        return list_objects(
            connection, dataset=work.dataset.name, begin=work.unit.begin, bucket=work.stores.files.bucket
        )


def _update_records(work: MoveContext, before: Iterable[ObjectRecord], after: Iterable[ObjectRecord | None]) -> None:
    """Update the objects' records, and remove those of objects that were overwritten or deleted."""
    pairs = list(zip(before, after, strict=True))
    changed = [now for was, now in pairs if now and now != was]
    lost = [was.key for was, now in pairs if now is None]
    if changed or lost:
        with work.stores.warm.transaction("record objects of", str(work.unit)) as connection:
            work.stores.ledger.require_lease(connection, work.record)
            put_objects(connection, changed)
            forget_objects(connection, work.stores.files.bucket, lost)


def _chunks(records: list[ObjectRecord]) -> Iterator[list[ObjectRecord]]:
    rest = iter(records)
    while chunk := list(itertools.islice(rest, CHUNK)):
        yield chunk


def _map_parallel(items: Iterable[T], action: Callable[[T], R]) -> list[R]:
    """Apply an action to the items concurrently and return the results in order. The first error cancels the rest."""
    with ThreadPoolExecutor(AT_ONCE, "files") as pool:
        try:
            return list(pool.map(action, items))
        finally:
            pool.shutdown(cancel_futures=True)
