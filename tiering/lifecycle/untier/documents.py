"""`tiering untier` for MongoDB: insert a time range's moved documents back into the hot collection, byte for byte.

If the hot collection already has a document with the same `_id`, that version is kept, unless the two versions
conflict. After a conflict, no document of that time range is
moved back. Otherwise the returned documents would exist both in the hot collection and in the moved copy, and updates
to them would look like conflicts too.

The application sees each batch of returned documents immediately, and may delete some of them. A journal beside the
collection therefore lists the documents that have returned, so that a repeated run leaves them out.

A document that one of the application's indexes rejects is left behind ("withheld"), and the others return. The whole
moved copy is then kept until a later run has no rejected documents.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.documents import collections
from tiering.lifecycle.documents.conflicts import ConflictFinder, VersionPair
from tiering.lifecycle.documents.guard import record_conflicts
from tiering.lifecycle.documents.moved_writes import try_update_validator
from tiering.lifecycle.documents.trash import trash_location
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.stores.untier_journal import InsertJournal, forget_journal, has_entries, list_withheld
from tiering.lifecycle.untier.effects import (
    CommitRecall,
    DocumentsWithheld,
    Handover,
    UntierEffects,
    verify_returned_rows,
)
from tiering.model import Dataset, State, Tier, Transition, Unit
from tiering.model.document_location import Side
from tiering.model.text import plural
from tiering.policy.obstacles import Obstacle
from tiering.policy.spans import overlaps_any
from tiering.stores.bson.batches import RawBatch, hash_batches
from tiering.stores.bson.text import format_id
from tiering.stores.ledger.kept_ranges import kept_ranges
from tiering.stores.ledger.records import TrashStore, UnitRecord
from tiering.stores.ledger.superseded import clear_superseded, list_superseded
from tiering.stores.mongo.move_journal import forget_entries
from tiering.stores.mongo.ttl import count_expired, list_ttl_indexes
from tiering.stores.opening import Stores
from tiering.stores.progress import Progress


class DocumentUntier(UntierEffects):
    """Moves one time range of a MongoDB collection back to the hot tier, in batches."""

    def is_half_copied(self, stores: Stores, dataset: Dataset, unit: Unit) -> bool:
        """Return whether an earlier `tiering untier` has already put some of the time range's documents into the hot
        collection.

        If the moved copy then stayed in use, deleting such a document would make its moved version visible again.
        """
        return has_entries(stores.hot_documents, unit, _last_hot_move_id(stores, unit))

    def prepare_hot_store(self, stores: Stores, dataset: Dataset) -> None:
        """Do nothing. A collection needs no preparation, and the documents are checked when they are copied."""

    def recall(self, stores: Stores, dataset: Dataset, old_copy: UnitRecord, actor: str, commit: CommitRecall) -> None:
        """Copy a time range's documents to the hot collection.

        All of the work is done inside `commit`, while the time range is locked, because the inserts cannot be rolled
        back.
        """
        commit(self._copy_to_hot)

    @contextmanager
    def _copy_to_hot(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> Iterator[None]:
        """Insert a time range's moved documents into the hot collection, and then run the `with` block.

        Raises:
            FingerprintMismatch, CorruptCopy: The Parquet file does not match Tiering's metadata. Nothing was changed.
            SchemaMismatch: A TTL index would delete documents. Nothing was changed.
            DocumentsWithheld: Indexes reject some documents. The moved copy stays in use.
            DocumentConflict: A document in the hot collection conflicts with its moved version. The moved copy stays in
                use.
        """
        stores = context.stores
        dataset = context.dataset
        # Each check reads the whole unit before the first insert, because the application sees an insert at once.
        if old_copy.tier is Tier.COLD and old_copy.fingerprint:
            actual = hash_batches(collections.read_file_batches(stores, dataset, old_copy))
            verify_returned_rows(old_copy.unit, old_copy.row_count, old_copy.fingerprint, actual)
        _require_unexpired(context, _read_returning(context, connection, old_copy))
        finder = ConflictFinder(stores, dataset)
        journal = InsertJournal(
            stores.hot_documents,
            dataset.hot_collection,
            old_copy.unit,
            _last_hot_move_id(stores, context.unit),
            lambda key, hot, moved: finder.is_open(VersionPair(key, hot, moved)),
            stores.scratch_dir,
        )
        batches = map(journal.without_returned, _read_returning(context, connection, old_copy))
        if count := sum(len(finder.find_conflicts_with(batch)) for batch in batches):
            raise record_conflicts(stores, dataset, "untier", old_copy.unit.name, count)

        progress = Progress("untier", str(old_copy.unit), old_copy.row_count, "document")
        for batch in progress.track(_read_returning(context, connection, old_copy)):
            journal.insert_once(batch)
        # The application may have written conflicting documents since the check.
        if journal.conflicting_keys:
            raise record_conflicts(stores, dataset, "untier", old_copy.unit.name, len(journal.conflicting_keys))
        if journal.refusals:
            journal.record_withheld()
            raise _withheld_error(dataset, old_copy.unit, journal)
        yield

    def retire_warm_copy(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> None:
        """Record that the time range's documents in the warm collection are obsolete, so that the cleanup job deletes
        them.
        """
        clear_superseded(connection, old_copy.unit)
        trash_warm_range(context, connection)

    def hand_over_rows(
        self, stores: Stores, dataset: Dataset, unit: Unit, now: datetime, actor: str
    ) -> dict[str, Handover]:
        """Delete the journal of the documents that were moved back. Return an empty result, because they are all hot
        already.
        """
        forget_journal(stores.hot_documents, unit)
        forget_entries([stores.hot_documents], unit)
        try_update_validator(stores, dataset)
        return {}


def find_withheld_documents(stores: Stores, dataset: Dataset) -> Iterator[Obstacle]:
    """Report the time ranges that `tiering untier` could not finish because an index rejected some of their
    documents.
    """
    if not (causes := list_withheld(stores.hot_documents, dataset.name)):
        return
    with stores.warm.transaction("list kept ranges of", dataset.name, read_only=True) as connection:
        ranges = kept_ranges(connection, dataset.name)
    for record in stores.ledger.units(dataset.name, fingerprints=False):
        unit = record.unit
        if unit.name in causes and overlaps_any(unit.begin, unit.end, ranges):
            cause = f"`tiering untier` has withheld documents of {unit.name}: {causes[unit.name]}"
            yield Obstacle(cause, _describe_remedy(dataset))


def _withheld_error(dataset: Dataset, unit: Unit, journal: InsertJournal) -> DocumentsWithheld:
    examples = ", ".join(map(format_id, journal.withheld_examples))
    cause = (
        f"some documents cannot be moved back into the collection. Tiering withheld {journal.describe_refusals()} "
        f"(for example, those with the _id {examples})"
    )
    error = DocumentsWithheld("untier", unit.name, cause, _describe_remedy(dataset))
    error.withheld_count = journal.refusals.total()
    return error


def _describe_remedy(dataset: Dataset) -> str:
    return (
        f"Drop or change the index, or remove the withheld documents with `tiering delete {dataset.name} --where "
        '"CONDITION" --reason "REASON"`. The condition must select only those documents. Then run the same '
        "untier again. Until then, Tiering keeps its copy of the time range."
    )


def _read_returning(context: MoveContext, connection: Connection, old_copy: UnitRecord) -> Iterator[RawBatch]:
    """Yield batches with the current version of each moved document of a time range.

    If a cold time range also has documents in the warm collection, they changed during the export, and so take
    precedence over the Parquet file.
    """
    yield from collections.warm_collection_of(context).read(old_copy.unit)
    if old_copy.tier is Tier.COLD:
        superseded = list_superseded(connection, context.dataset.name, old_copy.unit.begin)
        superseded_ids = collections.warm_collection_of(context).read_ids(old_copy.unit)
        superseded_ids.update(entry.key for entry in superseded)
        for batch in collections.read_file_batches(context.stores, context.dataset, old_copy):
            yield collections.without_ids(batch, superseded_ids)


def _require_unexpired(context: MoveContext, batches: Iterator[RawBatch]) -> None:
    """Raise SchemaMismatch if a TTL index would delete any of these documents as soon as they are inserted.

    The batches are read only if the collection has a TTL index.
    """
    server = context.stores.hot_documents
    collection = context.dataset.hot_collection
    if not (indexes := list_ttl_indexes(server, collection)):
        return
    counts = Counter[str]()
    for batch in batches:
        # Adding Counters drops the zero counts, so only the indexes that would delete a document remain.
        counts += Counter({index["name"]: count_expired(server, collection, index, batch) for index in indexes})
    for name, count in counts.items():
        cause = (
            f"the collection's TTL index {name} would at once delete {plural(count, 'document')} of {context.unit.name}"
        )
        hint = (
            "Drop the index or lengthen its TTL. If those documents are meant to expire, remove them with "
            f"`tiering delete {context.dataset.name} --where CONDITION`."
        )
        raise errors.SchemaMismatch("untier into", collection, cause, hint)


def _last_hot_move_id(stores: Stores, unit: Unit) -> int:
    """Return the id of the time range's last move out of the hot collection, or 0.

    The journal of `tiering untier` is tied to this id, so a new move invalidates earlier journal entries.
    """
    moves = stores.ledger.moves(unit.dataset, tuple(State), unit.begin)
    return max((m.move_id for m in moves if m.transition in (Transition.HOT_TO_WARM, Transition.MERGE)), default=0)


def trash_warm_range(context: MoveContext, connection: Connection) -> None:
    """Mark a time range's documents in the warm collection for deletion by the cleanup job.

    Queries ignore those documents while the time range is hot.
    """
    context.record_trash(
        connection,
        TrashStore.DOCUMENTS,
        trash_location(collections.warm_collection_of(context), Side.WARM, context.unit),
    )
