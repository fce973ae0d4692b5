"""Merge MongoDB documents into a time range that was moved before they were inserted or changed.

The newer version of a document wins, unless the two are in conflict (see guard.py).
"""

from __future__ import annotations

from collections.abc import Iterator

from tiering import errors
from tiering.lifecycle.checkpoints import CheckpointReport
from tiering.lifecycle.documents import collections, locations, rehydrate, warm_to_cold
from tiering.lifecycle.documents.guard import ReplacementGuard
from tiering.lifecycle.documents.hot_to_warm import DocumentHotToWarm
from tiering.lifecycle.documents.rewrite import read_kept_documents
from tiering.lifecycle.documents.trash import record_source
from tiering.lifecycle.documents.validate import DocumentValidator
from tiering.lifecycle.effects import CheckedTransitionEffects
from tiering.lifecycle.lake import lake_file, readable
from tiering.lifecycle.move_context import MoveContext
from tiering.model import State, Tier
from tiering.model.document_location import Side
from tiering.stores.bson.batches import RawBatch, document_keys, hash_batches
from tiering.stores.key_set import KeySet
from tiering.stores.ledger.move_details import DocumentDetails, MergeDetails, MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_to_json, superseding_details
from tiering.stores.ledger.superseded import clear_superseded, list_superseded


class DocumentMerge(CheckedTransitionEffects):
    """Adds newly written MongoDB documents to a time range that is already in the warm or cold tier."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the source: the late documents are in the hot collection."""
        return DocumentHotToWarm().seal(context)

    def check(self, context: MoveContext) -> CheckpointReport:
        """Run the data quality checks on the newly written documents.

        This happens before the copy, because a merge overwrites documents that queries can already see.
        """
        validator = DocumentValidator(context)
        sources = [collections.movable_documents_of(context)]
        unit = context.stores.ledger.unit(context.dataset.name, context.unit.begin)
        if unit is not None and unit.tier is Tier.COLD:
            sources.append(collections.warm_collection_of(context))
        for place in sources:
            for _ in validator.validate_batches(place.read(context.unit)):
                pass
        report = validator.report
        if not report.passed and not (unit and readable.is_deep_archived(unit)):
            # The guard raises on a conflict. That explains missing fields better than the failed checkpoint does.
            ReplacementGuard(context)
        return report

    def copy(self, context: MoveContext) -> MoveRecord:
        """Write the new documents to the warm collection or, if the time range is on S3, write a new merged Parquet
        file.
        """
        old_copy = context.unit_record()
        if old_copy.tier is Tier.COLD:
            readable.require_readable(context.stores, old_copy, context.now)
            return warm_to_cold.write_document_file(
                context, _read_merged_documents(context, old_copy, ReplacementGuard(context))
            )

        guard = ReplacementGuard(context)
        source = collections.movable_documents_of(context)
        target = collections.warm_collection_of(context)
        context = context.with_record(context.advance_and_commit(State.SEALED, target=target.collection))
        # Readers use a warm unit's range during the merge, so each batch is journaled before it is written.
        for batch in guard.check_batches(source.read(context.unit)):
            collections.record_copied(context, source, document_keys(batch))
            _verify_batch(context, target, collections.write_documents(context, target, batch))
        return context.advance_and_commit(State.COPIED)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Read the merged time range back in full, to verify its Parquet file or to measure its warm documents."""
        if context.unit_record().tier is Tier.COLD:
            return warm_to_cold.DocumentWarmToCold().verify(context)
        # `copy` has already verified each batch. This pass only measures the merged unit for the ledger.
        tally = collections.DocumentTally()
        for _ in tally.tally_batches(
            collections.warm_collection_of(context).read(context.unit), context.stores.scratch_dir
        ):
            pass
        return context.mark_verified(
            row_count=tally.fingerprint.row_count,
            bytes_after=tally.size_bytes,
            details=MoveDetails(copied_fingerprint=fingerprint_to_json(tally.fingerprint)),
        )

    def commit(self, context: MoveContext) -> MoveRecord:
        """Record the merged copy as the valid copy of the time range, so that queries use it."""
        old_copy = context.unit_record()
        record = context.record
        hot = collections.movable_documents_of(context)
        warm = collections.warm_collection_of(context)
        sides = {Side.HOT: hot, Side.WARM: warm} if old_copy.tier is Tier.COLD else {Side.HOT: hot}
        sizes = {
            side: source.documents.size_bytes(source.collection, source.count(context.unit))
            for side, source in sides.items()
        }
        with context.commit() as connection:
            has_replaced = collections.trash_superseded(context, connection)
            sources: dict[str, str] = {}
            for side, size_bytes in sizes.items():
                if size_bytes:
                    sources |= record_source(context, connection, side, size_bytes)
            clear_superseded(connection, context.unit)
            if old_copy.tier is Tier.COLD:
                rehydrate.DocumentReadCopies().forget(context.stores, connection, context.dataset, context.unit.begin)
                record = lake_file.publish_object(context, connection, replaces=old_copy)
            else:
                collections.record_warm_unit(context, connection)
                record = context.advance(connection, State.COMMITTED)
            context.audit(connection, "merge", rows=record.row_count, tier=str(old_copy.tier))
            details = DocumentDetails(has_unretired_source=True, trash_collections=sources) | MergeDetails(
                has_replaced_documents=has_replaced
            )
            return context.with_record(record).advance(
                connection, State.COMMITTED, details=details | superseding_details(old_copy)
            )


def _read_merged_documents(context: MoveContext, old_copy: UnitRecord, guard: ReplacementGuard) -> Iterator[RawBatch]:
    """Yield the documents for a merged Parquet file, taking each `_id` from the hot tier, else the warm tier, else the
    old file.

    Documents of the old file that now belong to another time range are omitted. A document that is in both collections
    is removed from the warm one, or it would reappear when the hot version is removed.
    """
    seen_ids = KeySet(context.stores.scratch_dir)
    hot = collections.movable_documents_of(context)
    warm = collections.warm_collection_of(context)
    for batch in guard.check_batches(hot.read(context.unit)):
        collections.record_copied(context, hot, document_keys(batch))
        yield collections.without_ids(batch, seen_ids)
        seen_ids.update(document_keys(batch))
        # The warm version is looked up by `_id` in all units, because the document's time may have changed.
        with collections.hold_lease(context):
            for old_versions in warm.documents.find_batches(warm.collection, document_keys(batch)):
                collections.move_to_trash(context, warm, old_versions)

    for batch in warm.read(context.unit):
        collections.record_copied(context, warm, document_keys(batch))
        yield collections.without_ids(batch, seen_ids)
        seen_ids.update(document_keys(batch))

    with context.stores.warm.transaction("list superseded of", str(context.unit), read_only=True) as connection:
        seen_ids.update(entry.key for entry in list_superseded(connection, context.dataset.name, context.unit.begin))
    yield from read_kept_documents(context, old_copy, seen_ids)


def _verify_batch(context: MoveContext, target: locations.DatasetCollection, batch: RawBatch) -> None:
    """Read back and verify a batch of documents that was just copied.

    This must happen right away, because the source documents may change, and so cannot be compared later.
    """
    stored_batch = target.documents.find(target.collection, document_keys(batch))
    if hash_batches([stored_batch]) != hash_batches([batch]):
        raise errors.FingerprintMismatch(
            "merge",
            str(context.unit),
            "the documents that were read back from the warm collection differ from the documents that were written",
            "Run the command again. If the time range is in quarantine, see docs/runbooks/quarantine.md.",
        )
