"""List, correct and drop "withheld" rows: those that the application's table rejected during `tiering untier`."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

import pyarrow as pa
from psycopg2 import sql

from tiering import errors
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.held_ranges import lock_dataset_holds
from tiering.lifecycle.operations.declarations import Operation
from tiering.lifecycle.operations.entry import begin_operation
from tiering.lifecycle.stores.waiting_rows import WaitingRows, reject_bad_sql
from tiering.lifecycle.untier import api as untier
from tiering.lifecycle.untier import tables as untier_tables
from tiering.lifecycle.untier.obstacles import find_untier_obstacles
from tiering.model import Dataset, Unit
from tiering.model.hints import LIFT_HOLD_HINT
from tiering.model.time_settings import TIERING_TIMES
from tiering.policy.obstacles import reject_blocking
from tiering.stores.ledger.records import OPEN_STATES
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.rows import sealed
from tiering.stores.postgres.time_settings import fetch_database_times


@dataclass(frozen=True, slots=True)
class WithheldChange:
    """The result of correcting or dropping rows that the application's table rejected during `tiering untier`.

    Attributes:
        row_count: The number of rows that were corrected or dropped.
        trash_tables: The tables that keep the rows' old versions.
        units: The outcome of trying again to move each affected time range back.
    """

    row_count: int
    trash_tables: list[str]
    units: list[untier.TieredUnit]


def read_withheld(stores: Stores, dataset: Dataset, where: str, limit: int | None) -> tuple[int, pa.Table]:
    """Count the rows rejected during `tiering untier` that match an SQL condition, and read up to `limit` of them as
    text.
    """
    operation = "list withheld rows of"
    tables = _list_withheld_tables(stores, dataset)
    times = fetch_database_times(stores.hot) if tables else TIERING_TIMES
    count = 0
    rows: list[tuple[str | None, ...]] = []
    with stores.hot.transaction(operation, dataset.name, read_only=True) as hot, reject_bad_sql(operation, dataset):
        names = [name for name, _, _ in partitions.described_columns(hot, partitions.sealed_parent(dataset.name))]
        for unit, table in tables.items():
            waiting = WaitingRows(hot, unit, table, times=times)
            count += waiting.count(dataset, sql.SQL(where))
            rows += waiting.read(dataset, names, sql.SQL(where), None if limit is None else limit - len(rows))
    arrays = {}
    for index, name in enumerate(names):
        arrays[name] = pa.array([row[index] for row in rows], pa.string())
    return count, pa.table(arrays)


def change_withheld(
    stores: Stores, dataset: Dataset, where: str, assignments: str | None, now: datetime, actor: str
) -> WithheldChange:
    """Update or drop the rows rejected during `tiering untier` that match `where`, and try again to move the rest back.

    The rows are dropped if `assignments` is None. Each time range is changed in one transaction.

    Raises:
        BadArgument: PostgreSQL rejects the SQL.
        HeldError: A time range with matching rows is under legal hold.
        PermanentError: A row in the application's table would lose its child rows.
    """
    operation = Operation.CHANGE_WITHHELD.verb
    root = dataset.root
    action = "drop-withheld" if assignments is None else "correct-withheld"
    row_count = 0
    trash_tables = list[str]()
    units = list[untier.TieredUnit]()
    with begin_operation(stores, Operation.CHANGE_WITHHELD, actor, [root]):
        tables = _list_withheld_tables(stores, dataset)
        if assignments is not None:
            reject_blocking(operation, dataset.name, find_untier_obstacles(stores, root, list(tables)))
        times = fetch_database_times(stores.hot) if tables else TIERING_TIMES
        for unit, table in tables.items():
            change = untier_tables.change_waiting_rows(stores, root, unit, table, action, now, actor)
            with change as (ledger, waiting), reject_bad_sql(operation, dataset):
                waiting.times = times
                if not (count := waiting.count(dataset, sql.SQL(where))):
                    continue
                if reason := lock_dataset_holds(stores, ledger, root).reason_for(unit):
                    raise errors.HeldError(
                        operation, unit.name, f"this time range is under legal hold: {reason}", LIFT_HOLD_HINT
                    )
                if assignments is None:
                    waiting.require_no_surviving_parent(dataset, sql.SQL(where))
                    waiting.remove(dataset, sql.SQL(where))
                else:
                    waiting.correct(dataset, sql.SQL(assignments), sql.SQL(where))
                entry = untier.TieredUnit(unit, untier.SEALED, waiting.count(root))
            row_count += count
            trash_tables += waiting.trash_tables.values()
            units += untier.untier_units(stores, [entry], now, actor, lambda unit, total: None)
        untier.close_finished_untiers(stores, dataset.root)
    return WithheldChange(row_count, trash_tables, units)


def _list_withheld_tables(stores: Stores, dataset: Dataset) -> dict[Unit, str]:
    """Return, by time range, the holding tables with rows that the application's table rejected during `tiering
    untier`.

    For a child dataset, these are the tables of its topmost parent. Time ranges with an unfinished move are left out.
    """
    if not dataset.is_tiered_table:
        hint = "Specify a PostgreSQL dataset whose rows Tiering moves."
        raise errors.BadArgument("list withheld rows of", dataset.name, "this dataset is not a tiered table", hint)
    root = dataset.root
    require_definition(stores, root, is_untier=True)
    moving_begins = {move.unit.begin for move in stores.ledger.moves(root.name, OPEN_STATES)}
    with stores.hot.transaction("list withheld rows of", root.name, read_only=True) as connection:
        tables = {}
        for part in partitions.list_partitions(connection, root, partitions.sealed_parent(root.name)):
            if not part.begin or not part.end or part.begin in moving_begins:
                continue
            if sealed.is_withheld(connection, part.name):
                tables[Unit(root.name, part.begin, part.end)] = part.name
        return tables
