"""Prefect tasks and artifacts for migrating a TradingAgents-CN database into the datasets.

Its URL comes from TIERING_PLATFORM_URL, because a parameter would show the password in the UI.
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
from tasks.stores import opened
from tasks.watchdog import watched
from tiering.errors import LeaseHeld
from tiering.model.text import plural
from tiering.settings import load_settings

if TYPE_CHECKING:
    from tiering.ingest.platform.api import FollowRound
    from tiering.ingest.platform.reading import ConversionCounts
    from tiering.ingest.platform.stores.mongo import PlatformServer
    from tiering.ingest.platform.sync import ComparisonResult, Result


@task(name="survey platform", **PLAN)
@watched()
def survey() -> list[ConversionCounts]:
    """Read the whole source database without writing anything."""
    from tiering.ingest.platform import reading

    with _platform() as platform:
        return reading.survey(platform, _silent)[1]


@task(name="copy from platform", **EFFECT)
def copy() -> Result:
    """Copy missing and changed documents. A retry resumes."""
    from tiering.ingest.platform import api
    from tiering.lifecycle.retention.past_retention import log_past_retention

    with opened() as stores, _platform() as platform:
        api.make_ready(stores)
        found, counts = api.copy(stores, platform, _silent)
        names = {compared.dataset for compared in found}
        log_past_retention(stores, (d for d in stores.policies.datasets if d.name in names), datetime.now(UTC))
        return found, counts


@task(name="follow platform", **EFFECT)
def follow() -> FollowRound | str:
    """Copy what the platform has written since the last round, or return why a scheduled run has nothing to do."""
    from tiering.ingest.platform import api
    from tiering.ingest.platform.stores.ledger import switched

    with opened() as stores, _platform() as platform:
        api.make_ready(stores)
        if switched(stores):
            return "the cutover is done, so the platform is no longer followed"
        try:
            return api.follow_once(stores, platform, _silent)
        except LeaseHeld:
            return "another copy, a trim or a restore is running"


@task(name="compare with platform", **PLAN)
def verify() -> Result:
    """Compare the platform's database with the datasets, in every tier. The task fails if they differ."""
    from tiering.ingest.platform import api, checks

    with opened() as stores, _platform() as platform:
        compared, counts = api.verify(stores, platform, _silent)
        findings = checks.check(stores, platform, _silent)
    wrong = [
        f"{one.dataset}: {one.missing:,} missing, {one.different:,} different"
        for one in compared
        if one.missing or one.different
    ]
    wrong += [f"{one.dataset}: {one.problem} ({one.count:,})" for one in findings]
    return failed_if("; ".join(wrong), (compared, counts))


def _platform() -> closing[PlatformServer]:
    from tiering.ingest.platform.stores.mongo import platform_at

    return closing(platform_at(load_settings().platform_url))


def _silent(_count: int, _name: str) -> None:
    """Discard progress reports, which would flood the run's log."""


def show_datasets(step: str, found: Sequence[ComparisonResult]) -> None:
    """Publish the expected, written, missing and different rows of each dataset."""
    rows = [
        {
            "dataset": one.dataset,
            "expected": one.expected,
            "written": one.written,
            "missing": one.missing,
            "different": one.different,
        }
        for one in found
    ]
    text = f"{plural(sum(one.written for one in found), 'row')} written."
    publish_table(rows, artifact_key("adopt", step, "datasets"), text)


def show_collections(step: str, counts: Sequence[ConversionCounts]) -> None:
    """Publish each collection's target dataset, and the defects found in its documents."""
    rows = [
        {
            "collection": one.collection,
            "becomes": one.dataset,
            "documents": one.documents,
            "usable": one.usable,
            "duplicates": one.twice,
            "repaired": _listed(one.mended),
            "set aside": _listed(one.set_aside),
            "fields omitted": ", ".join(one.omitted),
        }
        for one in counts
    ]
    aside = sum(one.set_aside.total() for one in counts)
    text = f"{plural(sum(one.documents for one in counts), 'document')} read; {aside:,} set aside as unusable."
    publish_table(rows, artifact_key("adopt", step, "collections"), text)


def _listed(flaws: Counter[str]) -> str:
    return "; ".join(f"{text}: {count:,}" for text, count in flaws.most_common())
