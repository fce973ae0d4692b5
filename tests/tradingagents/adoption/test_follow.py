"""Following a running platform detects inserts, updates and deletions in the source."""

from __future__ import annotations

import json
import os
import signal
import threading
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.support.commands import environment
from tests.support.setups.adoption import Adoption, assert_migrated, quiet
from tests.support.setups.platform_database import AGGREGATED, EARLY, HOURS, LATE, identity
from tests.support.wait import wait_until
from tiering.access import NEWS, open_sync_access
from tiering.cli.commands import run
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.monitor.data import collect_data
from tiering.monitor.plan.alerts import evaluate_rules, firing_keys
from tiering.query.api import query
from tiering.stores.opening import open_stores
from tiering.tradingagents.adoption import api as ops
from tiering.tradingagents.adoption.api import ROUNDS_PER_COMPARISON, follow_once
from tiering.tradingagents.adoption.plan.routes import DATASETS
from tiering.tradingagents.adoption.stores import ledger
from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE
from tiering.tradingagents.originals.stores.ledger import followed_until

pytestmark = pytest.mark.slow

NOW = LATE + timedelta(days=20)
"""The time of new writes, well after all existing data."""

TRADED = {"user_configurations": 1, "positions": 2, "user_activity": 2}
"""The rows written for one purchase and one sale."""


def written(adoption: Adoption) -> dict[str, int]:
    """Run a round and return the rows written per dataset."""
    done = follow_once(adoption.stores, adoption.platform, quiet)
    return {one.dataset: one.written for one in done.datasets if one.written}


def assert_in_sync(adoption: Adoption) -> None:
    """Assert that a full comparison finds no differences."""
    compared, _ = ops.verify(adoption.stores, adoption.platform, quiet)
    assert not [one for one in compared if one.missing or one.different]


def write_more(adoption: Adoption) -> None:
    """Simulate platform activity: a new bar, an updated bar, a duplicated article, a task update and two trades."""
    database = adoption.database
    home = adoption.client[MAIN_DATABASE]
    other = adoption.client[adoption.other]
    database.add_bar("600519", "2025-12-21", "baostock", NOW)
    adoption.expected.bars["600519", "1d", "2025-12-21", "baostock"] = ("10.50000000", "2000", "21000.00")
    home["stock_daily_quotes"].update_one(
        {"symbol": "300750", "trade_date": "2025-06-03", "data_source": "baostock"},
        {"$set": {"close": 10.25, "updated_at": NOW}},
    )
    before = adoption.expected.bars["300750", "1d", "2025-06-03", "baostock"]
    adoption.expected.bars["300750", "1d", "2025-06-03", "baostock"] = ("10.25000000", *before[1:])
    article = {"title": "新的", "url": "https://news.example/2", "symbol": "600519", "updated_at": NOW}
    home["stock_news"].insert_many([
        article | {"_id": identity(NOW, 1), "publish_time": NOW + HOURS, "data_source": "akshare"},
        article | {"_id": identity(NOW, 2), "publish_time": NOW} | AGGREGATED,
    ])  # fmt: skip
    adoption.expected.times["新的"] = NOW
    other["analysis_tasks"].update_one({"task_id": "t1"}, {"$set": {"status": "failed", "updated_at": NOW}})
    adoption.expected.counts["index_bars"] += 1
    adoption.expected.counts["news"] += 1
    database.trade("300750", NOW)
    database.trade("00700", NOW + timedelta(minutes=1), is_sale=True)


def test_each_round_copies_the_new_writes(adoption: Adoption) -> None:
    assert written(adoption) == adoption.expected.counts | adoption.expected.states
    assert_migrated(adoption)
    assert written(adoption) == {}

    write_more(adoption)
    adoption.client[MAIN_DATABASE]["stock_daily_quotes"].delete_many({"created_at": EARLY, "trade_date": "2025-06-05"})
    done = follow_once(adoption.stores, adoption.platform, quiet)
    assert {one.dataset: one.written for one in done.datasets if one.written} == TRADED | {
        "index_bars": 2,
        "news": 1,
        "analysis_sessions": 1,
    }
    assert done.deleted == {"stock_daily_quotes": 6}
    assert done.behind == 0
    assert_migrated(adoption)
    assert query(adoption.stores, "SELECT DISTINCT status FROM analysis_sessions").column(0).to_pylist() == ["failed"]
    assert follow_once(adoption.stores, adoption.platform, quiet).deleted == {}
    assert_in_sync(adoption)


def test_deleted_documents_are_marked_until_they_return(adoption: Adoption) -> None:
    stores = adoption.stores
    other = adoption.client[adoption.other]

    def marked() -> list[int]:
        orders = "user_activity WHERE details::VARCHAR LIKE '%source_deleted_at%'"
        reports = adoption.client.get_default_database().research_reports
        return [
            query(stores, f"SELECT count(*) FROM {orders}").column(0)[0].as_py(),
            reports.count_documents({"source_deleted_at": {"$type": "date"}}),
        ]

    written(adoption)
    other.paper_orders.delete_many({})
    report = other.analysis_reports.find_one_and_delete({"analysis_id": "r2"})
    assert follow_once(stores, adoption.platform, quiet).deleted == {"paper_orders": 1, "analysis_reports": 1}
    assert (marked(), written(adoption)) == ([1, 1], {})
    assert_in_sync(adoption)
    other.analysis_reports.insert_one(report)
    assert (written(adoption), marked()) == ({"research_reports": 1}, [1, 0])


