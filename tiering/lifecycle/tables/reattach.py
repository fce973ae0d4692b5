"""Move rows from Tiering's holding table back into a partitioned hot table, for `tiering untier`.

A copy with the hot table's current indexes and constraints is built and validated first, so that writers wait only for
ATTACH PARTITION. No trigger fires, just as none fired when the partition was detached.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.pacer import pacer_of
from tiering.lifecycle.retries import retry_conflicts
from tiering.lifecycle.rows.return_rows import ReturnedRows, describe_refusals, return_sealed_rows
from tiering.lifecycle.schema.columns import read_layout
from tiering.lifecycle.stores.stage_tables import drop_stage_table
from tiering.lifecycle.tables.detach import follow_migration, require_unaltered
from tiering.lifecycle.tables.stage import WRITE_BYTES, Fence, Stage, can_index_afterwards
from tiering.model import Dataset, State, Unit
from tiering.model.partition_definition import PartitionDefinition
from tiering.stores.ledger.move_details import PartitionDetails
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
from tiering.stores.postgres.late_rows import extract_late_rows
from tiering.stores.postgres.locks import lock_briefly
from tiering.stores.postgres.owner_triggers import without_triggers
from tiering.stores.postgres.partition_rebuild import PartitionRebuild
from tiering.stores.postgres.pieces import Piece, SplitRelation, split_relation
from tiering.stores.postgres.rows.sealed import allow_writes, mark_withheld
from tiering.stores.postgres.rows.sift import sift_rows
from tiering.stores.postgres.rows.transfer import REFUSAL_HINT
from tiering.stores.postgres.time_settings import database_times

VALIDATED_PIECES_MAX = 128
"""The largest table, in batches of 8 MiB (about 1 GiB), whose foreign keys are validated in a single statement.

