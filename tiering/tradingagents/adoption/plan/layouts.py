"""Define how the saved copies of each TradingAgents-CN collection are stored (the collection's layout).

A layout names the timestamp and user ID fields, and says whether documents are encrypted. TradingAgents-CN adds
collections in every release, so only those that are converted or deliberately skipped are listed here. The layout of
any other collection is inferred from its documents, and the policy file can override it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from tiering.model import TimeFormat
from tiering.policy.adoption import CollectionRule
from tiering.tradingagents.adoption.plan.routes import DATASET_OF, SKIP_REASONS
from tiering.tradingagents.originals.plan import CollectionLayout

SUBJECTS = ("user_id", "author.user_id")

HISTORY = {
    **dict.fromkeys(("stock_daily_quotes", "etf_daily_quotes"), CollectionLayout(("symbol", "code"), "trade_date")),
    "stock_financial_data": CollectionLayout(("symbol", "code"), "report_period"),
    "stock_news": CollectionLayout(("symbol",), "publish_time"),
    "social_media_messages": CollectionLayout(("symbol",), "publish_time", SUBJECTS),
    "analysis_reports": CollectionLayout(("stock_symbol",), "created_at", SUBJECTS),
    "unified_analysis_tasks": CollectionLayout((), "created_at", SUBJECTS),
    **dict.fromkeys(("analysis_tasks", "paper_orders"), CollectionLayout((), "created_at", SUBJECTS)),
    **dict.fromkeys(("operation_logs", "token_usage"), CollectionLayout((), "timestamp", SUBJECTS)),
    **dict.fromkeys(("scheduler_executions", "paper_trades"), CollectionLayout((), "timestamp", SUBJECTS)),
}

OPEN_STATE = frozenset(
    (
        *("market_quotes", "market_quotes_hk", "market_quotes_us", "sync_status", "quotes_ingestion_status"),
        *("stock_basic_info", "stock_basic_info_hk", "stock_basic_info_us", "screening_results"),
        *("cache", "stock_data", "news_data", "fundamentals_data", "financial_data_cache"),
        *("user_favorites", "user_tags", "paper_accounts", "paper_positions", "favorites", "tags"),
        *("notifications", "analysis_batches", "analysis_progress", "scheduler_history"),
    )
)
"""The collections of current data that are known to contain no secrets, and so are saved without encryption."""

_SETTINGS = re.compile(r"(?i)config|setting|secret|credential|passw|licen[sc]e|(^|[_.-])(o?auth|keys?|tokens)($|[_.-])")
"""A pattern for the names of collections that may hold secrets, and must therefore be saved encrypted.

In these, a secret can be under any field name, as in `{name: "token", value: "…"}`.
"""


_SHARED = re.compile(rf"{_SETTINGS.pattern}|^system_|provider|catalog|template|categories|groupings")
"""A pattern for the names of collections that configure the whole platform, whichever user has created an entry."""


@dataclass(frozen=True, slots=True)
class LayoutRecord:
    """The storage settings (layout) with which a collection was last copied, and how they were chosen.

    Attributes:
        origin: Where the layout came from: "built in", "inferred" or "policy".
        stated_time: The timestamp field that the policy file specified when the documents were sampled.
        sampled_count: The number of documents that the collection had when it was sampled.
    """

    layout: CollectionLayout
    origin: str = "built in"
    stated_time: str = ""
    sampled_count: int = 0

    def needs_sample(self, rule: CollectionRule, count: int, *, is_quick: bool) -> bool:
        """Return whether to sample the collection again in order to find its timestamp field.

        A field that was found is kept unless the policy's `time` changes, so that saved copies need not be relocated.
        """
        if rule.time != self.stated_time:
            return True
        return not self.layout.time and (count > 2 * self.sampled_count or not is_quick)


def is_known(collection: str) -> bool:
    """Return whether Tiering has built-in settings for this TradingAgents-CN collection."""
    return collection in DATASET_OF or collection in SKIP_REASONS or collection.startswith("system.")


def find_rule(rules: Sequence[CollectionRule], namespace: str) -> CollectionRule | None:
    """Return the first rule that matches a collection's name, with or without its database."""
    names = (namespace, namespace.partition(".")[2])
    return next((rule for rule in rules if any(fnmatchcase(name, rule.pattern) for name in names)), None)


def build_layout(collection: str, time: str, time_format: TimeFormat | None, rule: CollectionRule) -> CollectionLayout:
    """Return the storage settings for a collection that Tiering has no built-in settings for.

    `time` is the timestamp field that was found in its documents, or an empty string.
    """
    is_confidential = not time or _SETTINGS.search(collection) is not None
    layout = CollectionLayout((), time, rule.subject or SUBJECTS, {}, is_confidential, time_format, rule.time_zone)
    layout = replace(layout, is_shared=_SHARED.search(collection) is not None)
    return layout if rule.encrypt is None else replace(layout, is_confidential=rule.encrypt)


def layout_of(collection: str) -> CollectionLayout:
    """Return the built-in storage settings for a collection. Unknown collections are encrypted by default."""
    subjects = ("_id",) if collection == "users" else SUBJECTS
    is_shared = _SHARED.search(collection) is not None
    state = CollectionLayout(subjects=subjects, is_confidential=collection not in OPEN_STATE, is_shared=is_shared)
    return HISTORY.get(collection) or state
