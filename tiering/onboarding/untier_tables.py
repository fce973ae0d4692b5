"""Untier a table's unit: load it into a sealed table, verify that, and hand its rows to the application's table."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from datetime import datetime
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.cache import invalidate_cache
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.tables.detach import follow_migration
from tiering.lifecycle.tables.seal import sealer_of
from tiering.lifecycle.tables.stored_rows import same_key
from tiering.lifecycle.tables.stored_unit import open_stored_unit
from tiering.lifecycle.tables.undo import open_hot_transaction
from tiering.model import Dataset, State, Tier, Unit
from tiering.onboarding.plan.verify import verify_returned_rows
from tiering.onboarding.stores.waiting_rows import WaitingRows
from tiering.onboarding.untier_effects import Handover, UntierEffects
from tiering.stores.ledger import takeover
from tiering.stores.ledger.records import UNUSUAL_KEEP, UnitRecord
from tiering.stores.ledger.trash import put_in_trash
from tiering.stores.ledger.units import append_audit, lock_hold_reason
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, column_list, execute_format, fetch_value, identifier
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

    def is_half_copied(self, stores: Stores, dataset: Dataset, unit: Unit) -> bool:
        """Return whether the unit has a sealed table."""
        return bool(find_sealed_table(stores, dataset, unit))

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
            sealed.add_primary_key(hot, stage, dataset)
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

    def hand_over_rows(
        self, stores: Stores, dataset: Dataset, unit: Unit, now: datetime, actor: str
    ) -> dict[str, Handover]:
        """Apply the foreign keys' ON DELETE actions to the sealed rows, and hand them to the application's table."""
        if not (table := find_sealed_table(stores, dataset, unit)):
            return {}
        with stores.hot.transaction("inspect", dataset.name) as connection:
            advance_sequences(connection, dataset.hot_table, table)  # they start anew in a table that was created again
        sealer = sealer_of(stores, dataset)
        if dataset.parent:  # its rows go to its late table, and wait there for their parents
            return {dataset.name: Handover(sealer.unseal(stores, dataset, unit, table).problem)}
        tiered_tables = {other.hot_table for other in stores.policies.datasets if other.is_tiered}
        with change_waiting_rows(stores, dataset, unit, table, "on-delete", now, actor) as (ledger, waiting):
            if not lock_hold_reason(ledger, unit):
                for member in reversed(dataset.family):
                    waiting.apply_delete_actions(member, tiered_tables)
        problem = sealer.unseal(stores, dataset, unit, table).problem
        withheld_counts = count_withheld_rows(stores, dataset, unit) if problem else {}
        return {
            name: Handover(
                problem if name == dataset.name else "",
                withheld_counts.get(name, 0),
                waiting.removed_counts[name],
                waiting.changed_counts[name],
                waiting.trash_tables.get(name, ""),
            )
            for name in (member.name for member in dataset.family)
        }


def count_withheld_rows(stores: Stores, dataset: Dataset, unit: Unit) -> dict[str, int]:
    """Count a unit's withheld rows, by the name of the dataset and of its children. Empty if there are none."""
    table = find_sealed_table(stores, dataset, unit)
    with stores.hot.transaction("count withheld rows of", unit.name) as connection:
        if not table or not sealed.is_withheld(connection, table):
            return {}
        return {member.name: WaitingRows(connection, unit, table).count(member) for member in dataset.family}


def is_partly_attached(stores: Stores, dataset: Dataset, unit: Unit) -> bool:
    """Return whether a unit's partition has returned without some of its rows."""
    table = partitions.hot_partition(replace(unit, generation=2))
    with stores.hot.transaction("find", unit.name) as connection:
        is_sealed = partitions.parent_table(connection, table) == partitions.sealed_parent(dataset.name)
        return is_sealed and bool(partitions.find_partition(connection, dataset, dataset.hot_table, unit))


@contextmanager
def change_waiting_rows(
    stores: Stores, dataset: Dataset, unit: Unit, table: str, action: str, now: datetime, actor: str
) -> Iterator[tuple[Connection, WaitingRows]]:
    """Yield the ledger's transaction and a unit's waiting rows. Then record their trash, and audit the changes.

    A separate ledger commits first, so a crash cannot leave a trash table that the sweep does not know.
    """
    for member in dataset.family:
        follow_migration(stores, member)
    with (
        stores.hot.transaction("change rows of", table, lock_timeout_ms=LOCK_TIMEOUT_MS) as hot,
        nullcontext(hot) if stores.is_one_database else stores.warm.transaction("untier", unit.name) as ledger,
    ):
        waiting = WaitingRows(hot, unit, table, takeover.new_move_id(ledger))
        yield ledger, waiting
        for name, trash in waiting.trash_tables.items():
            size_bytes = partitions.size_bytes(hot, trash)
            put_in_trash(ledger, replace(unit, dataset=name), "hot", trash, size_bytes, now, UNUSUAL_KEEP)
        changed_names = sorted(waiting.removed_counts + waiting.changed_counts)
        for name in changed_names:
            counts = {"removed": waiting.removed_counts[name], "changed": waiting.changed_counts[name]}
            append_audit(ledger, actor, action, name, unit.begin, {**counts, "trash": waiting.trash_tables.get(name)})
    if changed_names:
        invalidate_cache(stores)


def _count_rows(connection: Connection, table: str) -> int:
    return int(fetch_value(connection, sql.SQL("SELECT count(*) FROM {}").format(identifier(table))))
