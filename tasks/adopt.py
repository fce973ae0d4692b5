"""Prefect tasks and artifacts for migrating a TradingAgents-CN database into the datasets.

The database's URL comes from TIERING_PLATFORM_URL, because a flow parameter would show the password in the UI.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import EFFECT, PLAN
from tasks.outcomes import failed_if
from tasks.stores import open_task_stores
from tasks.watchdog import watch_progress
from tiering import lifecycle
from tiering.model.text import plural
from tiering.settings import load_settings
from tiering.tradingagents import adoption

if TYPE_CHECKING:
    from tiering.tradingagents.adoption import (
        CollectionCoverage,
        ComparisonResult,
        ConversionCounts,
        PlatformServer,
        Result,
    )
    from tiering.tradingagents.adoption.api import FollowRound


@task(name="survey platform", **PLAN)
@watch_progress()
def survey() -> list[ConversionCounts]:
    """Scan the TradingAgents-CN database, and count what each collection would convert to. Nothing is written."""
    with _open_platform() as platform:
        platform.discover()
        return adoption.survey_platform(platform, _ignore_progress)[1]


@task(name="copy from platform", **EFFECT)
def copy() -> Result:
    """Copy the missing and changed documents from TradingAgents-CN into the datasets. A retry resumes the copy."""
    with open_task_stores() as stores, _open_platform() as platform:
        adoption.api.install_targets(stores)
        results, counts = adoption.api.copy(stores, platform, _ignore_progress)
        names = {result.dataset for result in results}
        lifecycle.log_past_retention(
            stores, (d for d in stores.policies.datasets if d.name in names), datetime.now(UTC)
        )
        return results, counts


@task(name="follow platform", **EFFECT)
def follow() -> FollowRound | str:
    """Copy what TradingAgents-CN has written since the last run, or return the reason why there is nothing to do."""
    with open_task_stores() as stores, _open_platform() as platform:
        return adoption.api.follow_if_possible(stores, platform, _ignore_progress)


@task(name="compare with platform", **PLAN)
def verify() -> Result:
    """Compare TradingAgents-CN's database with the copied data in every storage tier. The task fails if they differ."""
    with open_task_stores() as stores, _open_platform() as platform:
        results, counts = adoption.api.verify(stores, platform, _ignore_progress)
        findings = adoption.check_adoption(stores, platform, _ignore_progress)
        _show_coverage(adoption.report_coverage(stores, platform))
    problems = [
        f"{result.dataset}: {result.missing:,} missing, {result.different:,} different"
        for result in results
        if result.missing or result.different
    ]
    problems += [f"{finding.dataset}: {finding.problem} ({finding.count:,})" for finding in findings]
    return failed_if("; ".join(problems), (results, counts))


def _open_platform() -> closing[PlatformServer]:
    return closing(adoption.platform_at(load_settings().platform_url))


def _ignore_progress(_count: int, _name: str) -> None:
    """Discard progress reports, which would flood the run's log."""


def show_datasets(step: str, results: Sequence[ComparisonResult]) -> None:
    """Publish a Prefect artifact with the numbers of expected, written, missing and different rows for each dataset."""
    rows = [
        {
            "dataset": result.dataset,
            "expected": result.expected,
            "written": result.written,
            "missing": result.missing,
            "different": result.different,
        }
        for result in results
    ]
    text = f"{plural(sum(result.written for result in results), 'row')} written."
    publish_table(rows, artifact_key("adopt", step, "datasets"), text)


def show_collections(step: str, counts: Sequence[ConversionCounts]) -> None:
    """Publish a Prefect artifact that shows each source collection's target dataset, and the defects in its
    documents.
    """
    rows = [
        {
            "collection": stats.collection,
            "becomes": stats.dataset,
            "documents": stats.documents,
            "usable": stats.usable,
            "duplicates": stats.twice,
            "repaired": _format_counts(stats.mended),
            "set aside": _format_counts(stats.set_aside),
            "fields omitted": ", ".join(stats.omitted),
        }
        for stats in counts
    ]
    aside_count = sum(stats.set_aside.total() for stats in counts)
    text = (
        f"{plural(sum(stats.documents for stats in counts), 'document')} read; {aside_count:,} set aside as unusable."
    )
    publish_table(rows, artifact_key("adopt", step, "collections"), text)


def _show_coverage(coverage: Sequence[CollectionCoverage]) -> None:
    """Publish how each collection is kept, and whether it can be queried and was compared."""
    rows = [
        {
            "collection": row.collection,
            "kept as": row.kept,
            "time field": row.time,
            "SQL table": ", ".join(row.tables) or "no",
            "compared": "yes" if row.is_compared else "no",
        }
        for row in coverage
    ]
    text = f"{plural(len(rows), 'collection')}, of which {sum(not row.is_compared for row in coverage):,} not compared."
    publish_table(rows, artifact_key("adopt", "verify", "coverage"), text)


def _format_counts(flaws: Counter[str]) -> str:
    return "; ".join(f"{text}: {count:,}" for text, count in flaws.most_common())
