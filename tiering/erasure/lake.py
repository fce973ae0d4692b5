"""Erase a person's rows from the lake: rewrite the files, verify and swap them in, and purge the old state.

Row counts and fingerprints are sums, so each new file is verified to equal the old one minus the person's rows. Files
are swapped in batches, with Iceberg and the ledger in one transaction. The old snapshots, manifests (whose column
bounds contain values) and object versions are then deleted. There is no undo window.
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import IO

import pyarrow as pa

from tiering import errors
from tiering.erasure.effects import effects_of
from tiering.erasure.plan import DataSubject, OutstandingPlace, PersonRows, begin_in_key, minus
from tiering.erasure.stores import lake as person_parquet
from tiering.erasure.stores import ledger as erasures
from tiering.erasure.stores.ledger import RunningErasure
from tiering.lifecycle.compliance import compliance_records
from tiering.lifecycle.documents.collections import fingerprint_file
from tiering.lifecycle.lake.lake_file import fetched, lake_key, swap_cold, write_lake_file
from tiering.lifecycle.move_context import require_equal
from tiering.lifecycle.plan.compliance import ErasedObjects
from tiering.lifecycle.read_copies import forget_read_copy
from tiering.model import FINGERPRINT_VERSION, Column, Dataset, Fingerprint, Tier, Unit
from tiering.model.text import plural
from tiering.stores.lake.commit import lock_publisher
from tiering.stores.ledger.objects import forget_objects
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.takeover import delete_unit, reset_for_erasure
from tiering.stores.ledger.trash import set_reclaimed
from tiering.stores.ledger.units import audit, units
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.opening import Stores
from tiering.stores.parquet import file as parquet
from tiering.stores.parquet.description import read_footer
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute

PARALLEL_READS = 8
PARALLEL_REWRITES = 2
UNITS_PER_SWAP = 50
"""Files swapped per transaction. Other publishers wait for that transaction."""

FAR = datetime(9999, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class RewrittenFile:
    """A unit's file before and after the rewrite. `new` is None if it contained only the person's rows."""

    old: UnitRecord
    new: UnitRecord | None
    row_count: int


def object_keys(stores: Stores, dataset: Dataset) -> list[str]:
    """List the keys of a dataset's objects, including those that a delete marker hides."""
    return sorted({v.key for v in stores.objects.versions(f"lake/{dataset.name}/") if not v.is_delete_marker})


@contextmanager
def open_object(stores: Stores, objects: S3Objects, key: str) -> Iterator[IO[bytes]]:
    """Open an object or, if a delete marker hides it, its newest version. Raise NotFound if it has none."""
    with ExitStack() as closing:
        try:
            file: IO[bytes] = closing.enter_context(objects.open(key))
        except errors.NotFound:
            version = next((v for v in objects.versions_of(key) if not v.is_delete_marker), None)
            if version is None:
                raise
            file = closing.enter_context(tempfile.TemporaryFile(dir=stores.scratch_dir))
            objects.fetch(key, file, version.version_id)
        yield file


def find(stores: Stores, dataset: Dataset, person: DataSubject, skipped: Collection[str] = ()) -> list[PersonRows]:
    """Find the objects of a dataset that contain the person's rows, including superseded and unknown ones.

    A damaged superseded object cannot be shown to lack them. It counts as having one such row, and so is deleted.

    Raises:
        CorruptCopy: another object is damaged.
    """
    keys = [key for key in object_keys(stores, dataset) if key not in skipped]
    absent = {stores.key(record.location) for record in _absent(stores, dataset)} if keys else set()
    trashed = {item.location for item in stores.ledger.trash(dataset.name)} if keys else set()

    def count(key: str) -> int:
        location = stores.location(key)
        try:
            with open_object(stores, stores.objects, key) as file:
                found = 0 if key in absent else person_parquet.count_person(file, dataset, person)
            return found or int(location in trashed and _is_damaged(stores.objects, key))
        except errors.NotFound:  # swept meanwhile
            return 0
        except errors.CorruptCopy as exc:
            if location in trashed:
                return 1
            hint = f"Run `tiering scrub --object {location}`, then erase again."
            raise errors.CorruptCopy("search", location, exc.cause, hint) from exc

    with ThreadPoolExecutor(PARALLEL_READS, "erase-find") as pool:
        counts = dict(zip(keys, pool.map(count, keys), strict=True))
    return [
        PersonRows("lake", stores.location(key), dataset.name, {begin_in_key(key): count})
        for key, count in counts.items()
        if count
    ]


