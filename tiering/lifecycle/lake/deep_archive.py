"""Request that S3 restore objects from Deep Archive, and check whether they have become readable.

A restore takes hours, so nothing here waits: each call polls once, and a schedule repeats it. Requests are recorded in
`tiering.object`, so any run can continue them. A restored copy stays readable for a limited time, which is extended
only when the restore is requested again. To copy rows back into a tier, see rehydrate.py.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import datetime
from os.path import commonprefix

from tiering import errors
from tiering.lifecycle.plan.storage_class import RESTORE_HOURS, nearest_class, restore_ready_at
from tiering.model import Dataset, StorageClass, Unit
from tiering.model.table_time import on_clock
from tiering.model.text import plural
from tiering.stores.ledger.objects import ObjectRecord, list_objects, put_objects, record_restore_state
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.ports import ARCHIVE_CLASSES, Bucket, RestoreState, RestoreStatus


@dataclass(frozen=True, slots=True)
class RestoreChange:
    """An object whose restore state has changed, with its previous state."""

    record: ObjectRecord
    before: RestoreState


def find_objects(
    stores: Stores,
    *,
    dataset: Dataset | None = None,
    begin: datetime | None = None,
    end: datetime | None = None,
    prefix: str = "",
) -> list[ObjectRecord]:
    """List the S3 objects that Tiering has recorded, optionally filtered by dataset, time range or key prefix."""
    with stores.warm.transaction("list", "objects", read_only=True) as connection:
        rows = list_objects(connection, dataset=dataset.name if dataset else None, prefix=prefix)
    if begin is None and end is None:
        return rows
    ends = {}
    for name in {row.dataset for row in rows}:
        for record in stores.ledger.units(name):
            ends[name, record.unit.begin] = record.unit.end
    return [
        row
        for row in rows
        if _overlaps(stores, row.dataset, (row.begin, ends.get((row.dataset, row.begin), row.created_at)), begin, end)
    ]


def _overlaps(
    stores: Stores, name: str, stored: tuple[datetime, datetime], begin: datetime | None, end: datetime | None
) -> bool:
    if dataset := stores.policies.dataset(name):
        begin, end = (bound and on_clock(dataset, bound) for bound in (begin, end))
    return (end is None or stored[0] < end) and (begin is None or stored[1] > begin)


def find_restorable(
    stores: Stores, *, dataset: Dataset | None, begin: datetime | None, end: datetime | None, prefix: str
) -> list[ObjectRecord]:
    """Like `find_objects`, but add the objects that a lifecycle rule or a person has moved to an archive class."""
    records = {row.location: row for row in find_objects(stores, dataset=dataset, begin=begin, end=end, prefix=prefix)}
    if file_keys := [row.key for row in records.values() if row.bucket != stores.objects.bucket]:
        for archived in list_archived(stores.files, commonprefix(file_keys)):
            if row := records.get(archived.location):
                records[row.location] = replace(row, storage_class=archived.storage_class)

    prefixes = [f"lake/{dataset.name}/", stores.lake.metadata_prefix(dataset.name)] if dataset else [prefix]
    rows = [row for start in prefixes for row in list_archived(stores.objects, start) if row.key.startswith(prefix)]
    units: dict[tuple[str, str], Unit] = {}
    for name in {row.dataset for row in rows}:
        units |= {(name, record.unit.slug): record.unit for record in stores.ledger.units(name)}
    for row in rows:
        # The name of a Parquet file has its first and last time range. Iceberg's metadata is needed for every range.
        words = row.key.rpartition("/")[2].split("-")
        contents = [units[row.dataset, word] for word in words if (row.dataset, word) in units]
        if not contents:
            records.setdefault(row.location, row)
        elif _overlaps(stores, row.dataset, (contents[0].begin, contents[-1].end), begin, end):
            records.setdefault(row.location, replace(row, begin=contents[0].begin, created_at=contents[-1].end))
    return list(records.values())


def list_archived(bucket: Bucket, prefix: str = "") -> Iterator[ObjectRecord]:
    """Yield a record for each object that the bucket lists in an archive class. Tiering's records are not read."""
    for stat in bucket.list(prefix):
        if stat.storage_class in ARCHIVE_CLASSES:
            match = re.match(r"(?:lake|iceberg)/([^/]+)/", stat.key)
            name = match[1] if match else ""
            at = stat.modified_at
            yield ObjectRecord(bucket.bucket, stat.key, name, at, stat.etag, stat.size, at, stat.storage_class)


def restore_unrecorded(bucket: Bucket, prefix: str, now: datetime, days: int, speed: str) -> Iterator[ObjectRecord]:
    """Request the restore of a bucket's archived objects, and yield their states. This needs no database."""
    _require_valid_request(days, speed)
    for record in list_archived(bucket, prefix):
        yield _with_restore_status(record, bucket.request_restore(record.key, days, speed), now, speed)


def poll_unrecorded(bucket: Bucket, prefix: str) -> Iterator[ObjectRecord]:
    """Yield the restore state of each archived object in a bucket. This needs no database."""
    for record in list_archived(bucket, prefix):
        status = bucket.restore_status(record.key)
        yield replace(record, restore_state=status.state, until=status.until)


def require_selection(dataset: str | None, prefix: str) -> None:
    """Raise PermanentError if a request to restore objects from S3 deep archive names neither a dataset nor a
    prefix.
    """
    if not dataset and not prefix:
        hint = (
            "Select the objects with --dataset, --prefix or --backups. This is required because restores from deep "
            "archive are billed per gigabyte."
        )
        raise errors.PermanentError("request restore", "everything", "no objects were selected", hint)