def test_a_policy_without_originals_is_followed_as_before(adoption: Adoption, caplog: pytest.LogCaptureFixture) -> None:
    stores = adoption.stores
    policies = adoption.stores.policies
    older = replace(policies, datasets=tuple(one for one in policies.datasets if one.name != "originals"))
    adoption.stores = replace(stores, policies=older)
    assert written(adoption) == adoption.expected.counts | adoption.expected.states
    assert "Copy the dataset `originals`" in caplog.text
    adoption.client[MAIN_DATABASE]["stock_daily_quotes"].delete_many({"created_at": EARLY, "trade_date": "2025-06-05"})
    assert follow_once(adoption.stores, adoption.platform, quiet).deleted == {"stock_daily_quotes": 6}
    kept = follow_once(stores, adoption.platform, quiet).originals
    assert kept.new == sum(one.documents for one in adoption.platform.collections())


def test_alerts_fire_for_lag_and_for_stale_bars(adoption: Adoption) -> None:
    def alerts(at: datetime) -> set[str]:
        return {name for name, _ in firing_keys(evaluate_rules({}, collect_data(adoption.stores, at).values, 0))}

    tuesday = datetime(2025, 7, 15, 1, tzinfo=UTC)  # before the open; the newest bar is Friday's
    written(adoption)
    assert (alerts(tuesday), alerts(tuesday + HOURS)) == (set(), {"BarsStale"})
    began = followed_until(adoption.stores)
    assert ["FollowLags" in alerts(began + timedelta(minutes=later)) for later in (59, 61)] == [False, True]
    ops.switch(adoption.stores, adoption.platform, NOW, quiet)
    assert alerts(began + HOURS) == set()


def test_a_change_reaches_units_that_have_left_the_hot_tier(adoption: Adoption) -> None:
    stores = adoption.stores
    follow_once(stores, adoption.platform, quiet)

    def move(name: str) -> None:
        dataset = lifecycle.require_dataset(stores, name)
        install.prepare_units(stores, dataset, LATE.replace(year=2027))
        plan = lifecycle.plan_dataset(stores, dataset, LATE.replace(year=2027))
        for move_id in lifecycle.begin_moves(stores, plan):
            lifecycle.run_move(stores, move_id, LATE.replace(year=2027), "test")

    for name in ("index_bars", "analysis_sessions"):
        move(name)
    write_more(adoption)
    assert written(adoption) == TRADED | {"index_bars": 2, "news": 1, "analysis_sessions": 1}
    for name in ("index_bars", "analysis_sessions"):
        move(name)
    assert_migrated(adoption)
    assert written(adoption) == {}


def test_full_comparison_finds_a_change_without_a_timestamp(adoption: Adoption) -> None:
    stores = adoption.stores
    address = adoption.platform.address
    follow_once(stores, adoption.platform, quiet)
    write_more(adoption)  # advances the watermarks past the document inserted below
    follow_once(stores, adoption.platform, quiet)
    adoption.client[MAIN_DATABASE]["stock_financial_data"].insert_one(
        {"_id": "text", "code": "600519", "report_period": "20250630", "data_source": "akshare"}
    )
    assert written(adoption) == {}
    turn = len(DATASETS) + DATASETS.index("financial_statements")
    state = replace(ledger.read_progress(stores, address), rounds=turn * ROUNDS_PER_COMPARISON)
    ledger.put_progress(stores, address, state)
    assert written(adoption) == {"financial_statements": 1}


def test_follow_command_reports_its_lag_and_stops_on_sigint(
    adoption: Adoption, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / ".env"
    file.write_text(
        f"MONGODB_CONNECTION_STRING={adoption.settings.hot_mongo_url.get_secret_value()}\n"
        f"MONGODB_DATABASE={adoption.other}\n"
    )
    for name, value in environment(adoption.settings).items():
        monkeypatch.setenv(name, value)
    assert run(["adopt", "follow", str(file), "--once"]) == 0
    output = capsys.readouterr().out
    assert "round 1: index_bars 483" in output, output
    assert "0 documents behind" in output
    assert run(["adopt", "follow", str(file), "--once", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["number"] == 2

    def interrupt() -> None:
        wait_until(
            lambda: ledger.read_progress(adoption.stores, adoption.platform.address).rounds == 3, "a third round"
        )
        os.kill(os.getpid(), signal.SIGINT)

    person = threading.Thread(target=interrupt)
    person.start()
    assert run(["adopt", "follow", str(file), "--every", "86400"]) == 0, "Ctrl-C is a normal exit"
    person.join()
    assert "round 3: nothing new" in capsys.readouterr().out


def test_a_round_invalidates_what_clients_have_cached(adoption: Adoption, redis_url: SecretStr) -> None:
    settings = adoption.settings.model_copy(update={"redis_url": redis_url})
    policies = adoption.stores.policies
    with open_stores(settings, policies) as stores, open_sync_access(settings, policies=policies) as access:
        follow_once(stores, adoption.platform, quiet)
        (bar,) = query(
            stores,
            """SELECT symbol, market, timeframe, ts, source FROM index_bars
               WHERE symbol = '300750' AND ts = '2025-06-03' AND source = 'baostock' AND timeframe = '1d'""",
        ).to_pylist()
        (user,) = {user for user, symbol in adoption.expected.held if symbol == "00700"}
        article = NEWS.key("600519", (NOW + HOURS).date().isoformat())

        def read() -> tuple[object, ...]:
            position = access.read_row("positions", user_id=user, symbol="00700", budget=30)
            close = access.read_row("index_bars", budget=30, **bar)["close"]
            return close, position["quantity"], access.get(article, budget=30)

        wait_until(lambda: read() and access.look(article, budget=30).source != "database", "the cache to fill")
        before = read()
        write_more(adoption)
        follow_once(stores, adoption.platform, quiet)
        after = read()
    assert after[:2] == (Decimal("10.25"), 0)
    assert before[:2] != after[:2]
    assert before[2] != after[2]
