"""Speed up queries such as `ORDER BY time DESC LIMIT 10` by fetching only the rows after a cutoff time.

plan/newest.py recognises these queries. The cutoff time is only a guess, because it is chosen outside the query's
snapshot. After the fetch, `count_newest_rows` therefore counts the fetched rows, ignoring duplicates. If there are too
few rows to answer the query, fetching.py tries again with an earlier cutoff.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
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
from tiering.query.replicas import open_replica
from tiering.query.stores import duck
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import fetch_value
from tiering.stores.postgres.rows.children import hot_relation

log = logging.getLogger(__name__)

GROWTH = 8
"""When a search for the newest rows finds too few, each retry covers this many times more time ranges."""
SEARCHED_SHARE_MAX = 2 / 3
"""The largest share of the moved rows that a search for the newest rows reads before it simply reads all rows."""


def list_cutoffs(stores: Stores, scan: DatasetScan, may_use_replica: bool) -> list[datetime]:
    """List the cutoff times to try, latest first, for a query that needs only the newest rows.

    The query fetches the rows after a cutoff, and tries the next cutoff if it gets too few. The candidates are a time
    within the hot tier, the end of the moved data, and then the starts of older and older moved time ranges.
    """
    need = scan.newest
    if need is None:
        return []
    records = stores.ledger.units(scan.dataset.name, fingerprints=False)
    records = [record for record in records if record.tier is not Tier.EXPIRED and record.row_count]
    records = [record for record in records if scan.overlaps(record.unit.begin, record.unit.end)]
    records.sort(key=lambda record: record.unit.begin, reverse=True)
    cutoffs = []
    if need.others_begin:
        records = [record for record in records if record.unit.end <= need.others_begin]
    elif isinstance(scan, TableScan) and not scan.summary:
        guess = _guess_cutoff(stores, scan, max(part.count for part in need.parts), may_use_replica)
        if guess and (not records or guess > records[0].unit.end):
            cutoffs.append(guess)
    if records:
        cutoffs.append(records[0].unit.end)
    rows_max = SEARCHED_SHARE_MAX * sum(record.row_count for record in records)
    count = 1
    while count < len(records) and sum(record.row_count for record in records[:count]) <= rows_max:
        cutoffs.append(records[count - 1].unit.begin)
        count *= GROWTH
    return [cutoff for cutoff in cutoffs if cutoff > scan.begin and scan.overlaps(cutoff, None)]


def cut_scan(scan: DatasetScan, cutoff: datetime | None, end: datetime | None = None) -> DatasetScan:
    """Return a copy of `scan` that reads only the times in `[cutoff, end)`, or all times if `cutoff` is None."""
    if cutoff is None:
        return replace(scan, newest=None)
    return replace(scan, bounds=(*scan.bounds, *_range_bounds(scan, cutoff, end)))


def _range_bounds(scan: DatasetScan, cutoff: datetime, end: datetime | None) -> list[BoundFilter]:
    filters = time_axis(scan.dataset).range_filters(cutoff, end or LATEST)
    return [BoundFilter(scan.dataset.time_column, *limit) for limit in (filters if end else filters[:1])]


def count_newest_rows(
    engine: duck.Connection, scan: DatasetScan, cutoff: datetime, end: datetime | None = None
) -> list[int]:
    """Count the fetched rows in `[cutoff, end)`, to check whether a query for the newest rows has found enough.

    Return one count for each SELECT in `scan.newest.parts`. Counting stops at the number of rows that the SELECT needs.
    Call this right after fetching the scan that `cut_scan` returned.
    """
    bounds = _range_bounds(scan, cutoff, end)
    condition = " AND ".join(f"instant {bound.operator} ?" for bound in bounds)
    parameters = [value for bound in bounds for value in scan.parameters_of(bound)]
    counts = []
    for part in scan.newest.parts if scan.newest else ():
        times = f"({duck.query_text(engine, part.times)})"
        if scan.summary:
            times += f" UNION ALL {summaries.select_latest_times(scan)}"
        statement = f"SELECT count(*) FROM (FROM ({times}) AS times (instant) WHERE {condition} LIMIT {part.count:d})"
        try:
            with duck.in_time_zone(engine, scan.time_zone), duck.map_errors("read", scan.dataset.name):
                counts.append(engine.execute(statement, parameters).fetchall()[0][0])
        except errors.PermanentError:
            counts.append(0)  # running the statement reports the error, with its hint
    return counts


def are_enough(scan: DatasetScan, counts: Sequence[int]) -> bool:
    """Return whether a query for the newest rows has fetched enough rows, so that older rows need not be read.

    `counts` comes from `count_newest_rows`.
    """
    parts = scan.newest.parts if scan.newest else ()
    return all(count >= part.count for part, count in zip(parts, counts, strict=True))


def _guess_cutoff(stores: Stores, scan: DatasetScan, count: int, may_use_replica: bool) -> datetime | None:
    """Return the time of the `count`-th newest matching row in the hot table, or None if it cannot be found.

    A query for the newest `count` rows can then skip the older rows, instead of fetching the whole table.
    """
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
