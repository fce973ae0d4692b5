"""Commands for disaster recovery: `drill`, `recover`, `evidence` and `heartbeat`."""

from __future__ import annotations

import math
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import Json, instant, run_in_foreground
from tiering.model.incident import Incident

if TYPE_CHECKING:
    from tiering.model.recovery import DrillReport

evidence_app = typer.Typer(help="Signed records of drills.", no_args_is_help=True)


def drill(
    tier: Annotated[int, typer.Option(help="1 is the first to come back.", min=1, max=3)] = 1,
    incident: Annotated[Incident, typer.Option(help="That is assumed.")] = Incident.COMPLETE_OUTAGE,
    seed: Annotated[int | None, typer.Option(help="Of the random point and of what fails.  [of the day]")] = None,
    at: Annotated[
        str | None, typer.Option("--at", help="When it is assumed to have happened, with time zone.  [now]")
    ] = None,
    check: Annotated[
        str | None, typer.Option(help="Of data corruption: a SELECT that returns rows only where data is wrong.")
    ] = None,
    evidence: Annotated[Path | None, typer.Option(help="Write the signed record to this file too.")] = None,
    regions: Annotated[bool, typer.Option("--regions", help="Drill the failover to another region instead.")] = False,
    as_json: Json = False,
) -> None:
    """Bring a tier back from the backup bucket alone, on servers of its own; measure, judge, sign, tell.

    Needs bucket and key (TIERING_S3_*, TIERING_BACKUP_BUCKET, TIERING_BACKUP_KEY), and nothing of the primary. Exit
    code 1: the drill failed, for the reasons it names.

    Examples: `tiering drill --tier 1 --incident complete_outage` · `tiering drill --incident data_corruption --check
    "SELECT 1 FROM hot.positions WHERE quantity < 0"`
    """
    from tiering.recovery import api as cli_kit
    from tiering.recovery.notify import Notice
    from tiering.recovery.plan import report as drill_report

    now = instant(at) if at else datetime.now(UTC)
    with out.progress("drilling a failover" if regions else f"drilling tier {tier}: {incident}") as advance:
        seed = now.toordinal() if seed is None else seed
        report = _drill_regions(now) if regions else cli_kit.drill(tier, incident, seed, now, check)
        advance(1, "done", 1)
    kept = cli_kit.keep_evidence(report, evidence)
    title, body = drill_report.title_of(report), drill_report.summary_of(report)
    notices = cli_kit.tell(Notice(title, body, report.passed))
    document = drill_report.document_of(report) | {"evidence": kept, "told": notices}
    out.emit(document, as_json, *_tables(report))
    for notice in notices:
        if notice.problem:
            out.note(f"not told by {notice.channel}: {notice.problem}")
    out.note(f"{title}. Evidence: {kept}")
    for action in drill_report.actions_of(report) if not report.passed else ():
        out.note(f"next: {action}")
    if not report.passed:
        raise typer.Exit(out.FAILED)


def _drill_regions(now: datetime) -> DrillReport:
    from tiering.regions.api.drill import drill_regions
    from tiering.settings import load_settings

    if report := drill_regions(load_settings(), now):
        return report
    hint = "Write where another one's stores are (docs/guides/regions.md)."
    raise errors.SettingsError("drill", "a failover", "there is only one region", hint)


def _tables(report: DrillReport) -> list[out.Table]:
    from tiering.recovery.plan import report as drill_report

    def seconds(length: timedelta | None) -> float | None:
        return length.total_seconds() if length is not None else None

    measured = [
        (
            str(result.component),
            "met" if result.is_met else "MISSED",
            seconds(result.rto),
            seconds(result.rto_objective),
        )
        + (seconds(result.rpo), seconds(result.rpo_objective))
        for result in report.measured
    ]
    heads = ["component", "result", "RTO s", "promised s", "RPO s", "promised s"]
    tables = [out.table_of(drill_report.title_of(report), heads, measured)]
    phases = [(phase.name, phase.subject, phase.seconds) for phase in report.phases]
    tables.append(out.table_of("where the time went", ["phase", "of", "seconds"], phases))
    if report.defects:
        rows = [(defect.code, defect.subject, defect.text) for defect in report.defects]
        tables.append(out.table_of("defects", ["code", "of", "what"], rows))
    return tables


