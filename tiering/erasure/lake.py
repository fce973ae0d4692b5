"""Erase a person's rows from the Parquet files on S3, by rewriting the files and deleting the old versions.

Each new file is verified: its row count and checksum must equal those of the old file minus the erased rows. Files are
replaced in batches, and one transaction updates both the Iceberg table and Tiering's metadata. The old S3 object
versions, Iceberg snapshots and manifests are then deleted, since manifests contain column values too. An erasure cannot
be undone.
"""

from __future__ import annotations

import io
import tempfile
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import IO

from tiering import errors
from tiering.erasure.holds import require_no_hold
from tiering.erasure.locator import RowLocator
from tiering.erasure.plan import DataSubject, OutstandingPlace, PersonRows, RunningErasures, parse_unit_begin
from tiering.erasure.stores import lake as erasure_lake
from tiering.erasure.stores.lake import SubjectMatcher
from tiering.lifecycle import kind_of
from tiering.lifecycle.compliance import add_compliance_records
from tiering.lifecycle.integrity import open_checked, report_damage
from tiering.lifecycle.lake import (
    FileRewrite,
    follow_lake,
    lake_key,
    open_lake_file,
    swap_cold,
    verify_new_file,
    write_lake_file,
)
from tiering.lifecycle.plan import ErasedObjects, FindingCode
from tiering.model import Dataset, Tier
from tiering.model.subjects import SubjectColumn
from tiering.model.text import plural
from tiering.model.versions import ERASURE
from tiering.stores.lake.commit import lock_publisher
from tiering.stores.ledger import erasures as erasure_ledger
from tiering.stores.ledger.object_checks import LiveObject
from tiering.stores.ledger.objects import forget_objects
from tiering.stores.ledger.records import TrashStore, UnitRecord
from tiering.stores.ledger.takeover import delete_unit, reset_for_erasure
from tiering.stores.ledger.trash import set_reclaimed
from tiering.stores.ledger.units import append_audit, read_units
from tiering.stores.opening import Stores
from tiering.stores.parquet.description import read_footer
from tiering.stores.ports import Bucket
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.progress import Progress

PARALLEL_READS = 8
PARALLEL_REWRITES = 2
PARALLEL_ROWS_MAX = 1_000_000
"""Parquet files with more rows than this are rewritten one at a time, because sorting them needs much memory."""
UNITS_PER_SWAP = 50
"""The most Parquet files that one transaction replaces. Other writers of the Iceberg table must wait for it."""

UNREADABLE = (errors.NotFound, errors.CorruptCopy, errors.InDeepArchive)
"""Errors that may be ignored when looking up IDs in a Parquet file, because the main search reports them later."""

