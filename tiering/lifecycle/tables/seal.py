"""Move a time range's rows from the hot table into a read-only holding table ("seal" them), and back again.

This is the first step of a move. There is one implementation for each table layout (schema/table_layout.py).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.install import create_units
from tiering.lifecycle.key_recording import index_sealed_table, prepare_recorder
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.rows.return_rows import ReturnedRows, return_sealed_rows
from tiering.lifecycle.rows.seal import seal_rows
from tiering.lifecycle.schema.table_layout import (
    ManagedPartitions,
    OrdinaryRows,
    OwnerPartitions,
    read_table_layout,
    require_detachable,
)
from tiering.lifecycle.tables import detach
from tiering.lifecycle.tables.reattach import reattach_unit
from tiering.model import Dataset, State, Unit
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import late_guard, partition_record, partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.postgres.late_rows import extract_late_rows
from tiering.stores.postgres.locks import lock_exclusively
from tiering.stores.postgres.moved_keys.index import KeyRecorder


class TableSealer(Protocol):
    """The interface for moving a time range's rows from the hot table into a read-only holding table, and back.

    Partitioned and unpartitioned tables have different implementations.
    """

    def seal_unit(self, context: MoveContext) -> MoveRecord:
        """Move the rows of a time range that is still hot into a read-only holding table."""

    def seal_late_rows(self, context: MoveContext) -> MoveRecord:
        """Move the rows that were inserted after their time range left the hot tier into a read-only holding table."""
        return self.seal_unit(context)

    def unseal(self, stores: Stores, dataset: Dataset, unit: Unit, table: str) -> ReturnedRows:
        """Move the rows of the holding table `table` back into the hot table."""
        return reattach_unit(stores, dataset, unit, table)


def find_sealed_table(stores: Stores, dataset: Dataset, unit: Unit) -> str:
    """Return the name of the read-only table that holds a time range's rows during a move, or "" if there is none."""
    with stores.hot.transaction("find", unit.name) as connection:
        partition = partitions.find_partition(connection, dataset, partitions.sealed_parent(dataset.name), unit)
    return partition.name if partition else ""


def sealer_of(stores: Stores, dataset: Dataset) -> TableSealer:
    """Return the object that takes rows out of a dataset's hot table, chosen by whether and how the table is
    partitioned.
    """
    sealers: dict[type, TableSealer] = {
        ManagedPartitions: _ManagedPartitionSealer(),
        OwnerPartitions: _OwnerPartitionSealer(),
        OrdinaryRows: _RowSealer(),
    }
    return sealers[type(read_table_layout(stores, dataset))]


class _RowSealer(TableSealer):
    def seal_unit(self, context: MoveContext) -> MoveRecord:
        return seal_rows(context)

    def unseal(self, stores: Stores, dataset: Dataset, unit: Unit, table: str) -> ReturnedRows:
        return return_sealed_rows(stores, dataset, table)


class _OwnerPartitionSealer(TableSealer):
    def seal_unit(self, context: MoveContext) -> MoveRecord:
        return detach.seal_partition(context)


class _ManagedPartitionSealer(TableSealer):
    def seal_unit(self, context: MoveContext) -> MoveRecord:
        """Detach the time range's partition from the hot table and make it a read-only holding table, in one short
        transaction.
        """
        _prepare_partition(context)
        recorder = prepare_recorder(context.stores, context.dataset, context.unit)
        sealed = _seal_partition(context, recorder)
        if sealed is None:
            # Rows that arrived before their partition existed can be planned before it is created.
            create_units(context.stores, context.dataset, [(context.unit.begin, context.unit.end)])
            sealed = _seal_partition(context, recorder)
        if sealed is None:
            raise errors.NotFound(
                "seal",
                str(context.unit),
                "the hot table has no partition for this time range",
                "The partition may have been detached by hand. To compare Tiering's records with the "
                "database, run `tiering fsck`.",
            )
        index_sealed_table(context.stores, recorder, sealed.name)
        with context.stores.hot.transaction("seal", str(context.unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            late_guard.record_unused_columns(connection, sealed.name, context.unit, context.dataset)
        return context.advance_and_commit(State.SEALED, source=sealed.name, bytes_before=sealed.size_bytes)

    def seal_late_rows(self, context: MoveContext) -> MoveRecord:
        table = partitions.hot_partition(context.unit)
        parent = partitions.hot_parent(context.dataset)
        sealed = partitions.sealed_parent(context.dataset.name)
        recorder = prepare_recorder(context.stores, context.dataset, context.unit)
        with _leased_hot_transaction(context) as connection:
            # One transaction creates and fills the table, so a table that an earlier attempt has left is complete.
            if not partitions.relation_exists(connection, table):
                require_detachable(connection, context.dataset)
                partitions.create_like(connection, table, parent, context.unit, context.dataset)
                lock_exclusively(connection, sealed)
                extract_late_rows(connection, table, context.unit, context.dataset)
                partitions.block_writes(connection, table)
                partitions.attach(connection, sealed, table, context.unit, context.dataset)
                if recorder:
                    recorder.record_pending(connection)
            size = partitions.size_bytes(connection, table)
        index_sealed_table(context.stores, recorder, table)
        return context.advance_and_commit(State.SEALED, source=table, bytes_before=size)


@contextmanager
def _leased_hot_transaction(context: MoveContext) -> Iterator[Connection]:
    """Open a transaction in the hot database, and keep other processes from taking over the move until it has
    committed.

    Raises:
        LeaseHeld: Another process has already taken over the move.
    """
    stores = context.stores
    with (
        stores.warm.transaction("seal", str(context.unit)) as ledger,
        stores.hot.transaction("seal", str(context.unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
    ):
        stores.ledger.require_lease(ledger, context.record)
        yield connection


def _prepare_partition(context: MoveContext) -> None:
    """Record the partition's definition, and give it a validated CHECK of its bounds, so that attaching it needs no
    scan.
    """
    hot = context.stores.hot
    subject = f"bounds of {context.unit}"
    with hot.transaction("state", subject, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partition = partitions.find_partition(connection, context.dataset, context.dataset.hot_table, context.unit)
        if partition is None:
            return
        is_check_new = partitions.add_bounds_check(connection, partition.name, context.unit, context.dataset)
    # The scan runs in a second transaction, which no longer holds the exclusive lock.
    if is_check_new:
        with hot.transaction("validate", subject) as connection:
            partitions.validate_bounds(connection, partition.name)
    detach.record_partition(context, partition.name)


def _seal_partition(context: MoveContext, recorder: KeyRecorder | None) -> partitions.Partition | None:
    hot = partitions.hot_parent(context.dataset)
    sealed = partitions.sealed_parent(context.dataset.name)
    with _leased_hot_transaction(context) as connection:
        partition = partitions.find_partition(connection, context.dataset, hot, context.unit)
        if partition:
            require_detachable(connection, context.dataset, partition.name)
            lock_exclusively(connection, hot, partition.name, partitions.late_partition(connection, context.dataset))
            partitions.detach(connection, hot, partition.name)
            partitions.drop_foreign_keys(connection, partition.name)
            partition_record.drop_statistics(connection, partition.name)
            partitions.block_writes(connection, partition.name)
            partitions.attach(connection, sealed, partition.name, context.unit, context.dataset)
            late_guard.add_units(connection, context.dataset, [(context.unit.begin, context.unit.end)], partition.name)
            if recorder:
                recorder.record_pending(connection)
        # An earlier attempt may have sealed the partition and been killed before it updated the ledger.
        return partition or partitions.find_partition(connection, context.dataset, sealed, context.unit)
