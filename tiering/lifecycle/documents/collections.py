"""What the moves of MongoDB datasets share: copying, verifying and retiring documents.

MongoDB and the ledger have no common transaction, and writes cannot be blocked. The copy is therefore made while the
source stays writable, and the ledger's commit makes it authoritative. Afterwards, only the source documents that are
still byte-identical to the copy are removed, once they are in the trash. A document that changed meanwhile stays,
supersedes the copy for every reader, and is applied by the next merge.

Readers see each `_id` once, preferring hot to warm to cold. Warm documents are visible in the ranges of warm units, and
in those of cold units, where they are documents that changed during the export.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC
from functools import partial
from itertools import chain, islice

import numpy as np
import pyarrow as pa
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.documents.locations import DatasetCollection, hot, warm
from tiering.lifecycle.documents.older_versions import hide_in_other_files
from tiering.lifecycle.documents.times import record_format
from tiering.lifecycle.documents.trash import trash_location
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.move_context import MoveContext, made_at, verify_copy
from tiering.model import FINGERPRINT_VERSION, Column, Dataset, Fingerprint, Form, State, Transition
from tiering.model.text import plural
from tiering.stores.bson.batches import RawBatch, digests, hash_batches, ids, sum_of_ids
from tiering.stores.bson.columns import RAW_COLUMN, document_columns
from tiering.stores.bson.typed import typed
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_from_json, fingerprint_to_json
from tiering.stores.ledger.superseded import put_superseded
from tiering.stores.opening import Stores
from tiering.stores.parquet import file as parquet
from tiering.stores.pipe import map_behind
from tiering.stores.postgres import fingerprint as pghash

LANES = 3
"""Batches that are retired at a time. MongoDB uses one core for each, and then waits for its journal."""

RECOPIES_MAX = 3
"""How often a copy is repeated because source documents were deleted meanwhile, before the move fails."""


def trash_of(work: MoveContext) -> DatasetCollection:
    """Return the move's trash collection, which keeps superseded documents until the undo window ends."""
    place = hot_of(work) if work.record.transition is Transition.EXPIRE else warm_of(work)
    return DatasetCollection(place.documents, f"trash_{work.dataset.name}_{work.record.move_id}", place.time_field)


def hot_of(work: MoveContext) -> DatasetCollection:
    """Return the hot collection of the move's dataset."""
    return hot(work.stores, work.dataset)


def warm_of(work: MoveContext) -> DatasetCollection:
    """Return the warm collection of the move's dataset."""
    return warm(work.stores, work.dataset)


# -- copying ----------------------------------------------------------------------------------------------------


@contextmanager
def fenced(work: MoveContext) -> Iterator[None]:
    """Prevent a takeover of the move's lease during a write to MongoDB, which our transactions do not cover.

    Raises:
        LeaseHeld: another run has already taken over; nothing was written.
    """
    with work.stores.warm.transaction("fence", str(work.record)) as connection:
        work.stores.ledger.require_lease(connection, work.record)
        yield


class DocumentTally:
    """Counts and fingerprints the documents that are copied, each `_id` once."""

    def __init__(self) -> None:
        self._prints: list[Fingerprint] = []
        self._ids = 0
        self.size_bytes = 0

    def passing(self, batches: Iterable[RawBatch]) -> Iterator[RawBatch]:
        """Yield the batches without repeated `_id`s, and add them to the tally."""
        for batch in deduplicated(batches):
            self.note(batch)
            yield batch

    def note(self, batch: RawBatch) -> None:
        """Add documents that are not in the tally yet."""
        self._prints.append(hash_batches([batch]))
        self._ids += sum_of_ids(ids(batch))
        self.size_bytes += batch.size_bytes

    @property
    def fingerprint(self) -> Fingerprint:
        """The fingerprint of all documents so far."""
        return sum_of(self._prints)

    def details(self, state: State) -> MoveDetails:
        """Return the move details that describe the copy, given the state that the move advances to."""
        fingerprint = self.fingerprint
        ids_digest = _ids_digest(fingerprint.row_count, self._ids)
        return MoveDetails(copied_fingerprint=fingerprint_to_json(fingerprint), ids_digest=ids_digest) | made_at(state)


def _ids_digest(count: int, total: int) -> str:
    return f"{count}-{total % (1 << 128):032x}"


