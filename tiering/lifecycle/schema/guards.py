"""Keep the guards up to date that protect moved rows from duplicates, deletes, `TRUNCATE` and `DROP TYPE … CASCADE`."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Column, Dataset
from tiering.model.migration import MigrationState
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.columns import tagged_columns
from tiering.stores.ledger.records import OPEN_STATES
from tiering.stores.ledger.table_evidence import list_stored_tiers
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions, truncate_guard, type_guard
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, take_advisory_lock
from tiering.stores.postgres.moved_keys.constraints import list_constraints
from tiering.stores.postgres.moved_keys.index import has_guards
from tiering.stores.postgres.moved_keys.triggers import install_guards

log = logging.getLogger(__name__)


def guard_column_types(connection: Connection, dataset: Dataset, state: MigrationState) -> None:
    """Protect the types of the moved rows in one database, except those of columns that the user has discarded."""
    tables = [partitions.sealed_parent(dataset.name), partitions.warm_parent(dataset.name)]
    discarded_names = set()
    for table in tables if state.discarded else ():
        names = tagged_columns(connection, table)
        discarded_names |= {name for field_id, name in names.items() if field_id in state.discarded}
    type_guard.guard_types(connection, dataset.name, tables, discarded_names)


def guard_constraints(stores: Stores, dataset: Dataset, columns: Sequence[Column]) -> None:
    """Give a table's unique indexes and foreign keys the triggers with which they also cover the moved rows.

    A new guard knows only the rows that move from now on, until `follow_moved_rows` has indexed the others.
    """
    if not dataset.guard_constraints:
        with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
            if not has_guards(connection, dataset.name):
                return
    if not stores.is_one_database:  # the trigger could not keep reads from returning the rows
        dataset = replace(dataset, cascade=())
    with stores.hot.transaction("install", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        constraints = [constraint for constraint in list_constraints(connection, dataset) if constraint.can_guard]
        if constraints or has_guards(connection, dataset.name):
            take_advisory_lock(connection, Lock.INSTALL)
            install_guards(connection, dataset, columns, constraints)


def has_moved_rows(stores: Stores, dataset: Dataset) -> bool:
    """Return whether the ledger knows of rows of a table that have moved, or are about to."""
    # Moves first: one that commits in between then appears among the tiers.
    if any(stores.ledger.moves(name, OPEN_STATES) for name in {dataset.name, dataset.root.name}):
        return True
    with stores.warm.transaction("inspect", dataset.name, read_only=True) as connection:
        return bool(list_stored_tiers(connection, dataset.name))


def guard_truncation(stores: Stores, dataset: Dataset) -> None:
    """Give the hot table the trigger that refuses `TRUNCATE`.

    In a separate hot database, the trigger cannot read the ledger, and so it is dropped while no rows have moved.
    """
    if stores.is_one_database:
        with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
            if truncate_guard.has_trigger(connection, dataset):
                return
    try:
        with stores.hot.transaction("install", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            take_advisory_lock(connection, Lock.INSTALL)
            if partitions.relation_exists(connection, dataset.hot_table):
                is_wanted = stores.is_one_database or has_moved_rows(stores, dataset)
                truncate_guard.set_trigger(connection, dataset, is_wanted=is_wanted)
    except errors.CommitConflict as exc:
        # A long transaction must not stop moves. Until the next run succeeds, the sample of rows reveals a truncation.
        log.warning("The trigger that refuses a truncation of %s was not updated: %s", dataset.hot_table, exc.cause)
