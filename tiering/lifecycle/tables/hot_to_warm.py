"""Move one time range of a PostgreSQL table from the hot tier to the warm tier.

If both tiers are in one database, the commit detaches the partition and attaches it to the warm table, so no row is
copied. With two databases, the rows are streamed into a staging table, which is verified by checksum and becomes the
warm partition. The hot copy is then set aside in a separate transaction. Until then, queries remove the duplicates by
key.
"""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.checkpoints import CheckpointReport, run_checkpoint
from tiering.lifecycle.effects import CheckedTransitionEffects
from tiering.lifecycle.move_context import MoveContext, fingerprint_relation, run_concurrently, verify_copy
from tiering.lifecycle.pacer import pacer_of
from tiering.lifecycle.schema.value_changes import require_converted
from tiering.lifecycle.tables.seal import sealer_of
from tiering.lifecycle.tables.stage import Fence, Stage
from tiering.lifecycle.tables.supported_values import require_supported_values
from tiering.model import State, Tier, Transition
from tiering.model.migration import ChangeKind
from tiering.stores.ledger.records import MoveRecord, TrashStore, UnitRecord
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, identifier
from tiering.stores.postgres.pieces import split_relation


class TableHotToWarm(CheckedTransitionEffects):
    """The steps of a move that takes one time range of a PostgreSQL table from the hot tier to the warm tier."""

    def seal(self, context: MoveContext) -> MoveRecord:
        """Take the time range's rows out of the hot table and make them read-only.

        This waits for writes in progress. Rows that are written afterwards stay in the hot table until a later merge.
        """
        context.columns()  # raises on an incompatible type change before anything has moved
        require_converted(context.stores, context.dataset, tuple(ChangeKind))
        require_supported_values(context)
        return sealer_of(context.stores, context.dataset).seal_unit(context)

    def check(self, context: MoveContext) -> CheckpointReport:
        """Run the data quality checks on the rows being moved, with one scan in the hot database."""
        require_converted(context.stores, context.dataset, [ChangeKind.TEXT])
        source = context.record.source
        dataset = context.dataset
        columns = context.columns()
        previous_count = context.row_count_before()
        with context.stores.hot.transaction("check", str(context.unit), read_only=True) as connection:
            is_unique = partitions.unique_key_covers(connection, source, dataset.key)
        split = split_relation(context.stores.hot, identifier(source), str(context.unit))
        is_late = context.record.transition is Transition.MERGE
        return run_checkpoint(
            split, dataset, context.unit, columns, previous_count, is_unique, "sealed", is_late=is_late
        )

    def copy(self, context: MoveContext) -> MoveRecord:
        """Stream the rows into a staging table in the warm database. If both tiers share a database, nothing is
        copied.
        """
        if context.stores.is_one_database:
            return context.advance_and_commit(State.COPIED, target=partitions.warm_partition(context.unit))
        stage = partitions.stage_table(context.unit, "rows")
        rows = copy_to_stage(context, context.record.source, stage)
        return context.advance_and_commit(State.COPIED, target=stage, row_count=rows)

    def verify(self, context: MoveContext) -> MoveRecord:
        """Compare the checksums of the source rows and their copy. If both tiers share a database, there is no copy to
        verify.
        """
        if context.stores.is_one_database:
            return context.advance_and_commit(State.VERIFIED)
        columns = context.columns()
        subject = str(context.unit)
        source, target = run_concurrently(
            lambda: fingerprint_relation(
                context.stores.hot, identifier(context.record.source), context.dataset, columns, subject
            ),
            lambda: fingerprint_relation(
                context.stores.warm, identifier(context.record.target), context.dataset, columns, subject
            ),
        )
        verify_copy(subject, source, target, context.record.bytes_before)
        return context.mark_verified(row_count=source.row_count)

    def commit(self, context: MoveContext) -> MoveRecord:
        """Attach the rows to the warm table and record the time range as warm, in one transaction."""
        with context.commit() as connection:
            table = context.record.target
            if context.stores.is_one_database:
                table = context.record.source
                partitions.detach(connection, partitions.sealed_parent(context.dataset.name), table)
            location = context.stores.warm_tables.put(connection, context.dataset, context.unit, table)
            size = partitions.size_bytes(connection, location)
            rows = context.record.row_count
            context.put_unit(
                connection,
                UnitRecord(context.unit, Tier.WARM, location, is_compressed=False, row_count=rows, size_bytes=size),
            )
            context.audit(connection, "hot-to-warm", rows=rows, location=location)
            if not context.stores.is_one_database:
                # The hot database cannot join this transaction. `retire_source` renames the table afterwards.
                trash = partitions.trash_table(context.unit, context.record.move_id, "hot")
                context.record_trash(connection, TrashStore.HOT, trash, context.record.bytes_before)
            return context.advance(connection, State.COMMITTED, target=location, bytes_after=size)


def create_stage(context: MoveContext, table: str, *, is_compressed: bool = False) -> Stage:
    """Create an empty staging table in the warm database. Writes to it fail once this process loses the move's lock."""
    stores = context.stores
    name = context.dataset.name
    parent = partitions.compressed_parent(name) if is_compressed else partitions.warm_parent(name)
    fence = Fence(stores.warm, lambda connection: stores.ledger.require_lease(connection, context.record))
    stage = Stage(table, parent, context.unit, pacer_of(stores, stores.warm, context.dataset), fence)
    stage.create("unit_begin" if is_compressed else context.dataset)
    return stage


def copy_to_stage(context: MoveContext, source: str, stage: str) -> int:
    """Stream a table from the hot database into a new staging table in the warm database, and return the row count."""
    columns = context.columns()
    split = split_relation(context.stores.hot, identifier(source), str(context.unit))
    return create_stage(context, stage).stream_pieces(split, columns)


def retire_source(context: MoveContext) -> None:
    """After a move has committed, set its source table in the hot database aside for undo and later cleanup.

    This is needed only if the hot and warm tiers are separate databases. It is safe to repeat.
    """
    if context.stores.is_one_database or context.record.transition in (Transition.COMPRESS, Transition.WARM_TO_COLD):
        return
    # Once a move has been undone, a sealed table with its source's name belongs to a later move.
    if context.record.details.undone_generation:
        return
    trash = partitions.trash_table(context.unit, context.record.move_id, "hot")
    with context.stores.hot.transaction("settle", str(context.unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        trash_sealed_table(connection, context.dataset.name, context.record.source, trash)


def trash_sealed_table(connection: Connection, dataset: str, source: str, trash: str) -> None:
    """Detach a holding table so that queries no longer read it, and rename it to `trash`. Do nothing if it is not
    attached.
    """
    sealed = partitions.sealed_parent(dataset)
    # Lock before checking: two runs may retire the same copy.
    partitions.lock_table(connection, sealed, "ACCESS EXCLUSIVE")
    if partitions.parent_table(connection, source) == sealed:
        partitions.detach(connection, sealed, source)
        partitions.rename_table(connection, source, trash)
