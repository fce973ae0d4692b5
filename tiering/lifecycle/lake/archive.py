"""Move a Parquet file on S3 to a colder storage class, keeping its key.

A file in DEEP_ARCHIVE must be restored before it can be read. It is therefore removed from the Iceberg table, where it
would break external readers. Tiering's own metadata still lists it, and a query reports when it will be ready (see
readable.py).
"""

from __future__ import annotations

from dataclasses import replace

from tiering import errors
from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.lake.readable import UNREADABLE_CLASS, build_object_record, is_deep_archived
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.storage_class import CLASS_RANKS, next_class
from tiering.model import State, Tier
from tiering.stores.lake.commit import change_files
from tiering.stores.ledger.move_details import LakeFileDetails, StorageClassDetails
from tiering.stores.ledger.objects import put_objects
from tiering.stores.ledger.records import MoveRecord


class LakeObjectArchival(TransitionEffects):
    """Changes the S3 storage class of the Parquet file that holds one time range."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Record which Parquet file will change its S3 storage class, and the class that it will get."""
        unit = context.unit_record(Tier.COLD)
        target_class = unit.storage_class
        if next_step := next_class(context.dataset.storage, unit.storage_class, unit.unit.end, context.now):
            colder_class, due_at = next_step
            if due_at <= context.now:
                target_class = colder_class
        return context.advance_and_commit(
            State.SEALED,
            source=unit.location,
            target=unit.location,
            row_count=unit.row_count,
            bytes_before=unit.size_bytes,
            details=StorageClassDetails(storage_class=target_class, class_before=unit.storage_class),
        )

    def copy(self, context: MoveContext) -> MoveRecord:
        """Change the object's storage class, unless an earlier attempt already did."""
        objects = context.stores.objects
        key = context.stores.key(context.record.source)
        stat = objects.stat(key)
        target_class = context.record.class_change.storage_class
        if (
            stat.storage_class != target_class
            and CLASS_RANKS[target_class] > CLASS_RANKS[context.record.class_change.class_before]
        ):
            # In a versioned bucket, the old version stays until the verify step calls `finish_change`.
            stat = objects.change_class(key, target_class, stat.etag, keep_source=True)
        details = StorageClassDetails(etag=stat.etag) | LakeFileDetails(object_key=key)
        return context.advance_and_commit(State.COPIED, bytes_after=stat.size, details=details)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Check the S3 object's size, hash and storage class after the change of class. Raise CorruptCopy if any is
        wrong.
        """
        unit = context.unit_record(Tier.COLD)
        target_class = context.record.class_change.storage_class
        stat = context.stores.objects.finish_change(context.record.lake_file.object_key)
        # An object that another tool has copied has no checksum in its metadata.
        actual = (stat.storage_class, stat.size, stat.sha256 or unit.sha256)
        if actual != (target_class, unit.size_bytes, unit.sha256):
            raise errors.CorruptCopy(
                "verify",
                str(context.unit),
                f"{unit.location} has the storage class {stat.storage_class}, {stat.size} bytes and sha256 "
                f"{stat.sha256}, but Tiering expected {target_class}, {unit.size_bytes} bytes and sha256 "
                f"{unit.sha256}",
                "Check that the object store supports this storage class, and compare the object with a "
                f"backup. To let the move continue, run `tiering release {context.unit.name}`.",
            )
        return context.mark_verified()

    def commit(self, context: MoveContext) -> MoveRecord:
        """Record a Parquet file's new storage class. If that is deep archive, also remove the file from the Iceberg
        table.
        """
        stores = context.stores
        name = context.dataset.name
        details = context.record.class_change
        unit = context.unit_record(Tier.COLD)
        target_class = details.storage_class
        with context.commit() as connection:
            if target_class is UNREADABLE_CLASS and not is_deep_archived(unit):
                change_files(connection, stores.lake, name, remove=[unit.location])
            context.put_unit(connection, replace(unit, storage_class=target_class))
            put_objects(connection, [build_object_record(stores, unit, details.etag, target_class)])
            context.audit(
                connection, "archive", object=unit.location, storage_class=target_class, before=details.class_before
            )
            return context.advance(connection, State.COMMITTED)
