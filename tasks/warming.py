"""Prefect tasks for cache warming, and artifacts that show what was loaded, why, and what did not fit."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from itertools import chain
from typing import TYPE_CHECKING

from prefect import task

from tasks.artifacts import ROWS_MAX, artifact_key, publish_table, start_progress
from tasks.options import EFFECT, PLAN
from tasks.outcomes import failed_if
from tasks.stores import open_task_stores
from tasks.watchdog import watch_progress
from tiering import access
from tiering.access import plan as access_plan
from tiering.context import load_policies
from tiering.model.text import plural
from tiering.settings import load_settings

if TYPE_CHECKING:
    from tiering.access import KeyPrediction, WarmingResult


def market_closed_reason(market: str, now: datetime) -> str:
    """Return why a market needs no warming today; empty on a trading day."""
    return access_plan.closed_reason(market, access_plan.sessions_for(market, now), now)


@task(name="predict keys", **PLAN)
def predict_keys(now: datetime) -> tuple[KeyPrediction, ...]:
    """Predict which cache keys will be read next, using the trained model. Return nothing if there is no model."""
    with open_task_stores() as stores:
        return access.predict_reads(stores, now)


@task(name="warm cache", task_run_name="{mode} {market}", **EFFECT)
@watch_progress()
def warm_market(
    market: str, mode: str, now: datetime, predicted: Sequence[KeyPrediction], dry_run: bool
) -> WarmingResult:
    """Load into the cache the market's keys that are worth the memory that they use.

    The task fails if any key cannot be loaded. A retry loads only the keys that are still missing.
    """
    settings = load_settings()
    advance = start_progress(artifact_key("warm-cache", mode, market, "progress"), f"{mode} {market}")
    policies = load_policies(settings.policies)
    result = access.warm_market(
        settings, policies, market, access_plan.Mode(mode), now, predicted=predicted, dry_run=dry_run, advance=advance
    )
    problem = f"{plural(len(result.failed), 'key')}, the first {result.failed[0].left_out}" if result.failed else None
    return failed_if(problem, result)


def show_warmed(result: WarmingResult) -> None:
    """Publish which cache keys failed to load, which were loaded, and which did not fit, each with the reason."""
    rows = [
        {
            "key": choice.candidate.label,
            "bytes": choice.size_bytes,
            "read probability": f"{choice.candidate.probability:.2f}",
            "why": choice.candidate.why,
            "left out": choice.left_out,
        }
        for choice in chain(result.failed, result.loaded[: ROWS_MAX // 2], result.left_out)
    ]
    text = f"{result}; budget {result.budget_bytes / 1e6:,.0f} MB. {' '.join(result.notes)}"
    publish_table(rows, artifact_key("warm-cache", result.mode, result.market), text)
