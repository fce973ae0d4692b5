"""Fetch only the rows from a cutoff on, for a statement that needs a dataset's newest rows (plan/newest.py).

A cutoff is a guess, and is made outside the statement's snapshot. The answer relies only on `has_enough_rows`, which
counts the fetched rows after late ones have replaced their older versions. If they are too few, an earlier one follows.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from datetime import datetime, timedelta

from psycopg2 import sql

from tiering import errors
from tiering.model import Tier
from tiering.model.table_time import time_axis
from tiering.policy.spans import EPOCH, LATEST
from tiering.query import summaries
from tiering.query.engine import BoundFilter, DatasetScan
from tiering.query.kinds import TableScan
from tiering.query.plan.newest import NewestNeed
from tiering.query.replicas import open_replica
from tiering.query.stores import duck
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import fetch_value
from tiering.stores.postgres.rows.children import hot_relation

log = logging.getLogger(__name__)

GROWTH = 8
"""Each attempt reads this many times the units of the one before, so that a search through all repeats little."""


def iter_attempts(stores: Stores, scan: DatasetScan, may_use_replica: bool) -> Iterator[DatasetScan]:
    """Yield the scan with ever earlier cutoffs as its last bound, and at last without one."""
    if scan.newest:
        for cutoff in _iter_cutoffs(stores, scan, scan.newest, may_use_replica):
            if cutoff > scan.begin and scan.overlaps(cutoff, None):
                operator, values = time_axis(scan.dataset).range_filters(cutoff, LATEST)[0]
                yield replace(scan, bounds=(*scan.bounds, BoundFilter(scan.dataset.time_column, operator, values)))
    yield replace(scan, newest=None)


def has_enough_rows(engine: duck.Connection, scan: DatasetScan) -> bool:
    """Return whether the fetched rows of an attempt prove that no earlier row can change the answer."""
    for part in scan.newest.parts if scan.newest else ():
        times = f"({duck.query_text(engine, part.times)})"
        if scan.summary:
            times += f" UNION ALL {summaries.select_latest_times(scan)}"
        statement = f"SELECT count(*) FROM (FROM ({times}) AS times (instant) WHERE instant >= ? LIMIT {part.count:d})"
        try:
            with duck.map_errors("read", scan.dataset.name):
                (count,) = engine.execute(statement, scan.bounds[-1].values).fetchall()[0]
        except errors.PermanentError:
            return False  # running the statement reports the error, with its hint
        if count < part.count:
            return False
    return True


def _iter_cutoffs(stores: Stores, scan: DatasetScan, need: NewestNeed, may_use_replica: bool) -> Iterator[datetime]:
    """Yield a time within the hot tier, the end of the moved units, and then the starts of ever more of them."""
    records = stores.ledger.units(scan.dataset.name, fingerprints=False)
    units = [record.unit for record in records if record.tier is not Tier.EXPIRED and record.row_count]
    units = [unit for unit in units if scan.overlaps(unit.begin, unit.end)]
    units.sort(key=lambda unit: unit.begin, reverse=True)
    if need.others_begin:
        units = [unit for unit in units if unit.end <= need.others_begin]
    elif isinstance(scan, TableScan) and not scan.summary:
        guess = _guess_cutoff(stores, scan, max(part.count for part in need.parts), may_use_replica)
        if guess and (not units or guess > units[0].end):
            yield guess
    if units:
        yield units[0].end
    count = 1
    while count < len(units):
        yield units[count - 1].begin
        count *= GROWTH


def _guess_cutoff(stores: Stores, scan: DatasetScan, count: int, may_use_replica: bool) -> datetime | None:
    """Return the time of the hot table's n-th newest row within the bounds, which spares sending all its rows."""
    dataset = scan.dataset
    template = "SELECT {0} FROM (SELECT {1} FROM {2} WHERE {3} ORDER BY 1 DESC LIMIT 1 OFFSET {4}) AS newest (instant)"
    time = sql.Identifier(dataset.time_column)
    tests = [sql.SQL("{} IS NOT NULL").format(time), *(bound.as_sql() for bound in scan.pushed_bounds)]
    try:
        with (
            open_replica(stores) if may_use_replica else nullcontext() as on_replica,
            (on_replica or stores).hot.transaction("query", dataset.name, read_only=True) as connection,
        ):
            statement = sql.SQL(template).format(
                sql.SQL(time_axis(dataset).micros_sql("instant")),
                time,
                hot_relation(connection, dataset),
                sql.SQL(" AND ").join(tests),
                sql.Literal(count - 1),
            )
            micros = fetch_value(connection, statement)
        return None if micros is None else EPOCH + timedelta(microseconds=int(micros))
    except (errors.TieringError, OverflowError) as exc:  # the table was dropped or altered, or the time is BC
        log.info("reading all hot rows dataset=%s cause=%s", dataset.name, exc)
        return None