def request_restores(
    stores: Stores, records: Iterable[ObjectRecord], now: datetime, actor: str, *, days: int, speed: str
) -> list[ObjectRecord]:
    """Request a restore of the objects that are in deep archive, and return their updated records.

    `days` is how long they stay readable, and `speed` is "Standard" or "Bulk". A repeated request leaves a restore in
    progress alone and restarts the period of a finished one.

    Raises:
        PermanentError: `days` or `speed` is invalid.
    """
    _require_valid_request(days, speed)
    new_records = []
    for record in records:
        if nearest_class(record.storage_class) is not StorageClass.DEEP_ARCHIVE:
            continue
        new_record = request_restore(stores, record, now, days, speed, is_renewed=True)
        if new_record.restore_state is not record.restore_state:
            with stores.warm.transaction("record restore of", record.location) as connection:
                details = {"object": record.location, "days": days, "speed": speed, "state": new_record.restore_state}
                append_audit(connection, actor, "restore-object", record.dataset, record.begin, details)
        new_records.append(new_record)
    return new_records


def _require_valid_request(days: int, speed: str) -> None:
    if days < 1 or speed not in RESTORE_HOURS:
        hint = f"Specify at least one day, and one of these retrieval speeds: {' or '.join(RESTORE_HOURS)}."
        raise errors.PermanentError(
            "request restore",
            f"{plural(days, 'day')}, {speed}",
            "the number of days or the retrieval speed is not valid",
            hint,
        )


def request_restore(
    stores: Stores, record: ObjectRecord, now: datetime, days: int, speed: str, *, is_renewed: bool = False
) -> ObjectRecord:
    """Ask S3 to restore one object from deep archive, unless that is already in progress or done, and record its state.

    Returns:
        The updated record. `ready_at` is None if the object can be read now.

    Raises:
        NotFound: no such object.
    """
    bucket = bucket_of(stores, record)
    status = bucket.restore_status(record.key)
    if status.state is RestoreState.NONE or (status.state is RestoreState.AVAILABLE and is_renewed):
        status = bucket.request_restore(record.key, days, speed)
    with stores.warm.transaction("record restore of", record.location) as connection:
        rows = list_objects(connection, bucket=record.bucket, prefix=record.key)
        old_record = next((row for row in rows if row.key == record.key), None)
        if old_record is None:
            put_objects(connection, [record])
            old_record = record
        new_record = _with_restore_status(old_record, status, now, speed)
        record_restore_state(
            connection,
            old_record,
            new_record.restore_state,
            asked_at=new_record.asked_at,
            ready_at=new_record.ready_at,
            until=new_record.until,
        )
    return new_record


def _with_restore_status(old_record: ObjectRecord, status: RestoreStatus, now: datetime, speed: str) -> ObjectRecord:
    if status.state is RestoreState.REQUESTED:
        # A repeated request does not restart a restore, so the first request's times are kept.
        is_known = old_record.restore_state is RestoreState.REQUESTED
        asked_at = old_record.asked_at if is_known and old_record.asked_at else now
        ready_at = old_record.ready_at if is_known and old_record.ready_at else restore_ready_at(asked_at, speed)
        return replace(old_record, restore_state=status.state, asked_at=asked_at, ready_at=ready_at, until=None)
    return replace(old_record, restore_state=status.state, ready_at=None, until=status.until)


def poll_restores(stores: Stores, now: datetime, actor: str, *, dataset: str | None = None) -> list[RestoreChange]:
    """Ask S3 once about each restore from deep archive that is pending or due to expire, and return those that changed.

    Safe to run concurrently and after a crash; each change is returned to exactly one caller.
    """
    with stores.warm.transaction("list", "restores", read_only=True) as connection:
        pending_restores = list_objects(connection, dataset=dataset, state=RestoreState.REQUESTED)
        finished_restores = list_objects(connection, dataset=dataset, state=RestoreState.AVAILABLE)
    # Finished restores are polled only after they expire. If the store reports no expiry, they stay readable.
    expired_restores = [record for record in finished_restores if record.until is not None and record.until <= now]
    changes = (_poll_restore(stores, record, now, actor) for record in [*pending_restores, *expired_restores])
    return [change for change in changes if change]


def _poll_restore(stores: Stores, record: ObjectRecord, now: datetime, actor: str) -> RestoreChange | None:
    try:
        status = bucket_of(stores, record).restore_status(record.key)
    except errors.NotFound:
        status = RestoreStatus(RestoreState.NONE, None)  # the object was deleted meanwhile
    if status.state is record.restore_state:
        return None
    new_record = replace(record, restore_state=status.state, ready_at=None, until=status.until)
    with stores.warm.transaction("record restore of", record.location) as connection:
        # If a concurrent poll has already recorded this state, that poll reports the change.
        if not record_restore_state(connection, record, new_record.restore_state, until=new_record.until):
            return None
        details = {"object": record.location, "state": new_record.restore_state, "until": new_record.until}
        append_audit(connection, actor, "restore-object", record.dataset, record.begin, details)
    return RestoreChange(new_record, record.restore_state)


def bucket_of(stores: Stores, record: ObjectRecord) -> Bucket:
    """Return the bucket that holds an object."""
    return stores.files if record.bucket == stores.files.bucket else stores.objects
