"""HOT_TO_WARM for tables: hand a sealed unit over to the warm tier.

With one database, the commit detaches the partition and attaches it to the warm table; no row is copied. With two, the
rows are streamed into a stage table, which is verified by fingerprint and becomes the warm partition. The hot copy is
then retired in a separate transaction; until then, readers deduplicate by key.
"""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.checkpoints import CheckpointReport, run_checkpoint
from tiering.lifecycle.effects import CheckedTransitionEffects
from tiering.lifecycle.move_context import MoveContext, both, fingerprint_of, verify_copy
from tiering.lifecycle.tables.seal import sealer_of
from tiering.model import State, Tier, Transition
from tiering.stores.ledger.records import MoveRecord, UnitRecord
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, identifier


class TableHotToWarm(CheckedTransitionEffects):
    """Moves a partition or an ordinary table's rows to the warm table."""

    def seal(self, work: MoveContext) -> MoveRecord:
        """Take the unit out of the hot table. Waits for writes in progress; later ones become late rows."""
        work.columns()  # raises on an incompatible type change before anything has moved
        return sealer_of(work.stores, work.dataset).seal_unit(work)

    def check(self, work: MoveContext) -> CheckpointReport:
        """Validate the sealed rows with one scan in the hot database."""
        source, dataset, columns, before = work.record.source, work.dataset, work.columns(), work.row_count_before()
        with work.stores.hot.transaction("check", str(work.unit), read_only=True) as connection:
            is_unique = partitions.unique_key_covers(connection, source, dataset.key)
            relation, is_late = identifier(source), work.record.transition is Transition.MERGE
            return run_checkpoint(
                connection, relation, dataset, work.unit, columns, before, is_unique, "sealed", is_late=is_late
            )

    def copy(self, work: MoveContext) -> MoveRecord:
        """Stream the rows into a stage table of the warm database. With one database there is nothing to copy."""
        if work.stores.is_one_database:
            return work.advance_and_commit(State.COPIED, target=partitions.warm_partition(work.unit))
        stage = partitions.stage_table(work.unit, "rows")
        rows = copy_to_stage(work, work.record.source, stage)
        return work.advance_and_commit(State.COPIED, target=stage, row_count=rows)

    def verify(self, work: MoveContext) -> MoveRecord:
        """Compare the fingerprints that the two databases compute. With one database, the copy is the source."""
        if work.stores.is_one_database:
            return work.advance_and_commit(State.VERIFIED)
        columns, subject = work.columns(), str(work.unit)
        source, target = both(
            lambda: fingerprint_of(work.stores.hot, identifier(work.record.source), work.dataset, columns, subject),
            lambda: fingerprint_of(work.stores.warm, identifier(work.record.target), work.dataset, columns, subject),
        )
        verify_copy(subject, source, target, work.record.bytes_before)
        return work.verified(row_count=source.row_count)

    def commit(self, work: MoveContext) -> MoveRecord:
        """Make the warm copy authoritative."""
        with work.commit() as connection:
            table = work.record.target
            if work.stores.is_one_database:
                table = work.record.source
                partitions.detach(connection, partitions.sealed_parent(work.dataset.name), table)
            location = work.stores.warm_tables.put(connection, work.dataset, work.unit, table)
            size = partitions.size_bytes(connection, location)
            rows = work.record.row_count
            work.stores.ledger.put_unit(connection, UnitRecord(work.unit, Tier.WARM, location, False, rows, size))
            work.audit(connection, "hot-to-warm", rows=rows, location=location)
            if not work.stores.is_one_database:
                trash = partitions.trash_table(work.unit, work.record.move_id, "hot")
                work.trash(connection, "hot", trash, work.record.bytes_before)
            return work.advance(connection, State.COMMITTED, target=location, bytes_after=size)


def create_stage(work: MoveContext, stage: str) -> None:
    """Create an empty stage table in the warm database, replacing that of an earlier attempt."""
    with work.stores.warm.transaction("stage", str(work.unit)) as connection:
        work.stores.ledger.require_lease(connection, work.record)
        partitions.drop(connection, stage)
        parent = partitions.warm_parent(work.dataset.name)
        partitions.create_like(connection, stage, parent, work.unit, work.dataset)


def copy_to_stage(work: MoveContext, source: str, stage: str) -> int:
    """Stream a hot table into a new stage table of the warm database, and return the row count."""
    stores, columns = work.stores, work.columns()
    create_stage(work, stage)
    with (
        stores.hot.transaction("read", source, read_only=True) as reading,
        stores.warm.transaction("write", stage) as writing,
    ):
        rows, _ = pgcopy.stream_table(reading, identifier(source), writing, identifier(stage), columns)
    return rows


def retire_source(work: MoveContext) -> None:
    """Retire the hot copy of a committed move (two databases only). Idempotent."""
    if work.stores.is_one_database or work.record.transition in (Transition.COMPRESS, Transition.WARM_TO_COLD):
        return
    if work.record.details.undone_generation:  # a sealed table of its source's name belongs to a later move
        return
    trash = partitions.trash_table(work.unit, work.record.move_id, "hot")
    with work.stores.hot.transaction("settle", str(work.unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        retire_hot(connection, work.dataset.name, work.record.source, trash)


def retire_hot(connection: Connection, dataset: str, source: str, trash: str) -> None:
    """Move a sealed table to the trash schema, if it is still attached."""
    sealed = partitions.sealed_parent(dataset)
    # Lock before checking: two runs may retire the same copy.
    partitions.lock(connection, sealed, "ACCESS EXCLUSIVE")
    if partitions.parent_of(connection, source) == sealed:
        partitions.detach(connection, sealed, source)
        partitions.rename(connection, source, trash)
