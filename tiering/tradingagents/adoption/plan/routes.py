"""Map each TradingAgents-CN collection to its target dataset, or to the reason why it is not migrated."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta

from tiering.tradingagents.adoption.plan import bars, records, users
from tiering.tradingagents.adoption.plan.values import ConvertedDocument, Document

BARS = "stock_daily_quotes"
FUND_BARS = "etf_daily_quotes"
NEWS = "stock_news"
STATEMENTS = "stock_financial_data"

DELETED_AT = "source_deleted_at"
"""The field that Tiering adds to a document before converting it, to record when TradingAgents-CN deleted it."""

MIXED_ZONES = timedelta(hours=9)
"""How far back to reread a collection whose timestamps are a mix of UTC and Shanghai time (UTC+8)."""


@dataclass(frozen=True, slots=True)
class CollectionRoute:
    """Describes how one TradingAgents-CN collection is copied into a Tiering dataset.

    Attributes:
        convert: The function that converts one document. It is None for price bars, whose units of measurement must be
            inferred first.
        changed_in: The fields that hold a document's last update time. It is empty for an append-only collection, and
            None if updates leave no timestamp, in which case changes are found by insertion order.
        window: How far the timestamps may deviate from the order in which documents were written.
    """

    collection: str
    dataset: str
    convert: Callable[[Document], ConvertedDocument] | None = None
    changed_in: tuple[str, ...] | None = ("updated_at",)
    window: timedelta = timedelta(minutes=30)


ROUTES = (
    CollectionRoute(BARS, "index_bars"),
    CollectionRoute(FUND_BARS, "index_bars", bars.convert_fund_bar),
    CollectionRoute(STATEMENTS, "financial_statements", records.convert_statement),
    CollectionRoute(NEWS, "news", records.convert_article),
    CollectionRoute("social_media_messages", "social_posts", records.convert_post),
    CollectionRoute("analysis_tasks", "analysis_sessions", records.convert_task),
    CollectionRoute("unified_analysis_tasks", "analysis_sessions", records.convert_task, None),
    CollectionRoute(
        "analysis_reports", "research_reports", records.convert_report, ("updated_at", "saved_at"), MIXED_ZONES
    ),
    CollectionRoute("operation_logs", "audit_log", records.convert_operation, ()),
    CollectionRoute("token_usage", "audit_log", records.convert_usage, ()),
    CollectionRoute("scheduler_executions", "audit_log", records.convert_job),
    CollectionRoute("paper_orders", users.ACTIVITY, users.convert_order, ()),
    CollectionRoute("paper_trades", users.ACTIVITY, users.convert_trade, ()),
)
"""The TradingAgents-CN collections with historical data, each with the tiered dataset that it is copied into."""

STATE_ROUTES = (
    CollectionRoute("users", users.CONFIGURATIONS, users.convert_account),
    CollectionRoute("user_favorites", users.CONFIGURATIONS, users.convert_favourites),
    CollectionRoute("user_tags", users.CONFIGURATIONS, users.convert_tag),
    CollectionRoute("paper_accounts", users.CONFIGURATIONS, users.convert_cash),
    CollectionRoute("paper_positions", users.POSITIONS, users.convert_position),
)
"""The TradingAgents-CN collections with users' current data, such as accounts and positions.

They are small, are always read in full, and are copied into tables whose rows are never moved.
"""

DATASETS = tuple(dict.fromkeys(route.dataset for route in ROUTES))
DATASET_OF = {route.collection: route.dataset for route in (*ROUTES, *STATE_ROUTES)}
"""Maps each TradingAgents-CN collection to the Tiering dataset that it is copied into."""

USER_DATASETS = (users.ACTIVITY, *users.KEYS)
"""Datasets whose source documents may refer to a user by name instead of by id."""

_PRESENT = "current state, not history: the platform overwrites it daily"
_CACHE = "a cache that the platform rebuilds"
_SETTINGS = "platform settings, which contain API keys"
_EMPTY = "usually empty: the data is in user_favorites and user_tags"
SKIP_REASONS = {
    **dict.fromkeys(("market_quotes", "market_quotes_hk", "market_quotes_us"), _PRESENT),
    **dict.fromkeys(("stock_basic_info", "stock_basic_info_hk", "stock_basic_info_us"), _PRESENT),
    **dict.fromkeys(("sync_status", "quotes_ingestion_status"), _PRESENT),
    **dict.fromkeys(("cache", "stock_data", "news_data", "fundamentals_data", "financial_data_cache"), _CACHE),
    **dict.fromkeys(("user_sessions", "screening_results", "analysis_progress", "system_logs"), _CACHE),
    **dict.fromkeys(("system_configs", "system_config", "llm_providers", "model_catalog", "model_config"), _SETTINGS),
    **dict.fromkeys(("market_categories", "datasource_groupings", "platform_configs"), _SETTINGS),
    **dict.fromkeys(("scheduler_metadata", "paper_market_rules"), _SETTINGS),
    **dict.fromkeys(("favorites", "tags"), _EMPTY),
    **dict.fromkeys(("user_activities", "login_attempts", "analysis_results"), "created at setup but never written"),
    "internal_messages": "each message has an access level, which social_posts would not enforce",
    "notifications": "user notifications, which the platform deletes after 90 days",
    **dict.fromkeys(("analysis_batches", "scheduler_history", "database_backups"), "only lists data that is migrated"),
}
"""Maps each TradingAgents-CN collection that is deliberately not converted to the reason."""

UNKNOWN = "it has no converter; its documents are kept unchanged"


def is_volatile(collection: str) -> bool:
    """Return whether TradingAgents-CN overwrites a collection so often that comparing it with a copy is pointless."""
    return SKIP_REASONS.get(collection) in (_CACHE, _PRESENT)


def is_watched(collection: str) -> bool:
    """Return whether a change in this collection would show that TradingAgents-CN is still running.

    Caches are excluded, because MongoDB itself expires their documents.
    """
    return SKIP_REASONS.get(collection, "") != _CACHE
