"""`tiering fsck`: check that Tiering's metadata matches the databases, Iceberg and S3, and verify the audit trail.

The check only reads. It reports a problem only if a second pass confirms it, so that a move in progress is not mistaken
for damage. If something cannot be read, that is reported as a problem and the check continues.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial

from tiering import errors
from tiering.lifecycle.compliance.audit import check_chain
from tiering.lifecycle.definitions.check import find_orphaned_datasets, find_refusal
from tiering.lifecycle.documents.trash import database_of
from tiering.lifecycle.documents.unknown import find_emptied_units, find_unknown_documents
from tiering.lifecycle.fsck_deep import check_warm_contents, start_cold_checks
from tiering.lifecycle.held_ranges import read_holds
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.integrity.damage import check_object, compare_listing, report_damage
from tiering.lifecycle.key_upkeep import check_keys
from tiering.lifecycle.lake.readable import is_deep_archived
from tiering.lifecycle.plan.fsck import FindingCode, FsckFinding, confirmed_findings
from tiering.lifecycle.plan.grid import find_overlaps
from tiering.lifecycle.plan.marks import ledger_may_be_restored
from tiering.lifecycle.plan.undo import has_deleted_rows, has_updated_rows
from tiering.lifecycle.schema.columns import read_layout
from tiering.lifecycle.schema.dropped_tables import is_dropped
from tiering.lifecycle.sweep.leftovers import unused_stage_tables
from tiering.lifecycle.sweep.restore_window import find_needed_by_backups, restorable_until
from tiering.lifecycle.tables.lost_units import find_lost_units
from tiering.model import Dataset, Form, State, Tier
from tiering.model.text import format_time, plural
from tiering.policy.spans import subtract_span
from tiering.stores.ledger.compacted import CompactedFile, list_compacted
from tiering.stores.ledger.object_checks import LiveObject, list_damaged
from tiering.stores.ledger.read_copies import list_copies
from tiering.stores.ledger.records import OPEN_STATES, TrashRecord, TrashStore, UnitRecord
from tiering.stores.ledger.survey import list_stale_moves
from tiering.stores.opening import Stores
from tiering.stores.ports import ObjectStat
from tiering.stores.postgres import partitions

STALE_AFTER = timedelta(days=1)
"""The time without progress after which a move is reported as stuck, because any schedule would have resumed it."""

_LEDGER = "ledger"
_LAKE = "lake"
_TABLES = "PostgreSQL"
_DOCUMENTS = "MongoDB"

Progress = Callable[[str, int, int], None]
"""A callback that receives the dataset's name, the number of time ranges checked so far, and their total number."""


@dataclass(frozen=True, slots=True)
class FsckResult:
    """The result of the consistency check `tiering fsck`.

    Attributes:
        findings: The problems and informational notes, in order.
        units, objects: The numbers of time ranges and S3 objects that were checked.
        rows: The number of rows that were counted or read. Only `--deep` does this.
        not_checked: Descriptions of what the check did not cover.
    """

    findings: tuple[FsckFinding, ...]
    units: int
    objects: int
    rows: int
    not_checked: tuple[str, ...] = ()

    @property
    def is_clean(self) -> bool:
        """Whether the consistency check found no problems, apart from informational notes."""
        return all(finding.is_note for finding in self.findings)

    @property
    def is_complete(self) -> bool:
        """Whether the consistency check could read every database and file that it tried to."""
        return all(finding.code is not FindingCode.UNREADABLE for finding in self.findings)