def _is_damaged(objects: S3Objects, key: str) -> bool:
    recorded = objects.stat(key).sha256
    return bool(recorded) and objects.digest(key) != recorded


def times_after(
    stores: Stores, dataset: Dataset, places: Sequence[PersonRows], person: DataSubject, until: datetime
) -> Iterator[datetime]:
    """Yield the times of the person's rows in these places that are dated after `until`."""
    for key in (stores.key(item.place) for item in places if item.store == "lake"):
        with suppress(errors.NotFound, errors.CorruptCopy), open_object(stores, stores.objects, key) as file:
            yield from person_parquet.times_after(file, dataset, person, until)


def missing(stores: Stores, datasets: Iterable[Dataset], ignored: Collection[str] = ()) -> list[OutstandingPlace]:
    """List the cold units that cannot be searched because their object is missing, except the keys `ignored`."""
    until = "the object is back; `tiering reconcile` then erases in it"
    return [
        OutstandingPlace("lake", record.location, f"the object of {record.unit.name} is missing", until)
        for dataset in datasets
        for record in _absent(stores, dataset)
        if stores.key(record.location) not in ignored
    ]


def _absent(stores: Stores, dataset: Dataset) -> list[UnitRecord]:
    cold = [record for record in stores.ledger.units(dataset.name, fingerprints=False) if record.tier is Tier.COLD]
    listed = {stores.location(stat.key) for stat in stores.objects.list(f"lake/{dataset.name}/")} if cold else set()
    return [record for record in cold if record.location not in listed]


def lock_in(objects: S3Objects, key: str) -> datetime | None:
    """Return when the last object lock on any version of an object expires, or None if there is none."""
    versions = [v for v in objects.versions_of(key) if not v.is_delete_marker]
    return max(filter(None, (objects.locked_until(v.key, v.version_id) for v in versions)), default=None)


def erase(
    stores: Stores,
    dataset: Dataset,
    places: Sequence[PersonRows],
    person: DataSubject,
    erasure: RunningErasure,
    now: datetime,
    actor: str,
) -> None:
    """Rewrite the objects found without the person's rows, and purge the old objects."""
    live = {record.location: record for record in stores.ledger.units(dataset.name) if record.tier is Tier.COLD}
    wanted = [live[item.place] for item in places if item.place in live]
    for at in range(0, len(wanted), UNITS_PER_SWAP):
        batch = wanted[at : at + UNITS_PER_SWAP]
        with ThreadPoolExecutor(PARALLEL_REWRITES, "erase-rewrite") as pool:
            rewritten = list(pool.map(lambda record: _rewrite(stores, dataset, record, person), batch))
        _swap(stores, dataset, rewritten, erasure, actor)
    purge(stores, dataset, places, erasure, actor)


