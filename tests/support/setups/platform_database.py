"""A small TradingAgents-CN database with realistic defects, and the expected result of migrating it."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from bson import ObjectId
from pymongo import MongoClient

from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE

EARLY = datetime(2025, 9, 1, tzinfo=UTC)
LATE = datetime(2025, 12, 1, tzinfo=UTC)
PASSWORD = "5e884898da28047151d0e56f8dc6292773603d0d6aabbdd62a11ef721d1542d8"
HOURS = timedelta(hours=8)
"""The offset of Shanghai time from UTC."""

AGGREGATED = {"data_source": "multi_source", "content": "正文", "summary": "正文"}
"""An article of the news aggregator, whose times are in UTC."""

DAYS = [datetime(2025, 6, 2, tzinfo=UTC) + timedelta(days=number) for number in range(40)]
CODES = ("600519", "000001", "300750")
STAYING = """market_quotes market_quotes_hk market_quotes_us stock_basic_info stock_basic_info_hk stock_basic_info_us
    stock_data news_data fundamentals_data financial_data_cache internal_messages analysis_batches analysis_results
    user_sessions notifications scheduler_history sync_status quotes_ingestion_status database_backups system_configs
    llm_providers model_catalog market_categories datasource_groupings platform_configs scheduler_metadata
    paper_market_rules system_config favorites tags model_config screening_results analysis_progress system_logs
    user_activities login_attempts"""
"""The platform's collections that are not migrated."""
FEW_STAYING = "market_quotes llm_providers tags"


@dataclass
class Expected:
    """The expected result of the migration.

    Attributes:
        bars: (symbol, timeframe, day, source) → (close, volume, amount), as text.
        counts: the rows of each dataset.
        aside: the number of unusable documents.
        times: of news and reports, by title.
        watched: watch list of each user.
        held: (user, symbol) → (quantity, price, currency) of each open position.
        states: rows of each state table.
    """

    bars: dict[tuple[str, str, str, str], tuple[str, str, str]] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)
    aside: int = 0
    times: dict[str, datetime] = field(default_factory=dict)
    watched: dict[str, list[str]] = field(default_factory=dict)
    held: dict[tuple[str, str], tuple[str, str, str]] = field(default_factory=dict)
    states: dict[str, int] = field(default_factory=dict)


def identity(at: datetime, number: int) -> ObjectId:
    """Create the `_id` of a document that was written at this time."""
    return ObjectId(int(at.timestamp()).to_bytes(4, "big") + number.to_bytes(8, "big"))


