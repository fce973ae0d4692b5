"""Exports with invented values, which released versions stored wrongly, through `tiering load` and `tiering adopt`."""

from __future__ import annotations

import json
from contextlib import closing
from datetime import UTC, datetime

import pytest
from bson import ObjectId

from tests.support.setups.access_client import EASY
from tests.support.setups.platform_database import HOURS
from tests.support.setups.table_dataset import POLICIES
from tests.tradingagents.adoption.sample_database import SAMPLES, source
from tiering.access import open_sync_access
from tiering.cli.commands import run
from tiering.cli.lifecycle.transitions import shown_name
from tiering.context import open_current_stores
from tiering.query.api import query
from tiering.stores.postgres.connection import execute
from tiering.tradingagents.adoption.checks import check_adoption
from tiering.tradingagents.adoption.stores.mongo import platform_of

__all__ = ["source"]

BEGIN = datetime(2024, 1, 1, tzinfo=UTC)
END = datetime(2027, 1, 1, tzinfo=UTC)


def rows(select):
    with open_current_stores() as stores:
        return sorted(tuple(row.values()) for row in query(stores, select).to_pylist())


def assert_right_values():
    assert rows("SELECT symbol, source, volume, amount, count(*) FROM index_bars GROUP BY 1, 2, 3, 4") == [
        ("000904", "baostock", 1_000_000, 20_000_000, 3),
        ("600901", "tushare", 3_528_388, 70_567_760, 1),
        ("600905", "baostock", 1_000_000, 20_000_000, 1),
        ("600906", "tushare", 1_000_000, 20_000_000, 1),
        ("600906", "tushare-unadjusted", 1_000_000, 20_000_000, 3),
    ]
    six = datetime(2026, 12, 1, 6, tzinfo=UTC)
    assert rows("SELECT symbol, publish_time FROM news") == [("00700", six), ("600901", six), ("600901", six)]
    assert rows("SELECT publish_time FROM social_posts") == [(six.replace(hour=8, minute=55),)]
    assert rows("SELECT symbol FROM analysis_sessions") == [("00700",)]


def test_load_stores_the_right_values(source):
    assert run(["load", *map(str, SAMPLES)]) == 0
    assert_right_values()


@pytest.mark.slow
def test_adopt_stores_the_right_values_and_cold_reports_keep_their_text(source, fresh_settings, redis_url, tmp_path):
    assert run(["adopt", "follow", source[1], "--once"]) == 0
    assert_right_values()
    for step in ("hot-to-warm", "warm-to-cold"):
        assert run(["run", shown_name(step), "--dataset", "research_reports", "--at", "2026-12-02T00:00Z"]) == 0
    home = source[0].client.get_default_database()
    assert home.research_reports.count_documents({}) + home.warm_research_reports.count_documents({}) == 1
    assert run(["adopt", "verify", source[1]]) == 0
    more = {"redis_url": redis_url, "journal_dir": tmp_path / "journal", "policies": POLICIES}
    with open_sync_access(fresh_settings.model_copy(update=more), budgets=EASY) as access:
        reports = access.read("research_reports", BEGIN, END, budget=600)
        assert [(type(one["_id"]), one["reports"]) for one in reports] == [
            (ObjectId, {"market_report": "text of the report"})
        ] * 2
        assert access.read("research_reports", BEGIN, END, where={"task_id": "t-106"}, budget=600) == reports[:1]
        assert access.read("analysis_sessions", BEGIN, END)[0]["result"] == {"detailed_analysis": {"a": "only here"}}
        assert len(access.read("news", BEGIN, END, form="pandas")) == 3


@pytest.mark.slow
def test_verify_checks_values_without_the_conversion(source, capsys):
    home, file = source
    home.stock_daily_quotes.insert_one(
        home.stock_daily_quotes.find_one({"symbol": "600901"}, {"_id": 0}) | {"data_source": "baostock"}
    )
    at = datetime(2024, 5, 6, 7, 8, 9, tzinfo=UTC)
    home.stock_news.insert_many({"title": "twice", "publish_time": one} for one in (at, at + HOURS))
    assert run(["adopt", "copy", file]) == 0
    capsys.readouterr()
    assert run(["adopt", "verify", file, "--json"]) == 3
    report = json.loads(capsys.readouterr().out)
    assert not any(one["missing"] or one["different"] for one in report["datasets"])
    assert [one["examples"] for one in report["findings"]] == [["twice"]]

    # Store what wrong rules would have made of the documents.
    hot = home.client.get_default_database()
    shift = 8 * 3_600_000
    hot.news.update_many({}, [{"$set": {"publish_time": {"$add": ["$publish_time", shift]}}}])
    hot.news.update_one({"symbol": "00700"}, {"$set": {"symbol": "000700"}})
    hot.research_reports.update_many({}, [{"$set": {"created_at": {"$subtract": ["$created_at", shift]}}}])
    scaled = "UPDATE hot.index_bars SET volume = volume * 100, amount = amount * 1000 WHERE source = 'tushare'"
    with open_current_stores() as stores, closing(platform_of(file)) as platform:
        with stores.hot.transaction("spoil", "bars") as connection:
            execute(connection, scaled)
        findings = check_adoption(stores, platform, lambda *_: None)
    assert [(one.dataset, one.count, one.examples[0]) for one in findings] == [
        ("index_bars", 2, "600901 (tushare, 2026-11-30): 10"),
        ("index_bars", 1, "600901 (2026-11-30)"),
        ("news", 1, "twice"),
        ("news", 3, "6b0e8c900000000000000065"),
        ("news", 1, "6b0e8c900000000000000067: 00700 became 000700"),
        ("research_reports", 2, "672b3010000000000000006a"),
    ]
