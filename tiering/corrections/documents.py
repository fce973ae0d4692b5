"""Delete documents of a MongoDB dataset from all storage tiers.

A Parquet file on S3 is written again without the documents. A document in the hot or warm collection is removed only if
it has not changed since it was selected. If an `_id` has versions in several tiers, they are deleted from oldest to
newest: cold, warm, hot. Only the newest version is saved for an undo.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence, Set
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime

import pyarrow as pa
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.corrections import plan
from tiering.corrections.effects import DeletionEffects, TrashedRows
from tiering.corrections.plan import Span
from tiering.lifecycle import CorrectionRequest, MoveContext, UnitSelection, require_no_hold
from tiering.lifecycle.documents import (
    ConflictFinder,
    DatasetCollection,
    DocumentWarmToCold,
    commit_corrected_documents,
    find_unchanged_keys,
    hold_lease,
    hot_collection,
    hot_collection_of,
    open_trash,
    read_file_batches,
    read_kept_documents,
    trash_location,
    warm_collection,
    warm_collection_of,
    without_ids,
    write_document_file,
)
from tiering.lifecycle.integrity import open_checked
from tiering.lifecycle.lake import is_deep_archived, require_readable
from tiering.lifecycle.schema import ColumnLayout
from tiering.model import Dataset, State, Tier, Unit
from tiering.model.conflicts import conflict_cause, conflict_hint
from tiering.model.document_location import Side
from tiering.model.document_time import Filter, TimeField
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.policy.spans import overlaps_any, unit_bounds
from tiering.query import add_lake_files, map_errors, open_engine, quote_literal, reported_name
from tiering.stores.bson.batches import RawBatch, document_digests, document_keys
from tiering.stores.bson.columns import ID_COLUMN
from tiering.stores.bson.id_texts import comparable_texts, is_among
from tiering.stores.bson.keys import id_key
from tiering.stores.bson.text import format_id, parse_id
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.ledger import takeover
from tiering.stores.ledger.object_checks import LiveObject
from tiering.stores.ledger.records import MoveRecord, TrashRecord, TrashStore, UnitRecord
from tiering.stores.ledger.superseded import list_superseded, put_superseded
from tiering.stores.ledger.units import read_units
from tiering.stores.mongo.versions import exclude_object_ids_after, read_greatest_object_id
from tiering.stores.opening import Stores
from tiering.stores.parquet.search import read_bounds

_AFTER_ALL_HEX = "g"


def _trash_collection(context: MoveContext) -> DatasetCollection:
    """Return the collection in which a delete saves the removed documents, so that `tiering undo` can restore them."""
    return replace(
        hot_collection_of(context),
        collection=f"trash_{context.dataset.name}_{context.record.correction.number}_deleted",
    )


class DocumentDeletion(DeletionEffects):
    """Deletes documents of a MongoDB collection from every storage tier, one time range at a time."""

    def describe_direct_delete(self, dataset: Dataset) -> str:
        """Return the part of an error hint that tells the user to delete with a MongoDB driver."""
        return "the collection with your MongoDB driver"

    def hot_bounds(self, stores: Stores, dataset: Dataset) -> dict[datetime, datetime]:
        """Return an empty dictionary, because a MongoDB collection has no partitions."""
        return {}

    def require_no_conflict(self, stores: Stores, dataset: Dataset, keys: Iterable[bytes], span: Span) -> None:
        """Raise DocumentConflict if a selected document, or a moved document in `span`, has conflicting versions in two
        tiers.

        The newer version may contain only some of the document's fields, so the condition could give the wrong answer
        for it.
        """
        conflicting_keys = ConflictFinder(stores, dataset).conflicting_keys(
            [key for batch in _find_by_ids(hot_collection(stores, dataset), keys) for key in document_keys(batch)]
        )
        finder = ConflictFinder(stores, dataset, [span])
        records = [record for record in finder.records if overlaps_any(record.unit.begin, record.unit.end, [span])]
        if units := {record.unit for record in records}:
            pairs = finder.find_all_pairs(_exclude_newer_ids(stores, dataset, records))
            conflicting_keys |= {pair.key for pair in pairs if pair.unit in units and finder.is_open(pair)}
        if conflicting_keys:
            hint = f"Nothing was deleted. {conflict_hint(dataset.name)}"
            raise errors.DocumentConflict("delete from", dataset.name, conflict_cause(len(conflicting_keys)), hint)

    def prepare(self, stores: Stores, dataset: Dataset, read_layout: Callable[[Dataset], ColumnLayout]) -> None:
        """Do nothing. A collection needs no preparation, because the policy file declares its columns."""

    def locate_trash(self, context: MoveContext) -> tuple[TrashStore, str]:
        """Return the database and the collection in which the time range's deleted documents are saved for an undo."""
        return TrashStore.DOCUMENTS, trash_location(
            _trash_collection(context), Side.HOT, None if plan.is_undated(context.unit) else context.unit
        )

    def measure_trash(self, stores: Stores, dataset: Dataset, items: Sequence[TrashRecord]) -> int:
        """Return the total size in bytes of the collections that hold deleted documents. Each collection is counted
        once.
        """
        names = {place.collection for item in items if (place := open_trash(stores, dataset, item))}
        return sum(map(stores.hot_documents.size_bytes, names))

    def hash_row_versions(self, request: CorrectionRequest, unit: Unit, keys: Set[bytes]) -> set[bytes]:
        """Return a hash of each hot or warm document in the time range that has one of the given `_id`s."""
        sides = (side(request.stores, request.dataset) for side in (hot_collection, warm_collection))
        batches = (
            _filter_by_unit(request.dataset, unit, batch) for place in sides for batch in _find_by_ids(place, keys)
        )
        return {bytes(row) for batch in batches for row in document_digests(batch)}

    def hide_older_versions(self, stores: Stores, dataset: Dataset, targets: Sequence[UnitSelection]) -> None:
        """Mark older versions of the selected documents as replaced, if they are in the Parquet files of other time
        ranges.

        Such a version is left behind when the application changes a document's time. Only the hot or warm document
        hides it, so it would reappear after the delete. The marked version is removed when its file is next rewritten.
        """
        begin_by_id = {key: target.unit.begin for target in targets if target.versions for key in target.keys}
        records = stores.ledger.units(dataset.name, fingerprints=False) if begin_by_id else []
        cold = [record for record in records if record.tier is Tier.COLD and not is_deep_archived(record)]
        for unit, file_ids in find_in_files(stores, cold, begin_by_id).items():
            other_ids = [key for key in file_ids if begin_by_id[key] != unit.begin]
            newer_ids: list[bytes] = []
            for place in (hot_collection(stores, dataset), warm_collection(stores, dataset)):
                for batch in _find_by_ids(place, other_ids):
                    newer_ids += document_keys(batch)
            with stores.warm.transaction("supersede", unit.name) as connection:
                put_superseded(connection, unit, newer_ids)

    def rewrite_unit(
        self, context: MoveContext, target: UnitSelection, old_copy: UnitRecord
    ) -> tuple[MoveRecord, int] | None:
        """Remove the selected documents from the warm collection, or write and verify a new Parquet file without them.

        Returns:
            The verified move, and the number of removed documents that readers could see. None if the time range
            contains none of the documents.
        """
        if old_copy.tier is Tier.COLD:
            return _rewrite_file(context, target, old_copy)
        warm = warm_collection_of(context)
        if not any(
            len(_filter_by_unit(context.dataset, context.unit, batch)) for batch in _find_by_ids(warm, target.keys)
        ):
            return None
        # Documents that the range has lost stay in its count, so that `fsck` still finds the loss. Until the removal is
        # over, the move records only those, for the recount after a crash.
        lost_count = max(0, old_copy.row_count - warm.count(context.unit))
        record = context.advance_and_commit(State.COPIED, target=warm.collection, row_count=lost_count)
        context = context.with_record(record)
        with (
            hold_lease(context),
            context.stores.warm.transaction("delete from", str(context.unit)) as connection,
        ):
            require_no_hold(context, connection, "delete from")  # they go now, not at the commit
            count = _remove_warm_documents(context, connection, target)
        return context.mark_verified(row_count=warm.count(context.unit) + lost_count), count

    def commit(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> MoveRecord:
        """Record the new location and size of the time range. If no documents remain, remove its record instead."""
        return commit_corrected_documents(context, connection, old_copy)

    def change_hot_rows(self, context: MoveContext, connection: Connection, target: UnitSelection) -> int:
        """Delete the selected warm and hot documents that have not changed, saving them for an undo. Return their
        number.
        """
        with _count_removals(context, connection, [target.unit] if target.record else []):
            count = _remove_warm_documents(context, connection, target)
        hot = hot_collection_of(context)
        for batch in _find_by_ids(hot, target.keys):
            if _copy_to_trash(context, unchanged_batch := _unchanged_documents(batch, target)):
                count += hot.documents.remove_unchanged(hot.collection, unchanged_batch)
        return count

    def retire_if_empty(self, context: MoveContext, connection: Connection) -> bool:
        """Return whether an unfinished move to the warm tier has no documents left to move.

        If so, put the documents that the move has already copied in the trash, where old copies wait for the cleanup
        job.
        """
        warm = warm_collection_of(context)
        if hot_collection_of(context).count(context.unit):
            return False
        if warm.count(context.unit):
            context.record_trash(connection, TrashStore.DOCUMENTS, trash_location(warm, Side.WARM, context.unit))
        return True

    def restore_deleted_rows(self, connection: Connection, family: Sequence[TrashedRows]) -> list[int]:
        """Insert deleted documents into the hot collection again, and return their number.

        A document is skipped if its `_id` exists in any tier, because it was then written again after the delete.
        """
        (trashed,) = family
        context = trashed.context
        record = trashed.record
        place = open_trash(context.stores, context.dataset, trashed.item)
        hot = hot_collection_of(context)
        if place is None:  # the delete was killed before it removed any
            return [0]
        old_format = context.record.correction.time_format, context.record.correction.time_zone
        place = replace(
            place, time_field=TimeField(place.time_field.name, *old_format)
        )  # the policy may have changed since
        stored_ids: set[bytes] = set()
        if record and record.tier is Tier.COLD:
            deleted_ids = {key for batch in place.read(context.unit) for key in document_keys(batch)}
            for batch in read_file_batches(context.stores, context.dataset, record):
                stored_ids |= deleted_ids.intersection(document_keys(batch))
            stored_ids -= {entry.key for entry in list_superseded(connection, context.dataset.name, context.unit.begin)}
        count = 0
        for batch in place.read_undated() if plan.is_undated(context.unit) else place.read(context.unit):
            if len(
                missing_batch := without_ids(
                    without_ids(batch, stored_ids), _ids_in(warm_collection_of(context), batch)
                )
            ):
                count += hot.documents.insert_missing(hot.collection, missing_batch)
        return [count]


def _exclude_newer_ids(stores: Stores, dataset: Dataset, records: Sequence[UnitRecord]) -> Filter:
    """Return a MongoDB filter that excludes every ObjectId greater than the largest `_id` in the given time ranges.

    ObjectIds grow with time, so few hot documents pass the filter.
    """
    warm = warm_collection(stores, dataset)
    greatest_id = read_greatest_object_id(warm.documents, warm.collection)
    for record in (record for record in records if record.tier is Tier.COLD):
        with (
            suppress(errors.NotFound, errors.CorruptCopy, errors.InDeepArchive),  # the search skips such a file too
            open_checked(stores, LiveObject.of_unit(record)) as file,
        ):
            for bounds in read_bounds(file, ID_COLUMN):
                greatest_id = max(greatest_id, bounds[1] if bounds else _AFTER_ALL_HEX)
    return exclude_object_ids_after(greatest_id)


def _find_by_ids(place: DatasetCollection, keys: Iterable[bytes]) -> Iterator[RawBatch]:
    return place.documents.find_batches(place.collection, list(keys))


def _ids_in(place: DatasetCollection, batch: RawBatch) -> set[bytes]:
    return place.documents.find_keys(place.collection, document_keys(batch))


def _filter_by_ids(batch: RawBatch, keys: Set[bytes]) -> RawBatch:
    return without_ids(batch, {*document_keys(batch)} - keys)


def _filter_by_unit(dataset: Dataset, unit: Unit, batch: RawBatch) -> RawBatch:
    times = to_lake_batch(batch, dataset)[0].column(dataset.time_column).to_pylist()
    return _filter_by_ids(
        batch, {key for key, at in zip(document_keys(batch), times, strict=True) if plan.is_within_unit(unit, at)}
    )


def _unchanged_documents(batch: RawBatch, target: UnitSelection) -> RawBatch:
    return _filter_by_ids(
        batch,
        {
            key
            for key, row in zip(document_keys(batch), document_digests(batch), strict=True)
            if bytes(row) in target.versions
        },
    )


def _rewrite_file(context: MoveContext, target: UnitSelection, old_copy: UnitRecord) -> tuple[MoveRecord, int] | None:
    stores = context.stores
    dataset = context.dataset
    require_readable(stores, old_copy, context.now)
    with stores.warm.transaction("list superseded of", str(context.unit), read_only=True) as connection:
        moved_ids = {entry.key for entry in list_superseded(connection, dataset.name, context.unit.begin)}
    removed_count = 0
    count = 0
    for full_batch in read_file_batches(stores, dataset, old_copy):
        if len(batch := _filter_by_ids(full_batch, target.keys)):
            removed_count += len(batch)
            newer_ids = _ids_in(hot_collection_of(context), batch) | _ids_in(warm_collection_of(context), batch)
            count += _copy_to_trash(context, without_ids(batch, moved_ids | newer_ids))
    if not removed_count:
        return None
    if removed_count == old_copy.row_count:
        return context.with_record(context.advance_and_commit(State.COPIED)).mark_verified(row_count=0), count
    context = context.with_record(write_document_file(context, read_kept_documents(context, old_copy, target.keys)))
    return DocumentWarmToCold().verify(context), count


def _copy_to_trash(context: MoveContext, batch: RawBatch) -> int:
    if len(batch):
        place = _trash_collection(context)
        place.documents.put(place.collection, batch)
    return len(batch)


def _remove_warm_documents(context: MoveContext, connection: Connection, target: UnitSelection) -> int:
    """Remove the selected documents from the warm collection unless they have changed, and return their number.

    A warm document that is hidden by a newer hot version is removed too, but is not counted. If the hot version has a
    different time, the warm version may belong to another time range, whose document count is then updated.
    """
    hot = hot_collection_of(context)
    warm = warm_collection_of(context)
    count = 0
    for batch in _find_by_ids(warm, target.keys):
        hot_ids = set[bytes]()
        selected_ids = set[bytes]()
        for hot_versions in _find_by_ids(hot, document_keys(batch)):
            hot_ids.update(document_keys(hot_versions))
            selected_ids.update(document_keys(_unchanged_documents(hot_versions, target)))
        in_unit = _filter_by_unit(context.dataset, context.unit, batch)
        strays = _filter_by_ids(batch, selected_ids - {*document_keys(in_unit)})
        times = (
            to_lake_batch(strays, context.dataset)[0].column(context.dataset.time_column).to_pylist()
            if len(strays)
            else []
        )
        other_units = {Unit(context.dataset.name, *unit_bounds(at, context.dataset.unit)) for at in times if at}
        for unit in other_units:
            require_no_hold(context.with_record(replace(context.record, unit=unit)), connection, "delete from")
        with _count_removals(context, connection, other_units):
            for old_versions in filter(len, (_filter_by_ids(in_unit, hot_ids), strays)):
                warm.documents.remove_unchanged(warm.collection, old_versions)
                if find_unchanged_keys(warm, document_keys(old_versions), old_versions):
                    cause = "another transaction has locked the older versions of the selected documents"
                    raise errors.CommitConflict("delete from", context.unit.name, cause, RUN_AGAIN_HINT)
        if _copy_to_trash(
            context,
            unchanged_batch := _unchanged_documents(without_ids(in_unit, hot_ids), target),
        ):
            count += warm.documents.remove_unchanged(warm.collection, unchanged_batch)
    return count


@contextmanager
def _count_removals(context: MoveContext, connection: Connection, units: Iterable[Unit]) -> Iterator[None]:
    """Subtract the warm documents that the block removes from the recorded counts. An earlier loss stays in them."""
    warm = warm_collection_of(context)
    lost_counts = {}
    for unit in units:
        for record in read_units(connection, unit.dataset, unit.begin, fingerprints=False):
            if record.tier is Tier.WARM:
                lost_counts[record.unit] = max(0, record.row_count - warm.count(record.unit))
    yield
    for unit, lost_count in lost_counts.items():
        takeover.recount_unit(connection, unit, warm.count(unit) + lost_count, context.record.change)


def find_in_files(stores: Stores, cold: Sequence[UnitRecord], keys: Collection[bytes]) -> dict[Unit, list[bytes]]:
    """Search Parquet files for the given `_id`s, and return those found in each time range. Only the `_id` column is
    read.
    """
    if not cold or not keys:
        return {}
    locations = [record.location for record in cold]
    by_name = {reported_name(record.location): record.unit for record in cold}
    ids_by_unit = dict[Unit, list[bytes]]()
    with open_engine(stores, "512MB", 2) as engine, map_errors("search", cold[0].unit.dataset):
        add_lake_files(engine, stores, map(LiveObject.of_unit, cold))
        wanted = comparable_texts(pa.array(map(format_id, keys), pa.string()))
        engine.register("wanted", pa.table({"_id": wanted}))
        quoted_locations = ", ".join(map(quote_literal, locations))
        files = f"read_parquet([{quoted_locations}], filename = 'delete file', union_by_name = true)"
        # An `_id` in Extended JSON can have other spellings.
        join = "" if any(format_id(key).startswith("{") for key in keys) else "JOIN wanted USING (_id)"
        for batch in engine.sql(f'SELECT "delete file" AS file, _id FROM {files} {join}').to_arrow_reader():
            for row in batch.filter(is_among(batch["_id"], wanted)).to_pylist():
                ids_by_unit.setdefault(by_name[reported_name(row["file"])], []).append(id_key(parse_id(row["_id"])))
    return ids_by_unit
