"""Undo a move of MongoDB documents, by copying the saved old documents back to the hot or warm collection.

Nothing is overwritten, so any version that was written since the move is kept. All MongoDB writes happen before the
undo commits in PostgreSQL, and do not change query results. An interrupted undo can therefore be repeated, or left for
the next merge to clean up.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import suppress
from itertools import chain

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.documents import collections, locations, trash
from tiering.lifecycle.documents.conflicts import KEYS_PER_PASS, ConflictFinder, whole_digest
from tiering.lifecycle.documents.locations import DatasetCollection
from tiering.lifecycle.documents.retire import find_moved_ids, withdraw_cancelled_copies
from tiering.lifecycle.lake.readable import is_deep_archived
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.undo import UndoPlan, has_deleted_rows
from tiering.lifecycle.schema.columns import ColumnLayout
from tiering.model import Dataset, State, Tier, Transition, Unit
from tiering.model.batching import batched
from tiering.model.conflicts import conflict_cause, conflict_hint
from tiering.model.document_location import DocumentLocation, Side
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.text import plural
from tiering.model.versions import Cause, Change
from tiering.stores.bson.batches import RawBatch, document_keys
from tiering.stores.key_set import KeySet
from tiering.stores.ledger.conflicts import put_resolutions
from tiering.stores.ledger.records import MoveKind, MoveRecord, TrashRecord, TrashStore, UnitRecord
from tiering.stores.ledger.superseded import clear_superseded, list_superseded, put_superseded
from tiering.stores.ledger.takeover import recount_unit
from tiering.stores.ledger.trash import remove_from_trash
from tiering.stores.opening import Stores


class DocumentUndo:
    """Undoes and cancels moves of MongoDB documents between storage tiers."""

    def trash_exists(self, stores: Stores, dataset: Dataset, item: TrashRecord, move: MoveRecord) -> bool:
        """Return whether the old documents needed to undo a move still exist, either saved aside or still in the warm
        collection.
        """
        place = trash.open_trash(stores, dataset, item)
        if place and (place.count(move.unit) or DocumentLocation.parse(item.location).span is None):
            return True
        is_export = move.transition is Transition.WARM_TO_COLD
        return is_export and locations.warm_collection(stores, dataset).count(move.unit) >= move.row_count

    def cancel(self, context: MoveContext, connection: Connection) -> None:
        """Remove the copies that an unfinished move has written, and mark the documents it set aside for later
        cleanup.
        """
        withdraw_cancelled_copies(context)
        place = collections.trash_collection(context)
        if place.documents.exists(place.collection):
            side = Side.HOT if context.record.transition is Transition.EXPIRE else Side.WARM
            context.record_trash(connection, TrashStore.DOCUMENTS, trash.trash_location(place, side))

    def require_complete(self, context: MoveContext, plan: UndoPlan) -> None:
        """Refuse an undo that would lose documents or their fields.

        Raises:
            CorruptCopy: The saved old copy has fewer documents than the Parquet file that it would replace.
            DocumentConflict: A hot document has the `_id` of a returning document, and must not replace it.
        """
        if count := _count_conflicts(context, plan):
            hint = conflict_hint(context.dataset.name)
            raise errors.DocumentConflict("undo", context.unit.name, conflict_cause(count), hint)
        if plan.copy and plan.move.final_transition is Transition.WARM_TO_COLD:
            place = trash.open_trash(context.stores, context.dataset, plan.copy)
            kept_ids = collections.warm_collection_of(context).read_ids(context.unit)
            if place:
                kept_ids.update(place.read_ids(context.unit))
            if plan.move.kind is MoveKind.HOT_TO_COLD and plan.move.documents.has_unretired_source:
                kept_ids.update(_unretired_ids(context, plan))
            with context.stores.warm.transaction("list superseded of", context.unit.name, read_only=True) as connection:
                kept_ids.update(_superseded_ids(context, connection))
            if (missing_count := plan.present.row_count - len(kept_ids)) > 0:
                cause = f"the old copy that was kept after the move lacks {plural(missing_count, 'document')}"
                raise errors.CorruptCopy(
                    "undo",
                    context.unit.name,
                    cause,
                    "Nothing was changed. The documents of this time range stay on S3, where queries still find them.",
                )

    def give_back(self, context: MoveContext, connection: Connection, plan: UndoPlan) -> int:
        """Copy the documents that the undone move had merged back to their original collection, and return their
        number.

        If a document in the warm tier has been updated since, its current version is copied back. Documents that have
        since been deleted, or replaced in another time range, are not copied back.
        """
        hot = collections.hot_collection_of(context)
        warm = collections.warm_collection_of(context)
        late_ids = _late_ids(context, plan)
        is_updatable = plan.present.tier is Tier.WARM and not plan.is_missing
        excluded_ids = _ids_deleted_since(context, plan, late_ids)
        if plan.present.tier is not Tier.EXPIRED:  # documents that expired after the file are newer than its records
            excluded_ids |= _superseded_ids(context, connection)

        may_conflict = plan.tier in (Tier.WARM, Tier.COLD) and context.dataset.late != "replace"

        def insert_hot(batches: Iterable[RawBatch]) -> None:
            for batch in batches:
                if may_conflict:  # they replace the older versions that return
                    put_resolutions(connection, context.dataset.name, map(whole_digest, batch.documents()))
                _insert_missing(hot, [batch])

        # Nothing is overwritten, so the versions are inserted newest first: the warm ones, and then the trash.
        if is_updatable:
            if plan.tier is Tier.WARM:
                insert_hot(_read_merged_documents(context, late_ids))
            else:
                insert_hot(warm.read(context.unit))
        for item in plan.late:
            # What remains of the warm copy is newer than the last item, which has what first left the hot tier.
            if plan.is_missing and plan.tier is Tier.HOT and item == plan.late[-1]:
                insert_hot(warm.read(context.unit))
            batches = (collections.without_ids(batch, excluded_ids) for batch in _read_trash(context, item))
            if is_updatable:
                batches = (
                    collections.without_ids(batch, warm.documents.find_keys(warm.collection, document_keys(batch)))
                    for batch in batches
                )
            if item.is_in_hot_mongo:
                insert_hot(batches)
            else:
                _insert_missing(warm, batches)
        return len(late_ids - excluded_ids)

    def retire(self, context: MoveContext, connection: Connection, plan: UndoPlan) -> None:
        """If the undo takes a time range out of the warm tier, mark its warm documents for deletion by the cleanup
        job.
        """
        if plan.tier in (Tier.HOT, Tier.EXPIRED):
            location = trash.trash_location(collections.warm_collection_of(context), Side.WARM, context.unit)
            context.record_trash(connection, TrashStore.DOCUMENTS, location, plan.present.size_bytes)

    def reinstate(self, context: MoveContext, connection: Connection, plan: UndoPlan, unit: Unit) -> UnitRecord:
        """Copy a time range's saved old documents back to the warm collection, except those that now belong to another
        range.
        """
        warm = collections.warm_collection_of(context)
        moved_ids = _superseded_ids(context, connection)
        # `give_back` has copied the merged documents to the hot collection, so their older versions can return.
        if plan.present.tier is Tier.WARM and not plan.is_missing:
            late_ids = _late_ids(context, plan)
            moved_ids |= _ids_deleted_since(context, plan, late_ids)
            for batch in _read_merged_documents(context, late_ids):
                warm.documents.remove_unchanged(warm.collection, batch, warm.time_field)
        for item in filter(None, (plan.copy, plan.replaced)):
            # Expired documents never left the collection.
            if item.location != trash.trash_location(warm, Side.WARM, unit):
                _insert_missing(
                    warm, (collections.without_ids(batch, moved_ids) for batch in _read_trash(context, item))
                )
        count = warm.count(unit)
        return UnitRecord(
            unit,
            Tier.WARM,
            warm.collection,
            is_compressed=False,
            row_count=count,
            size_bytes=warm.documents.size_bytes(warm.collection, count),
        )

    def finish(
        self,
        context: MoveContext,
        connection: Connection,
        plan: UndoPlan,
        cold: UnitRecord | None,
        items: Sequence[TrashRecord],
    ) -> None:
        """Record which documents in the restored copy must remain hidden, because they were superseded or deleted."""
        if cold and plan.move.transition is Transition.MERGE and not is_deep_archived(cold):
            record_moved_documents(context, connection, plan, cold)
        if cold:  # what is superseded in the present file is also superseded in an older one
            record_deleted_documents(context, connection, plan, items)
        elif plan.tier is not Tier.EXPIRED:
            clear_superseded(connection, context.unit)
        if plan.tier in (Tier.WARM, Tier.COLD):  # its range of the warm collection is visible again
            remove_from_trash(connection, [item for item in items if item.is_warm_range])

    def recount(self, context: MoveContext, connection: Connection, unit: Unit) -> None:
        """Update the recorded number of warm documents in a time range, which a cancelled merge or delete may have
        changed.
        """
        count = locations.warm_collection(context.stores, context.dataset).count(unit)
        move = context.record
        if not move.is_correction:
            recount_unit(connection, unit, count, Change(Cause.RECOUNT))
        elif move.state is State.COPIED:  # it may have removed some documents, and has counted those lost before it
            recount_unit(connection, unit, count + move.row_count, move.change)
        elif move.state is not State.SEALED:
            recount_unit(connection, unit, max(count, move.row_count), move.change)

    def prepare(self, dataset: Dataset, read_layout: Callable[[Dataset], ColumnLayout]) -> None:
        """Do nothing. Unlike a table's columns, a collection's columns come from the policy file and need no lookup."""

    def emptied_moves(self, stores: Stores, dataset: Dataset, moves: Sequence[MoveRecord]) -> list[MoveRecord]:
        """Return an empty list, because moves of documents have no holding table that could be emptied."""
        return []


def _unretired_ids(context: MoveContext, plan: UndoPlan) -> KeySet:
    """Return the `_id`s of the documents that were exported to S3 but have not been removed from the hot collection
    yet.
    """
    hot_ids = collections.hot_collection_of(context).read_ids(context.unit)
    if not is_deep_archived(plan.present):
        with suppress(errors.NotFound, errors.CorruptCopy):  # an undo is also the remedy for a damaged object
            batches = collections.read_file_batches(context.stores, context.dataset, plan.present)
            return collections.collect_ids(context, (collections.with_ids(batch, hot_ids) for batch in batches))
    return hot_ids


def _count_conflicts(context: MoveContext, plan: UndoPlan) -> int:
    """Count the documents that an undo would return, but that conflict with a hot document that has the same `_id`."""
    unit = context.unit
    keys = _late_ids(context, plan)
    count = 0
    if plan.tier is Tier.HOT:
        keys.update(collections.warm_collection_of(context).read_ids(unit))
    finder = ConflictFinder(context.stores, context.dataset, [(unit.begin, unit.end)])
    with suppress(errors.NotFound, errors.CorruptCopy):  # an undo is also the remedy for a damaged object
        for pair in finder.find_pairs(keys):
            if pair.unit and pair.unit.begin == unit.begin and finder.is_open(pair):
                count += 1
    return count


def _superseded_ids(context: MoveContext, connection: Connection) -> set[bytes]:
    return {entry.key for entry in list_superseded(connection, context.dataset.name, context.unit.begin)}


def _ids_deleted_since(context: MoveContext, plan: UndoPlan, keys: Set[bytes]) -> set[bytes]:
    """Return the `keys` whose warm documents `tiering delete` removed after the move that is being undone.

    The unit's moves need not show that delete: it may have been killed, or have found the document in another unit.
    """
    if plan.present.tier is not Tier.WARM or plan.is_missing:
        return set()
    ledger = context.stores.ledger
    deleted_ids = set()
    all_items = ledger.trash(context.dataset.name)
    items = [item for item in all_items if has_deleted_rows(item.location) and item.move_id > plan.move.move_id]
    moves = ledger.read_moves([item.move_id for item in items])
    # The moves of one delete share a trash collection, which is searched once.
    item_by_delete = {}
    for item, move in zip(items, moves, strict=True):
        if not move.correction.is_undone:
            item_by_delete[move.correction.number] = item
    for item in item_by_delete.values():
        if place := trash.open_trash(context.stores, context.dataset, item):
            for chunk in batched(keys, KEYS_PER_PASS):
                deleted_ids.update(place.documents.find_keys(place.collection, chunk))
    return deleted_ids


def _late_ids(context: MoveContext, plan: UndoPlan) -> KeySet:
    return collections.collect_ids(context, chain.from_iterable(_read_trash(context, item) for item in plan.late))


def _read_merged_documents(context: MoveContext, late_ids: Set[bytes]) -> Iterator[RawBatch]:
    """Read the documents with these `_id`s from the time range's part of the warm collection."""
    return (
        collections.with_ids(batch, late_ids) for batch in collections.warm_collection_of(context).read(context.unit)
    )


