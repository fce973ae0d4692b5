"""`tiering rebuild`: restore a running installation from only the backup location and the backup key."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Cluster, Json, Sessions, actor, is_option_given, parse_time_option
from tiering.cli.embedded import DEFAULT_DIRECTORY, REDUNDANT_REPORTS, Directory, show_progress
from tiering.cli.reconcile import reconciled_tables
from tiering.cli.startup import describe_addresses, start_platform
from tiering.model.text import plural

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tiering.recovery import RebuildPlan


def rebuild(
    context: typer.Context,
    to: Annotated[
        str,
        typer.Option(
            metavar="<time>",
            help="Restore to this time, which must include a time zone. With `latest`, each data store is "
            "restored to its most recent recoverable state.",
        ),
    ] = "latest",
    timeline: Annotated[
        int | None,
        typer.Option(
            help="Follow this PostgreSQL timeline. The default is the timeline that production was on at the "
            "time in --to.",
            min=1,
        ),
    ] = None,
    cluster: Cluster = "",
    sessions: Sessions = False,
    start: Annotated[
        bool, typer.Option(help="Start Prefect, the schedules, and WAL and oplog archiving when the data is restored.")
    ] = True,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would be restored, without restoring it.")
    ] = False,
    directory: Directory = DEFAULT_DIRECTORY,
    as_json: Json = False,
) -> None:
    """Replace production on a new machine, using only the backups.

    Use this command if you have lost an installation that ran on Tiering's embedded servers. Run the command in an
    empty directory, with TIERING_BACKUP_KEY and the backup location set.

    The command installs the servers, and restores all data, the policy file and the logins. After the restore, the
    command makes the data stores consistent with each other, takes new backups and starts all services. If the command
    is interrupted, run it again. The exit code is 3 if rows were lost. See docs/runbooks/lost-machine.md.

    Examples:
        tiering rebuild --dry-run
        tiering rebuild
        tiering rebuild --to 2026-11-22T09:41Z --no-start
    """
    target = None if to == "latest" else parse_time_option(to, "--to")
    from tiering.erasure.api import reapply_erasures
    from tiering.recovery import open_machine, plan_rebuild, run_rebuild

    with show_progress(REDUNDANT_REPORTS) as report:
        machine = open_machine(directory, report, timeline, cluster)
        if is_option_given(context, "sessions"):
            machine = replace(machine, with_sessions=sessions)
        plan = plan_rebuild(machine, target)
        if not dry_run:
            begin = partial(start_platform, directory, report) if start else None
            result = run_rebuild(machine, plan, actor(), reapply_erasures, begin)
    notes = plan.notes if dry_run else plan.notes + result.warnings
    document: dict[str, object] = {"to": plan.target or "latest", "dry_run": dry_run, "notes": notes}
    for note in notes:
        output.note(f"NOTE: {note}")
    if dry_run:
        output.emit(document | {"stores": _step_rows(plan, {})}, as_json, _steps_table("would restore", plan))
        return
    document |= {"stores": _step_rows(plan, result.details), "reconciled": result.reconciled, "backups": result.backups}
    document |= {"lost_rows": result.reconciled.lost_rows, "problems": result.problems, "is_started": start}
    output.emit(document, as_json, _steps_table("restored", plan), *reconciled_tables(result.reconciled))
    output.note(f"Reconciled: {result.reconciled.summary}.")
    output.note(f"Took {plural(len(result.backups), 'new backup')}. The URLs and passwords are in .env.")
    output.note(
        describe_addresses(directory) if start else "Nothing is archived or scheduled until you run `tiering up`."
    )
    remedy = "Then run `tiering rebuild` again, with the same options."
    output.exit_on_problems([f"{problem} {remedy}" for problem in result.problems])
    if result.reconciled.lost_rows:
        raise typer.Exit(output.DIFFERENCES)


def _step_rows(plan: RebuildPlan, details: Mapping[str, str]) -> list[dict[str, object]]:
    return [
        {"store": step.store, "source": step.source, "at": step.at, "destination": step.destination}
        | {"detail": details.get(step.name, "")}
        for step in plan.steps
    ]


def _steps_table(title: str, plan: RebuildPlan) -> output.Table:
    from tiering.recovery import format_point

    rows = [(step.name, format_point(step.at), step.destination) for step in plan.steps]
    return output.Table(title, ["store", "as of", "destination"], rows)
