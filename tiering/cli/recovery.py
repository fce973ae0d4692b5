"""Commands for disaster recovery: `drill`, `recover`, `evidence` and `heartbeat`."""

from __future__ import annotations

import math
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import Cluster, Json, Sessions, actor, confirm_sessions, parse_time_option, run_in_foreground
from tiering.cli.reconcile import reconciled_tables
from tiering.model.incident import Incident

if TYPE_CHECKING:
    from tiering.model.recovery import DrillReport, RecoveryOutcome
    from tiering.recovery import RecoveryPlan

Target = Annotated[str, typer.Option(help="Recovery target: `latest` or a time with zone.")]
Timeline = Annotated[
    int | None, typer.Option(help="The PostgreSQL timeline. Default: the primary's at the target.", min=1)
]
Approve = Annotated[str, typer.Option(help="Your name, to allow overwriting data; requires --confirm.")]
Confirm = Annotated[str, typer.Option(help="The confirmation phrase from the plan.")]

evidence_app = typer.Typer(help="List and verify signed drill reports.", no_args_is_help=True)


def drill(
    tier: Annotated[int, typer.Option(help="The recovery tier; 1 is restored first.", min=1)] = 1,
    incident: Annotated[
        Incident,
        typer.Option(
            metavar="<incident>", help="complete_outage, partial_outage, data_corruption or performance_degradation."
        ),
    ] = Incident.COMPLETE_OUTAGE,
    seed: Annotated[int | None, typer.Option(help="Picks the recovery point and what fails. Default: by date.")] = None,
    at: Annotated[
        str | None, typer.Option("--at", metavar="<time>", help="Time of the incident. Default: now.")
    ] = None,
    check: Annotated[
        str | None, typer.Option(metavar="<sql>", help="For data_corruption: a SELECT that returns only bad rows.")
    ] = None,
    evidence: Annotated[Path | None, typer.Option(help="Also write the signed report to this file.")] = None,
    regions: Annotated[bool, typer.Option("--regions", help="Drill a region failover instead.")] = False,
    as_json: Json = False,
) -> None:
    r"""Run a disaster recovery drill and measure RTO and RPO.

    Restores a recovery tier from the backups to temporary servers, compares the result with the objectives, signs
    the report and sends notifications. Requires only the backup location and TIERING_BACKUP_KEY, not the primary. Exits
    with 1 and the reasons if the drill fails. See docs/runbooks/drill.md.

    Examples:
        tiering drill --tier 1 --incident complete_outage
        tiering drill --incident data_corruption \
            --check "SELECT 1 FROM hot.positions WHERE quantity < 0"
        tiering drill --regions
    """
    from tiering.recovery import Notice, api
    from tiering.recovery.plan import actions_of, describe_incident, document_of, summarize_drill, title_of

    now = parse_time_option(at or None)
    incident_at = now if at else None
    with output.progress("drilling a failover" if regions else f"drilling tier {tier}: {incident}") as advance:
        report = _drill_regions(now) if regions else api.run_configured_drill(tier, incident, seed, incident_at, check)
        advance(1, "done", 1)
    evidence_key = api.store_evidence(report, evidence)
    title = title_of(report)
    body = summarize_drill(report)
    notices = api.send_notice(Notice(title, body, report.passed))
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
    hint = "Configure a second region (docs/guides/regions.md)."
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
    context: typer.Context,
    to: Target = "",
    into: Annotated[
        list[str] | None, typer.Option(metavar="<store=destination>", help="Repeat for each store.")
    ] = None,
    timeline: Timeline = None,
    cluster: Cluster = "",
    sessions: Sessions = True,
    approve: Approve = "",
    confirm: Confirm = "",
    finish: Annotated[bool, typer.Option("--finish", help="Finish a recovery after starting its servers.")] = False,
    as_json: Json = False,
) -> None:
    r"""Recover several stores from backups after a disaster.

    Prints the plan first. Empty destinations are restored without approval. If a destination has data, nothing is
    written unless you pass --approve, and --confirm with the phrase from the plan.

    A destination is a directory for postgresql, application_data and configuration, and the URL of a running server
    or env:NAME for mongodb, redis and lake. A logical backup of postgresql needs the URL of an empty database.
    `lake=in-place` repairs the configured buckets.

    A recovery ends by reconciling the stores, starting a new heartbeat chain and taking full backups. Unless PostgreSQL
    is embedded, start it yourself, and then run this with --finish. See docs/runbooks/restore.md.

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
            raise typer.BadParameter("--finish takes no target and no destinations")
        outcome = finish_configured_stores(actor(), reapply_erasures, output.note)
        show_outcome(outcome, as_json, must_be_finished=True)
        return
    if not to or not into:
        raise typer.BadParameter("give --to and --into, or --finish")

    destinations = dict(item.partition("=")[::2] for item in into)
    plan = api.plan_recovery(to, destinations, timeline, cluster, sessions)
    output.note(plan.markdown)
    require_approval(plan, approve, confirm)
    if plan.revives_sessions:
        plan = replace(plan, with_sessions=confirm_sessions(context))
    show_outcome(api.run_recovery(destinations, plan, approve, actor(), reapply_erasures), as_json)


def require_approval(plan: RecoveryPlan, approve: str, confirm: str) -> None:
    """Raise HeldError if a plan overwrites data without a name and its phrase."""
    if plan.needs_approval and (not approve or not plan.is_confirmed_by(confirm)):
        cause = "a destination has data and overwriting it was not approved"
        raise errors.HeldError("recover", plan.moment, cause, f"Add --approve NAME --confirm {plan.phrase!r}.")


def show_outcome(outcome: RecoveryOutcome, as_json: bool, *, must_be_finished: bool = False) -> None:
    """Print the outcome of a recovery, and exit unless it is a success."""
    results = outcome.recovered
    rows = [(str(result.store), result.place, result.is_good, result.text) for result in results]
    tables = [output.Table("recovered", ["store", "destination", "ok", "detail"], rows)] if rows else []
    output.emit(outcome, as_json, *tables, *(reconciled_tables(outcome.reconciled) if outcome.reconciled else ()))
    for remark in outcome.remarks:
        output.note(remark)
    if outcome.failures or (must_be_finished and outcome.unfinished):
        raise typer.Exit(output.FAILED)
    if outcome.loss:
        raise typer.Exit(output.DIFFERENCES)


@evidence_app.command("verify")
def verify_evidence(
    file: Annotated[Path, typer.Argument(help="A report written by `tiering drill --evidence FILE`.")],
    public_key: Annotated[
        str | None, typer.Option(help="The key to trust, in base64. Default: derived from the backup key.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Verify the signature of a drill report.

    Exits with 3 if the report is not exactly what was signed.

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
    """List the reports in the vault.

    Verifies each signature, and that no report was removed from the chain.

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
        bool, typer.Option("--new-chain", help="Start a new chain, if the stores disagree after a restore.")
    ] = False,
    seconds: Annotated[float | None, typer.Option(help="Exit after this many seconds.", min=1)] = None,
    as_json: Json = False,
) -> None:
    """Write the heartbeat that drills use to measure data loss.

    Writes one hash-chained row per second to every store, and records a description of the servers in the vault. Drills
    and recoveries use both to determine how far a restore reaches and whether it is exact and intact. Run one instance
    as a service next to the primary. It catches up stores that were unavailable.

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