def _rewrite(stores: Stores, dataset: Dataset, record: UnitRecord, person: DataSubject) -> RewrittenFile:
    with fetched(stores, record) as old:
        columns = person_parquet.columns_of(old)

        def rows(*, keep: bool) -> Iterator[pa.RecordBatch]:
            old.seek(0)
            batches = parquet.read_parquet_batches(old, columns)
            return person_parquet.split(batches, dataset, person, keep=keep)

        compared = _fingerprint_columns(record, columns)

        def hash_old(version: int) -> Fingerprint:
            old.seek(0)
            return fingerprint_file(dataset, parquet.read_parquet_batches(old, columns), compared, version)

        whole = record.fingerprint
        if whole is not None and whole.version != FINGERPRINT_VERSION:  # the new file gets the current version
            require_equal(str(record.unit), whole, hash_old(whole.version))
            whole = None
        whole = whole or hash_old(FINGERPRINT_VERSION)
        removed = fingerprint_file(dataset, rows(keep=False), compared)
        expected = minus(whole, removed)
        if expected.row_count == 0:
            return RewrittenFile(record, None, removed.row_count)
        old.seek(0)
        about = read_footer(old)[0]
        with write_lake_file(stores, dataset, rows(keep=True), columns, about.footer if about else None) as new:
            key = lake_key(record.unit, dataset.unit, new.receipt.sha256)
            made = replace(new.upload(record.unit, key), fingerprint=expected)
    with fetched(stores, made) as file:
        require_equal(
            str(record.unit), expected, fingerprint_file(dataset, parquet.read_parquet_batches(file, columns), compared)
        )
    return RewrittenFile(record, made, removed.row_count)


def _fingerprint_columns(record: UnitRecord, columns: tuple[Column, ...]) -> tuple[Column, ...]:
    """Choose the columns to compare: those in the ledger's fingerprint, or all if there is none."""
    if record.fingerprint is None:
        return columns
    names = {column.name for column in record.fingerprint.columns}
    return tuple(column for column in columns if column.name in names)


def _swap(
    stores: Stores, dataset: Dataset, rewritten: Sequence[RewrittenFile], erasure: RunningErasure, actor: str
) -> None:
    """Publish the new files and retire the old ones in one transaction. Units that changed meanwhile are skipped."""
    with stores.warm.transaction("erase", dataset.name, lock_timeout_ms=10 * LOCK_TIMEOUT_MS) as connection:
        lock_publisher(connection, dataset.name)
        current = {record.unit.begin: record for record in units(connection, dataset.name)}
        swapped = [r for r in rewritten if current.get(r.old.unit.begin) == r.old]
        for item in swapped:
            erasures.require_no_hold(connection, item.old.unit)
            reset_for_erasure(connection, dataset.name, item.old.unit.begin)
            forget_read_copy(stores, connection, dataset, item.old.unit.begin)
        if not swapped:
            return
        new_records = [item.new for item in swapped if item.new]
        swap_cold(stores, connection, dataset, [item.old for item in swapped], new_records)
        for item in swapped:
            if not item.new:
                # Remove an empty unit, so that later rows are ordinary hot rows and move as usual.
                delete_unit(connection, item.old.unit)
            details = {"before": item.old.sha256, "after": item.new.sha256 if item.new else "",
                       "rows_before": item.old.row_count, "rows_after": item.new.row_count if item.new else 0,
                       "new": item.new.location if item.new else ""}  # fmt: skip
            erasures.record_done(connection, erasure, item.old.location, details, "FOUND")
        details = {"erasure": erasure.erasure_id, "files": len(swapped), "rows": sum(r.row_count for r in swapped)}
        audit(connection, actor, "erase-rewrite", dataset.name, None, details)
    for item in swapped:
        if not item.new:
            with suppress(errors.CommitConflict):  # the old files must still be purged; the guard only stays stricter
                effects_of(dataset).forget_emptied(stores, dataset, item.old.unit)


