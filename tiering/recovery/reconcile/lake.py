"""Compare Tiering's metadata with a dataset's Parquet files on S3 after a restore, and repair the differences.

Each time range on S3 has one file. Missing and damaged files are restored. A file that the metadata has no record of
may become its time range's current copy.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import cached_property

from tiering.backup import VAULT, ObjectRepair
from tiering.lifecycle.compliance import read_certified_rewrites
from tiering.lifecycle.integrity import check_object, compare_listing
from tiering.lifecycle.lake import require_all_readable, require_readable
from tiering.lifecycle.plan import nearest_class
from tiering.model import State, Tier
from tiering.model.text import plural
from tiering.model.versions import Cause, Change
from tiering.recovery.plan.reconcile import (
    LakeObject,
    latest_first,
    unit_of_key,
)
from tiering.recovery.plan.scrub import ARCHIVE_CLASSES, count_within_budget
from tiering.recovery.reconcile import files
from tiering.recovery.reconcile.run import ReconcileRun
from tiering.stores.ledger.compacted import CompactedFile, list_compacted
from tiering.stores.ledger.object_checks import LiveObject, list_live_objects
from tiering.stores.ledger.reconciliation import committed_targets, erased_objects
from tiering.stores.ledger.records import TrashStore, UnitRecord
from tiering.stores.ports import ObjectStat

SAMPLE_OBJECTS = 32
SAMPLE_BYTES = 32 << 20
"""How many bytes of a dataset's Parquet files `tiering reconcile` reads to look for damage.

