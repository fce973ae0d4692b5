"""Ingestion: a large CSV file beside PostgreSQL's own COPY, and the migration of a platform's database.

Measured in CPU seconds of the process and the servers, so that other load on the machine has little effect.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np
from pymongo import MongoClient

from benchmarks.ground import BenchmarkContext, as_values
from benchmarks.rows import WITH_MONGO, Group, Row, alternate, at_most, higher
from benchmarks.world import YEAR, opened
from tests.support.setups.platform_database import HOURS, identity
from tiering.lifecycle import install
from tiering.lifecycle.planning.survey import require_dataset
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute
from tiering.tradingagents.adoption.api import install_targets
from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE

CSV_ROWS = 5_000_000
BARS = 1_250_000
REPORTS = 10_000
SMALLER = 50
"""The small size divides these by so much."""

RATIO_MIN = 0.7
CSV_MB_MAX = 400
SECONDS_MAX = 20 * 60 * 2
ADOPT_MB_MAX = 500
"""Twenty minutes on two cores."""

FIRST = datetime(2024, 1, 1, tzinfo=UTC)
DAYS = 250
YEAR_DAYS = 365
FIRST_BAR = FIRST - timedelta(days=DAYS // 2)
"""Of a platform: half of its bars are of the year before, and due."""

AT_ONCE = 5_000
REPORT_CHARACTERS = 40_000
A_DAY = {
    "stock_financial_data": 55, "stock_news": 100, "social_media_messages": 80, "analysis_tasks": 28,
    "operation_logs": 50, "token_usage": 100, "scheduler_executions": 50, "paper_orders": 5,
}  # fmt: skip


def measure_csv(ground: BenchmarkContext) -> Iterator[Row]:
    """Load one file by turns, into the same table, empty each time."""
    count = CSV_ROWS // ground.size(SMALLER, 1)
    file = ground.directory / "bars.csv"
    _write_csv(file, count, ground.seed)
    settings = ground.create("load_csv")
    _make_ready(settings)
    memory = []

    def run(job: str) -> float:
        with opened(settings, YEAR) as (stores, _), stores.hot.transaction("empty", "index_bars") as connection:
            execute(connection, "TRUNCATE hot.index_bars")
        ground.settle()
        found = ground.child(job, values=as_values(settings), file=str(file), servers=_servers(ground, "postgres"))
        assert found["rows"] == count, f"{found['rows']:,} of {count:,} rows"
        if job == "load_csv":
            memory.append(found["rss_mb"])
        return count / float(found["seconds"])

    pairs = alternate(lambda: run("load_csv"), lambda: run("copy_csv"), ground.repeats, warm_up=ground.is_full)
    note = f"{count:,} daily bars, {file.stat().st_size / 1e6:,.0f} MB; rows for each CPU second"
    yield higher("load.csv_rows_per_cpu_s", "rows/s", pairs, "PostgreSQL's COPY", RATIO_MIN, note)
    yield at_most("load.csv_rss_mb", "MB", max(memory), CSV_MB_MAX, "the most memory of the process", None, "")
    file.unlink()
    ground.drop("load_csv")


def measure_adopt(ground: BenchmarkContext) -> Iterator[Row]:
    """Copy a platform's year, compare all of it, and move what is due."""
    times = ground.size(SMALLER, 1)
    settings = ground.create("load_adopt")
    _make_ready(settings)
    arguments = {"values": as_values(settings), "servers": _servers(ground, "postgres", "mongo", "s3")}
    with MongoClient[dict[str, Any]](settings.hot_mongo_url.get_secret_value()) as client:
        _fill(client, BARS // times, REPORTS // times, ground.seed)
        others = _fill_the_rest(client, YEAR_DAYS // times)
        what = f"{BARS // times:,} bars, {REPORTS // times:,} reports and {others:,} other documents"
        ground.say(f"{what} are in the platform's database")
        adopted = ground.child("adopt", **arguments)
        client.drop_database(MAIN_DATABASE)
    ground.say(f"adopted: {adopted}")
    assert (adopted["rows"], adopted["wrong"]) == (BARS // times + REPORTS // times + others, 0)
    tiered = ground.child("tier", now=(FIRST + timedelta(days=YEAR_DAYS)).isoformat(), **arguments)
    copied = adopted["copy_seconds"]
    compared = adopted["verify_seconds"]
    moved = tiered["seconds"]
    note = f"{what}: {copied:,.0f} s to copy, {compared:,.0f} to compare, {moved:,.0f} for {tiered['moves']:,} moves"
    note += f", with servers; {(adopted['process_seconds'] + tiered['process_seconds']) / 60:.0f} minutes by the clock"
    yield at_most("load.adopt_cpu_s", "s", copied + compared + moved, SECONDS_MAX, note, None, "")
    memory = max(adopted["rss_mb"], tiered["rss_mb"])
    yield at_most("load.adopt_rss_mb", "MB", memory, ADOPT_MB_MAX, "the most memory of a process", None, "")
    ground.drop("load_adopt")


def _servers(ground: BenchmarkContext, *names: str) -> list[int]:
    processes = ground.stack.state.processes()
    return [processes[name].pid for name in names]


def _make_ready(settings: Settings) -> None:
    with opened(settings, YEAR) as (stores, _):
        install_targets(stores)
        install.create_units(stores, require_dataset(stores, "index_bars"), [(FIRST, FIRST.replace(year=2025))])


def _series(count: int, seed: int, first: datetime = FIRST) -> Iterator[tuple[str, list[str], Any, Any]]:
    """Yield a share, its days, prices in cents and volumes, until there are so many bars."""
    days = [f"{first + timedelta(days=number):%Y-%m-%d}" for number in range(DAYS)]
    for number in range(-(-count // DAYS)):
        dice = np.random.default_rng((seed, number))
        length = min(DAYS, count - number * DAYS)
        yield f"{number:06}", days[:length], dice.integers(1000, 9000, length), dice.integers(100, 9999, length) * 100


def _write_csv(file: Path, count: int, seed: int) -> None:
    with file.open("w") as out:
        out.write("symbol,market,timeframe,ts,open,high,low,close,volume,amount,source\n")
        for symbol, days, cents, volumes in _series(count, seed):
            out.writelines(
                f"{symbol},CN,1d,{day},{c / 100:.2f},{c / 100 + 0.5:.2f},{c / 100 - 0.5:.2f},{c / 100:.2f},"
                f"{volume},{c * volume / 100:.2f},tushare\n"
                for day, c, volume in zip(days, cents.tolist(), volumes.tolist(), strict=True)
            )


def _fill(client: MongoClient[dict[str, Any]], bars: int, reports: int, seed: int) -> None:
    home = client[MAIN_DATABASE]
    part = list[dict[str, Any]]()
    written = datetime(2025, 12, 1, tzinfo=UTC)
    for symbol, days, cents, volumes in _series(bars, seed, FIRST_BAR):
        part += [
            {
                "symbol": symbol, "full_symbol": f"{symbol}.SZ", "market": "CN", "trade_date": day, "period": "daily",
                "data_source": "tushare", "open": c / 100, "high": c / 100 + 0.5, "low": c / 100 - 0.5,
                "close": c / 100, "volume": float(volume), "amount": c * volume / 100, "created_at": written,
                "updated_at": written, "version": 1,
            }
            for day, c, volume in zip(days, cents.tolist(), volumes.tolist(), strict=True)
        ]  # fmt: skip
        if len(part) >= AT_ONCE:
            home["stock_daily_quotes"].insert_many(part, ordered=False)
            part = []
    if part:
        home["stock_daily_quotes"].insert_many(part, ordered=False)
    text = "分析报告 report " * (REPORT_CHARACTERS // 12)
    for first in range(0, reports, 100):
        home["analysis_reports"].insert_many(
            {
                "analysis_id": f"{number:06}", "stock_symbol": f"{number % 5000:06}", "stock_name": "name",
                "source": "api", "created_at": FIRST + timedelta(minutes=30 * number), "reports": {"market": text},
            }
            for number in range(first, min(first + 100, reports))
        )  # fmt: skip


def _fill_the_rest(client: MongoClient[dict[str, Any]], days: int) -> int:
    """Write what a platform with a few users does day by day; return how many documents."""
    number = 0
    for day in range(days):
        for collection, count in A_DAY.items():
            times = [FIRST + timedelta(days=day, hours=1, seconds=30 * order) for order in range(count)]
            client[MAIN_DATABASE][collection].insert_many(
                {"_id": identity(at, own)} | _document(collection, at, own) for own, at in enumerate(times, number)
            )
            number += count
    return number


def _document(collection: str, at: datetime, number: int) -> dict[str, Any]:
    code = f"{number % 5000:06}"
    local = at + HOURS
    text = f"消息 {number} " * 50
    published = {"symbol": code, "content": text, "publish_time": local, "sentiment_score": 0.5}
    by_collection: dict[str, dict[str, Any]] = {
        "stock_financial_data": {
            "code": code, "report_period": "20231231", "report_type": "quarterly", "data_source": "tushare",
            "ann_date": f"{at:%Y%m%d}", "revenue": 1.5e9,
        },
        "stock_news": published | {"title": f"消息 {number}", "data_source": "akshare"},
        "social_media_messages": published | {
            "message_id": str(number), "platform": "weibo", "author": {"user_id": "u1"}, "crawler_version": "1",
        },
        "analysis_tasks": {
            "task_id": str(number), "stock_code": code, "status": "completed", "user_id": "u1", "created_at": at,
        },
        "operation_logs": {"username": "admin", "action_type": "login", "success": True, "timestamp": local},
        "token_usage": {"provider": "qwen", "model_name": "max", "timestamp": at.isoformat()},
        "scheduler_executions": {"job_id": "news", "status": "success", "timestamp": local},
        "paper_orders": {"user_id": "u1", "code": code, "side": "buy", "created_at": at},
    }  # fmt: skip
    return by_collection[collection]


CSV = ("load.csv_rows_per_cpu_s", "load.csv_rss_mb")
ADOPT = ("load.adopt_cpu_s", "load.adopt_rss_mb")
GROUPS = (
    Group(CSV, measure_csv, full_only=CSV, services=WITH_MONGO),
    Group(ADOPT, measure_adopt, full_only=ADOPT, services=WITH_MONGO),
)
