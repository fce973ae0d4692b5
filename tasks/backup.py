"""The Prefect tasks for backups, and the artifacts and events that they publish."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from prefect import State, get_run_logger, runtime, task
from prefect.events import emit_event

from tasks.artifacts import artifact_key, publish_table
from tasks.options import BOUNDED, EFFECT, ONCE, PLAN
from tasks.outcomes import failed_if, is_scheduled, mark_skipped
from tasks.watchdog import watch_progress
from tiering.errors import LeaseHeld, TieringError, Unsupported
from tiering.model.backup import BackupKind, CatalogueEntry, StoreName
from tiering.model.text import plural
from tiering.prefect_api import FIRST_BACKUP_TAG
from tiering.settings import load_settings

if TYPE_CHECKING:
    from tiering.backup.api import LogGap
    from tiering.backup.retention import RetentionResult

FAILED_EVENT, GAP_EVENT = "tiering.backup.failed", "tiering.log.gap"
NO_BACKUP = "no backup was taken"


def why_outdated(store: StoreName, kind: BackupKind) -> str:
    """Return why a scheduled run takes no backup; "" if the policy has this backup, or a person started the run."""
    from tiering.backup import api

    return api.describe_unscheduled(store, kind) if is_scheduled() else ""


@task(name="sources of backups", **PLAN)
def list_sources(store: StoreName) -> list[str]:
    """Return the source names of a store."""
    from tiering.backup.sources import sources_to_back_up

    return list(sources_to_back_up(load_settings(), store))


@task(name="back up", task_run_name="back up {store}/{source} {kind}", **EFFECT)
@watch_progress()
def take_backup(source: str, store: StoreName, kind: BackupKind, now: datetime, if_changed: bool) -> str | None:
    """Take a backup and return its id.

    The task is skipped if another run holds the lease, if the server does not support this kind of backup, or if
    `if_changed` is set and nothing has changed. A run for the first backup uses the one that an archiver has taken.
    """
    from tiering.backup import api

    logging.getLogger("tiering").setLevel(logging.INFO)
    settings, catalogue = api.open_configured_catalogue()
    catalogue = replace(catalogue, awaits_expiry=True)  # or the lease of a dead machine would cost a whole backup
    try:
        if FIRST_BACKUP_TAG in runtime.flow_run.tags:
            first_backup = api.first_backup_to_prove(*api.open_configured_catalogue(), store, source, now)
            return (
                first_backup.backup_id
                if first_backup
                else mark_skipped("a backup has passed a test restore already", None)
            )
        if not if_changed:
            return api.take_backup(settings, catalogue, store, kind, source, now).backup_id
        backup = api.take_if_changed(settings, catalogue, store, source, now)
    except (LeaseHeld, Unsupported) as exc:
        return mark_skipped(_log_skip_reason(exc), None)
    return backup.backup_id if backup else mark_skipped("nothing has changed since the newest backup", None)


@task(name="verify backup", task_run_name="verify {source}", **PLAN)
@watch_progress()
def verify(source: str, backup_id: str | None, now: datetime) -> str | None:
    """Read back every byte of a backup, and return its id. `source` identifies the task run in the UI."""
    from tiering.backup import api

    if backup_id is None:
        return mark_skipped(NO_BACKUP, None)
    _, catalogue = api.open_configured_catalogue()
    backup = catalogue.entry(backup_id).backup
    try:
        api.backups_with(catalogue, backup).verify(backup, now)
    except (LeaseHeld, Unsupported) as exc:
        return mark_skipped(_log_skip_reason(exc), None)
    return backup_id


@task(name="test-restore backup", task_run_name="test-restore {source}", **ONCE)
@watch_progress()
def test_restore(source: str, backup_id: str | None, now: datetime) -> CatalogueEntry | None:
    """Restore a backup onto a scratch server, and return its updated catalogue entry."""
    from tiering.backup import api

    if backup_id is None:
        return mark_skipped(NO_BACKUP, None)
    settings, catalogue = api.open_configured_catalogue()
    backup = catalogue.entry(backup_id).backup
    try:
        api.backups_with(catalogue, backup, settings.scratch_dir).prove(backup, now)
    except (LeaseHeld, Unsupported) as exc:
        return mark_skipped(_log_skip_reason(exc), None)
    return catalogue.entry(backup_id)


def _log_skip_reason(reason: TieringError) -> str:
    get_run_logger().warning("%s", reason)
    return str(reason)


@task(name="mirror the catalogue", **EFFECT)
@watch_progress()
def mirror_catalogue() -> int:
    """Copy the catalogue to PostgreSQL, and return the number of backups."""
    from tiering.backup import api

    return api.mirror_catalogue(*api.open_configured_catalogue())


@task(name="retention of backups", **EFFECT)
@watch_progress()
def apply_retention(now: datetime, owner: str, dry_run: bool) -> list[RetentionResult]:
    """Expire the backups that the retention rules no longer keep. With `dry_run`, only report them."""
    from tiering.backup import api

    logging.getLogger("tiering").setLevel(logging.INFO)
    return api.apply_retention(*api.open_configured_catalogue(), now, owner, apply=not dry_run)


@task(name="check archives", **PLAN)
@watch_progress()
def check_archive_gaps(now: datetime, late: timedelta) -> list[LogGap]:
    """Check the WAL and oplog archives for gaps and lag. The task fails if there are any."""
    from tiering.backup import api

    gaps = api.check_configured_archives(now, late)
    return failed_if("; ".join(f"{gap.store}/{gap.source}: {gap.text}" for gap in gaps), gaps)


@task(name="check monitor", **BOUNDED)
def check_monitor_liveness() -> str:
    """Send a notification if the monitor has stopped, and fail with the problem as the result; else return ""."""
    from tiering.monitor.liveness import wait_for_monitor
    from tiering.recovery import notify

    settings = load_settings()
    problem = wait_for_monitor(settings.monitor_url, settings.monitor_login) if settings.monitor_url else ""
    if problem:
        hint = "`tiering status` shows what is running, and `tiering up` starts what is not."
        notify.send_notification(
            settings.notify_urls, notify.Notice("MonitorSilent", f"{problem}. {hint}", is_good=False)
        )
    return failed_if(problem, problem)


def show_backups(entries: Sequence[CatalogueEntry]) -> None:
    """Publish a table of the backups and their verification states."""
    rows = [
        {
            "backup": entry.backup.backup_id,
            "source": f"{entry.backup.store}/{entry.backup.source}",
            "state": entry.state.value,
            "bytes": entry.backup.size_bytes,
            "stored": entry.backup.stored_bytes,
            "parent": entry.backup.parent_id or "",
            "problem": entry.problem,
        }
        for entry in entries
    ]
    store = entries[0].backup.store if entries else "none"
    publish_table(rows, artifact_key("backup", store), f"{plural(len(rows), 'backup')} of {store}.")


def show_retention(results: Sequence[RetentionResult], dry_run: bool) -> None:
    """Publish a table that shows why each backup is kept or expires."""
    expiry_label = "would expire" if dry_run else "expired"
    rows = [
        {
            "source": f"{result.plan.store}/{result.plan.source}",
            "backup": verdict.entry.backup.backup_id,
            "verdict": "kept" if verdict.is_kept else expiry_label,
            "why": "; ".join(verdict.reasons),
        }
        for result in results
        for verdict in result.plan.backups
    ]
    rows.sort(key=lambda row: row["verdict"] == "kept")
    freed_bytes = sum(result.freed_bytes for result in results)
    problems = "; ".join(f"{result.plan.store}/{result.plan.source}: {result.plan.refused or result.skipped}"
                         for result in results if result.plan.refused or result.skipped)  # fmt: skip
    expired = plural(sum(row["verdict"] != "kept" for row in rows), "backup")
    text = (
        f"{expired} {'would expire' if dry_run else 'expired'}, {plural(freed_bytes, 'byte')} freed. {problems}".strip()
    )
    publish_table(rows, artifact_key("backup-retention"), text)


def report_failures(store: StoreName, sources: Sequence[str], *steps: Iterable[State[Any]]) -> dict[str, str]:
    """Emit an event for each source for which a step has failed, and return the errors by `store/source`.

    Each of `steps` has one task state per source.
    """
    problems = {}
    for states in steps:
        for source, state in zip(sources, states, strict=False):
            if state.is_failed() or state.is_crashed():
                problems[f"{store}/{source}"] = problem = str(state.result(raise_on_failure=False))
                report_failure(store, source, problem)
    return problems


def report_failure(store: StoreName, source: str, problem: str) -> None:
    """Emit the event that automations turn into a notification."""
    emit_event(FAILED_EVENT, {"prefect.resource.id": f"tiering.backup.{store}.{source}"}, payload={"problem": problem})


def report_gaps(gaps: Sequence[LogGap]) -> None:
    """Emit an event for each archive problem, and publish a table of them."""
    for gap in gaps:
        resource = {"prefect.resource.id": f"tiering.log.{gap.store}.{gap.source}"}
        emit_event(GAP_EVENT, resource, payload={"problem": gap.text})
    rows = [{"source": f"{gap.store}/{gap.source}", "problem": gap.text} for gap in gaps]
    publish_table(rows, artifact_key("log-gaps"), f"{plural(len(rows), 'problem')} with the WAL and oplog archives.")