FAR_FUTURE = datetime(9999, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class RewrittenFile:
    """The records of a Parquet file before and after people were erased from it. `new` is None if no rows remain."""

    old: UnitRecord
    new: UnitRecord | None


def object_keys(stores: Stores, dataset: Dataset) -> list[str]:
    """List the S3 keys of a dataset's data files, including deleted files of which an old version still exists."""
    return sorted({v.key for v in stores.objects.versions(f"lake/{dataset.name}/") if not v.is_delete_marker})


@contextmanager
def open_object(stores: Stores, objects: Bucket, key: str) -> Iterator[IO[bytes]]:
    """Open an S3 object for reading. If the object was deleted, open its newest remaining version.

    Raises:
        NotFound: No version of the object exists.
    """
    with ExitStack() as stack:
        try:
            with objects.open(key) as unchecked:  # a directory's `stat` would read the whole file
                lake_object = LiveObject(
                    key.split("/")[1], None, objects.location(key), unchecked.seek(0, io.SEEK_END), ""
                )
            file = stack.enter_context(open_checked(stores, lake_object, objects))
        except errors.NotFound:
            version = next((v for v in objects.versions_of(key) if not v.is_delete_marker), None)
            if version is None:
                raise
            file = stack.enter_context(tempfile.TemporaryFile(dir=stores.scratch_dir))
            objects.fetch(key, file, version.version_id)
        yield file


def find_person_rows(
    stores: Stores, column: SubjectColumn, locator: RowLocator, skipped_keys: Collection[str] = ()
) -> list[PersonRows]:
    """Find the Parquet files of a dataset that contain the people's rows.

    The search includes replaced files and files that Tiering has no record of. A replaced file that is damaged could
    contain anybody's rows, so it is reported as having one row of each person, which causes its deletion.

    Raises:
        CorruptCopy: A file other than a replaced file is damaged.
    """
    dataset = column.dataset
    keys = [key for key in object_keys(stores, dataset) if key not in skipped_keys]
    missing_keys = {stores.key(record.location) for record in _units_without_object(stores, dataset)} if keys else set()
    trash_locations = {item.location for item in stores.ledger.trash(dataset.name)} if keys else set()

    matcher = SubjectMatcher(column, locator.people)

    def count_rows(key: str) -> Counter[DataSubject]:
        location = stores.location(key)
        if key in missing_keys:
            return Counter()
        if (key, column.name) in locator.lake_counts:
            return locator.lake_counts[key, column.name]

        try:
            with open_object(stores, stores.objects, key) as file:
                counts = matcher.count_rows(file)
            if not counts and location in trash_locations and _is_damaged(stores.objects, key):
                return Counter(locator.people)
            # Refuse a damaged live object now. Its rewrite would fail too, but only after the erasure has changed the
            # superseded copy from which the object could be repaired.
            if counts and location not in trash_locations and _is_damaged(stores.objects, key):
                report_damage(stores, location, FindingCode.WRONG_HASH)
                raise errors.CorruptCopy(
                    "search", location, "the Parquet file on S3 is damaged: its content differs from what was written"
                )
            locator.lake_counts[key, column.name] = counts
            return counts
        except errors.NotFound:  # swept meanwhile
            return Counter()
        except errors.CorruptCopy as exc:
            if location in trash_locations:
                return Counter(locator.people)
            hint = f"To repair the file, run `tiering scrub --object {location}`. Then run the erasure again."
            raise errors.CorruptCopy("search", location, exc.cause, hint) from exc

    places = []
    progress = Progress("find rows in the lake of", dataset.name, len(keys), "object")
    with ThreadPoolExecutor(PARALLEL_READS, "erase-find") as pool:
        for key, counts in zip(keys, pool.map(count_rows, keys), strict=True):
            progress.advance(1)
            for person, count in counts.items():
                unit_counts = {parse_unit_begin(key): count}
                places.append(PersonRows("lake", stores.location(key), dataset.name, unit_counts, person, column.name))
    return places


def _is_damaged(objects: Bucket, key: str) -> bool:
    with suppress(errors.NotFound):  # a delete marker hides it
        sha256 = objects.stat(key).sha256
        return bool(sha256) and objects.digest(key) != sha256
    return False


def times_after(
    stores: Stores, column: SubjectColumn, places: Sequence[PersonRows], locator: RowLocator, until: datetime
) -> Iterator[tuple[DataSubject, datetime]]:
    """Yield (person, timestamp) for the people's rows in the given Parquet files that are dated after `until`."""
    matcher = SubjectMatcher(column, locator.people)
    for key in {stores.key(item.place) for item in places if item.store == TrashStore.LAKE}:
        with suppress(errors.NotFound, errors.CorruptCopy), open_object(stores, stores.objects, key) as file:
            yield from matcher.times_after(file, until)


def list_missing_objects(
    stores: Stores, datasets: Iterable[Dataset], ignored_keys: Collection[str] = ()
) -> list[OutstandingPlace]:
    """List the Parquet files that an erasure cannot search because they are missing from S3, except `ignored_keys`."""
    until = "the object is back; `tiering reconcile` then erases in it"
    return [
        OutstandingPlace("lake", record.location, f"the object of {record.unit.name} is missing", until)
        for dataset in datasets
        for record in _units_without_object(stores, dataset)
        if stores.key(record.location) not in ignored_keys
    ]


def _units_without_object(stores: Stores, dataset: Dataset) -> list[UnitRecord]:
    cold = [record for record in stores.ledger.units(dataset.name, fingerprints=False) if record.tier is Tier.COLD]
    listing = {stores.location(stat.key) for stat in stores.objects.list(f"lake/{dataset.name}/")} if cold else set()
    return [record for record in cold if record.location not in listing]


def object_lock_end(objects: Bucket, key: str) -> datetime | None:
    """Return when the last object lock on any version of an object expires, or None if there is none."""
    versions = [v for v in objects.versions_of(key) if not v.is_delete_marker]
    return max(filter(None, (objects.locked_until(v.key, v.version_id) for v in versions)), default=None)


def erase_from_lake(
    stores: Stores,
    column: SubjectColumn,
    places: Sequence[PersonRows],
    erasures: RunningErasures,
    actor: str,
) -> None:
    """Rewrite the given Parquet files without the people's rows, and permanently delete the old files."""
    dataset = column.dataset
    cold_records = {record.location: record for record in stores.ledger.units(dataset.name) if record.tier is Tier.COLD}
    by_location = _group_by_location(places)
    records = [cold_records[location] for location in by_location if location in cold_records]
    matcher = SubjectMatcher(column, list(erasures))
    for start in range(0, len(records), UNITS_PER_SWAP):
        batch = records[start : start + UNITS_PER_SWAP]
        has_large_file = any(record.row_count > PARALLEL_ROWS_MAX for record in batch)
        with ThreadPoolExecutor(1 if has_large_file else PARALLEL_REWRITES, "erase-rewrite") as pool:
            rewrites = list(pool.map(lambda record: _rewrite_file(stores, dataset, record, matcher), batch))
        _swap_files(stores, dataset, rewrites, by_location, erasures, actor)
    purge_old_objects(stores, dataset, places, erasures, actor)


def _group_by_location(places: Sequence[PersonRows]) -> dict[str, list[PersonRows]]:
    by_location = defaultdict(list)
    for item in places:
        by_location[item.place].append(item)
    return by_location


def _rewrite_file(stores: Stores, dataset: Dataset, record: UnitRecord, matcher: SubjectMatcher) -> RewrittenFile:
    with open_lake_file(stores, record) as old_file:
        # The new file keeps the old one's column names, which the Iceberg table is known to accept.
        columns = erasure_lake.columns_of(old_file)
        present_names = {c.name: matcher.column.lake_names.get(c.field_id, c.name) for c in columns}
        dataset = _with_file_names(dataset, present_names)
        description = read_footer(old_file)[0]
        rewrite = FileRewrite(stores, dataset, record, old_file, columns)
        other_rows = rewrite.without_rows(lambda batch, _: matcher.mask(batch, present_names))
        rows = rewrite.unless_empty(other_rows)
        if rows is None:
            return RewrittenFile(record, None)
        footer = description.footer if description else None
        with write_lake_file(stores, dataset, rows, columns, footer, record.row_count) as new_file:
            new_record = new_file.upload(record.unit, lake_key(record.unit, dataset.unit, new_file.receipt.sha256))
    fingerprint = verify_new_file(stores, dataset, new_record, columns, rewrite.expected)
    return RewrittenFile(record, replace(new_record, fingerprint=fingerprint))


def _with_file_names(dataset: Dataset, present_names: Mapping[str, str]) -> Dataset:
    """Return a copy of the dataset's settings that uses the column names of an older Parquet file.

    `present_names` maps the file's column names to the current names.
    """
    file_names = {present: name for name, present in present_names.items()}

    def rename(names: Sequence[str]) -> tuple[str, ...]:
        return tuple(file_names.get(name, name) for name in names)

    return replace(
        dataset,
        time_column=file_names.get(dataset.time_column, dataset.time_column),
        key=rename(dataset.key),
        table_key=rename(dataset.table_key),
        sort=rename(dataset.sort),
        fingerprint=rename(dataset.fingerprint),
    )


def _swap_files(
    stores: Stores,
    dataset: Dataset,
    rewrites: Sequence[RewrittenFile],
    places: Mapping[str, Sequence[PersonRows]],
    erasures: RunningErasures,
    actor: str,
) -> None:
    """Replace the old Parquet files with the rewritten files, in Iceberg and in Tiering's metadata, atomically.

    A file is skipped if another process has changed its time range since the rewrite.
    """
    with stores.warm.transaction("erase", dataset.name, lock_timeout_ms=10 * LOCK_TIMEOUT_MS) as connection:
        lock_publisher(connection, dataset.name)

        # The files were rewritten without the lock. A unit that has changed since is found again in the next round.
        records = {record.unit.begin: record for record in read_units(connection, dataset.name)}
        swaps = [r for r in rewrites if records.get(r.old.unit.begin) == r.old]
        require_no_hold(stores, connection, dataset, [item.old.unit.begin for item in swaps])
        for item in swaps:
            reset_for_erasure(connection, dataset.name, item.old.unit.begin)
            kind_of(dataset).read_copies.forget(stores, connection, dataset, item.old.unit.begin)
        if not swaps:
            return

        new_records = [item.new for item in swaps if item.new]
        swap_cold(stores, connection, dataset, [item.old for item in swaps], new_records, ERASURE)
        row_counts = defaultdict(list)
        for item in swaps:
            if not item.new:
                # Remove an empty unit, so that later rows are ordinary hot rows and move as usual.
                delete_unit(connection, item.old.unit, ERASURE)
            details = {"before": item.old.sha256, "after": item.new.sha256 if item.new else "",
                       "rows_before": item.old.row_count, "rows_after": item.new.row_count if item.new else 0,
                       "new": item.new.location if item.new else ""}  # fmt: skip

            # The place stays FOUND until its old object is purged, so that a rerun after a crash completes the purge.
            for place in places[item.old.location]:
                erasure_ledger.record_outcome(
                    connection, erasures[place.person].erasure_id, place.place, details, "FOUND"
                )
                row_counts[place.person].append(place.row_count)
        for person, counts in row_counts.items():
            details = {"erasure": erasures[person].erasure_id, "files": len(counts), "rows": sum(counts)}
            append_audit(connection, actor, "erase-rewrite", dataset.name, None, details)
    for item in swaps:
        if not item.new:
            # A conflict must not prevent the purge of the old files. It only leaves the write guard stricter.
            with suppress(errors.CommitConflict):
                kind_of(dataset).forget_emptied_unit(stores, dataset, item.old.unit)


def purge_old_objects(
    stores: Stores, dataset: Dataset, places: Sequence[PersonRows], erasures: RunningErasures, actor: str
) -> None:
    """Permanently delete the replaced Parquet files, old Iceberg snapshots and unused manifests after an erasure.

    The function is idempotent. It is useful even if `places` is empty, because a killed run may have left manifests
    behind. It holds the lock that writers of manifests need, so an unused manifest cannot come into use meanwhile.
    """
    with stores.warm.transaction("erase", dataset.name, lock_timeout_ms=10 * LOCK_TIMEOUT_MS) as connection:
        lock_publisher(connection, dataset.name)
        begins = {begin for item in places for begin in item.counts if begin is not None}
        require_no_hold(stores, connection, dataset, begins)
        for begin in sorted(begins):
            reset_for_erasure(connection, dataset.name, begin)

        # Objects that Iceberg or the ledger still names stay, such as those of the units that the swap skipped.
        referenced = _expire_snapshots(stores, dataset)
        records = {record.unit.begin: record for record in read_units(connection, dataset.name, fingerprints=False)}
        referenced |= {record.location for record in records.values()}
        old_places = [item for item in places if item.place not in referenced]
        old_locations = _group_by_location(old_places)
        manifests = _unreferenced_manifests(stores, dataset, referenced)
        successors = {
            stores.key(location): _successor_key(stores, items, records) for location, items in old_locations.items()
        }
        successors |= {key: None for key, _ in manifests if stores.location(key) not in referenced}

        # Record the keys before deleting the objects, so that no mirror copies them back.
        if successors:
            # The record applies to the objects whichever person it names, so any request will do.
            request = next(iter(erasures.values())).request
            add_compliance_records(stores, [ErasedObjects(request.subject_hash, successors)], requires_lake=True)

        stores.objects.delete([stores.key(place) for place in old_locations])
        stores.objects.delete_versions(manifests)
        for place in old_locations:
            set_reclaimed(connection, TrashStore.LAKE, place, is_gone=True)
            forget_objects(connection, stores.lake_bucket, [stores.key(place)])
        for item in old_places:
            erasure_ledger.record_outcome(connection, erasures[item.person].erasure_id, item.place, {})
        file_counts = Counter(item.person for item in old_places)
        for person, erasure in erasures.items():
            details = {"erasure": erasure.erasure_id, "files": file_counts[person]}
            append_audit(connection, actor, "erase-purge", dataset.name, None, details)


def purge_manifests(
    stores: Stores, dataset: Dataset, erased_keys: Collection[str], actor: str, *, went_back: bool, dry_run: bool
) -> list[str]:
    """Delete a dataset's unused Iceberg manifests if a restore brought back a manifest that an erasure had deleted.

    Set `went_back` if the data was restored to a time before an erasure. The manifests are then deleted too, because
    removing the erased files again writes a manifest that repeats their minimum and maximum column values.
    """
    listing = stores.objects.versions(stores.lake.metadata_prefix(dataset.name))
    restored_keys = {version.key for version in listing if version.key in erased_keys}
    if dry_run:
        return [f"{dataset.name} has {plural(len(restored_keys), 'erased manifest')} again."] if restored_keys else []
    if not restored_keys and not (went_back and any(key.startswith(f"lake/{dataset.name}/") for key in erased_keys)):
        return []
    with stores.warm.transaction("erase", dataset.name, lock_timeout_ms=10 * LOCK_TIMEOUT_MS) as connection:
        lock_publisher(connection, dataset.name)
        manifests = _unreferenced_manifests(stores, dataset, _expire_snapshots(stores, dataset))
        stores.objects.delete_versions(manifests)
        count = len(restored_keys & {key for key, _ in manifests})
        append_audit(connection, actor, "erase-purge", dataset.name, None, {"manifests": count})
    return [f"Deleted {plural(count, 'erased manifest')} of {dataset.name} again."] if count else []


def _expire_snapshots(stores: Stores, dataset: Dataset) -> set[str]:
    """Replace all snapshots of a dataset's Iceberg table with one new snapshot, and return the files that it uses."""
    if not stores.lake.exists(dataset.name):
        return set()
    # Manifests retain the column bounds of removed files. An empty commit leaves them unreferenced.
    stores.lake.publish(stores.lake.stage(dataset.name))
    stores.lake.expire_snapshots(dataset.name, older_than=FAR_FUTURE)
    follow_lake(stores, [dataset.name])  # before the files go that a registered catalog still points to
    return set(stores.lake.snapshot_files(dataset.name))


def _successor_key(stores: Stores, places: Sequence[PersonRows], records: Mapping[datetime, UnitRecord]) -> str | None:
    key = stores.key(places[0].place)
    begin = parse_unit_begin(key)
    if begin is None:
        return None

    # The erasure has emptied the unit (""), unless the object has other rows too. It is then the superseded object of a
    # unit that is hot again, and has no successor (None).
    if begin not in records:
        with suppress(errors.NotFound, errors.CorruptCopy), open_object(stores, stores.objects, key) as file:
            return "" if read_footer(file)[1] == sum(item.row_count for item in places) else None
        return None
    return stores.key(records[begin].location) if records[begin].tier is Tier.COLD else None


def _unreferenced_manifests(stores: Stores, dataset: Dataset, referenced: set[str]) -> list[tuple[str, str]]:
    return [
        (version.key, version.version_id)
        for version in stores.objects.versions(stores.lake.metadata_prefix(dataset.name))
        if version.key.endswith(".avro") and (stores.location(version.key) not in referenced or not version.is_latest)
    ]
