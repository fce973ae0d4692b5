"""Helpers for copying and verifying documents, shared by all moves of MongoDB datasets.

MongoDB cannot join the PostgreSQL transaction that records a move, and its writes cannot be blocked. Documents are
therefore copied while the source stays writable, and the copy becomes valid when the move commits in PostgreSQL.
Afterwards, retire.py removes each document from the source. If the application has changed or deleted the document
meanwhile, retire.py removes it from the copy instead.

Queries return each `_id` once, and prefer hot to warm and warm to cold. Queries read the warm collection only for time
ranges that have been moved. If a time range is already on S3, the warm collection holds just the documents that changed
while the range was being exported.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence, Set
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path

import numpy as np
import pyarrow as pa
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.documents.lake_documents import read_file_batches as read_file_batches
from tiering.lifecycle.documents.locations import DatasetCollection, movable_documents
from tiering.lifecycle.documents.locations import hot_collection as hot
from tiering.lifecycle.documents.locations import warm_collection as warm
from tiering.lifecycle.documents.moved_writes import record_leaving_ids, require_transactions
from tiering.lifecycle.documents.times import record_format
from tiering.lifecycle.documents.trash import trash_location
from tiering.lifecycle.effects import SourceChanged
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.lake.contents import as_raw_batch
from tiering.lifecycle.move_context import MoveContext, copy_step_details, verify_copy
from tiering.model import Fingerprint, State, Tier, Transition
from tiering.model.document_location import Side
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.bson.batches import (
    RawBatch,
    document_digests,
    document_keys,
    hash_batches,
    sum_id_hashes,
)
from tiering.stores.bson.columns import RAW_COLUMN, document_columns
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.key_set import KeySet
from tiering.stores.ledger.move_details import DocumentDetails, MoveDetails
from tiering.stores.ledger.records import MoveRecord, TrashStore, UnitRecord, fingerprint_from_json, fingerprint_to_json
from tiering.stores.mongo.move_journal import MoveJournal
from tiering.stores.parquet import file as parquet
from tiering.stores.pipe import read_ahead


def trash_collection(context: MoveContext) -> DatasetCollection:
    """Return the MongoDB collection in which this move keeps replaced or expired documents, so that it can be
    undone.
    """
    place = (
        hot_collection_of(context) if context.record.transition is Transition.EXPIRE else warm_collection_of(context)
    )
    return DatasetCollection(
        place.documents, f"trash_{context.dataset.name}_{context.record.move_id}", place.time_field
    )


def hot_collection_of(context: MoveContext) -> DatasetCollection:
    """Return the application's MongoDB collection (the hot tier) for the dataset that is being moved."""
    return hot(context.stores, context.dataset)


def movable_documents_of(context: MoveContext) -> DatasetCollection:
    """Return the hot collection, limited to the documents that meet the dataset's `move_when` if it has one."""
    return movable_documents(context.stores, context.dataset)


def read_first_copy(context: MoveContext) -> Generator[RawBatch]:
    """Read the hot documents for the first move of a time range.

    Raises:
        SourceChanged: No document meets `move_when` any longer, so the move is cancelled instead of copying nothing.
    """
    is_empty = True
    with closing(read_ahead(movable_documents_of(context).read(context.unit))) as batches:
        for batch in batches:
            is_empty = False
            yield batch
    if is_empty and context.dataset.move_when:
        raise SourceChanged("move", str(context.unit), "none of its documents meets `move_when` any longer")


def warm_collection_of(context: MoveContext) -> DatasetCollection:
    """Return the warm tier's MongoDB collection for the dataset that is being moved."""
    return warm(context.stores, context.dataset)


def move_journal(context: MoveContext, source: DatasetCollection) -> MoveJournal:
    """Return the journal in which a move records the documents it has copied. It is stored in the database of
    `source`.
    """
    return MoveJournal(source.documents, source.collection, context.unit, context.record.move_id)


