"""Remove ("retire") MongoDB documents from their source collection after their move has committed.

Until a document is removed from the source, the application can still change or delete it there. Each move therefore
keeps a journal:

1. Before queries can see a document's copy, the journal lists the document as *copied*.
2. After the commit, the document is removed from the source if it still equals the copy. The same transaction lists it
   as *removed*. From then on, a write to the source matches nothing.
3. If a document is copied but not removed, the application has changed or deleted it. Its outdated copy is *withdrawn*:
   it is deleted from the warm collection, or hidden in the Parquet file until the next merge drops it.

A copy is never withdrawn merely because the source lacks the document. A move without a journal (as after a restore)
keeps all its copies.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import UTC
from functools import partial
from itertools import chain, islice

from tiering import errors
from tiering.lifecycle.documents.collections import (
    find_unchanged_keys,
    hold_lease,
    hot_collection_of,
    move_journal,
    trash_collection,
    warm_collection_of,
    with_ids,
    without_ids,
)
from tiering.lifecycle.documents.conflicts import ConflictFinder, VersionPair
from tiering.lifecycle.documents.lake_documents import read_file_batches
from tiering.lifecycle.documents.locations import DatasetCollection
from tiering.lifecycle.documents.moved_writes import require_transactions, try_update_validator
from tiering.lifecycle.documents.older_versions import hide_in_other_files
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.move_context import MoveContext
from tiering.model import Transition
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.versions import Cause, Change
from tiering.stores.bson.batches import (
    RawBatch,
    document_keys,
    documents_by_key,
)
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.key_set import KeySet
from tiering.stores.ledger.move_details import DocumentDetails
from tiering.stores.ledger.records import MoveKind
from tiering.stores.ledger.superseded import list_superseded, put_superseded
from tiering.stores.ledger.takeover import set_document_count
from tiering.stores.mongo.move_journal import EntryKind, forget_entries, id_hash
from tiering.stores.pipe import map_in_background

LANES = 3
"""How many batches of documents are deleted in parallel. MongoDB uses one core per batch, and then waits for the
disk.
"""
LANE_BYTES_MAX = 6 << 20
"""Batches above this size are removed one at a time, because each worker holds several copies of its batch."""


def retire_source(context: MoveContext) -> None:
    """Remove a committed move's documents from their source collection, keeping them for undo. This is safe to repeat.

    If the application changed or deleted a document meanwhile, its outdated copy is removed instead. The next move of
    the time range does not start until this has finished.

    Raises:
        CommitConflict: Another transaction has locked some of the documents.
    """
    if not context.record.documents.has_unretired_source:
        return
    # This must precede the removal: a document hides its version in another unit's file only while it is hot.
    if context.record.transition in (Transition.HOT_TO_WARM, Transition.MERGE):
        hide_in_other_files(context)
    for place in _source_collections(context):
        _remove_unchanged(context, place)
    _withdraw_outdated_copies(context)
    # A direct export always has a journal, by which these documents have just been withdrawn.
    if context.record.lake_file.object_key and context.record.kind is not MoveKind.HOT_TO_COLD:
        _record_superseded(context)

    if context.record.transition is not Transition.WARM_TO_COLD:
        try_update_validator(context.stores, context.dataset)

    # `has_unretired_source` is cleared last, so the next run repeats this function after a crash at any point.
    with hold_lease(context):
        _forget_journal(context)
    context.advance_and_commit(context.record.state, details=DocumentDetails(has_unretired_source=None))


def withdraw_cancelled_copies(context: MoveContext) -> None:
    """Remove the documents that a cancelled merge had already written to the warm collection.

    The caller must hold the move's lock, and count the time range's documents again afterwards.
    """
    warm = warm_collection_of(context)
    if context.record.transition is Transition.MERGE and context.record.target == warm.collection:
        provisional_hashes = _read_provisional_hashes(context)
        for batch in warm.read(context.unit):
            _remove_warm_copies(context, _select_by_hash(batch, provisional_hashes))
    # The journal stays until the unit's next move: the cancellation may still roll back, and this move resume.


def _withdraw_outdated_copies(context: MoveContext) -> None:
    """Remove or hide the moved copies of documents that the application changed or deleted during the move."""
    provisional_hashes = _read_provisional_hashes(context)
    if not provisional_hashes:
        return
    outdated_hashes = KeySet(context.stores.scratch_dir)
    has_locked = False
    for batch in _read_copy_batches(context):
        copies = _select_by_hash(batch, provisional_hashes)
        keys = set(document_keys(copies))
        for place in _source_collections(context):
            unchanged_keys = find_unchanged_keys(place, list(keys), copies)
            keys -= unchanged_keys
            # The removal skips an unchanged document only if another transaction has locked it.
            if unchanged_keys:
                has_locked = True
        outdated_hashes.update(map(id_hash, keys))

    # Read the journal again, after the source: a killed run's last removal may have committed in between.
    outdated_hashes = _read_provisional_hashes(context, among=outdated_hashes)
    for batch in _read_copy_batches(context):
        if len(copies := _select_by_hash(batch, outdated_hashes)):
            _withdraw_copies(context, copies)
    if not context.record.lake_file.object_key:
        with hold_lease(context) as connection:
            count = warm_collection_of(context).count(context.unit)
            set_document_count(connection, context.unit, count, Change(Cause.RECOUNT))
    if has_locked:
        # The transaction may be a killed run's removal that still commits, or a delete by the application.
        raise _locked_error(context)


def _withdraw_copies(context: MoveContext, copies: RawBatch) -> None:
    keys = document_keys(copies)
    with hold_lease(context) as connection:
        # The documents are also removed from the trash, or else an undo would bring them back.
        for place, trash in _sources_with_trash(context):
            for trashed in place.documents.find_batches(trash, keys):
                place.documents.remove_unchanged(trash, without_ids(trashed, set(_keys_outside_unit(context, trashed))))
        if context.record.lake_file.object_key:
            put_superseded(connection, context.unit, keys)
        else:
            _remove_warm_copies(context, copies)


def _remove_warm_copies(context: MoveContext, copies: RawBatch) -> None:
    """Delete these documents from the warm collection, unless another move has already replaced them with newer
    versions.
    """
    warm = warm_collection_of(context)
    warm.documents.remove_unchanged(warm.collection, copies)
    if find_unchanged_keys(warm, document_keys(copies), copies):
        raise _locked_error(context)


def _locked_error(context: MoveContext) -> errors.CommitConflict:
    cause = "another transaction has locked some documents of this time range"
    return errors.CommitConflict("finish the move of", str(context.unit), cause, RUN_AGAIN_HINT)


def _read_provisional_hashes(context: MoveContext, among: KeySet | None = None) -> KeySet:
    """Return the `_id` hashes of the documents that the move has copied but has not yet removed from their source."""

    def read_hashes(kind: EntryKind) -> KeySet:
        hashes = KeySet(context.stores.scratch_dir)
        for place in _source_collections(context):
            for entry in move_journal(context, place).read_hashes(kind):
                hashes.update(entry if among is None else among & entry)
        return hashes

    return read_hashes("copied") - read_hashes("removed")


def _select_by_hash(batch: RawBatch, hashes: KeySet) -> RawBatch:
    row_hashes = [id_hash(key) for key in document_keys(batch)]
    wanted_hashes = hashes & row_hashes
    return batch.take([row for row, row_hash in enumerate(row_hashes) if row_hash in wanted_hashes])


def _forget_journal(context: MoveContext) -> None:
    forget_entries([place.documents for place in _source_collections(context)], context.unit)


def _sources_with_trash(context: MoveContext) -> list[tuple[DatasetCollection, str]]:
    """Return each source collection of a move whose documents are kept for undo, with the collection that keeps
    them.
    """
    places = {"hot": hot_collection_of(context), "warm": warm_collection_of(context)}
    return [(places[side], trash) for side, trash in (context.record.documents.trash_collections or {}).items()]


def _remove_unchanged(context: MoveContext, place: DatasetCollection) -> None:
    """Delete the moved documents from a source collection if they still equal their copies, keeping them for undo if
    needed.

    The move's lock is taken for a few batches at a time, so that another process need not wait until the end to take
    over.
    """
    require_transactions(place)
    journal = move_journal(context, place)
    journal.create()
    trash = dict(_sources_with_trash(context)).get(place)
    in_unit = place.time_field.filter(context.unit.begin, context.unit.end)
    if trash and not place.documents.exists(trash):
        with hold_lease(context):  # before the lanes, which would race to create it
            place.documents.mark_as_own(trash)

    def remove(batch: RawBatch) -> None:
        # The trash is written first, so a crash leaves a document in both collections and never in neither.
        if trash:
            place.documents.copy_documents(place.collection, trash, batch, in_unit)
        place.documents.remove_unchanged(place.collection, batch, place.time_field, journal)

    def remove_large_batches(batches: Iterable[RawBatch]) -> Iterator[RawBatch]:
        for batch in batches:
            if batch.size_bytes > LANE_BYTES_MAX:
                remove(batch)
            else:
                yield batch

    batches = _read_removable_documents(context, place)
    for first in batches:
        with hold_lease(context):
            small_batches = remove_large_batches(chain([first], islice(batches, 3 * LANES - 1)))
            list(map_in_background(remove, small_batches, LANES))


def _record_superseded(context: MoveContext) -> None:
    """Hide the documents in the new Parquet file whose time has since been changed to outside the file's time range.

    A later merge of the range would not notice these changes. Checking once is enough, because a document that is in no
    collection now can only return as a new document.
    """
    for keys in map_in_background(partial(find_moved_ids, context), _read_copy_batches(context), LANES):
        if keys:
            with context.stores.warm.transaction("supersede", str(context.unit)) as connection:
                context.stores.ledger.require_lease(connection, context.record)
                put_superseded(connection, context.unit, keys)


def find_moved_ids(context: MoveContext, batch: RawBatch) -> list[bytes]:
    """Return the `_id`s in a batch from a Parquet file whose newer version in MongoDB has a time outside the file's
    range.

    Documents with an unresolved conflict are left out, because the hot version must not replace them.
    """
    hot_batches, warm_batches = (
        place.documents.find_batches(place.collection, document_keys(batch))
        for place in (hot_collection_of(context), warm_collection_of(context))
    )
    finder = ConflictFinder(context.stores, context.dataset)
    moved_keys = []
    for hot_batch in hot_batches:
        if keys := _keys_outside_unit(context, hot_batch):
            newer = documents_by_key(hot_batch)
            older = documents_by_key(batch)
            pairs = (VersionPair(key, newer[key], older[key]) for key in keys if key in older)
            moved_keys += [pair.key for pair in pairs if not finder.is_open(pair)]
    return moved_keys + [key for warm_batch in warm_batches for key in _keys_outside_unit(context, warm_batch)]


def _keys_outside_unit(context: MoveContext, documents: RawBatch) -> list[bytes]:
    """Return the `_id`s of the documents whose time is invalid or lies outside the time range being moved."""
    if not len(documents):
        return []
    unit = context.unit
    times = to_lake_batch(documents, context.dataset)[0].column(context.dataset.time_column).to_pylist()
    id_times = zip(document_keys(documents), times, strict=True)
    return [key for key, at in id_times if at is None or not unit.begin <= at.replace(tzinfo=UTC) < unit.end]


def _read_removable_documents(context: MoveContext, place: DatasetCollection) -> Iterator[RawBatch]:
    """Read the documents that a move has copied and that may still have to be removed from the source collection
    `place`.
    """
    if context.record.transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
        yield from _read_copy_batches(context)  # all of them, unless an earlier attempt removed some
        return
    # The source has only the late documents, which can be a small part of the copy.
    present_ids = place.read_ids(context.unit)
    if not present_ids:
        return
    for batch in _read_copy_batches(context):
        if len(present := with_ids(batch, present_ids)):
            yield present


def _source_collections(context: MoveContext) -> list[DatasetCollection]:
    """Return the MongoDB collections from which a move copied its documents.

    They are derived from the move's own record, because the time range may have changed tier since.
    """
    if context.record.transition is Transition.WARM_TO_COLD:
        return [warm_collection_of(context)]
    is_cold_merge = context.record.transition is Transition.MERGE and context.record.lake_file.object_key
    return [hot_collection_of(context), warm_collection_of(context)] if is_cold_merge else [hot_collection_of(context)]


def _read_copy_batches(context: MoveContext) -> Iterator[RawBatch]:
    """Read back the documents that a move wrote: from a Parquet file, the warm collection, or the collection kept for
    undo.
    """
    record = context.record
    if record.lake_file.object_key:
        # A withdrawn copy must not justify a removal, should the source get the same bytes again.
        with context.stores.warm.transaction("list superseded of", str(context.unit), read_only=True) as connection:
            superseded = list_superseded(connection, context.dataset.name, context.unit.begin)
        superseded_keys = {entry.key for entry in superseded}
        batches = read_file_batches(context.stores, context.dataset, lake_file.written_record(context))
        return (without_ids(batch, superseded_keys) for batch in batches)
    if record.transition is Transition.EXPIRE:
        return trash_collection(context).read(context.unit)
    return warm_collection_of(context).read(context.unit)
