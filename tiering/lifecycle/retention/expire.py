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
from tiering.lifecycle.lake.lake_file import withdraw
from tiering.lifecycle.move_context import MoveContext, require_no_hold
from tiering.lifecycle.read_copies import forget_read_copy
from tiering.lifecycle.tables import hot_to_warm, merge
from tiering.model import State, Tier
from tiering.stores.lake.commit import lock_publisher
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_to_json, superseding
from tiering.stores.ledger.superseded import clear_superseded
from tiering.stores.ledger.validations import forget_results
from tiering.stores.postgres import partitions


class UnitExpiry(TransitionEffects):
    """Hides a unit and trashes its copy."""

    def seal(self, work: MoveContext) -> MoveRecord:
        """Record the source."""
        return work.seal_unit(work.home())

    def copy(self, work: MoveContext) -> MoveRecord:
        """Advance the move: an expiry makes no new copy."""
        return work.advance_and_commit(State.COPIED)

    def verify(self, work: MoveContext) -> MoveRecord:
        """Advance the move. `retire_source` compares each late document with the trash before removing it."""
        return work.advance_and_commit(State.VERIFIED)

    def commit(self, work: MoveContext) -> MoveRecord:
        """Hide the unit from all readers. Its last fingerprint stays in the ledger and the audit trail.

        Raises:
            HeldError: the unit is under legal hold; nothing was changed.
        """
        with work.commit() as connection:
            require_no_hold(work, connection)
            unit = work.home()
            if unit.tier is Tier.COLD:
                forget_read_copy(work.stores, connection, work.dataset, work.unit.begin)
            details = superseding(unit) | self._retire_copies(work, connection, unit)
            last = UnitRecord(work.unit, Tier.EXPIRED, "", False, 0, 0, unit.fingerprint, unit.sha256)
            work.stores.ledger.put_unit(connection, last)
            forget_results(connection, work.unit)
            work.audit(
                connection,
                "expire",
                rows=unit.row_count,
                bytes=unit.size_bytes,
                location=unit.location,
                sha256=unit.sha256,
            )
            return work.advance(connection, State.COMMITTED, details=details)

    @abstractmethod
    def _retire_copies(self, work: MoveContext, connection: Connection, unit: UnitRecord) -> MoveDetails:
        """Trash the unit's copies in the commit's transaction, and return what the move must remember."""


class TableExpiry(UnitExpiry):
    """Expires a table's unit, or the late rows of one that has expired."""

    def seal(self, work: MoveContext) -> MoveRecord:
        """Record the source. For a unit that has expired, seal the late rows that have arrived since."""
        unit = work.home()
        return merge.TableMerge().seal(work) if unit.tier is Tier.EXPIRED else work.seal_unit(unit)

    def _retire_copies(self, work: MoveContext, connection: Connection, unit: UnitRecord) -> MoveDetails:
        if unit.tier is Tier.COLD:
            _retire_object(work, connection, unit)
        elif unit.tier is Tier.EXPIRED:
            _retire_late_rows(work, connection)
        else:
            work.trash_partition(connection, unit, "expired")
        return MoveDetails()


class DocumentExpiry(UnitExpiry):
    """Expires a collection's unit, or the late documents of one that has expired."""

    def copy(self, work: MoveContext) -> MoveRecord:
        """Copy the late documents of a unit that has already expired to the move's trash. Otherwise copy nothing."""
        if work.home().tier is not Tier.EXPIRED:
            return super().copy(work)
        source, trash = collections.hot_of(work), collections.trash_of(work)
        tally = collections.DocumentTally()
        for batch in tally.passing(source.read(work.unit)):
            record_format(work.stores, work.dataset, work.unit, batch)
            with collections.fenced(work):
                trash.documents.insert_missing(trash.collection, batch)
        details = MoveDetails(copied_fingerprint=fingerprint_to_json(tally.fingerprint))
        return work.advance_and_commit(
            State.COPIED, row_count=tally.fingerprint.row_count, bytes_before=tally.size_bytes, details=details
        )

    def _retire_copies(self, work: MoveContext, connection: Connection, unit: UnitRecord) -> MoveDetails:
        if unit.tier is Tier.COLD:
            clear_superseded(connection, work.unit)
            _retire_object(work, connection, unit)
        if unit.tier in (Tier.COLD, Tier.WARM):
            # Also for a cold unit: documents that changed during its export may still be in the warm collection.
            place = collections.warm_of(work)
            work.trash(connection, "documents", trash_location(place, "warm", work.unit), unit.size_bytes)
        else:
            trash = collections.trash_of(work)
            work.trash(connection, "documents", trash_location(trash, "hot"), work.record.bytes_before)
        return MoveDetails(has_unretired_source=unit.tier is Tier.EXPIRED or None)


def _retire_object(work: MoveContext, connection: Connection, unit: UnitRecord) -> None:
    """Remove a cold unit's file from the Iceberg table and trash its object."""
    lock_publisher(connection, work.dataset.name)
    withdraw(work, connection, unit)


def _retire_late_rows(work: MoveContext, connection: Connection) -> None:
    trash = partitions.trash_table(work.unit, work.record.move_id, "hot")
    work.trash(connection, "hot", trash, work.record.bytes_before)
    if work.stores.is_one_database:
        hot_to_warm.retire_hot(connection, work.dataset.name, work.record.source, trash)