def record_copied(context: MoveContext, source: DatasetCollection, keys: Collection[bytes]) -> None:
    """Record copied `_id`s in the move's journal. Call this before the copies become visible to readers."""
    require_transactions(source)
    with hold_lease(context):
        if source == hot_collection_of(context):
            record_leaving_ids(context.stores, context.dataset, keys)
        move_journal(context, source).record_copied(keys)


@contextmanager
def hold_lease(context: MoveContext) -> Iterator[Connection]:
    """Keep other processes from taking over this move while the `with` block writes to MongoDB.

    This is needed because MongoDB writes are not part of the PostgreSQL transactions that normally protect a move.

    Raises:
        LeaseHeld: Another process has already taken over the move. Nothing was written.
    """
    with context.stores.warm.transaction("fence", str(context.record)) as connection:
        context.stores.ledger.require_lease(connection, context.record)
        yield connection


class DocumentTally:
    """Accumulates the count, size and checksum of the MongoDB documents that a move copies, counting each `_id`
    once.
    """

    def __init__(self) -> None:
        self._prints: list[Fingerprint] = []
        self._ids = 0
        self.size_bytes = 0

    def tally_batches(self, batches: Iterable[RawBatch], scratch: Path | None) -> Iterator[RawBatch]:
        """Yield the batches of documents without duplicate `_id`s, and add them to the running count and checksum."""
        for batch in deduplicate_batches(batches, scratch):
            self.add_batch(batch)
            yield batch

    def add_batch(self, batch: RawBatch) -> None:
        """Add a batch of documents to the running count and checksum. The documents must not have been added before."""
        self._prints.append(hash_batches([batch]))
        self._ids += sum_id_hashes(document_keys(batch))
        self.size_bytes += batch.size_bytes

    @property
    def fingerprint(self) -> Fingerprint:
        """The checksum of all documents that have been added so far."""
        return sum_fingerprints(self._prints)

    def details(self, state: State) -> MoveDetails:
        """Return the checksum and size of the copied documents, to be saved with the move when it advances to
        `state`.
        """
        fingerprint = self.fingerprint
        ids_digest = _ids_digest(fingerprint.row_count, self._ids)
        details = copy_step_details(state) | MoveDetails(copied_fingerprint=fingerprint_to_json(fingerprint))
        return details | DocumentDetails(copied_bytes=self.size_bytes, ids_digest=ids_digest)


def _ids_digest(count: int, total: int) -> str:
    return f"{count}-{total % (1 << 128):032x}"


def deduplicate_batches(batches: Iterable[RawBatch], scratch: Path | None) -> Iterator[RawBatch]:
    """Drop documents whose `_id` has already been seen.

    A cursor returns a document twice if its time is changed to a later one during the scan. Only the first version is
    copied. The second version differs from that copy, so it stays in the source collection and supersedes the copy.
    """
    seen_ids = KeySet(scratch)
    for batch in batches:
        keys = document_keys(batch)
        yield without_ids(batch, seen_ids & keys)
        seen_ids.update(keys)


def without_ids(batch: RawBatch, seen_ids: Set[bytes]) -> RawBatch:
    """Drop the documents whose `_id` is in `seen_ids`."""
    if not seen_ids:
        return batch
    keys = document_keys(batch)
    dropped_keys = seen_ids & set(keys)
    return batch.take([row for row, key in enumerate(keys) if key not in dropped_keys]) if dropped_keys else batch


def with_ids(batch: RawBatch, wanted_ids: Set[bytes]) -> RawBatch:
    """Keep the documents whose `_id` is in `wanted_ids`."""
    keys = set(document_keys(batch))
    return without_ids(batch, keys - (wanted_ids & keys))


def collect_ids(context: MoveContext, batches: Iterable[RawBatch]) -> KeySet:
    """Collect the `_id`s of any number of documents."""
    return KeySet(context.stores.scratch_dir, chain.from_iterable(map(document_keys, batches)))


