"""Backfill: write historical rows, or corrections to them, to the cold tier (S3) immediately.

One transaction inserts the rows into the hot table, where all queries see them. Their time ranges are then moved to S3
in the usual way, without waiting for a schedule, and merged with any existing data. A crash before that transaction
changes nothing. After it, the next call or flow run continues the work. Rows that are already stored unchanged are
skipped, so a backfill is safe to repeat.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime
from io import BytesIO

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.plan.backfill import CORRECTION_HINT, plan_backfill, require_due_for_lake
from tiering.lifecycle.plan.grid import UnitGrid
from tiering.lifecycle.planning.hot_survey import read_grid
from tiering.lifecycle.retries import retry_patiently
from tiering.lifecycle.tables.stored_rows import find_stored_rows, same_key
from tiering.model import Dataset, State, Unit
from tiering.model.table_time import time_axis
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute, execute_format, fetch, identifier, map_errors
from tiering.stores.postgres.late_guard import bypass_guard
from tiering.stores.postgres.time_settings import database_times

ROUNDS = 12
"""How often a backfill plans moves before it gives up. Three rounds suffice unless other writers keep adding rows."""

_INPUT_TABLE = "pg_temp.backfill_given"
_STORED_TABLE = "pg_temp.backfill_there"


@dataclass(frozen=True, slots=True)
class BackfillResult:
    """The result of writing historical rows directly to the cold tier.

    Attributes:
        units: The time ranges that the rows belong to. All of them are now on S3.
        changed: The number of rows that were new or different.
    """

    units: tuple[Unit, ...]
    changed: int


def backfill_rows(
    stores: Stores, dataset: Dataset, columns: tuple[str, ...], lines: Iterable[bytes], now: datetime, owner: str
) -> BackfillResult:
    """Write historical rows to the cold tier, and return once they are verified and committed on S3.

    `lines` holds the rows in COPY text format, in chunks of any size. If a key occurs twice, the last row wins.

    Raises:
        PermanentError: A row is too recent for the cold tier, or has expired. Nothing was written.
        NotReconciled: A database was restored, and `tiering reconcile` has not run yet. Nothing was written.
        InDeepArchive: An affected file must first be restored, which has been requested. Nothing was written.
        VerificationError: The rows failed a data quality check. They are stored and visible, but are not moved.
    """
    with closing(stores.hot.connect(f"backfill {dataset.name}")) as connection, map_errors("backfill", dataset.name):
        units = _stage_rows(connection, dataset, read_grid(stores, dataset), columns, lines)
        require_due_for_lake(dataset, units, now)
        marks.guard_move(stores, f"archival write to {dataset.name}", (), advances=False)
        install.install_dataset(stores, dataset)  # as before any run of moves: the hot table may have been altered
        # Open moves and late rows are dealt with first, so that the input is compared with each unit's current rows.
        _run_moves(stores, dataset, units, now, owner, is_first=True)
        install.create_units(stores, dataset, [(unit.begin, unit.end) for unit in units])
        find_stored_rows(stores, connection, dataset, _INPUT_TABLE, _STORED_TABLE, now)
        changed_count = _upsert_rows(connection, dataset, columns)
        connection.commit()
    _run_moves(stores, dataset, units, now, owner, is_first=False)
    return BackfillResult(units, changed_count)


def _stage_rows(
    connection: Connection, dataset: Dataset, grid: UnitGrid, columns: tuple[str, ...], lines: Iterable[bytes]
) -> tuple[Unit, ...]:
    """Load the input rows into a temporary table with the hot table's column types, and return the time ranges they
    fall in.
    """
    hot = identifier(partitions.hot_parent(dataset))
    execute_format(connection, "CREATE TEMP TABLE {} AS SELECT * FROM {} WITH NO DATA", _INPUT_TABLE, hot)
    statement = sql.SQL("COPY {} ({}) FROM STDIN").format(identifier(_INPUT_TABLE), column_list(columns))
    for part in lines:
        with connection.cursor() as cursor:
            cursor.copy_expert(statement, BytesIO(part))
    execute_format(connection, "ANALYZE {}", _INPUT_TABLE)
    period = partitions.period_start(sql.Identifier(dataset.time_column), dataset, grid.odd_edges)
    rows = fetch(connection, sql.SQL("SELECT DISTINCT {} FROM {}").format(period, identifier(_INPUT_TABLE)))
    connection.commit()  # hold no locks while units move
    if any(instant is None for (instant,) in rows):
        cause = f"a row has no valid time in {dataset.time_column}"
        hint = "Give every row a time. The time column is part of the key."
        if dataset.time_format.is_key:
            cause = f"a row {time_axis(dataset).describe_undated(dataset)}"
            hint = "A row without a time is never moved to S3, so write it to your own table (the hot tier)."
        raise errors.PermanentError("write", dataset.name, cause, hint)
    ranges = {grid.unit_at(instant) for (instant,) in rows}
    return tuple(Unit(dataset.name, begin, end) for begin, end in sorted(ranges))


def _upsert_rows(connection: Connection, dataset: Dataset, columns: tuple[str, ...]) -> int:
    """Upsert the new and changed backfill rows into the hot table, and return their number.

    Columns that were not given keep their stored values.
    """
    hot = partitions.hot_parent(dataset)
    key = dataset.table_key or dataset.key
    if not partitions.unique_key_covers(connection, hot, key):  # the table's own index may have the time too
        key = dataset.key
    # DO UPDATE needs at least one assignment, even if only key columns were given.
    updated_columns = [name for name in columns if name not in key] or list(key[:1])
    kept_columns = [
        name
        for name, generated_kind in partitions.generated_kinds(connection, hot).items()
        if not generated_kind and name not in columns
    ]
    # The input table is only appended to, so the highest ctid is a key's last row.
    last_per_key = sql.SQL("(SELECT DISTINCT ON ({0}) * FROM {1} ORDER BY {0}, ctid DESC) g")
    parts = {
        "hot": identifier(hot),
        "given": last_per_key.format(column_list(key), identifier(_INPUT_TABLE)),
        "there": identifier(_STORED_TABLE),
        "columns": column_list(columns),
        "all": column_list([*columns, *kept_columns]),
        "merged": sql.SQL(", ").join(
            [*(sql.Identifier("g", n) for n in columns), *(sql.Identifier("t", n) for n in kept_columns)]
        ),
        "key": column_list(key),
        "same_there": same_key(dataset, "t", "g"),
        "same_hot": same_key(dataset, "n", "g"),
        **{alias: column_list(columns, alias) for alias in ("t", "g", "h", "excluded")},
        "sets": sql.SQL(", ").join(
            sql.SQL("{0} = excluded.{0}").format(sql.Identifier(name)) for name in updated_columns
        ),
    }

    # Rows are compared as text, because some types, such as json, have no equality operator.
    upsert = " ON CONFLICT ({key}) DO UPDATE SET {sets} WHERE ROW({h})::text <> ROW({excluded})::text"
    insert_new = """INSERT INTO {hot} AS h ({columns}) SELECT {g} FROM {given}
             WHERE NOT EXISTS (SELECT FROM {there} t WHERE {same_there})"""
    # A row that equals its moved version is still written if the hot table has its key, since the hot row wins.
    insert_changed = """INSERT INTO {hot} AS h ({all}) OVERRIDING SYSTEM VALUE
                 SELECT {merged} FROM {given} JOIN {there} t ON {same_there}
                 WHERE ROW({t})::text <> ROW({g})::text OR EXISTS (SELECT FROM {hot} n WHERE {same_hot})"""
    # The rows have already been merged with their moved versions, so the late-write trigger must not do that.
    bypass_guard(connection)
    statements = [sql.SQL(insert + upsert).format(**parts) for insert in (insert_new, insert_changed)]
    with database_times(connection):
        return sum(execute(connection, statement) for statement in statements)


def _run_moves(
    stores: Stores, dataset: Dataset, units: Collection[Unit], now: datetime, owner: str, *, is_first: bool
) -> None:
    """Run moves until all rows of the backfilled time ranges are on S3."""
    lifecycle.finish_interrupted_moves(stores, dataset, now, owner)
    for _ in range(ROUNDS):
        residences, _newest = lifecycle.survey_dataset(stores, dataset)
        plan = plan_backfill(dataset, residences, units, now, is_first=is_first)
        if not plan.moves:
            return
        for move_id in lifecycle.begin_moves(stores, plan):
            receipt = retry_patiently(lifecycle.run_move, stores, move_id, now, owner)
            if receipt.state is State.QUARANTINED:
                hint = (
                    f"The rows are stored and visible. {CORRECTION_HINT} "
                    f"Then run `tiering release {receipt.unit.name}`."
                )
                raise errors.VerificationError("write", str(receipt.unit), receipt.problem, hint)
    cause = "other writers change these time ranges faster than they can be moved to the lake"
    raise errors.CommitConflict(
        "write",
        dataset.name,
        cause,
        "The rows are stored and visible. To finish moving them to S3, repeat the call when the other writers "
        "have finished.",
    )
