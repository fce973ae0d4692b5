"""Prefect tasks that trim TradingAgents-CN's collections, which removes their old documents from MongoDB.

These are the collections behind the gateway, Tiering's MongoDB proxy.
"""

from __future__ import annotations

from datetime import datetime

from prefect import task

from tasks.options import EFFECT, PLAN
from tasks.outcomes import failed_if
from tasks.stores import open_task_stores
from tasks.watchdog import watch_progress
from tiering.model.text import plural
from tiering.settings import load_settings
from tiering.tradingagents import gateway


@task(name="list trimmed collections", **PLAN)
@watch_progress()
def list_collections() -> list[str]:
    """List the MongoDB collections for which an operator has enabled the removal of old documents."""
    return gateway.api.scheduled_collections(load_settings())


@task(name="trim", task_run_name="trim {collection}", **EFFECT)
def trim(collection: str, now: datetime) -> str:
    """Remove one collection's old documents from MongoDB, and return a summary."""
    with open_task_stores() as stores:
        results = gateway.api.trim(stores, load_settings(), [collection], now, lambda count, name: None, starts=False)
    result = results[0] if results else gateway.api.TrimResult(collection)
    text = f"{collection}: {plural(result.trimmed, 'document')} trimmed, {result.postponed:,} postponed"
    if result.unprotected:
        text += f"; {result.unprotected:,} stay because {result.waits_for}"
    if result.bypassing:
        text += f"; it waits because the application at {', '.join(result.bypassing)} bypasses the gateway"
    return failed_if(result.problem, text)
