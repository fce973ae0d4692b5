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
"""The field that records when the platform deleted a document. It is added before conversion."""

MIXED_ZONES = timedelta(hours=9)
"""The overlap window for a collection in which one writer stores UTC and another Shanghai time (UTC+8)."""


@dataclass(frozen=True, slots=True)
class CollectionRoute:
    """Maps a source collection to a dataset.

    Attributes:
        convert: converts one document. None for bars, whose units must be inferred first.
        changed_in: the fields that record a document's last update; empty if the collection is append-only. None if
            updates leave no timestamp, so that the collection is followed in the order of insertion.
        window: how far timestamps may deviate from the order of writing.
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
"""Collections with history, which go to tiered datasets."""

STATE_ROUTES = (
    CollectionRoute("users", users.CONFIGURATIONS, users.convert_account),
    CollectionRoute("user_favorites", users.CONFIGURATIONS, users.convert_favourites),
    CollectionRoute("user_tags", users.CONFIGURATIONS, users.convert_tag),
    CollectionRoute("paper_accounts", users.CONFIGURATIONS, users.convert_cash),
    CollectionRoute("paper_positions", users.POSITIONS, users.convert_position),
)
"""Collections with users' current state. They are small, always read in full, and go to tables that stay hot."""

DATASETS = tuple(dict.fromkeys(route.dataset for route in ROUTES))
DATASET_OF = {route.collection: route.dataset for route in (*ROUTES, *STATE_ROUTES)}
"""Collection → target dataset."""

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
"""Collection → why it is not migrated."""

UNKNOWN = "it has no converter; its documents are kept unchanged"


def is_volatile(collection: str) -> bool:
    """Return whether a running platform overwrites a collection so often that a comparison would always differ."""
    return SKIP_REASONS.get(collection) in (_CACHE, _PRESENT)


def is_watched(collection: str) -> bool:
    """Return whether a change in this collection shows that the platform is still running.

    Caches are excluded, because MongoDB itself expires their documents.
    """
    return SKIP_REASONS.get(collection, "") != _CACHE
