"""Commands for disaster recovery: `drill`, `recover`, `evidence` and `heartbeat`."""

from __future__ import annotations

import math
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import Cluster, Json, Sessions, actor, parse_time_option, run_in_foreground
from tiering.cli.jobs import is_delivered, open_job_log
from tiering.cli.reconcile import reconciled_tables
from tiering.model.incident import Incident

if TYPE_CHECKING:
    from tiering.model.recovery import DrillReport, RecoveryOutcome
    from tiering.recovery import RecoveryPlan

Target = Annotated[
    str,
    typer.Option(
        help="Recover to this time, which must include a time zone. Pass `latest` for the most recent recoverable "
        "state."
    ),
]
Timeline = Annotated[
    int | None,
    typer.Option(
        help="Follow this PostgreSQL timeline. The default is the timeline that production was on at the time in --to.",
        min=1,
    ),
]
Approve = Annotated[
    str, typer.Option(help="Give your name to approve overwriting existing data. This option requires --confirm.")
]
Confirm = Annotated[
    str, typer.Option(help="Confirm the recovery by repeating the phrase that the command printed with its plan.")
]

evidence_app = typer.Typer(help="List and verify the signed reports of recovery drills.", no_args_is_help=True)


def drill(
    tier: Annotated[
        int,
        typer.Option(
            help="Test this recovery group (data with the same recovery objectives in the policy file). "
            "Group 1 contains the data that must be restored first.",
            min=1,
        ),
    ] = 1,
    incident: Annotated[
        Incident,
        typer.Option(
            metavar="<incident>",
            help="Simulate this incident: complete_outage, partial_outage, data_corruption or performance_degradation.",
        ),
    ] = Incident.COMPLETE_OUTAGE,
    seed: Annotated[
        int | None,
        typer.Option(
            help="Use this random seed to choose the recovery time and the simulated failure. By default, the seed "
            "is derived from the date."
        ),
    ] = None,
    at: Annotated[
        str | None,
        typer.Option(
            "--at",
            metavar="<time>",
            help="Simulate an incident at this time instead of now. The drill still saves its report and sends "
            "notifications: these changes are real and happen now.",
        ),
    ] = None,
    check: Annotated[
        str | None,
        typer.Option(
            metavar="<sql>",
            help="With `--incident data_corruption`, detect the corruption with this SELECT. The SELECT must "
            "return only corrupt rows.",
        ),
    ] = None,
    evidence: Annotated[Path | None, typer.Option(help="Write a copy of the signed report to this file.")] = None,
    regions: Annotated[
        bool,
        typer.Option("--regions", help="Test a failover to the standby region, instead of a restore from backups."),
    ] = False,
    as_json: Json = False,
) -> None:
    r"""Run a disaster recovery drill and measure RTO and RPO.

    The drill restores backups to temporary servers. The drill compares the recovery time (RTO) and the data loss (RPO)
    with your objectives, signs a report and sends notifications. The command needs only the backup location and
    TIERING_BACKUP_KEY, and no access to production. The exit code is 1 if the drill fails, and the output gives the
    reasons. See docs/runbooks/drill.md.

    Examples:
        tiering drill --tier 1 --incident complete_outage
        tiering drill --incident data_corruption \
            --check "SELECT 1 FROM orders WHERE total < 0"
        tiering drill --regions
    """
    from tiering.recovery import Notice, api
    from tiering.recovery.plan import actions_of, describe_incident, document_of, summarize_drill, title_of

    now = parse_time_option(at or None)
    incident_at = now if at else None
    with (
        open_job_log("tiering drill") as log,
        log.attempt(log.select("region-drill") if regions else log.select("dr-drill", tier=tier)) as problems,
    ):
        with output.progress("drilling a failover" if regions else f"drilling tier {tier}: {incident}") as advance:
            report = (
                _drill_regions(now) if regions else api.run_configured_drill(tier, incident, seed, incident_at, check)
            )
            advance(1, "done", 1)
        evidence_key = api.store_evidence(report, evidence)
        title = title_of(report)
        notices = api.send_notice(Notice(title, summarize_drill(report), report.passed))
        log.has_notified = is_delivered(notices)
        if not report.passed:
            problems.append(title)
    document = document_of(report) | {"evidence": evidence_key, "told": notices}
    output.emit(document, as_json, *_drill_tables(report, title))
    for notice in notices:
        if notice.problem:
            output.note(f"could not notify {notice.channel}: {notice.problem}")
    output.note(describe_incident(report))
    output.note(f"{title}. Evidence: {evidence_key}")
    if not report.passed:
        for action in actions_of(report):
            output.note(f"next: {action}")
        raise typer.Exit(output.FAILED)


