"""Untier a table's unit: load it into a sealed table, verify that, and hand its rows to the application's table."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.tables.detach import follow_migration
from tiering.lifecycle.tables.seal import sealer_of
from tiering.lifecycle.tables.stored_rows import same_key
from tiering.lifecycle.tables.stored_unit import open_stored_unit
from tiering.lifecycle.tables.undo import open_hot_transaction
from tiering.model import Dataset, State, Tier, Unit
from tiering.onboarding.plan.verify import verify_returned_rows
from tiering.onboarding.untier_effects import UntierEffects
from tiering.stores.ledger import takeover
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute_format, fetch_value, identifier
from tiering.stores.postgres.locks import lock_briefly
from tiering.stores.postgres.rows import sealed
from tiering.stores.postgres.sequences import advance_sequences


def list_sealed_units(stores: Stores, dataset: Dataset) -> list[tuple[Unit, int]]:
    """List the units that have a sealed table, each with its row count."""
    with stores.hot.transaction("list sealed units of", dataset.name) as connection:
        if not partitions.relation_exists(connection, parent := partitions.sealed_parent(dataset.name)):
            return []
        partitions.lock_table(connection, parent, "ACCESS SHARE")
        parts = partitions.list_partitions(connection, dataset, parent)
        return [
            (Unit(dataset.name, p.begin, p.end), _count_rows(connection, p.name)) for p in parts if p.begin and p.end
        ]


def find_sealed_table(stores: Stores, dataset: Dataset, unit: Unit) -> str:
    """Return the name of a unit's sealed table; empty if it has none."""
    with stores.hot.transaction("find", unit.name) as connection:
        partition = partitions.find_partition(connection, dataset, partitions.sealed_parent(dataset.name), unit)
    return partition.name if partition else ""


class TableUntier(UntierEffects):
    """Brings a table's unit back through its sealed table."""

    def has_unretired_source(self, stores: Stores, dataset: Dataset, unit: Unit) -> bool:
        """Return whether a committed move has yet to trash the unit's sealed table."""
        if stores.is_one_database or not (table := find_sealed_table(stores, dataset, unit)):
            return False
        moves = stores.ledger.moves(dataset.name, [State.COMMITTED], unit.begin)
        return any(move.source == table and not move.details.undone_generation for move in moves)

    def prepare_hot_store(self, stores: Stores, dataset: Dataset) -> None:
        """Apply the application's latest migration to our tables."""
        follow_migration(stores, dataset)

    @contextmanager
    def copy_to_hot(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> Iterator[None]:
        """Load and verify the unit, run the body, and only then take the locks that make the copy its sealed table.

        Raises:
            FingerprintMismatch, CorruptCopy: the copy does not match the ledger. Nothing was changed.
        """
        stores, dataset, columns = context.stores, context.dataset, context.stored_columns()
        parent, stage = partitions.sealed_parent(dataset.name), partitions.stage_table(old_copy.unit, "back")
        with open_hot_transaction(context, connection) as hot:
            partitions.drop(hot, stage)
            partitions.create_like(hot, stage, parent, old_copy.unit, dataset)
            with open_stored_unit(stores, dataset, old_copy, columns) as copy:
                copy.load(hot, stage, partial(verify_returned_rows, old_copy.unit, old_copy.row_count))
            if leftover := partitions.find_partition(
                hot, dataset, parent, old_copy.unit
            ):  # of a killed run; readers prefer its rows
                partitions.lock_table(hot, leftover.name, "SHARE")
                overlay = "DELETE FROM {0} s USING {1} e WHERE {2}; INSERT INTO {0} ({3}) SELECT {3} FROM {1}"
                listed = column_list([column.name for column in columns])
                execute_format(hot, overlay, stage, leftover.name, same_key(dataset, "s", "e"), listed)
            sealed.add_primary_key(hot, stage, dataset.key)
            partitions.block_writes(hot, stage)
            yield
            if not stores.is_one_database:  # or a run would take the sealed table for the source of one of those moves
                with stores.warm.transaction("untier", old_copy.unit.name) as warm:
                    takeover.mark_moves_undone(warm, old_copy.unit)
            lock_briefly(hot, parent)
            if leftover:
                partitions.drop(hot, leftover.name)
            table = partitions.hot_partition(replace(old_copy.unit, generation=1))
            partitions.rename_table(hot, stage, table)
            partitions.attach(hot, parent, table, old_copy.unit, dataset)

    def retire_warm_copy(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> None:
        """Move the unit's warm table to the trash."""
        if old_copy.tier is Tier.WARM:
            context.trash_partition(connection, old_copy, "warm")

    def hand_over_rows(self, stores: Stores, dataset: Dataset, unit: Unit) -> str:
        """Hand the sealed rows to the application's table. Return why some of them stay, if any do."""
        if not (table := find_sealed_table(stores, dataset, unit)):
            return ""
        with stores.hot.transaction("inspect", dataset.name) as connection:
            advance_sequences(connection, dataset.hot_table, table)  # they start anew in a table that was created again
        return sealer_of(stores, dataset).unseal(stores, dataset, unit, table).problem


def _count_rows(connection: Connection, table: str) -> int:
    return int(fetch_value(connection, sql.SQL("SELECT count(*) FROM {}").format(identifier(table))))