Larger tables check each row on insert, which is far slower but can be throttled.
"""


def reattach_unit(stores: Stores, dataset: Dataset, unit: Unit, table: str) -> ReturnedRows:
    """Move the rows of a holding table back into the hot table, and drop the holding table. This is safe to repeat.

    If the hot table contains a newer row with the same key, the newer row is kept. Rows that violate a constraint stay
    in a holding table, where queries still see them, and the result names the constraint.

    Raises:
        CommitConflict: The hot table stayed locked.
    """
    # A fixed generation gives the stage tables fixed names, so a repeated run finds those of a killed one.
    unit = replace(unit, generation=1)
    moves = [move for move in stores.ledger.moves(dataset.name, tuple(State), unit.begin) if move.partition.name]
    details = max(moves, key=lambda move: move.move_id).partition if moves else PartitionDetails()
    name = details.name
    if not name and not dataset.table:
        name = partitions.hot_partition(unit)
    with stores.hot.transaction("find", str(unit)) as connection:
        partition = partitions.find_partition(connection, dataset, dataset.hot_table, unit)

    # The unit never had a partition, so its rows return to the default partition in batches.
    if not name and not partition:
        result = return_sealed_rows(stores, dataset, table)
        if not result.problem:
            with stores.hot.transaction("untier", str(unit)) as connection:
                late_guard.remove_unit(connection, unit)
        return result

    with stores.hot.transaction("untier", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        drop_stage_table(connection, _refused_table(unit))
    if partition:
        attempt = partial(_fill_partition, stores, dataset, unit, table, partition.name)
    else:
        definition = details.definition or PartitionDefinition()
        attempt = partial(_attach_copy, stores, dataset, unit, table, name, definition)
    # Setting refused rows aside is slow and rarely needed, so it is tried only after a constraint violation.
    for sifts in (False, True):
        try:
            return retry_conflicts(attempt, sifts)
        except errors.TieringError as exc:
            if not owner_partitions.is_constraint_violation(exc):
                raise
            cause = exc.cause
    return ReturnedRows(0, f"{dataset.hot_table} refuses rows of {table}: {cause} {REFUSAL_HINT}")


def _attach_copy(
    stores: Stores, dataset: Dataset, unit: Unit, table: str, name: str, definition: PartitionDefinition, sifts: bool
) -> ReturnedRows:
    parent = dataset.hot_table
    columns = follow_migration(stores, dataset)
    # The sealed table is copied in many transactions and then dropped, so a write in between would be lost.
    with stores.hot.transaction("copy", table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partitions.block_writes(connection, table)
    split = split_relation(stores.hot, identifier(table), str(unit), WRITE_BYTES)
    fence = Fence(stores.hot, split.require_unchanged)
    pacer = pacer_of(stores, stores.hot, dataset)
    column_names = {column.field_id: column.name for column in read_layout(stores, dataset).live}
    rebuild = PartitionRebuild(dataset, unit, partitions.stage_table(unit, "back"), name, definition, column_names)
    # If each row is checked as it arrives, the unique indexes must exist by then.
    if not _checks_each_row(split, sifts):
        with stores.hot.transaction("inspect", table) as connection:
            is_small = can_index_afterwards(
                pacer, partitions.size_bytes(connection, table), rebuild.count_index_builds(connection)
            )
        rebuild = replace(rebuild, builds_indexes_last=is_small)
    copy = Stage(rebuild.stage, parent, unit, pacer, fence, rebuild.create)
    refused = Stage(_refused_table(unit), partitions.sealed_parent(dataset.name), unit, pacer, fence)

    def attach() -> ReturnedRows:
        with stores.hot.transaction("attach", name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            late = partitions.late_partition(connection, dataset)
            referenced_tables = owner_partitions.referenced_tables(connection, parent)
            protection = rebuild.plan_protection(connection)
            lock_briefly(connection, parent, late, refused.like, table, copy.table, *referenced_tables)
            # A migration, a delete or an erasure may have run since the last piece was copied.
            require_unaltered(connection, dataset, columns)
            split.require_unchanged(connection)
            copy.require_intact(connection)

            # ATTACH PARTITION fails while the default partition has rows in the range. Those late rows are the newer
            # versions, so they replace the returning rows with the same key.
            if partitions.has_rows(connection, late):
                for older in partitions.existing_relations(connection, [copy.table, refused.table]):
                    execute_format(connection, "DELETE FROM {} o USING {} n WHERE {}", older, late, _same_key(dataset))
                execute(connection, "SET CONSTRAINTS ALL IMMEDIATE")  # pending checks forbid ALTER TABLE
                extract_late_rows(connection, copy.table, unit, dataset)

            # The sealed table is dropped in the transaction that attaches its copy, so readers see each row once.
            partitions.drop(connection, table)
            rebuild.attach(connection, protection)
            late_guard.remove_unit(connection, unit)
            return ReturnedRows(count, _attach_refused_rows(connection, dataset, unit, causes) if sifts else "")

    with copy.hold(dataset), refused.hold(dataset) if sifts else nullcontext():
        count, causes = _fill_copy(copy, dataset, table, split, rebuild, sifts)
        return copy.retry_locks(attach)


def _fill_copy(
    copy: Stage, dataset: Dataset, table: str, split: SplitRelation, rebuild: PartitionRebuild, sifts: bool
) -> tuple[int, list[str]]:
    """Copy the rows into the table that will become a partition, add its foreign keys, and analyze it.

    Return the row count and the reasons why any rows were rejected.
    """
    causes: list[str] = []

    def copy_piece(connection: Connection, piece: Piece) -> int:
        insert = partial(_insert_missing_rows, connection, dataset, copy.table, True)
        row_count, piece_causes = _copy_rows(connection, dataset, copy.unit, table, piece.condition, insert, sifts)
        causes.extend(piece_causes)
        return row_count

    if sifts:
        with copy.transaction() as connection:
            allow_writes(connection, _refused_table(copy.unit))
    checks_each_row = _checks_each_row(split, sifts)
    if checks_each_row:
        _add_foreign_keys(copy, rebuild)
    count = copy.write_pieces(split, copy_piece, "return")
    if rebuild.builds_indexes_last:
        with copy.transaction() as connection:
            rebuild.add_indexes(connection)
    if not checks_each_row:
        _add_foreign_keys(copy, rebuild)
    with copy.transaction() as connection:
        execute_format(connection, "ANALYZE {}", copy.table)
    return count, list(dict.fromkeys(causes))


def _checks_each_row(split: SplitRelation, sifts: bool) -> bool:
    return sifts or len(split.pieces) > VALIDATED_PIECES_MAX


def _refused_table(unit: Unit) -> str:
    return partitions.stage_table(unit, "rest")


def _copy_rows(
    connection: Connection,
    dataset: Dataset,
    unit: Unit,
    table: str,
    piece: sql.Composable,
    insert: Callable[[sql.Composable], int],
    sifts: bool,
) -> tuple[int, list[str]]:
    """Copy the rows of `table` that match the condition `piece`. Return the row count and why any rows were rejected.

    With `sifts`, rejected rows are set aside in a separate table instead of failing the copy.
    """
    if sifts:
        return sift_rows(connection, dataset, table, piece, _refused_table(unit), insert)
    return insert(sql.SQL("(SELECT * FROM {} WHERE {})").format(identifier(table), piece)), []


def _attach_refused_rows(connection: Connection, dataset: Dataset, unit: Unit, causes: list[str]) -> str:
    """Keep the rows that the hot table rejected in a new holding table. Return a message about them, or "" if there are
    none.
    """
    stage = _refused_table(unit)
    # The returned partition may have the name of generation 1. `is_partly_attached` relies on this name.
    table = partitions.hot_partition(replace(unit, generation=2))
    count = fetch_value(connection, sql.SQL("SELECT count(*) FROM {}").format(identifier(stage)))
    if not count:
        partitions.drop(connection, stage)
        return ""
    partitions.rename_table(connection, stage, table)
    partitions.block_writes(connection, table)
    partitions.attach(connection, partitions.sealed_parent(dataset.name), table, unit, dataset)
    mark_withheld(connection, table)
    return describe_refusals(dataset, table, count, causes, [REFUSAL_HINT])


def _add_foreign_keys(stage: Stage, rebuild: PartitionRebuild) -> None:
    copy = stage.table

    def add_keys() -> list[tuple[str, str, str]]:
        with stage.database.transaction("add foreign keys to", copy, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            keys = owner_partitions.foreign_keys(connection, stage.like)
            lock_briefly(connection, copy, *owner_partitions.referenced_tables(connection, stage.like))
            # NOT VALID defers the scan to VALIDATE CONSTRAINT, which does not block the referenced tables' writers.
            for name, _, definition in keys:
                statement = "ALTER TABLE {} ADD CONSTRAINT {} {} NOT VALID"
                execute_format(connection, statement, copy, sql.Identifier(name), sql.SQL(definition))
            rebuild.add_foreign_keys(connection)
            return keys

    keys = stage.retry_locks(add_keys)
    # A key that the owner has not validated need not hold for old rows.
    unvalidated_keys = {name for name, _, definition in keys if definition.endswith(("NOT VALID", "NOT ENFORCED"))}
    with stage.transaction() as connection:
        names = {name for name, _, _ in owner_partitions.foreign_keys(connection, copy)}
    for name in sorted(names - unvalidated_keys):
        with stage.transaction() as connection:
            execute_format(connection, "ALTER TABLE {} VALIDATE CONSTRAINT {}", copy, sql.Identifier(name))


def _fill_partition(
    stores: Stores, dataset: Dataset, unit: Unit, table: str, partition: str, sifts: bool
) -> ReturnedRows:
    """Insert the rows of a holding table into an existing partition of the hot table, and drop the holding table.

    The partition exists if the application has recreated it, or if an earlier `tiering untier` attached it without
    these rows.
    """
    columns = follow_migration(stores, dataset)
    pacer_of(stores, stores.hot, dataset).wait()
    with stores.hot.transaction("fill", partition, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partitions.lock_table(connection, table, "SHARE")
        execute(connection, "SET CONSTRAINTS ALL IMMEDIATE")
        if sifts:
            sealed_parent = partitions.sealed_parent(dataset.name)
            partitions.create_like(connection, _refused_table(unit), sealed_parent, unit, dataset)
            allow_writes(connection, _refused_table(unit))
        with without_triggers(connection, partition):
            is_empty = not partitions.has_rows(connection, partition)
            insert = partial(_insert_missing_rows, connection, dataset, partition, is_empty)
            count, causes = _copy_rows(connection, dataset, unit, table, sql.SQL("true"), insert, sifts)
        # The exclusive locks come last, so readers of the sealed table do not wait for the copy.
        lock_briefly(connection, partitions.sealed_parent(dataset.name), table)
        require_unaltered(connection, dataset, columns)
        partitions.drop(connection, table)
        late_guard.remove_unit(connection, unit)
        return ReturnedRows(count, _attach_refused_rows(connection, dataset, unit, causes) if sifts else "")


def _insert_missing_rows(
    connection: Connection, dataset: Dataset, target: str, is_empty: bool, rows: sql.Composable
) -> int:
    """Insert the rows whose keys `target` lacks. NOT NULL columns added since the move get their defaults."""
    columns = [
        name for name, generated_kind in partitions.generated_kinds(connection, target).items() if not generated_kind
    ]
    # NOT NULL is read from the parent: a late row can have a real NULL where only the partition forbids one.
    parent = dataset.hot_table
    not_null = {name for name, _, is_not_null in partitions.described_columns(connection, parent) if is_not_null}
    defaults = {name: text for name, text in partitions.column_defaults(connection, target).items() if name in not_null}
    values = (sql.SQL("coalesce({}, {})").format(sql.Identifier(n), sql.SQL(defaults.get(n, "NULL"))) for n in columns)
    statement = sql.SQL(
        """INSERT INTO {0} ({1}) OVERRIDING SYSTEM VALUE
           SELECT {2} FROM {3} o WHERE {4} OR NOT EXISTS (SELECT FROM {0} n WHERE {5})"""
    )
    select_list = sql.SQL(", ").join(values)
    parts = identifier(target), column_list(columns), select_list, rows, sql.Literal(is_empty), _same_key(dataset)
    with database_times(connection):
        return execute(connection, statement.format(*parts))


def _same_key(dataset: Dataset) -> sql.Composable:
    if dataset.append_only:
        return sql.SQL("false")
    return sql.SQL("({}) = ({})").format(column_list(dataset.key, "o"), column_list(dataset.key, "n"))