def sum_fingerprints(fingerprints: Iterable[Fingerprint]) -> Fingerprint:
    """Combine the checksums of several sets of documents into the checksum of all of them. The order does not
    matter.
    """
    total, *others = [*fingerprints] or [hash_batches([])]
    return sum(others, total)


def copied_fingerprint(context: MoveContext) -> Fingerprint:
    """Return the checksum of the source documents, which the move computed while it copied them."""
    fingerprint = fingerprint_from_json(context.record.details.copied_fingerprint)
    assert fingerprint is not None, "recorded by every copy"
    return fingerprint


def write_documents(context: MoveContext, target: DatasetCollection, batch: RawBatch) -> RawBatch:
    """Copy a batch of documents from the hot tier to `target`, and set aside any older versions there for undo.

    This is safe to repeat. Documents are never overwritten in place, because a process that has lost its lock must not
    replace a newer version with an older one. The move's lock is held during the replacement, and queries find the
    document in the hot tier meanwhile.

    Returns:
        The documents of the batch that are now in `target`. A document is omitted if it has changed in the source and
        `target` has a different version. That version may be newer, copied by the move of another time range.
    """
    record_format(context.stores, context.dataset, context.unit, batch)
    with hold_lease(context):
        if target.documents.insert_missing(target.collection, batch) == len(batch):
            return batch
        outdated_ids: set[bytes] = set()
        for stored_batch in target.documents.find_batches(target.collection, document_keys(batch)):
            other_versions = differing_documents(stored_batch, batch)
            if other_ids := {*document_keys(other_versions)}:
                # Read the source only now: what it still has is newer than what the target had before.
                current_ids = find_unchanged_keys(hot_collection_of(context), list(other_ids), batch)
                outdated_ids |= other_ids - current_ids
                move_to_trash(context, target, without_ids(other_versions, outdated_ids))
                replacements = without_ids(batch, {*document_keys(batch)} - current_ids)
                target.documents.insert_missing(target.collection, replacements)
        return without_ids(batch, outdated_ids)


def find_unchanged_keys(place: DatasetCollection, keys: Sequence[bytes], batch: RawBatch) -> set[bytes]:
    """Return those of the keys whose document in a collection has the same bytes as in the batch."""
    unchanged_keys: set[bytes] = set()
    for stored in place.documents.find_batches(place.collection, keys):
        unchanged_keys |= {*document_keys(stored)} - {*document_keys(differing_documents(stored, batch))}
    return unchanged_keys


def differing_documents(documents: RawBatch, batch: RawBatch) -> RawBatch:
    """Return the documents of `documents` that have no byte-identical match in the batch."""
    new_digests = {bytes(row) for row in document_digests(batch)}
    indexes = [index for index, digest in enumerate(document_digests(documents)) if bytes(digest) not in new_digests]
    return documents.take(np.array(indexes, int))


def move_to_trash(context: MoveContext, place: DatasetCollection, old_versions: RawBatch) -> None:
    """Move outdated versions of documents from the warm collection to the collection that keeps them for undo.

    Raises:
        CommitConflict: Some documents could not be removed. A killed process's transaction keeps its locks for up to 90
            s, and continuing would make the older versions visible again.
    """
    if not len(old_versions):
        return
    # The trash is written first, so a crash leaves a document in both collections and never in neither.
    trash = trash_collection(context)
    trash.documents.insert_missing(trash.collection, old_versions)
    place.documents.remove_unchanged(place.collection, old_versions, place.time_field)
    if place.documents.find_keys(place.collection, document_keys(old_versions)):
        raise errors.CommitConflict(
            "supersede",
            str(context.unit),
            "another transaction has locked the older versions of some documents in the warm collection",
            RUN_AGAIN_HINT,
        )


def verify_copied_documents(context: MoveContext, batches: Iterable[RawBatch]) -> None:
    """Compare the checksum of the documents read back from a copy with that of the source. Raise FingerprintMismatch if
    unequal.
    """
    actual = sum_fingerprints(hash_batches([batch]) for batch in batches)
    verify_copy(str(context.unit), copied_fingerprint(context), actual, context.record.bytes_after)