The limit is small because a failover waits for this check. The scheduled integrity check reads the rest.
"""


class DatasetObjects:
    """Lists, checks and repairs one dataset's Parquet files on S3 after a restore.

    Footers are read only for the time ranges that need a repair.

    Attributes:
        listed: The dataset's files, keyed by location. Damaged compacted files are left out.
        assumed: The listed files that a dry run pretends to have restored, and that therefore cannot be read.
    """

    def __init__(self, run: ReconcileRun) -> None:
        self._run = run
        stores = run.stores
        name = run.dataset.name
        with stores.warm.transaction("list objects of", name, read_only=True) as connection:
            self._targets = committed_targets(connection, name)
            self._erased = erased_objects(connection, name)
            self._live = {live.location: live for live in list_live_objects(connection, name)}
        self.listed = {stores.location(stat.key): stat for stat in stores.objects.list(f"lake/{name}/")}
        self.assumed: set[str] = set()

        self.is_vault_unreachable = False
        self._damaged = self._find_damaged()
        for location in self._damaged - {record.location for record in run.units.values()}:
            del self.listed[location]  # a compacted file, whose parts then take its place
        self._rejected: set[str] = set()
        self._classify()

    def _classify(self) -> None:
        """Group the readable files by time range, and note which of them the ledger has no record of."""
        run = self._run
        stores = run.stores
        name = run.dataset.name
        recorded = {record.location for record in run.units.values()} | self._erased
        recorded |= {location for store, location in run.trashed if store == TrashStore.LAKE}
        # The target of a quarantined move failed its verification, and must not be taken back as an unknown object.
        recorded |= {move.target for move in stores.ledger.moves(name, [State.QUARANTINED])}

        self._by_unit: dict[datetime, list[LakeObject]] = defaultdict(list)
        self._described: set[datetime] = set()
        for location, stat in self.listed.items():
            is_readable = location not in self._damaged and location not in self.assumed
            if is_readable and (unit := unit_of_key(run.dataset, stat.key)):
                is_unknown = location not in recorded
                file = LakeObject(unit, location, stat.size, nearest_class(stat.storage_class), is_unknown)
                self._by_unit[unit.begin].append(file)

    def is_missing(self, record: UnitRecord) -> bool:
        """Return whether a time range is recorded as being on S3, but its Parquet file is absent or damaged."""
        return record.tier is Tier.COLD and (record.location not in self.listed or record.location in self._damaged)

    def describe_missing(self, record: UnitRecord) -> str:
        """Return a message that says whether a time range's Parquet file is missing or damaged."""
        text = f"{record.location} is {'damaged' if record.location in self._damaged else 'missing'}"
        return f"{text}, and the backup repository cannot be reached" if self.is_vault_unreachable else text

    def units_to_repair(self) -> list[datetime]:
        """List the start of each time range with a missing Parquet file, or with a file unknown to Tiering."""
        missing = {begin for begin, record in self._run.units.items() if self.is_missing(record)}
        return sorted(missing | {begin for begin in list(self._by_unit) if self.unknown_objects(begin)})

    def unknown_objects(self, begin: datetime) -> list[LakeObject]:
        """List the Parquet files of the time range starting at `begin` that Tiering has no record of, newest first.

        Files from abandoned attempts of a finished move are left out, because they may contain deleted rows. A file
        that an unfinished move is writing is left out too, unless a restore has been detected.
        """
        if not any(file.is_unknown for file in self._by_unit.get(begin, ())):
            return []
        if begin in self._run.moving and not self._run.found:
            return []
        unknown = [file for file in self.of_unit(begin) if file.is_unknown and not self._is_discarded(file)]
        return [file for file in unknown if file.location not in self._rejected]

    def _is_discarded(self, file: LakeObject) -> bool:
        published = self._targets.get(file.move_id, file.location)
        is_known = (
            published in self.listed or published in self._erased or (TrashStore.LAKE, published) in self._run.trashed
        )
        return published != file.location and is_known

    def of_unit(self, begin: datetime) -> list[LakeObject]:
        """List the readable Parquet files of the time range that starts at `begin`, newest first."""
        if begin not in self._described:
            self._described.add(begin)
            described_files = (files.describe_object(self._run, file) for file in self._by_unit[begin])
            self._by_unit[begin] = latest_first(filter(None, described_files))
        return self._by_unit[begin]

    def current_object(self, begin: datetime) -> LakeObject | None:
        """Return the Parquet file that Tiering has recorded for the time range that starts at `begin`, if it exists."""
        record = self._run.units.get(begin)
        exists = record is not None and not self.is_missing(record)
        for file in self.of_unit(begin):
            if exists and record and file.location == record.location:
                return file
        return None

    def readable_keys(self, begin: datetime) -> frozenset[str]:
        """Return the keys of the usable Parquet files of the time range that starts at `begin`."""
        locations = {file.location for file in self._by_unit.get(begin, ())}
        if (record := self._run.units.get(begin)) and record.tier is Tier.COLD and not self.is_missing(record):
            locations.add(record.location)
        return frozenset(self._run.stores.key(location) for location in locations - self._rejected)

    def newest_unknown_time(self) -> datetime | None:
        """Return when the newest file that the ledger has no record of was written."""
        unknown = [file for group in self._by_unit.values() for file in group if file.is_unknown]
        return max((self.listed[file.location].modified_at for file in unknown), default=None)

    def move_of(self, begin: datetime) -> int:
        """Return the ID of the move that wrote the Parquet file of the time range starting at `begin`, or 0 if unknown.

        The file includes the rows of all earlier moves.
        """
        current = self.current_object(begin)
        return current.move_id if current else 0

    def certified_rewrite(self, record: UnitRecord) -> str | None:
        """Return the file's entry in `read_certified_rewrites`, or None if no erasure has rewritten or emptied it."""
        return self._certified_rewrites.get(self._run.stores.key(record.location))

    @cached_property
    def _certified_rewrites(self) -> Mapping[str, str | None]:
        return read_certified_rewrites(self._run.stores)

    def verify_key(self, begin: datetime, key: str) -> UnitRecord | None:
        """Verify a time range's file, and return a record for it. If it is unusable, it is never offered again."""
        location = self._run.stores.location(key)
        file = next((file for file in self.of_unit(begin) if file.location == location), None)
        record = self.verified_record(file) if file else None
        if record is None:
            self._rejected.add(location)
        return record

    def take_object(self, file: LakeObject, change: Change) -> bool:
        """Verify a Parquet file, and record it as the current copy of its time range. Return False if it is damaged."""
        if record := self.verified_record(file):
            self.use_record(record, change)
        return record is not None

    def use_record(self, record: UnitRecord, change: Change) -> None:
        """Record a verified Parquet file as the current copy of its time range."""
        # The footer of a rewritten file has its first generation. A lower generation would use old names again.
        old = self._run.units.get(record.unit.begin)
        if old and old.unit.generation > record.unit.generation:
            record = replace(record, unit=replace(record.unit, generation=old.unit.generation))
        text = f"continues with {record.location} ({plural(record.row_count, 'row')})"
        self._run.replace_unit(record.unit, record, text, change)

    def verified_record(self, file: LakeObject) -> UnitRecord | None:
        """Verify a Parquet file, and return a metadata record for it, or None if it is damaged.

        A dry run skips the verification.
        """
        if self._run.dry_run:
            return files.as_record(file)
        require_readable(self._run.stores, files.as_record(file), self._run.now)
        return files.verify_object(self._run, file)

    def is_compacted(self, record: UnitRecord) -> bool:
        """Return whether a usable compacted file has the rows of a time range's Parquet file."""
        compacted = self._compacted_by_part.get(record.location)
        return compacted is not None and compacted.location in self.listed

    def take_from_compacted(self, record: UnitRecord) -> bool:
        """Recreate a time range's missing Parquet file from its compacted file, which is tried only once."""
        compacted = self._compacted_by_part.pop(record.location)
        if self._run.dry_run:
            self._run.report_repair(record.unit, f"would be written again from {compacted.location}")
            return True
        part = files.extract_unit(self._run, compacted, record.unit)
        if part:
            self.listed[part.location] = self._run.stores.objects.stat(self._run.stores.key(part.location))
        return part is not None and self.take_object(part, Change(Cause.STORE))

    @cached_property
    def _compacted_by_part(self) -> dict[str, CompactedFile]:
        with self._run.transaction() as connection:
            return {part: file for file in list_compacted(connection, self._run.dataset.name) for part in file.parts}

    def finish(self) -> None:
        """Schedule the unrecorded Parquet files that are not needed for cleanup, and record changed storage classes."""
        run = self._run
        in_use = {record.location for record in run.units.values()} | set(run.moving.values())
        for begin in list(self._by_unit):
            for file in self.unknown_objects(begin):
                if file.location in in_use:
                    continue
                if run.report_repair(file.unit, f"kept {file.location} in the trash for two weeks"):
                    with run.transaction() as connection:
                        run.put_in_trash(connection, file.unit, TrashStore.LAKE, file.location, file.size_bytes)
        # An object that an erasure has replaced counts as gone even if it is back, so that no undo can use it.
        run.correct_trash(
            TrashStore.LAKE, lambda location: location in self.listed and location not in self._erased, in_use
        )

        if not run.found:
            return
        for record in list(run.units.values()):
            stat = self.listed.get(record.location)
            if stat and (kind := nearest_class(stat.storage_class)) is not record.storage_class:
                text = f"its S3 file has the storage class {kind}"
                run.replace_unit(record.unit, replace(record, storage_class=kind), text, Change(Cause.STORE))

    def _find_damaged(self) -> set[str]:
        """Return the locations of the dataset's damaged Parquet files.

        Every file's recorded size is compared with the S3 listing. Only the files already known to be damaged, and a
        few that were verified longest ago, are downloaded.
        """
        stores = self._run.stores
        present = [live for live in self._live.values() if live.location in self.listed]
        queue = [
            live
            for live in present
            if not live.problem and live.size_bytes <= SAMPLE_BYTES
            if nearest_class(self.listed[live.location].storage_class) not in ARCHIVE_CLASSES
        ][:SAMPLE_OBJECTS]
        sample = queue[: count_within_budget([live.size_bytes for live in queue], SAMPLE_BYTES)]
        damaged = {live.location for live in present if compare_listing(live, self.listed[live.location])}
        for live in [*(live for live in present if live.problem), *sample]:
            # Recording the sample would reorder the queue, and a run would read other objects than its dry run did.
            if check_object(stores, live, is_recorded=bool(live.problem) and not self._run.dry_run):
                damaged.add(live.location)
        return damaged

    def restore_missing(self, records: Sequence[UnitRecord]) -> None:
        """Restore the files of these time ranges from older S3 versions, other regions or backups, where possible.

        Also request every unknown file from deep archive. That takes hours, so all are requested at once.
        """
        run = self._run
        stores = self._run.stores
        repair = ObjectRepair(stores, run.actor, run.dry_run)
        repair.run([self._live.get(record.location, LiveObject.of_unit(record)) for record in records])
        self.is_vault_unreachable = VAULT in repair.unreachable

        for record in records:
            if source := repair.sources.get(record.location):
                key = stores.key(record.location)
                self._damaged.discard(record.location)
                if run.report_repair(record.unit, f"copied its object from {source}"):
                    self.listed[record.location] = stores.objects.stat(key)
                else:
                    self.assumed.add(record.location)
                    self.listed[record.location] = ObjectStat(
                        key, record.size_bytes, "", run.now, storage_class=record.storage_class
                    )
            elif record.location in self._damaged and not run.dry_run:
                # The damage stays, so it is recorded for queries and the alert.
                check_object(stores, LiveObject.of_unit(record), is_recorded=True)
        if records:
            self._classify()
        if not run.dry_run:
            unknown = (files.as_record(file) for group in self._by_unit.values() for file in group if file.is_unknown)
            require_all_readable(stores, unknown, run.now)
