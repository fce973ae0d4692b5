"""ARCHIVE for the lake: move a cold unit's Parquet object to a colder storage class, under the same key.

An object in DEEP_ARCHIVE must be restored before it can be read, so it is removed from the Iceberg table, where it
would break external readers. The ledger still lists it, and our readers learn when it will be ready (readable.py).
"""

from __future__ import annotations

from dataclasses import replace

from tiering import errors
from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.lake.readable import UNREADABLE, is_out_of_lake, object_of
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.storage_class import RANKS, next_class
from tiering.model import State, Tier
from tiering.stores.lake.commit import change_files
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.objects import put_objects
from tiering.stores.ledger.records import MoveRecord


class LakeObjectArchival(TransitionEffects):
    """Changes the storage class of a cold unit's object."""

    def seal(self, work: MoveContext) -> MoveRecord:
        """Record the object and its target storage class."""
        unit = work.home(Tier.COLD)
        step = next_class(work.dataset.storage, unit.storage_class, unit.unit.end, work.now)
        wanted = step[0] if step and step[1] <= work.now else unit.storage_class
        return work.advance_and_commit(
            State.SEALED,
            source=unit.location,
            target=unit.location,
            row_count=unit.row_count,
            bytes_before=unit.size_bytes,
            details=MoveDetails(storage_class=wanted, class_before=unit.storage_class),
        )

    def copy(self, work: MoveContext) -> MoveRecord:
        """Change the object's storage class, unless an earlier attempt already did."""
        objects, key = work.stores.objects, work.stores.key(work.record.source)
        stat = objects.stat(key)
        wanted = work.record.details.storage_class
        if stat.storage_class != wanted and RANKS[wanted] > RANKS[work.record.details.class_before]:
            stat = objects.change_class(key, wanted, stat.etag, keep_source=True)
        created = MoveDetails(etag=stat.etag, object_key=key)
        return work.advance_and_commit(State.COPIED, bytes_after=stat.size, details=created)

    def verify(self, work: MoveContext) -> MoveRecord:
        """Compare the object's metadata with the unit's ledger record.

        Raises:
            CorruptCopy: the size, hash or storage class is not the expected one.
        """
        unit, wanted = work.home(Tier.COLD), work.record.details.storage_class
        stat = work.stores.objects.finish_change(work.record.details.object_key)
        actual = (stat.storage_class, stat.size, stat.sha256 or unit.sha256)
        if actual != (wanted, unit.size_bytes, unit.sha256):
            raise errors.CorruptCopy(
                "verify",
                str(work.unit),
                f"{unit.location} is {stat.storage_class}, {stat.size} bytes, sha256 {stat.sha256}; expected {wanted}, "
                f"{unit.size_bytes} bytes, sha256 {unit.sha256}",
                "Check that the store supports this class, compare the object with a backup, "
                "then run `tiering release`.",
            )
        return work.verified()

    def commit(self, work: MoveContext) -> MoveRecord:
        """Record the storage class. A deep-archived object leaves the Iceberg table in the same transaction."""
        stores, name, details = work.stores, work.dataset.name, work.record.details
        unit = work.home(Tier.COLD)
        wanted = details.storage_class
        with work.commit() as connection:
            if wanted is UNREADABLE and not is_out_of_lake(unit):
                change_files(connection, stores.lake, name, remove=[unit.location])
            stores.ledger.put_unit(connection, replace(unit, storage_class=wanted))
            put_objects(connection, [object_of(stores, unit, details.etag, wanted)])
            work.audit(connection, "archive", object=unit.location, storage_class=wanted, before=details.class_before)
            return work.advance(connection, State.COMMITTED)
