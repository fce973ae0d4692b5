"""The names of the datasets and columns that Tiering treats specially for the application TradingAgents-CN.

All of these datasets are optional in a policy file.
"""

from __future__ import annotations

from tiering.model import Dataset

BARS = "market_bars"
"""The dataset of price bars. A policy that has it also gets cache warming and the import from TradingAgents-CN."""

PLATFORM_BARS = "index_bars"
PLATFORM_MARKET = "CN"
"""The market of the daily price bars that are imported from TradingAgents-CN into the dataset `PLATFORM_BARS`."""

ORIGINALS = "originals"
_ORIGINALS_KEY = ("namespace", "series", "ts", "id", "version")
"""The key columns of the dataset `originals`, which stores TradingAgents-CN's documents byte for byte."""

USER_TABLES = ("user_activity", "user_configurations", "positions", "alert_triggers")
"""The tables of user data that cache warming reads. One SQL script creates all of them."""

SYMBOL_COLUMN = "symbol"
MARKET_COLUMN = "market"
"""The column with a price bar's market, which determines its trading hours."""

INDEX_DEFAULT = (SYMBOL_COLUMN, "session_id")
"""The declared fields that are indexed if a dataset has no `index`, as they were before that key existed."""

QUERY_VIEWS = {"market_data": BARS, "social_media_sentiment": "social_posts"}
VIEW_TIME_COLUMN = "timestamp"
"""The name that TradingAgents-CN's SQL uses for the time column of the `QUERY_VIEWS`. `tiering query` accepts it."""

TRADING_SUITES = (
    *("market_bars", "technical_indicators", "financial_statements", "user_activity", "audit_log"),
    *("news", "social_posts", "social_sentiment"),
    *("analysis_sessions", "analysis_results", "research_reports", "trading_signals"),
)


def has_trading_hours(dataset: Dataset) -> bool:
    """Return whether a dataset is the shipped table of price bars, which gets no rows while exchanges are closed."""
    return dataset.name == BARS and MARKET_COLUMN in dataset.key


def is_originals(name: str, key: object) -> bool:
    """Return whether a dataset is Tiering's built-in `originals`, which keeps exact copies of TradingAgents-CN's
    documents.

    The key is compared too, because a user's own dataset may have the same name.
    """
    return name == ORIGINALS and isinstance(key, list | tuple) and set(map(str, key)) == set(_ORIGINALS_KEY)
