"""The command `tiering reconcile`, which makes the databases and S3 consistent after a restore.

The commands `recover`, `rebuild` and `failover` use this module to print the same report.
"""

from __future__ import annotations

from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output
from tiering.cli.common import At, Json, actor, parse_time_option
from tiering.context import open_current_stores

if TYPE_CHECKING:
    from tiering.model.reconcile import Reconciled
    from tiering.stores.opening import Stores


def reconcile(
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be repaired.")] = False,
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss",
            help="Continue even if some data files on S3 are lost and have no intact copy. The rows in lost "
            "files are given up.",
        ),
    ] = False,
    relocate: Annotated[
        bool,
        typer.Option(
            "--relocate",
            help="Use the directory in TIERING_LAKE from now on, even if it is older than the recorded lake, or if "
            "that still exists.",
        ),
    ] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Make the databases and S3 consistent after a restore.

    After a restore or a failover, Tiering's records, the databases and S3 can be at different points in time. Run this
    command when all databases and S3 buckets are restored.

    The command finds moved data that is missing from Tiering's restored records, and uses an older copy of any data
    whose newest copy is lost. The command applies legal holds and erasures again, in case the restore has undone them.
    When the command has finished, Tiering resumes moving data and deleting old copies. The exit code is 3 if rows were
    lost or changed, and the output lists them. See docs/runbooks/reconcile.md.

    Examples:
        tiering reconcile --dry-run
        tiering reconcile
    """
    from tiering.erasure.api import reapply_erasures
    from tiering.recovery import run_reconciliation

    now = parse_time_option(at)
    with open_current_stores() as stores, output.progress("reconciling") as advance:
        result = run_reconciliation(
            stores,
            now,
            actor(),
            reapply_erasures,
            dry_run=dry_run,
            accept_loss=accept_loss,
            relocates=relocate,
            progress=lambda subject, _, total: advance(1, subject, total),
        )
    for text in result.divergences:
        output.note(text)
    output.emit({"dry_run": dry_run, **asdict(result)}, as_json, *reconciled_tables(result, dry_run=dry_run))
    output.note(f"{'dry run' if dry_run else 'reconciled'}: {result.summary}")
    if not as_json:
        output.note("not checked: the contents of moved units (use `tiering fsck --deep`), hot rows and files")
    if result.losses:
        raise typer.Exit(output.DIFFERENCES)


def reconcile_if_routine(stores: Stores, now: datetime, owner: str) -> Reconciled | None:
    """After a harmless database failover, update Tiering's metadata to match the data, as `tiering reconcile` would.

    This wrapper exists so that the recovery code is imported only when it is needed.
    """
    from tiering.erasure.api import reapply_erasures
    from tiering.recovery import reconcile_after_failover

    return reconcile_after_failover(stores, now, owner, reapply_erasures)


def reconciled_tables(result: Reconciled, *, dry_run: bool = False) -> list[output.Table]:
    """Build the output tables that list what `tiering reconcile` repaired and which rows were lost.

    Empty tables are omitted.
    """
    repairs = [(repair.unit or repair.dataset, repair.text) for repair in result.repairs]
    losses = [(loss.unit or loss.dataset, loss.row_count, loss.text) for loss in result.losses]
    tables = []
    if repairs:
        tables.append(output.Table("repairs to make" if dry_run else "repairs", ["subject", "repair"], repairs))
    if losses:
        tables.append(output.Table("lost", ["subject", "rows", "cause"], losses))
    return tables
