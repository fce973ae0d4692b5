"""Commands that start and stop tiering an existing database: `init`, `untier` and `uninstall`."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Annotated

import typer

from tiering.cli import gateway, output
from tiering.cli.common import At, Json, actor, parse_time_option
from tiering.context import open_current_stores
from tiering.model import Dataset
from tiering.model.table_time import on_clock
from tiering.model.text import plural


def untier(
    dataset: Annotated[str, typer.Argument(help="The dataset, or DATABASE.COLLECTION behind the gateway.")],
    begin: Annotated[
        str | None, typer.Option("--from", metavar="<time>", help="Only units with times from this date or time on.")
    ] = None,
    end: Annotated[
        str | None, typer.Option("--to", metavar="<time>", help="Only units with times before this date or time.")
    ] = None,
    resume: Annotated[
        bool, typer.Option("--resume-tiering", help="Bring nothing back, and let the policy move the range again.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list the units.")] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Bring units back into their table, and keep them there.

    Applications go on reading and writing. Each unit is verified against the ledger before its warm or cold copy goes
    to the trash. Nothing in the range moves or expires until --resume-tiering. After a crash, run the command again.
    See docs/guides/untier.md.

    Examples:
        tiering untier market_bars --dry-run
        tiering untier market_bars --from 2024-01-01 --to 2024-02-01
        tiering untier market_bars --resume-tiering
    """
    from tiering.gateway.api import windows_of
    from tiering.lifecycle.planning.survey import require_dataset
    from tiering.onboarding import untier
    from tiering.settings import load_settings

    if resume and dry_run:
        raise typer.BadParameter("it cannot be combined with --dry-run", param_hint="--resume-tiering")
    if "." in dataset and dataset in windows_of(load_settings()):
        if begin or end or resume or dry_run:
            hint = "a hot window comes back whole; see `tiering gateway status` and `tiering gateway trim`"
            raise typer.BadParameter(hint, param_hint="--from, --to, --dry-run or --resume-tiering")
        gateway.recall([dataset], as_json=as_json)
        return
    now = parse_time_option(at)
    with open_current_stores() as stores:
        target = require_dataset(stores, dataset)
        bounds = _parse_bound(target, begin, "--from"), _parse_bound(target, end, "--to")
        if resume:
            ranges = untier.resume_tiering(stores, target, *bounds, actor())
            kept = [[None if bound.year in (1, 9999) else bound for bound in pair] for pair in ranges]
            output.emit({"kept": kept}, as_json, output.Table("still kept hot", ["from", "to"], kept))
            return
        if dry_run:
            units = untier.list_tiered_units(stores, target, *bounds)
        else:
            with output.progress(f"untier {dataset}") as advance:
                units = untier.untier(
                    stores, target, *bounds, now, actor(), lambda unit, total: advance(1, unit, total)
                )
    rows = [{"unit": row.unit.name, "from": row.tier, "rows": row.row_count, "problem": row.problem} for row in units]
    hot_units = [row for row in units if not row.problem]
    total = f"{plural(sum(row.row_count for row in hot_units), 'row')} in {plural(len(hot_units), 'unit')}"
    title = f"{'would come back' if dry_run else 'brought back'}{f': {total}' if hot_units else ''}"
    table = output.Table(
        title, ["unit", "from", "rows"], [(row.unit.name, row.tier, row.row_count) for row in hot_units]
    )
    output.emit({"dry_run": dry_run, "units": rows}, as_json, table)
    if not dry_run:
        output.note(f"The range stays hot until `tiering untier {dataset} --resume-tiering`.")
    output.exit_on_problems([f"{row.unit.name} is not back: {row.problem}" for row in units if row.problem])


def _parse_bound(dataset: Dataset, text: str | None, option: str) -> datetime | None:
    """Read a time, or a date as it is in the names of units."""
    if text is not None and re.fullmatch(r"\d{4}-\d\d-\d\d", text):
        return parse_time_option(f"{text}T00:00Z", option)
    return None if text is None else on_clock(dataset, parse_time_option(text, option))
