"""How a unit's rows get from a hot table to their sealed table and back, for each layout (schema/table_layout.py)."""

from __future__ import annotations

from typing import Protocol

from tiering import errors
from tiering.lifecycle.install import create_units
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.rows.return_rows import ReturnedRows, return_sealed_rows
from tiering.lifecycle.rows.seal import seal_rows
from tiering.lifecycle.schema.table_layout import ManagedPartitions, OrdinaryRows, OwnerPartitions, read_table_layout
from tiering.lifecycle.tables import detach
from tiering.lifecycle.tables.reattach import reattach_unit
from tiering.model import Dataset, State, Unit
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import late_guard, partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.postgres.late_rows import extract_late_rows
from tiering.stores.postgres.locks import lock_exclusively


class TableSealer(Protocol):
    """Seals and unseals the units of one table layout."""

    def seal_unit(self, work: MoveContext) -> MoveRecord:
        """Seal a unit that is still hot."""

    def seal_late_rows(self, work: MoveContext) -> MoveRecord:
        """Seal the rows that have arrived since their unit left."""
        return self.seal_unit(work)

    def unseal(self, stores: Stores, dataset: Dataset, unit: Unit, table: str) -> ReturnedRows:
        """Return a sealed table's rows to the hot table."""
        return reattach_unit(stores, dataset, unit, table)


def sealer_of(stores: Stores, dataset: Dataset) -> TableSealer:
    """Return the sealer for the present layout of a dataset's table."""
    sealers: dict[type, TableSealer] = {
        ManagedPartitions: _ManagedPartitionSealer(),
        OwnerPartitions: _OwnerPartitionSealer(),
        OrdinaryRows: _RowSealer(),
    }
    return sealers[type(read_table_layout(stores, dataset))]


class _RowSealer(TableSealer):
    def seal_unit(self, work: MoveContext) -> MoveRecord:
        return seal_rows(work)

    def unseal(self, stores: Stores, dataset: Dataset, unit: Unit, table: str) -> ReturnedRows:
        return return_sealed_rows(stores, dataset, table)


class _OwnerPartitionSealer(TableSealer):
    def seal_unit(self, work: MoveContext) -> MoveRecord:
        return detach.seal_partition(work)


class _ManagedPartitionSealer(TableSealer):
    def seal_unit(self, work: MoveContext) -> MoveRecord:
        """Move the unit's partition from the hot parent to the sealed one, in one short transaction."""
        _add_bounds_constraint(work)
        sealed = _seal_partition(work)
        if sealed is None:
            # Rows that arrived before their partition existed can be planned before it is created.
            create_units(work.stores, work.dataset, [(work.unit.begin, work.unit.end)])
            sealed = _seal_partition(work)
        if sealed is None:
            raise errors.NotFound(
                "seal", str(work.unit), "no such hot partition", "It may have been detached by hand: `tiering fsck`."
            )
        with work.stores.hot.transaction("seal", str(work.unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            late_guard.record_unused_columns(connection, sealed.name, work.unit, work.dataset)
        return work.advance_and_commit(State.SEALED, source=sealed.name, bytes_before=sealed.size_bytes)

    def seal_late_rows(self, work: MoveContext) -> MoveRecord:
        table = partitions.hot_partition(work.unit)
        parent, sealed = partitions.hot_parent(work.dataset), partitions.sealed_parent(work.dataset.name)
        with work.stores.hot.transaction("seal", str(work.unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            if not partitions.relation_exists(connection, table):
                partitions.create_like(connection, table, parent, work.unit, work.dataset)
                lock_exclusively(connection, sealed)
                extract_late_rows(connection, table, work.unit, work.dataset)
                partitions.block_writes(connection, table)
                partitions.attach(connection, sealed, table, work.unit, work.dataset)
            size = partitions.size_bytes(connection, table)
        return work.advance_and_commit(State.SEALED, source=table, bytes_before=size)


def _add_bounds_constraint(work: MoveContext) -> None:
    """Give the partition a validated CHECK of its bounds, so that attaching it needs no scan. Users' may lack one."""
    hot, subject = work.stores.hot, f"bounds of {work.unit}"
    with hot.transaction("state", subject, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partition = partitions.find_partition(connection, work.dataset, partitions.hot_parent(work.dataset), work.unit)
        if partition is None or not partitions.add_bounds_check(connection, partition.name, work.unit, work.dataset):
            return
    with hot.transaction("validate", subject) as connection:
        partitions.validate_bounds(connection, partition.name)


def _seal_partition(work: MoveContext) -> partitions.Partition | None:
    hot, sealed = partitions.hot_parent(work.dataset), partitions.sealed_parent(work.dataset.name)
    with work.stores.hot.transaction("seal", str(work.unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partition = partitions.find_partition(connection, work.dataset, hot, work.unit)
        if partition:
            lock_exclusively(connection, hot, partition.name, partitions.late_partition(connection, work.dataset))
            partitions.detach(connection, hot, partition.name)
            partitions.drop_foreign_keys(connection, partition.name)
            partitions.block_writes(connection, partition.name)
            partitions.attach(connection, sealed, partition.name, work.unit, work.dataset)
            late_guard.add_units(connection, work.dataset, [(work.unit.begin, work.unit.end)], partition.name)
        return partition or partitions.find_partition(connection, work.dataset, sealed, work.unit)
