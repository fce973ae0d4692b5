"""The command `recover-compose`, which restores a Docker Compose installation from backups.

The services `recover` and `finish-recovery` in infra/compose.yaml run this command.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Cluster, Json, Sessions, actor
from tiering.cli.recovery import Approve, Confirm, Target, Timeline, require_approval, show_outcome
from tiering.model.backup import StoreName


def recover_compose(
    to: Target = "",
    store: Annotated[
        list[StoreName] | None,
        typer.Option(
            metavar="<store>",
            help="Recover this data store: postgresql, mongodb, lake (the moved data on S3) or redis. You "
            "can repeat the option. By default, all data stores except redis are recovered.",
        ),
    ] = None,
    timeline: Timeline = None,
    cluster: Cluster = "",
    sessions: Sessions = False,
    approve: Approve = "",
    confirm: Confirm = "",
    abandon: Annotated[
        bool, typer.Option("--abandon", help="Abandon an interrupted recovery instead of resuming it.")
    ] = False,
    finish: Annotated[
        bool,
        typer.Option(
            "--finish",
            help="Run the last steps of a recovery. `compose up` runs the last steps of a recovery automatically.",
        ),
    ] = False,
    data_dir: Annotated[
        Path, typer.Option(help="Restore PostgreSQL into this directory, where its Docker volume is mounted.")
    ] = Path("/var/lib/postgresql/data"),
    as_json: Json = False,
) -> None:
    """Replace the data in Docker Compose's volumes from backups.

    Run this command as `compose run --rm recover`, after `compose down` and before `compose up -d`. The command prints
    the recovery plan first, and overwrites data only if you pass --approve and --confirm. If the command is
    interrupted, run it again. See docs/runbooks/compose.md.

    Examples:
        tiering recover-compose --to 2026-11-22T09:41Z
        tiering recover-compose --to latest --store mongodb
    """
    from tiering.erasure.api import reapply_erasures
    from tiering.recovery import ComposeRecovery, ComposeRequest

    if [bool(to), abandon, finish].count(True) != 1:
        raise typer.BadParameter("pass exactly one of --to, --abandon and --finish")
    recovery = ComposeRecovery(data_dir, actor(), output.note)
    if finish:
        outcome = recovery.finish(reapply_erasures)
    elif abandon:
        outcome = recovery.abandon()
    else:
        request = ComposeRequest(to, tuple(sorted(set(store or ()))), timeline, cluster, sessions)
        plan = recovery.plan(request)
        if recovery.continues(request):
            output.note("continuing the interrupted recovery")
        if not (approve and recovery.repeats_approval(request, plan, confirm)):
            output.note(plan.markdown)
            require_approval(plan, approve, confirm)
        outcome = recovery.restore(request, plan, approve)
    show_outcome(outcome, as_json, must_be_finished=True)
