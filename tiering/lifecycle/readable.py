"""Demand that the lake's objects can be read, and ask for the restore of those in deep archive that cannot.

Does not: wait for a restore.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime

from tiering import errors
from tiering.lifecycle import deep_archive
from tiering.lifecycle.plan.storage_class import RESTORE_DAYS, known_class
from tiering.model import StorageClass, Tier
from tiering.stores.ledger.objects import ObjectRecord
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores

UNREADABLE = StorageClass.DEEP_ARCHIVE


def is_out_of_lake(unit: UnitRecord) -> bool:
    """Tell whether a cold unit's object is in the ledger only, and no file of the live Iceberg table."""
    return unit.tier is Tier.COLD and unit.storage_class is UNREADABLE


def ask_for(
    stores: Stores, record: UnitRecord, now: datetime, *, speed: str = "Standard", days: int = RESTORE_DAYS
) -> None:
    """Return if a cold unit's object can be read now; else request its restore and raise with the time it is ready.

    The restore is asked for once, however often this is called.

    Raises:
        InDeepArchive: it cannot; the message says from when it can.
    """
    if not is_out_of_lake(record):
        return
    row = object_of(stores, record, "", record.storage_class)
    status = deep_archive.ask(stores, row, now, days, speed)
    if status.ready_at is not None:
        raise _not_yet(str(record.unit), record.unit.dataset, row.key, status.ready_at)


def ask_for_all(stores: Stores, records: Iterable[UnitRecord], now: datetime) -> None:
    """Return if all of the objects can be read; else request the restore of the others and raise for one of them.

    Raises:
        InDeepArchive: see `ask_for`; of the one that is ready last.
    """
    waiting: list[errors.InDeepArchive] = []
    for record in records:
        try:
            ask_for(stores, record, now)
        except errors.InDeepArchive as exc:
            waiting.append(exc)
    if waiting:
        raise max(waiting, key=lambda exc: exc.ready_about or now)


def ask_for_datasets(stores: Stores, datasets: Iterable[str], now: datetime) -> None:
    """Return if every lake object of some datasets can be read; else ask for all those that cannot.

    Superseded objects too, which no unit names: only by reading them is it known what is in them.

    Raises:
        InDeepArchive: see `ask_for`; of the one that is ready last.
    """
    waiting = [(row.ready_at, row) for name in datasets for row in _ask(stores, name, now) if row.ready_at is not None]
    if waiting:
        ready_at, last = max(waiting, key=lambda pair: pair[0])
        names = ", ".join(sorted({row.dataset for _, row in waiting}))
        raise _not_yet(f"{len(waiting)} objects of {names}", last.dataset, last.key, ready_at)


def _ask(stores: Stores, dataset: str, now: datetime) -> Iterator[ObjectRecord]:
    units = {stores.key(home.location): home.unit for home in stores.ledger.units(dataset) if home.tier is Tier.COLD}
    for stat in stores.objects.list(f"lake/{dataset}/"):
        if known_class(stat.storage_class) is UNREADABLE:
            unit = units.get(stat.key)
            begin, made = (unit.begin, unit.end) if unit else (stat.modified_at, stat.modified_at)
            row = ObjectRecord(stores.objects.bucket, stat.key, dataset, begin, stat.etag, stat.size, made, UNREADABLE)
            yield deep_archive.ask(stores, row, now, RESTORE_DAYS, "Standard")


def _not_yet(subject: str, dataset: str, key: str, ready_at: datetime) -> errors.InDeepArchive:
    return errors.InDeepArchive(
        "read",
        subject,
        f"cold, restore requested, ready about {ready_at:%Y-%m-%d %H:%M}Z",
        f"Ask again then; `tiering objects status --dataset {dataset}` tells how far it is.",
        key=key,
        is_requested=True,
        ready_about=ready_at,
    )


def object_of(stores: Stores, unit: UnitRecord, etag: str, storage_class: StorageClass) -> ObjectRecord:
    """Describe a lake object for tiering.object. A unit's age counts from its end, so that stands for its creation."""
    key = stores.key(unit.location)
    return ObjectRecord(
        stores.objects.bucket,
        key,
        unit.unit.dataset,
        unit.unit.begin,
        etag,
        unit.size_bytes,
        unit.unit.end,
        storage_class,
    )