def _drill_regions(now: datetime) -> DrillReport:
    from tiering.regions import drill_regions
    from tiering.settings import load_settings

    if report := drill_regions(load_settings(), now):
        return report
    hint = "Configure a second region (docs/optional/regions.md)."
    raise errors.SettingsError("drill", "a failover", "there is only one region", hint)


def _drill_tables(report: DrillReport, title: str) -> list[output.Table]:
    measured = []
    for result in report.measured:
        times = (result.rto, result.rto_objective, result.rpo, result.rpo_objective)
        seconds = (None if time is None else time.total_seconds() for time in times)
        verdict = "met" if result.is_met else "MISSED"
        if result.rpo_borrowed_from:
            verdict += f"; RPO borrowed from {result.rpo_borrowed_from}"
        measured.append((str(result.component), verdict, *seconds))
    headers = ["component", "result", "RTO (s)", "RTO objective", "RPO (s)", "RPO objective"]
    tables = [output.Table(title, headers, measured, keep_empty=True)]
    phases = [(phase.name, phase.subject, phase.seconds) for phase in report.phases]
    tables.append(output.Table("phases", ["phase", "subject", "seconds"], phases))
    points = [(point.pick, f"{point.at:%Y-%m-%dT%H:%M:%SZ}") for point in report.points]
    tables += [output.Table("recovery points", ["point", "time"], points)] if points else []
    if report.notes:
        tables.append(output.Table("notes", ["note"], [(note,) for note in report.notes]))
    if report.defects:
        rows = [(defect.code, defect.subject, defect.text) for defect in report.defects]
        tables.append(output.Table("defects", ["code", "subject", "detail"], rows))
    return tables


def recover(
    to: Target = "",
    into: Annotated[
        list[str] | None,
        typer.Option(
            metavar="<store=destination>",
            help="Restore a data store into this directory or server, such as postgresql=/srv/pg. Repeat the "
            "option for each data store.",
        ),
    ] = None,
    timeline: Timeline = None,
    cluster: Cluster = "",
    sessions: Sessions = False,
    approve: Approve = "",
    confirm: Confirm = "",
    finish: Annotated[
        bool,
        typer.Option("--finish", help="Run the last steps of a recovery, after you have started the restored servers."),
    ] = False,
    as_json: Json = False,
) -> None:
    r"""Replace production with its state at an earlier time (PITR).

    The command restores one or more data stores from backups, and prints its plan first. You do not need --approve to
    restore into an empty directory or server. If a directory or server in --into already contains data, nothing is
    written unless you pass --approve with your name and --confirm with the phrase from the plan.

    For postgresql, application_data and configuration, --into takes a directory. For mongodb, redis and lake (the moved
    data on S3), --into takes the URL of a running server, or env:NAME to read the URL from an environment variable. To
    restore a logical backup (pg_dump) of PostgreSQL, give --into the URL of an empty database. To repair the configured
    S3 buckets, pass `--into lake=in-place`.

    After the restore, Tiering makes the data stores consistent, restarts the heartbeat that measures data loss, and
    takes full backups. If you run your own PostgreSQL server, start it yourself after the restore, and then run this
    command with --finish. See docs/runbooks/restore.md.

    Examples:
        tiering recover --to latest \
            --into postgresql=/srv/pg --into redis=env:NEW_REDIS_URL
        tiering recover --finish
        tiering recover --to 2026-11-22T09:41Z \
            --into postgresql=.stack/postgres --into lake=in-place
    """
    from tiering.erasure.api import reapply_erasures
    from tiering.recovery import api, finish_configured_stores

    if finish:
        if to or into or timeline or cluster:
            raise typer.BadParameter("--finish cannot be combined with --to, --into, --timeline or --cluster")
        outcome = finish_configured_stores(actor(), reapply_erasures, output.note)
        show_outcome(outcome, as_json, must_be_finished=True)
        return
    if not to or not into:
        raise typer.BadParameter("give --to and --into, or --finish")

    destinations = dict(item.partition("=")[::2] for item in into)
    plan = api.plan_recovery(to, destinations, timeline, cluster, sessions)
    output.note(plan.markdown)
    require_approval(plan, approve, confirm)
    show_outcome(api.run_recovery(destinations, plan, approve, actor(), reapply_erasures), as_json)


def require_approval(plan: RecoveryPlan, approve: str, confirm: str) -> None:
    """Raise HeldError if a plan would overwrite data, unless --approve and the right --confirm phrase are given."""
    if plan.needs_approval and (not approve or not plan.is_confirmed_by(confirm)):
        cause = "a destination already contains data, and overwriting it was not approved"
        raise errors.HeldError(
            "recover", plan.moment, cause, f"To overwrite that data, add --approve NAME --confirm {plan.phrase!r}."
        )


