"""HOT_TO_WARM for documents: copy a unit to the warm collection, verify it, commit, then empty the hot range.

The copy is invisible until the commit, because readers use warm documents only for units that the ledger lists as warm.
"""

from __future__ import annotations

from contextlib import closing

from tiering import errors
from tiering.lifecycle.checkpoints import CheckpointFailed, CheckpointReport
from tiering.lifecycle.documents import collections
from tiering.lifecycle.documents.trash import record_source, trash_location
from tiering.lifecycle.documents.validate import DocumentValidator
from tiering.lifecycle.effects import SinglePassTransitionEffects
from tiering.lifecycle.move_context import MoveContext
from tiering.model import State, Tier
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord
from tiering.stores.ledger.trash import is_waiting
from tiering.stores.pipe import map_behind, read_ahead


class DocumentHotToWarm(SinglePassTransitionEffects):
    """Moves a range of documents to the warm collection."""

    def seal(self, work: MoveContext) -> MoveRecord:
        """Record the source. Writes cannot be blocked, so a document changed later stays and supersedes its copy."""
        return work.advance_and_commit(State.SEALED, source=collections.hot_of(work).collection)

    def check_and_copy(self, work: MoveContext) -> CheckpointReport:
        """Copy the unit's documents and validate them on the way. The copy of a unit that fails is removed."""
        validator = DocumentValidator(work)
        try:
            _copy(work, validator)
        except CheckpointFailed:
            _remove_copy(work)
        return validator.report

    def copy(self, work: MoveContext) -> MoveRecord:
        """Copy the unit's documents without validation."""
        return _copy(work, None)

    def verify(self, work: MoveContext) -> MoveRecord:
        """Read the whole warm range back and compare it with what was copied.

        If a document has left the range meanwhile (its time changed and another unit's move copied it), copy again.

        Raises:
            FingerprintMismatch: the copy differs from the source; both are kept.
        """
        place = collections.warm_of(work)
        for attempt in range(collections.RECOPIES_MAX + 1):
            try:
                collections.verify_written(work, place.read_parallel(work.unit))
                break
            except errors.FingerprintMismatch:
                is_fewer = place.count(work.unit) < collections.copied_fingerprint(work).row_count
                if not is_fewer or attempt == collections.RECOPIES_MAX:
                    raise
                work = work.at(work.advance_and_commit(State.SEALED))
                work = work.at(self.copy(work))
        return work.verified()

    def commit(self, work: MoveContext) -> MoveRecord:
        """Make the warm copy authoritative. The hot documents are removed afterwards, by `retire_source`.

        They are kept in the trash only if the warm tier is another database, which can be lost or restored on its own.
        """
        place = collections.warm_of(work)
        work = collections.recopy_if_outdated(
            work, collections.hot_of(work), lambda work: place.ids(work.unit), (self.copy, self.verify)
        )
        record = work.record
        with work.commit() as connection:
            collections.trash_superseded(work, connection)
            unit = UnitRecord(work.unit, Tier.WARM, place.collection, False, record.row_count, record.bytes_after)
            work.stores.ledger.put_unit(connection, unit)
            work.audit(connection, "hot-to-warm", rows=record.row_count, location=place.collection)
            is_apart = work.stores.hot_documents.url.get_secret_value() != place.documents.url.get_secret_value()
            sources = record_source(work, connection, "hot", record.bytes_before) if is_apart else {}
            details = MoveDetails(has_unretired_source=True, trash_collections=sources)
            return work.advance(connection, State.COMMITTED, details=details)


def _copy(work: MoveContext, validator: DocumentValidator | None) -> MoveRecord:
    source, target, unit = collections.hot_of(work), collections.warm_of(work), work.unit
    if work.record.target or _was_undone(work):
        # An earlier attempt wrote here, and the documents it copied may have been changed or deleted since.
        _remove_copy(work)
    begun = work.at(work.advance_and_commit(State.SEALED, target=target.collection))
    tally, state = collections.DocumentTally(), State.SEALED if validator else State.COPIED
    with closing(read_ahead(source.read(unit))) as batches:
        unique = collections.deduplicated(batches)
        read = validator.passing(unique) if validator else unique
        for batch in map_behind(lambda part: collections.put(begun, target, part), read):
            tally.note(batch)
    if validator:
        validator.require_passed()
    return begun.advance_and_commit(
        state,
        row_count=tally.fingerprint.row_count,
        bytes_before=tally.size_bytes,
        bytes_after=tally.size_bytes,
        details=tally.details(state),
    )


def _was_undone(work: MoveContext) -> bool:
    """Return whether the unit's warm range still has the copy of a move that was undone."""
    location = trash_location(collections.warm_of(work), "warm", work.unit)
    with work.stores.warm.transaction("find trash of", str(work.unit), read_only=True) as connection:
        return is_waiting(connection, "documents", location)


def _remove_copy(work: MoveContext) -> None:
    target, unit = collections.warm_of(work), work.unit
    with collections.fenced(work):
        target.documents.remove_range(target.collection, target.time_field, unit.begin, unit.end)
