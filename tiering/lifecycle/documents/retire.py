"""Remove ("retire") the source documents of a committed move, so that each document is in one place again.

Until a document leaves the source, the application can change or delete it there, and its copy is provisional:

1. Before readers can see a copy, the move's journal lists the document as *copied*.
2. After the commit, it is removed from the source if it still equals the copy, and listed as *removed* in the same
   transaction. From then on, a write to the source matches nothing.
3. A document that is copied but not removed was changed or deleted by the application. Its copy is *withdrawn*: deleted
   from the warm collection, or recorded as superseded in the lake file, which the next merge writes without it.

Absence alone never withdraws a copy. A move without a journal (of release 0.4.0, or after a restore) keeps them all.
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
from tiering.lifecycle.documents.older_versions import hide_in_other_files
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.move_context import MoveContext
from tiering.model import Transition
from tiering.model.hints import RUN_AGAIN_HINT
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
"""How many batches are removed in parallel. MongoDB uses one core for each, and then waits for its journal."""
LANE_BYTES_MAX = 6 << 20
"""Batches above this size are removed one at a time, because each worker holds several copies of its batch."""


def retire_source(context: MoveContext) -> None:
    """Clean up after a move's commit, by moving the unchanged source documents to the trash. Idempotent.

    For documents that the application changed or deleted meanwhile, the outdated copies are removed instead.

    The unit's next move is not sealed until this has finished.

    Raises:
        CommitConflict: another transaction has locked documents.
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

    # `has_unretired_source` is cleared last, so the next run repeats this function after a crash at any point.
    with hold_lease(context):
        _forget_journal(context)
    context.advance_and_commit(context.record.state, details=DocumentDetails(has_unretired_source=None))


def withdraw_cancelled_copies(context: MoveContext) -> None:
    """Remove the documents that a cancelled merge wrote to a warm unit.

    The caller must hold the lease, and recount the unit's documents afterwards.
    """
    warm = warm_collection_of(context)
    if context.record.transition is Transition.MERGE and context.record.target == warm.collection:
        provisional_hashes = _read_provisional_hashes(context)
        for batch in warm.read(context.unit):
            _remove_warm_copies(context, _select_by_hash(batch, provisional_hashes))
    # The journal stays until the unit's next move: the cancellation may still roll back, and this move resume.


def _withdraw_outdated_copies(context: MoveContext) -> None:
    """Withdraw the copies of the documents that the application has changed or deleted in the source."""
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
            set_document_count(connection, context.unit, warm_collection_of(context).count(context.unit))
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
    """Remove copies, unless another unit's move has replaced them with a version that has another time."""
    warm = warm_collection_of(context)
    warm.documents.remove_unchanged(warm.collection, copies)
    if find_unchanged_keys(warm, document_keys(copies), copies):
        raise _locked_error(context)


def _locked_error(context: MoveContext) -> errors.CommitConflict:
    cause = "another transaction has locked some documents of this time range"
    return errors.CommitConflict("finish the move of", str(context.unit), cause, RUN_AGAIN_HINT)


def _read_provisional_hashes(context: MoveContext, among: KeySet | None = None) -> KeySet:
    """Read the `id_hash` of each document that the move has copied, and has not removed from any source."""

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
    """Return the sources whose documents are kept for an undo, each with the name of its trash collection."""
    places = {"hot": hot_collection_of(context), "warm": warm_collection_of(context)}
    return [(places[side], trash) for side, trash in (context.record.documents.trash_collections or {}).items()]


def _remove_unchanged(context: MoveContext, place: DatasetCollection) -> None:
    """Remove the documents that still equal their copies from a source collection, saving them in its trash, if any.

    The lease is locked for one round of batches at a time. Overlapping locks would make a takeover wait until the end.
    """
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
    """Mark the lake file's documents as superseded if their time has since changed to outside the unit.

    No merge of the unit would find these changes.

    Doing this once is enough: a document that is in no collection now can only return as a new document.
    """
    for keys in map_in_background(partial(find_moved_ids, context), _read_copy_batches(context), LANES):
        if keys:
            with context.stores.warm.transaction("supersede", str(context.unit)) as connection:
                context.stores.ledger.require_lease(connection, context.record)
                put_superseded(connection, context.unit, keys)


def find_moved_ids(context: MoveContext, batch: RawBatch) -> list[bytes]:
    """Return the `_id`s in a lake file's batch whose hot or warm version now has a time outside the unit.

    A document that is in conflict with the hot one is not superseded by it.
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
    """Return the `_id`s of the documents that now belong to another unit, or to none."""
    if not len(documents):
        return []
    unit = context.unit
    times = to_lake_batch(documents, context.dataset)[0].column(context.dataset.time_column).to_pylist()
    id_times = zip(document_keys(documents), times, strict=True)
    return [key for key, at in id_times if at is None or not unit.begin <= at.replace(tzinfo=UTC) < unit.end]


def _read_removable_documents(context: MoveContext, place: DatasetCollection) -> Iterator[RawBatch]:
    """Read the documents of the copy that may still be in a source."""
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
    """Return the collections that the move copied from.

    They are derived from the move's record, because the unit may have changed tier since.
    """
    if context.record.transition is Transition.WARM_TO_COLD:
        return [warm_collection_of(context)]
    is_cold_merge = context.record.transition is Transition.MERGE and context.record.lake_file.object_key
    return [hot_collection_of(context), warm_collection_of(context)] if is_cold_merge else [hot_collection_of(context)]


def _read_copy_batches(context: MoveContext) -> Iterator[RawBatch]:
    """Read the copy that the move made: a lake file, the trash collection or the warm range."""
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
