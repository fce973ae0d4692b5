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
from tasks.stores import opened
from tasks.watchdog import watched
from tiering.context import load_policies
from tiering.model.text import plural
from tiering.settings import load_settings

if TYPE_CHECKING:
    from tiering.access.preload.plan.model import KeyPrediction
    from tiering.access.warm.warming import WarmingResult


def closed(market: str, now: datetime) -> str:
    """Return why a market needs no warming today; empty on a trading day."""
    from tiering.access.plan.calendars import sessions_for
    from tiering.access.plan.warming import closed

    return closed(market, sessions_for(market, now), now)


@task(name="predict keys", **PLAN)
def predict_keys(now: datetime) -> tuple[KeyPrediction, ...]:
    """Predict the next reads with the deployed model; empty if there is none."""
    from tiering.access.preload import model as preload

    with opened() as stores:
        return preload.predict(stores, now)


@task(name="warm cache", task_run_name="{mode} {market}", **EFFECT)
@watched()
def warm_market(
    market: str, mode: str, now: datetime, predicted: Sequence[KeyPrediction], dry_run: bool
) -> WarmingResult:
    """Load the keys that are worth their memory, and fail if one cannot be. A retry loads only those still missing."""
    from tiering.access.plan.warming import Mode
    from tiering.access.warm import warming

    settings = load_settings()
    advance = start_progress(artifact_key("warm-cache", mode, market, "progress"), f"{mode} {market}")
    policies = load_policies(settings.policies)
    warmed = warming.warm_market(
        settings, policies, market, Mode(mode), now, predicted=predicted, dry_run=dry_run, advance=advance
    )
    problem = f"{plural(len(warmed.failed), 'key')}, the first {warmed.failed[0].left_out}" if warmed.failed else ""
    return failed_if(problem, warmed)


def show_warmed(warmed: WarmingResult) -> None:
    """Publish what failed, what was loaded, best first, and what did not fit; each with its reason."""
    rows = [
        {
            "key": one.candidate.label,
            "bytes": one.size_bytes,
            "read probability": f"{one.candidate.probability:.2f}",
            "why": one.candidate.why,
            "left out": one.left_out,
        }
        for one in chain(warmed.failed, warmed.loaded[: ROWS_MAX // 2], warmed.left_out)
    ]
    text = f"{warmed}; budget {warmed.budget_bytes / 1e6:,.0f} MB. {' '.join(warmed.notes)}"
    publish_table(rows, artifact_key("warm-cache", warmed.mode, warmed.market), text)
