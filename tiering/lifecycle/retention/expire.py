"""Expire a time range whose retention has ended, by hiding it from queries. The cleanup job deletes the rows later.

Legal holds are checked inside the committing transaction, so even a hold placed just before stops the expiry. The same
transaction expires the range in all parent and child tables, so no crash leaves parents without their children.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import replace

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.documents.times import record_format
from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.lake.lake_file import withdraw_object
from tiering.lifecycle.move_context import MoveContext, require_no_hold
from tiering.lifecycle.plan.moves import RESUMABLE_STATES
from tiering.lifecycle.planning.survey import list_relatives
from tiering.lifecycle.read_copies import ReadCopies
from tiering.lifecycle.tables import hot_to_warm, merge
from tiering.model import Dataset, Move, Plan, State, Tier, Transition
from tiering.model.document_location import Side
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.lake.commit import lock_publisher
from tiering.stores.ledger.kept_ranges import require_not_kept
from tiering.stores.ledger.move_details import DetailsRecord, DocumentDetails, ExpiryDetails, MoveDetails
from tiering.stores.ledger.records import MoveRecord, TrashStore, UnitRecord, fingerprint_to_json, superseding_details
from tiering.stores.ledger.takeover import take_leases
from tiering.stores.ledger.units import lock_move, read_unit
from tiering.stores.ledger.validations import forget_results
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions


class UnitExpiry(TransitionEffects):
    """The steps of expiring a time range, which hides its rows from queries and keeps them for undo until the
    cleanup.
    """

    def __init__(self, read_copies: ReadCopies) -> None:
        self._read_copies = read_copies

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the time range's current copy as the data to expire."""
        return context.seal_unit(context.unit_record())

    def copy(self, context: MoveContext) -> MoveRecord:
        """Go on to the next step, because an expiry has nothing to copy."""
        return context.advance_and_commit(State.COPIED)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Go on to the next step, because an expiry has nothing to verify. Saved documents are compared when they are
        removed.
        """
        return context.advance_and_commit(State.VERIFIED)

    def commit(self, context: MoveContext) -> MoveRecord:
        """Hide the expired time range from all queries. Its last checksum stays in the metadata and the audit trail.

        Raises:
            HeldError: The range is under legal hold. Nothing was changed.
            LeaseHeld: A parent or child table has an unfinished move of the same range. Nothing was changed.
        """
        with context.commit() as connection:
            unit = context.unit_record()
            relative_expiries = []
            if unit.tier is not Tier.EXPIRED and not context.record.expiry.is_discard:
                for relative in list_relatives(context.stores, context.dataset.name):
                    if expiry := _join_expiry(context, connection, relative):
                        relative_expiries.append(expiry)
            record = self._hide_unit(context, connection, unit)
            for relative_context, relative_unit in relative_expiries:
                self._hide_unit(relative_context, connection, relative_unit)
            return record

    def _hide_unit(self, context: MoveContext, connection: Connection, unit: UnitRecord) -> MoveRecord:
        require_no_hold(context, connection)
        if unit.tier is Tier.COLD:
            self._read_copies.forget(context.stores, connection, context.dataset, context.unit.begin)
        details = superseding_details(unit) | self._retire_copies(context, connection, unit)
        expired_record = UnitRecord(context.unit, Tier.EXPIRED, "", False, 0, 0, unit.fingerprint, unit.sha256)
        context.put_unit(connection, expired_record)
        forget_results(connection, context.unit)
        context.audit(
            connection, "expire", rows=unit.row_count, bytes=unit.size_bytes, location=unit.location, sha256=unit.sha256
        )
        return context.advance(connection, State.COMMITTED, details=details)

    @abstractmethod
    def _retire_copies(self, context: MoveContext, connection: Connection, unit: UnitRecord) -> DetailsRecord:
        """Set the expired data aside for later deletion, in the caller's transaction. Return the details to save with
        the move.
        """


class TableExpiry(UnitExpiry):
    """Expires one time range of a table, or the rows that were inserted into a range after it expired."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the data to expire. If the time range has already expired, collect the rows that have been inserted
        since.
        """
        unit = context.unit_record()
        return merge.TableMerge().seal(context) if unit.tier is Tier.EXPIRED else context.seal_unit(unit)

    def _retire_copies(self, context: MoveContext, connection: Connection, unit: UnitRecord) -> DetailsRecord:
        if unit.tier is Tier.COLD:
            _retire_object(context, connection, unit)
        elif unit.tier is Tier.EXPIRED:
            _retire_late_rows(context, connection)
        else:
            context.trash_partition(connection, unit, "expired")
        return MoveDetails()


class DocumentExpiry(UnitExpiry):
    """Expires one time range of a MongoDB collection, or the documents that were inserted into a range after it
    expired.
    """

    def copy(self, context: MoveContext) -> MoveRecord:
        """Save for undo the documents that were inserted into an already expired time range. Otherwise copy nothing."""
        from tiering.lifecycle.documents import collections  # imports MongoDB's driver

        if context.unit_record().tier is not Tier.EXPIRED:
            return super().copy(context)
        source = collections.movable_documents_of(context)
        trash = collections.trash_collection(context)
        tally = collections.DocumentTally()
        for batch in tally.tally_batches(source.read(context.unit), context.stores.scratch_dir):
            record_format(context.stores, context.dataset, context.unit, batch)
            with collections.hold_lease(context):
                trash.documents.insert_missing(trash.collection, batch)
        details = MoveDetails(copied_fingerprint=fingerprint_to_json(tally.fingerprint))
        return context.advance_and_commit(
            State.COPIED, row_count=tally.fingerprint.row_count, bytes_before=tally.size_bytes, details=details
        )

    def _retire_copies(self, context: MoveContext, connection: Connection, unit: UnitRecord) -> DetailsRecord:
        from tiering.lifecycle.documents import collections  # imports MongoDB's driver
        from tiering.lifecycle.documents.trash import trash_location

        if unit.tier is Tier.COLD:
            # The records of its superseded documents stay until the sweep, because an undo returns the file as it is.
            _retire_object(context, connection, unit)
        if unit.tier in (Tier.COLD, Tier.WARM):
            # Also for a cold unit: documents that changed during its export may still be in the warm collection.
            warm = collections.warm_collection_of(context)
            context.record_trash(
                connection, TrashStore.DOCUMENTS, trash_location(warm, Side.WARM, context.unit), unit.size_bytes
            )
        else:
            trash = collections.trash_collection(context)
            context.record_trash(
                connection, TrashStore.DOCUMENTS, trash_location(trash, Side.HOT), context.record.bytes_before
            )
        return DocumentDetails(has_unretired_source=unit.tier is Tier.EXPIRED or None)


def _join_expiry(
    context: MoveContext, connection: Connection, relative: Dataset
) -> tuple[MoveContext, UnitRecord] | None:
    """Add the same time range of a parent or child table to an expiry, in the transaction that commits the expiry.

    Returns:
        The context and the record of the added range, or None if that table has nothing to expire.
    """
    stores = context.stores
    unit = read_unit(connection, replace(context.unit, dataset=relative.name))
    # A longer unit, from another `unit` in the policy, has younger rows too. It expires by a move of its own.
    if unit is None or unit.tier is Tier.EXPIRED or unit.unit.end > context.unit.end:
        return None
    move = Move(unit.unit, Transition.EXPIRE, unit.row_count, unit.size_bytes, None)
    require_not_kept(connection, Plan(relative.name, context.now, None, (move,), ()), relative.root.name)
    move_id = stores.ledger.open_move(connection, move, stores.policies.version)
    take_leases(connection, unit.unit, [move_id], "expire")
    record = lock_move(connection, move_id)
    if record.transition is not Transition.EXPIRE or record.state not in RESUMABLE_STATES:
        cause = (
            f"parent and child rows expire together, and the {record.transition} move of {unit.unit.name} must finish "
            "first"
        )
        raise errors.LeaseHeld("expire", str(context.unit), cause, "Run the command again when that move has finished.")
    if read_unit(connection, unit.unit) != unit:  # only the open move keeps other moves away
        raise errors.CommitConflict(
            "expire", str(unit.unit), "another command has just moved or changed this time range", RUN_AGAIN_HINT
        )
    # The family's trash is kept equally long, or an undo could bring back only a part of it.
    review = context.record.expiry
    details = ExpiryDetails(
        expired_at=review.expired_at, unusual_reason=review.unusual_reason, keep_until=review.keep_until
    )
    record = stores.ledger.advance(connection, record, State.VERIFIED, source=unit.location, details=details)
    return replace(context, dataset=relative, record=record), unit


def find_family_expiries(stores: Stores, move_ids: Sequence[int]) -> list[int]:
    """List the ids of the parent and child expiries that were committed together with these moves."""
    expiries = [move for move in stores.ledger.read_moves(move_ids) if move.transition is Transition.EXPIRE]
    if not expiries:
        return []
    leading_ids = {move.unit.begin: move.move_id for move in expiries}
    joined_ids = []
    for relative in list_relatives(stores, expiries[0].unit.dataset):
        for move in stores.ledger.moves(relative.name, [State.COMMITTED]):
            leading_id = leading_ids.get(move.unit.begin)
            if move.transition is Transition.EXPIRE and leading_id and move.move_id > leading_id:
                joined_ids.append(move.move_id)
    return sorted(set(joined_ids).difference(move_ids))


def _retire_object(context: MoveContext, connection: Connection, unit: UnitRecord) -> None:
    """Remove an expired Parquet file from the Iceberg table, and mark it for later deletion."""
    lock_publisher(connection, context.dataset.name)
    withdraw_object(context, connection, unit)


def _retire_late_rows(context: MoveContext, connection: Connection) -> None:
    trash = partitions.trash_table(context.unit, context.record.move_id, "hot")
    context.record_trash(connection, TrashStore.HOT, trash, context.record.bytes_before)
    if context.stores.is_one_database:
        hot_to_warm.trash_sealed_table(connection, context.dataset.name, context.record.source, trash)
