"""COMPRESS: replace a warm unit's rows with their compressed form, behind the same view.

A later merge reverses this: it reads the compressed copy as rows and replaces it with an uncompressed one.
"""

from __future__ import annotations

from contextlib import closing

from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.lake.lake_file import read_rows
from tiering.lifecycle.move_context import MoveContext, compared_columns, fingerprint_of, require_equal
from tiering.model import State, Tier
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_from_json, fingerprint_to_json
from tiering.stores.postgres import fingerprint as pghash
from tiering.stores.postgres import partitions
from tiering.stores.warm.segments import Segments, array_columns


class TableCompression(TransitionEffects):
    """Replaces a warm partition by its compressed form."""

    def seal(self, work: MoveContext) -> MoveRecord:
        """Record the source. A warm partition has rejected writes since it was created."""
        unit = work.home(Tier.WARM)
        with work.stores.warm.transaction("measure", str(work.unit)) as connection:
            size = partitions.size_bytes(connection, unit.location) or unit.size_bytes
        return work.advance_and_commit(State.SEALED, source=unit.location, bytes_before=size, row_count=unit.row_count)

    def copy(self, work: MoveContext) -> MoveRecord:
        """Write the compressed copy, either beside the rows or in place, depending on the engine.

        The rows are fingerprinted first, because compressing in place leaves no source to read afterwards. In that case
        the comparison runs in the same transaction, so a difference rolls the compression back.
        """
        unit, columns = work.home(Tier.WARM), work.stored_columns()
        warm, dataset, subject = work.stores.warm_tables, work.dataset, str(work.unit)
        compared = compared_columns(dataset, columns)
        with work.stores.warm.transaction("compress", subject) as connection:
            work.stores.ledger.require_lease(connection, work.record)
            rows = warm.relation(connection, dataset, unit, columns)
            source = pghash.fingerprint(connection, rows, compared, dataset.key)
            target = warm.compress(connection, dataset, unit, work.unit, columns)
            if target == unit.location:
                relation = warm.compressed_relation(connection, dataset, target, columns)
                require_equal(subject, source, pghash.fingerprint(connection, relation, compared, dataset.key))
            size = warm.size_bytes(connection, dataset, target)
        details = MoveDetails(compressed_fingerprint=fingerprint_to_json(source))
        return work.advance_and_commit(State.COPIED, target=target, bytes_after=size, details=details)

    def verify(self, work: MoveContext) -> MoveRecord:
        """Compare the decompressed copy with the fingerprint that was taken before compression."""
        columns, subject, stores = work.stored_columns(), str(work.unit), work.stores
        with stores.warm.transaction("find", subject) as connection:
            copy = stores.warm_tables.compressed_relation(connection, work.dataset, work.record.target, columns)
            # Taken before the scan, so that it cannot vouch for a later change. The export relies on it.
            details = (
                MoveDetails(segments_stamp=copy.stamp(connection)) if isinstance(copy, Segments) else MoveDetails()
            )
        source = fingerprint_from_json(work.record.details.compressed_fingerprint)
        assert source is not None, "written by copy"
        columns = tuple(c for c in columns if c.name in {p.name for p in source.columns})  # not those added since
        if isinstance(copy, Segments) and array_columns(work.dataset, columns) is not None:
            with closing(
                read_rows(work, copy, columns)
            ) as batches:  # half the work of unnesting and hashing on the server
                found = pghash.fingerprint_batches(batches, columns, work.dataset.key, source.version)
        else:
            found = fingerprint_of(stores.warm, copy, work.dataset, columns, subject, source.version)
        require_equal(subject, source, found)
        return work.advance_and_commit(State.VERIFIED, row_count=source.row_count, details=details)

    def commit(self, work: MoveContext) -> MoveRecord:
        """Replace the rows with the compressed copy."""
        unit = work.home(Tier.WARM)
        with work.commit() as connection:
            trash = partitions.trash_table(work.unit, work.record.move_id, "rows")
            location, left = work.stores.warm_tables.swap_compressed(
                connection, work.dataset, unit, work.record.target, trash
            )
            if left:
                work.trash(connection, "warm", left, unit.size_bytes)
            record = work.record
            compressed = UnitRecord(work.unit, Tier.WARM, location, True, record.row_count, record.bytes_after)
            work.stores.ledger.put_unit(connection, compressed)
            work.audit(connection, "compress", before=record.bytes_before, after=record.bytes_after)
            return work.advance(connection, State.COMMITTED, target=location)
