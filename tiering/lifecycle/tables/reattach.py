"""Return a sealed table's rows to a partitioned hot table, for `tiering untier`.

A copy with the table's present indexes and constraints is built and validated first, so that writers wait only for
ATTACH PARTITION. As when the partition left, no trigger fires.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.move_context import retry_policy
from tiering.lifecycle.rows.return_rows import ReturnedRows, describe_refusals, return_sealed_rows
from tiering.lifecycle.tables.detach import follow_migration, require_unaltered
from tiering.model import Dataset, State, Unit
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.opening import Stores
from tiering.stores.postgres import late_guard, owner_partitions, partitions
from tiering.stores.postgres.connection import (
    LOCK_TIMEOUT_MS,
    column_list,
    execute,
    execute_format,
    fetch_value,
    identifier,
)
from tiering.stores.postgres.late_rows import extract_late_rows, without_triggers
from tiering.stores.postgres.locks import lock_briefly
from tiering.stores.postgres.rows.sealed import allow_writes, mark_withheld
from tiering.stores.postgres.rows.sift import sift_rows
from tiering.stores.postgres.rows.transfer import REFUSAL_HINT

_retry_on_conflict = retry_policy(errors.CommitConflict, attempts=8, pause=0.05)


def reattach_unit(stores: Stores, dataset: Dataset, unit: Unit, table: str) -> ReturnedRows:
    """Return the rows of a unit's sealed table, and drop it. Newer rows with the same keys win. Can be repeated.

    Rows that a constraint refuses stay in a sealed table, visible to readers, and the result names the constraint.

    Raises:
        CommitConflict: the hot table stayed locked.
    """
    moves = [move for move in stores.ledger.moves(dataset.name, tuple(State), unit.begin) if move.details.partition]
    details = max(moves, key=lambda move: move.move_id).details if moves else MoveDetails()
    name = details.partition if dataset.table else partitions.hot_partition(replace(unit, generation=1))
    with stores.hot.transaction("find", str(unit)) as connection:
        partition = partitions.find_partition(connection, dataset, dataset.hot_table, unit)
    if not name and not partition:  # its rows were in the default partition
        if not (result := return_sealed_rows(stores, dataset, table)).problem:
            with stores.hot.transaction("untier", str(unit)) as connection:
                late_guard.remove_unit(connection, unit)
        return result
    _drop_stage_table(stores, _refused_table(unit))
    if partition:
        attempt = partial(_fill_partition, stores, dataset, unit, table, partition.name)
    else:
        attempt = partial(_attach_copy, stores, dataset, unit, table, name, details.partition_objects)
    for sifts in (False, True):  # checking each row as it is inserted is slower, and rarely needed
        try:
            return _retry_on_conflict(attempt, sifts)
        except errors.TieringError as exc:
            if not owner_partitions.is_constraint_violation(exc):
                raise
            cause = exc.cause
    return ReturnedRows(0, f"{dataset.hot_table} refuses rows of {table}: {cause} {REFUSAL_HINT}")


def _attach_copy(
    stores: Stores, dataset: Dataset, unit: Unit, table: str, name: str, objects: Sequence[Sequence[str]], sifts: bool
) -> ReturnedRows:
    parent, copy, columns = dataset.hot_table, partitions.stage_table(unit, "back"), follow_migration(stores, dataset)
    _drop_stage_table(stores, copy)
    # In a transaction of its own: a migration of the parent need not wait for the rows.
    with stores.hot.transaction("copy", table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partitions.block_writes(connection, table)
        version = owner_partitions.fence_version(connection, table)
        partitions.create_like(connection, copy, parent, unit, dataset)
    try:
        if sifts:
            _add_constraints(stores, parent, copy, objects)
        with stores.hot.transaction("copy", table) as connection:
            count, causes = _copy_rows(connection, dataset, unit, table, copy, sifts)
        if not sifts:
            _add_constraints(stores, parent, copy, objects)
        with stores.hot.transaction("analyse", copy) as connection:
            execute_format(connection, "ANALYZE {}", copy)
        with stores.hot.transaction("attach", name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            late, sealed = partitions.late_partition(connection, dataset), partitions.sealed_parent(dataset.name)
            lock_briefly(
                connection, parent, late, sealed, table, copy, *owner_partitions.referenced_tables(connection, parent)
            )
            require_unaltered(connection, dataset, columns)
            if owner_partitions.fence_version(connection, table) != version:
                raise errors.CommitConflict("attach", name, "rows were deleted meanwhile", "Run it again.")
            if partitions.has_rows(connection, late):
                for older in partitions.existing_relations(connection, [copy, _refused_table(unit)]):
                    execute_format(connection, "DELETE FROM {} o USING {} n WHERE {}", older, late, _same_key(dataset))
                execute(connection, "SET CONSTRAINTS ALL IMMEDIATE")  # pending checks forbid ALTER TABLE
                extract_late_rows(connection, copy, unit, dataset)
            partitions.drop(connection, table)
            partitions.rename_table(connection, copy, name)
            owner_partitions.copy_owner(connection, name, parent)
            partitions.attach(connection, parent, name, unit, dataset)
            if dataset.table:
                owner_partitions.remove_staging_traces(connection, name, copy)
            late_guard.remove_unit(connection, unit)
            return ReturnedRows(count, _attach_refused_rows(connection, dataset, unit, causes) if sifts else "")
    finally:
        for stage in (copy, _refused_table(unit)):
            _retry_on_conflict(_drop_stage_table, stores, stage)


def _refused_table(unit: Unit) -> str:
    return partitions.stage_table(unit, "rest")


def _copy_rows(
    connection: Connection, dataset: Dataset, unit: Unit, table: str, target: str, sifts: bool
) -> tuple[int, list[str]]:
    """Copy a sealed table's rows, and count them. With `sifts`, set the refused ones aside and return the causes."""
    insert = partial(_insert_missing_rows, connection, dataset, target, not partitions.has_rows(connection, target))
    if not sifts:
        return insert(identifier(table)), []
    partitions.create_like(connection, _refused_table(unit), partitions.sealed_parent(dataset.name), unit, dataset)
    allow_writes(connection, _refused_table(unit))
    return sift_rows(connection, dataset, table, _refused_table(unit), insert)


