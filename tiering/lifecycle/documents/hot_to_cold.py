"""Move MongoDB documents from the hot collection directly to a Parquet file on S3, if the policy has no warm tier.

Skipping the warm collection saves an insert and a delete of each document on every replica. The move is recorded as
HOT_TO_WARM with an S3 target (`MoveKind.HOT_TO_COLD`), so all rules for leaving the hot tier apply to it. As with any
export to S3, an undo puts the documents into the warm collection.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from tiering.lifecycle.documents import collections
from tiering.lifecycle.documents.conflicts import read_by_keys
from tiering.lifecycle.documents.guard import ReplacementGuard
from tiering.lifecycle.documents.hot_to_warm import DocumentHotToWarm, has_undone_copy, remove_copy
from tiering.lifecycle.documents.moved_writes import update_validator
from tiering.lifecycle.documents.trash import record_source
from tiering.lifecycle.documents.validate import DocumentValidator
from tiering.lifecycle.documents.warm_to_cold import DocumentWarmToCold, write_document_file
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.moves import passes_warm_tier
from tiering.model import State, Transition
from tiering.model.document_location import Side
from tiering.stores.bson.batches import RawBatch, document_keys
from tiering.stores.ledger.move_details import DocumentDetails
from tiering.stores.ledger.records import MoveKind, MoveRecord


def goes_directly_to_lake(context: MoveContext) -> bool:
    """Return whether a move writes documents straight to S3, skipping the warm collection.

    Once the move has started writing, the answer no longer changes.
    """
    if context.record.target or context.record.transition is not Transition.HOT_TO_WARM:
        return context.record.kind is MoveKind.HOT_TO_COLD
    return passes_warm_tier(context.dataset, context.unit, context.now)


class DocumentHotToCold(DocumentWarmToCold):
    """Moves one time range of MongoDB documents from the hot collection directly to a Parquet file on S3."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the hot collection as the move's source."""
        return DocumentHotToWarm().seal(context)

    def export(self, context: MoveContext, validator: DocumentValidator | None) -> MoveRecord:
        """Write the time range's documents from the hot collection to a Parquet file on S3."""
        if has_undone_copy(context):
            # Readers would take these outdated documents for changes to the cold unit.
            remove_copy(context)
        guard = ReplacementGuard(context)
        with closing(collections.read_first_copy(context)) as batches:
            unique_batches = guard.check_batches(collections.deduplicate_batches(batches, context.stores.scratch_dir))
            return write_document_file(context, _trash_warm_versions(context, unique_batches), validator)

    def commit(self, context: MoveContext) -> MoveRecord:
        """Make the uploaded Parquet file visible to queries. `retire_source` later removes the documents from the hot
        collection.
        """
        hot = collections.movable_documents_of(context)
        context = collections.prepare_commit(context, hot, collections.read_file_ids, (self.copy, self.verify))
        update_validator(context.stores, context.dataset, keeps_ids=True)
        size_bytes = context.record.documents.copied_bytes
        with context.commit() as connection:
            collections.trash_superseded(context, connection)
            record = lake_file.publish_object(context, connection, replaces=None)
            for action in ("hot-to-warm", "warm-to-cold"):
                context.audit(connection, action, rows=record.row_count, object=record.target)
            sources = record_source(context, connection, Side.HOT, size_bytes)
            details = DocumentDetails(has_unretired_source=True, trash_collections=sources)
            context = context.with_record(record)
            return context.advance(connection, State.COMMITTED, bytes_before=size_bytes, details=details)


def _trash_warm_versions(context: MoveContext, batches: Iterator[RawBatch]) -> Iterator[RawBatch]:
    """Yield each batch of hot documents, after moving their older versions out of the warm collection.

    Otherwise queries would prefer the outdated warm versions to those in the new Parquet file.
    """
    hot = collections.hot_collection_of(context)
    warm = collections.warm_collection_of(context)
    for batch in batches:
        for warm_versions in read_by_keys(warm, document_keys(batch)):
            keys = document_keys(warm_versions)
            with collections.hold_lease(context):
                # If the hot document has changed, the warm one may be newer: another unit's move has copied it.
                changed_keys = set(keys) - collections.find_unchanged_keys(hot, keys, batch)
                collections.move_to_trash(context, warm, collections.without_ids(warm_versions, changed_keys))
        yield batch
