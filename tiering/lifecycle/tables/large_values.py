"""Name a value that is above the supported size, before its unit leaves the hot table (docs/reference/limits.md)."""

from __future__ import annotations

from collections.abc import Sequence

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.columns import plan_columns
from tiering.model import Column, Dataset, Unit
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, fetch_one, identifier
from tiering.stores.postgres.rows.catalog import moves_by_rows
from tiering.stores.postgres.rows.children import join_ancestors
from tiering.stores.postgres.rows.transfer import datasets_in_batch
from tiering.stores.postgres.value_sizes import VARIABLE_KINDS, has_toast_data, value_size

VALUE_BYTES_MAX, ROW_BYTES_MAX = 64 << 20, 256 << 20
_STORED_BYTES_MIN = VALUE_BYTES_MAX // 2048
"""TOAST shrinks a value at most 255 times, and escapes make its text at most six times as long."""


def require_supported_sizes(context: MoveContext) -> None:
    """Raise ValueTooLarge for a hot row of the unit, or a child row that would leave with it, unless it is forced."""
    if context.record.forced_because:
        return
    dataset, unit = context.dataset, context.unit
    with context.stores.hot.transaction("measure", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        source = _source_table(connection, dataset, unit)
        for member in datasets_in_batch(dataset):
            table = source if member is dataset else member.table
            if not has_toast_data(connection, table):
                continue
            rows = sql.SQL("(SELECT * FROM {} WHERE {})").format(
                identifier(source), times.unit_condition(unit, dataset)
            )
            if member is not dataset:
                relations = {
                    other.name: rows if other is dataset else identifier(other.table) for other in dataset.family
                }
                joined = join_ancestors(connection, member, relations=relations)
                rows = sql.SQL("(SELECT {}.* FROM {})").format(sql.Identifier(member.name), joined)
            columns = plan_columns(partitions.described_columns(connection, table))
            if cause := _describe_large_row(connection, member, rows, columns):
                hint = (
                    f"Shorten the value or store it elsewhere, then run `tiering release {unit.name}`. "
                    "With `--force` it moves as it is, in more memory: see docs/reference/limits.md."
                )
                raise errors.ValueTooLarge("seal", str(unit), cause, hint)


def _source_table(connection: Connection, dataset: Dataset, unit: Unit) -> str:
    if not moves_by_rows(connection, dataset) and (
        partition := partitions.find_partition(connection, dataset, dataset.hot_table, unit)
    ):
        return partition.name
    return partitions.late_partition(connection, dataset)


def _describe_large_row(
    connection: Connection, dataset: Dataset, rows: sql.Composable, columns: Sequence[Column]
) -> str:
    """Describe the first row above a limit, if any. The key of personal data is left out: no erasure could follow."""
    measured = [column for column in columns if column.kind in VARIABLE_KINDS]
    if not measured:
        return ""
    is_personal = any(member.subject for member in dataset.root.family)
    key = [] if is_personal else [column.name for column in columns if column.name in dataset.key]
    sizes = [value_size(column, _STORED_BYTES_MIN) for column in measured]
    # OFFSET 0 keeps the sizes from being computed again for each use.
    statement = sql.SQL(
        """SELECT * FROM (SELECT ARRAY[{}]::text[] AS key, ARRAY[{}] AS sizes FROM {} r
                          WHERE greatest({}) >= {} OFFSET 0) large
           WHERE {} < ANY(sizes) OR {} < (SELECT sum(size) FROM unnest(sizes) size) LIMIT 1"""
    ).format(
        sql.SQL(", ").join(sql.SQL("left({}::text, 100)").format(sql.Identifier(name)) for name in key),
        sql.SQL(", ").join(sizes),
        rows,
        sql.SQL(", ").join(sql.SQL("pg_column_size({})").format(sql.Identifier(column.name)) for column in measured),
        *map(sql.Literal, (_STORED_BYTES_MIN, VALUE_BYTES_MAX, ROW_BYTES_MAX)),
    )
    if not (found := fetch_one(connection, statement)):
        return ""
    key_values, value_bytes = found
    key_text = ", ".join(f"{name} = {value}" for name, value in zip(key, key_values, strict=True))
    row = f"the row of {dataset.hot_table} with {key_text}" if key else f"a row of {dataset.hot_table}"
    largest, name = max(zip(value_bytes, (column.name for column in measured), strict=True))
    if largest > VALUE_BYTES_MAX:
        return f"{row} has {largest:,} bytes in column {name}, above the limit of {VALUE_BYTES_MAX >> 20} MiB"
    return f"{row} has {sum(value_bytes):,} bytes, above the limit of {ROW_BYTES_MAX >> 20} MiB"
