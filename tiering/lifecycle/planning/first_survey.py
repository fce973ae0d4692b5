"""Estimate the first run of a dataset that is not installed yet. The planner cannot, because it reads the ledger."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.documents import locations
from tiering.lifecycle.plan.ages import age_reference
from tiering.lifecycle.plan.grid import UnitGrid
from tiering.lifecycle.planning.age_rule import with_age_rule
from tiering.lifecycle.planning.row_survey import count_rows
from tiering.model import Dataset, Form, Span, Transition, Unit
from tiering.model.time_axis import DATED_RANGE
from tiering.policy.spans import subtract_span
from tiering.stores.ledger.survey import newest_row_time
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.rows.move_when import condition_settings, find_condition_obstacles, may_move_condition


@dataclass(frozen=True, slots=True)
class FirstMove:
    """The rows from before a time, which leave the application's table or expire. Large counts are estimates."""

    dataset: str
    transition: Transition
    row_count: int
    before: datetime


def survey_first_run(stores: Stores, root: Dataset, now: datetime) -> list[FirstMove] | None:
    """List what a first run would do with a table or collection. Return None if its table is still to be created."""
    root = with_age_rule(stores, root)
    if root.form is Form.DOCUMENTS:
        place = locations.movable_documents(stores, root)
        newest = place.documents.newest_time(place.collection, place.time_field)
        return _list_moves(root, UnitGrid.of(root.unit, [], []), newest, now, place.count)
    if root.form is not Form.TABLE:
        return []
    with stores.hot.transaction("survey", root.name, read_only=True) as connection:
        if not partitions.relation_exists(connection, root.hot_table):
            return None
        if root.move_when and find_condition_obstacles(connection, root):
            return []  # no row moves, and the installation says why
        bounds = [(p.begin, p.end) for p in partitions.list_hot_and_sealed(connection, root) if p.begin and p.end]
        newest = None if root.ages_by_calendar else newest_row_time(connection, root.hot_table, root)
        grid = UnitGrid.of(root.unit, [], bounds)
        with condition_settings(connection, root):
            return _list_moves(root, grid, newest, now, partial(_count_table_rows, connection, root))


def _count_table_rows(connection: Connection, root: Dataset, unit: Unit) -> int:
    where = sql.SQL("{} AND {}").format(times.unit_condition(unit, root), may_move_condition(root))
    return count_rows(connection, root.hot_table, where)


def _list_moves(
    root: Dataset, grid: UnitGrid, newest: datetime | None, now: datetime, count: Callable[[Unit], int]
) -> list[FirstMove]:
    reference = age_reference(root, newest, now)
    if reference is None or root.policy.hot_age is None:
        return []
    ages: dict[Transition, Span | None] = {
        Transition.HOT_TO_WARM: root.policy.hot_to_warm,
        Transition.WARM_TO_COLD: root.policy.warm_to_cold,
        Transition.EXPIRE: root.policy.retention,
    }
    earliest = DATED_RANGE[0]
    moves = []
    for transition, age in ages.items():
        if age is None or subtract_span(reference, age) <= earliest:
            continue
        before, _ = grid.unit_at(subtract_span(reference, age))
        if before > earliest and (row_count := count(Unit(root.name, earliest, before))):
            moves.append(FirstMove(root.name, transition, row_count, before))
    return moves
