"""After a restore, make every surviving document of a MongoDB dataset readable again, for `tiering reconcile`.

The work is done for one time range (a unit) at a time. Documents are only inserted, never overwritten, and readers
prefer the hot tier to warm, and warm to cold. If a document ends up in two tiers, the next merge of its time range
resolves that.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import IO

from psycopg2.extensions import connection as Connection

from tiering.lifecycle import forget_journal, install_dataset, kind_of
from tiering.lifecycle.definitions import require_free_names
from tiering.lifecycle.documents import (
    ConflictFinder,
    DatasetCollection,
    count_by_unit,
    deduplicate_batches,
    differing_documents,
    hot_collection,
    is_trash_collection,
    open_trash,
    read_file_batches,
    trash_location,
    warm_collection,
    without_ids,
)
from tiering.lifecycle.lake import is_deep_archived, require_readable
from tiering.lifecycle.plan import HOT_MONGO, WARM_MONGO, has_deleted_rows
from tiering.model import Dataset, Tier, TimeFormat, Unit
from tiering.model.document_location import DocumentLocation, Side
from tiering.model.document_time import time_field
from tiering.model.text import plural
from tiering.policy.spans import EARLIEST, EPOCH, LATEST, unit_bounds
from tiering.recovery.plan.reconcile import LakeObject
from tiering.recovery.reconcile import missing, reopened, untiered
from tiering.recovery.reconcile.lake import DatasetObjects
from tiering.recovery.reconcile.run import ReconcileRun
from tiering.stores.bson.batches import RawBatch, document_keys
from tiering.stores.key_set import KeySet
from tiering.stores.ledger.read_copies import list_copies
from tiering.stores.ledger.records import MoveRecord, TrashRecord, UnitRecord
from tiering.stores.ledger.time_formats import put_format
from tiering.stores.ledger.trash import forget_trash
from tiering.stores.mongo.move_journal import forget_entries
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class TrashedDocuments:
    """The old copies of one time range's MongoDB documents, which a move kept in a separate collection for undo.

    Attributes:
        move_id: The ID of the first move that wrote to that collection.
        origin: The tier from which the move took the documents, or None for old versions that the move replaced.
    """

    place: DatasetCollection
    unit: Unit
    move_id: int
    origin: Side | None
    location: str
    is_unknown: bool

    @property
    def rank(self) -> tuple[int, int]:
        """A sort key that is greater for later versions. Within one move, hot documents outrank warm documents."""
        return self.move_id, (None, Side.WARM, Side.HOT).index(self.origin)

    def read(self) -> Iterator[RawBatch]:
        """Yield the time range's old documents in batches, after indexing their collection by the time field."""
        self.place.documents.prepare_collection(self.place.collection, self.place.time_field)
        yield from self.place.read(self.unit)


class DocumentReconcileRun(ReconcileRun):
    """Corrects Tiering's metadata about one MongoDB dataset after a restore, and recovers misplaced documents."""

    hot_store = HOT_MONGO

    @staticmethod
    def exists(stores: Stores, dataset: Dataset) -> bool:
        """Return whether MongoDB is configured."""
        return stores.hot_documents.is_configured

    def repair(self, objects: DatasetObjects) -> None:
        """Recover each time range's documents from old copies and from S3, and correct Tiering's metadata to match."""
        # The repairs recognize collections by their names, so none of those may belong to the application.
        require_free_names(self.stores, self.dataset)
        if self.found and not self.dry_run:
            # Moves that the ledger has lost may have invalidated both journals.
            forget_journal(self.stores.hot_documents)
            forget_entries([self.stores.hot_documents, self.stores.warm_documents])
        untiered.repair_untiered_units(self, objects, partial(recover_from_trash, self, objects))
        if self.found and not self.dry_run:
            install_dataset(self.stores, self.dataset)
            _forget_read_copies(self)

        counts = count_by_unit(warm_collection(self.stores, self.dataset), self.dataset)
        in_warm = Counter({unit.begin: count for unit, count in counts.items()})
        trashed = _list_trash(self)
        unsettled = set(objects.units_to_repair())
        _repeat_undos(self, trashed)
        for begin in sorted({*in_warm, *trashed, *self.units, *unsettled}):
            # While the stores agree, an open move explains a unit's extra copies, so the unit is left to that move.
            if self.found or begin not in self.moving:
                unit_repair = _UnitRepair(self, objects, begin, trashed.get(begin, []), in_warm[begin])
                unit_repair.repair(has_objects=begin in unsettled)
                in_warm[begin] = unit_repair.in_warm

        reopened.restore_removed_versions(self, partial(_insert_removed_versions, self))
        cold_rows = 0
        for record in self.units.values():
            if record.tier is Tier.COLD and not objects.is_missing(record):
                cold_rows += record.row_count
        missing.count_unrecorded_loss(self, HOT_MONGO, cold_rows + in_warm.total())

        existing = {copy.location for copies in trashed.values() for copy in copies}
        # Trash that is a range of the warm collection is in no trash collection, and must not be recorded as gone.
        warm_trash = {text for text, location in _ever_trashed(self) if location.is_warm_range(self.dataset.name)}
        self.correct_trash("documents", (existing | _keep_delete_trash(self)).__contains__, warm_trash)

    def reserve_columns(self, lake_object: LakeObject, file: IO[bytes]) -> None:
        """Do nothing: a MongoDB dataset's Parquet columns come from the policy and need no reserved field IDs."""

    def set_aside_warm(self, connection: Connection, unit: Unit, old: UnitRecord) -> None:
        """Do nothing, because a MongoDB dataset's replaced documents can stay in the warm collection."""

    def take_back_warm(self, untier: MoveRecord) -> bool:
        """Return whether the warm collection still has the documents of a time range that `tiering untier` copied back.

        Nothing has to be changed here, because `repair` finds these documents later.
        """
        return warm_collection(self.stores, self.dataset).count(untier.unit) > 0


