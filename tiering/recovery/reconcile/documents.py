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
from functools import cached_property, partial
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
from tiering.model.versions import Cause, Change, Place, RangeHistory
from tiering.policy.spans import EARLIEST, EPOCH, LATEST, unit_bounds
from tiering.recovery.plan.range_facts import Doubt, RangePlan, Step
from tiering.recovery.plan.reconcile import LakeObject, find_saving_move
from tiering.recovery.reconcile import missing, reopened, steps
from tiering.recovery.reconcile.run import ReconcileRun, SavedRows
from tiering.recovery.reconcile.survey import RangeSurvey
from tiering.stores.bson.batches import RawBatch, document_keys
from tiering.stores.key_set import KeySet
from tiering.stores.ledger.read_copies import list_copies
from tiering.stores.ledger.reconciliation import read_trash_move_ids
from tiering.stores.ledger.records import MoveRecord, TrashRecord, TrashStore, UnitRecord
from tiering.stores.ledger.time_formats import put_format
from tiering.stores.ledger.trash import forget_trash
from tiering.stores.mongo.move_journal import forget_entries
from tiering.stores.mongo.write_records import forget_greatest_id
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class TrashedDocuments:
    """The old copies of one time range's MongoDB documents, which a move kept in a separate collection for undo.

    Attributes:
        move_id: The ID of the first move that wrote to that collection.
        owner_id: The ID of the move that saved these documents, or 0 while that is unknown.
        origin: The tier from which the move took the documents, or None for old versions that the move replaced.
    """

    place: DatasetCollection
    unit: Unit
    move_id: int
    origin: Side | None
    location: str
    is_unknown: bool
    owner_id: int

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

    @property
    def warm_store(self) -> str:
        """The store whose mark the warm documents follow. One database for both tiers has only the hot mark."""
        hot_url, warm_url = (tier.url for tier in (self.stores.hot_documents, self.stores.warm_documents))
        return HOT_MONGO if hot_url == warm_url else WARM_MONGO

    @staticmethod
    def exists(stores: Stores, dataset: Dataset) -> bool:
        """Return whether MongoDB is configured."""
        return stores.hot_documents.is_configured

    def repair(self, survey: RangeSurvey) -> dict[datetime, RangePlan]:
        """Apply the plan of each time range, and return the plans."""
        objects = survey.objects
        if self.found and not self.dry_run:
            # Moves that the ledger has lost may have invalidated both journals.
            forget_journal(self.stores.hot_documents)
            forget_greatest_id(self.stores.hot_documents, self.dataset.hot_collection)
            forget_entries([self.stores.hot_documents, self.stores.warm_documents])
            install_dataset(self.stores, self.dataset)
            _forget_read_copies(self)

        counts = count_by_unit(warm_collection(self.stores, self.dataset), self.dataset)
        in_warm = Counter({unit.begin: count for unit, count in counts.items()})
        trashed = self.trashed_documents
        # While the stores agree, an open move explains a unit's extra copies, so the unit is left to that move.
        begins = {*in_warm, *trashed, *self.units, *survey.unsettled} - set(() if self.found else self.moving)
        survey.load(begins)
        plans = {}
        for begin in sorted(begins):
            unit_repair = _UnitRepair(survey, begin, trashed.get(begin, []), in_warm[begin])
            plans[begin] = unit_repair.repair()
            in_warm[begin] = unit_repair.in_warm

        for plan in plans.values():
            reopened.restore_removed_versions(self, plan, partial(_insert_removed_versions, self))
        cold_rows = 0
        for record in self.units.values():
            if record.tier is Tier.COLD and not objects.is_missing(record):
                cold_rows += record.row_count
        missing.compare_row_counts(survey, cold_rows + in_warm.total())

        existing = {copy.location for copies in trashed.values() for copy in copies}
        # Trash that is a range of the warm collection is in no trash collection, and must not be recorded as gone.
        warm_trash = {text for text, location in _ever_trashed(self) if location.is_warm_range(self.dataset.name)}
        self.correct_trash(TrashStore.DOCUMENTS, (existing | _keep_delete_trash(self)).__contains__, warm_trash)
        return plans

    def list_unknown_saved_rows(self) -> dict[datetime, SavedRows]:
        """Find the collections in which unrecorded moves and deletes kept documents for undo."""
        saved: dict[datetime, SavedRows] = defaultdict(SavedRows)
        for begin, copies in self.trashed_documents.items():
            if move_ids := {copy.move_id for copy in copies if copy.is_unknown}:
                saved[begin].move_ids = move_ids
        recorded = {location.collection for _, location in _ever_trashed(self)}
        for collection in set(_list_delete_trash(self)) - recorded:
            number = int(collection.removeprefix(f"trash_{self.dataset.name}_").partition("_")[0])
            place = DatasetCollection(self.stores.hot_documents, collection, time_field(self.dataset))
            for unit in _units_in(self, place):
                saved[unit.begin].correction_ids.add(number)
        return saved

    def list_saved_move_ids(self, begin: datetime, history: RangeHistory, unknown_ids: set[int]) -> frozenset[int]:
        """Return the moves whose source documents exist, after working out the moves of the unknown collections."""
        copies = self.trashed_documents.get(begin, [])
        for position, copy in enumerate(copies):
            if copy.origin and not copy.owner_id:
                owner_id = find_saving_move(history.versions, copy.move_id, is_hot=copy.origin is Side.HOT)
                copies[position] = replace(copy, owner_id=owner_id)
        return frozenset(copy.owner_id for copy in copies if copy.origin)

    @cached_property
    def trashed_documents(self) -> dict[datetime, list[TrashedDocuments]]:
        """The old copies of the dataset's documents that are kept for undo, by start of time range, newest first."""
        require_free_names(self.stores, self.dataset)  # collections are recognized by their names
        return _list_trash(self)

    def count_unmoved_rows(self, unit: Unit) -> int:
        """Count a time range's documents in the hot and the warm collection."""
        return sum(place(self.stores, self.dataset).count(unit) for place in (hot_collection, warm_collection))

    def reserve_columns(self, lake_object: LakeObject, file: IO[bytes]) -> None:
        """Do nothing: a MongoDB dataset's Parquet columns come from the policy and need no reserved field IDs."""

    def set_aside_warm(self, connection: Connection, unit: Unit, old: UnitRecord) -> None:
        """Do nothing, because a MongoDB dataset's replaced documents can stay in the warm collection."""

    def take_back_warm(self, untier: MoveRecord, change: Change) -> bool:
        """Return whether the warm collection still has the documents of a time range that `tiering untier` copied back.

        Nothing has to be changed here, because `repair` finds these documents later.
        """
        return warm_collection(self.stores, self.dataset).count(untier.unit) > 0


