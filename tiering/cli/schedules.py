"""`tiering schedules`: show the Prefect schedules derived from the policy file, without a Prefect server."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import Json
from tiering.launch import prefer_our_packages

if TYPE_CHECKING:
    from tiering.monitor.api import Check
    from tiering.monitor.plan import DoctorRemark

schedules_app = typer.Typer()


def check_deployments() -> list[DoctorRemark]:
    """Compare the deployments with the policy for `tiering doctor`, whose module may not import `deployments`."""
    prefer_our_packages()
    from deployments import drift

    return list(drift.check_deployments())


def list_deployment_checks() -> Sequence[Check]:
    """Return the monitor's checks that are implemented in `deployments`, for the same reason."""
    prefer_our_packages()
    from deployments import drift

    return drift.CHECKS


@schedules_app.callback(invoke_without_command=True)
def list_schedules(context: typer.Context, as_json: Json = False) -> None:
    """List the Prefect deployments and their schedules.

    Tiering derives the deployments from the policy file, the configured servers and your edits in prefect.yaml.
    `tiering up` creates the deployments in Prefect. The output says which flows are not deployed, and why. To change a
    schedule, use the section `schedules:` of the policy file.

    Examples:
        tiering schedules
    """
    if context.invoked_subcommand is not None:
        return
    prefer_our_packages()
    from deployments.derive import derive
    from deployments.edits import full_name, key_of

    derived = derive(Path.cwd())
    rows = [
        {
            "deployment": full_name(key),
            "schedules": entry.get("schedules") or ([entry["schedule"]] if entry.get("schedule") else []),
            "edited": list(derived.edited[key] or ["added"]) if key in derived.edited else [],
        }
        for entry in derived.document["deployments"]
        for key in [key_of(entry)]
    ]
    cells = [
        (row["deployment"], when, ", ".join(row["edited"]) or None)
        for row in rows
        for when in [*map(_format_schedule, row["schedules"])] or ["on demand"]
    ]
    table = output.Table("", ["deployment", "schedule", "edited in prefect.yaml"], cells)
    output.emit({"deployments": rows, "notes": derived.notes}, as_json, table)
    for note in () if as_json else derived.notes:
        output.note(note)


def _format_schedule(schedule: Any) -> str:
    """Format a schedule from prefect.yaml as one line of text, such as `30 2 * * * UTC`."""
    if not isinstance(schedule, dict):
        return str(schedule)
    others = [f"{key} {schedule[key]}" for key in ("interval", "rrule") if key in schedule]
    words = (schedule.get("cron"), *others, schedule.get("timezone"), schedule.get("active") is False and "(inactive)")
    return " ".join(str(word) for word in words if word)


@schedules_app.command("export")
def export(
    file: Annotated[
        Path | None, typer.Option("--out", metavar="<file>", dir_okay=False, help="Write to this file, not to stdout.")
    ] = None,
    pool: Annotated[
        str, typer.Option(metavar="<name>", help="Assign the deployments to this Prefect work pool.")
    ] = "local",
    shipped: Annotated[
        bool,
        typer.Option(
            "--shipped",
            help="Export the deployments of the built-in policy, ignoring your own policy file, servers and edits.",
        ),
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Replace the file if it exists.")] = False,
    as_json: Json = False,
) -> None:
    """Export the Prefect deployments as a prefect.yaml file.

    Use the exported file with `prefect deploy --all`, or edit it to change settings that the policy file does not have.
    The export includes your edits from the current prefect.yaml. To replace prefect.yaml, use --out, because a shell's
    `>` would empty the file before it is read.

    Examples:
        tiering schedules export
        tiering schedules export --out prefect.yaml --force
    """
    prefer_our_packages()
    from deployments.derive import derive, derive_shipped
    from deployments.export import render

    if file and file.exists() and not force:
        raise errors.BadArgument(
            "write", str(file), "the file already exists", "Choose another file, or replace it with --force."
        )
    derived = derive_shipped(pool) if shipped else derive(Path.cwd(), pool)
    text = render(derived.document, derived.checksums)
    if file:
        try:
            file.write_text(text, encoding="utf-8")
        except OSError as exc:
            raise errors.BadArgument("write", str(file), exc.strerror or "failed", "Choose another file.") from None
    if as_json:
        output.emit({"file": file, "document": derived.document, "notes": derived.notes}, as_json)
        return
    if not file:
        sys.stdout.write(text)
    for note in derived.notes:
        output.note(note)
