"""Filters on values and aggregates that PostgreSQL evaluates give the answers of one plain table, from fewer rows."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.setups.table_dataset import NOW, days_ago, open_world
from tiering.lifecycle import install
from tiering.model import Transition
from tiering.query.api import query
from tiering.query.plan.syntax import BadQuery
from tiering.stores.postgres.connection import execute, fetch

AGGREGATED = (
    "SELECT count(*) FROM market_bars",
    "SELECT count(*), sum(volume), min(low) FROM market_bars WHERE symbol = 'nobody'",
    "SELECT symbol, sum(volume), max(high), min(ts), count(amount) FROM market_bars GROUP BY 1 ORDER BY 1",
    "SELECT b.symbol, sum(b.close) - min(open) FROM market_bars b WHERE volume > 900 GROUP BY b.symbol ORDER BY 2, 1",
    "SELECT symbol, sum(volume) AS volume FROM market_bars GROUP BY symbol HAVING count(*) > 9 ORDER BY volume DESC, 1",
    "SELECT count(*), max(ts) FROM market_bars WHERE ts BETWEEN '2021-01-01' AND '2024-06-20 00:10' AND close < 99.5",
)
FILTERED = (
    "SELECT symbol, ts, close FROM market_bars WHERE volume = 1100 ORDER BY 1, 2",
    "SELECT count(*) FROM market_bars WHERE volume BETWEEN 900 AND 1000 + volume",
)
FETCHED = (
    "SELECT count(*), count(DISTINCT symbol) FROM market_bars",
    "SELECT count(*) FILTER (WHERE volume > 900), sum(volume) FROM market_bars",
    "SELECT count(*) FROM market_bars WHERE volume > 900 OR symbol = 'S1'",
    "SELECT symbol, count(*) FROM market_bars GROUP BY ROLLUP (symbol) ORDER BY 1 NULLS LAST",
    "SELECT sum(volume * 2), max(symbol) FROM market_bars",
)


@pytest.fixture
def world(fresh_settings):
    with open_world(fresh_settings) as opened:
        for days in (0, 1, 30, 900):
            opened.insert_day(days_ago(days))
        install.prepare_units(opened.stores, opened.dataset, NOW)
        ask(opened, "CREATE TABLE public.twin AS SELECT * FROM hot.market_bars; SELECT 1")
        yield opened


def ask(world, statement):
    with world.stores.hot.transaction("ask", "the twin") as connection:
        return fetch(connection, statement)


def run(world, statement, warn=pytest.fail):
    """Return a query's result, and how many rows came from each place."""
    fetched = Counter()
    result = query(world.stores, statement, progress=lambda place, rows: fetched.update({place: rows}), warn=warn)
    return result, fetched


def compare(world):
    hot_rows = run(world, "SELECT * FROM market_bars")[1]["hot"]
    for statement in (*AGGREGATED, *FILTERED, *FETCHED):
        result, fetched = run(world, statement)
        rows = list(zip(*(column.to_pylist() for column in result.columns), strict=True))
        assert rows == ask(world, statement.replace("market_bars", "public.twin")), statement
        assert result.schema == run(world, f"WITH unused AS (SELECT 1) {statement}")[0].schema, statement
        assert (fetched["hot"] == 0) == (statement in AGGREGATED), statement
        assert (fetched["hot"] == hot_rows) == (statement in FETCHED), statement


@pytest.mark.slow
def test_answers_are_those_of_a_plain_table_in_every_tier_and_with_late_rows(world):
    compare(world)
    for transition in (Transition.HOT_TO_WARM, Transition.COMPRESS, Transition.WARM_TO_COLD):
        assert world.run(transition)
        compare(world)
    with world.stores.hot.transaction("correct", "bars") as connection:
        # The new versions fail the filters that the old ones pass.
        corrected = "UPDATE public.twin SET volume = 7 WHERE volume = 1100 AND ts < '2024-06-01' RETURNING *"
        execute(connection, f"WITH new AS ({corrected}) INSERT INTO hot.market_bars SELECT * FROM new")
    assert run(world, FILTERED[0])[1]["late"] > 0
    compare(world)


def test_a_nan_is_reported_and_not_summed(world):
    ask(world, f"UPDATE hot.market_bars SET open = 'NaN' WHERE symbol = 'S1' AND ts = '{days_ago(1)}' RETURNING 1")
    with pytest.raises(BadQuery, match="open has 1 value"):
        run(world, "SELECT sum(open) AS total FROM market_bars")