class PlatformDatabase:
    """Fills the platform's collections and records the expected result in `expected`."""

    def __init__(self, client: MongoClient[dict[str, Any]], other: str) -> None:
        self.expected = Expected()
        self._number = 0
        self._home = client[MAIN_DATABASE]
        self._other = client[other]

    def fill(self, staying: str = STAYING) -> Expected:
        """Fill the migrated collections and those named in `staying`. Each one adds to the cost of every pass."""
        self._bars()
        self._texts()
        self._work()
        self._older_writers()
        self._what_stays(staying)
        self._home["cache"].insert_one({"_id": "0a1b", "data": "80049500"})
        self._users()
        return self.expected

    def _add(self, place: Any, collection: str, at: datetime, **values: Any) -> ObjectId:
        self._number += 1
        name = identity(at, self._number)
        place[collection].insert_one({"_id": name} | values)
        return name

    def add_bar(self, code: str, day: str, source: str, written: datetime, **changes: Any) -> None:
        """Insert a bar in its vendor's units. The price is 10.5 yuan, and the volume depends on the stock code."""
        shares = 100 * (int(code[-2:]) + 1)
        units = {("akshare", False): (100, 1), ("tushare", True): (100, 1000)}.get((source, written < LATE), (1, 1))
        if source == "akshare":
            units = (100, 1)
        values = {
            "symbol": code, "full_symbol": f"{code}.SZ", "market": "CN", "trade_date": day, "period": "daily",
            "data_source": source, "open": 10.0, "high": 11.0, "low": 9.5, "close": 10.5,
            "volume": float(shares / units[0]), "amount": shares * 10.5 / units[1],
            "created_at": written, "updated_at": written, "version": 1,
        }  # fmt: skip
        self._add(self._home, "stock_daily_quotes", written, **values | changes)

    def _bars(self) -> None:
        for day in DAYS:
            text = day.strftime("%Y-%m-%d")
            for code in CODES:
                shares = 100 * (int(code[-2:]) + 1)
                for source, written in (("baostock", LATE), ("akshare", EARLY), ("tushare", EARLY), ("tushare", LATE)):
                    self.add_bar(code, text, source, written)
                    name = "tushare-unadjusted" if (source, written) == ("tushare", EARLY) else source
                    self.expected.bars[code, "1d", text, name] = "10.50000000", str(shares), f"{shares * 10.5:.2f}"
        self.add_bar("1", "20250602", "baostock", LATE + timedelta(days=1), close=10.75)  # a newer duplicate
        self.expected.bars["000001", "1d", "2025-06-02", "baostock"] = ("10.75000000", "200", "2100.00")
        for changes in ({"trade_date": "17"}, {"close": -0.3}, {"data_source": "example"}, {"close": float("nan")}):
            self.add_bar("600519", "2025-06-02", "akshare", LATE, **changes)
            self.expected.aside += 1
        self.expected.counts["index_bars"] = len(self.expected.bars)
        self._add(
            self._home, "stock_financial_data", LATE, code="600519", report_period="20250930", report_type="quarterly",
            data_source="tushare", ann_date="20251028", revenue=1.5e9, net_income=float("nan"), raw_data=[float("nan")],
        )  # fmt: skip
        self.expected.counts["financial_statements"] = 1

    def _texts(self) -> None:
        at = datetime(2025, 12, 3, 2, 15, tzinfo=UTC)
        article = {
            "symbol": "600519",
            "url": "https://news.example/1",
            "title": "贵州茅台：回购",
            "sentiment_score": 0.5,
        }
        # The same article from two feeds: in Shanghai time and in UTC.
        self._add(self._home, "stock_news", at, **article, publish_time=at + HOURS, data_source="akshare")
        self._add(self._home, "stock_news", at, **article, **AGGREGATED, publish_time=at)
        other = article | {"title": "只有一次", "url": ""}
        self._add(self._home, "stock_news", at, **other, publish_time=at + HOURS, data_source="multi_source")
        self._add(self._home, "stock_news", at, **article | {"title": ""}, publish_time=at, data_source="tushare")
        self.expected.times |= {article["title"]: at, other["title"]: at}
        self.expected.counts["news"], self.expected.aside = 2, self.expected.aside + 1
        post = {"message_id": "m1", "platform": "weibo", "symbol": "1", "author": {"user_id": "u1"}}
        self._add(self._home, "social_media_messages", at, **post, publish_time=at + HOURS, crawler_version="1")
        self.expected.counts["social_posts"] = 1

    def _work(self) -> None:
        at = datetime(2025, 12, 4, 6, tzinfo=UTC)
        report = {"stock_symbol": "600519", "stock_name": "贵州茅台", "research_depth": 3, "reports": {"a": "# text"}}
        self._add(self._other, "analysis_reports", at, **report, analysis_id="r1", source="api", created_at=at)
        web = report | {"stock_name": "web"}
        self._add(self._other, "analysis_reports", at, **web, analysis_id="r2", source="mongodb", created_at=at + HOURS)
        self.expected.times |= {"贵州茅台 (600519)": at, "web (600519)": at}
        task = {"task_id": "t1", "stock_code": "600519", "status": "completed", "progress": 100, "result": report}
        self._add(self._other, "analysis_tasks", at, **task, user_id="u1", created_at=at, completed_at=at)
        log = {"username": "admin", "action_type": "login", "action": "登录", "success": True, "ip_address": "10.0.0.7"}
        self._add(self._other, "operation_logs", at, **log, timestamp=at + HOURS)
        self._add(
            self._other, "token_usage", at, provider="qwen", model_name="max", timestamp="2025-12-04T14:00:00+08:00"
        )
        self._add(self._other, "scheduler_executions", at, job_id="news", status="success", timestamp=at + HOURS)
        failed = log | {"success": False, "ip_address": "unknown", "error_message": "zero \0 byte"}
        self._add(self._other, "operation_logs", at, **failed, timestamp=at + HOURS)
        self.expected.counts |= {"research_reports": 2, "analysis_sessions": 1, "audit_log": 4}

    def _older_writers(self) -> None:
        """Add documents from other vendors, earlier versions, repairs and imports."""
        at = datetime(2025, 12, 4, 6, tzinfo=UTC)
        bars = self.expected.bars
        self.add_bar("920001", "2025-06-06", "baostock", LATE, period="weekly", volume=200)  # Beijing, labelled .SZ
        self.add_bar("600519", "2025-06-30", "baostock", LATE, period="monthly")
        self.add_bar("000002", "2025-06-09", "baostock", LATE, volume=None, amount=None, tradestatus=0.0)
        bars["920001", "1w", "2025-06-06", "baostock"] = ("10.50000000", "200", "2100.00")
        bars["600519", "1mo", "2025-06-30", "baostock"] = ("10.50000000", "2000", "21000.00")
        bars["000002", "1d", "2025-06-09", "baostock"] = ("10.50000000", "None", "None")
        profit = {"code": "sh.600519", "netProfit": "64627000000.5", "roeAvg": ""}
        for vendor in ({"data_source": "baostock", "profit_data": profit}, {"data_source": "akshare", "revenue": None}):
            self._add(self._home, "stock_financial_data", at, symbol="600519", report_period="20250930", **vendor)
        self._add(self._home, "social_media_messages", at, message_id="m2", platform="douyin", publish_time=at)

        queued = {"task_id": "t0", "symbol": "1", "status": "failed", "result": None, "created_at": at}
        self._other["analysis_tasks"].insert_one({"_id": str(identity(at, 0))} | queued)
        free = {"analysis_id": "r1", "stock_symbol": "AAPL", "market_type": "美股", "research_depth": "深度"}
        self._add(self._other, "analysis_reports", at, **free, saved_at=at + HOURS)
        self.expected.times["AAPL (AAPL)"] = at
        self._add(self._other, "operation_logs", at, user_id="unknown", timestamp=at)
        self._add(self._other, "operation_logs", at, timestamp=at + HOURS, timezone_fixed=True, original_utc_time=at)
        for time in ("2025-12-04T14:00:00", at + HOURS):
            self._add(self._other, "token_usage", at, provider="qwen", model_name="plus", timestamp=time)
        more = {"index_bars": 3, "financial_statements": 2, "social_posts": 1, "analysis_sessions": 1}
        for name, count in (more | {"research_reports": 1, "audit_log": 4}).items():
            self.expected.counts[name] += count

    def _what_stays(self, staying: str) -> None:
        for name in staying.split():
            self._add(self._other, name, LATE, api_key=PASSWORD)
        self._other.create_collection("stock_screening_view", viewOn="stock_basic_info", pipeline=[])

    def _users(self) -> None:
        """Add two users: one in the format of old versions, and one in the current format."""
        at = datetime(2025, 9, 5, 1, tzinfo=UTC)
        today = datetime(2025, 12, 5, 1, 30, 0, 250_000, tzinfo=UTC)
        old = {"username": "admin", "email": "admin@example.org", "hashed_password": PASSWORD, "is_admin": True}
        listed = [{"stock_code": "1", "stock_name": "平安银行", "market": "A股", "added_at": at}]
        admin = str(self._add(self._other, "users", at, **old, created_at=at, favorite_stocks=listed))
        keys = {"default_depth": "3", "api_key": PASSWORD, "notify": [{"webhook_secret": PASSWORD}]}
        other = {"username": "li", "email": "li@example.org", "hashed_password": PASSWORD, "preferences": keys}
        li = str(self._add(self._other, "users", today, **other, favorite_stocks=listed, updated_at=today))
        favourites = [
            {"stock_code": "600519", "market": "A股", "tags": ["白酒"], "alert_price_high": 1800.0, "added_at": today},
            {"stock_code": "700", "market": "港股", "notes": "zero \0 byte"},
            {"stock_code": "aapl", "market": "美股"},
            {"stock_code": "??", "market": "A股"},
        ]
        self._add(self._other, "user_favorites", today, user_id="li", favorites=favourites, updated_at=today)
        for name in ("白酒", "长期"):
            self._add(self._other, "user_tags", today, user_id=li, name=name, color="#409EFF", created_at=today)
        self._other["users"].insert_one(
            {"_id": "root", "username": "root", "hashed_password": PASSWORD}
        )  # no timestamp
        self.expected.aside += 1
        self.expected.watched = {admin: ["000001"], li: ["600519", "00700", "AAPL"]}
        self.trader = li

        # Before 12 November 2025 cash had no currency, and positions no market; times are text without a zone.
        early, late = (f"{one.replace(tzinfo=None).isoformat()}" for one in (at, today))
        self._add(self._other, "paper_accounts", at, user_id="admin", cash=90_000.5, realized_pnl=0.0, updated_at=early)
        sums = {"CNY": 1_000_000.0, "HKD": 920_000.0, "USD": 100_000.0}
        self._add(self._other, "paper_accounts", today, user_id=li, cash=sums, realized_pnl=sums, updated_at=late)
        old_one = {"user_id": "admin", "code": "600519", "quantity": 100, "avg_cost": 99.995, "updated_at": early}
        self._add(self._other, "paper_positions", at, **old_one)
        new = {"user_id": li, "code": "00700", "market": "HK", "currency": "HKD"}
        self._add(self._other, "paper_positions", today, **new, quantity=200, avg_cost=400.1234, updated_at=late)
        self.expected.held = {
            (admin, "600519"): ("100.0000", "99.99500000", "CNY"),
            (li, "00700"): ("200.0000", "400.12340000", "HKD"),
        }
        done = new | {"side": "buy", "quantity": 200, "price": 400.1234, "amount": 80_024.68}
        self._add(self._other, "paper_orders", today, **done, status="filled", created_at=late, filled_at=late)
        self._add(self._other, "paper_trades", today, **done, pnl=0.0, timestamp=late)
        self._add(self._other, "paper_trades", today, code="600519", side="buy", timestamp=late)  # no user id
        self.expected.aside += 1
        self.expected.counts["user_activity"] = 2
        self.expected.states = {"user_configurations": 2, "positions": 2}

    def trade(self, code: str, at: datetime, *, is_sale: bool = False) -> None:
        """Buy 100 shares for a user, or sell them all, in which case the platform deletes the position."""
        mine = {"user_id": self.trader}
        changed = {"updated_at": f"{at.replace(tzinfo=None).isoformat()}"}
        self._other["paper_accounts"].update_one(mine, {"$set": changed})
        if is_sale:
            self._other["paper_positions"].delete_one(mine | {"code": code})
            del self.expected.held[self.trader, code]
        else:
            bought = {"code": code, "market": "CN", "currency": "CNY", "quantity": 100, "avg_cost": 10.5}
            self._add(self._other, "paper_positions", at, **mine, **bought, **changed)
            self.expected.held[self.trader, code] = "100.0000", "10.50000000", "CNY"
        done = {"code": code, "side": "sell" if is_sale else "buy", "created_at": changed["updated_at"]}
        self._add(self._other, "paper_orders", at, **mine, **done)
        self.expected.counts["user_activity"] += 1