def run_fsck(
    stores: Stores,
    now: datetime,
    *,
    deep: bool = False,
    skips_mongo: bool = False,
    progress: Progress = lambda *_: None,
) -> FsckResult:
    """Check that Tiering's metadata matches the stored data of all datasets.

    With `deep`, also count the rows in the warm tier and read every Parquet file completely. Warm rows are only
    counted, because no checksum is stored for them. With `skips_mongo`, MongoDB is not contacted.

    Raises:
        TieringError: The metadata database cannot be read, so there is nothing to compare with.
    """
    datasets = [d for d in stores.policies.datasets if d.is_tiered and d.has_rows]
    divergences = () if stores.is_reconciling else marks.find_divergences(stores)
    all_findings = [FsckFinding(FindingCode.DIVERGED, divergence.store, divergence.text) for divergence in divergences]
    units = 0
    objects = 0
    rows = 0
    reader = _FsckReader([_DOCUMENTS] if skips_mongo else [])
    all_findings += [
        FsckFinding(FindingCode.UNKNOWN_DATASET, name, text) for name, text in find_orphaned_datasets(stores)
    ]

    for dataset in datasets:
        store = _TABLES if dataset.form is Form.TABLE else _DOCUMENTS
        edits = reader.check(store, dataset.name, partial(_find_policy_edit, stores, dataset))
        # The other checks would interpret the stored data by the wrong definition.
        if any(finding.code is FindingCode.EDITED_DEFINITION for finding in edits):
            all_findings += edits
            continue
        if dataset.form is Form.DOCUMENTS and not stores.hot_documents.is_configured:
            reader.omissions.append(f"the collections of {dataset.name}, because MongoDB is not configured")
        check = _DatasetCheck(stores, dataset, now, reader, bool(divergences))
        findings, (unit_count, object_count) = check.run()
        if findings:
            findings = confirmed_findings(findings, check.run()[0])
        all_findings += findings
        units += unit_count
        objects += object_count
        if deep:
            damaged = {finding.subject for finding in findings}
            contents, rows_read = _check_contents(stores, dataset, damaged, reader, progress)
            all_findings += contents
            rows += rows_read
        # The keys can be compared only with rows that are known to be intact.
        if not divergences and not reader.unreachable and not any(not finding.is_note for finding in all_findings):
            all_findings += reader.check(_TABLES, dataset.name, partial(check_keys, stores, dataset, deep=deep))

    all_findings += reader.check(_TABLES, "stage tables", lambda: _find_stage_leftovers(stores))
    went_back = ledger_may_be_restored(divergences)
    all_findings += reader.check(_LAKE, "audit trail", lambda: check_chain(stores, went_back=went_back))
    not_checked = (*reader.omissions, *_list_omissions(stores, deep=deep))
    return FsckResult((*all_findings, *reader.unreachable.values()), units, objects, rows, not_checked)


def _list_omissions(stores: Stores, *, deep: bool) -> Iterator[str]:
    yield "hot rows, and the values of warm rows" if deep else "the contents of tables and objects (use --deep)"
    if names := [dataset.name for dataset in stores.policies.datasets if not dataset.has_rows]:
        yield f"the files of {', '.join(names)}"


def _find_policy_edit(stores: Stores, dataset: Dataset) -> Iterator[FsckFinding]:
    if refusal := find_refusal(stores, dataset):
        yield FsckFinding(FindingCode.EDITED_DEFINITION, dataset.name, refusal.cause)


class _FsckReader:
    """Runs the individual checks of `tiering fsck`, and reports their exceptions as findings instead of raising
    them.
    """

    def __init__(self, skipped_stores: list[str]) -> None:
        self.unreachable: dict[str, FsckFinding] = {}
        self.omissions: list[str] = []
        self._skipped_stores = skipped_stores

    def reads(self, store: str) -> bool:
        """Return whether `store` should still be checked: it is neither skipped nor known to be unreachable."""
        return store not in self.unreachable and store not in self._skipped_stores

    def check(self, store: str, subject: str, part: Callable[[], Iterable[FsckFinding]]) -> list[FsckFinding]:
        """Run one consistency check that reads the database or bucket `store`, and return its findings, including any
        errors.

        An unreachable database or bucket is reported once, and skipped from then on.
        """
        findings: list[FsckFinding] = []
        try:
            findings.extend(part() if self.reads(store) else ())
        except (errors.StoreUnavailable, errors.SettingsError) as exc:
            self.unreachable[store] = FsckFinding(
                FindingCode.UNREADABLE, store, f"{exc.operation} {exc.subject}: {exc.cause}"
            )
        except errors.TieringError as exc:
            findings.append(FsckFinding(FindingCode.UNREADABLE, subject, f"{exc.operation} {exc.subject}: {exc.cause}"))
        return findings