def purge(stores: Stores, dataset: Dataset, places: Sequence[PersonRows], erasure: RunningErasure, actor: str) -> None:
    """Delete what still refers to the person: all versions of the old files, snapshots and unreferenced manifests.

    Idempotent, and useful even without `places`, because a killed run may have left manifests behind. It holds the
    publish lock, under which manifests are written, so an unreferenced manifest cannot become referenced.
    """
    with stores.warm.transaction("erase", dataset.name, lock_timeout_ms=10 * LOCK_TIMEOUT_MS) as connection:
        lock_publisher(connection, dataset.name)
        begins = {begin for item in places for begin in item.counts if begin is not None}
        for begin in sorted(begins):
            erasures.require_no_hold(connection, Unit(dataset.name, begin, begin))
            reset_for_erasure(connection, dataset.name, begin)
        execute(connection, "LOCK TABLE tiering.hold IN SHARE MODE")
        referenced = _expire_snapshots(stores, dataset)
        current = {record.unit.begin: record for record in units(connection, dataset.name, fingerprints=False)}
        referenced |= {record.location for record in current.values()}
        old = [item.place for item in places if item.place not in referenced]
        manifests = _unreferenced_manifests(stores, dataset, referenced)
        successors = {stores.key(item.place): _successor(stores, item, current) for item in places if item.place in old}
        successors |= {key: None for key, _ in manifests if stores.location(key) not in referenced}
        if successors:  # before the deletion, so that no mirror copies them back
            compliance_records.add(
                stores, [ErasedObjects(erasure.request.subject_hash, successors)], requires_lake=True
            )
        stores.objects.delete([stores.key(place) for place in old])
        stores.objects.delete_versions(manifests)
        for place in old:
            set_reclaimed(connection, "lake", place, is_gone=True)
            forget_objects(connection, stores.lake_bucket, [stores.key(place)])
            erasures.record_done(connection, erasure, place, {})
        audit(connection, actor, "erase-purge", dataset.name, None, {"erasure": erasure.erasure_id, "files": len(old)})


def purge_manifests(
    stores: Stores, dataset: Dataset, erased_keys: Collection[str], actor: str, *, went_back: bool, dry_run: bool
) -> list[str]:
    """Delete the unreferenced manifests, if a restore has brought back one that an erasure had deleted.

    Also if the stores `went_back` to before an erasure: their repair withdraws erased objects from the table once more,
    and the manifest that records this repeats their column bounds.
    """
    listed = stores.objects.versions(stores.lake.metadata_prefix(dataset.name))
    back = {version.key for version in listed if version.key in erased_keys}
    if dry_run:
        return [f"{dataset.name} has {plural(len(back), 'erased manifest')} again."] if back else []
    if not back and not (went_back and any(key.startswith(f"lake/{dataset.name}/") for key in erased_keys)):
        return []
    with stores.warm.transaction("erase", dataset.name, lock_timeout_ms=10 * LOCK_TIMEOUT_MS) as connection:
        lock_publisher(connection, dataset.name)
        manifests = _unreferenced_manifests(stores, dataset, _expire_snapshots(stores, dataset))
        stores.objects.delete_versions(manifests)
        count = len(back & {key for key, _ in manifests})
        audit(connection, actor, "erase-purge", dataset.name, None, {"manifests": count})
    return [f"Deleted {plural(count, 'erased manifest')} of {dataset.name} again."] if count else []


def _expire_snapshots(stores: Stores, dataset: Dataset) -> set[str]:
    """Keep only a new snapshot of a dataset's table, and return the objects that the table still refers to."""
    if not stores.lake.exists(dataset.name):
        return set()
    # Manifests retain the column bounds of removed files. An empty commit leaves them unreferenced.
    stores.lake.publish(stores.lake.stage(dataset.name))
    stores.lake.expire_snapshots(dataset.name, older_than=FAR)
    return set(stores.lake.snapshot_files(dataset.name))


def _successor(stores: Stores, place: PersonRows, current: Mapping[datetime, UnitRecord]) -> str | None:
    key = stores.key(place.place)
    begin = begin_in_key(key)
    if begin is None:
        return None
    if begin not in current:  # emptied, unless it has other rows too: the superseded object of a unit that is hot again
        with suppress(errors.NotFound, errors.CorruptCopy), open_object(stores, stores.objects, key) as file:
            return "" if read_footer(file)[1] == sum(place.counts.values()) else None
        return None
    return stores.key(current[begin].location) if current[begin].tier is Tier.COLD else None


def _unreferenced_manifests(stores: Stores, dataset: Dataset, referenced: set[str]) -> list[tuple[str, str]]:
    return [
        (version.key, version.version_id)
        for version in stores.objects.versions(stores.lake.metadata_prefix(dataset.name))
        if version.key.endswith(".avro") and (stores.location(version.key) not in referenced or not version.is_latest)
    ]