def recover_from_trash(run: ReconcileRun, objects: DatasetObjects, unit: Unit) -> int:
    """Copy a lost time range from the old copies kept for undo to the warm collection; return the count."""
    repair = _UnitRepair(run, objects, unit.begin, _list_trash(run).get(unit.begin, []), in_warm=0)
    repair.recover_documents(None, has_lost_copy=True)
    return repair.in_warm


def _insert_removed_versions(run: ReconcileRun, item: TrashRecord) -> bool:
    """Copy the removed versions of reopened documents to the hot collection, unless a tier has their `_id`."""
    place = open_trash(run.stores, run.dataset, item) if item.store == "documents" else None
    if place is None:
        return False
    hot = hot_collection(run.stores, run.dataset)
    finder = ConflictFinder(run.stores, replace(run.dataset, late="complete"))  # with `replace`, it would not search
    for batch in place.documents.read_matching(place.collection, {}):
        moved_keys = set[bytes]().union(*finder.find_moved(document_keys(batch)))
        if len(missing_documents := without_ids(batch, moved_keys)):
            hot.documents.insert_missing(hot.collection, missing_documents)
    return True


def _ever_trashed(run: ReconcileRun) -> list[tuple[str, DocumentLocation]]:
    """List every MongoDB location that Tiering has ever recorded as an old copy, as (stored text, parsed form)."""
    return [(text, DocumentLocation.parse(text)) for store, text in run.trashed if store == "documents"]


def _keep_delete_trash(run: ReconcileRun) -> set[str]:
    """Schedule the cleanup of collections that hold deleted documents and that Tiering's metadata does not list.

    Return the locations of such collections that were already listed and still exist. Deleted documents are never
    recovered.
    """
    name = run.dataset.name
    existing = {
        DocumentLocation(Side.HOT, collection)
        for collection in run.stores.hot_documents.collections()
        if is_trash_collection(collection, name) and has_deleted_rows(collection)
    }
    recorded = {text: location.whole for text, location in _ever_trashed(run) if location.whole in existing}
    for location in sorted(existing - set(recorded.values()), key=str):
        if run.report_repair(None, f"kept {location} in the trash for two weeks"):
            with run.transaction() as connection:
                run.put_in_trash(connection, Unit(name, EPOCH, EPOCH), "documents", str(location))
    return set(recorded)


def _repeat_undos(run: ReconcileRun, trashed: dict[datetime, list[TrashedDocuments]]) -> None:
    """Copy documents back to the hot collection again, if a restore has lost an earlier `tiering undo`."""
    hot = hot_collection(run.stores, run.dataset)
    undone = run.undone_sources(HOT_MONGO)
    for copies in trashed.values():
        for copy in copies:
            if copy.location not in undone:
                continue
            if run.report_repair(copy.unit, f"gave {copy.location} back to the hot collection again"):
                for batch in copy.read():
                    hot.documents.insert_missing(hot.collection, batch)