def deduplicated(batches: Iterable[RawBatch]) -> Iterator[RawBatch]:
    """Drop documents whose `_id` has already been seen.

    A cursor returns a document twice if its time is changed to a later one during the scan. The first version is
    copied; the second differs from the copy, so it stays in the source and supersedes it.
    """
    seen: set[bytes] = set()
    for whole in batches:
        batch = unseen(whole, seen)
        seen.update(ids(batch))
        yield batch


def unseen(batch: RawBatch, seen: Set[bytes]) -> RawBatch:
    """Drop the documents whose `_id` is in `seen`."""
    kept = [index for index, identity in enumerate(ids(batch)) if identity not in seen] if seen else []
    return batch if not seen or len(kept) == len(batch) else batch.take(kept)


def sum_of(prints: Iterable[Fingerprint]) -> Fingerprint:
    """Sum the fingerprints of parts, column by column. Fingerprints do not depend on row order."""
    total, *others = [*prints] or [hash_batches([])]
    for part in others:
        columns = tuple(
            replace(a, value_count=a.value_count + b.value_count, hash_sum=(a.hash_sum + b.hash_sum) % (1 << 64))
            for a, b in zip(total.columns, part.columns, strict=True)
        )
        total = Fingerprint(total.row_count + part.row_count, columns, total.version)
    return total


def copied_fingerprint(work: MoveContext) -> Fingerprint:
    """Return the fingerprint that was computed during the copy, from the bytes that the source sent."""
    fingerprint = fingerprint_from_json(work.record.details.copied_fingerprint)
    assert fingerprint is not None, "recorded by every copy"
    return fingerprint


def raw_of(column: pa.Array) -> RawBatch:
    """View a lake file's raw BSON column as a batch, without copying."""
    _, offsets, data = column.buffers()
    ends = np.frombuffer(offsets, np.int32)[column.offset : column.offset + len(column) + 1].astype(np.int64)
    return RawBatch(memoryview(data), ends)


def fingerprint_file(
    dataset: Dataset, batches: Iterable[pa.RecordBatch], columns: tuple[Column, ...], version: int = FINGERPRINT_VERSION
) -> Fingerprint:
    """Fingerprint the batches of a lake file: its raw documents or, for a table, the given columns in `version`."""
    if dataset.form is Form.DOCUMENTS:
        return hash_batches(raw_of(batch.column(RAW_COLUMN)) for batch in batches)
    return pghash.fingerprint_batches(batches, columns, dataset.key, version)


def file_batches(stores: Stores, dataset: Dataset, record: UnitRecord) -> Iterator[RawBatch]:
    """Verify a lake file's hash and read its documents as raw BSON."""
    columns = tuple(c for c in document_columns(dataset) if c.name == RAW_COLUMN)
    with lake_file.fetched(stores, record) as file:
        for batch in parquet.read_parquet_batches(file, columns):
            yield raw_of(batch.column(RAW_COLUMN))


def put(work: MoveContext, place: DatasetCollection, batch: RawBatch) -> RawBatch:
    """Write hot documents to a collection, moving other versions of them to the move's trash. Idempotent.

    Documents are never overwritten, because a run that has lost its lease must not replace a newer version with an
    older one. The lease is fenced during the exchange, and readers find the document in its source meanwhile.

    Returns:
        The documents that the collection now has. A document is omitted if it has changed in the source and the
        collection has another version, which may be newer: its time changed and another unit's move copied it.
    """
    record_format(work.stores, work.dataset, work.unit, batch)
    with fenced(work):
        if place.documents.insert_missing(place.collection, batch) == len(batch):
            return batch
        others = differing(place.documents.find(place.collection, ids(batch)), batch)
        if not len(others):
            return batch
        # Read the source only now: what it still has is newer than what the target had before.
        source = hot_of(work)
        now = source.documents.find(source.collection, ids(others))
        outdated = {*ids(others)} - {*ids(now)} | {*ids(differing(now, batch))}
        batch = unseen(batch, outdated)
        displace(work, place, unseen(others, outdated))
        place.documents.insert_missing(place.collection, batch)
        return batch


def differing(present: RawBatch, batch: RawBatch) -> RawBatch:
    """Return the documents of `present` that have no byte-identical match in the batch."""
    new = {bytes(row) for row in digests(batch)}
    return present.take(np.array([i for i, row in enumerate(digests(present)) if bytes(row) not in new], int))


