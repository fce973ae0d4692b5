"""The queries of docs/reference/queries.md are correct, take one call, and use their indexes beside other data."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from psycopg2 import sql
from pydantic import SecretStr
from pymongo import MongoClient

from tests.support.setups.access_client import TODAY, client, installed, run
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tiering.access import Access
from tiering.access.read.documents import documents_where
from tiering.access.read.ranges import make_range
from tiering.access.read.tables import live_statement
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.model import Transition
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute, fetch

DAYS = 7
SYMBOLS = 40
HOT_KEYS = """SELECT indrelid::regclass::text, relname FROM pg_index JOIN pg_class ON oid = indexrelid
    WHERE indisprimary AND indrelid IN (SELECT relid FROM pg_partition_tree('hot.market_bars') WHERE isleaf)"""


@pytest.fixture
def place(fresh_settings: Settings, redis_url: SecretStr, tmp_path: Path) -> Iterator[tuple[InstalledTable, Settings]]:
    with installed(fresh_settings, tmp_path / "journal", redis_url) as found:
        yield found


def rows_of(world: InstalledTable, symbol: str) -> list[tuple[Any, ...]]:
    return sorted(row for row in world.rows() if row[0] == symbol)


def scans(plan: dict[str, Any]) -> list[tuple[str, str]]:
    """List the scan type of each relation, except the ledger and the catalog."""
    is_data = plan.get("Relation Name", "unit") not in ("unit", "pg_attribute")
    mine = [(plan["Node Type"], plan["Relation Name"])] if is_data else []
    return mine + [found for part in plan.get("Plans", []) for found in scans(part)]


async def planned(access: Access, begin: datetime, end: datetime) -> list[tuple[str, str]]:
    """Explain the exact statement that a read of one symbol sends."""
    asked = make_range("market_bars", begin, end, {"symbol": "S7", "timeframe": "1m"}, (), False, 0)
    dataset = access._directory.dataset("market_bars")
    locations = await access._directory.locations("market_bars", begin, end, 10)
    since = min([begin, *(unit.begin for unit in locations)])
    statement, *values = live_statement(dataset, await access._directory.shape(dataset, 10), asked, since, False)
    rows = await access.warm.fetch(f"EXPLAIN (FORMAT JSON) {statement}", *values, seconds=10)
    return scans(rows[0][0][0]["Plan"])


def test_symbol_read_uses_the_index_and_only_the_requested_days(place: tuple[InstalledTable, Settings]) -> None:
    world, settings = place
    for day in range(DAYS + 3, 0, -1):
        world.insert_day(days_ago(day), symbols=SYMBOLS, minutes=60)
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.COMPRESS)
    with world.stores.hot.transaction("analyze", "all") as connection:
        # The plan depends on the rows' physical order, which differs if autovacuum ran before they left the default
        # partition.
        for table, index in fetch(connection, HOT_KEYS):
            execute(connection, sql.SQL("CLUSTER {} USING {}").format(sql.SQL(table), sql.Identifier(index)))
        for (name,) in fetch(connection, "SELECT oid::regclass::text FROM pg_class WHERE relname ~ '^market_bars_2'"):
            execute(connection, sql.SQL("ANALYZE {}").format(sql.SQL(name)))
    week = days_ago(DAYS)
    old = days_ago(DAYS + 3)

    async def work() -> None:
        async with client(settings) as access:
            hot = await planned(access, week, days_ago(0))
            assert sorted(hot) == [("Index Scan", f"market_bars_{days_ago(n):%Y%m%d}") for n in range(DAYS, 0, -1)]
            packed = [found for found in await planned(access, old, old + timedelta(days=2)) if "packed" in found[1]]
            assert sorted(packed) == [
                ("Index Scan", f"market_bars_{old + timedelta(days=n):%Y%m%d}_g1_packed") for n in range(2)
            ]
            for begin in (week, old, old + timedelta(minutes=30)):
                rows = await access.read("market_bars", begin, days_ago(0), where={"symbol": "S7"})
                expected = [row for row in rows_of(world, "S7") if row[3] >= begin]
                assert sorted(tuple(row.values()) for row in rows) == sorted(expected)
            for row in (expected[0], rows_of(world, "S7")[0]):
                key = dict(zip(("symbol", "market", "timeframe", "ts", "source"), (*row[:4], row[-1]), strict=True))
                found = await access.read_row("market_bars", **key)
                assert found is not None
                assert tuple(found.values()) == row
            # If the function is not installed yet or the role may not use it, the view is read instead.
            await access.hot.execute("DROP FUNCTION live.market_bars_within", seconds=10)
            assert len(await access.read("market_bars", old, week, where={"symbol": "S7"})) == 3 * 60

    run(work())


def sentiment(symbol: str, at: datetime, score: float) -> dict[str, Any]:
    return {"_id": f"{symbol} {at}", "symbol": symbol, "platform": "weibo", "ts": at, "score": score, "post_count": 10}


@pytest.mark.slow
def test_sentiment_and_price_in_one_call(place: tuple[InstalledTable, Settings]) -> None:
    world, settings = place
    social = lifecycle.require_dataset(world.stores, "social_sentiment")
    install.install_dataset(world.stores, social)
    begin = TODAY - timedelta(hours=12)
    hours = range(12)
    scores = [(-1) ** n * n / 12 for n in hours]

    async def write(access: Access) -> None:
        price = 100.0
        bars = []
        said = []
        for hour, score in zip(hours, scores, strict=True):
            at = begin + timedelta(hours=hour)
            said += [sentiment(symbol, at + timedelta(minutes=m), score) for symbol in ("A", "B", "C") for m in (0, 20)]
            price *= 1 + score / 100
            bars.append(bar(at + timedelta(minutes=59), price))
        await access.write("social_sentiment", said)
        await access.write("market_bars", bars)

    async def ask(access: Access) -> None:
        found = await access.sentiment_by_hour(["A", "B"], begin, TODAY)
        expected = [
            {"symbol": s, "hour": begin + timedelta(hours=n), "score": pytest.approx(scores[n]), "posts": 20}
            for s in ("A", "B") for n in hours
        ]  # fmt: skip
        assert found == expected
        together = await access.correlate("A", begin, TODAY, form="arrow")
        assert together.coefficient == pytest.approx(1, abs=1e-4)
        assert together.hours.column_names == ["hour", "close", "change", "score", "posts"]
        assert together.hours.num_rows == 12
        shifted = await access.correlate("A", begin, TODAY, lag=timedelta(hours=1))
        assert shifted.coefficient < 0
        assert (await access.correlate("NOBODY", begin, TODAY)).coefficient is None
        assert len(await access.recent("A", columns=["ts", "close"], form="pandas")) == 12

    async def work() -> None:
        async with client(settings) as access:
            await write(access)
            await ask(access)

    run(work())
    # The same result when most of the sentiment is in the warm tier.
    now = datetime.now(UTC)
    plan = lifecycle.plan_dataset(world.stores, social, now, [Transition.HOT_TO_WARM])
    moved = [lifecycle.run_move(world.stores, move, now, "test") for move in lifecycle.begin_moves(world.stores, plan)]
    assert moved

    async def again() -> None:
        async with client(settings) as access:
            await ask(access)

    run(again())
    asked = make_range("social_sentiment", begin, TODAY, {"symbol": "A"}, (), False, 0)
    assert settings.hot_mongo_url is not None
    with MongoClient[dict[str, Any]](settings.hot_mongo_url.get_secret_value()) as server:
        for collection in ("social_sentiment", "warm_social_sentiment"):
            told = server.get_default_database()[collection].find(documents_where(social, asked)).explain()
            assert told["queryPlanner"]["winningPlan"]["inputStage"]["indexName"] == "tiering_by_symbol_ts"
            assert told["executionStats"]["totalDocsExamined"] == told["executionStats"]["nReturned"]


def bar(at: datetime, close: float) -> dict[str, Any]:
    from decimal import Decimal

    price = Decimal(f"{close:.8f}")
    row = {"symbol": "A", "market": "CN", "timeframe": "1m", "ts": at, "open": price, "high": price, "low": price}
    return {**row, "close": price, "volume": 100, "amount": price * 100, "source": "test"}
