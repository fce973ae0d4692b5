"""Sum up rows by the hour: what people say of symbols, what they cost, and whether the two go together."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from statistics import StatisticsError, correlation
from typing import Any

HOUR = timedelta(hours=1)
HOURS_MIN = 3
"""Two points always lie on a line."""


@dataclass(frozen=True, slots=True)
class SentimentHour:
    """What was said of a symbol in an hour: the mean score, each by its number of posts, and that number."""

    symbol: str
    hour: datetime
    score: float
    posts: int


@dataclass(frozen=True, slots=True)
class PriceHour:
    """A symbol's last close in an hour, its change since the hour before that had one, and what was said.

    Attributes:
        change: as a share, 0.01 is one percent; None in the first hour.
        score, posts: of the sentiment; None and 0 where nothing was said.
    """

    hour: datetime
    close: Decimal
    change: float | None
    score: float | None
    posts: int


def sentiment_by_hour(rows: Iterable[Mapping[str, Any]]) -> list[SentimentHour]:
    """Sum up rows of `symbol`, `ts`, `score` and `post_count`, in the order of symbol and hour."""
    sums: dict[tuple[str, datetime], list[float]] = {}
    for row in rows:
        score, posts = row.get("score"), int(row.get("post_count") or 0)
        if isinstance(score, int | float) and score == score:
            sums_of_hour = sums.setdefault((str(row["symbol"]), hour_of(row["ts"])), [0.0, 0.0, 0.0])
            weight = max(posts, 1)  # somebody said it, though nobody counted
            sums_of_hour[0] += score * weight
            sums_of_hour[1] += weight
            sums_of_hour[2] += posts
    return [SentimentHour(*key, total / weight, int(posts)) for key, (total, weight, posts) in sorted(sums.items())]


def price_by_hour(
    bars: Iterable[Mapping[str, Any]], scores: Sequence[SentimentHour], lag: timedelta = timedelta()
) -> list[PriceHour]:
    """Put a symbol's bars, oldest first, beside what was said `lag` earlier."""
    closes = {hour_of(bar["ts"]): bar["close"] for bar in bars if bar["close"] is not None}
    sentiment_by_time = {score_hour.hour + lag: score_hour for score_hour in scores}
    hours: list[PriceHour] = []
    for hour, close in sorted(closes.items()):
        before, sentiment = hours[-1].close if hours else None, sentiment_by_time.get(hour)
        change = float(close / before - 1) if before else None
        score, posts = (sentiment.score, sentiment.posts) if sentiment else (None, 0)
        hours.append(PriceHour(hour, close, change, score, posts))
    return hours


def correlated(hours: Sequence[PriceHour]) -> float | None:
    """Pearson's coefficient of score and change; None: too few hours have both, or one of the two never differs."""
    pairs = [(hour.score, hour.change) for hour in hours if hour.score is not None and hour.change is not None]
    if len(pairs) < HOURS_MIN:
        return None
    try:
        return correlation([score for score, _ in pairs], [change for _, change in pairs])
    except StatisticsError:
        return None


def hour_of(at: datetime) -> datetime:
    """The hour that an instant is in."""
    return at.replace(minute=0, second=0, microsecond=0)
