"""The command behind the services `recover` and `finish-recovery` of infra/compose.yaml."""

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
        typer.Option(metavar="<store>", help="postgresql, mongodb, lake or redis; repeatable. Default: all but redis."),
    ] = None,
    timeline: Timeline = None,
    cluster: Cluster = "",
    sessions: Sessions = True,
    approve: Approve = "",
    confirm: Confirm = "",
    abandon: Annotated[bool, typer.Option("--abandon", help="Give up an interrupted recovery.")] = False,
    finish: Annotated[bool, typer.Option("--finish", help="Finish a recovery; `compose up` does this.")] = False,
    data_dir: Annotated[Path, typer.Option(help="PostgreSQL's volume.")] = Path("/var/lib/postgresql/data"),
    as_json: Json = False,
) -> None:
    """Recover the stores of Docker Compose in their volumes.

    Run it as `compose run --rm recover`, between `compose down` and `compose up -d`. It prints the plan first, and
    overwrites data only with --approve and --confirm. If it is interrupted, repeat it. See docs/runbooks/compose.md.

    Examples:
        tiering compose --to 2026-11-22T09:41Z
        tiering compose --to latest --store mongodb
    """
    from tiering.erasure.api import reapply_erasures
    from tiering.recovery import ComposeRecovery, ComposeRequest

    if [bool(to), abandon, finish].count(True) != 1:
        raise typer.BadParameter("give one of --to, --abandon and --finish")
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