def show_outcome(outcome: RecoveryOutcome, as_json: bool, *, must_be_finished: bool = False) -> None:
    """Print the outcome of a recovery. Exit with code 1 if it failed, or with code 3 if data was lost."""
    results = outcome.recovered
    rows = [(str(result.store), result.place, result.is_good, result.text) for result in results]
    tables = [output.Table("recovered", ["store", "destination", "ok", "detail"], rows)] if rows else []
    output.emit(outcome, as_json, *tables, *(reconciled_tables(outcome.reconciled) if outcome.reconciled else ()))
    for remark in outcome.remarks:
        output.note(remark)
    if outcome.failures or (must_be_finished and outcome.unfinished):
        raise typer.Exit(output.FAILED)
    if outcome.loss:
        output.note(f"The data was {outcome.loss}.")
        raise typer.Exit(output.DIFFERENCES)


@evidence_app.command("verify")
def verify_evidence(
    file: Annotated[Path, typer.Argument(help="A report written by `tiering drill --evidence FILE`.")],
    public_key: Annotated[
        str | None,
        typer.Option(
            help="Verify the signature with this public key, in base64. By default, the key is derived from the "
            "backup key."
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Verify the signature of a drill report.

    The exit code is 3 if the report was changed after it was signed.

    Examples:
        tiering evidence verify build/drill.json
    """
    from tiering.recovery import api, verify_evidence_record

    trusted = [public_key] if public_key else api.trusted_keys()
    try:
        document = verify_evidence_record(file.read_bytes(), trusted)
    except OSError as exc:
        raise typer.BadParameter(f"{file}: {exc.strerror}") from exc
    except errors.CorruptCopy as exc:
        output.print_error(exc, as_json)
        raise typer.Exit(output.DIFFERENCES) from exc
    rows = [(document["drill_id"], document.get("incident_at"), document["passed"], ", ".join(document["failed_by"]))]
    table = output.Table("signature is valid", ["drill", "incident at", "passed", "failures"], rows)
    output.emit({"verified": True, "document": document}, as_json, table)


@evidence_app.command("list")
def list_evidence(as_json: Json = False) -> None:
    """List the drill reports that are stored with the backups.

    The command verifies the signature of each report, and checks that no report is missing from the sequence.

    Examples:
        tiering evidence list
    """
    from tiering.recovery import api

    rows = [
        (key, document["passed"], ", ".join(document["failed_by"])) for key, document in api.read_evidence_history()
    ]
    document = [dict(zip(("record", "passed", "failed_by"), row, strict=True)) for row in rows]
    output.emit({"evidence": document}, as_json, output.Table("evidence", ["report", "passed", "failures"], rows))


@evidence_app.command("key")
def show_key(as_json: Json = False) -> None:
    """Print the public key that auditors need to verify reports.

    Examples:
        tiering evidence key
    """
    from tiering.recovery import api

    keys = api.trusted_keys()
    output.emit_text({"public_keys": keys}, as_json, keys[0])
    if not as_json:
        output.notes(f"Earlier reports may be signed with {key}" for key in keys[1:])


def heartbeat(
    new_chain: Annotated[
        bool,
        typer.Option(
            "--new-chain",
            help="Start a new sequence of heartbeats (the rows that Tiering writes every second to measure "
            "data loss). Use this option if the data stores have different heartbeats after a restore.",
        ),
    ] = False,
    seconds: Annotated[float | None, typer.Option(help="Exit after this many seconds.", min=1)] = None,
    as_json: Json = False,
) -> None:
    """Write the heartbeat that drills use to measure data loss.

    The command writes one small row per second to every data store. The command saves a description of the servers'
    schemas with the backups. After a restore, Tiering uses the heartbeat rows and the saved schemas to find out which
    time was reached and whether the data is intact.

    Run exactly one instance as a service, near your primary servers. If a data store was unavailable, the heartbeat
    rows that it missed are written when it is available again.

    Examples:
        tiering heartbeat
        tiering heartbeat --seconds 60
    """
    from tiering.recovery import HeartbeatService

    service = HeartbeatService(output.note, new_chain, math.inf if seconds is None else seconds)
    document = run_in_foreground(service)
    rows = service.rows()
    output.emit(document, as_json, output.Table("heartbeat", ["store", "last", "problem"], rows))
    if any(problem for *_, problem in rows):
        raise typer.Exit(output.FAILED)
