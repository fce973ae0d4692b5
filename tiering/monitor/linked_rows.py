"""Report, for `tiering doctor`, the foreign keys that have kept old rows from moving."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset, Unit
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.opening import Stores
from tiering.stores.postgres import times
from tiering.stores.postgres.connection import fetch, identifier
from tiering.stores.postgres.rows import links

UNITS_MAX = 12
"""The most time ranges that are searched, because each search joins the tables."""


def check_linked_rows(stores: Stores, dataset: Dataset) -> Iterator[DoctorRemark]:
    """Report the foreign keys that connect rows which their time range has left behind with rows outside that range."""
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        if not is_ledger_installed(connection):
            return
    if not dataset.table or not (bounds := sorted(stores.ledger.unit_bounds(dataset.name))):
        return
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        if not links.list_links(connection, dataset):
            return
        units = _select_units_with_rows(connection, dataset, [Unit(dataset.name, *bound) for bound in bounds])
    keys = []
    for unit in units[-UNITS_MAX:]:
        with stores.hot.transaction("inspect", unit.name, read_only=True) as connection:
            keys += links.find_linked_rows(connection, dataset, times.unit_condition(unit, dataset)).tying_keys
    if keys := list(dict.fromkeys(keys)):
        names = ", ".join(key.name for key in keys)
        text = f"some old rows stay in the table, because they are connected to other time ranges by {names}"
        remedy = f"To move those rows too, run {links.drop_constraints_hint(keys)}."
        yield DoctorRemark(dataset.hot_table, "table", DoctorVerdict.LIMIT, text, remedy)


def _select_units_with_rows(connection: Connection, dataset: Dataset, units: Sequence[Unit]) -> list[Unit]:
    """Return those of the sorted time ranges that have rows in the application's table, reading it at most once."""
    period = times.period_start(sql.Identifier(dataset.time_column), dataset, [unit.begin for unit in units])
    is_old = times.unit_condition(Unit(dataset.name, units[0].begin, units[-1].end), dataset)
    statement = sql.SQL("SELECT DISTINCT {} FROM {} WHERE {}").format(period, identifier(dataset.table), is_old)
    starts = [start for (start,) in fetch(connection, statement)]
    return [unit for unit in units if any(unit.begin <= start < unit.end for start in starts)]
