"""`tiering backup` without a store, which runs the due backups, test restores, retention and drills of the policy."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import actor
from tiering.model.backup import BackupKind, StoreName
from tiering.model.text import plural
from tiering.process.files import try_lock

if TYPE_CHECKING:
    from tiering.backup import BackupSteps
    from tiering.cli.jobs import JobLog
    from tiering.policy.deployments import Deployment


def run_due_backups(log: JobLog, as_json: bool) -> None:
    """Run the jobs whose time has come since they last ran. A failure does not stop the others."""
    from tiering.backup import BackupSteps, api
    from tiering.context import load_policies
    from tiering.settings import load_settings

    settings = load_settings()
    load_policies(settings.policies)
    if not api.read_strategy(settings).stores:
        hint = "Add the section (docs/handbook/backups.md), or name a store, as in `tiering backup postgresql`."
        raise errors.SettingsError("run", "the due backups", "the policy file has no `backup_strategy`", hint)
    steps = BackupSteps(*api.open_configured_catalogue())
    results: dict[str, str] = {}
    with _lock_project(as_json):
        for flow, run in _RUNNERS.items():
            # Full backups come first, because they make an incremental one unnecessary.
            for job in sorted(log.select(flow), key=lambda job: job.parameters.get("kind") != BackupKind.FULL):
                if log.is_due(job, at_first=flow != "dr-drill"):
                    results[job.full_name] = _run_job(log, steps, job, run)
        if results:
            with suppress(errors.TieringError):  # the table is only a copy
                api.mirror_catalogue(steps.settings, steps.catalogue)
    document = {"jobs": [{"job": name, "result": text} for name, text in results.items()], "failed": log.problems}
    output.emit(document, as_json, *([output.Table("", ["job", "result"], results.items())] if results else []))
    if not results:
        output.note("Nothing is due. To take a backup anyway, name a store, as in `tiering backup postgresql`.")
    output.exit_on_problems(log.problems)
    if results:
        output.exit_on_problems(_list_gaps(steps), output.DIFFERENCES)


def _list_gaps(steps: BackupSteps) -> list[str]:
    """Describe each server's newest backup that is incomplete."""
    from tiering.backup import describe_gaps

    listing = [listed for listed in steps.catalogue.list_backups() if listed.exists and listed.is_recoverable]
    newest = {(listed.store, listed.source): listed for listed in sorted(listing, key=lambda listed: listed.backup_id)}
    return [describe_gaps(entry) for entry in steps.catalogue.read_entries(list(newest.values())) if entry.gaps]


def _run_job(log: JobLog, steps: BackupSteps, job: Deployment, run: Callable[[BackupSteps, Deployment], str]) -> str:
    try:
        with output.progress(job.full_name):
            result = run(steps, job)
    except errors.LeaseHeld as exc:
        return f"postponed: {exc.cause}"
    except errors.TieringError as exc:
        log.end([job], [exc])
        return "FAILED"
    log.end([job])
    if job.flow == "backup" and job.parameters["kind"] == BackupKind.FULL:
        log.end(log.select("backup", store=job.parameters["store"], kind=BackupKind.INCREMENTAL))
    return result


def _take_backups(steps: BackupSteps, job: Deployment) -> str:
    from tiering.backup import api, choose_sources

    store = StoreName(str(job.parameters["store"]))
    results = []
    problems = []
    for source in choose_sources(steps.settings, store, None):
        # As under Prefect, the first backup does not wait for the schedule of the test restores.
        proof = bool(job.parameters["proof"]) or not api.has_proven_backup(steps.catalogue, store, source)
        try:
            results.append(_take_backup(steps, job, store, source, proof=proof))
        except errors.Unsupported as exc:  # the flow skips it too
            results.append(f"skipped: {exc.cause}")
        except errors.TieringError as exc:  # the other server still needs its backup
            problems.append(exc)
    if problems:
        output.notes(problems[1:])
        raise problems[0]
    return "; ".join(results) or f"{store} is not configured"


def _take_backup(steps: BackupSteps, job: Deployment, store: StoreName, source: str, *, proof: bool) -> str:
    if job.parameters["if_changed"]:
        backup = steps.take_if_changed(store, source, proof=proof)
    else:
        backup = steps.take(store, BackupKind(str(job.parameters["kind"])), source)
    if backup is None:
        return "nothing has changed"
    if proof:
        steps.prove(backup)
    else:
        steps.verify(backup)
    output.notes(steps.list_caveats(backup))
    return f"{backup.backup_id} is {steps.catalogue.entry(backup.backup_id).label}"


def _test_restore(steps: BackupSteps, job: Deployment) -> str:
    from tiering.backup import choose_sources
    from tiering.policy.backups import KINDS

    store = StoreName(str(job.parameters["store"]))
    count = 0
    for kind in KINDS[store]:
        for source in choose_sources(steps.settings, store, None):
            if steps.prove_newest(store, kind, source):
                count += 1
    return f"{plural(count, 'more backup')} verified by a test restore"


def _apply_retention(steps: BackupSteps, _: Deployment) -> str:
    from tiering.backup import api

    outcomes = api.apply_retention(steps.settings, steps.catalogue, datetime.now(UTC), actor(), apply=True)
    for outcome in outcomes:
        if reason := outcome.plan.refused or outcome.skipped:
            output.note(f"{outcome.plan.store}/{outcome.plan.source}: nothing expires: {reason}")
    return f"{plural(sum(len(outcome.plan.removed) for outcome in outcomes), 'backup')} expired"


def _drill(_: BackupSteps, job: Deployment) -> str:
    from tiering.model.incident import Incident
    from tiering.recovery import Notice, api
    from tiering.recovery.plan import summarize_drill, title_of

    tier = int(str(job.parameters["tier"]))
    report = api.run_configured_drill(tier, Incident.COMPLETE_OUTAGE, None, None, None)
    evidence_key = api.store_evidence(report, None)
    if not report.passed:
        raise errors.VerificationError("pass", job.full_name, summarize_drill(report), "See docs/runbooks/drill.md.")
    api.send_notice(Notice(title_of(report), summarize_drill(report), is_good=True))
    return f"passed: {evidence_key}"


_RUNNERS = {
    "backup": _take_backups,
    "test-restore": _test_restore,
    "backup-retention": _apply_retention,
    "dr-drill": _drill,
}


@contextmanager
def _lock_project(as_json: bool) -> Iterator[None]:
    """Exit if the command is still running in this directory, because a backup can outlast cron's interval."""
    directory = os.open(".", os.O_RDONLY)
    try:
        with suppress(OSError):  # NFS cannot lock a directory; the leases of the backups still apply
            if not try_lock(directory):
                output.emit({"jobs": [], "failed": []}, as_json)
                output.note("An earlier `tiering backup` is still running, and does the due work.")
                raise typer.Exit
        yield
    finally:
        os.close(directory)
