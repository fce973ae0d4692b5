"""Hourly aggregation of sentiment and prices, and their Pearson correlation."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest

from tiering.access.plan.trends import PriceHour, SentimentHour, correlate_hours, price_by_hour, sentiment_by_hour

NINE = datetime(2024, 6, 19, 9, tzinfo=UTC)


def row(symbol: str, minute: int, score: Any, posts: int | None) -> dict[str, Any]:
    return {"symbol": symbol, "ts": NINE + timedelta(minutes=minute), "score": score, "post_count": posts}


def test_sentiment_is_weighted_by_posts() -> None:
    rows = [row("B", 5, 1, 1), row("A", 0, 0.5, 30), row("A", 59, -1, 10), row("A", 60, 0.25, None)]
    rows += [row("A", 1, None, 5), row("A", 2, float("nan"), 5), row("A", 3, "good", 5)]
    assert sentiment_by_hour(rows) == [
        SentimentHour("A", NINE, 0.125, 40),
        SentimentHour("A", NINE + timedelta(hours=1), 0.25, 0),
        SentimentHour("B", NINE, 1.0, 1),
    ]


def test_price_is_joined_with_lagged_sentiment() -> None:
    bars = [{"ts": NINE + timedelta(minutes=m), "close": c and Decimal(c)} for m, c in
            [(0, "9"), (59, "10"), (60, "11"), (61, None), (200, "22")]]  # fmt: skip
    scores = [SentimentHour("A", NINE, 0.5, 3)]
    assert price_by_hour(bars, scores, timedelta(hours=1)) == [
        PriceHour(NINE, Decimal(10), None, None, 0),
        PriceHour(NINE + timedelta(hours=1), Decimal(11), pytest.approx(0.1), 0.5, 3),
        PriceHour(NINE + timedelta(hours=3), Decimal(22), pytest.approx(1.0), None, 0),
    ]


def test_pearson_correlation() -> None:
    def hours(*pairs: tuple[float | None, float | None]) -> list[PriceHour]:
        return [PriceHour(NINE, Decimal(1), change, score, 1) for score, change in pairs]

    assert correlate_hours(hours((1, 0.1), (2, 0.2), (3, 0.3))) == pytest.approx(1)
    assert correlate_hours(hours((1, 0.3), (None, 9), (2, 0.2), (5, None), (3, 0.1))) == pytest.approx(-1)
    assert correlate_hours(hours((1, 0.1), (2, 0.2))) is None
    assert correlate_hours(hours((1, 0.1), (1, 0.2), (1, 0.3))) is None
