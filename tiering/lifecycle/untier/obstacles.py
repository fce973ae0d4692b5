"""Find what makes it unsafe to move rows back to the hot table with `tiering untier`.

That is a replication subscriber that still has the rows, a TimescaleDB retention job that would drop them, an INSERT
trigger that cannot be disabled, or an unfinished cascade. The other problems that block moves do not block it.
"""

from __future__ import annotations

from collections.abc import Sequence

from tiering.model import Dataset, Form, State, Unit
from tiering.model.unfinished import UnfinishedWork, WorkKind
from tiering.policy.inventory import InventoryItem, TablePart, evaluate_items
from tiering.policy.obstacles import Obstacle
from tiering.stores.opening import Stores
from tiering.stores.postgres import inventory, partitions
from tiering.stores.postgres.hypertables.jobs import find_unsafe_retentions
from tiering.stores.postgres.moved_keys.cascades import list_cascades
from tiering.stores.postgres.owner_partitions import is_hypertable
from tiering.stores.postgres.rows.catalog import moves_by_rows


def find_untier_obstacles(stores: Stores, dataset: Dataset, units: Sequence[Unit]) -> list[Obstacle]:
    """List what makes it unsafe to move these time ranges back to the hot table.

    Problems that the policy file acknowledges are left out. This changes nothing.
    """
    if dataset.form is not Form.TABLE or not units:
        return []
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        has_chunks = dataset.table and is_hypertable(connection, dataset.table)
        jobs = list(find_unsafe_retentions(connection, dataset)) if has_chunks else []
        obstacles = evaluate_items(dataset, jobs, TablePart.ROWS, is_installed=False)
        for member in dataset.family if moves_by_rows(connection, dataset) else ():
            obstacles += inventory.find_insert_triggers(connection, member)
        if list_cascades(connection, dataset):  # the rows would refer to any new row with the deleted key
            cascade = UnfinishedWork(WorkKind.CASCADE, dataset.name)
            obstacles.append(Obstacle(cascade.cause, cascade.remedy))
    return [*obstacles, *_find_subscriber_conflicts(stores, dataset, units)]


def _find_subscriber_conflicts(stores: Stores, dataset: Dataset, units: Sequence[Unit]) -> list[Obstacle]:
    """List the logical replication publications that would send the returning rows to their subscribers a second
    time.
    """
    conflicts = []
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        if not inventory.may_have_subscribers(connection):
            return []
        is_by_rows = moves_by_rows(connection, dataset)
        attached_begins = {part.begin for part in partitions.list_partitions(connection, dataset, dataset.hot_table)}
        for member in dataset.family:
            table = member.hot_table
            publications = inventory.list_publications(connection, inventory.list_tree(connection, table))
            items = [
                InventoryItem(table, partitions.regclass(table), "published inserts", name)
                for name, has_inserts, has_deletes in publications
                if has_inserts and not (has_deletes and is_by_rows)  # a partition leaves without any DELETE
            ]
            conflicts += evaluate_items(member, items, TablePart.ROWS, is_installed=True)
    if is_by_rows or not conflicts:
        return conflicts
    # Attaching a partition is not published either. Only rows that return to an existing one are.
    has_inserts = any(unit.begin in attached_begins or not _was_partition(stores, dataset, unit) for unit in units)
    return conflicts if has_inserts else []


def _was_partition(stores: Stores, dataset: Dataset, unit: Unit) -> bool:
    if not dataset.table:
        return True
    return any(move.partition.name for move in stores.ledger.moves(dataset.name, tuple(State), unit.begin))
