"""Checkpoint suites as code: what must be true of a unit's rows before they are moved.

A rule names its columns and what must hold; `lifecycle/checkpoints.py` turns all rules of a suite into one
aggregate scan. An empty (NULL) value breaks only `not_null`: whether a column may be empty is the table's affair.
Does not: know SQL.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from tiering.model import Dataset, Unit


class Must(StrEnum):
    """What a rule asks of its columns. NaN and ±infinity are neither positive nor non-negative nor finite.

    BETWEEN: the first column is at most the second, and the others lie between the two.
    SHARE: from 0 to 1. SCORE: from -1 to 1.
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

    Why several columns in one rule: Great Expectations takes about 3 ms per expectation whatever it
    judges; the sample rows of a failed one show which column it was.

    Attributes:
        name: what a report calls it; unique among a dataset's rules.
        columns: of which columns; none for ROW_COUNT.
        description: the rule as a sentence.
    """

    name: str
    must: Must
    columns: tuple[str, ...]
    description: str


def _named(description: str, *columns: str) -> Rule:
    return Rule("names_not_empty", Must.NOT_EMPTY, columns, description)


_SENTIMENT = Rule("sentiment_in_range", Must.SCORE, ("sentiment_score",), "a sentiment's score lies in [-1, 1]")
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
        _named("a bar says what it is of", "symbol", "market", "timeframe"),
    ),
    # An indicator's value may be NaN while its window fills, so the value itself is not judged.
    "technical_indicators": (_named("a value says what it is of", "symbol", "indicator", "timeframe"),),
    "financial_statements": (
        Rule(
            "amounts_finite", Must.FINITE, ("revenue", "net_income", "total_equity"),
            "revenue, net income and equity are neither NaN nor infinite; a loss may be negative",
        ),
        Rule("assets_non_negative", Must.NON_NEGATIVE, ("total_assets",), "total assets are zero or more"),
        _named("a statement says whose it is", "symbol", "report_type"),
    ),
    "user_activity": (_named("it says who and what", "user_id", "action"),),
    "audit_log": (
        _named("it says who did what", "actor", "action_type", "action"),
        Rule("duration_non_negative", Must.NON_NEGATIVE, ("duration_ms",), "nothing ends before it began"),
    ),
    # Of documents only declared fields are judged, and of those only values of their declared type.
    "news": (_SENTIMENT, Rule("title_not_empty", Must.NOT_EMPTY, ("title",), "an article has a title")),
    "social_posts": (
        _SENTIMENT,
        _named("a post says where it was made", "platform", "message_id"),
        Rule("likes_non_negative", Must.NON_NEGATIVE, ("likes",), "likes are zero or more"),
    ),
    "social_sentiment": (
        Rule("score_in_range", Must.SCORE, ("score",), "a score lies in [-1, 1]"),
        Rule("posts_non_negative", Must.NON_NEGATIVE, ("post_count",), "it counts zero posts or more"),
        _named("a score says what it is of", "symbol", "platform"),
    ),
    "analysis_sessions": (
        _named("a session has a name and a status", "session_id", "status"),
        Rule("progress_non_negative", Must.NON_NEGATIVE, ("progress",), "progress is zero or more"),
    ),
    "analysis_results": (
        Rule("confidence_in_range", Must.SHARE, ("confidence",), "confidence lies in [0, 1]"),
        Rule("target_positive", Must.POSITIVE, ("target_price",), "a target price is above zero and finite"),
        _named("a result has a name and an action", "analysis_id", "action"),
    ),
    "research_reports": (_named("a report has a name and a title", "report_id", "title"),),
    "trading_signals": (
        Rule("strength_in_range", Must.SHARE, ("strength",), "strength lies in [0, 1]"),
        _named("a signal says what to do with what", "symbol", "action"),
    ),
}  # fmt: skip
"""Dataset's kind → its rules, beside those that every dataset has (`rules_of`)."""


def rules_of(dataset: Dataset) -> tuple[Rule, ...]:
    """List every rule of a dataset: those of any dataset first, then its suite's."""
    key = ", ".join(dataset.key)
    return (
        Rule("row_count", Must.ROW_COUNT, (), "there are rows, and not far fewer than in the unit before"),
        Rule("key_not_null", Must.NOT_NULL, dataset.key, f"no part of the key ({key}) is NULL"),
        Rule("inside_unit", Must.INSIDE_UNIT, (dataset.time_column,), f"{dataset.time_column} lies inside the unit"),
        Rule("key_unique", Must.UNIQUE, dataset.key, f"no two rows share a key ({key})"),
        *SUITES[dataset.suite or "default"],
    )


def unsigned_columns(dataset: Dataset) -> frozenset[str]:
    """Name the columns in which a unit that has passed its checkpoint has no negative value."""
    rules = (rule for rule in rules_of(dataset) if rule.must in (Must.POSITIVE, Must.NON_NEGATIVE, Must.SHARE))
    return frozenset(name for rule in rules for name in rule.columns)


COMPARED_ROWS_MIN = 100
"""Below this a count says little: the first rows of a new dataset, a monthly series."""

FAIL_BELOW = 0.10
WARN_BELOW = 0.50
"""Shares of the unit before. Generous on purpose: a half session, a dropped venue or a holiday abroad is no fault."""


def is_comparable(unit: Unit, row_count_before: int | None) -> bool:
    """Tell whether the unit before says how many rows to expect.

    Not without one or with a tiny one; not at the weekend, when most markets rest; not for units shorter than
    a day, because nights are quiet.
    """
    if row_count_before is None or row_count_before < COMPARED_ROWS_MIN:
        return False
    days = (unit.end - unit.begin).days
    return days > 1 or (days == 1 and unit.begin.weekday() < 5)


def row_count_floor(unit: Unit, row_count_before: int | None, share: float = FAIL_BELOW) -> int:
    """Say how many rows a unit has at least: one, or a share of the unit before where that says something."""
    if row_count_before is None or not is_comparable(unit, row_count_before):
        return 1
    return max(1, int(row_count_before * share))