@dataclass(frozen=True, slots=True)
class _DatasetCheck:
    """Compares Tiering's metadata for one dataset with the actual tables, collections and Parquet files."""

    stores: Stores
    dataset: Dataset
    now: datetime
    reader: _FsckReader
    is_diverged: bool

    def run(self) -> tuple[list[FsckFinding], tuple[int, int]]:
        """Check the dataset once. Return the findings, and the numbers of time ranges and S3 objects that were
        checked.
        """
        stores = self.stores
        name = self.dataset.name
        records = stores.ledger.units(name)
        trash = stores.ledger.trash(name)
        listing: dict[str, ObjectStat] = {}

        def check_bucket() -> Iterator[FsckFinding]:
            listing.update({stores.location(o.key): o for o in stores.objects.list(f"lake/{name}/")})
            yield from self._check_objects(records, listing)
            yield from self._check_trash([item for item in trash if item.store == TrashStore.LAKE], listing)

        parts = [(_LAKE, check_bucket), (_LAKE, lambda: self._check_lake(records)), (_LEDGER, self._check_moves)]
        if self.dataset.form is Form.TABLE:
            parts += [(_TABLES, lambda: self._check_tables(records)), (_TABLES, self._check_columns)]
        elif stores.hot_documents.is_configured:
            parts += [(_DOCUMENTS, lambda: find_unknown_documents(stores, self.dataset))]
            parts += [(_DOCUMENTS, lambda: find_emptied_units(stores, self.dataset, records))]
        other_trash = [item for item in trash if item.store != TrashStore.LAKE]
        parts += [(_warm_store(self.dataset), lambda: self._check_trash(other_trash, listing))]
        findings = [finding for store, part in parts for finding in self.reader.check(store, name, part)]
        return findings, (len(records), len(listing))

    def _check_tables(self, records: list[UnitRecord]) -> Iterator[FsckFinding]:
        stores = self.stores
        name = self.dataset.name
        warm = {record.location: record for record in records if record.tier is Tier.WARM}
        with stores.warm.transaction("check", name, read_only=True) as connection:
            parents = (partitions.warm_parent(name), partitions.compressed_parent(name))
            attached_tables = {child for parent in parents for child in partitions.child_tables(connection, parent)}
            copies = {copy.location: copy for copy in list_copies(connection, name)}
        for location in sorted(attached_tables):
            if location not in warm and location not in copies:
                text = "this partition is attached to the warm table, but Tiering has no record of it"
                yield FsckFinding(FindingCode.UNKNOWN_PARTITION, location, text)
        cold = {record.unit for record in records if record.tier is Tier.COLD}
        for location, copy in copies.items():
            if location not in attached_tables:
                yield FsckFinding(
                    FindingCode.MISSING_TABLE,
                    str(copy.unit),
                    f"the read copy {location}, which `tiering rehydrate` created, is missing",
                )
            elif copy.unit not in cold:
                yield FsckFinding(
                    FindingCode.TWO_COPIES, str(copy.unit), f"{location} is an outdated read copy of this time range"
                )
        for location, record in warm.items():
            if location not in attached_tables:
                text = f"Tiering's records point to {record.location}, which is not attached to the warm table"
                yield FsckFinding(FindingCode.MISSING_TABLE, str(record.unit), text)
        for record in find_lost_units(stores, [warm[table] for table in attached_tables & warm.keys()]):
            yield FsckFinding(
                FindingCode.WRONG_ROWS,
                str(record.unit),
                f"the copy has 0 rows, but Tiering recorded {record.row_count:,}",
            )

        with stores.hot.transaction("check", name, read_only=True) as connection:
            hot = partitions.list_hot_and_sealed(connection, self.dataset)
            owner_tables = partitions.child_tables(connection, self.dataset.table) if self.dataset.table else []
        names_by_range = {(part.begin, part.end): part.name for part in hot if part.begin and part.end}
        names_by_range |= {(record.unit.begin, record.unit.end): str(record.unit) for record in records}
        for earlier, later in find_overlaps(names_by_range):
            yield FsckFinding(
                FindingCode.OVERLAP, names_by_range[later], f"this time range overlaps {names_by_range[earlier]}"
            )

        moved_units = {record.unit.begin: record for record in records}
        open_moves = {move.unit.begin for move in stores.ledger.moves(name, OPEN_STATES)}
        for part in hot:
            # A partition that the owner has created again holds late rows for the next merge, not a second copy.
            if part.name in owner_tables or part.begin not in moved_units:
                continue
            record = moved_units[part.begin]
            if part.end == record.unit.end and part.begin not in open_moves:
                text = f"{part.name} is still in the hot tier, although its time range is recorded as {record.tier}"
                yield FsckFinding(FindingCode.TWO_COPIES, str(record.unit), text)

    def _check_columns(self) -> Iterator[FsckFinding]:
        name = self.dataset.name
        with self.stores.hot.transaction("describe", name, read_only=True) as connection:
            if not partitions.relation_exists(connection, partitions.hot_parent(self.dataset)):
                return
        with self.stores.warm.transaction("describe", name, read_only=True) as connection:
            if not partitions.relation_exists(connection, partitions.warm_parent(name)):
                if self.stores.ledger.has_moves(name):  # a dataset that was never installed is not an inconsistency
                    yield FsckFinding(FindingCode.SCHEMA_DRIFT, name, f"{partitions.warm_parent(name)} does not exist")
                return
            warm = {n: t for n, t, _ in partitions.described_columns(connection, partitions.warm_parent(name))}
        layout = read_layout(self.stores, self.dataset)
        hot = {c.name: c.pg_type for c in (*layout.live, *layout.retired)}
        for column in sorted(hot.keys() | warm.keys()):
            if hot.get(column) != warm.get(column):
                text = (
                    f"column {column} is {hot.get(column, 'absent')} in the hot table, but "
                    f"{warm.get(column, 'absent')} in the warm table"
                )
                yield FsckFinding(FindingCode.SCHEMA_DRIFT, f"{name}.{column}", text)

    def _check_objects(self, records: list[UnitRecord], listing: dict[str, ObjectStat]) -> Iterator[FsckFinding]:
        with self.stores.warm.transaction("list damaged objects of", self.dataset.name, read_only=True) as connection:
            damaged = list_damaged(connection)
        for lake_object in (LiveObject.of_unit(record) for record in records if record.tier is Tier.COLD):
            finding = compare_listing(lake_object, listing.get(lake_object.location))
            if finding is None and lake_object.location in damaged:
                finding = check_object(self.stores, lake_object, is_recorded=False)
            if finding and finding.code is FindingCode.WRONG_SIZE:
                report_damage(self.stores, lake_object.location, finding.code)
            if finding:
                yield finding

        # A role may be allowed to list the files, but not to read them. The caller reports that error.
        readable = [record for record in records if record.location in listing and not is_deep_archived(record)]
        for record in readable[:1]:
            if listing[record.location].size:
                with suppress(errors.NotFound, errors.InDeepArchive):  # a move or a lifecycle rule came in between
                    self.stores.objects.read_range(self.stores.key(record.location), 0, 1)

        known_locations = {record.location for record in records}
        known_locations |= {file.location for file in self._list_compacted_files()}
        known_locations |= {item.location for item in self.stores.ledger.trash(self.dataset.name)}
        known_locations |= {move.target for move in self.stores.ledger.moves(self.dataset.name, OPEN_STATES)}
        for location in sorted(listing.keys() - known_locations):
            # While the stores diverge, an object that the ledger does not know may be the only copy of its rows.
            code = FindingCode.UNKNOWN_OBJECT if self.is_diverged else FindingCode.ORPHAN_OBJECT
            yield FsckFinding(code, location, f"nothing refers to this object of {listing[location].size} bytes")

    def _list_compacted_files(self) -> list[CompactedFile]:
        with self.stores.warm.transaction("list compacted files of", self.dataset.name, read_only=True) as connection:
            return list_compacted(connection, self.dataset.name)

    def _check_lake(self, records: list[UnitRecord]) -> Iterator[FsckFinding]:
        name = self.dataset.name
        cold = {r.location: r for r in records if r.tier is Tier.COLD and not is_deep_archived(r)}
        try:
            # The metadata file is checked in the bucket, because the Iceberg reader may have it in its cache.
            if exists := self.stores.lake.exists(name):
                self.stores.objects.stat(self.stores.key(self.stores.lake.metadata_location(name)))
            files = {f.location: f for f in self.stores.lake.files(name)} if exists else {}
        except errors.NotFound as exc:
            text = exc.cause if exc.subject == name else f"{exc.subject} is not in the bucket"
            yield FsckFinding(FindingCode.MISSING_METADATA, name, text)
            return

        compacted_files = {file.location: file for file in self._list_compacted_files()}
        compacted_parts = {part for file in compacted_files.values() for part in file.parts}
        for location in sorted(compacted_files.keys() - files.keys()):
            yield FsckFinding(FindingCode.NOT_IN_LAKE, location, "this compacted file is not in the Iceberg table")
        for location in sorted(compacted_parts - cold.keys()):
            yield FsckFinding(
                FindingCode.LAKE_DIFFERS,
                location,
                "this file is part of a compacted file, but is not the current copy of any time range",
            )
        for location in sorted(compacted_parts & files.keys()):
            yield FsckFinding(
                FindingCode.LAKE_DIFFERS,
                location,
                "the Iceberg table lists both this file and a compacted file with the same rows",
            )
        for location in sorted(cold.keys() - files.keys() - compacted_parts):
            yield FsckFinding(
                FindingCode.NOT_IN_LAKE, str(cold[location].unit), f"{location} is not in the Iceberg table"
            )
        for location in sorted(files.keys() - cold.keys() - compacted_files.keys()):
            yield FsckFinding(
                FindingCode.NOT_IN_LEDGER,
                location,
                "this file is in the Iceberg table, but is not the current copy of any time range",
            )
        for location in sorted(files.keys() & cold.keys()):
            file = files[location]
            record = cold[location]
            if (file.size_bytes, file.row_count) != (record.size_bytes, record.row_count):
                text = (
                    f"Iceberg lists {plural(file.row_count, 'row')} in {file.size_bytes} bytes, which differs from "
                    "Tiering's records"
                )
                yield FsckFinding(FindingCode.LAKE_DIFFERS, str(record.unit), text)

    def _check_moves(self) -> Iterator[FsckFinding]:
        with self.stores.warm.transaction("check moves of", self.dataset.name, read_only=True) as connection:
            rows = list_stale_moves(connection, self.dataset.name, self.now - STALE_AFTER)
        for move_id, transition, begin, state, changed_at in rows:
            text = f"{transition} of {begin:%Y-%m-%d} has been {state} since {format_time(changed_at)}"
            yield FsckFinding(FindingCode.STALE_MOVE, f"move {move_id}", text)

    def _check_trash(self, items: list[TrashRecord], listing: dict[str, ObjectStat]) -> Iterator[FsckFinding]:
        stores = self.stores
        cutoff = subtract_span(subtract_span(self.now, stores.policies.undo_window), stores.policies.grace)
        moves = stores.ledger.moves(self.dataset.name, [State.COMMITTED]) if items else []
        # These moves have recorded their trash, but create it only when they retire their source.
        unretired_ids = {move.move_id for move in moves if move.documents.has_unretired_source}
        needed_by_backups = find_needed_by_backups(
            stores, [item for item in items if item.trashed_at < cutoff], self.now
        )
        holds = read_holds(stores, self.dataset)
        for item in items:
            kept_until = max(restorable_until(stores.policies, item), item.keep_until or item.trashed_at)
            is_kept = item in needed_by_backups or kept_until > subtract_span(self.now, stores.policies.grace)
            is_due = item.trashed_at < cutoff and not is_kept and not holds.reason_for_copy(item.begin)
            if is_due and not self._is_object_locked(item):
                text = (
                    f"this old copy of {item.size_bytes} bytes was superseded at {format_time(item.trashed_at)}, and "
                    "the cleanup has not deleted it yet"
                )
                yield FsckFinding(FindingCode.OVERDUE_TRASH, item.location, text)
            if item.move_id not in unretired_ids and not self._trash_exists(item, listing):
                yield FsckFinding(
                    FindingCode.MISSING_TRASH, item.location, "this old copy was deleted before its undo window ended"
                )

    def _trash_exists(self, item: TrashRecord, listing: dict[str, ObjectStat]) -> bool:
        if item.store == TrashStore.LAKE:
            return item.location in listing
        if has_deleted_rows(item.location) or has_updated_rows(item.location):
            return True  # it is recorded before it is made, and a delete may find nothing to put there
        if location := item.document_location:
            # Check only the collection: a cold unit's range holds just the late changes and may have been empty.
            return database_of(self.stores, location).exists(location.collection)
        if item.store == TrashStore.HOT:
            return True  # after a crash the hot copy may still have its old name; TWO_COPIES reports that
        with self.stores.warm.transaction("check", item.location, read_only=True) as connection:
            return partitions.relation_exists(connection, item.location)

    def _is_object_locked(self, item: TrashRecord) -> bool:
        """Return whether S3 Object Lock prevents the cleanup job from deleting an old Parquet file."""
        if item.store != TrashStore.LAKE or not self.dataset.lock:
            return False
        try:
            until = self.stores.objects.locked_until(self.stores.key(item.location))
        except errors.NotFound:
            return False
        return until is not None and until > self.now


