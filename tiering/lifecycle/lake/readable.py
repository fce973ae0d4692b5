"""Check that Parquet files on S3 can be read now. For files in deep archive, request a restore and raise an error."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from tiering import errors
from tiering.lifecycle.lake import deep_archive
from tiering.lifecycle.plan.storage_class import RESTORE_DAYS, nearest_class
from tiering.model import StorageClass, Tier
from tiering.model.text import format_time, plural
from tiering.stores.ledger.objects import ObjectRecord
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.owner.plan import LAKE

UNREADABLE_CLASS = StorageClass.DEEP_ARCHIVE


def is_deep_archived(unit: UnitRecord) -> bool:
    """Return whether a time range's Parquet file is in S3 deep archive. Such a file is not listed in the Iceberg
    table.
    """
    return unit.tier is Tier.COLD and unit.storage_class is UNREADABLE_CLASS


def require_readable(
    stores: Stores, record: UnitRecord, now: datetime, *, speed: str = "Standard", days: int = RESTORE_DAYS
) -> None:
    """Check that a Parquet file can be read now. If it is in S3 deep archive, request a restore, but only once.

    Raises:
        InDeepArchive: The file is being restored. The error gives the expected completion time.
    """
    if not is_deep_archived(record):
        return
    row = build_object_record(stores, record, "", record.storage_class)
    status = deep_archive.request_restore(stores, row, now, days, speed)
    if status.ready_at is not None:
        raise _restore_pending_error(str(record.unit), record.unit.dataset, row.key, status.ready_at)


def require_restored(stores: Stores, record: ObjectRecord, now: datetime) -> None:
    """Request the restore of an object in S3 deep archive, and raise InDeepArchive unless the object is already
    readable.
    """
    status = deep_archive.request_restore(stores, record, now, RESTORE_DAYS, "Standard")
    if status.ready_at is not None:
        raise _restore_pending_error(f"{record.key} from deep archive", record.dataset, record.key, status.ready_at)


def require_all_readable(stores: Stores, records: Iterable[UnitRecord], now: datetime) -> None:
    """Request restores for all of these Parquet files that are in deep archive, and raise InDeepArchive for the slowest
    one.
    """
    pending_restores: list[errors.InDeepArchive] = []
    for record in records:
        try:
            require_readable(stores, record, now)
        except errors.InDeepArchive as exc:
            pending_restores.append(exc)
    if pending_restores:
        raise max(pending_restores, key=lambda exc: exc.ready_about or now)


def require_objects_exist(stores: Stores, records: Sequence[UnitRecord]) -> None:
    """Raise NotReconciled if the Parquet file of any of these time ranges is missing from S3.

    All `records` must belong to one dataset.
    """
    cold_records = [record for record in records if record.tier is Tier.COLD]
    if not cold_records:
        return
    locations = {stores.location(stat.key) for stat in stores.objects.list(f"lake/{cold_records[0].unit.dataset}/")}
    if missing := [record for record in cold_records if record.location not in locations]:
        suffix = f", and so is the data of {plural(len(missing) - 1, 'later time range')}" if len(missing) > 1 else ""
        hint = (
            "Run `tiering reconcile`. That command recovers the rows from an older copy if there is one, and "
            "otherwise reports what is lost."
        )
        # If this database does not own the lake, that explains the missing objects and has another remedy.
        if refusal := stores.ownership.survey([LAKE]).refusal:
            suffix = f"{suffix}: {refusal.cause}"
            hint = refusal.hint
        raise errors.NotReconciled(
            "read", missing[0].unit.name, f"the lake file {missing[0].location} is missing{suffix}", hint
        )


def require_datasets_readable(stores: Stores, datasets: Iterable[str], now: datetime) -> None:
    """Request restores for all of these datasets' Parquet files in deep archive, and raise InDeepArchive if any is
    pending.

    This includes old, replaced files, because their content is only known by reading them.
    """
    pending_restores = []
    for name in datasets:
        for record in _request_restores(stores, name, now):
            if record.ready_at is not None:
                pending_restores.append((record.ready_at, record))
    if pending_restores:
        ready_at, last = max(pending_restores, key=lambda pair: pair[0])
        names = ", ".join(sorted({row.dataset for _, row in pending_restores}))
        raise _restore_pending_error(
            f"{plural(len(pending_restores), 'object')} of {names}", last.dataset, last.key, ready_at
        )


def _request_restores(stores: Stores, dataset: str, now: datetime) -> Iterator[ObjectRecord]:
    units = {
        stores.key(record.location): record.unit for record in stores.ledger.units(dataset) if record.tier is Tier.COLD
    }
    for stat in stores.objects.list(f"lake/{dataset}/"):
        if nearest_class(stat.storage_class) is UNREADABLE_CLASS:
            unit = units.get(stat.key)
            begin = unit.begin if unit else stat.modified_at
            created_at = unit.end if unit else stat.modified_at
            row = ObjectRecord(
                stores.objects.bucket, stat.key, dataset, begin, stat.etag, stat.size, created_at, UNREADABLE_CLASS
            )
            yield deep_archive.request_restore(stores, row, now, RESTORE_DAYS, "Standard")


def _restore_pending_error(subject: str, dataset: str, key: str, ready_at: datetime) -> errors.InDeepArchive:
    return errors.InDeepArchive(
        "read",
        subject,
        "archived data must be restored by S3 before it can be read. The restore was requested, and should "
        f"be ready about {format_time(ready_at)}",
        f"Try again at that time. To see the progress, run `tiering objects status --dataset {dataset}`.",
        key=key,
        is_requested=True,
        ready_about=ready_at,
    )


def build_object_record(stores: Stores, unit: UnitRecord, etag: str, storage_class: StorageClass) -> ObjectRecord:
    """Build the row of the table `tiering.object` that describes a Parquet file.

    The end of the file's time range is used as its creation time, because ages are counted from there.
    """
    key = stores.key(unit.location)
    cold_unit = unit.unit
    return ObjectRecord(
        stores.objects.bucket,
        key,
        cold_unit.dataset,
        cold_unit.begin,
        etag,
        unit.size_bytes,
        cold_unit.end,
        storage_class,
    )
