"""Install and maintain the triggers that check SQL writes to time ranges that were already moved.

The triggers are in sql/late_writes.sql, and stores/postgres/late_guard.py keeps their list of moved ranges. A move
normally adds its own range to that list. This module adds ranges that a restored hot database lacks, or that
`tiering reconcile` found. See docs/runbooks/late-rows.md.
"""

from __future__ import annotations

from collections.abc import Sequence

from tiering.model import Column, Dataset, Unit
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.takeover import block_moves
from tiering.stores.ledger.units import read_units
from tiering.stores.opening import Stores
from tiering.stores.postgres import late_guard, partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, take_advisory_lock


def install_guard(stores: Stores, dataset: Dataset, columns: Sequence[Column]) -> None:
    """Create or update the triggers that check writes to a table's already moved time ranges.

    Call this after Tiering's own tables have been given the hot table's current columns.
    """
    moved_ranges = _read_moved_ranges(stores, dataset)
    with stores.hot.transaction("install", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        take_advisory_lock(connection, Lock.INSTALL)
        late_guard.install(connection, dataset, columns, has_warm=stores.is_one_database)
        late_guard.add_units(connection, dataset, moved_ranges)


def guard_ledger_units(stores: Stores, dataset: Dataset, *, has_unseen_rows: bool) -> None:
    """After a restore, tell the triggers that check writes to moved time ranges which ranges have been moved.

    These ranges may contain rows that the restored hot database has never seen.
    """
    moved_ranges = _read_moved_ranges(stores, dataset)
    with stores.hot.transaction("reconcile", dataset.name) as connection:
        if partitions.relation_exists(connection, "tiering.late_unit"):
            late_guard.add_units(connection, dataset, moved_ranges)
            if has_unseen_rows:
                late_guard.forget_unused_columns(connection, dataset)


def unguard_emptied_unit(stores: Stores, dataset: Dataset, unit: Unit) -> None:
    """Stop checking writes to a time range that no longer has moved rows, unless a new move of that range has begun."""
    with stores.warm.transaction("unguard", unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        # Moves stay blocked until the guard's record is removed, or this could remove the record of a new seal.
        if block_moves(connection, unit, "unguard"):
            return
        if read_units(connection, unit.dataset, unit.begin, fingerprints=False):
            return
        with stores.hot.transaction("unguard", unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as hot:
            if not partitions.find_partition(hot, dataset, partitions.sealed_parent(unit.dataset), unit):
                late_guard.remove_unit(hot, unit)


def _read_moved_ranges(stores: Stores, dataset: Dataset) -> list[late_guard.Bounds]:
    # Sealed partitions are read before the ledger, so that a unit which commits in between is not missed.
    with stores.hot.transaction("survey", dataset.name) as connection:
        sealed = partitions.list_partitions(connection, dataset, partitions.sealed_parent(dataset.name))
    return stores.ledger.unit_bounds(dataset.name) + [(p.begin, p.end) for p in sealed if p.begin and p.end]