def _attach_refused_rows(connection: Connection, dataset: Dataset, unit: Unit, causes: list[str]) -> str:
    """Make the rows that were set aside the unit's sealed table, and say why they stay."""
    stage, table = _refused_table(unit), partitions.hot_partition(replace(unit, generation=2))
    if not (count := fetch_value(connection, sql.SQL("SELECT count(*) FROM {}").format(identifier(stage)))):
        partitions.drop(connection, stage)
        return ""
    partitions.rename_table(connection, stage, table)
    partitions.block_writes(connection, table)
    partitions.attach(connection, partitions.sealed_parent(dataset.name), table, unit, dataset)
    mark_withheld(connection, table)
    return describe_refusals(dataset, table, count, causes, [REFUSAL_HINT])


def _drop_stage_table(stores: Stores, stage: str) -> None:
    with stores.hot.transaction("drop", stage, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        if referenced_tables := owner_partitions.referenced_tables(connection, stage):
            lock_briefly(connection, *referenced_tables)
        partitions.drop(connection, stage)


def _add_constraints(stores: Stores, parent: str, copy: str, objects: Sequence[Sequence[str]]) -> None:
    with stores.hot.transaction("index", copy) as connection:
        owner_partitions.recreate_objects(connection, copy, objects, "index", "grant")
    with stores.hot.transaction("add foreign keys to", copy, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        keys = owner_partitions.foreign_keys(connection, parent)
        lock_briefly(connection, copy, *owner_partitions.referenced_tables(connection, parent))
        for name, _, definition in keys:
            statement = "ALTER TABLE {} ADD CONSTRAINT {} {} NOT VALID"
            execute_format(connection, statement, copy, sql.Identifier(name), sql.SQL(definition))
        owner_partitions.recreate_objects(connection, copy, objects, "reference")
    unvalidated_keys = {name for name, _, definition in keys if definition.endswith(("NOT VALID", "NOT ENFORCED"))}
    with stores.hot.transaction("validate", copy) as connection:
        for name in sorted({name for name, _, _ in owner_partitions.foreign_keys(connection, copy)} - unvalidated_keys):
            execute_format(connection, "ALTER TABLE {} VALIDATE CONSTRAINT {}", copy, sql.Identifier(name))


def _fill_partition(
    stores: Stores, dataset: Dataset, unit: Unit, table: str, partition: str, sifts: bool
) -> ReturnedRows:
    """Insert the rows into a partition that the owner has created again, or that has returned without them."""
    columns = follow_migration(stores, dataset)
    with stores.hot.transaction("fill", partition, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partitions.lock_table(connection, table, "SHARE")
        execute(connection, "SET CONSTRAINTS ALL IMMEDIATE")
        with without_triggers(connection, partition):
            count, causes = _copy_rows(connection, dataset, unit, table, partition, sifts)
        lock_briefly(connection, partitions.sealed_parent(dataset.name), table)
        require_unaltered(connection, dataset, columns)
        partitions.drop(connection, table)
        late_guard.remove_unit(connection, unit)
        return ReturnedRows(count, _attach_refused_rows(connection, dataset, unit, causes) if sifts else "")


def _insert_missing_rows(
    connection: Connection, dataset: Dataset, target: str, is_empty: bool, rows: sql.Composable
) -> int:
    """Copy the rows whose keys are absent. A NOT NULL column that was added after they left gets its default."""
    columns = [
        name for name, generated_kind in partitions.generated_kinds(connection, target).items() if not generated_kind
    ]
    not_null = {name for name, _, is_not_null in partitions.described_columns(connection, target) if is_not_null}
    defaults = {name: text for name, text in partitions.column_defaults(connection, target).items() if name in not_null}
    values = (sql.SQL("coalesce({}, {})").format(sql.Identifier(n), sql.SQL(defaults.get(n, "NULL"))) for n in columns)
    statement = sql.SQL(
        """INSERT INTO {0} ({1}) OVERRIDING SYSTEM VALUE
           SELECT {2} FROM {3} o WHERE {4} OR NOT EXISTS (SELECT FROM {0} n WHERE {5})"""
    )
    select_list = sql.SQL(", ").join(values)
    return execute(
        connection,
        statement.format(
            identifier(target), column_list(columns), select_list, rows, sql.Literal(is_empty), _same_key(dataset)
        ),
    )


def _same_key(dataset: Dataset) -> sql.Composable:
    if dataset.append_only:
        return sql.SQL("false")
    return sql.SQL("({}) = ({})").format(column_list(dataset.key, "o"), column_list(dataset.key, "n"))