def record_moved_documents(context: MoveContext, connection: Connection, plan: UndoPlan, record: UnitRecord) -> None:
    """After undoing a merge, hide the documents in the older Parquet file that have since been deleted or changed their
    time.

    Deleted documents can only be identified by comparing with the newer file, if that file is readable.
    """
    kept_ids: KeySet | None = None
    if plan.present.tier is Tier.COLD and not plan.is_missing and not is_deep_archived(plan.present):
        with suppress(errors.NotFound, errors.CorruptCopy):
            batches = collections.read_file_batches(context.stores, context.dataset, plan.present)
            kept_ids = collections.collect_ids(context, batches)
    for batch in collections.read_file_batches(context.stores, context.dataset, record):
        omitted_ids = set() if kept_ids is None else {*document_keys(collections.without_ids(batch, kept_ids))}
        put_superseded(connection, record.unit, omitted_ids.union(find_moved_ids(context, batch)))


def record_deleted_documents(
    context: MoveContext, connection: Connection, plan: UndoPlan, items: Iterable[TrashRecord]
) -> None:
    """After an undo returns to an older Parquet file, hide its documents that were deleted after the file was written.

    This happens when the newer file, which lacked those documents, is lost.
    """
    deletes = {move.move_id for move in plan.moves if not move.correction.is_undone}
    for item in items:
        if item.move_id in deletes and has_deleted_rows(item.location):
            put_superseded(
                connection, context.unit, (key for batch in _read_trash(context, item) for key in document_keys(batch))
            )


def _read_trash(context: MoveContext, item: TrashRecord) -> Iterator[RawBatch]:
    place = trash.open_trash(context.stores, context.dataset, item)
    return place.read(context.unit) if place else iter(())


def _insert_missing(place: DatasetCollection, batches: Iterable[RawBatch]) -> None:
    """Insert the documents whose `_id` the collection lacks, and check that it then has them all."""
    for batch in batches:
        place.documents.insert_missing(place.collection, batch)
        if len(place.documents.find_keys(place.collection, document_keys(batch))) < len(batch):
            cause = "some documents were deleted from the collection while Tiering was copying them back"
            raise errors.CommitConflict("undo", place.collection, cause, RUN_AGAIN_HINT)
