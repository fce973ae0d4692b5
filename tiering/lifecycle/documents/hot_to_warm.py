"""Move MongoDB documents to the warm tier: copy a time range, verify it, commit, and then remove the hot documents.

Queries do not see the copy until the commit, because they only read warm documents of time ranges that are recorded as
moved.
"""

from __future__ import annotations

from contextlib import closing

from tiering import errors
from tiering.lifecycle.checkpoints import CheckpointFailed, CheckpointReport
from tiering.lifecycle.documents import collections
from tiering.lifecycle.documents.guard import ReplacementGuard
from tiering.lifecycle.documents.moved_writes import update_validator
from tiering.lifecycle.documents.trash import record_source, trash_location
from tiering.lifecycle.documents.validate import DocumentValidator
from tiering.lifecycle.effects import SinglePassTransitionEffects
from tiering.lifecycle.move_context import MoveContext
from tiering.model import State
from tiering.model.document_location import Side
from tiering.stores.ledger.move_details import DocumentDetails
from tiering.stores.ledger.records import MoveRecord, TrashStore
from tiering.stores.ledger.trash import is_in_trash
from tiering.stores.pipe import map_in_background

RECOPIES_MAX = 3
"""How often a copy is repeated because documents changed their time and left the range, before the move fails."""


class DocumentHotToWarm(SinglePassTransitionEffects):
    """Moves a range of documents to the warm collection."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the hot collection as the move's source. MongoDB writes cannot be blocked, so later changes are
        handled separately.
        """
        return context.advance_and_commit(State.SEALED, source=collections.hot_collection_of(context).collection)

    def check_and_copy(self, context: MoveContext) -> CheckpointReport:
        """Copy the documents to the warm collection while checking their quality. Remove the copy if the checks
        fail.
        """
        validator = DocumentValidator(context)
        try:
            _copy_documents(context, validator)
        except CheckpointFailed:
            remove_copy(context)
        return validator.report

    def copy(self, context: MoveContext) -> MoveRecord:
        """Copy the time range's documents to the warm collection, without data quality checks."""
        return _copy_documents(context, None)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Read the copied documents back from the warm collection, and compare their checksum with that of the source.

        If a document's time has changed and the move of another range has taken it, the documents are copied again.

        Raises:
            FingerprintMismatch: The copy differs from the source. Both are kept.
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
        """Switch queries to the documents in the warm collection. `retire_source` later removes them from the hot
        collection.

        The hot documents are only kept for undo if the warm tier is a separate database, which could be lost or
        restored on its own.
        """
        warm = collections.warm_collection_of(context)
        context = collections.prepare_commit(
            context,
            collections.movable_documents_of(context),
            lambda context: warm.read_ids(context.unit),
            (self.copy, self.verify),
        )
        update_validator(context.stores, context.dataset, keeps_ids=True)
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
    target = collections.warm_collection_of(context)
    if context.record.target or has_undone_copy(context):
        # An earlier attempt wrote here, and the documents it copied may have been changed or deleted since.
        remove_copy(context)
    guard = ReplacementGuard(context)
    # The target is recorded before the first write, so that the sweep spares the range and a retry clears it.
    copy_context = context.with_record(context.advance_and_commit(State.SEALED, target=target.collection))
    tally = collections.DocumentTally()
    state = State.SEALED if validator else State.COPIED
    # The tally counts what was written, because `write_documents` can omit documents of a batch.
    with closing(collections.read_first_copy(context)) as batches:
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
    """Return whether the warm collection still contains documents from an earlier move of this time range that was
    undone.
    """
    location = trash_location(collections.warm_collection_of(context), Side.WARM, context.unit)
    with context.stores.warm.transaction("find trash of", str(context.unit), read_only=True) as connection:
        return is_in_trash(connection, TrashStore.DOCUMENTS, location)


def remove_copy(context: MoveContext) -> None:
    """Delete an uncommitted copy of the time range's documents from the warm collection."""
    target = collections.warm_collection_of(context)
    unit = context.unit
    with collections.hold_lease(context):
        target.documents.remove_range(target.collection, target.time_field, unit.begin, unit.end)
