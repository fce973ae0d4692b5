"""WARM_TO_COLD for documents: write a unit as one Parquet object with typed columns and the raw BSON."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress

import pyarrow as pa

from tiering.lifecycle.checkpoints import CheckpointFailed, CheckpointReport
from tiering.lifecycle.documents import collections
from tiering.lifecycle.documents.times import record_format
from tiering.lifecycle.documents.trash import record_source
from tiering.lifecycle.documents.validate import DocumentValidator
from tiering.lifecycle.effects import SinglePassTransitionEffects
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.move_context import MoveContext
from tiering.model import State, Tier
from tiering.model.document_location import Side
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.columns import document_columns
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.ledger.move_details import DocumentDetails, LakeFileDetails, MoveDetails
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.pipe import read_ahead


class DocumentWarmToCold(SinglePassTransitionEffects):
    """Exports a range of warm documents to the lake."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the warm copy as the source. Writes cannot be blocked, so retire.py handles later changes."""
        return context.seal_unit(context.unit_record(Tier.WARM))

    def check_and_copy(self, context: MoveContext) -> CheckpointReport:
        """Write the documents to a Parquet object and validate them on the way. Nothing is uploaded if they fail."""
        validator = DocumentValidator(context)
        with suppress(CheckpointFailed):
            self.export(context, validator)
        return validator.report

    def copy(self, context: MoveContext) -> MoveRecord:
        """Write the unit's documents to a Parquet object without validation."""
        return self.export(context, None)

    def export(self, context: MoveContext, validator: DocumentValidator | None) -> MoveRecord:
        """Write the warm documents as the unit's file."""
        with closing(read_ahead(collections.warm_collection_of(context).read(context.unit))) as batches:
            unique_batches = collections.deduplicate_batches(batches, context.stores.scratch_dir)
            return write_document_file(context, unique_batches, validator)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Read the whole object back and compare it with what was copied."""
        collections.verify_file(context)
        return context.mark_verified(details=LakeFileDetails(fingerprint=context.record.details.copied_fingerprint))

    def commit(self, context: MoveContext) -> MoveRecord:
        """Publish the object. The warm documents are moved to the trash afterwards, by `retire_source`."""
        context = collections.prepare_commit(
            context, collections.warm_collection_of(context), collections.read_file_ids, (self.copy, self.verify)
        )
        with context.commit() as connection:
            record = lake_file.publish_object(context, connection, replaces=None)
            context.audit(connection, "warm-to-cold", rows=record.row_count, object=record.target)
            sources = record_source(context, connection, Side.WARM, record.bytes_before)
            details = DocumentDetails(has_unretired_source=True, trash_collections=sources)
            return context.with_record(record).advance(connection, State.COMMITTED, details=details)


def write_document_file(
    context: MoveContext, batches: Iterable[RawBatch], validator: DocumentValidator | None = None
) -> MoveRecord:
    """Write documents with distinct `_id`s as a lake file, and count the values that lack their field's type.

    Raises:
        CheckpointFailed: the documents failed validation; nothing was uploaded.
    """
    tally = collections.DocumentTally()
    untyped_counts = Counter[str]()
    state = State.SEALED if validator else State.COPIED

    def typed_batches() -> Iterator[pa.RecordBatch]:
        for batch in batches:
            tally.add_batch(batch)
            record_format(context.stores, context.dataset, context.unit, batch)
            typed_rows, mistyped = to_lake_batch(batch, context.dataset)
            untyped_counts.update(mistyped)
            if validator:
                validator.add(typed_rows, mistyped)
            yield typed_rows
        if validator:
            validator.require_passed()

    def build_details() -> MoveDetails:
        return tally.details(state) | DocumentDetails(untyped_counts=dict(untyped_counts))

    return lake_file.write_batches(context, typed_batches(), document_columns(context.dataset), build_details, state)
