"""The backup flows: take and verify backups, expire old ones, and check the WAL and oplog archives.

Each server goes through back up → verify → test restore. If a step fails, the server's later steps do not start, the
other servers continue, and the run ends as **Failed** and emits `tiering.backup.failed`. A backup that fails
verification stays in the catalogue with its state.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from prefect import State, flow
from prefect.states import Completed, Failed
from prefect.task_runners import TaskRunner, ThreadPoolTaskRunner
from pydantic import AwareDatetime

from flows.lifecycle import name_run, owner, run_now
from tasks import backup as tasks
from tasks.outcomes import result_of, states_of
from tiering.model.backup import BackupKind, StoreName
from tiering.model.text import plural

LATE = timedelta(seconds=15)

RUNNER: TaskRunner[Any] = ThreadPoolTaskRunner(max_workers=2)
"""A store has at most two servers, the hot and the warm one. They are backed up concurrently."""


@flow(name="backup", flow_run_name="back up {store} {kind}", task_runner=RUNNER)
def backup(
    store: StoreName,
    kind: BackupKind = BackupKind.FULL,
    source: str | None = None,
    proof: bool = True,
    if_changed: bool = False,
    at: AwareDatetime | None = None,
) -> State[None]:
    """Back up every server of a store, read each backup back, and verify it by a test restore.

    Args:
        store: the store to back up.
        kind: the kind of backup.
        source: back up only this server: main, hot or warm.
        proof: verify each backup by a test restore, and mark it PROVEN.
        if_changed: for files and the configuration, skip the backup if it would equal the newest one.
        at: the run's reference time, with time zone; by default its scheduled time.
    """
    if reason := tasks.why_outdated(store, kind):
        return Completed(message=reason)
    now = run_now(at)
    sources = [source] if source else tasks.list_sources(store)

    taken = tasks.take.map(sources, store, kind, now, if_changed)
    verified = tasks.verify.map(sources, taken, now)
    # One test restore at a time: each needs a scratch server, and disk space for all of its data.
    restored = [
        tasks.test_restore(one, backup_id, now, return_state=True)
        for one, backup_id in zip(sources, verified, strict=True)
        if proof
    ]

    problems = tasks.report_failures(store, sources, states_of(taken), states_of(verified), restored)
    proven = [entry for state in restored if state.is_completed() and (entry := state.result())]
    tasks.show_backups(proven)
    tasks.mirror()
    if problems:
        return Failed(message="; ".join(problems))
    return Completed(message=f"{plural(len(proven), 'backup')} of {store} proven")


@flow(name="backup-retention", flow_run_name=name_run)
def backup_retention(at: AwareDatetime | None = None, dry_run: bool = False) -> State[None]:
    """Expire the backups, WAL and oplog that the retention rules no longer keep, and report the reason for each backup.

    Args:
        at: the run's reference time, with time zone; by default its scheduled time.
        dry_run: report what would expire, and delete nothing.
    """
    found = tasks.retain(run_now(at), owner(), dry_run)
    tasks.show_retention(found, dry_run)
    tasks.mirror()
    expired = sum(len(one.plan.removed) for one in found)
    return Completed(message=f"{plural(expired, 'backup')} {'would expire' if dry_run else 'expired'}")


@flow(name="log-gaps", flow_run_name=name_run)
def log_gaps(at: AwareDatetime | None = None) -> State[None]:
    """Check the WAL and oplog archives for gaps and lag. A problem fails the run and emits `tiering.log.gap`.

    The run also fails and sends a notification if the monitor has stopped, which the monitor cannot report itself.

    Args:
        at: the run's reference time, with time zone; by default its scheduled time.
    """
    gaps = result_of(tasks.check_archive_gaps(run_now(at), LATE, return_state=True))
    if gaps:
        tasks.report_gaps(gaps)
    problems = [f"{gap.store}/{gap.source}: {gap.text}" for gap in gaps]
    if trouble := result_of(tasks.check_monitor_liveness(return_state=True)):
        problems.append(trouble)
    if problems:
        return Failed(message="; ".join(problems))
    return Completed(message="no gap in the WAL or oplog archive of any server that has a backup")
