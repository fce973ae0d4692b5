"""Decide which time ranges go from the application's table directly to the lake, without a holding table.

This module only reads. tables/row_export.py exports the rows of an ordinary table in place. whole_chunks.py adds the
conditions for the chunks of a TimescaleDB hypertable.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.plan import in_place as limits
from tiering.lifecycle.plan.moves import passes_warm_tier
from tiering.model import Dataset, Move, State, Transition, Unit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.postgres.owner_partitions import is_hypertable
from tiering.stores.postgres.rows import catalog, in_place

ATTEMPTS_MAX = 2
ATTEMPTS_WINDOW = timedelta(hours=1)
"""The period within which `ATTEMPTS_MAX` direct exports may be spoiled by writes before the rows are moved in batches.

Concurrent writes cannot hold up a move in batches.
"""


def allows_direct_export(stores: Stores, dataset: Dataset) -> bool:
    """Return whether the policy and the settings allow a table's rows to go directly to the lake."""
    # With two databases, the rows could not be removed in the transaction that commits the move.
    return bool(dataset.table) and dataset.policy.skips_warm and stores.is_one_database and not dataset.parent


def select_exportable_units(stores: Stores, dataset: Dataset, units: Sequence[Unit], now: datetime) -> list[Unit]:
    """Return the time ranges whose age and earlier attempts allow a direct export."""
    return [unit for unit, obstacle in _find_unit_obstacles(stores, dataset, units, now).items() if not obstacle]


def _find_unit_obstacles(stores: Stores, dataset: Dataset, units: Sequence[Unit], now: datetime) -> dict[Unit, str]:
    with stores.hot.transaction("list the holding tables of", dataset.table) as connection:
        sealed_parts = partitions.list_partitions(connection, dataset, partitions.sealed_parent(dataset.name))
    begun = {part.begin for part in sealed_parts}
    obstacles = {}
    for unit in units:
        if unit.begin in begun:
            obstacles[unit] = "the move has already begun in batches"
        elif not passes_warm_tier(dataset, unit, now):
            obstacles[unit] = "the time range is past its retention"
        else:
            obstacles[unit] = _find_failed_attempts(stores, unit, now)
    return obstacles


def _find_failed_attempts(stores: Stores, unit: Unit, now: datetime) -> str:
    attempts = [move.direct_export for move in stores.ledger.moves(unit.dataset, [State.RECLAIMED], unit.begin)]
    recent = [attempt for attempt in attempts if attempt.outdated_at and attempt.outdated_at > now - ATTEMPTS_WINDOW]
    if any(attempt.is_oversized for attempt in recent):
        return "the time range turned out to be too large for one transaction"
    return "writes or locks have interrupted the last exports in place" if len(recent) >= ATTEMPTS_MAX else ""


def find_route_obstacles(stores: Stores, dataset: Dataset, moves: Sequence[Move], now: datetime) -> dict[Move, str]:
    """Say for each move out of an ordinary table why it goes in batches, or "" if it is exported in place.

    Other moves are left out.
    """
    if not dataset.table or dataset.parent or not any(move.transition is Transition.HOT_TO_WARM for move in moves):
        return {}
    with stores.hot.transaction("inspect", dataset.table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        if not _is_ordinary_table(connection, dataset):
            return {}
    return _find_obstacles(stores, dataset, moves, now)


def select_exports_in_place(stores: Stores, dataset: Dataset, moves: Sequence[Move], now: datetime) -> list[Move]:
    """Return the moves that export their rows in place. The database is read only if the policy and a size allow it."""
    if not dataset.table or dataset.parent:
        return []
    return [move for move, obstacle in _find_obstacles(stores, dataset, moves, now).items() if not obstacle]


def _find_obstacles(stores: Stores, dataset: Dataset, moves: Sequence[Move], now: datetime) -> dict[Move, str]:
    policy_obstacle = limits.find_policy_obstacle(dataset, is_one_database=stores.is_one_database)
    obstacles = {
        move: policy_obstacle or limits.find_size_obstacle(dataset, move, stores.policies.budget.wal_bytes)
        for move in moves
        if move.transition is Transition.HOT_TO_WARM
    }
    fitting_moves = {move.unit: move for move, obstacle in obstacles.items() if not obstacle}
    if not fitting_moves:
        return obstacles
    with stores.hot.transaction("inspect", dataset.table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        is_ordinary = _is_ordinary_table(connection, dataset)
        table_obstacle = in_place.find_obstacle(connection, dataset) if is_ordinary else "it is not an ordinary table"
    if table_obstacle:
        return obstacles | dict.fromkeys(fitting_moves.values(), f"{dataset.table} does not qualify: {table_obstacle}")
    unit_obstacles = _find_unit_obstacles(stores, dataset, list(fitting_moves), now)
    return obstacles | {fitting_moves[unit]: obstacle for unit, obstacle in unit_obstacles.items()}


def _is_ordinary_table(connection: Connection, dataset: Dataset) -> bool:
    return catalog.is_heap(connection, dataset.table) and not is_hypertable(connection, dataset.table)
