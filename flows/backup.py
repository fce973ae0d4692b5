"""The backup flows: take and verify backups, expire old ones, and check the WAL and oplog archives.

Each server is backed up, and its backup is then test-restored or only read back. If a step fails, the remaining steps
for that server are skipped, and the other servers continue. The run then ends as **Failed** and emits the event
`tiering.backup.failed`. A backup that fails verification stays in the list of backups, with a state that shows the
failure.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from prefect.task_runners import TaskRunner, ThreadPoolTaskRunner
from pydantic import AwareDatetime

import tasks.backup
from flows.runs import conclude_run, failed, flow, name_run, name_run_as, owner, run_now
from tasks.stages import Stage, attempt_stage, results_of, run_stage, stages_of
from tiering.model.backup import BackupKind, CatalogueEntry, StoreName
from tiering.model.results import BackupResult, FlowResult
from tiering.model.text import plural

ARCHIVE_LAG_MAX = timedelta(seconds=15)

RUNNER: TaskRunner[Any] = ThreadPoolTaskRunner(max_workers=2)
"""A store has at most two servers, the hot and the warm one. They are backed up concurrently."""


@flow(name="backup", flow_run_name=name_run_as("back up {store} {kind}"), task_runner=RUNNER)
def backup(
    store: StoreName,
    kind: BackupKind = BackupKind.FULL,
    source: str | None = None,
    proof: bool = True,
    if_changed: bool = False,
    at: AwareDatetime | None = None,
) -> BackupResult:
    """Back up every server of a data store, read each backup back, and verify it by a test restore.

    Args:
        store: The data store to back up.
        kind: The type of backup to take.
        source: Back up only this server (main, hot or warm). The default is every server of the data store.
        proof: Verify each backup by restoring it to a temporary server. A backup that passes is marked PROVEN.
        if_changed: Skip a backup of files or configuration if nothing has changed since the newest backup.
        at: Treat this as the current time. Changes are real and happen now. The time must include a time zone. It does
            not schedule the run. A backup that starts after this time is dated with its real start.
    """
    if reason := tasks.backup.why_outdated(store, kind):
        return conclude_run(BackupResult(reason), "Skipped")
    now = run_now(at)
    sources = tasks.backup.list_sources(store, source)
    if not sources:
        return conclude_run(BackupResult(f"nothing to back up: {store} is not configured"), "Skipped")

    taken = tasks.backup.take_backup.map(sources, store, kind, now, if_changed, proof)
    verified = []
    restored = []
    if proof:
        # One test restore at a time: each needs a scratch server, and disk space for all of its data.
        for server, backup_id in zip(sources, taken, strict=True):
            restored.append(tasks.backup.test_restore(server, backup_id, now, return_state=True))
    else:
        verified = list(tasks.backup.verify.map(sources, taken, now))
    return _conclude_backups(store, sources, stages_of(taken), stages_of(verified), stages_of(restored))


def _conclude_backups(
    store: StoreName,
    sources: list[str],
    taken: list[Stage[str | None]],
    verified: list[Stage[str | None]],
    restored: list[Stage[CatalogueEntry | None]],
) -> BackupResult:
    """Report each step of each source, and end the run."""
    problems = tasks.backup.report_failures(store, sources, taken, verified, restored)
    proven = [entry for entry in results_of(restored) if entry]
    tasks.backup.show_backups(proven)
    remarks = tasks.backup.list_remarks([*taken, *verified, *restored]) + mirror_catalogue()
    backup_ids = [backup_id for backup_id in results_of(taken) if backup_id]
    if backup_ids or problems:
        summary = f"{plural(len(backup_ids), 'backup')} of {store} taken, {len(proven)} verified by a test restore"
        summary = "; ".join([summary, *remarks])
    else:
        summary = f"no backup of {store} taken: {'; '.join(remarks)}"
    result = BackupResult(summary, len(backup_ids), problems, tuple(backup_ids), tuple(proven))
    if problems:
        return failed(result, _format_problems(problems))
    return conclude_run(result, "Completed" if backup_ids else "Skipped")


@flow(name="backup-retention", flow_run_name=name_run)
def backup_retention(at: AwareDatetime | None = None, dry_run: bool = False) -> FlowResult:
    """Delete the backups, WAL and oplog that are past their retention, and report why each backup is kept or not.

    Args:
        at: Treat this as the current time, and delete NOW what would be due then. Changes are real and happen now. The
            time must include a time zone. It does not schedule the run.
        dry_run: Show what would be done in an artifact, without changing anything.
    """
    outcomes = tasks.backup.apply_retention(run_now(at), owner(), dry_run)
    tasks.backup.show_retention(outcomes, dry_run)
    remarks = [] if dry_run else mirror_catalogue()
    expired = sum(len(result.plan.removed) for result in outcomes)
    summary = f"{plural(expired, 'backup')} {'would expire' if dry_run else 'expired'}"
    summary = "; ".join([summary, *remarks])
    for outcome in outcomes:
        if reason := outcome.plan.refused or outcome.skipped:
            summary += f". Nothing of {outcome.plan.store}/{outcome.plan.source} expires: {reason}"
    return conclude_run(FlowResult(summary, expired))


@flow(name="log-gaps", flow_run_name=name_run)
def log_gaps(at: AwareDatetime | None = None) -> FlowResult:
    """Check the WAL and oplog archives for gaps and lag. A problem fails the run and emits `tiering.log.gap`.

    The run also fails and sends a notification if the monitor has stopped, which the monitor cannot report itself.

    Args:
        at: Treat this as the current time. Changes are real and happen now. The time must include a time zone. It does
            not schedule the run.
    """
    # The monitor comes first. What has stopped it, such as an invalid policy file, may also fail the other check.
    monitor_problem = run_stage(tasks.backup.check_monitor_liveness).result
    gaps = run_stage(tasks.backup.check_archive_gaps, run_now(at), ARCHIVE_LAG_MAX).result
    if gaps:
        tasks.backup.report_gaps(gaps)
    problems: dict[str, str] = {}
    for gap in gaps:
        archive = f"{gap.store}/{gap.source}"
        problems[archive] = f"{problems[archive]}; {gap.text}" if archive in problems else gap.text
    if monitor_problem:
        problems["monitor"] = monitor_problem
    if problems:
        summary = f"{plural(len(gaps), 'problem')} with the WAL and oplog archives"
        return failed(FlowResult(summary, len(gaps), problems), _format_problems(problems))
    return conclude_run(FlowResult("no gap in the WAL or oplog archive of any server that has a backup"))


def mirror_catalogue() -> list[str]:
    """Update the catalogue's copy in PostgreSQL. The bucket is authoritative, so a failure is only a remark."""
    problem = attempt_stage(tasks.backup.mirror_catalogue).problem
    return [f"could not update the table tiering.backup: {problem}"] if problem else []


def _format_problems(problems: dict[str, str]) -> str:
    return "; ".join(f"{subject}: {text}" for subject, text in problems.items())
