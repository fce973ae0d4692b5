"""Commands for backups, WAL and oplog archiving, and point-in-time recovery."""

from __future__ import annotations

import sys
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import backup_location, output
from tiering.cli.common import Cluster, Json, Sessions, actor, is_option_given, run_in_foreground
from tiering.cli.due_backups import run_due_backups
from tiering.cli.jobs import open_job_log, run_as_job
from tiering.model.backup import CLOCK_AHEAD_MAX, BackupKind, StoreName
from tiering.model.text import format_bytes, plural

if TYPE_CHECKING:
    from tiering.backup import BackupSteps, Catalogue
    from tiering.backup.api import ArchiveState
    from tiering.model.backup import CatalogueEntry
    from tiering.policy.backups import BackupDue
    from tiering.policy.deployments import Deployment
    from tiering.settings import Settings

StoreOption = Annotated[StoreName | None, typer.Option("--store", help="Include only the backups of this data store.")]
Source = Annotated[
    str | None,
    typer.Option(
        help="Choose the database server. Use `main` if you have one server, or else `hot` for your "
        "application's server and `warm` for the server with older rows."
    ),
]
WalSource = Annotated[
    str,
    typer.Option(
        help="Choose the database server. Use `main` if you have one server, or else `hot` for your "
        "application's server and `warm` for the server with older rows."
    ),
]
FullOnGap = Annotated[
    bool, typer.Option(help="Take a full backup automatically if part of the WAL or oplog is missing from the archive.")
]

backups_app = typer.Typer(invoke_without_command=True)
backups_app.command("init")(backup_location.init)
backups_app.command("copy")(backup_location.copy)
stream_app = typer.Typer(help="Continuously archive PostgreSQL's WAL or MongoDB's oplog.", no_args_is_help=True)


@backups_app.callback()
def backups(context: typer.Context, store: StoreOption = None, as_json: Json = False) -> None:
    """List, verify, copy and expire backups.

    Without a subcommand, this command lists the backups, their schedule, their timelines, and any gaps in the WAL and
    oplog archives. On a machine that has only the backup location and the encryption key configured, the backup
    schedule is not shown.

    A new backup has the state UPLOADED. A backup becomes VERIFIED when every byte has been read back, and PROVEN when
    it has passed a test restore. It is INCOMPLETE if it lacks data, or if the test restore could not read some.

    Examples:
        tiering backups
        tiering backups --store postgresql --json
    """
    if context.invoked_subcommand is None:
        _show_backups(store, as_json)


@backups_app.command("list")
def list_backups(context: typer.Context, store: StoreOption = None, as_json: Json = False) -> None:
    """List the backups. This is the same as `tiering backups`.

    Examples:
        tiering backups list
    """
    earlier_options = context.parent.params if context.parent else {}
    name = store or earlier_options.get("store")
    _show_backups(StoreName(name) if name else None, as_json or bool(earlier_options.get("as_json")))


def _show_backups(store: StoreName | None, as_json: bool) -> None:
    from tiering.backup import read_backup_overview

    now = datetime.now(UTC)
    overview = read_backup_overview(store, now)
    entries = overview.entries
    archives = overview.archives
    gaps = overview.gaps
    pauses = _find_pauses(overview.due) if overview.due else {}
    schedule = [asdict(item) | {"pause": pauses.get(item, "")} for item in overview.due]
    timelines = _timeline_rows(archives)
    latest = [{"store": a.store, "source": a.source, "at": a.latest_at, "problem": a.problem} for a in archives]
    document = {"now": now, "backups": [_entry_document(entry) for entry in entries], "due": schedule, "gaps": gaps}
    tables = _entry_tables(entries, now)
    if overview.due:
        tables.append(_due_table(overview.due, pauses))
    if clusters := _cluster_rows(archives):
        headers = ["store", "source", "cluster", "version", "state", "from", "to"]
        tables.append(output.Table("clusters", headers, [tuple(cluster.values()) for cluster in clusters], ["source"]))
    if archives:
        headers = ["store", "source", "timeline", "state", "parent", "fork", "forked at", "from", "to"]
        rows = [tuple(timeline.values()) for timeline in timelines]
        tables.append(output.Table("timelines", headers, rows, ["source", "fork"]))
        rows = [tuple(row.values()) for row in latest]
        tables.append(output.Table("latest recoverable time", ["store", "source", "time", "problem"], rows))
    if gaps:
        tables.append(output.Table("gaps", ["store", "source", "gap"], [(g.store, g.source, g.text) for g in gaps]))
    if overview.losses:
        rows = [(loss.store, loss.source, str(loss)) for loss in overview.losses]
        tables.append(output.Table("losses (see `tiering backups accept-loss`)", ["store", "source", "loss"], rows))
    document |= {"clusters": clusters, "timelines": timelines, "latest_recoverable": latest, "losses": overview.losses}
    output.emit(document, as_json, *tables)


