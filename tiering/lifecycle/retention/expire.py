"""EXPIRE for tables and documents: hide a unit whose retention has ended. The sweep deletes it after the undo window.

Legal holds are checked inside the commit's transaction, so a hold placed just before it still stops the expiry.
"""

from __future__ import annotations

from abc import abstractmethod

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.documents import collections
from tiering.lifecycle.documents.times import record_format
from tiering.lifecycle.documents.trash import trash_location
from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.lake.lake_file import withdraw_object
from tiering.lifecycle.move_context import MoveContext, require_no_hold
from tiering.lifecycle.read_copies import forget_read_copy
from tiering.lifecycle.tables import hot_to_warm, merge
from tiering.model import State, Tier
from tiering.stores.lake.commit import lock_publisher
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_to_json, superseding_details
from tiering.stores.ledger.superseded import clear_superseded
from tiering.stores.ledger.validations import forget_results
from tiering.stores.postgres import partitions


class UnitExpiry(TransitionEffects):
    """Hides a unit and trashes its copy."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the source."""
        return context.seal_unit(context.unit_record())

    def copy(self, context: MoveContext) -> MoveRecord:
        """Advance the move: an expiry makes no new copy."""
        return context.advance_and_commit(State.COPIED)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Advance the move. `retire_source` compares each late document with the trash before removing it."""
        return context.advance_and_commit(State.VERIFIED)

    def commit(self, context: MoveContext) -> MoveRecord:
        """Hide the unit from all readers. Its last fingerprint stays in the ledger and the audit trail.

        Raises:
            HeldError: the unit is under legal hold; nothing was changed.
        """
        with context.commit() as connection:
            require_no_hold(context, connection)
            unit = context.unit_record()
            if unit.tier is Tier.COLD:
                forget_read_copy(context.stores, connection, context.dataset, context.unit.begin)
            details = superseding_details(unit) | self._retire_copies(context, connection, unit)
            expired_record = UnitRecord(context.unit, Tier.EXPIRED, "", False, 0, 0, unit.fingerprint, unit.sha256)
            context.stores.ledger.put_unit(connection, expired_record)
            forget_results(connection, context.unit)
            context.audit(
                connection,
                "expire",
                rows=unit.row_count,
                bytes=unit.size_bytes,
                location=unit.location,
                sha256=unit.sha256,
            )
            return context.advance(connection, State.COMMITTED, details=details)

    @abstractmethod
    def _retire_copies(self, context: MoveContext, connection: Connection, unit: UnitRecord) -> MoveDetails:
        """Trash the unit's copies in the commit's transaction, and return what the move must remember."""


class TableExpiry(UnitExpiry):
    """Expires a table's unit, or the late rows of one that has expired."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record the source. For a unit that has expired, seal the late rows that have arrived since."""
        unit = context.unit_record()
        return merge.TableMerge().seal(context) if unit.tier is Tier.EXPIRED else context.seal_unit(unit)

    def _retire_copies(self, context: MoveContext, connection: Connection, unit: UnitRecord) -> MoveDetails:
        if unit.tier is Tier.COLD:
            _retire_object(context, connection, unit)
        elif unit.tier is Tier.EXPIRED:
            _retire_late_rows(context, connection)
        else:
            context.trash_partition(connection, unit, "expired")
        return MoveDetails()


class DocumentExpiry(UnitExpiry):
    """Expires a collection's unit, or the late documents of one that has expired."""

    def copy(self, context: MoveContext) -> MoveRecord:
        """Copy the late documents of a unit that has already expired to the move's trash. Otherwise copy nothing."""
        if context.unit_record().tier is not Tier.EXPIRED:
            return super().copy(context)
        source, trash = collections.hot_collection(context), collections.trash_collection(context)
        tally = collections.DocumentTally()
        for batch in tally.tally_batches(source.read(context.unit)):
            record_format(context.stores, context.dataset, context.unit, batch)
            with collections.hold_lease(context):
                trash.documents.insert_missing(trash.collection, batch)
        details = MoveDetails(copied_fingerprint=fingerprint_to_json(tally.fingerprint))
        return context.advance_and_commit(
            State.COPIED, row_count=tally.fingerprint.row_count, bytes_before=tally.size_bytes, details=details
        )

    def _retire_copies(self, context: MoveContext, connection: Connection, unit: UnitRecord) -> MoveDetails:
        if unit.tier is Tier.COLD:
            clear_superseded(connection, context.unit)
            _retire_object(context, connection, unit)
        if unit.tier in (Tier.COLD, Tier.WARM):
            # Also for a cold unit: documents that changed during its export may still be in the warm collection.
            warm = collections.warm_collection(context)
            context.record_trash(connection, "documents", trash_location(warm, "warm", context.unit), unit.size_bytes)
        else:
            trash = collections.trash_collection(context)
            context.record_trash(connection, "documents", trash_location(trash, "hot"), context.record.bytes_before)
        return MoveDetails(has_unretired_source=unit.tier is Tier.EXPIRED or None)


def _retire_object(context: MoveContext, connection: Connection, unit: UnitRecord) -> None:
    """Remove a cold unit's file from the Iceberg table and trash its object."""
    lock_publisher(connection, context.dataset.name)
    withdraw_object(context, connection, unit)


def _retire_late_rows(context: MoveContext, connection: Connection) -> None:
    trash = partitions.trash_table(context.unit, context.record.move_id, "hot")
    context.record_trash(connection, "hot", trash, context.record.bytes_before)
    if context.stores.is_one_database:
        hot_to_warm.trash_sealed_table(connection, context.dataset.name, context.record.source, trash)
