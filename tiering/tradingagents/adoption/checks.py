"""Check that the data migrated from TradingAgents-CN is plausible, in order to detect wrong conversion rules.

The verification in sync.py converts documents with the same code as the migration, so it cannot notice a wrong rule.
The checks here do not use that code. They report the following signs of a problem:

- The operator has not decided whether a database belongs to TradingAgents-CN.
- For a stock's newest daily price bar, amount / (volume * close) is below 1/5. A ratio above 5 is reported too, if the
  bar was fetched within two weeks.
- Two vendors' volumes for the same stock and day differ more than fiftyfold.
- A timestamp seems to confuse Shanghai time (UTC+8) with UTC. Either a publication time is up to eight hours later than
  the time in the document's `_id`, or a creation time differs from the time in the `_id` by eight hours.
- The same title is stored twice for a stock, exactly eight hours apart.
- The conversion has changed a Hong Kong stock code.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import chain
from typing import Any

from tiering.query.api import query
from tiering.stores.opening import Stores
from tiering.tradingagents.adoption.plan.databases import DatabaseRole
from tiering.tradingagents.adoption.plan.routes import BARS, FUND_BARS
from tiering.tradingagents.adoption.stores.mongo import DocumentSource, PlatformServer

MEMORY = "256MB"
EXAMPLES = 3
RATIO_MAX = 5
VENDORS_RATIO_MAX = 50
"""The largest plausible ratio between the trading volumes that two vendors report for one stock and day.

Higher ratios here or in `RATIO_MAX` suggest a wrong unit of measurement, which changes the volume a hundredfold and the
average price at least tenfold.
"""

UNADJUSTED_FOR = timedelta(days=14)
CODES = ("symbol", "stock_code", "stock_symbol")
DOCUMENTS = (
    ("stock_news", "news", "publish_time"),
    ("social_media_messages", "social_posts", "publish_time"),
    ("analysis_tasks", "analysis_sessions", "created_at"),
    ("unified_analysis_tasks", "analysis_sessions", "created_at"),
    ("analysis_reports", "research_reports", "created_at"),
)

NEWEST_BARS = f"""
    SELECT symbol, source, max(ts) AS ts, arg_max(amount::DOUBLE / volume / close::DOUBLE, ts) AS ratio FROM index_bars
    WHERE timeframe = '1d' AND volume > 0 AND amount > 0 AND close > 0
    GROUP BY symbol, source HAVING ratio NOT BETWEEN 1 / {RATIO_MAX} AND {RATIO_MAX}"""

DISAGREEING_BARS = f"""
    SELECT symbol, max(ts) AS ts FROM (
        SELECT symbol, ts FROM index_bars WHERE timeframe = '1d' AND volume >= 100
        GROUP BY symbol, market, ts HAVING max(volume) / min(volume) > {VENDORS_RATIO_MAX}
    ) GROUP BY symbol"""

SAVED_AT = "CASE WHEN length(_id) = 24 THEN TRY_CAST('0x' || left(_id, 8) AS BIGINT) END"
"""A SQL expression that extracts the Unix creation time from an ObjectId in `_id`. No time zone affects it."""

DOUBLED_ARTICLES = """
    SELECT DISTINCT title FROM (
        SELECT title, epoch(publish_time) - lag(epoch(publish_time)) OVER same AS gap FROM news
        WHERE second(publish_time) <> 0 WINDOW same AS (PARTITION BY title, symbol ORDER BY publish_time)
    ) WHERE gap = 8 * 3600"""
"""SQL that finds articles stored twice, exactly eight hours apart.

