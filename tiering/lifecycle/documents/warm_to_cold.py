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
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.columns import document_columns
from tiering.stores.bson.typed import typed
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.pipe import read_ahead


class DocumentWarmToCold(SinglePassTransitionEffects):
    """Exports a range of warm documents to the lake."""

    def seal(self, work: MoveContext) -> MoveRecord:
        """Record the source. Writes cannot be blocked, so a document changed later stays and supersedes its copy."""
        return work.seal_unit(work.home(Tier.WARM))

    def check_and_copy(self, work: MoveContext) -> CheckpointReport:
        """Write the documents to a Parquet object and validate them on the way. Nothing is uploaded if they fail."""
        validator = DocumentValidator(work)
        with suppress(CheckpointFailed):
            _copy(work, validator)
        return validator.report

    def copy(self, work: MoveContext) -> MoveRecord:
        """Write the unit's documents to a Parquet object without validation."""
        return _copy(work, None)

    def verify(self, work: MoveContext) -> MoveRecord:
        """Read the whole object back and compare it with what was copied."""
        collections.verify_file(work)
        return work.verified(details=MoveDetails(fingerprint=work.record.details.copied_fingerprint))

    def commit(self, work: MoveContext) -> MoveRecord:
        """Publish the object. The warm documents are moved to the trash afterwards, by `retire_source`."""
        work = collections.recopy_if_outdated(
            work, collections.warm_of(work), collections.file_ids, (self.copy, self.verify)
        )
        with work.commit() as connection:
            record = lake_file.publish(work, connection, replaces=None)
            work.audit(connection, "warm-to-cold", rows=record.row_count, object=record.target)
            sources = record_source(work, connection, "warm", record.bytes_before)
            details = MoveDetails(has_unretired_source=True, trash_collections=sources)
            return work.at(record).advance(connection, State.COMMITTED, details=details)


def _copy(work: MoveContext, validator: DocumentValidator | None) -> MoveRecord:
    with closing(read_ahead(collections.warm_of(work).read(work.unit))) as batches:
        return write_file(work, batches, validator)


def write_file(
    work: MoveContext, batches: Iterable[RawBatch], validator: DocumentValidator | None = None
) -> MoveRecord:
    """Write documents as a lake file, and count the values that do not have their field's declared type.

    Raises:
        CheckpointFailed: the documents failed validation; nothing was uploaded.
    """
    tally, untyped = collections.DocumentTally(), Counter[str]()
    state = State.SEALED if validator else State.COPIED

    def rows() -> Iterator[pa.RecordBatch]:
        for batch in tally.passing(batches):
            record_format(work.stores, work.dataset, work.unit, batch)
            typed_rows, mistyped = typed(batch, work.dataset)
            untyped.update(mistyped)
            if validator:
                validator.add(typed_rows, mistyped)
            yield typed_rows
        if validator:
            validator.require_passed()

    def details() -> MoveDetails:
        return tally.details(state) | MoveDetails(untyped_counts=dict(untyped))

    return lake_file.write_batches(work, rows(), document_columns(work.dataset), details, state)
