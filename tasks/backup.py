"""The Prefect tasks for backups, and the artifacts and events that they publish."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, cast

from prefect import get_run_logger, runtime, task
from prefect.events import emit_event
from prefect.states import Completed

from tasks.artifacts import artifact_key, publish_table
from tasks.options import BOUNDED, EFFECT, ONCE, PLAN
from tasks.outcomes import failed_if, is_scheduled, mark_skipped
from tasks.stages import Stage
from tasks.watchdog import watch_progress
from tiering import backup as backups
from tiering import monitor, recovery
from tiering.config.prefect_api import FIRST_BACKUP_TAG
from tiering.errors import LeaseHeld, TieringError, Unsupported
from tiering.model.backup import BackupKind, CatalogueEntry, StoreName
from tiering.model.text import plural
from tiering.policy.backups import KINDS
from tiering.settings import load_settings

if TYPE_CHECKING:
    from tiering.backup import BackupSteps, RetentionResult
    from tiering.backup.api import LogGap

FAILED_EVENT = "tiering.backup.failed"
GAP_EVENT = "tiering.log.gap"
NO_BACKUP = "no backup was taken"
ALREADY_PROVEN = "a backup has passed a test restore already"
NOTHING_TO_TEST = "no new backup needs a test restore"
UNCHANGED = "nothing has changed since the newest backup"


def why_outdated(store: StoreName, kind: BackupKind) -> str | None:
    """Return the reason to skip a scheduled backup that the policy file no longer asks for.

    Return "" or None if the backup should run. A run that a person started is never skipped.
    """
    return backups.api.describe_unscheduled(store, kind) if is_scheduled() else None


@task(name="sources of backups", **PLAN)
def list_sources(store: StoreName, source: str | None) -> list[str]:
    """Return the names of the servers to back up."""
    return backups.choose_sources(load_settings(), store, source)


@task(name="back up", task_run_name="back up {store}/{source} {kind}", **EFFECT)
@watch_progress()
def take_backup(
    source: str, store: StoreName, kind: BackupKind, now: datetime, if_changed: bool, proof: bool
) -> str | None:
    """Take a backup of one server, and return the backup's id.

    If another backup of that server is running, a full backup waits for it, and any other kind is skipped. The task is
    also skipped if the server does not support this kind of backup, or if `if_changed` is set and nothing has changed.
    The run for an installation's first backup reuses a backup that the WAL or oplog archiver has already taken. The
    task's final message lists any caveats about the backup.
    """
    is_first = FIRST_BACKUP_TAG in runtime.flow_run.tags
    # Waiting for a dead machine's lease to expire avoids skipping a whole backup.
    steps = _open_steps(now, awaits_expiry=not is_first)
    try:
        if is_first:
            backup = steps.take_first(store, source)
        elif if_changed:
            backup = steps.take_if_changed(store, source, proof=proof)
        else:
            backup = steps.take(store, kind, source)
    except (LeaseHeld, Unsupported) as exc:
        return mark_skipped(_log_skip_reason(exc), None)
    if backup is None:
        return mark_skipped(ALREADY_PROVEN if is_first else UNCHANGED, None)
    return cast(str, Completed(message=" ".join(steps.list_caveats(backup)) or None, data=backup.backup_id))


@task(name="verify backup", task_run_name="verify {source}", **PLAN)
@watch_progress()
def verify(source: str, backup_id: str | None, now: datetime) -> str | None:
    """Read back every byte of a backup, and return its id. `source` identifies the task run in the UI."""
    if backup_id is None:
        return mark_skipped(NO_BACKUP, None)
    steps = _open_steps(now)
    try:
        steps.verify(steps.catalogue.entry(backup_id).backup)
    except (LeaseHeld, Unsupported) as exc:
        return mark_skipped(_log_skip_reason(exc), None)
    return backup_id


@task(name="test-restore backup", task_run_name="test-restore {source}", **ONCE)
@watch_progress()
def test_restore(source: str, backup_id: str | None, now: datetime) -> CatalogueEntry | None:
    """Test a backup by restoring it on a temporary server, and return its updated entry in the backup catalogue."""
    if backup_id is None:
        return mark_skipped(NO_BACKUP, None)
    steps = _open_steps(now)
    try:
        steps.prove(steps.catalogue.entry(backup_id).backup)
    except (LeaseHeld, Unsupported) as exc:
        return mark_skipped(_log_skip_reason(exc), None)
    return steps.catalogue.entry(backup_id)


def list_kinds(store: StoreName) -> tuple[BackupKind, ...]:
    """Return the kinds of backup, such as full and incremental, that a type of database supports. Full kinds come
    first.
    """
    return KINDS[store]


@task(name="test-restore newest backup", task_run_name="test-restore {store}/{source} {kind}", **EFFECT)
@watch_progress()
def test_restore_newest(source: str, store: StoreName, kind: BackupKind, now: datetime) -> CatalogueEntry | None:
    """Test-restore the newest backup of a kind. An outage is retried, because the next run may be a week away."""
    steps = _open_steps(now)
    backup = steps.prove_newest(store, kind, source)
    return steps.catalogue.entry(backup.backup_id) if backup else mark_skipped(NOTHING_TO_TEST, None)


def list_remarks(stages: Iterable[Stage[Any]]) -> list[str]:
    """List the caveats of the backups, and the reasons for which steps were skipped."""
    messages = [stage.state.message for stage in stages if stage.problem is None]
    return [message for message in messages if message is not None and message != NO_BACKUP]


def _open_steps(scheduled_at: datetime, *, awaits_expiry: bool = False) -> BackupSteps:
    settings, catalogue = backups.api.open_configured_catalogue()
    return backups.BackupSteps(settings, replace(catalogue, awaits_expiry=awaits_expiry), scheduled_at)


def _log_skip_reason(reason: TieringError) -> str:
    get_run_logger().warning("%s", reason)
    return str(reason)


@task(name="mirror the catalogue", **EFFECT)
@watch_progress()
def mirror_catalogue() -> int:
    """Copy the list of backups from the backup repository to PostgreSQL, and return the number of backups."""
    return backups.api.mirror_catalogue(*backups.api.open_configured_catalogue())


@task(name="retention of backups", **EFFECT)
@watch_progress()
def apply_retention(now: datetime, owner: str, dry_run: bool) -> list[RetentionResult]:
    """Expire the backups that the retention rules no longer keep. With `dry_run`, only report them."""
    return backups.api.apply_retention(*backups.api.open_configured_catalogue(), now, owner, apply=not dry_run)


@task(name="check archives", **PLAN)
@watch_progress()
def check_archive_gaps(now: datetime, late: timedelta) -> list[LogGap]:
    """Check the WAL and oplog archives for gaps and lag. The task fails if there are any."""
    gaps = backups.api.check_configured_archives(now, late)
    return failed_if("; ".join(f"{gap.store}/{gap.source}: {gap.text}" for gap in gaps), gaps)


@task(name="check monitor", **BOUNDED)
def check_monitor_liveness() -> str:
    """Check that the monitor is running, and return "" if it is.

    Otherwise send a notification, and fail the task with the problem as its result.
    """
    settings = load_settings()
    problem = monitor.wait_for_monitor(settings.monitor_url, settings.monitor_login) if settings.monitor_url else ""
    if problem:
        hint = (
            "To see which processes are down, run `tiering status`. To start them, run `tiering up`. In containers, "
            "check `services`, which also archives the WAL and the oplog."
        )
        recovery.send_notification(
            settings.notify_urls, recovery.Notice("MonitorSilent", f"{problem}. {hint}", is_good=False)
        )
    return failed_if(problem, problem)


def show_backups(entries: Sequence[CatalogueEntry]) -> None:
    """Publish a table of the backups and their verification states."""
    rows = [
        {
            "backup": entry.backup.backup_id,
            "source": f"{entry.backup.store}/{entry.backup.source}",
            "state": entry.label,
            "not covered": ". ".join(entry.caveats),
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
    # Expired backups come first, because the artifact shows only its first rows.
    rows.sort(key=lambda row: row["verdict"] == "kept")
    freed_bytes = sum(result.freed_bytes for result in results)
    problems = []
    for result in results:
        if reason := result.plan.refused or result.skipped:
            problems.append(f"{result.plan.store}/{result.plan.source}: {reason}")
    expired = plural(sum(row["verdict"] != "kept" for row in rows), "backup")
    text = f"{expired} {expiry_label}, {plural(freed_bytes, 'byte')} freed. {'; '.join(problems)}".strip()
    publish_table(rows, artifact_key("backup-retention"), text)


def report_failures(store: StoreName, sources: Sequence[str], *steps: Iterable[Stage[Any]]) -> dict[str, str]:
    """Emit a Prefect event for each server whose backup step has failed. Return the errors, keyed by `store/source`.

    Each of `steps` has one task run per server.
    """
    problems = {}
    for stages in steps:
        for source, stage in zip(sources, stages, strict=False):
            if stage.exception is not None:
                problems[f"{store}/{source}"] = str(stage.exception)
                report_failure(store, source, str(stage.exception))
    return problems


def report_failure(store: StoreName, source: str, problem: str) -> None:
    """Emit a Prefect event for a failed backup, which automations turn into a notification."""
    emit_event(FAILED_EVENT, {"prefect.resource.id": f"tiering.backup.{store}.{source}"}, payload={"problem": problem})


def report_gaps(gaps: Sequence[LogGap]) -> None:
    """Emit a Prefect event for each gap or delay in the WAL and oplog archives, and publish a table of them."""
    for gap in gaps:
        resource = {"prefect.resource.id": f"tiering.log.{gap.store}.{gap.source}"}
        emit_event(GAP_EVENT, resource, payload={"problem": gap.text})
    rows = [{"source": f"{gap.store}/{gap.source}", "problem": gap.text} for gap in gaps]
    publish_table(rows, artifact_key("log-gaps"), f"{plural(len(rows), 'problem')} with the WAL and oplog archives.")