Times on a whole minute are ignored, because bulletins repeat their title at fixed times.
"""


@dataclass(frozen=True, slots=True)
class FailedCheck:
    """A failed plausibility check of migrated data. `count` is the number of affected stocks or documents."""

    dataset: str
    problem: str
    count: int
    examples: list[str]


def check_adoption(stores: Stores, source: PlatformServer, progress: Callable[[int, str], None]) -> list[FailedCheck]:
    """Run the plausibility checks on the migrated data in all tiers, and return the failures.

    Call this after `verify`.
    """
    findings = []
    if undecided := source.roles.having(DatabaseRole.UNDECIDED):
        findings.append(FailedCheck("all", source.roles.question(), len(undecided), undecided[:EXAMPLES]))
    for dataset, problem, cases in _list_checks(stores, source):
        progress(0, f"checking {dataset}")
        if failures := sorted(cases):
            findings.append(FailedCheck(dataset, problem, len(failures), failures[:EXAMPLES]))
    return findings


def _list_checks(stores: Stores, source: DocumentSource) -> Iterator[tuple[str, str, Iterator[str]]]:
    collections = {stats.name for stats in source.collections()}
    if not collections.isdisjoint((BARS, FUND_BARS)):
        yield "index_bars", "amount / (volume × close) of the newest bar is far from 1", _wrong_averages(stores, source)
        yield "index_bars", "two vendors disagree on the unit of volume", _vendor_disagreements(stores, source)
    if "stock_news" in collections:
        yield (
            "news",
            "stored twice, eight hours apart",
            (str(row["title"]) for row in _query_rows(stores, DOUBLED_ARTICLES)),
        )
    checked_datasets = set()  # two collections of tasks share one
    for collection, dataset, time in DOCUMENTS:
        if collection in collections:
            if dataset not in checked_datasets:
                yield dataset, "its time contradicts the time in its _id", _wrong_times(stores, dataset, time)
            checked_datasets.add(dataset)
            yield dataset, "a Hong Kong code was changed", _wrong_codes(stores, source, collection, dataset)


def _wrong_averages(stores: Stores, source: DocumentSource) -> Iterator[str]:
    for row, write_times in _with_write_times(source, _query_rows(stores, NEWEST_BARS)):
        at = write_times.get(row["source"].partition("-")[0])
        # Adjustment raises the ratio of a bar that was fetched long after its day, but never lowers it.
        if at and (row["ratio"] < 1 or at - row["ts"] <= UNADJUSTED_FOR):
            yield f"{row['symbol']} ({row['source']}, {row['ts']:%Y-%m-%d}): {row['ratio']:.3g}"


def _vendor_disagreements(stores: Stores, source: DocumentSource) -> Iterator[str]:
    for row, _ in _with_write_times(source, _query_rows(stores, DISAGREEING_BARS)):
        yield f"{row['symbol']} ({row['ts']:%Y-%m-%d})"


def _with_write_times(
    source: DocumentSource, rows: list[dict[str, Any]]
) -> Iterator[tuple[dict[str, Any], dict[str, datetime]]]:
    """Pair each row with the times at which TradingAgents-CN last wrote each vendor's price bars for its symbol.

    Rows are omitted if there is no such time for their symbol.
    """
    write_times: dict[str, dict[str, datetime]] = {row["symbol"]: {} for row in rows}
    fields = dict.fromkeys(("symbol", "data_source", "updated_at"), 1)
    filters = {database: {"symbol": {"$in": list(write_times)}} for database in source.databases}
    for bar in chain(source.read(BARS, fields, filters), source.read(FUND_BARS, fields, filters)) if rows else ():
        symbol = str(bar.get("symbol"))
        vendor = str(bar.get("data_source"))
        at = bar.get("updated_at")
        if symbol in write_times and isinstance(at, datetime):
            write_times[symbol][vendor] = max(at, write_times[symbol].get(vendor, at))
    return ((row, write_times[row["symbol"]]) for row in rows if write_times[row["symbol"]])


def _wrong_times(stores: Stores, dataset: str, time: str) -> Iterator[str]:
    """Yield the IDs of documents whose time contradicts the save time in their ObjectId.

    These documents were published after they were saved, or created eight hours before or after they were saved.
    """
    ahead = f"(epoch({time}) - {SAVED_AT}) / 60"
    condition = f"{ahead} BETWEEN 15 AND 485" if time == "publish_time" else f"abs({ahead}) BETWEEN 479 AND 481"
    return (row["_id"] for row in _query_rows(stores, f"SELECT _id FROM {dataset} WHERE {condition}"))


def _wrong_codes(stores: Stores, source: DocumentSource, collection: str, dataset: str) -> Iterator[str]:
    codes = {}
    for document in source.read(collection, dict.fromkeys(CODES, 1)):
        code = next(filter(None, map(document.get, CODES)), None)
        if isinstance(code, str) and re.fullmatch(r"\d{5}|\d{1,5}\.HK", code):
            codes[str(document["_id"])] = code
    select = f"SELECT _id, symbol FROM {dataset} WHERE symbol IS NULL OR symbol LIKE '0_____' OR symbol LIKE '%.HK'"
    for row in _query_rows(stores, select) if codes else ():
        if row["_id"] in codes:
            yield f"{row['_id']}: {codes[row['_id']]} became {row['symbol']}"


def _query_rows(stores: Stores, select: str) -> list[dict[str, Any]]:
    return list(query(stores, select, memory_limit=MEMORY, warn=lambda _: None).to_pylist())