def _cluster_rows(archives: list[ArchiveState]) -> list[dict[str, object]]:
    return [
        {
            "store": archive.store, "source": archive.source, "cluster": cluster.system_id, "version": cluster.version,
            "state": archive.clusters.state_of(cluster), "begins_at": cluster.begins_at, "ends_at": cluster.ends_at,
        }
        for archive in archives
        if archive.clusters
        for cluster in archive.clusters.all
    ]  # fmt: skip


def _timeline_rows(archives: list[ArchiveState]) -> list[dict[str, object]]:
    return [
        {
            "store": archive.store, "source": archive.source, "timeline": timeline.name,
            "state": archive.timelines.state_of(timeline), "parent": timeline.parent, "fork": timeline.fork,
            "forked_at": timeline.forked_at, "begins_at": timeline.begins_at, "ends_at": timeline.ends_at,
        }
        for archive in archives
        for timeline in archive.timelines.all
    ]  # fmt: skip


@backups_app.command("retention")
def retention(
    store: StoreOption = None,
    apply: Annotated[
        bool,
        typer.Option(
            "--apply",
            help="Delete the expired backups and archives. Without this option, expired backups are only listed.",
        ),
    ] = False,
    expire_unreadable: Annotated[
        bool,
        typer.Option(
            "--expire-unreadable",
            help="Expire even the backups that cannot be read because their encryption key is lost.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Show which backups have expired, and optionally delete them.

    The output says why each backup is kept or expires. Tiering always keeps the newest backups that passed a test
    restore. Tiering keeps the backups, WAL and oplog that are needed to restore to a time within the retention period.
    If the system clock seems to be wrong, nothing is deleted.

    Examples:
        tiering backups retention
        tiering backups retention --store postgresql --apply
    """
    from tiering.backup import api

    now = datetime.now(UTC)
    job = run_as_job("tiering backups retention", "backup-retention", is_whole=apply and not store)
    with job, output.progress("retention") as advance:
        settings, catalogue = api.open_configured_catalogue()
        outcomes = api.apply_retention(
            settings, catalogue, now, actor(), apply=apply, store=store, progress=advance,
            expire_unreadable=expire_unreadable,
        )  # fmt: skip
    if apply:
        _update_catalogue_table(settings, catalogue)
    document = []
    rows = []
    for outcome in outcomes:
        plan = outcome.plan
        document.append(
            {
                "store": plan.store, "source": plan.source, "refused": plan.refused, "skipped": outcome.skipped,
                "is_applied": outcome.is_applied, "freed_bytes": outcome.freed_bytes, "leftovers": outcome.leftovers,
                "backups": [
                    {"backup_id": v.entry.backup.backup_id, "is_kept": v.is_kept, "reasons": v.reasons}
                    for v in plan.backups
                ],
                "logs_kept": sum(v.is_kept for v in plan.logs), "logs_removed": len(plan.removed_logs),
            }
        )  # fmt: skip
        rows += [
            (plan.store, plan.source, v.entry.backup.backup_id, "keep" if v.is_kept else "expire", "; ".join(v.reasons))
            for v in plan.backups
        ]
        text = f"keep {plural(len(plan.logs) - len(plan.removed_logs), 'range')}, expire {len(plan.removed_logs):,}"
        rows += [(plan.store, plan.source, "archive", "", text)] if plan.logs else []
        for problem in filter(None, (plan.refused, outcome.skipped)):
            output.note(f"{plan.store}/{plan.source}: nothing expires: {problem}")
    title = "retention applied" if apply else "retention (add --apply to delete what has expired)"
    headers = ["store", "source", "backup", "action", "reason"]
    output.emit({"now": now, "retention": document}, as_json, output.Table(title, headers, rows, ["source", "store"]))


@backups_app.command("accept-loss")
def accept_loss(
    store: Annotated[StoreName, typer.Argument(help="The data store that lost data.")],
    source: Annotated[
        str | None,
        typer.Option(
            help="Accept the loss only for this server, as `tiering backups` lists it: main, hot, warm or "
            "platform (the MongoDB of TradingAgents-CN). The default is every server."
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Let backups expire that were kept because of a data loss.

    When a server suddenly loses most of its data, the alert SourceShrank fires, and Tiering keeps the last good backup
    beyond its retention. Run this command when you have restored the data that a server lost, or if you deleted that
    data on purpose. The command itself deletes nothing.

    Examples:
        tiering backups accept-loss postgresql
    """
    from tiering.backup import accept_losses, api

    _, catalogue = api.open_configured_catalogue()
    losses = accept_losses(catalogue.vault, store, source, actor(), datetime.now(UTC))
    rows = [(loss.store, loss.source, str(loss)) for loss in losses]
    output.emit({"accepted": losses}, as_json, output.Table("accepted", ["store", "source", "loss"], rows))


def backup(
    context: typer.Context,
    store: Annotated[
        StoreName | None, typer.Argument(help="The data store to back up. Without it, all due work is done.")
    ] = None,
    kind: Annotated[BackupKind, typer.Option(help="Choose the type of backup to take.")] = BackupKind.FULL,
    source: Annotated[
        str | None,
        typer.Option(
            help="Back up only this server: main, hot, warm or platform (the MongoDB of TradingAgents-CN). The "
            "default is every server."
        ),
    ] = None,
    proof: Annotated[
        bool, typer.Option("--prove/--no-prove", help="Verify the new backup by restoring it to a temporary server.")
    ] = True,
    is_primary: Annotated[
        bool,
        typer.Option(
            "--primary",
            help="Confirm that this server is now your production server, although it is a restored copy or a "
            "new cluster.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Take a backup and verify it by a test restore.

    The test restore starts a temporary server from the backup and checks its data. With --no-prove, the backup is
    verified by reading it, without a test restore.

    Without a store, the command does what is due according to the policy file: backups, test restores, the deletion of
    expired backups, and drills. Run it hourly if you use cron instead of Prefect. See docs/optional/cron.md.

    Tiering refuses to back up a copy that `tiering restore` created, unless you pass --primary. After pg_upgrade, pass
    --primary so that a restore to `latest` uses the new cluster.

    Examples:
        tiering backup postgresql
        tiering backup
        tiering backup postgresql --kind incremental --no-prove
    """
    if store is None:
        if source or is_primary or any(is_option_given(context, name) for name in ("kind", "proof")):
            raise typer.BadParameter("name the store that the options apply to", param_hint="STORE")
        with open_job_log("tiering backup") as log:
            run_due_backups(log, as_json)
        return
    with open_job_log(f"tiering backup {store}") as log:
        jobs = [job for job in log.select("backup", store=store) if _is_backup_of(job, kind)]
        with log.attempt([] if source else jobs):
            entries = _back_up_store(store, kind, source, proof=proof, is_primary=is_primary)
        if proof and not source:
            log.end(log.select("test-restore", store=store))
    output.emit(
        {"backups": [_entry_document(entry) for entry in entries]}, as_json, *_entry_tables(entries, datetime.now(UTC))
    )
    output.exit_on_problems(_describe_gaps(entries), output.DIFFERENCES)


def _describe_gaps(entries: list[CatalogueEntry]) -> list[str]:
    from tiering.backup import describe_gaps

    return [describe_gaps(entry) for entry in entries if entry.gaps]


def _is_backup_of(job: Deployment, kind: BackupKind) -> bool:
    return job.parameters["kind"] == kind or bool(job.parameters["if_changed"])


def _back_up_store(
    store: StoreName, kind: BackupKind, source: str | None, *, proof: bool, is_primary: bool = False
) -> list[CatalogueEntry]:
    from tiering.backup import MAIN, BackupSteps, api, choose_sources

    settings, catalogue = api.open_configured_catalogue()
    steps = BackupSteps(settings, catalogue)
    entries = []
    problems: list[errors.TieringError] = []
    for source_name in choose_sources(settings, store, source) or [MAIN]:  # whose error says what is not configured
        try:
            if is_primary:
                steps.make_primary(store, source_name)
            entries.append(_back_up_source(steps, store, kind, source_name, proof=proof))
        except errors.TieringError as exc:  # the other server still needs its backup
            problems.append(exc)
    if entries:
        _update_catalogue_table(settings, catalogue)
    if problems:
        output.notes(f"{store}/{entry.backup.source}: {entry.backup.backup_id} is {entry.label}." for entry in entries)
        output.notes(problems[1:])
        raise problems[0]
    return entries


def _back_up_source(
    steps: BackupSteps, store: StoreName, kind: BackupKind, source: str, *, proof: bool
) -> CatalogueEntry:
    with output.progress(f"backing up {store}/{source}") as advance:
        new_backup = steps.take(store, kind, source, advance)
    try:
        if proof:
            with output.progress(f"test-restoring {new_backup.backup_id}") as advance:
                steps.prove(new_backup, advance)
        else:
            with output.progress(f"verifying {new_backup.backup_id}") as advance:
                steps.verify(new_backup, advance)
    except errors.TieringError:
        _update_catalogue_table(steps.settings, steps.catalogue)  # the monitor's metrics are read from that table
        raise
    output.notes(steps.list_caveats(new_backup))
    return steps.catalogue.entry(new_backup.backup_id)


@backups_app.command("verify")
def verify(
    backup_id: Annotated[
        str | None,
        typer.Argument(
            help="The ID of the backup to verify. By default, the newest backup of each server is verified."
        ),
    ] = None,
    store: StoreOption = None,
    proof: Annotated[
        bool, typer.Option("--prove", help="Test the backup by restoring it to a temporary server.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Verify a backup and the WAL or oplog that it needs.

    The command reads every byte of the backup. The exit code is 3 if the backup is damaged.

    Examples:
        tiering backups verify
        tiering backups verify --store redis --prove
        tiering backups verify 20261123T020000Z-full-0a1b2c
    """
    from tiering.backup import BackupSteps, api

    problems = []
    with open_job_log("tiering backups verify") as log:
        settings, catalogue = api.open_configured_catalogue()
        steps = BackupSteps(settings, catalogue, reads_all=True)
        entries = steps.choose_backups(store, backup_id)
        for store_name in dict.fromkeys(entry.backup.store for entry in entries):
            with log.attempt(log.select("test-restore", store=store_name) if proof else []) as store_problems:
                of_store = [entry for entry in entries if entry.backup.store is store_name]
                store_problems += _verify_entries(steps, of_store, proof=proof)
            problems += store_problems
    _update_catalogue_table(settings, catalogue)
    checked_entries = [catalogue.entry(entry.backup.backup_id) for entry in entries]
    document = {
        "backups": [_entry_document(entry) for entry in checked_entries],
        "problems": [str(problem) for problem in problems],
    }
    output.emit(document, as_json, *_entry_tables(checked_entries, datetime.now(UTC)))
    output.exit_on_problems([*problems, *_describe_gaps(checked_entries)], output.DIFFERENCES)


def _verify_entries(steps: BackupSteps, entries: list[CatalogueEntry], *, proof: bool) -> list[errors.TieringError]:
    """Verify or test-restore each backup, and return the errors of the damaged ones."""
    problems: list[errors.TieringError] = []
    for entry in entries:
        with output.progress(f"verifying {entry.backup.backup_id}") as advance:
            try:
                if proof:
                    steps.prove(entry.backup, advance)
                else:
                    steps.verify(entry.backup, advance)
            except (errors.VerificationError, errors.NotFound) as exc:
                problems.append(exc)
            except errors.TieringError:
                _update_catalogue_table(steps.settings, steps.catalogue)  # the monitor reads its metrics there
                raise
    return problems


def restore(
    store: Annotated[StoreName, typer.Option(help="Choose the data store to restore.")],
    into: Annotated[
        str,
        typer.Option(
            help="Restore into this empty directory (for PostgreSQL) or to the server at this URL. To read the "
            "URL from an environment variable, write env:NAME. To put lost files back into the lake itself, "
            "write in-place."
        ),
    ],
    to: Annotated[
        str,
        typer.Option(
            help="Restore to this point: `latest`, a time with a time zone, a PostgreSQL LSN or a MongoDB oplog "
            "timestamp."
        ),
    ] = "latest",
    source: Annotated[
        str,
        typer.Option(
            help="Use the backups of this server, as `tiering backups` lists it: main, hot, warm or platform "
            "(the MongoDB of TradingAgents-CN)."
        ),
    ] = "main",
    backup_id: Annotated[
        str | None,
        typer.Option(
            "--backup",
            help="Start from the base backup with this ID. The default is the newest backup that can reach the "
            "time in --to.",
        ),
    ] = None,
    timeline: Annotated[
        str,
        typer.Option(
            help="Follow this timeline, as `tiering backups` lists it. The default is the timeline that "
            "production was on at the time in --to."
        ),
    ] = "",
    cluster: Cluster = "",
    sessions: Sessions = False,
    overwrite: Annotated[
        bool,
        typer.Option("--overwrite", help="Replace any existing data on the server that you restore into."),
    ] = False,
    abort: Annotated[
        bool, typer.Option("--abort", help="Undo a MongoDB restore or recovery that was interrupted.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Restore a backup as a separate copy beside production (PITR).

    This command restores one data store, such as PostgreSQL, to a point in time. The command needs only the backup
    location and the backup key. Tiering does not treat the restored copy as production, and does not back it up.
    The TTL indexes of a MongoDB copy delete nothing.

    The directory or server that you restore into must be empty, unless you pass --overwrite to replace a server's data.

    To replace production, use `tiering recover`. To test your recovery procedure, use `tiering drill`. See
    docs/runbooks/restore.md.

    Examples:
        tiering restore --store postgresql --to 2026-11-22T09:41Z --into /srv/pg
        tiering restore --store mongodb --to latest --into env:RESTORE_URL
        tiering restore --store lake --into in-place
    """
    from tiering.backup import RestoreRequest, api
    from tiering.settings import load_url

    _check_target(to)
    if timeline and store not in api.PITR_STORES:
        raise typer.BadParameter(f"{store} has no timelines", param_hint="--timeline")
    if cluster and store is not StoreName.POSTGRESQL:
        raise typer.BadParameter("this option applies only to postgresql", param_hint="--cluster")
    if abort and store is not StoreName.MONGODB:
        raise typer.BadParameter("this option applies only to mongodb", param_hint="--abort")
    if sessions and store is not StoreName.REDIS:
        raise typer.BadParameter("this option applies only to redis", param_hint="--sessions")
    destination = load_url(into.removeprefix("env:")).get_secret_value() if into.startswith("env:") else into
    if abort:
        summary = api.abort_mongo_restore(destination, datetime.now(UTC))
        output.emit({"aborted": store, "what": summary}, as_json, output.record_table("", {"result": summary}))
        return
    with output.progress(f"restoring {store}/{source}") as advance:
        request = RestoreRequest(
            to, destination, datetime.now(UTC), overwrite, backup_id, advance, with_sessions=sessions
        )
        result = api.restore_store(store, source, request, timeline, cluster)
    summary = str(result)
    table = output.record_table("restored", {"store": store, "result": summary})
    output.emit(
        {"restored": store, "source": source, "to": to, "what": summary, "omitted": result.omitted}, as_json, table
    )
    if result.omitted:
        output.exit_on_problems(
            [f"The restore is incomplete: its backup lacks {', '.join(result.omitted)}."], output.DIFFERENCES
        )


def _check_target(to: str) -> None:
    """Raise BadParameter if the value of --to is a timestamp without a time zone."""
    try:
        moment = datetime.fromisoformat(to)
    except ValueError:
        return
    if moment.utcoffset() is None:
        raise typer.BadParameter(f"{to!r} has no time zone; write {to}Z for UTC", param_hint="--to")


def _update_catalogue_table(settings: Settings, catalogue: Catalogue) -> None:
    """Copy the list of backups from the backup repository to the PostgreSQL table `tiering.backup`.

    The table is only a copy, so a failure is printed instead of raised.
    """
    from tiering.backup import api

    try:
        api.mirror_catalogue(settings, catalogue)
    except (errors.TransientError, errors.PermanentError) as exc:
        output.note(f"could not update the table tiering.backup in PostgreSQL: {exc}")


def _entry_document(entry: CatalogueEntry) -> dict[str, object]:
    backup = entry.backup
    return {
        "backup_id": backup.backup_id, "store": backup.store, "source": backup.source, "kind": backup.kind,
        "state": entry.label, "is_recoverable": entry.is_recoverable, "parent_id": backup.parent_id,
        "began_at": backup.began_at, "ended_at": backup.ended_at,
        "begins": backup.begins, "ends": backup.ends, "size_bytes": backup.size_bytes,
        "stored_bytes": backup.stored_bytes, "proven_at": entry.proven_at, "problem": entry.problem,
        "not_compared": entry.not_compared, "unread": entry.unread, "omitted": backup.omitted,
        **{fact: backup.facts[fact] for fact in ("consistency", "left_out") if fact in backup.facts},
    }  # fmt: skip


def _entry_tables(entries: list[CatalogueEntry], now: datetime) -> list[output.Table]:
    """Return a table that lists the backups, and a second table of what they do not cover, if there is anything."""
    ids_by_caveat: dict[tuple[str, str], list[str]] = {}
    for entry in entries:
        backup = entry.backup
        for caveat in entry.caveats:
            ids_by_caveat.setdefault((f"{backup.store}/{backup.source}", caveat), []).append(backup.backup_id)
    rows = []
    for (source, caveat), ids in ids_by_caveat.items():
        rows.append((source, ids[-1] if len(ids) == 1 else f"{ids[-1]} and {len(ids) - 1:,} earlier", caveat))
    tables = [_entries_table(entries, now)]
    if rows:
        tables.append(output.Table("not covered", ["source", "backup", "caveat"], rows))
    return tables


def _entries_table(entries: list[CatalogueEntry], now: datetime) -> output.Table:
    headers = ["store", "source", "backup", "state", "size", "stored", "age", "parent", "problem"]
    rows = [
        (
            entry.backup.store, entry.backup.source, entry.backup.backup_id, entry.label,
            format_bytes(entry.backup.size_bytes), format_bytes(entry.backup.stored_bytes),
            _format_age(now - entry.backup.ended_at), entry.backup.parent_id or "", entry.problem,
        )
        for entry in entries
    ]  # fmt: skip
    return output.Table("backups", headers, rows, ["parent", "stored", "source", "size", "age"])


def _find_pauses(due: list[BackupDue]) -> dict[BackupDue, str]:
    """Map each scheduled backup that is paused in Prefect to the cause of the pause."""
    from tiering.monitor import read_pause_causes

    causes = read_pause_causes()
    deployments = {item: f"backup/{item.store}-{item.kind}".replace("_", "-") for item in due}
    return {item: causes[name] for item, name in deployments.items() if name in causes}


def _due_table(due: list[BackupDue], pauses: dict[BackupDue, str]) -> output.Table:
    rows = [
        (item.store, item.kind, pauses.get(item, item.next_at), "MISSING" if item.is_overdue else "") for item in due
    ]
    return output.Table("schedule", ["store", "kind", "next", "previous"], rows)


def _format_age(age: timedelta) -> str:
    if -age > CLOCK_AHEAD_MAX:
        return "future"
    hours = max(0.0, age.total_seconds()) / 3600
    return f"{hours / 24:.1f} d" if hours >= 48 else f"{hours:.1f} h"


@stream_app.command("postgresql")
def stream_postgresql(
    source: Source = None,
    slot: Annotated[
        str,
        typer.Option(
            help="Use this PostgreSQL replication slot. The replication slot is created if it does not exist."
        ),
    ] = "tiering",
    name: Annotated[
        str,
        typer.Option(
            help="Connect with this application_name. If you list this application_name in "
            "synchronous_standby_names, every commit waits until it is archived."
        ),
    ] = "tiering",
    full: FullOnGap = True,
    as_json: Json = False,
) -> None:
    """Stream PostgreSQL's WAL to the backup location.

    Run this command as a long-running service. On SIGTERM or Ctrl-C, the command stores the WAL that it has received
    and then exits. If the archive has a gap or falls behind, a warning appears on stderr within a minute.

    Examples:
        tiering stream postgresql
        tiering stream postgresql --source warm --no-full
    """
    from tiering.backup import WalArchiveService
    from tiering.backup.api import check_archiving_policy

    service = WalArchiveService(output.note, source, slot, name, full)
    check_archiving_policy(StoreName.POSTGRESQL, output.note)
    document = run_in_foreground(service)
    output.emit(document, as_json, output.record_table("streamed", document))


@stream_app.command("mongodb")
def stream_mongodb(source: Source = None, full: FullOnGap = True, as_json: Json = False) -> None:
    """Stream MongoDB's oplog to the backup location.

    Run this command as a long-running service, and stop it with SIGTERM or Ctrl-C. Majority-committed oplog entries are
    archived within a second or two. Gaps in the archive are reported on stderr.

    If no backup exists on which the oplog could be replayed, the command takes a backup. After a restore, the new oplog
    is archived separately, and the earlier archive is kept.

    Examples:
        tiering stream mongodb
        tiering stream mongodb --source warm --no-full
    """
    from tiering.backup import OplogArchiveService
    from tiering.backup.api import check_archiving_policy

    service = OplogArchiveService(output.note, source, full)
    check_archiving_policy(StoreName.MONGODB, output.note)
    document = run_in_foreground(service)
    output.emit(document, as_json, output.record_table("archived", document))


def wal_push(
    path: Annotated[
        Path, typer.Argument(help="The path of the WAL file to archive. PostgreSQL substitutes this path for %p.")
    ],
    source: WalSource = "main",
    as_json: Json = False,
) -> None:
    """Archive one WAL segment, as PostgreSQL's archive_command.

    If you do not stream the WAL, set `archive_command = 'tiering wal-push %p'` in postgresql.conf. An archived file is
    never overwritten.

    Examples:
        tiering wal-push pg_wal/000000010000000000000002
    """
    from tiering.backup import open_catalogue, push_wal_file

    summary = push_wal_file(open_catalogue(), source, path)
    output.emit(
        {"file": path.name, "done": summary}, as_json, output.record_table("", {"file": path.name, "result": summary})
    )


def wal_fetch(
    name: Annotated[
        str, typer.Argument(help="The name of the WAL file to fetch. PostgreSQL substitutes this name for %f.")
    ],
    path: Annotated[
        Path, typer.Argument(help="The path to write the WAL file to. PostgreSQL substitutes this path for %p.")
    ],
    source: WalSource = "main",
) -> None:
    """Fetch one WAL segment, as PostgreSQL's restore_command.

    Set `restore_command = 'tiering wal-fetch %f %p'` in postgresql.conf, for example on a standby. The exit code is 0
    if the file was fetched and verified, and 1 if the archive ends before this file. The exit code is 200 for any
    failure except the end of the archive, so that PostgreSQL stops instead of mistaking an outage or a gap for the end
    of the WAL.

    Examples:
        tiering wal-fetch 000000010000000000000002 pg_wal/RECOVERYXLOG
    """
    from tiering.backup import ABORT_RECOVERY, fetch_wal_file, open_catalogue

    try:
        is_delivered = fetch_wal_file(open_catalogue(), source, name, path)
    except (errors.TieringError, OSError) as exc:
        output.print_error(exc, False)
        sys.exit(ABORT_RECOVERY)
    sys.exit(0 if is_delivered else 1)