def recover(
    to: Annotated[str, typer.Option(help="The moment, with time zone, or `latest`.")],
    into: Annotated[list[str], typer.Option(help="STORE=PLACE, several times: postgresql=DIR.")],
    approve: Annotated[
        str, typer.Option(help="Your name: what lives in these places may be overwritten; needs --confirm.")
    ] = "",
    confirm: Annotated[str, typer.Option(help="The words that the plan shows.")] = "",
    as_json: Json = False,
) -> None:
    """Bring stores back for good, into the places given. Without --approve it shows the plan and writes nothing.

    A place that is empty needs no approval; one that lives does, in the words that the plan shows.

    Example: `tiering recover --to latest --into postgresql=/srv/pg --into redis=/srv/redis`
    """
    from tiering.recovery import api as cli_kit

    places = dict(item.partition("=")[::2] for item in into)
    plan = cli_kit.plan_recovery(to, places)
    out.note(plan.markdown)
    if plan.needs_approval and (not approve or confirm != plan.phrase):
        hint = f"--approve NAME --confirm {plan.phrase!r}"
        raise errors.HeldError("recover", plan.moment, "a place lives, and nobody approved", f"Add {hint}.")
    done = cli_kit.recover(to, places, plan, approve)
    rows = [(str(result.store), result.place, result.is_good, result.text) for result in done]
    out.emit({"recovered": done}, as_json, out.table_of("recovered", ["store", "into", "good", "what"], rows))
    if not all(result.is_good for result in done):
        raise typer.Exit(out.FAILED)


@evidence_app.command("verify")
def verify_evidence(
    file: Annotated[Path, typer.Argument(help="A record, as `tiering drill --evidence FILE` wrote it.")],
    public_key: Annotated[
        str | None, typer.Option(help="The key to trust, base64; default: made from this machine's backup key.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Tell whether a record is exactly what was signed. Exit code 3: it is not.

    Example: `tiering evidence verify build/drill.json --public-key …`
    """
    from tiering.recovery import api as cli_kit
    from tiering.recovery import evidence

    trusted = [public_key] if public_key else cli_kit.trusted_keys()
    try:
        document = evidence.verify(file.read_bytes(), trusted)
    except OSError as exc:
        raise typer.BadParameter(f"{file}: {exc.strerror}") from exc
    except errors.CorruptCopy as exc:
        out.say_error(exc, as_json)
        raise typer.Exit(out.DIFFERENCES) from exc
    rows = [(document["drill_id"], document["passed"], ", ".join(document["failed_by"]))]
    out.emit(
        {"verified": True, "document": document}, as_json, out.table_of("genuine", ["drill", "passed", "why"], rows)
    )


@evidence_app.command("list")
def list_evidence(as_json: Json = False) -> None:
    """List every record of the vault, each verified, and that none was taken out between.

    Example: `tiering evidence list`
    """
    from tiering.recovery import api as cli_kit

    rows = [(key, document["passed"], ", ".join(document["failed_by"])) for key, document in cli_kit.history()]
    document = [dict(zip(("record", "passed", "failed_by"), row, strict=True)) for row in rows]
    out.emit({"evidence": document}, as_json, out.table_of("evidence", ["record", "passed", "why not"], rows))


@evidence_app.command("key")
def show_key(as_json: Json = False) -> None:
    """Show the public key that verifies evidence: give it to auditors.

    Example: `tiering evidence key`
    """
    from tiering.recovery import api as cli_kit

    keys = cli_kit.trusted_keys()
    out.emit({"public_keys": keys}, as_json, out.table_of("", ["public key"], [(key,) for key in keys]))


def heartbeat(
    new_chain: Annotated[
        bool, typer.Option("--new-chain", help="Begin another history, after a restore made the stores disagree.")
    ] = False,
    seconds: Annotated[float | None, typer.Option(help="End after so long.  [never]", min=1)] = None,
    as_json: Json = False,
) -> None:
    """Write a hash-chained row a second into every store, and keep in the vault what the servers look like.

    Drills and recoveries read from it how far a restore reaches, whether it is exact, and whether it is sound. Run it
    once, beside the primary, as a service; it brings stores level that were away.

    Example: `tiering heartbeat` · `tiering heartbeat --seconds 60`
    """
    from tiering.recovery.heartbeat_service import Heartbeat

    service = Heartbeat(out.note, new_chain, math.inf if seconds is None else seconds)
    document, rows = run_in_foreground(service), service.rows()
    out.emit(document, as_json, out.table_of("heartbeat", ["store", "last", "problem"], rows))
    if any(problem for *_, problem in rows):
        raise typer.Exit(out.FAILED)
