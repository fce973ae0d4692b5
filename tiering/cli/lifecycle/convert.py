"""The command `tiering convert`, which applies an application's schema migration to rows in the warm and cold tiers."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import At, Json, actor, parse_time_option
from tiering.context import open_current_stores


def convert(
    dataset: Annotated[str, typer.Argument(help="The table that you have migrated, as named in the policy file.")],
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="<column = sql>",
            help="Set a column of the moved rows to this expression, as in SQL's UPDATE.",
        ),
    ] = None,
    kept: Annotated[
        list[str] | None,
        typer.Option(
            "--keep",
            metavar="<column>",
            help="Confirm that this column is already correct in the moved rows, and needs no conversion.",
        ),
    ] = None,
    discarded: Annotated[
        list[str] | None,
        typer.Option(
            "--discard",
            metavar="<column>",
            help="Confirm that you no longer need the old values of this dropped column, so that `tiering "
            "untier` can return rows without them.",
        ),
    ] = None,
    ignored: Annotated[
        list[str] | None,
        typer.Option(
            "--ignore-updates",
            metavar="<column>",
            help="Keep this column's values in the moved rows, and do not treat future UPDATEs of the column as "
            "migrations.",
        ),
    ] = None,
    keep_rows: Annotated[
        bool, typer.Option("--keep-rows", help="If the table was truncated or replaced, keep the moved rows.")
    ] = False,
    discard_rows: Annotated[
        bool, typer.Option("--discard-rows", help="If the table was truncated or replaced, delete the moved rows too.")
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run", help="List the affected time ranges and some old and new values, without changing anything."
        ),
    ] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Apply a schema or data migration to rows that have moved.

    An ALTER TABLE or UPDATE on your table does not reach the old rows that Tiering has moved out of that table. This
    command rewrites the moved rows to match your migrated table, using PostgreSQL to evaluate your expressions. Changed
    column types and renamed enum labels are converted without any option. `tiering doctor` lists the conversions that
    are still needed.

    A conversion cannot be undone, so try it with --dry-run first. After a crash, run the command again. See
    docs/reference/changes.md#migrations.

    Examples:
        tiering convert orders
        tiering convert orders --set "total = total * 100" --dry-run
    """
    from tiering.lifecycle.maintenance import ConvertRequest, convert_dataset, describe_open_changes, preview_conversion
    from tiering.lifecycle.planning import require_dataset

    if keep_rows and discard_rows:
        raise typer.BadParameter("this option cannot be combined with --keep-rows", param_hint="--discard-rows")
    expressions: dict[str, str] = {}
    for assignment in assignments or ():
        name, _, expression = (part.strip() for part in assignment.partition("="))
        if not expression or (name := name.strip('"')) in (*expressions, *(kept or ())):
            raise typer.BadParameter("write COLUMN = EXPRESSION, and name each column once", param_hint="--set")
        expressions[name] = expression
    discards_rows = discard_rows if keep_rows or discard_rows else None
    request = ConvertRequest(expressions, kept or (), discarded or (), ignored or (), discards_rows)
    now = parse_time_option(at)
    with open_current_stores() as stores, output.progress(f"convert {dataset}") as advance:
        target = require_dataset(stores, dataset)
        problem = ""
        times = None
        if dry_run:
            units, values, times = preview_conversion(stores, target, request, now)
        else:
            units = convert_dataset(stores, target, request, now, actor(), lambda unit, total: advance(1, unit, total))
            values = []
            problem = describe_open_changes(stores, target)
    headers = ["unit", "tier", "rows"]
    rows = [(record.unit.name, record.tier, record.row_count) for record in units]
    document = {
        "dry_run": dry_run,
        "units": [dict(zip(headers, row, strict=True)) for row in rows],
        "values": [value._asdict() for value in values],
    }
    if times:
        document |= asdict(times)
    verb = "deleted" if discard_rows else "rebuilt"
    tables = [output.Table(f"would be {verb}" if dry_run else verb, headers, rows)]
    if values:
        tables.append(
            output.Table("values in the newest unit", ["key", "column", "old", "new"], values, keep_empty=True)
        )
    output.emit(document, as_json, *tables)
    if times:
        output.note(f"The SQL was evaluated with {times}.")
    output.exit_on_problems([problem] if problem else [])
