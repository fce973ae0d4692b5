"""Before a move, reject values that are too large or could not be read back unchanged (docs/reference/limits.md)."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.columns import plan_columns
from tiering.model import Column, Dataset, Unit
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.catalog_cache import cache_catalog
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute, fetch_one, fetch_value, identifier
from tiering.stores.postgres.pieces import count_pieces, split_relation
from tiering.stores.postgres.round_trip import find_lossy_value, list_doubtful_columns
from tiering.stores.postgres.rows.catalog import moves_by_rows
from tiering.stores.postgres.rows.children import join_ancestors
from tiering.stores.postgres.rows.transfer import datasets_in_batch
from tiering.stores.postgres.value_sizes import VARIABLE_KINDS, has_toast_data, value_size
from tiering.stores.progress import Progress

VALUE_BYTES_MAX = 64 << 20
ROW_BYTES_MAX = 256 << 20
_STORED_BYTES_MIN = VALUE_BYTES_MAX // 2048
"""Values stored in fewer bytes than this cannot exceed the limit, and so need not be measured.

TOAST shrinks a value at most 255 times, and escapes make its text at most six times as long.
"""
_PIECE_BYTES = 256 << 20
"""The table bytes checked per transaction. This is more than for a copy, because most values are not read."""
_PARSED_PIECE_BYTES = 32 << 20


def require_supported_values(context: MoveContext) -> None:
    """Check that the rows about to be moved, and their child rows, contain only values that Tiering can store.

    For most tables, the column types show this without a scan.

    Raises:
        ValueTooLarge: A value or a row exceeds the size limit, and the move is not forced.
        UnsupportedValue: A value could not be read back unchanged. This also stops a forced move.
    """
    dataset = context.dataset
    unit = context.unit
    transaction = partial(context.stores.hot.transaction, "measure", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS)
    checks = []
    piece_bytes = _PIECE_BYTES
    with transaction() as connection, cache_catalog(connection):
        source = _source_table(connection, dataset, unit)
        for member in datasets_in_batch(dataset):
            table = source if member is dataset else member.table
            columns = plan_columns(partitions.described_columns(connection, table))
            key = _reportable_key(member, columns)
            # This check comes first, because the size check cannot report a key that is not UTF-8.
            if doubtful_columns := list_doubtful_columns(connection, table, columns):
                checks.append((member, partial(_require_round_trip, unit, member, key, doubtful_columns)))
                piece_bytes = _PARSED_PIECE_BYTES
            if not context.record.forced_because and has_toast_data(connection, table):
                checks.append((member, partial(_require_sizes, unit, member, key, columns)))
    if not checks:
        return

    conditions = _split_unit(context, source, piece_bytes)
    progress = Progress("measure", str(unit), len(conditions), "piece")
    for condition in conditions:
        rows = sql.SQL("(SELECT * FROM {} WHERE {} AND {})").format(
            identifier(source), times.unit_condition(unit, dataset), condition
        )
        for member, check in checks:
            with transaction() as connection:
                check(connection, _member_rows(connection, dataset, member, rows))
        progress.advance(1)


def _split_unit(context: MoveContext, source: str, piece_bytes: int) -> list[sql.Composable]:
    """Return SQL conditions that divide a time range's rows in the hot table into batches of about `piece_bytes`.

    The conditions select by time if an index can be used, and by block number if the whole table is scanned anyway. The
    table still accepts writes, so a row that is written during or after the check can escape it.
    """
    unit = context.unit
    explain = sql.SQL("EXPLAIN (FORMAT JSON) SELECT ctid FROM {} WHERE {}").format(
        identifier(source), times.unit_condition(unit, context.dataset)
    )
    mean_row = "SELECT pg_table_size(oid) / reltuples FROM pg_class WHERE oid = %s::regclass AND reltuples > 0"
    with context.stores.hot.transaction("measure", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        execute(connection, "SET LOCAL max_parallel_workers_per_gather = 0")  # the scan is then the plan's top node
        plan = fetch_value(connection, explain)[0]["Plan"]
        row_bytes = fetch_value(connection, mean_row, (partitions.regclass(source),)) or 0
        count = count_pieces(connection, plan["Plan Rows"] * row_bytes, piece_bytes)
    if plan["Node Type"] == "Seq Scan" or not row_bytes:
        split = split_relation(context.stores.hot, identifier(source), str(unit), piece_bytes)
        return [piece.condition for piece in split.pieces]
    return times.divide_unit(unit, context.dataset, count)


def _member_rows(connection: Connection, dataset: Dataset, member: Dataset, rows: sql.Composable) -> sql.Composable:
    """Return a subquery of the rows of the child dataset `member` that belong to `rows`, or `rows` for the dataset
    itself.
    """
    if member is dataset:
        return rows
    relations = {other.name: rows if other is dataset else identifier(other.table) for other in dataset.family}
    joined = join_ancestors(connection, member, relations=relations)
    return sql.SQL("(SELECT {}.* FROM {})").format(sql.Identifier(member.name), joined)


def _source_table(connection: Connection, dataset: Dataset, unit: Unit) -> str:
    if not moves_by_rows(connection, dataset):
        partition = partitions.find_partition(connection, dataset, dataset.hot_table, unit)
        if partition:
            return partition.name
    return partitions.late_partition(connection, dataset)


def _reportable_key(dataset: Dataset, columns: Sequence[Column]) -> list[str]:
    """List the key columns whose values an error message may quote.

    The list is empty for a dataset with personal data, because an erasure cannot remove values from logs.
    """
    if any(member.subject for member in dataset.root.family):
        return []
    return [column.name for column in columns if column.name in dataset.key]


def _describe_row(dataset: Dataset, key: Sequence[str], key_values: Sequence[str]) -> str:
    key_text = ", ".join(f"{name} = {value}" for name, value in zip(key, key_values, strict=True))
    return f"the row of {dataset.hot_table} with {key_text}" if key else f"a row of {dataset.hot_table}"


def _require_round_trip(
    unit: Unit,
    dataset: Dataset,
    key: list[str],
    columns: Sequence[Column],
    connection: Connection,
    rows: sql.Composable,
) -> None:
    if value := find_lossy_value(connection, rows, key, columns):
        cause = f"{_describe_row(dataset, key, value.key)} has a value in column {value.column} that {value.problem}"
        hint = (
            f"Correct the value. To let the move continue, run `tiering release {unit.name}`. See "
            "docs/reference/limits.md."
        )
        raise errors.UnsupportedValue("seal", str(unit), cause, hint)


def _require_sizes(
    unit: Unit,
    dataset: Dataset,
    key: list[str],
    columns: Sequence[Column],
    connection: Connection,
    rows: sql.Composable,
) -> None:
    measured = [column for column in columns if column.kind in VARIABLE_KINDS]
    if not measured:
        return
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
    large_row = fetch_one(connection, statement)
    if not large_row:
        return

    key_values, value_bytes = large_row
    row = _describe_row(dataset, key, key_values)
    largest, name = max(zip(value_bytes, (column.name for column in measured), strict=True))
    if largest > VALUE_BYTES_MAX:
        cause = f"{row} has {largest:,} bytes in column {name}, above the limit of {VALUE_BYTES_MAX >> 20} MiB"
    else:
        cause = f"{row} has {sum(value_bytes):,} bytes, above the limit of {ROW_BYTES_MAX >> 20} MiB"
    hint = (
        f"Shorten the value or store it elsewhere, then run `tiering release {unit.name}`. To move the row "
        "unchanged, add `--force`; the move then uses more memory. See docs/reference/limits.md."
    )
    raise errors.ValueTooLarge("seal", str(unit), cause, hint)
