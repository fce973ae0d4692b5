"""A SELECT across all tiers returns each row exactly once, in every state of a move, with one database or two."""

from __future__ import annotations

from collections.abc import Iterator
from decimal import Decimal

import pytest

from tests.support.fakes import Tripwire, wired_databases
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago, open_world
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Transition
from tiering.policy.spans import add_span
from tiering.query.api import query
from tiering.query.plan.syntax import BadQuery
from tiering.stores.postgres.connection import execute

COUNTS = "SELECT count(*) AS n, count(DISTINCT (symbol, ts, source)) AS keys, sum(volume) AS volume FROM market_bars"


ONE_DATABASE = "fresh_settings"
TWO_DATABASES = "fresh_two_database_settings"
on_two_databases = pytest.mark.parametrize("world", [TWO_DATABASES], indirect=True)


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    with open_world(request.getfixturevalue(getattr(request, "param", ONE_DATABASE))) as opened:
        yield opened


def select(world: InstalledTable, statement: str) -> list[dict[str, object]]:
    return list(query(world.stores, statement).to_pylist())


def fill(world: InstalledTable) -> None:
    for days in (0, 30, 900, 3660):
        world.insert_day(days_ago(days))
    install.prepare_units(world.stores, world.dataset, NOW)


@pytest.mark.parametrize("world", [ONE_DATABASE, pytest.param(TWO_DATABASES, marks=pytest.mark.slow)], indirect=True)
def test_result_is_the_same_in_every_tier_and_state(world: InstalledTable) -> None:
    fill(world)
    expected = select(world, COUNTS)
    assert expected[0]["n"] == expected[0]["keys"] == 240
    everything = select(world, "SELECT * FROM market_bars ORDER BY ALL")

    plan = lifecycle.plan_dataset(world.stores, world.dataset, NOW)
    for move_id in lifecycle.begin_moves(world.stores, plan):
        for step in MoveStep:
            lifecycle.run_moves(world.stores, [move_id], NOW, "test", [step])
            assert select(world, COUNTS) == expected, step
    assert select(world, "SELECT * FROM market_bars ORDER BY ALL") == everything
    for transition in (Transition.COMPRESS, Transition.WARM_TO_COLD):
        assert world.run(transition)
        assert select(world, "SELECT * FROM market_bars ORDER BY ALL") == everything, transition
    world.run(Transition.EXPIRE)
    assert select(world, COUNTS)[0]["n"] == 180
    later = add_span(NOW, world.stores.policies.undo_window).replace(minute=1)
    assert run_sweep(world.stores, later, "test")
    assert select(world, COUNTS)[0]["n"] == 180


@pytest.mark.slow
@pytest.mark.parametrize("days", [30, 900])
@pytest.mark.parametrize("world", [ONE_DATABASE, TWO_DATABASES], indirect=True)
def test_late_row_wins_before_and_after_its_merge(world: InstalledTable, days: int) -> None:
    world.insert_day(days_ago(0))
    world.insert_day(days_ago(days))
    world.run()
    world.run()
    with world.stores.hot.transaction("correct", "a bar") as connection:
        execute(
            connection,
            "INSERT INTO hot.market_bars VALUES ('S1','US','1m',%s,1,2,1,1.5,7777,7,'test')",
            (days_ago(days),),
        )
    corrected = f"SELECT volume, close FROM market_bars WHERE symbol = 'S1' AND ts = '{days_ago(days).isoformat()}'"
    plan = lifecycle.plan_dataset(world.stores, world.dataset, NOW, [Transition.MERGE])
    assert select(world, corrected) == [{"volume": 7777, "close": Decimal("1.50000000")}]
    (move_id,) = lifecycle.begin_moves(world.stores, plan)
    for step in MoveStep:
        lifecycle.run_moves(world.stores, [move_id], NOW, "test", [step])
        assert select(world, corrected) == [{"volume": 7777, "close": Decimal("1.50000000")}], step
        found = select(world, COUNTS)[0]
        assert found["n"] == found["keys"], step


@pytest.mark.slow
def test_statement_count_does_not_grow_with_units(world: InstalledTable) -> None:
    for days in (0, *range(20, 28)):
        world.insert_day(days_ago(days), symbols=1, minutes=1)
    install.prepare_units(world.stores, world.dataset, NOW)

    def statements(units: int) -> int:
        wire = Tripwire(statements=True)
        wire.arm(None)
        since = f"SELECT count(*) AS n FROM market_bars WHERE ts >= '{days_ago(19 + units):%F}'"
        assert query(wired_databases(world.stores, wire), since).to_pylist() == [{"n": 1 + units}]
        return len(wire.calls)

    assert statements(8) == statements(1), "hot"
    assert len(world.run(Transition.HOT_TO_WARM)) == 8
    assert statements(8) == statements(1), "warm"


