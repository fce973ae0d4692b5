"""Questions over many rows, of two databases if need be, answered by one call; the sums are in query/plan/trends.py."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.access.read.results import Form, of_table
from tiering.query.plan.trends import SentimentHour, correlated, price_by_hour, sentiment_by_hour

Read = Callable[..., Awaitable[Any]]
"""`Access.read`: each row once, whichever tiers they are in."""

_HOUR = pa.timestamp("us", "UTC")
_SENTIMENT = {"symbol": pa.string(), "hour": _HOUR, "score": pa.float64(), "posts": pa.int64()}
_PRICE = {"hour": _HOUR, "close": None, "change": pa.float64(), "score": pa.float64(), "posts": pa.int64()}
"""Types of the answers' columns; None: as the values are."""


@dataclass(frozen=True, slots=True)
class Correlation:
    """How the sentiment about a symbol correlates with the change of its price.

    Attributes:
        coefficient: Pearson's, from -1 to 1; None: fewer than three hours have both, or one of the two never differs.
        hours: in the form asked for: hour, close, change, score, posts.
    """

    symbol: str
    coefficient: float | None
    hours: Any


async def ask_sentiment(
    read: Read, symbols: Sequence[str], begin: datetime, end: datetime, form: Form, budget: float | None
) -> Any:
    """Answer `Access.sentiment_by_hour`."""
    return _shaped(await _sentiment(read, symbols, begin, end, budget), _SENTIMENT, form)


async def ask_correlation(
    read: Read,
    symbol: str,
    begin: datetime,
    end: datetime,
    lag: timedelta,
    timeframe: str,
    form: Form,
    budget: float | None,
) -> Correlation:
    """Answer `Access.correlate`: both databases are asked at once."""
    if lag % timedelta(hours=1):
        raise errors.PermanentError("correlate", symbol, f"a lag of {lag}", "Give whole hours.")
    where = {"symbol": symbol, "timeframe": timeframe}
    bars, sentiment = await asyncio.gather(
        read("market_bars", begin, end, where=where, columns=("ts", "close"), budget=budget),
        _sentiment(read, [symbol], begin - lag, end - lag, budget),
    )
    hours = price_by_hour(bars, sentiment, lag)
    return Correlation(symbol, correlated(hours), _shaped(hours, _PRICE, form))


async def _sentiment(
    read: Read, symbols: Sequence[str], begin: datetime, end: datetime, budget: float | None
) -> list[SentimentHour]:
    columns = ("symbol", "ts", "score", "post_count")
    rows = await read("social_sentiment", begin, end, where={"symbol": symbols}, columns=columns, budget=budget)
    return sentiment_by_hour(rows)


def _shaped(records: Sequence[Any], types: Mapping[str, Any], form: Form) -> Any:
    columns = {name: pa.array([getattr(record, name) for record in records], kind) for name, kind in types.items()}
    return of_table(pa.table(columns), form)
