"""Helpers for copying and verifying documents, shared by all moves of MongoDB datasets.

MongoDB and the ledger have no common transaction, and writes cannot be blocked. The copy is therefore made while the
source stays writable, and the ledger's commit makes it authoritative. Afterwards, retire.py removes each document
either from the source or, if the application has changed or deleted it meanwhile, from the copy.

Readers see each `_id` once, preferring hot to warm to cold. Warm documents are visible in the ranges of warm units, and
in those of cold units, where they are documents that changed during the export.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import contextmanager
from itertools import chain
from pathlib import Path

import numpy as np
import pyarrow as pa
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.documents.lake_documents import read_file_batches as read_file_batches
from tiering.lifecycle.documents.locations import DatasetCollection
from tiering.lifecycle.documents.locations import hot_collection as hot
from tiering.lifecycle.documents.locations import warm_collection as warm
from tiering.lifecycle.documents.times import record_format
from tiering.lifecycle.documents.trash import trash_location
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
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_from_json, fingerprint_to_json
from tiering.stores.mongo.move_journal import MoveJournal
from tiering.stores.parquet import file as parquet


def trash_collection(context: MoveContext) -> DatasetCollection:
    """Return the move's trash collection, which keeps superseded documents until the undo window ends."""
    place = (
        hot_collection_of(context) if context.record.transition is Transition.EXPIRE else warm_collection_of(context)
    )
    return DatasetCollection(
        place.documents, f"trash_{context.dataset.name}_{context.record.move_id}", place.time_field
    )


def hot_collection_of(context: MoveContext) -> DatasetCollection:
    """Return the hot collection of the move's dataset."""
    return hot(context.stores, context.dataset)


def warm_collection_of(context: MoveContext) -> DatasetCollection:
    """Return the warm collection of the move's dataset."""
    return warm(context.stores, context.dataset)


def move_journal(context: MoveContext, source: DatasetCollection) -> MoveJournal:
    """Return the move's journal in the database of one of its sources."""
    return MoveJournal(source.documents, context.unit, context.record.move_id)


def record_copied(context: MoveContext, source: DatasetCollection, keys: Iterable[bytes]) -> None:
    """Record copied `_id`s in the move's journal. Call this before the copies become visible to readers."""
    with hold_lease(context):
        move_journal(context, source).record_copied(source.collection, keys)


@contextmanager
def hold_lease(context: MoveContext) -> Iterator[Connection]:
    """Prevent a takeover of the move's lease during a write to MongoDB, which the ledger's transactions do not cover.

    Raises:
        LeaseHeld: another run has already taken over; nothing was written.
    """
    with context.stores.warm.transaction("fence", str(context.record)) as connection:
        context.stores.ledger.require_lease(connection, context.record)
        yield connection


class DocumentTally:
    """Counts and fingerprints the documents that are copied, each `_id` once."""

    def __init__(self) -> None:
        self._prints: list[Fingerprint] = []
        self._ids = 0
        self.size_bytes = 0

    def tally_batches(self, batches: Iterable[RawBatch], scratch: Path | None) -> Iterator[RawBatch]:
        """Yield the batches without repeated `_id`s, and add them to the tally."""
        for batch in deduplicate_batches(batches, scratch):
            self.add_batch(batch)
            yield batch

    def add_batch(self, batch: RawBatch) -> None:
        """Add documents that are not in the tally yet."""
        self._prints.append(hash_batches([batch]))
        self._ids += sum_id_hashes(document_keys(batch))
        self.size_bytes += batch.size_bytes

    @property
    def fingerprint(self) -> Fingerprint:
        """The fingerprint of all documents so far."""
        return sum_fingerprints(self._prints)

    def details(self, state: State) -> MoveDetails:
        """Return the move details that describe the copy, given the state that the move advances to."""
        fingerprint = self.fingerprint
        ids_digest = _ids_digest(fingerprint.row_count, self._ids)
        details = copy_step_details(state) | MoveDetails(copied_fingerprint=fingerprint_to_json(fingerprint))
        return details | DocumentDetails(copied_bytes=self.size_bytes, ids_digest=ids_digest)


def _ids_digest(count: int, total: int) -> str:
    return f"{count}-{total % (1 << 128):032x}"


def deduplicate_batches(batches: Iterable[RawBatch], scratch: Path | None) -> Iterator[RawBatch]:
    """Drop documents whose `_id` has already been seen.

    A cursor returns a document twice if its time is changed to a later one during the scan. The first version is
    copied; the second differs from the copy, so it stays in the source and supersedes it.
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
    """Sum the fingerprints of parts, column by column. Fingerprints do not depend on row order."""
    total, *others = [*fingerprints] or [hash_batches([])]
    return sum(others, total)


def copied_fingerprint(context: MoveContext) -> Fingerprint:
    """Return the fingerprint that was computed during the copy, from the bytes that the source sent."""
    fingerprint = fingerprint_from_json(context.record.details.copied_fingerprint)
    assert fingerprint is not None, "recorded by every copy"
    return fingerprint


def write_documents(context: MoveContext, target: DatasetCollection, batch: RawBatch) -> RawBatch:
    """Write hot documents to a collection, moving other versions of them to the move's trash. Idempotent.

    Documents are never overwritten, because a run that has lost its lease must not replace a newer version with an
    older one. The lease is fenced during the exchange, and readers find the document in its source meanwhile.

    Returns:
        The documents that the collection now has. A document is omitted if it has changed in the source and the
        collection has another version, which may be newer: its time changed and another unit's move copied it.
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
    """Move superseded documents of the warm collection to the move's trash.

    Raises:
        CommitConflict: some could not be removed. A killed run's transaction holds its locks for up to 90 s, and
            continuing would make the older version visible again.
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
    """Compare a copy, read back in full, with what its source sent. Raises FingerprintMismatch if they differ."""
    actual = sum_fingerprints(hash_batches([batch]) for batch in batches)
    verify_copy(str(context.unit), copied_fingerprint(context), actual, context.record.bytes_after)


def verify_file(context: MoveContext) -> None:
    """Read the move's lake file back and verify its hash, its documents, and that its typed columns match them.

    Raises:
        FingerprintMismatch, CorruptCopy: the file differs from what was written.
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
    """Record the copied documents in the move's journal, in preparation for the commit.

    If some of them have since been removed from the source, `steps` (copy and verify) are repeated first. Otherwise
    readers would see those documents again until the source is cleaned up. The steps are repeated only once, so that
    steady deletes cannot stall the move.
    """
    present_ids = source.read_ids(context.unit)
    # The source usually has exactly the copied `_id`s. The digest proves that without reading the copy.
    if context.record.documents.ids_digest == _ids_digest(len(present_ids), sum_id_hashes(present_ids)):
        record_copied(context, source, present_ids)
        return context
    copied_ids = read_copied_ids(context)
    if present_ids and copied_ids - present_ids:  # an empty copy would fail its verification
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
    context.stores.ledger.put_unit(connection, unit)


def trash_superseded(context: MoveContext, connection: Connection) -> bool:
    """Register the documents that `write_documents` replaced as trash, in the commit's transaction.

    Return whether any exist.
    """
    trash = trash_collection(context)
    if has_any := trash.documents.exists(trash.collection):
        context.record_trash(connection, "documents", trash_location(trash, Side.WARM))
    return has_any
