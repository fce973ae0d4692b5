"""What becomes of each collection of TradingAgents-CN: a dataset, or why it stays where it is."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta

from tiering.ingest.platform.plan import texts, users, work
from tiering.ingest.platform.plan.values import Adopted, Document

BARS, NEWS = "stock_daily_quotes", "stock_news"

TWO_CLOCKS = timedelta(hours=9)
"""The window where one writer stores UTC, and another Shanghai's time: that is eight hours ahead."""


@dataclass(frozen=True, slots=True)
class Route:
    """Where the documents of a collection go.

    Attributes:
        collection: of the platform.
        dataset: of ours.
        convert: makes a row or a document of one; None for bars, whose units have to be learned first.
        changed_in: the fields with the date of a document's last change; empty: its writers only add documents.
        window: how far dates and order of writing may differ.
    """

    collection: str
    dataset: str
    convert: Callable[[Document], Adopted] | None = None
    changed_in: tuple[str, ...] = ("updated_at",)
    window: timedelta = timedelta(minutes=30)


ROUTES = (
    Route(BARS, "index_bars"),
    Route("stock_financial_data", "financial_statements", work.statement),
    Route(NEWS, "news", texts.article),
    Route("social_media_messages", "social_posts", texts.post),
    Route("analysis_tasks", "analysis_sessions", work.task),
    Route("analysis_reports", "research_reports", work.report, ("updated_at", "saved_at"), TWO_CLOCKS),
    Route("operation_logs", "audit_log", work.operation, ()),
    Route("token_usage", "audit_log", work.usage, ()),
    Route("scheduler_executions", "audit_log", work.job),
    Route("paper_orders", users.ACTIVITY, users.order, ()),
    Route("paper_trades", users.ACTIVITY, users.trade, ()),
)
"""Histories."""

STATE_ROUTES = (
    Route("users", users.CONFIGURATIONS, users.account),
    Route("user_favorites", users.CONFIGURATIONS, users.favourites),
    Route("user_tags", users.CONFIGURATIONS, users.tag),
    Route("paper_accounts", users.CONFIGURATIONS, users.cash),
    Route("paper_positions", users.POSITIONS, users.position),
)
"""What users have now: little, in tables that never move, and always read whole."""

DATASETS = tuple(dict.fromkeys(route.dataset for route in ROUTES))
BECOMES = {route.collection: route.dataset for route in (*ROUTES, *STATE_ROUTES)}
"""Collection → where it goes."""

OF_USERS = (users.ACTIVITY, *users.KEYS)
"""Datasets whose documents may name a user by name, where others have the identity."""

_PRESENT = "the present, not a history: the platform overwrites it every day"
_CACHE = "a cache: the platform makes it anew"
_SETTINGS = "settings of the platform, with keys in them"
_EMPTY = "usually empty: user_favorites and user_tags have what counts"
_TOLD = "what users were told: the platform deletes it after 90 days"
STAYS = {
    **dict.fromkeys(("market_quotes", "market_quotes_hk", "market_quotes_us"), _PRESENT),
    **dict.fromkeys(("stock_basic_info", "stock_basic_info_hk", "stock_basic_info_us"), _PRESENT),
    **dict.fromkeys(("sync_status", "quotes_ingestion_status"), _PRESENT),
    **dict.fromkeys(("cache", "stock_data", "news_data", "fundamentals_data", "financial_data_cache"), _CACHE),
    **dict.fromkeys(("user_sessions", "screening_results", "analysis_progress", "system_logs"), _CACHE),
    **dict.fromkeys(("system_configs", "system_config", "llm_providers", "model_catalog", "model_config"), _SETTINGS),
    **dict.fromkeys(("market_categories", "datasource_groupings", "platform_configs"), _SETTINGS),
    **dict.fromkeys(("scheduler_metadata", "paper_market_rules"), _SETTINGS),
    **dict.fromkeys(("favorites", "tags"), _EMPTY),
    **dict.fromkeys(("user_activities", "login_attempts", "analysis_results"), "made at the start, and not written"),
    "internal_messages": "each has an access level, which readers of social_posts would not be asked for",
    "notifications": _TOLD,
    **dict.fromkeys(("analysis_batches", "scheduler_history", "database_backups"), "a list of what is adopted itself"),
}
"""Collection → why nothing of it is copied."""

UNKNOWN = "no collection of the platform that is known: load it by itself, or keep it there"


def is_watched(collection: str) -> bool:
    """Tell whether a platform that runs writes there: caches apart, of which its server deletes by itself."""
    return STAYS.get(collection, "") != _CACHE
