"""What files of TradingAgents-CN are: which collection they hold, and which of their texts are times."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from tiering.errors import BadArgument
from tiering.ingest.platform.plan.routes import BARS, BECOMES

HEADS = ("export_info", "backup_id")
"""The first name in a file with several collections, of the platform's export and of its backup."""

TABLES = ("index_bars", "financial_statements", "audit_log", "user_activity")
"""Datasets that take rows from any table: a list for them is one, unless it is said to be the platform's."""

TIMES = frozenset(
    (
        *("created_at", "updated_at", "started_at", "completed_at", "finished_at", "saved_at", "added_at"),
        *("publish_time", "scheduled_time", "timestamp", "last_login", "last_sync", "_created_at", "original_utc_time"),
    )
)
"""Fields that are times in the platform's database, and texts in its exports."""


def collection_named(stem: str, dataset: str, kind: str) -> str:
    """Tell which collection a file of one holds, by what the person says, the file's name, and where it is to go.

    Returns:
        Its name; empty: the file is an ordinary table.

    Raises:
        BadArgument: several become this dataset, and nothing tells which it is.
    """
    if kind in BECOMES:
        return kind
    if stem in BECOMES and stem != BARS:
        return stem
    known = [name for name, becomes in BECOMES.items() if becomes == dataset and dataset not in TABLES]
    if len(known) > 1:
        hint = f"Name the file like its collection, or say --source-kind {' or '.join(known)}."
        raise BadArgument(
            "load", stem, f"{dataset} is made of several collections, and nothing tells which this is", hint
        )
    return known[0] if known else ""


def with_times(collection: str, document: Mapping[str, Any]) -> dict[str, Any]:
    """Read the texts that are times in the database; its simulated trading has texts there as well."""
    if collection.startswith("paper_"):
        return dict(document)
    found = _timed(document)
    if collection == "token_usage" and "timestamp" in document:
        found["timestamp"] = document["timestamp"]
    return found


def _timed(document: Mapping[str, Any]) -> dict[str, Any]:
    return {name: _value(value, is_time=name in TIMES) for name, value in document.items()}


def _value(value: Any, *, is_time: bool) -> Any:
    if isinstance(value, Mapping):
        return _timed(value)
    if isinstance(value, list):
        return [_value(item, is_time=False) for item in value]
    if is_time and isinstance(value, str) and len(value) >= len("2025-12-05T01:30:00"):
        try:
            at = datetime.fromisoformat(value)
        except ValueError:
            return value
        return at if at.tzinfo else at.replace(tzinfo=UTC)
    return value
