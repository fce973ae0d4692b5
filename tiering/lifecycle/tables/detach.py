"""The first step of a move from the application's partitioned table: take one time range out and make it read-only.

The time range's partition is detached and renamed. Rows without a partition of their own leave the default partition in
batches. Writers are blocked as briefly as possible: the step first takes `SHARE UPDATE EXCLUSIVE`, which makes
autovacuum yield, and then tries the exclusive locks for 40 ms at a time. As a result, a partition cannot be detached if
the table is constantly in use by longer transactions.

If the policy specifies only `warm_to_cold`, the rows still make two ordinary moves, to warm and then to cold, so undo
and recovery need no special case. The Iceberg table is unpartitioned, because a partition for one month in local time
spans two UTC months.

`DETACH PARTITION CONCURRENTLY` is not used, because it rules out a default partition, so writes to a moved time range
would fail.
"""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.install import follow_columns
from tiering.lifecycle.key_recording import index_sealed_table, prepare_recorder
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.rows.seal import seal_rows
from tiering.lifecycle.schema.columns import record_layout, wanted_columns
from tiering.lifecycle.schema.table_layout import AT_ONCE_BYTES_MAX, require_detachable
from tiering.lifecycle.schema.value_changes import require_converted
from tiering.model import Dataset, State, Transition
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.ledger.columns import are_columns_synced
from tiering.stores.ledger.move_details import PartitionDetails
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import late_guard, owner_partitions, partition_record, partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.postgres.late_rows import extract_late_rows, has_late_rows
from tiering.stores.postgres.locks import lock_briefly
from tiering.stores.postgres.rows.sealed import add_primary_key

Columns = list[tuple[int, str, str, bool]]