def displace(work: MoveContext, place: DatasetCollection, older: RawBatch) -> None:
    """Move superseded documents of the warm collection to the move's trash.

    Raises:
        CommitConflict: some could not be removed. A killed run's transaction holds its locks for up to 90 s, and
            continuing would make the older version visible again.
    """
    if not len(older):
        return
    trash = trash_of(work)
    trash.documents.insert_missing(trash.collection, older)
    place.documents.remove_unchanged(place.collection, older, place.time_field)
    if len(place.documents.find(place.collection, ids(older))):
        raise errors.CommitConflict(
            "supersede", str(work.unit), "another transaction has locked the superseded documents", "Run it again."
        )


def verify_written(work: MoveContext, written: Iterable[RawBatch]) -> None:
    """Compare a copy, read back in full, with what its source sent. Raises FingerprintMismatch if they differ."""
    actual = sum_of(hash_batches([batch]) for batch in written)
    verify_copy(str(work.unit), copied_fingerprint(work), actual, work.record.bytes_after)


def verify_file(work: MoveContext) -> None:
    """Read the move's lake file back and verify its hash, its documents, and that its typed columns match them.

    Raises:
        FingerprintMismatch, CorruptCopy: the file differs from what was written.
    """
    columns = document_columns(work.dataset)

    def documents() -> Iterator[RawBatch]:
        with lake_file.fetched(work.stores, lake_file.written_unit(work)) as file:
            for batch in parquet.read_parquet_batches(file, columns):
                raw = raw_of(batch.column(RAW_COLUMN))
                again, _ = typed(raw, work.dataset)
                if not _bits(again).equals(_bits(batch.cast(again.schema))):
                    raise errors.CorruptCopy(
                        "verify", str(work.unit), "its typed columns differ from its documents", "Both copies are kept."
                    )
                yield raw

    verify_written(work, documents())


def _bits(batch: pa.RecordBatch) -> pa.RecordBatch:
    """View doubles as 64-bit integers, so that NaN equals itself and -0 differs from 0."""
    arrays = [a.view(pa.int64()) if pa.types.is_float64(a.type) else a for a in batch.columns]
    return pa.RecordBatch.from_arrays(arrays, batch.schema.names)


def recopy_if_outdated(
    work: MoveContext,
    source: DatasetCollection,
    copied: Callable[[MoveContext], set[bytes]],
    steps: Sequence[Callable[[MoveContext], MoveRecord]],
) -> MoveContext:
    """Repeat `steps` (copy and verify) while the copy has documents that are no longer in the source.

    Raises:
        CopyOutdated: documents were deleted during every attempt.
    """
    for attempt in range(RECOPIES_MAX + 1):
        try:
            require_nothing_deleted(work, source, copied)
            break
        except CopyOutdated:
            if attempt == RECOPIES_MAX:
                raise
            work = work.at(work.advance_and_commit(State.SEALED))
            for step in steps:
                work = work.at(step(work))
    return work


def file_ids(work: MoveContext) -> set[bytes]:
    """Read the `_id`s of the documents in the file that the move has written."""
    written = lake_file.written_unit(work)
    return {identity for batch in file_batches(work.stores, work.dataset, written) for identity in ids(batch)}


def trash_superseded(work: MoveContext, connection: Connection) -> bool:
    """Hand the documents that `put` replaced to the sweep, in the commit's transaction; return whether any exist."""
    trash = trash_of(work)
    if has_any := trash.documents.exists(trash.collection):
        work.trash(connection, "documents", trash_location(trash, "warm"))
    return has_any


def require_nothing_deleted(
    work: MoveContext, place: DatasetCollection, copied: Callable[[MoveContext], set[bytes]]
) -> None:
    """Raise CopyOutdated if copied documents were deleted from the source or have left the unit.

    Usually the sum of hashes shows that the source has exactly the copied `_id`s; otherwise the sets are compared.
    """
    present = place.ids(work.unit)
    if work.record.details.ids_digest == _ids_digest(len(present), sum_of_ids(present)):
        return
    vanished = len(copied(work) - present)
    if vanished:
        raise CopyOutdated(
            "commit",
            str(work.unit),
            f"{plural(vanished, 'document')} left the unit during the copy (deleted, or given another time)",
            "The unit will be copied again.",
        )