def _insert_removed_versions(run: ReconcileRun, item: TrashRecord) -> bool:
    """Copy the removed versions of reopened documents to the hot collection, unless a tier has their `_id`."""
    place = open_trash(run.stores, run.dataset, item) if item.store == TrashStore.DOCUMENTS else None
    if place is None:
        return False
    hot = hot_collection(run.stores, run.dataset)
    finder = ConflictFinder(run.stores, replace(run.dataset, late="accept"))  # with `replace`, it would not search
    for batch in place.documents.read_matching(place.collection, {}):
        moved_keys = set[bytes]().union(*finder.find_moved(document_keys(batch)))
        if len(missing_documents := without_ids(batch, moved_keys)):
            hot.documents.insert_missing(hot.collection, missing_documents)
    return True


def _ever_trashed(run: ReconcileRun) -> list[tuple[str, DocumentLocation]]:
    """List every MongoDB location that Tiering has ever recorded as an old copy, as (stored text, parsed form)."""
    return [(text, DocumentLocation.parse(text)) for store, text in run.trashed if store == TrashStore.DOCUMENTS]


def _keep_delete_trash(run: ReconcileRun) -> set[str]:
    """Schedule the cleanup of collections that hold deleted documents and that Tiering's metadata does not list.

    Return the locations of such collections that were already listed and still exist. Deleted documents are never
    recovered.
    """
    name = run.dataset.name
    existing = {DocumentLocation(Side.HOT, collection) for collection in _list_delete_trash(run)}
    recorded = {text: location.whole for text, location in _ever_trashed(run) if location.whole in existing}
    for location in sorted(existing - set(recorded.values()), key=str):
        if run.report_repair(None, f"kept {location} in the trash for two weeks"):
            with run.transaction() as connection:
                run.put_in_trash(connection, Unit(name, EPOCH, EPOCH), TrashStore.DOCUMENTS, str(location))
    return set(recorded)