def _forget_read_copies(run: ReconcileRun) -> None:
    """Forget the documents that were temporarily copied from S3 for reading, since a restore may have changed them."""
    with run.transaction() as connection:
        for copy in list_copies(connection, run.dataset.name):
            kind_of(run.dataset).read_copies.forget(run.stores, connection, run.dataset, copy.unit.begin)


def _units_in(run: ReconcileRun, place: DatasetCollection) -> set[Unit]:
    """Return the time ranges that the documents in a collection of old copies belong to, using a single scan."""
    hours = place.documents.count_by_hour(place.collection, place.time_field, EARLIEST, LATEST)
    return {Unit(run.dataset.name, *unit_bounds(hour, run.dataset.unit)) for hour in hours}


def _list_trash(run: ReconcileRun) -> dict[datetime, list[TrashedDocuments]]:
    """Find the old copies of a dataset's documents that are kept for undo, by start of time range, newest first."""
    stores = run.stores
    name = run.dataset.name
    # Keyed by URL, so that a database that serves both tiers is listed once.
    servers = {stores.hot_documents.url.get_secret_value(): (Side.HOT, stores.hot_documents)}
    servers[stores.warm_documents.url.get_secret_value()] = (Side.WARM, stores.warm_documents)
    by_unit: dict[datetime, list[TrashedDocuments]] = defaultdict(list)
    for side, server in servers.values():
        for collection in server.collections():
            if not is_trash_collection(collection, name) or has_deleted_rows(collection):
                continue
            place = DatasetCollection(server, collection, time_field(run.dataset))
            number, _, suffix = collection.removeprefix(f"trash_{name}_").partition("_")
            origin = Side(suffix) if suffix else None
            for unit in _units_in(run, place):
                # The name of a collection of replaced versions has no tier, so the ledger may have it under either.
                sides = [origin] if origin else [side, Side.HOT]
                names = [trash_location(place, tier, unit if origin else None) for tier in sides]
                recorded = [location for location in names if ("documents", location) in run.trashed]
                by_unit[unit.begin].append(
                    TrashedDocuments(place, unit, int(number), origin, (recorded or names)[0], not recorded)
                )
    return {begin: sorted(copies, key=lambda copy: copy.rank, reverse=True) for begin, copies in by_unit.items()}


