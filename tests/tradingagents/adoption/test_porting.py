"""The functions and calls of docs/tradingagents/porting.md, run on an adopted database."""

from __future__ import annotations

import math
import re
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

import pytest

from tests.support.setups.access_client import EASY
from tests.support.setups.adoption import open_adoption, quiet
from tests.support.setups.platform_database import FEW_STAYING, HOURS, LATE
from tests.support.setups.table_dataset import POLICIES
from tiering.access import INFERENCE, SESSION, open_sync_access
from tiering.tradingagents.adoption import api
from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE

PAGE = (Path(__file__).parents[3] / "docs/tradingagents/porting.md").read_text()
AT = datetime(2025, 12, 3, 2, 15, tzinfo=UTC)
BEGIN = datetime(2025, 1, 1, tzinfo=UTC)
END = datetime(2026, 1, 1, tzinfo=UTC)

pytestmark = pytest.mark.slow


def add_cases(adoption):
    """Add a share that only AKShare has, statements whose newest is not the latest, scored posts and a new user."""
    home = adoption.client[MAIN_DATABASE]
    adoption.database.add_bar("000004", "2025-06-03", "akshare", LATE)
    statements = (("tushare", "20241231", "20250429"), ("tushare", "20250331", "20250429"), ("akshare", "20251231", ""))
    home.stock_financial_data.insert_many(
        {"symbol": "000004", "data_source": source, "report_period": period, "ann_date": day}
        for source, period, day in statements
    )
    post = {"platform": "xueqiu", "symbol": "000004"}
    home.social_media_messages.insert_many(
        post | {"message_id": f"s{n}", "publish_time": AT + timedelta(minutes=20 * n), "sentiment_score": score}
        for n, score in enumerate((1.0, None, 0.5, -0.5))
    )
    adoption.client[adoption.other].users.insert_one({"_id": "new", "username": "new", "created_at": AT})


@pytest.fixture(scope="module")
def ported(module_settings, redis_url, tmp_path_factory):
    """The page's functions, a client and the id of a user, after an adoption. The test that adds news comes last."""
    with open_adoption(module_settings, FEW_STAYING) as adoption:
        add_cases(adoption)
        api.copy(adoption.stores, adoption.platform, quiet)
        more = {
            "redis_url": redis_url,
            "journal_dir": tmp_path_factory.mktemp("ported") / "journal",
            "policies": POLICIES,
        }
        with open_sync_access(module_settings.model_copy(update=more), budgets=EASY) as access:
            names = {"open_sync_access": lambda: nullcontext(access)}
            for block in re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL):
                code = block.replace("from tiering.access import open_sync_access\n", "")
                exec(code, names)  # noqa: S102 - the page's own text
            yield SimpleNamespace(**names), access, adoption.database.trader


def test_the_calls_in_the_table_find_the_adopted_data(ported):
    _, access, user = ported

    async def load():
        return "an answer"

    row = {"event_id": uuid4(), "ts": datetime.now(UTC), "actor": "li", "action_type": "login", "action": "login"}
    names = {name: getattr(access, name) for name in ("read", "read_row", "write", "get", "put", "forget")}
    names |= {"begin": BEGIN, "end": END, "user": user, "row": row | {"success": True}, "value": {"a": 1}}
    names |= {"load": load, "INFERENCE": INFERENCE, "SESSION": SESSION}
    calls = re.findall(r"`([a-z_]+\(.*?\))`", PAGE.partition("## Other calls")[2])
    news, posts, reports, _, answer, _, session, _, position, orders = (
        eval(call, names)  # noqa: S307 - the page's own text
        for call in calls
    )
    assert [len(found) for found in (news, posts, reports, orders)] == [2, 1, 3, 1]
    assert (answer, session, position["quantity"]) == ("an answer", {"a": 1}, 200)
    assert access.flush()
    assert len(access.read("audit_log", row["ts"], row["ts"] + timedelta(seconds=1))) == 1


def test_the_functions_answer_as_the_platform_does(ported):
    page, access, user = ported
    bars = page.get_historical_data(access, "600519", "2025-06-03", "2025-06-04")
    assert (bars["trade_date"].tolist(), set(bars["source"])) == (["2025-06-03", "2025-06-04"], {"tushare"})
    assert page.get_historical_data(access, "000004")["source"].tolist() == ["akshare"]
    assert page.get_historical_data(access, "600519", period="monthly")["trade_date"].tolist() == ["2025-06-30"]
    assert math.isnan(page.get_historical_data(access, "000002")["volume"][0])
    assert page.get_historical_data(access, "999999") is None

    assert page.get_latest_date(access, "600519", "tushare") == "2025-07-11"
    new = {"trade_date": "2025-07-14", "open": 10.1, "high": 11.0, "low": 9.5, "close": 10.5, "amount": math.nan}
    page.save_historical_data(access, "600519", [new | {"volume": 3528387.9999999995}], "tushare")
    assert access.flush()
    assert page.get_latest_date(access, "600519", "tushare") == "2025-07-14"
    assert page.get_historical_data(access, "600519", "2025-07-14")["volume"].tolist() == [3528388]

    statement = page.get_financial_data(access, "000004")
    assert (statement["source"], str(statement["report_period"])) == ("tushare", "2025-03-31")

    adopted = {"symbol": "600519", "url": "https://news.example/1", "title": "贵州茅台：回购", "content": "again"}
    local = (AT + HOURS).replace(tzinfo=None)
    for at in (local, AT, AT + HOURS):
        page.save_news_data(access, [one | {"publish_time": at} for one in (adopted, adopted | {"title": "new"})])
    saved = access.read("news", BEGIN, END, where={"content": "again"})
    assert sorted((one["title"], one["publish_time"]) for one in saved) == [("new", AT), (adopted["title"], AT)]
    assert len(access.read("news", BEGIN, END)) == 3

    for _ in range(2):
        page.save_report(access, {"analysis_id": "r9", "stock_symbol": "000004", "created_at": AT, "summary": "Hold"})
    reports = access.read("research_reports", BEGIN, END, where={"symbol": "000004"})
    assert [one["summary"] for one in reports] == ["Hold"]

    hours = page.sentiment_of_posts(access, "000004", BEGIN, END)
    assert [(one["hour"].hour, one["score"], one["posts"]) for one in hours] == [(2, 0.75, 2), (3, -0.5, 1)]

    assert page.get_user_favorites(access, user)[0]["stock_code"] == "600519"
    assert page.get_user_favorites(access, "new") == page.get_user_favorites(access, "unknown") == []
