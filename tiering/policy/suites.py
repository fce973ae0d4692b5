"""Checkpoint suites: the data quality rules that a unit's rows must satisfy before the unit moves.

Rules are plain values; lifecycle/checkpoints.py evaluates them in SQL and lifecycle/validate.py in Arrow. A NULL
violates only `not_null`, because the table's schema decides which columns are nullable.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from tiering.model import Dataset, Unit


class Must(StrEnum):
    """The condition that a rule puts on its columns. NaN and ±infinity are not positive, non-negative or finite.

    BETWEEN: the first column is at most the second, and the others lie between the two.
    SHARE: in [0, 1]. SCORE: in [-1, 1].
    """

    POSITIVE = "positive"
    NON_NEGATIVE = "non_negative"
    FINITE = "finite"
    SHARE = "share"
    SCORE = "score"
    BETWEEN = "between"
    NOT_NULL = "not_null"
    NOT_EMPTY = "not_empty"
    INSIDE_UNIT = "inside_unit"
    UNIQUE = "unique"
    ROW_COUNT = "row_count"


@dataclass(frozen=True, slots=True)
class Rule:
    """One expectation.

    A rule covers several columns because Great Expectations takes about 3 ms per expectation. The sample rows of a
    failure show which column caused it.

    Attributes:
        name: the name in reports, unique within a dataset.
        columns: empty for ROW_COUNT.
        description: the rule as a sentence.
    """

    name: str
    must: Must
    columns: tuple[str, ...]
    description: str


def _not_empty(*columns: str) -> Rule:
    return Rule("names_not_empty", Must.NOT_EMPTY, columns, f"no empty string in {', '.join(columns)}")


_SENTIMENT = Rule("sentiment_in_range", Must.SCORE, ("sentiment_score",), "sentiment_score lies in [-1, 1]")
SUITES: dict[str, tuple[Rule, ...]] = {
    "default": (),
    "market_bars": (
        Rule(
            "prices_positive", Must.POSITIVE, ("open", "high", "low", "close"),
            "open, high, low and close are above zero and finite",
        ),
        Rule(
            "low_open_close_high", Must.BETWEEN, ("low", "high", "open", "close"),
            "low ≤ high, and open and close lie between them",
        ),
        Rule(
            "volume_non_negative", Must.NON_NEGATIVE, ("volume", "amount"),
            "volume and amount are zero or more, and finite",
        ),
        _not_empty("symbol", "market", "timeframe"),
    ),
    # An indicator's value is NaN until its window is full, so the value is not validated.
    "technical_indicators": (_not_empty("symbol", "indicator", "timeframe"),),
    "financial_statements": (
        Rule(
            "amounts_finite", Must.FINITE, ("revenue", "net_income", "total_equity"),
            "revenue, net income and equity are neither NaN nor infinite; a loss may be negative",
        ),
        Rule("assets_non_negative", Must.NON_NEGATIVE, ("total_assets",), "total assets are zero or more"),
        _not_empty("symbol", "report_type"),
    ),
    "user_activity": (_not_empty("user_id", "action"),),
    "audit_log": (
        _not_empty("actor", "action_type", "action"),
        Rule("duration_non_negative", Must.NON_NEGATIVE, ("duration_ms",), "duration_ms is zero or more"),
    ),
    # In documents, only declared fields are validated, and only their values of the declared type.
    "news": (_SENTIMENT, Rule("title_not_empty", Must.NOT_EMPTY, ("title",), "an article has a title")),
    "social_posts": (
        _SENTIMENT,
        _not_empty("platform", "message_id"),
        Rule("likes_non_negative", Must.NON_NEGATIVE, ("likes",), "likes are zero or more"),
    ),
    "social_sentiment": (
        Rule("score_in_range", Must.SCORE, ("score",), "a score lies in [-1, 1]"),
        Rule("posts_non_negative", Must.NON_NEGATIVE, ("post_count",), "post_count is zero or more"),
        _not_empty("symbol", "platform"),
    ),
    "analysis_sessions": (
        _not_empty("session_id", "status"),
        Rule("progress_non_negative", Must.NON_NEGATIVE, ("progress",), "progress is zero or more"),
    ),
    "analysis_results": (
        Rule("confidence_in_range", Must.SHARE, ("confidence",), "confidence lies in [0, 1]"),
        Rule("target_positive", Must.POSITIVE, ("target_price",), "a target price is above zero and finite"),
        _not_empty("analysis_id", "action"),
    ),
    "research_reports": (_not_empty("report_id", "title"),),
    "trading_signals": (
        Rule("strength_in_range", Must.SHARE, ("strength",), "strength lies in [0, 1]"),
        _not_empty("symbol", "action"),
    ),
}  # fmt: skip
"""The rules of each suite. `rules_of` adds those that apply to every dataset."""


def rules_of(dataset: Dataset) -> tuple[Rule, ...]:
    """Return all rules of a dataset: the common ones, then those of its suite."""
    key = ", ".join(dataset.key)
    return (
        Rule("row_count", Must.ROW_COUNT, (), "there are rows, and not far fewer than in the previous unit"),
        Rule("key_not_null", Must.NOT_NULL, dataset.key, f"no part of the key ({key}) is NULL"),
        Rule("inside_unit", Must.INSIDE_UNIT, (dataset.time_column,), f"{dataset.time_column} lies inside the unit"),
        Rule("key_unique", Must.UNIQUE, dataset.key, f"no two rows share a key ({key})"),
        *SUITES[dataset.suite or "default"],
    )


def unsigned_columns(dataset: Dataset) -> frozenset[str]:
    """Return the columns that cannot be negative in a unit that has passed its checkpoint."""
    rules = (rule for rule in rules_of(dataset) if rule.must in (Must.POSITIVE, Must.NON_NEGATIVE, Must.SHARE))
    return frozenset(name for rule in rules for name in rule.columns)


COMPARED_ROWS_MIN = 100
"""Smaller counts are not worth comparing: the first rows of a new dataset, or a monthly series."""

FAIL_BELOW = 0.10
WARN_BELOW = 0.50
"""Fractions of the previous unit's row count. They allow for half-day sessions, dropped venues and foreign holidays."""


def is_comparable(unit: Unit, row_count_before: int | None) -> bool:
    """Return whether the previous unit's row count predicts this one's.

    It does not if the previous unit is missing or tiny, on weekends, when most markets are closed, or for units shorter
    than a day, because nights are quiet.
    """
    if row_count_before is None or row_count_before < COMPARED_ROWS_MIN:
        return False
    days = (unit.end - unit.begin).days
    return days > 1 or (days == 1 and unit.begin.weekday() < 5)


def row_count_floor(unit: Unit, row_count_before: int | None, share: float = FAIL_BELOW) -> int:
    """Return a unit's minimum row count: a fraction of the previous unit's if they are comparable, otherwise 1."""
    if row_count_before is None or not is_comparable(unit, row_count_before):
        return 1
    return max(1, int(row_count_before * share))