def _warm_store(dataset: Dataset) -> str:
    return _DOCUMENTS if dataset.form is Form.DOCUMENTS else _LEDGER


def _check_contents(
    stores: Stores, dataset: Dataset, damaged: set[str], reader: _FsckReader, progress: Progress
) -> tuple[list[FsckFinding], int]:
    """Count a dataset's warm rows and verify its Parquet files. Return the findings and the number of rows.

    Time ranges that are known to be damaged, or are in S3 deep archive, are skipped.
    """
    records = [r for r in stores.ledger.units(dataset.name) if r.tier is not Tier.EXPIRED]
    if dataset.form is Form.TABLE and records:  # their columns are read from the hot table
        if _TABLES in reader.unreachable:
            return [], 0
        with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
            has_table = partitions.relation_exists(connection, partitions.hot_parent(dataset))
        if not has_table and not is_dropped(stores, dataset):
            reader.omissions.append(f"the contents of {dataset.name}, whose hot table does not exist")
            return [], 0
    if archived_records := list(filter(is_deep_archived, records)):
        reader.omissions.append(f"{plural(len(archived_records), 'unit')} of {dataset.name} in deep archive")
    records = [record for record in records if str(record.unit) not in damaged and not is_deep_archived(record)]
    cold_records = [record for record in records if record.tier is Tier.COLD]
    all_findings = []
    rows = 0
    with start_cold_checks(stores, dataset, cold_records, partial(reader.reads, _LAKE)) as cold_checks:
        # The results are taken in the ledger's order, so that the report does not depend on timing.
        for number, record in enumerate(records, start=1):
            if record.tier is Tier.COLD:
                store = _LAKE
                findings = reader.check(store, str(record.unit), cold_checks[record.unit].result)
            else:
                store = _warm_store(dataset)
                findings = reader.check(store, str(record.unit), partial(check_warm_contents, stores, dataset, record))
            # A unit that has moved during its check was compared with an outdated record.
            if findings and stores.ledger.unit(dataset.name, record.unit.begin) == record:
                all_findings += findings
            if reader.reads(store):
                rows += record.row_count
            progress(dataset.name, number, len(records))
    return all_findings, rows


def _find_stage_leftovers(stores: Stores) -> list[FsckFinding]:
    return [
        FsckFinding(
            FindingCode.LEFT_IN_STAGE, name, f"this staging table is in the {database.name}, and no open move uses it"
        )
        for database, name, _ in unused_stage_tables(stores)
    ]
