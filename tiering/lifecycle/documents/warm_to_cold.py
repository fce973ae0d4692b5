"""Move one time range of MongoDB documents from the warm tier to a Parquet file on S3.

The file has typed columns, and also stores each document as raw BSON.
"""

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
    """Moves one time range of documents from the warm MongoDB collection to a Parquet file on S3."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the warm collection as the move's source. MongoDB writes cannot be blocked, so later changes are
        handled separately.
        """
        return context.seal_unit(context.unit_record(Tier.WARM))

    def check_and_copy(self, context: MoveContext) -> CheckpointReport:
        """Write the documents to a Parquet file while checking their quality. The file is only uploaded if they
        pass.
        """
        validator = DocumentValidator(context)
        with suppress(CheckpointFailed):
            self.export(context, validator)
        return validator.report

    def copy(self, context: MoveContext) -> MoveRecord:
        """Write the time range's documents to a Parquet file on S3, without data quality checks."""
        return self.export(context, None)

    def export(self, context: MoveContext, validator: DocumentValidator | None) -> MoveRecord:
        """Write the time range's documents from the warm collection to a Parquet file on S3."""
        with closing(read_ahead(collections.warm_collection_of(context).read(context.unit))) as batches:
            unique_batches = collections.deduplicate_batches(batches, context.stores.scratch_dir)
            return write_document_file(context, unique_batches, validator)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Read the uploaded Parquet file back, and compare its checksum with that of the source documents."""
        collections.verify_file(context)
        return context.mark_verified(details=LakeFileDetails(fingerprint=context.record.details.copied_fingerprint))

    def commit(self, context: MoveContext) -> MoveRecord:
        """Make the uploaded Parquet file visible to queries. `retire_source` later removes the documents from the warm
        collection.
        """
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
    """Write documents to a Parquet file on S3, and count the values that do not have their field's declared type.

    The documents must have distinct `_id`s.

    Raises:
        CheckpointFailed: The documents failed the data quality checks. Nothing was uploaded.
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
