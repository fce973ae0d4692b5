"""Aggregate a stock's sentiment scores and prices by the hour, and compute the correlation between them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from statistics import StatisticsError, correlation
from typing import Any

HOUR = timedelta(hours=1)
HOURS_MIN = 3
"""The fewest hours for a correlation, because any two points correlate perfectly."""


@dataclass(frozen=True, slots=True)
class SentimentHour:
    """A symbol's sentiment in one hour: the mean score weighted by posts, and the number of posts."""

    symbol: str
    hour: datetime
    score: float
    posts: int


@dataclass(frozen=True, slots=True)
class PriceHour:
    """A symbol's last close in one hour, with its change and the matching sentiment.

    Attributes:
        change: The price change since the previous hour that has a close, where 0.01 is one percent. It is None for the
            first hour.
        score, posts: The sentiment score and the number of posts. They are None and 0 if the hour has no sentiment.
    """

    hour: datetime
    close: Decimal
    change: float | None
    score: float | None
    posts: int


def sentiment_by_hour(rows: Iterable[Mapping[str, Any]]) -> list[SentimentHour]:
    """Aggregate rows of `symbol`, `ts`, `score` and `post_count`. The result is sorted by symbol and hour."""
    sums: dict[tuple[str, datetime], list[float]] = {}
    for row in rows:
        score = row.get("score")
        posts = int(row.get("post_count") or 0)
        if isinstance(score, int | float) and score == score:
            sums_of_hour = sums.setdefault((str(row["symbol"]), hour_of(row["ts"])), [0.0, 0.0, 0.0])
            weight = max(posts, 1)  # a score without a post count stands for one post
            sums_of_hour[0] += score * weight
            sums_of_hour[1] += weight
            sums_of_hour[2] += posts
    return [SentimentHour(*key, total / weight, int(posts)) for key, (total, weight, posts) in sorted(sums.items())]


def price_by_hour(
    bars: Iterable[Mapping[str, Any]], scores: Sequence[SentimentHour], lag: timedelta = timedelta()
) -> list[PriceHour]:
    """Return a symbol's hourly closing prices, each with the sentiment of `lag` earlier. `bars` are oldest first."""
    closes = {hour_of(bar["ts"]): bar["close"] for bar in bars if bar["close"] is not None}
    sentiment_by_time = {score_hour.hour + lag: score_hour for score_hour in scores}
    hours: list[PriceHour] = []
    for hour, close in sorted(closes.items()):
        before = hours[-1].close if hours else None
        sentiment = sentiment_by_time.get(hour)
        change = float(close / before - 1) if before else None
        score, posts = (sentiment.score, sentiment.posts) if sentiment else (None, 0)
        hours.append(PriceHour(hour, close, change, score, posts))
    return hours


def correlate_hours(hours: Sequence[PriceHour]) -> float | None:
    """Return the Pearson correlation between the hourly sentiment scores and the hourly price changes.

    Return None if too few hours have both values, or if either series is constant.
    """
    pairs = [(hour.score, hour.change) for hour in hours if hour.score is not None and hour.change is not None]
    if len(pairs) < HOURS_MIN:
        return None
    try:
        return correlation([score for score, _ in pairs], [change for _, change in pairs])
    except StatisticsError:
        return None


def hour_of(at: datetime) -> datetime:
    """Truncate a timestamp to the hour."""
    return at.replace(minute=0, second=0, microsecond=0)
