"""Decide which time ranges go from the application's table directly to the lake, without a holding table.

This module only reads. tables/row_export.py exports the rows of an ordinary table in place. whole_chunks.py adds the
conditions for the chunks of a TimescaleDB hypertable.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.plan import in_place as limits
from tiering.lifecycle.plan.in_place import Route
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
    with stores.hot.transaction("list the holding tables of", dataset.table) as connection:
        sealed_parts = partitions.list_partitions(connection, dataset, partitions.sealed_parent(dataset.name))
    # A move that has begun in batches continues that way.
    begun = {part.begin for part in sealed_parts}
    units = [unit for unit in units if unit.begin not in begun and passes_warm_tier(dataset, unit, now)]
    return [unit for unit in units if not _has_given_up(stores, unit, now)]


def _has_given_up(stores: Stores, unit: Unit, now: datetime) -> bool:
    attempts = [move.direct_export for move in stores.ledger.moves(unit.dataset, [State.RECLAIMED], unit.begin)]
    recent = [attempt for attempt in attempts if attempt.outdated_at and attempt.outdated_at > now - ATTEMPTS_WINDOW]
    return len(recent) >= ATTEMPTS_MAX or any(attempt.is_oversized for attempt in recent)


def choose_routes(stores: Stores, dataset: Dataset, moves: Sequence[Move], now: datetime) -> dict[Move, Route]:
    """Choose the route of each move that takes a time range out of an ordinary table. Other moves are left out."""
    leaving_moves = [move for move in moves if move.transition is Transition.HOT_TO_WARM]
    if not leaving_moves or not dataset.table or dataset.parent:
        return {}
    with stores.hot.transaction("inspect", dataset.table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        if not _is_ordinary_table(connection, dataset):
            return {}
    exports = select_exports_in_place(stores, dataset, leaving_moves, now)
    return dict.fromkeys(leaving_moves, Route.BATCHES) | dict.fromkeys(exports, Route.IN_PLACE)


def select_exports_in_place(stores: Stores, dataset: Dataset, moves: Sequence[Move], now: datetime) -> list[Move]:
    """Return the moves that export their rows in place. The database is read only if the policy and a size allow it."""
    if not allows_direct_export(stores, dataset) or dataset.children or dataset.route == "batches":
        return []
    # The backup that lets rows leave the table may lack the newest. In the warm tier, they wait for another one.
    if dataset.wait_for_backup:
        return []
    size_bytes_min = 0 if dataset.route == "prefer_in_place" else limits.SIZE_BYTES_MIN
    wal_budget = stores.policies.budget.wal_bytes
    fitting_moves = {
        move.unit: move
        for move in moves
        if move.transition is Transition.HOT_TO_WARM
        and move.size_bytes >= size_bytes_min
        and limits.is_expected_to_fit(move.row_count, move.size_bytes, wal_budget)
    }
    if not fitting_moves:
        return []
    with stores.hot.transaction("inspect", dataset.table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        if not _is_ordinary_table(connection, dataset) or in_place.find_obstacle(connection, dataset):
            return []
    return [fitting_moves[unit] for unit in select_exportable_units(stores, dataset, list(fitting_moves), now)]


def _is_ordinary_table(connection: Connection, dataset: Dataset) -> bool:
    return catalog.is_heap(connection, dataset.table) and not is_hypertable(connection, dataset.table)
