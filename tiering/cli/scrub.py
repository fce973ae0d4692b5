"""`tiering scrub`: check the data files on S3, and repair missing or damaged files."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, OneDataset, actor
from tiering.cli.jobs import run_as_job
from tiering.context import open_current_stores
from tiering.model.scrub import BUDGET_GIB


def scrub(
    dataset: OneDataset = None,
    location: Annotated[
        str | None,
        typer.Option("--object", metavar="<url>", help="Check only this object, written as s3://bucket/key."),
    ] = None,
    budget_gib: Annotated[
        float, typer.Option(help="Read at most this many GiB. Pass `inf` to read every object.")
    ] = BUDGET_GIB,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Report the damage, without recording or repairing it.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Find missing or damaged data files on S3, and repair them.

    The command checks that every object exists, and reads the objects that have gone longest without being verified. A
    damaged object is repaired from an older S3 version, from another region or from a backup. The exit code is 3 if
    damage remains. See docs/runbooks/damaged-object.md.

    Examples:
        tiering scrub
        tiering scrub --dataset orders --budget-gib inf
    """
    from tiering.recovery import run_scrub

    job = run_as_job("tiering scrub", "scrub", is_whole=not (dry_run or dataset or location))
    with job, open_current_stores() as stores, output.progress("scrubbing") as advance:
        report = run_scrub(
            stores,
            actor(),
            dataset=dataset,
            location=location,
            budget_gib=budget_gib,
            dry_run=dry_run,
            progress=lambda subject, _, total: advance(1, subject, total),
        )
    rows = [(damaged.subject, damaged.finding, damaged.repaired_from, damaged.remedy) for damaged in report.damaged]
    columns = ["subject", "finding", "intact copy in" if dry_run else "repaired from", "remedy"]
    output.emit(asdict(report), as_json, *([output.Table("damage", columns, rows)] if rows else []))
    output.note(report.summary)
    if report.unrepaired:
        raise typer.Exit(output.DIFFERENCES)
