"""HOT_TO_WARM for documents: copy a unit to the warm collection, verify it, commit, then empty the hot range.

The copy is invisible until the commit, because readers use warm documents only for units that the ledger lists as warm.
"""

from __future__ import annotations

from contextlib import closing

from tiering import errors
from tiering.lifecycle.checkpoints import CheckpointFailed, CheckpointReport
from tiering.lifecycle.documents import collections
from tiering.lifecycle.documents.guard import ReplacementGuard
from tiering.lifecycle.documents.trash import record_source, trash_location
from tiering.lifecycle.documents.validate import DocumentValidator
from tiering.lifecycle.effects import SinglePassTransitionEffects
from tiering.lifecycle.move_context import MoveContext
from tiering.model import State
from tiering.model.document_location import Side
from tiering.stores.ledger.move_details import DocumentDetails
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.ledger.trash import is_in_trash
from tiering.stores.pipe import map_in_background, read_ahead

RECOPIES_MAX = 3
"""The most times that a copy is redone because documents moved to another unit. Then the move fails."""


class DocumentHotToWarm(SinglePassTransitionEffects):
    """Moves a range of documents to the warm collection."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the hot collection as the source. Writes cannot be blocked, so retire.py handles later changes."""
        return context.advance_and_commit(State.SEALED, source=collections.hot_collection_of(context).collection)

    def check_and_copy(self, context: MoveContext) -> CheckpointReport:
        """Copy the unit's documents and validate them on the way. The copy of a unit that fails is removed."""
        validator = DocumentValidator(context)
        try:
            _copy_documents(context, validator)
        except CheckpointFailed:
            remove_copy(context)
        return validator.report

    def copy(self, context: MoveContext) -> MoveRecord:
        """Copy the unit's documents without validation."""
        return _copy_documents(context, None)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Read the whole warm range back and compare it with what was copied.

        If a document has left the range meanwhile (its time changed and another unit's move copied it), copy again.

        Raises:
            FingerprintMismatch: the copy differs from the source; both are kept.
        """
        warm = collections.warm_collection_of(context)
        for attempt in range(RECOPIES_MAX + 1):
            try:
                collections.verify_copied_documents(context, warm.read_parallel(context.unit))
                break
            except errors.FingerprintMismatch:
                lacks_documents = warm.count(context.unit) < collections.copied_fingerprint(context).row_count
                if not lacks_documents or attempt == RECOPIES_MAX:
                    raise
                context = context.with_record(context.advance_and_commit(State.SEALED))
                context = context.with_record(self.copy(context))
        return context.mark_verified()

    def commit(self, context: MoveContext) -> MoveRecord:
        """Make the warm copy authoritative. The hot documents are removed afterwards, by `retire_source`.

        They are kept in the trash only if the warm tier is another database, which can be lost or restored on its own.
        """
        warm = collections.warm_collection_of(context)
        context = collections.prepare_commit(
            context,
            collections.hot_collection_of(context),
            lambda context: warm.read_ids(context.unit),
            (self.copy, self.verify),
        )
        record = context.record
        with context.commit() as connection:
            collections.trash_superseded(context, connection)
            collections.record_warm_unit(context, connection)
            context.audit(connection, "hot-to-warm", rows=record.row_count, location=warm.collection)
            is_separate_server = (
                context.stores.hot_documents.url.get_secret_value() != warm.documents.url.get_secret_value()
            )
            sources = record_source(context, connection, Side.HOT, record.bytes_before) if is_separate_server else {}
            details = DocumentDetails(has_unretired_source=True, trash_collections=sources)
            return context.advance(connection, State.COMMITTED, details=details)


def _copy_documents(context: MoveContext, validator: DocumentValidator | None) -> MoveRecord:
    source = collections.hot_collection_of(context)
    target = collections.warm_collection_of(context)
    unit = context.unit
    if context.record.target or has_undone_copy(context):
        # An earlier attempt wrote here, and the documents it copied may have been changed or deleted since.
        remove_copy(context)
    guard = ReplacementGuard(context)
    # The target is recorded before the first write, so that the sweep spares the range and a retry clears it.
    copy_context = context.with_record(context.advance_and_commit(State.SEALED, target=target.collection))
    tally = collections.DocumentTally()
    state = State.SEALED if validator else State.COPIED
    # The tally counts what was written, because `write_documents` can omit documents of a batch.
    with closing(read_ahead(source.read(unit))) as batches:
        unique_batches = guard.check_batches(collections.deduplicate_batches(batches, context.stores.scratch_dir))
        checked_batches = validator.validate_batches(unique_batches) if validator else unique_batches
        for batch in map_in_background(
            lambda part: collections.write_documents(copy_context, target, part), checked_batches
        ):
            tally.add_batch(batch)
    if validator:
        validator.require_passed()
    return copy_context.advance_and_commit(
        state,
        row_count=tally.fingerprint.row_count,
        bytes_before=tally.size_bytes,
        bytes_after=tally.size_bytes,
        details=tally.details(state),
    )


def has_undone_copy(context: MoveContext) -> bool:
    """Return whether the unit's warm range still has the copy of a move that was undone."""
    location = trash_location(collections.warm_collection_of(context), Side.WARM, context.unit)
    with context.stores.warm.transaction("find trash of", str(context.unit), read_only=True) as connection:
        return is_in_trash(connection, "documents", location)


def remove_copy(context: MoveContext) -> None:
    """Delete the warm collection's documents in the time range of a unit that is still hot."""
    target = collections.warm_collection_of(context)
    unit = context.unit
    with collections.hold_lease(context):
        target.documents.remove_range(target.collection, target.time_field, unit.begin, unit.end)
