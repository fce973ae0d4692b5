"""The commands `tiering untier`, which moves rows back to the application's table, and `tiering withheld`.

`tiering withheld` lists and fixes the rows that the table rejected when they were moved back.
"""

from __future__ import annotations

from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import gateway, output
from tiering.cli.common import At, Json, actor, parse_bound, parse_time_option
from tiering.context import open_current_stores
from tiering.model import Form
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.lifecycle import TieredUnit


def untier(
    dataset: Annotated[
        str,
        typer.Argument(
            help="The table or collection whose rows to bring back, as named in the policy file. For a "
            "collection behind the MongoDB gateway, write DATABASE.COLLECTION."
        ),
    ],
    begin: Annotated[
        str | None,
        typer.Option("--from", metavar="<time>", help="Include only the time ranges that end after this date or time."),
    ] = None,
    end: Annotated[
        str | None,
        typer.Option(
            "--to", metavar="<time>", help="Include only the time ranges that start before this date or time."
        ),
    ] = None,
    resume: Annotated[
        bool,
        typer.Option(
            "--resume-tiering", help="Allow Tiering to move and expire rows again that you brought back earlier."
        ),
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="List the time ranges that would be brought back, without changing anything."),
    ] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Move old rows back into your own table, and keep them there.

    Your application can keep reading and writing while rows are moved back. Tiering verifies the returned rows before
    it marks its own copy of those rows for deletion. The returned rows do not move or expire again until you run this
    command with --resume-tiering. After a crash, run the command again. See
    docs/reference/changes.md#bringing-rows-back.

    Examples:
        tiering untier orders --dry-run
        tiering untier orders --from 2024-01-01 --to 2024-02-01
        tiering untier orders --resume-tiering
    """
    from tiering.lifecycle import find_untier_obstacles, list_tiered_units, resume_tiering, untier_dataset
    from tiering.lifecycle.planning import require_dataset
    from tiering.settings import load_settings
    from tiering.tradingagents.gateway.api import windows_of

    if resume and dry_run:
        raise typer.BadParameter("this option cannot be combined with --dry-run", param_hint="--resume-tiering")
    if "." in dataset and dataset in windows_of(load_settings()):
        if begin or end or resume or dry_run:
            hint = (
                "a collection behind the gateway can only be brought back whole. See `tiering gateway status` and "
                "`tiering gateway trim`"
            )
            raise typer.BadParameter(hint, param_hint="--from, --to, --dry-run or --resume-tiering")
        gateway.recall([dataset], as_json=as_json)
        return
    now = parse_time_option(at)
    with open_current_stores() as stores:
        target = require_dataset(stores, dataset)
        bounds = parse_bound(target, begin, "--from"), parse_bound(target, end, "--to")
        if resume:
            ranges = resume_tiering(stores, target, *bounds, actor())
            kept = [(_finite_bound(first), _finite_bound(last)) for first, last in ranges]
            title = "Moves are allowed again. Time ranges that are still kept in your table"
            output.emit({"kept": kept}, as_json, output.Table(title, ["from", "to"], kept))
            return
        if dry_run:
            units = list_tiered_units(stores, target, *bounds)
            conflicts = find_untier_obstacles(stores, target, [entry.unit for entry in units if entry.row_count])
            output.notes(f"It would be refused: {conflict.cause}. {conflict.remedy}" for conflict in conflicts)
        else:
            with output.progress(f"untier {dataset}") as advance:
                units = untier_dataset(
                    stores, target, *bounds, now, actor(), lambda unit, total: advance(1, unit, total)
                )
    _emit_units({"dry_run": dry_run}, "would come back" if dry_run else "brought back", units, as_json)
    if not dry_run:
        output.note(f"These rows stay in your table until you run `tiering untier {dataset} --resume-tiering`.")
    output.exit_on_problems(_describe_problems(units, is_table=target.form is Form.TABLE))


def withheld(
    dataset: Annotated[
        str,
        typer.Argument(
            help="The table or child table whose rows `tiering untier` could not put back, as named in the policy file."
        ),
    ],
    where: Annotated[
        str | None, typer.Option(metavar="<sql>", help="Include only the rows that match this SQL condition.")
    ] = None,
    assignments: Annotated[
        str | None,
        typer.Option(
            "--set",
            metavar="<sql>",
            help="Correct the rows with these assignments, as in SQL's UPDATE. This option requires --where.",
        ),
    ] = None,
    drops: Annotated[
        bool,
        typer.Option("--drop", help="Delete the selected rows and their child rows. This option requires --where."),
    ] = False,
    out: Annotated[
        Path | None,
        typer.Option(
            help="Export the rows to this file. The file's suffix selects the format, such as .csv or .parquet."
        ),
    ] = None,
    limit: Annotated[int, typer.Option(min=0, max=10**9, help="List at most this many rows.")] = 50,
    at: At = None,
    as_json: Json = False,
) -> None:
    """List, fix or drop the rows that `untier` could not put back.

    If a constraint or trigger of your table rejects a row, `tiering untier` withholds that row, which means that
    Tiering keeps the row outside your table. After you use --set or --drop, every withheld row that your table now
    accepts is put back immediately. After --set or --drop, a copy of the original rows is kept for two weeks. Write
    conditions and values in PostgreSQL's SQL. See docs/reference/changes.md#bringing-rows-back.

    Examples:
        tiering withheld orders --out withheld.csv
        tiering withheld orders --where "total < 0" --set "total = 0"
        tiering withheld orders --where true --drop
    """
    from tiering.lifecycle import change_withheld, read_withheld
    from tiering.lifecycle.planning import require_dataset
    from tiering.query import format_of, write_file

    is_change = drops or assignments is not None
    if [drops, assignments is not None, out is not None].count(True) > 1:
        raise typer.BadParameter("these options cannot be combined", param_hint="--set, --drop and --out")
    if is_change and not where:
        raise typer.BadParameter(
            "--set and --drop need a condition. To select every withheld row, write `true`", param_hint="--where"
        )
    with open_current_stores() as stores:
        target = require_dataset(stores, dataset)
        if is_change and where:
            change = change_withheld(stores, target, where, assignments, parse_time_option(at), actor())
            verb = "dropped" if drops else "corrected"
            title = f"{verb}: {plural(change.row_count, 'row')}; brought back"
            _emit_units({verb: change.row_count, "trash": change.trash_tables}, title, change.units, as_json)
            output.notes(f"The old rows are in {table} for two weeks." for table in change.trash_tables)
            output.notes(_describe_problems(change.units, is_table=True))
            return
        count, result = read_withheld(stores, target, where or "true", None if out else limit)
    if out:
        write_file(result, out, format_of(out))
        output.emit_text({"withheld": count, "file": str(out)}, as_json, f"Wrote {plural(count, 'row')} to {out}.")
        return
    rows = [list(row.values()) for row in result.to_pylist()]
    title = f"withheld: {len(rows):,} of {plural(count, 'row')}" if count else "withheld"
    document = {"withheld": count, "columns": result.column_names, "rows": rows}
    output.emit(document, as_json, output.Table(title, result.column_names, rows, keep_empty=bool(rows)))


def _emit_units(document: dict[str, object], title: str, units: list[TieredUnit], as_json: bool) -> None:
    entries = []
    lines = []
    for entry in units:
        name = entry.unit.name
        withheld_count = entry.handover.withheld_count
        fields = {"unit": name, "from": entry.tier, "rows": entry.row_count, "problem": entry.problem}
        entries.append({**fields, "returned": entry.returned_count, "withheld": withheld_count})
        if not entry.problem or withheld_count:
            lines.append([name, entry.tier, entry.returned_count, withheld_count or None])
    if lines:
        title += f": {plural(sum(entry.returned_count for entry in units), 'row')} in {plural(len(lines), 'unit')}"
    table = output.Table(title, ["unit", "from", "rows", "withheld"], lines)
    output.emit({**document, "units": entries}, as_json, table)


def _describe_problems(units: list[TieredUnit], *, is_table: bool) -> list[str]:
    problems = []
    for entry in (entry for entry in units if entry.problem):
        problems.append(f"{entry.unit.name} is {'partly' if entry.returned_count else 'not'} back: {entry.problem}")
    names = sorted({entry.unit.dataset for entry in units if entry.handover.withheld_count})
    if names and is_table:  # the problem of a collection's unit has its own hint
        commands = ", ".join(f"`tiering withheld {name}`" for name in names)
        problems.append(f"HINT: List, export, correct or drop the withheld rows with {commands}.")
    return problems


def _finite_bound(bound: datetime) -> datetime | None:
    return None if bound.year in (1, 9999) else bound