class CopyOutdated(errors.TransientError):
    """The copy has documents that were deleted from the source; committing it would resurrect them."""


# -- after the commit -------------------------------------------------------------------------------------------


def retire_source(work: MoveContext) -> None:
    """Copy the source to the trash, then remove the documents that the committed copy holds unchanged. Idempotent.

    The unit's next move is not sealed until this has finished.
    """
    if not work.record.details.has_unretired_source:
        return
    for side, trash in (work.record.details.trash_collections or {}).items():
        place = hot_of(work) if side == "hot" else warm_of(work)
        with fenced(work):
            place.documents.copy_range(place.collection, trash, place.time_field, work.unit.begin, work.unit.end)
    if work.record.transition in (Transition.HOT_TO_WARM, Transition.MERGE):
        hide_in_other_files(work)
    for place in _places_to_empty(work):
        _remove_unchanged(work, place)
    if work.record.details.object_key:
        _record_superseded(work)
    work.advance_and_commit(work.record.state, details=MoveDetails(has_unretired_source=None))


def _remove_unchanged(work: MoveContext, place: DatasetCollection) -> None:
    """Remove in rounds with one fence each. Overlapping fences would keep a takeover waiting until the end."""
    remove = partial(place.documents.remove_unchanged, place.collection, time_field=place.time_field)
    batches = _to_remove(work, place)
    for first in batches:
        with fenced(work):
            list(map_behind(remove, chain([first], islice(batches, 3 * LANES - 1)), LANES))


def _record_superseded(work: MoveContext) -> None:
    """Record the file's documents whose time has changed to outside the unit, which no merge of the unit would find.

    Doing this once is enough: a document that is in no collection now can only return as a new document.
    """
    for keys in map_behind(partial(moved_away, work), _copy_batches(work), LANES):
        if keys:
            with work.stores.warm.transaction("supersede", str(work.unit)) as connection:
                work.stores.ledger.require_lease(connection, work.record)
                put_superseded(connection, work.unit, keys)


def moved_away(work: MoveContext, batch: RawBatch) -> list[bytes]:
    """Return the `_id`s of a file's documents that the hot or warm collection has with a time outside the unit."""
    found = (place.documents.find(place.collection, ids(batch)) for place in (hot_of(work), warm_of(work)))
    return [key for left in found for key in _keys_outside_unit(work, left)]


def _keys_outside_unit(work: MoveContext, left: RawBatch) -> list[bytes]:
    """Return the `_id`s of the documents that now belong to another unit, or to none."""
    if not len(left):
        return []
    unit, times = work.unit, typed(left, work.dataset)[0].column(work.dataset.time_column).to_pylist()
    known = zip(ids(left), times, strict=True)
    return [key for key, at in known if at is None or not unit.begin <= at.replace(tzinfo=UTC) < unit.end]


def _to_remove(work: MoveContext, place: DatasetCollection) -> Iterator[RawBatch]:
    """Read the documents of the copy that may still be in a source."""
    if work.record.transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
        yield from _copy_batches(work)  # all of them, unless an earlier attempt removed some
        return
    present = place.ids(work.unit)
    for batch in _copy_batches(work) if present else ():
        wanted = [index for index, identity in enumerate(ids(batch)) if identity in present]
        if wanted:
            yield batch.take(wanted)


def _places_to_empty(work: MoveContext) -> list[DatasetCollection]:
    """Return the collections to remove from. This depends on the move, because its unit may have moved on since."""
    if work.record.transition is Transition.WARM_TO_COLD:
        return [warm_of(work)]
    is_cold_merge = work.record.transition is Transition.MERGE and work.record.details.object_key
    return [hot_of(work), warm_of(work)] if is_cold_merge else [hot_of(work)]


def _copy_batches(work: MoveContext) -> Iterator[RawBatch]:
    """Read the copy that the move made: a lake file, the trash collection or the warm range."""
    record = work.record
    if record.details.object_key:
        return file_batches(work.stores, work.dataset, lake_file.written_unit(work))
    if record.transition is Transition.EXPIRE:
        return trash_of(work).read(work.unit)
    return warm_of(work).read(work.unit)