def seal_partition(context: MoveContext) -> MoveRecord:
    """Move one time range's rows from the application's partitioned table into a read-only holding table.

    A merge of newly written rows may also find a partition to detach, if the application has created the partition
    again.
    """
    hot = context.stores.hot
    dataset = context.dataset
    unit = context.unit
    table = partitions.hot_partition(unit)
    with hot.transaction("seal", str(unit)) as connection:
        sealed = partitions.find_partition(connection, dataset, partitions.sealed_parent(dataset.name), unit)
        partition = partitions.find_partition(connection, dataset, dataset.table, unit)
        # With two databases, the previous generation's sealed table stays attached until it is retired.
        if sealed and unit.generation > 1 and sealed.name != table:
            raise errors.CommitConflict(
                "seal",
                str(unit),
                f"an earlier move of this time range has not yet finished, and still uses the table {sealed.name}",
                RUN_AGAIN_HINT,
            )
        if sealed:
            # An earlier attempt was interrupted. A table without a write fence was still being filled in batches.
            table = sealed.name
            is_by_rows = not owner_partitions.fence_version(connection, table)
        else:
            # Taking the rows in one statement blocks writers, which is acceptable only for a small default partition.
            default_partition = partitions.late_partition(connection, dataset)
            is_small = partitions.size_bytes(connection, default_partition) <= AT_ONCE_BYTES_MAX
            is_by_rows = not partition and not (is_small and has_late_rows(connection, unit, dataset))
            require_detachable(connection, dataset, partition.name if partition else "")

    if is_by_rows:
        return seal_rows(context, _update_late_guard)
    if not sealed and partition:
        _prepare_partition(context, partition.name)
        record_partition(context, partition.name)
    if not sealed:
        _take_partition(context, partition.name if partition else "", table)

    index_sealed_table(context.stores, prepare_recorder(context.stores, dataset, unit), table)
    with hot.transaction("seal", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        # If the rows violate the key, the checkpoint reports them.
        add_primary_key(connection, table, dataset)
    with hot.transaction("seal", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        _update_late_guard(context, connection, table)
        size = partitions.size_bytes(connection, table)
    return context.advance_and_commit(State.SEALED, source=table, bytes_before=size)


def follow_migration(stores: Stores, dataset: Dataset) -> Columns:
    """Apply the hot table's latest column changes to Tiering's own tables for the dataset.

    Return the hot table's columns, so that `require_unaltered` can later detect further changes.
    """
    with stores.hot.transaction("describe", dataset.name) as connection:
        columns = partitions.numbered_columns(connection, dataset.hot_table)
        layout = record_layout(stores, dataset)
        layout.require_returnable()
        require_converted(stores, dataset)
        is_current = are_columns_synced(
            connection, partitions.sealed_parent(dataset.name), wanted_columns(layout.stored)
        )
    if not is_current:
        follow_columns(stores, dataset, layout)
    return columns


def require_unaltered(connection: Connection, dataset: Dataset, columns: Columns) -> None:
    """Raise CommitConflict if the locked hot table's columns have changed since `follow_migration`."""
    if partitions.numbered_columns(connection, dataset.hot_table) != columns:
        raise errors.CommitConflict("lock", dataset.hot_table, "the table was altered during the move", RUN_AGAIN_HINT)


def record_partition(context: MoveContext, partition: str) -> None:
    """Record a partition's name and definition before it is detached, so that `tiering untier` can recreate the
    partition.
    """
    field_ids = {column.name: column.field_id for column in context.columns()}
    with context.stores.hot.transaction("describe", partition, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        definition = partition_record.read_definition(connection, partition, field_ids)
    context.advance_and_commit(State.PLANNED, details=PartitionDetails(name=partition, definition=definition))


def _prepare_partition(context: MoveContext, partition: str) -> None:
    """Add and validate a CHECK constraint for the partition's bounds, so that no scan is needed later while writers
    wait.
    """
    with context.stores.hot.transaction("seal", partition, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        lock_briefly(connection, partition)
        if not partitions.add_bounds_check(connection, partition, context.unit, context.dataset):
            return
    # The scan runs in a second transaction, which no longer holds the exclusive lock.
    with context.stores.hot.transaction("validate", partition) as connection:
        partitions.validate_bounds(connection, partition)


def _take_partition(context: MoveContext, partition: str, table: str) -> None:
    """Detach a partition, and turn it into the read-only holding table `table`.

    If `partition` is empty, create `table` and move the time range's rows into it from the default partition.
    """
    dataset = context.dataset
    unit = context.unit
    sealed = partitions.sealed_parent(context.dataset.name)
    columns = follow_migration(context.stores, dataset)
    recorder = prepare_recorder(context.stores, dataset, unit)
    with (
        context.stores.warm.transaction("seal", str(unit)) as ledger,
        context.stores.hot.transaction("seal", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
    ):
        # The ledger's transaction ends last, so no other run can take over the move before the hot one has committed.
        context.stores.ledger.require_lease(ledger, context.record)
        # Dropping a foreign key also locks the table that it refers to.
        other_tables = [partition, *owner_partitions.referenced_tables(connection, partition)] if partition else []
        lock_briefly(connection, dataset.table, partitions.late_partition(connection, dataset), sealed, *other_tables)
        require_unaltered(connection, dataset, columns)

        if partition:
            partitions.detach(connection, dataset.table, partition)
            partitions.drop_foreign_keys(connection, partition)
            partition_record.drop_statistics(connection, partition)
            owner_partitions.drop_owner_dependencies(connection, partition, dataset.key)
            partitions.rename_table(connection, partition, table)
        else:
            partitions.create_like(connection, table, dataset.table, unit, dataset)
            extract_late_rows(connection, table, unit, dataset)
            owner_partitions.drop_owner_dependencies(connection, table, dataset.key)
        partitions.block_writes(connection, table)
        partitions.attach(connection, sealed, table, unit, dataset)
        if recorder:
            recorder.record_pending(connection)
        if context.record.transition is Transition.HOT_TO_WARM:
            late_guard.add_units(connection, dataset, [(unit.begin, unit.end)], table)


def _update_late_guard(context: MoveContext, connection: Connection, table: str) -> None:
    """Tell the triggers that check writes to already moved time ranges about the rows in this holding table."""
    if context.record.transition is Transition.HOT_TO_WARM:
        late_guard.add_units(connection, context.dataset, [(context.unit.begin, context.unit.end)], table)
        # Release the lock of `add_units`: other seals need it, and the next statement may scan the table.
        connection.commit()
        late_guard.record_unused_columns(connection, table, context.unit, context.dataset)
    else:
        late_guard.record_merged_rows(connection, table, context.unit, context.dataset)