def _list_delete_trash(run: ReconcileRun) -> list[str]:
    collections = run.stores.hot_documents.collections()
    return [name for name in collections if is_trash_collection(name, run.dataset.name) and has_deleted_rows(name)]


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
    with run.transaction() as connection:
        move_ids = read_trash_move_ids(connection, name)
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
                recorded = [location for location in names if (TrashStore.DOCUMENTS, location) in run.trashed]
                location = (recorded or names)[0]
                by_unit[unit.begin].append(
                    TrashedDocuments(
                        place, unit, int(number), origin, location, not recorded, move_ids.get(location, 0)
                    )
                )
    return {begin: sorted(copies, key=lambda copy: copy.rank, reverse=True) for begin, copies in by_unit.items()}


class _UnitRepair:
    """Recovers the MongoDB documents of one time range after a restore, and corrects Tiering's metadata about them."""

    def __init__(self, survey: RangeSurvey, begin: datetime, trashed: list[TrashedDocuments], in_warm: int) -> None:
        run = survey.run
        self.survey = survey
        self.run = run
        self.objects = survey.objects
        self.trashed = trashed
        self.in_warm = in_warm
        self.replaced_count = 0  # documents of the old copies that have a newer version in the hot collection
        self.hot = hot_collection(run.stores, run.dataset)
        self.warm = warm_collection(run.stores, run.dataset)
        self.unit = survey.unit(begin)
        self.warm_range = trash_location(self.warm, Side.WARM, self.unit)

    @property
    def record(self) -> UnitRecord | None:
        """Tiering's metadata about this time range, including the repairs so far, or None if there is none."""
        return self.run.units.get(self.unit.begin)

    def repair(self) -> RangePlan:
        """Apply this time range's plan, record its tier, and schedule the other copies for cleanup. Return the plan."""
        before = self.record
        plan = steps.switch_copy(self.survey, self.unit.begin)
        steps.report_doubt(self.survey, self.unit, plan)
        if plan.step is Step.REVERT_UNTIER:
            steps.revert_untier(self.survey, self.unit.begin, plan, self._salvage)
        self._repeat_undos(plan)
        is_expired = self.record is not None and self.record.tier is Tier.EXPIRED
        if is_expired and (plan.place is Place.EXPIRED or not self.run.found or self.run.has_expired(self.unit)):
            self._keep_leftovers("kept its expired documents for two weeks")
        else:
            if plan.has_stale_warm and self._count_distinct() > self.hot.count(self.unit):
                steps.report_doubt(self.survey, self.unit, RangePlan(doubt=Doubt.STALE))
            if plan.step is Step.RESCUE:
                self.in_warm = self.warm.count(self.unit)
            self._recover_documents(plan)
            self._update_ledger(plan)
            self._prefer_later_versions(plan)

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
                    self.run.put_in_trash(connection, self.unit, TrashStore.DOCUMENTS, copy.location)
        return plan

    def _keep_leftovers(self, text: str) -> None:
        """Schedule the documents in the warm collection for the cleanup job, because no reader needs them."""
        # False means that the range is in the trash and has not been swept. None means that it is not recorded.
        is_known = self.run.trashed.get((TrashStore.DOCUMENTS, self.warm_range)) is False
        if self.in_warm and not is_known and self.run.report_repair(self.unit, text):
            with self.run.transaction() as connection:
                self.run.put_in_trash(connection, self.unit, TrashStore.DOCUMENTS, self.warm_range)

    def _repeat_undos(self, plan: RangePlan) -> None:
        """Copy documents back to the hot collection again, if a restore has lost an earlier `tiering undo`."""
        move_ids = {move_id for version in plan.repeats for move_id in version.returned_move_ids}
        for copy in self.trashed:
            is_lost = copy.owner_id in move_ids and copy.location.startswith(f"{Side.HOT}:")
            if is_lost and self.run.report_repair(self.unit, f"gave {copy.location} back to the hot collection again"):
                for batch in copy.read():
                    self.hot.documents.insert_missing(self.hot.collection, batch)

    def _salvage(self) -> int:
        self._recover_documents(RangePlan(returned_move_ids=frozenset(copy.owner_id for copy in self.trashed)))
        return self.in_warm

    def _returned_copies(self, plan: RangePlan) -> list[TrashedDocuments]:
        return [copy for copy in self.trashed if copy.origin and copy.owner_id in plan.returned_move_ids]

    def _recover_documents(self, plan: RangePlan) -> None:
        """Copy the documents that no tier has from the plan's old copies and files to the warm collection."""
        record = self.record
        trashed = self._returned_copies(plan)
        other_objects = []
        for file in self.objects.unknown_objects(self.unit.begin) if plan.salvages_files else ():
            if not record or file.location != record.location:
                other_objects.append(file)
        if not trashed and not other_objects:
            return

        is_cold = record is not None and record.tier is Tier.COLD and not self.objects.is_missing(record)
        in_file = KeySet(self.run.stores.scratch_dir)
        if record and is_cold:
            for batch in self._read_lake_file(record):
                in_file.update(document_keys(batch))

        # The first version of an `_id` wins, and both the trash and the objects are ordered latest first.
        seen_ids = KeySet(self.run.stores.scratch_dir)
        count = 0
        for copy in trashed:
            # What a move retired after the file was written is a later version than the file's.
            is_later = copy.owner_id > self.objects.move_of(self.unit.begin)
            count += self._insert_missing(copy.read(), seen_ids, set() if is_later else in_file)
        for other_record in filter(None, map(self.objects.verified_record, other_objects)):
            count += self._insert_missing(self._read_lake_file(other_record), seen_ids, in_file)

        if count:
            self.in_warm += count
            # The unit's open move was planned without these documents.
            self.run.forget_open_move(self.unit)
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
            self.replaced_count += len(hot_keys - warm_keys)
            batch = without_ids(batch, hot_keys | warm_keys)
            if len(batch) and not self.run.dry_run:
                self.warm.documents.insert_missing(self.warm.collection, batch)
            count += len(batch)
        return count

    def _update_ledger(self, plan: RangePlan) -> None:
        """Update Tiering's metadata about this time range to match the documents in the warm collection."""
        run = self.run
        record = self.record
        if plan.step is Step.DROP:
            if record:
                run.replace_unit(self.unit, None, "has no moved rows any more", Change(Cause.REPLACE))
            self._keep_leftovers("kept its outdated warm documents for two weeks")
        elif plan.step is Step.USE_WARM:
            if record or self.in_warm:
                self._make_warm(Change(Cause.REPLACE))
        elif record is None or record.tier is Tier.EXPIRED:
            self._record_unknown_documents(plan)
        elif record.tier is Tier.WARM and run.found and plan.step is not Step.RESCUE:
            self._recount_warm_documents(record, plan)
        elif plan.step is Step.FALL_BACK:
            row_count = self._count_surviving(plan)
            if plan.is_inexact and row_count >= record.row_count:
                missing.report_revived_documents(run, self.unit, self.in_warm - record.row_count)
            missing.handle_lost_object(run, self.objects, record, row_count, self._make_warm)

    def _record_unknown_documents(self, plan: RangePlan) -> None:
        """Decide about the documents in the warm collection of a time range that is not recorded as warm."""
        run = self.run
        if plan.place in (Place.HOT, Place.EMPTY) and not plan.returned_move_ids:
            if self.unit.begin not in run.moving:
                self._keep_leftovers("kept its outdated warm documents for two weeks")
            return
        # An open move or an undo leaves copies of hot documents here, which no reader needs.
        is_leftover = self.unit.begin in run.moving or run.trashed.get((TrashStore.DOCUMENTS, self.warm_range)) is False
        if run.found and self._count_distinct() > self.hot.count(self.unit):
            is_leftover = False
        if self.in_warm and not is_leftover:
            self._make_warm(Change(Cause.REPLACE))

    def _recount_warm_documents(self, record: UnitRecord, plan: RangePlan) -> None:
        run = self.run
        if plan.is_inexact and self._count_surviving(plan) >= record.row_count:
            missing.report_revived_documents(run, self.unit, self.in_warm - record.row_count)
        if self.in_warm == record.row_count:
            return
        # Unless the collection was restored or has none left, an erasure or the application removed the documents.
        lost_rows = 0
        if run.is_behind(WARM_MONGO) or not self.in_warm:
            lost_rows = record.row_count - self._count_surviving(plan)
        if lost_rows > 0 and not self.in_warm and run.has_expired(self.unit):
            run.expire_unit(record)
            return
        if lost_rows > 0:
            text = "the warm collection has fewer documents than Tiering recorded"
            run.report_loss(self.unit, lost_rows, text, is_final=True)
        self._make_warm(Change(Cause.LOSS if lost_rows > 0 else Cause.REPLACE))

    def _count_surviving(self, plan: RangePlan) -> int:
        """Count how many documents of this time range still exist, after its recorded copy has gone missing.

        Documents in the hot collection count only if an old copy has them too, or if a restore explains why they are
        there. Otherwise they may have been written after the move, and counting them would hide a loss.
        """
        is_ledger_alone = self.run.is_ahead(HOT_MONGO) and not self.run.is_behind()
        return self._count_distinct() if is_ledger_alone or plan.was_hot else self.in_warm + self.replaced_count

    def _count_distinct(self) -> int:
        return self.in_warm + len(self.hot.read_ids(self.unit) - self.warm.read_ids(self.unit))

    def _make_warm(self, change: Change) -> None:
        """Record this time range as warm, with its real document count, or as hot if that count is zero."""
        count = self.in_warm
        warm = self.warm
        if not count:
            self.run.replace_unit(self.unit, None, "is hot again", change)
            return
        # The range may be in the trash since the unit's export or expiry. The sweep must no longer delete it.
        if not self.run.dry_run:
            with self.run.transaction() as connection:
                forget_trash(connection, TrashStore.DOCUMENTS, self.warm_range)
        size = warm.documents.size_bytes(warm.collection, count)
        unit = self.unit
        if self.record:
            unit = replace(unit, generation=unit.generation + 1)
        record = UnitRecord(unit, Tier.WARM, warm.collection, is_compressed=False, row_count=count, size_bytes=size)
        self.run.replace_unit(unit, record, f"is warm with {plural(count, 'document')}", change)

    def _prefer_later_versions(self, plan: RangePlan) -> None:
        """Recover newer versions of documents after the warm collection, but not the hot collection, was restored.

        The newer versions come from old copies kept for undo, or from the Parquet file. They are inserted into the hot
        collection, which readers prefer to the warm collection, so no document is overwritten.
        """
        record = self.record
        if not record or not self.in_warm or not plan.overrides_warm:
            return
        # The trash of a hot-to-warm move is skipped: the warm documents may have been updated in place since.
        first_sources = self.run.first_sources
        copies = self._returned_copies(plan)
        sources = [copy.read() for copy in copies if copy.origin is Side.HOT and copy.location not in first_sources]
        if record.tier is Tier.COLD and not self.objects.is_missing(record):
            sources.append(self._read_lake_file(record))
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