CONDITIONS = {
    "ts >= '2024-05-21' AND ts < '2024-05-22'": 60,
    "ts BETWEEN '2024-05-21' AND '2024-05-21 00:04'": 15,
    "symbol = 'S2'": 80,
    "symbol IN ('S1', 'S3') AND ts > TIMESTAMPTZ '2024-01-01'": 80,
    "ts >= now() - INTERVAL 3 DAY": 0,
    "ts < '2000-01-01'": 0,
    "'2024-06-20' <= ts": 60,
    "symbol = 'S2' OR ts > '2024-06-01'": 120,
    "upper(symbol) = 'S2' AND volume > 1800": 4,
    "symbol = 'nobody''s'": 0,
}


@pytest.mark.slow
@on_two_databases
def test_filter_pushdown_does_not_change_the_result(world: InstalledTable) -> None:
    fill(world)
    world.run()
    world.run(Transition.WARM_TO_COLD)
    for condition, rows in CONDITIONS.items():
        found = select(world, f"SELECT count(*) AS n FROM market_bars WHERE {condition}")
        assert found == [{"n": rows}], condition
        # The result is the same without pushdown.
        everything = f"SELECT count(*) AS n FROM (SELECT * FROM market_bars LIMIT 100000) WHERE {condition}"
        assert select(world, everything) == [{"n": rows}], condition


@pytest.mark.slow
def test_joins_subqueries_and_windows_see_the_same_rows(world: InstalledTable) -> None:
    fill(world)
    world.run()
    pairs = select(
        world,
        """SELECT count(*) AS n FROM market_bars a JOIN market_bars b USING (ts, market)
           WHERE a.symbol = 'S1' AND b.symbol = 'S2'""",
    )
    assert pairs == [{"n": 80}]
    newest = select(world, "SELECT max(ts) AS t FROM market_bars WHERE ts < (SELECT max(ts) FROM market_bars)")
    assert newest[0]["t"] == days_ago(0).replace(minute=18)
    first = "SELECT symbol FROM market_bars QUALIFY row_number() OVER (PARTITION BY symbol ORDER BY ts) = 1 ORDER BY 1"
    assert [row["symbol"] for row in select(world, first)] == ["S1", "S2", "S3"]


@pytest.mark.slow
def test_numeric_nan_is_null_and_appears_in_exact(world: InstalledTable) -> None:
    fill(world)
    with world.stores.hot.transaction("spoil", "a bar") as connection:
        execute(connection, "UPDATE hot.market_bars SET open = 'NaN' WHERE symbol = 'S1' AND ts = %s", (days_ago(900),))
    at = f"WHERE symbol = 'S1' AND ts = '{days_ago(900).isoformat()}'"
    assert select(world, f"SELECT open, _exact FROM market_bars {at}") == [{"open": None, "_exact": '{"open":"NaN"}'}]


WRONG = {
    "SELEC 1": "syntax error",
    "DROP TABLE market_bars": "only SELECT",
    "SELECT 1; SELECT 2": "2 statements",
    "": "0 statements",
    "SELECT * FROM market_barz": "does not exist",
    "SELECT closing FROM market_bars": "closing",
    "SELECT symbol::INTEGER FROM market_bars": "Could not convert",
}


@pytest.mark.slow
def test_invalid_sql_is_rejected_with_its_cause(world: InstalledTable) -> None:
    world.insert_day(days_ago(0))
    for statement, cause in WRONG.items():
        with pytest.raises(BadQuery, match=cause):
            query(world.stores, statement)


@pytest.mark.slow
def test_dataset_that_is_not_installed_raises_not_found(world: InstalledTable) -> None:
    with world.stores.hot.transaction("drop", "table") as connection:
        execute(connection, "DROP TABLE hot.financial_statements")
    with pytest.raises(errors.NotFound, match="financial_statements"):
        query(world.stores, "SELECT * FROM financial_statements")


@pytest.mark.slow
def test_large_sort_fits_a_small_memory_limit(world: InstalledTable) -> None:
    for days in range(8, 20):
        world.insert_day(days_ago(days), symbols=40, minutes=390)
    answer = query(world.stores, "SELECT symbol, ts, close FROM market_bars ORDER BY close, ts", memory_limit="100MB")
    assert answer.num_rows == 12 * 40 * 390