def verify_file(context: MoveContext) -> None:
    """Read back the Parquet file that a move of documents wrote, and verify its hash, its BSON and its typed columns.

    Raises:
        FingerprintMismatch, CorruptCopy: The file differs from what was written.
    """
    columns = document_columns(context.dataset)

    def read_documents() -> Iterator[RawBatch]:
        with lake_file.open_lake_file(context.stores, lake_file.written_record(context)) as file:
            for batch in parquet.read_parquet_batches(file, columns):
                raw = as_raw_batch(batch.column(RAW_COLUMN))
                retyped_batch, _ = to_lake_batch(raw, context.dataset)
                if not _doubles_as_bits(retyped_batch).equals(_doubles_as_bits(batch.cast(retyped_batch.schema))):
                    raise errors.CorruptCopy(
                        "verify",
                        str(context.unit),
                        "the typed columns of the lake file on S3 differ from the complete documents in the same file",
                        "Both copies are kept: the original documents and the file on S3. See "
                        "docs/runbooks/quarantine.md.",
                    )
                yield raw

    verify_copied_documents(context, read_documents())


def _doubles_as_bits(batch: pa.RecordBatch) -> pa.RecordBatch:
    """View doubles as 64-bit integers, so that NaN equals itself and -0 differs from 0."""
    arrays = [a.view(pa.int64()) if pa.types.is_float64(a.type) else a for a in batch.columns]
    return pa.RecordBatch.from_arrays(arrays, batch.schema.names)


def prepare_commit(
    context: MoveContext,
    source: DatasetCollection,
    read_copied_ids: Callable[[MoveContext], KeySet],
    steps: Sequence[Callable[[MoveContext], MoveRecord]],
) -> MoveContext:
    """Record which documents a move has copied, so that they can be removed from the source after the commit.

    If the application has deleted some of them meanwhile, `steps` (copy and verify) are repeated first. Otherwise
    other Iceberg engines would return the deleted documents until the next merge. The steps are repeated only once,
    so that continuous deletes cannot stall the move.
    """
    present_ids = source.read_ids(context.unit)
    # The source usually has exactly the copied `_id`s. The digest proves that without reading the copy.
    if context.record.documents.ids_digest == _ids_digest(len(present_ids), sum_id_hashes(present_ids)):
        record_copied(context, source, present_ids)
        return context
    copied_ids = read_copied_ids(context)
    # An empty copy would fail its verification, except that `read_first_copy` cancels a move with a condition.
    if (present_ids or source.condition) and copied_ids - present_ids:
        context = context.with_record(context.advance_and_commit(State.SEALED))
        for step in steps:
            context = context.with_record(step(context))
        copied_ids = read_copied_ids(context)
    record_copied(context, source, copied_ids)
    return context


def read_file_ids(context: MoveContext) -> KeySet:
    """Read the `_id`s of the documents in the file that the move has written."""
    record = lake_file.written_record(context)
    return collect_ids(context, read_file_batches(context.stores, context.dataset, record))


def record_warm_unit(context: MoveContext, connection: Connection) -> None:
    """Record that the move's time range is now stored in the warm collection."""
    move = context.record
    unit = UnitRecord(
        move.unit, Tier.WARM, warm_collection_of(context).collection, False, move.row_count, move.bytes_after
    )
    context.put_unit(connection, unit)


def trash_superseded(context: MoveContext, connection: Connection) -> bool:
    """Register the old document versions that this move replaced, so that the cleanup job deletes them later.

    Call this in the transaction that commits the move. Return whether there are any such versions.
    """
    trash = trash_collection(context)
    if has_any := trash.documents.exists(trash.collection):
        context.record_trash(connection, TrashStore.DOCUMENTS, trash_location(trash, Side.WARM))
    return has_any