class _UnitRepair:
    """Recovers the MongoDB documents of one time range after a restore, and corrects Tiering's metadata about them."""

    def __init__(
        self, run: ReconcileRun, objects: DatasetObjects, begin: datetime, trashed: list[TrashedDocuments], in_warm: int
    ) -> None:
        self.run = run
        self.objects = objects
        self.trashed = trashed
        self.in_warm = in_warm
        self.hot = hot_collection(run.stores, run.dataset)
        self.warm = warm_collection(run.stores, run.dataset)
        record = run.units.get(begin)
        self.unit = record.unit if record else Unit(run.dataset.name, *unit_bounds(begin, run.dataset.unit))
        self.warm_range = trash_location(self.warm, Side.WARM, self.unit)

    @property
    def record(self) -> UnitRecord | None:
        """Tiering's metadata about this time range, including the repairs so far, or None if there is none."""
        return self.run.units.get(self.unit.begin)

    def repair(self, *, has_objects: bool) -> None:
        """Recover this time range's documents, record their tier, and schedule the other copies for cleanup."""
        before = self.record
        if before and before.tier is Tier.EXPIRED and (not self.run.found or self.run.has_expired(self.unit)):
            self._keep_expired()
        else:
            replaced = self.objects.current_object(self.unit.begin) if has_objects else None
            successor = self.objects.take_successor(self.unit.begin) if has_objects else None
            is_settled = bool(successor or (before and self.objects.take_from_compacted(before)))
            # The object that a successor replaces may have documents that the successor lacks.
            self.recover_documents(replaced if successor else None)
            if not is_settled:
                self._update_ledger()
            self._prefer_later_versions()

        is_new = self.record != before or any(copy.is_unknown for copy in self.trashed)
        if is_new and self.run.dataset.time_format is not TimeFormat.DATE and not self.run.dry_run:
            # The ledger lost the unit's time format together with the move that recorded it.
            with self.run.transaction() as connection:
                put_format(connection, self.unit, self.warm.time_field)

        # Unknown trash is recorded last. After a crash before this, the next run still takes its documents back.
        for copy in self.trashed:
            if not copy.is_unknown:
                continue
            if self.run.report_repair(self.unit, f"kept {copy.location} in the trash for two weeks"):
                with self.run.transaction() as connection:
                    self.run.put_in_trash(connection, self.unit, "documents", copy.location)

    def _keep_expired(self) -> None:
        """Schedule an expired time range's leftover documents in the warm collection for the cleanup job."""
        # False means that the range is in the trash and has not been swept. None means that it is not recorded.
        is_known = self.run.trashed.get(("documents", self.warm_range)) is False
        if not self.in_warm or is_known:
            return
        if self.run.report_repair(self.unit, "kept its expired documents for two weeks"):
            with self.run.transaction() as connection:
                self.run.put_in_trash(connection, self.unit, "documents", self.warm_range)

    def recover_documents(self, replaced: LakeObject | None, *, has_lost_copy: bool = False) -> None:
        """Copy this time range's documents that are missing from every tier into the warm collection.

        The documents are taken from old copies and Parquet files that Tiering's metadata has no record of. If the time
        range's current copy is missing or incomplete, the recorded old copies are searched too.
        """
        record = self.record
        is_missing = has_lost_copy or (record is not None and self.objects.is_missing(record))
        is_short = is_missing or (record is not None and record.tier is Tier.WARM and self.run.is_behind(WARM_MONGO))
        trashed = [copy for copy in self.trashed if copy.is_unknown or (is_short and self.run.found)]
        unknown = [
            copy
            for copy in self.objects.unknown_objects(self.unit.begin)
            if not record or copy.location != record.location
        ]
        other_objects = [*unknown, replaced] if replaced else unknown
        if not trashed and not other_objects:
            return

        is_cold = record is not None and record.tier is Tier.COLD and not is_short
        in_file = KeySet(self.run.stores.scratch_dir)
        if record and is_cold:
            for batch in self._read_lake_file(record):
                in_file.update(document_keys(batch))

        # The first version of an `_id` wins, and both the trash and the objects are ordered latest first.
        seen_ids = KeySet(self.run.stores.scratch_dir)
        count = 0
        for copy in trashed:
            # What a move retired after the file was written is a later version than the file's.
            is_later = bool(copy.origin) and copy.move_id > self.objects.move_of(self.unit.begin)
            count += self._insert_missing(copy.read(), seen_ids, set() if is_later else in_file)
        for other_record in filter(None, map(self.objects.verified_record, other_objects)):
            count += self._insert_missing(self._read_lake_file(other_record), seen_ids, in_file)

        if count:
            self.in_warm += count
            # The unit's open move was planned without these documents.
            self.run.cancel_move(self.unit)
            self.run.report_repair(
                self.unit, f"took {plural(count, 'document')} back from old copies and unrecorded S3 files"
            )

    def _insert_missing(self, batches: Iterable[RawBatch], seen_ids: KeySet, in_file: Set[bytes]) -> int:
        """Insert into the warm collection the documents that no tier has; return how many.

        A moved version that conflicts with the hot document of the same `_id` counts as missing.
        """
        count = 0
        finder = ConflictFinder(self.run.stores, self.run.dataset)
        for full_batch in batches:
            batch = without_ids(without_ids(full_batch, seen_ids), in_file)
            seen_ids.update(document_keys(batch))
            hot_keys = self.hot.documents.find_keys(self.hot.collection, document_keys(batch))
            warm_keys = self.warm.documents.find_keys(self.warm.collection, document_keys(batch))
            if hot_keys and self.record:
                hot_keys -= finder.find_conflicts_with(batch)
            batch = without_ids(batch, hot_keys | warm_keys)
            if len(batch) and not self.run.dry_run:
                self.warm.documents.insert_missing(self.warm.collection, batch)
            count += len(batch)
        return count

    def _update_ledger(self) -> None:
        """Update Tiering's metadata about this time range to match the documents in the warm collection."""
        run = self.run
        record = self.record
        if record is None or record.tier is Tier.EXPIRED:
            # An open move or an undo leaves copies of hot documents here, which no reader needs.
            is_leftover = self.unit.begin in run.moving or run.trashed.get(("documents", self.warm_range)) is False
            # What an untiered unit's hot collection lacks was deleted, unless a move unknown to the ledger took it.
            may_lack = run.found and (self.unit.begin not in run.untier_moves or run.is_ahead(HOT_MONGO))
            is_leftover = is_leftover and not (may_lack and self._count_distinct() > self.hot.count(self.unit))
            if self.in_warm and not is_leftover:
                self._make_warm()
        elif record.tier is Tier.WARM and self.in_warm != record.row_count and run.found:
            # Unless the collection was restored or has none left, an erasure or the application removed the documents.
            lost_rows = 0
            if run.is_behind(WARM_MONGO) or not self.in_warm:
                lost_rows = record.row_count - self._count_surviving()
            if lost_rows > 0 and not self.in_warm and run.has_expired(self.unit):
                run.expire_unit(record)
                return
            if lost_rows > 0:
                run.report_loss(
                    self.unit, lost_rows, "the warm collection has fewer documents than Tiering recorded", is_final=True
                )
            self._make_warm()
        elif self.objects.is_missing(record):
            row_count = self._count_surviving()
            if row_count >= record.row_count or not self._return_to_trash(record):
                missing.handle_lost_object(run, self.objects, record, row_count, self._make_warm)
                if self.in_warm > record.row_count:
                    missing.report_revived_documents(run, record, self.in_warm - record.row_count)

    def _return_to_trash(self, record: UnitRecord) -> bool:
        if not missing.return_to_trash(self.run, record):
            return False
        self.in_warm = self.warm.count(self.unit)
        return True

    def _count_surviving(self) -> int:
        """Count how many documents of this time range still exist, after its recorded copy has gone missing.

        Documents in the hot collection count only if a restore explains why they are there. Otherwise they may have
        been written after the move, and counting them would hide a loss.
        """
        is_ledger_alone = self.run.is_ahead(HOT_MONGO) and not self.run.is_behind()
        return self._count_distinct() if is_ledger_alone or self.run.was_hot(HOT_MONGO, self.unit) else self.in_warm

    def _count_distinct(self) -> int:
        return self.in_warm + len(self.hot.read_ids(self.unit) - self.warm.read_ids(self.unit))

    def _make_warm(self) -> None:
        """Record this time range as warm, with its real document count, or as hot if that count is zero."""
        count = self.in_warm
        warm = self.warm
        if not count:
            self.run.replace_unit(self.unit, None, "is hot again")
            return
        # The range may be in the trash since the unit's export or expiry. The sweep must no longer delete it.
        if not self.run.dry_run:
            with self.run.transaction() as connection:
                forget_trash(connection, "documents", self.warm_range)
        size = warm.documents.size_bytes(warm.collection, count)
        unit = self.unit
        if self.record:
            unit = replace(unit, generation=unit.generation + 1)
        record = UnitRecord(unit, Tier.WARM, warm.collection, is_compressed=False, row_count=count, size_bytes=size)
        self.run.replace_unit(unit, record, f"is warm with {plural(count, 'document')}")

    def _prefer_later_versions(self) -> None:
        """Recover newer versions of documents after the warm collection, but not the hot collection, was restored.

        The newer versions come from old copies kept for undo, or from the Parquet file. They are inserted into the hot
        collection, which readers prefer to the warm collection, so no document is overwritten.
        """
        record = self.record
        if not record or not self.in_warm or not self.run.is_behind(WARM_MONGO) or self.run.is_behind(HOT_MONGO):
            return
        # The trash of a hot-to-warm move is skipped: the warm documents may have been updated in place since.
        first_sources = self.run.first_sources
        sources = [
            copy.read() for copy in self.trashed if copy.origin is Side.HOT and copy.location not in first_sources
        ]
        if record.tier is Tier.COLD and not self.objects.is_missing(record):
            sources = [self._read_lake_file(record)]
        count = 0
        for batch in deduplicate_batches(
            (batch for source in sources for batch in source), self.run.stores.scratch_dir
        ):
            older_keys: set[bytes] = set()
            for stored_batch in self.warm.documents.find_batches(self.warm.collection, document_keys(batch)):
                older_keys.update(document_keys(differing_documents(stored_batch, batch)))
            later = without_ids(batch, {*document_keys(batch)} - older_keys)
            if len(later) and not self.run.dry_run:
                self.hot.documents.insert_missing(self.hot.collection, later)
            count += len(later)
        if count:
            self.run.report_repair(self.unit, f"took the later versions of {plural(count, 'document')} back")

    def _read_lake_file(self, record: UnitRecord) -> Iterator[RawBatch]:
        if record.location not in self.objects.assumed and not (self.run.dry_run and is_deep_archived(record)):
            require_readable(self.run.stores, record, self.run.now)
            yield from read_file_batches(self.run.stores, self.run.dataset, record)
