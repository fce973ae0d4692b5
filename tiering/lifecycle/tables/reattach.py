"""Return a sealed table's rows to a partitioned hot table, for `tiering untier`.

A copy with the table's present indexes and constraints is built and validated first, so that writers wait only for
ATTACH PARTITION. As when the partition left, no trigger fires.
"""

from __future__ import annotations

from dataclasses import replace

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.move_context import retrying
from tiering.lifecycle.rows.return_rows import ReturnedRows, give_back
from tiering.lifecycle.tables.detach import follow, require_unaltered
from tiering.model import Dataset, State, Unit
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.opening import Stores
from tiering.stores.postgres import late_guard, owner_partitions, partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute, execute_format, identifier, names
from tiering.stores.postgres.late_rows import adopt_rows, without_triggers
from tiering.stores.postgres.locks import lock_briefly

_patiently = retrying(errors.CommitConflict, attempts=8, pause=0.05)


def reattach(stores: Stores, dataset: Dataset, unit: Unit, table: str) -> ReturnedRows:
    """Return the rows of a unit's sealed table, and drop it. Newer rows with the same keys win. Can be repeated.

    If a constraint refuses a row, the sealed table stays, visible to readers, and the result names the constraint.

    Raises:
        CommitConflict: the hot table stayed locked.
    """
    moves = [move for move in stores.ledger.moves(dataset.name, tuple(State), unit.begin) if move.details.partition]
    known = max(moves, key=lambda move: move.move_id).details if moves else MoveDetails()
    name = known.partition if dataset.table else partitions.hot_partition(replace(unit, generation=1))
    with stores.hot.transaction("find", str(unit)) as connection:
        present = partitions.find(connection, dataset, dataset.hot_table, unit)
    if not name and not present:  # its rows were in the default partition
        if not (returned := give_back(stores, dataset, table)).problem:
            with stores.hot.transaction("untier", str(unit)) as connection:
                late_guard.remove_unit(connection, unit)
        return returned
    try:
        if present:
            return ReturnedRows(_patiently(_fill, stores, dataset, unit, table, present.name))
        return ReturnedRows(_patiently(_attach, stores, dataset, unit, table, name, known.partition_objects))
    except errors.TieringError as exc:
        if not owner_partitions.is_violation(exc):
            raise
        return ReturnedRows(0, f"{dataset.hot_table} refuses rows of {table}: {exc.cause}")


def _attach(stores: Stores, dataset: Dataset, unit: Unit, table: str, name: str, objects: list[list[str]]) -> int:
    parent, copy, columns = dataset.hot_table, partitions.stage_table(unit, "back"), follow(stores, dataset)
    _drop(stores, copy)
    with stores.hot.transaction("copy", table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partitions.fence(connection, table)
        version = owner_partitions.fence_version(connection, table)
        partitions.create_like(connection, copy, parent, unit, dataset)
        connection.commit()  # a migration of the parent need not wait for the rows
        count = _insert(connection, dataset, table, copy)
        owner_partitions.recreate(connection, copy, objects, "index", "grant")
        execute_format(connection, "ANALYZE {}", copy)
    try:
        _add_foreign_keys(stores, parent, copy, objects)
        with stores.hot.transaction("attach", name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            late, sealed = partitions.late_partition(connection, dataset), partitions.sealed_parent(dataset.name)
            lock_briefly(
                connection, parent, late, sealed, table, copy, *owner_partitions.referenced(connection, parent)
            )
            require_unaltered(connection, dataset, columns)
            if owner_partitions.fence_version(connection, table) != version:
                raise errors.CommitConflict("attach", name, "rows were deleted meanwhile", "Run it again.")
            if partitions.has_rows(connection, late):
                execute_format(connection, "DELETE FROM {} o USING {} n WHERE {}", copy, late, _same_key(dataset))
                execute(connection, "SET CONSTRAINTS ALL IMMEDIATE")  # pending checks forbid ALTER TABLE
                adopt_rows(connection, copy, unit, dataset)
            partitions.drop(connection, table)
            partitions.rename(connection, copy, name)
            owner_partitions.copy_owner(connection, name, parent)
            partitions.attach(connection, parent, name, unit, dataset)
            if dataset.table:
                owner_partitions.remove_traces(connection, name, copy)
            late_guard.remove_unit(connection, unit)
    finally:
        _patiently(_drop, stores, copy)
    return count


def _drop(stores: Stores, stage: str) -> None:
    with stores.hot.transaction("drop", stage, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        if others := owner_partitions.referenced(connection, stage):
            lock_briefly(connection, *others)
        partitions.drop(connection, stage)


def _add_foreign_keys(stores: Stores, parent: str, copy: str, objects: list[list[str]]) -> None:
    with stores.hot.transaction("add foreign keys to", copy, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        keys = owner_partitions.foreign_keys(connection, parent)
        lock_briefly(connection, copy, *owner_partitions.referenced(connection, parent))
        for name, _, definition in keys:
            add = "ALTER TABLE {} ADD CONSTRAINT {} {} NOT VALID"
            execute_format(connection, add, copy, sql.Identifier(name), sql.SQL(definition))
        owner_partitions.recreate(connection, copy, objects, "reference")
    unchecked = {name for name, _, definition in keys if definition.endswith(("NOT VALID", "NOT ENFORCED"))}
    with stores.hot.transaction("validate", copy) as connection:
        for name in sorted({name for name, _, _ in owner_partitions.foreign_keys(connection, copy)} - unchecked):
            execute_format(connection, "ALTER TABLE {} VALIDATE CONSTRAINT {}", copy, sql.Identifier(name))


def _fill(stores: Stores, dataset: Dataset, unit: Unit, table: str, partition: str) -> int:
    """Insert the rows into a partition that the owner has created again."""
    columns = follow(stores, dataset)
    with stores.hot.transaction("fill", partition, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partitions.lock(connection, table, "SHARE")
        execute(connection, "SET CONSTRAINTS ALL IMMEDIATE")
        with without_triggers(connection, partition):
            count = _insert(connection, dataset, table, partition)
        lock_briefly(connection, partitions.sealed_parent(dataset.name), table)
        require_unaltered(connection, dataset, columns)
        partitions.drop(connection, table)
        late_guard.remove_unit(connection, unit)
    return count


def _insert(connection: Connection, dataset: Dataset, table: str, into: str) -> int:
    """Copy the rows whose keys are absent. A NOT NULL column that was added after they left gets its default."""
    written = [name for name, how in partitions.generated_kinds(connection, into).items() if not how]
    required = {name for name, _, is_not_null in partitions.described_columns(connection, into) if is_not_null}
    defaults = {name: text for name, text in partitions.column_defaults(connection, into).items() if name in required}
    values = (sql.SQL("coalesce({}, {})").format(sql.Identifier(n), sql.SQL(defaults.get(n, "NULL"))) for n in written)
    statement = sql.SQL(
        """INSERT INTO {0} ({1}) OVERRIDING SYSTEM VALUE
           SELECT {2} FROM {3} o WHERE {4} OR NOT EXISTS (SELECT FROM {0} n WHERE {5})"""
    )
    listed, is_empty = sql.SQL(", ").join(values), sql.Literal(not partitions.has_rows(connection, into))
    return execute(
        connection,
        statement.format(identifier(into), names(written), listed, identifier(table), is_empty, _same_key(dataset)),
    )


def _same_key(dataset: Dataset) -> sql.Composed:
    return sql.SQL("({}) = ({})").format(names(dataset.key, "o"), names(dataset.key, "n"))
