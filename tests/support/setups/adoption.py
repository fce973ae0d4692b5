"""A fixture with a source database and a target system, and assertions on the result of the migration."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC
from typing import Any

from pymongo import MongoClient

from tests.support.setups.platform_database import PASSWORD, STAYING, Expected, PlatformDatabase
from tests.support.setups.table_dataset import POLICIES
from tiering.policy.parser import parse_policies
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.opening import Stores, open_stores
from tiering.stores.postgres.connection import fetch
from tiering.tradingagents.adoption.api import install_targets
from tiering.tradingagents.adoption.set_aside import ASIDE
from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE, PlatformServer


@dataclass
class Adoption:
    stores: Stores
    platform: PlatformServer
    database: PlatformDatabase
    expected: Expected
    settings: Settings
    other: str
    client: MongoClient[dict[str, Any]]

    def count(self, collection: str) -> int:
        """Count the documents in a target collection."""
        return self.client.get_default_database()[collection].count_documents({})

    def bars(self) -> int:
        """Count the bars in the hot tier."""
        with self.stores.hot.transaction("count", "bars") as connection:
            return fetch(connection, "SELECT count(*) FROM hot.index_bars")[0][0]


def quiet(_count: int, _name: str) -> None:
    """Discard progress reports."""


@contextmanager
def open_adoption(fresh_settings: Settings, staying: str = STAYING) -> Iterator[Adoption]:
    """Fill a source database and install its target datasets."""
    other = f"tradingagentscn_{secrets.token_hex(3)}"
    url = fresh_settings.hot_mongo_url
    policies = parse_policies(POLICIES.read_text(), str(POLICIES))
    with MongoClient[dict[str, Any]](url.get_secret_value()) as client, open_stores(fresh_settings, policies) as stores:
        client.drop_database(MAIN_DATABASE)
        database = PlatformDatabase(client, other)
        expected = database.fill(staying)
        install_targets(stores)
        platform = PlatformServer(url, [other])
        yield Adoption(stores, platform, database, expected, fresh_settings, other, client)
        platform.close()
        for name in (MAIN_DATABASE, other):
            client.drop_database(name)


def assert_migrated(adoption: Adoption) -> None:
    """Assert that the datasets contain exactly the expected values."""
    stores = adoption.stores
    expected = adoption.expected
    bars = query(stores, "SELECT symbol, timeframe, ts, source, close, volume, amount FROM index_bars").to_pylist()
    found = {
        (bar["symbol"], bar["timeframe"], f"{bar['ts']:%Y-%m-%d}", bar["source"]): tuple(
            str(bar[name]) for name in ("close", "volume", "amount")
        )
        for bar in bars
    }
    assert found == expected.bars
    counts = {name: query(stores, f"SELECT count(*) FROM {name}").column(0)[0].as_py() for name in expected.counts}
    assert counts == expected.counts
    times = query(
        stores,
        "SELECT title, publish_time FROM news UNION ALL SELECT title, created_at FROM research_reports",
    ).to_pylist()
    assert {row["title"]: row["publish_time"].astimezone(UTC) for row in times} == expected.times
    events = query(stores, "SELECT DISTINCT ts FROM audit_log").column(0).to_pylist()
    assert [f"{at:%H:%M}" for at in events] == ["06:00"], "three logs store the same time in different formats"
    posted = query(stores, "SELECT publish_time FROM social_posts ORDER BY 1").column(0).to_pylist()
    assert [f"{at:%H:%M}" for at in posted] == ["02:15", "06:00"]
    figures = query(stores, "SELECT source, revenue, net_income FROM financial_statements").to_pylist()
    assert {tuple(row.values()) for row in figures} == {
        ("tushare", 1.5e9, None), ("baostock", None, 64_627_000_000.5), ("akshare", None, None)
    }  # fmt: skip
    assert_users_migrated(adoption)


def assert_users_migrated(adoption: Adoption) -> None:
    """Assert that the user state is as expected and that no secret was migrated."""
    with adoption.stores.hot.transaction("read", "user state") as connection:
        settings = dict(fetch(connection, "SELECT user_id, settings FROM hot.user_configurations"))
        held = fetch(connection, "SELECT user_id, symbol, quantity, avg_price, currency FROM hot.positions")
        activity = fetch(connection, "SELECT details FROM hot.user_activity")
    assert {user: one["watchlist"] for user, one in settings.items()} == adoption.expected.watched
    open_ones = {(user, symbol): tuple(map(str, values)) for user, symbol, *values in held if values[0]}
    assert open_ones == adoption.expected.held
    aside = list(adoption.client.get_default_database()[ASIDE].find())
    assert PASSWORD not in f"{settings}{activity}{aside}"
