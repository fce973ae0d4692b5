"""The command `tiering repair`, which restores accidentally deleted or changed rows from a backup."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from datetime import UTC, datetime
from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, Reason, actor, is_interactive, parse_time_option
from tiering.context import open_current_stores
from tiering.model.repair import ExampleRow, RepairReport, RepairRequest, RowState

_FIRE = typer.Option(
    "--fire",
    metavar="<name>",
    help="Let this trigger or rule run when the rows are written. You can repeat the option. `all` means every "
    "trigger and rule that is not listed in --suppress.",
)
_SUPPRESS = typer.Option(
    "--suppress",
    metavar="<name>",
    help="Do not run this trigger or rule when the rows are written. You can repeat the option. `all` means "
    "every trigger and rule that is not listed in --fire.",
)
_SAME_ROWS = typer.Option(
    "--same-rows",
    help="If Tiering suspects that a key was reused for a new row, confirm that it is the same row and was only "
    "updated.",
)
_KEEP_HOURS = typer.Option(
    "--keep-hours",
    metavar="<hours>",
    help="Keep the restored backup for this many hours (at most 24), so that further attempts with the same "
    "--to are faster. Pass 0 to remove the restored copy.",
)


def repair(
    table: Annotated[
        str,
        typer.Argument(
            help="The table or collection to repair, as named in the policy file. For a table that is not in "
            "the policy file, write schema.table."
        ),
    ],
    to: Annotated[
        str,
        typer.Option(
            "--to",
            metavar="<time>",
            help="Take the rows from this time, just before the mistake. The time must include a time zone.",
        ),
    ],
    where: Annotated[
        str | None,
        typer.Option(
            "--where",
            metavar="<condition>",
            help="Repair only the rows that matched this SQL condition or MongoDB filter before the mistake.",
        ),
    ] = None,
    replaces: Annotated[
        bool,
        typer.Option(
            "--replace",
            help="Reset changed rows to their earlier values. By default, only missing rows are inserted.",
        ),
    ] = False,
    columns: Annotated[
        list[str] | None,
        typer.Option(
            "--column",
            metavar="<name>",
            help="Compare and replace only this column or field. You can repeat the option.",
        ),
    ] = None,
    inserts_missing: Annotated[
        bool,
        typer.Option(
            "--insert-missing",
            help="Insert the missing rows even when --replace and --column limit the repair to some columns.",
        ),
    ] = False,
    fire: Annotated[list[str] | None, _FIRE] = None,
    suppress: Annotated[list[str] | None, _SUPPRESS] = None,
    trusts_keys: Annotated[bool, _SAME_ROWS] = False,
    keep_hours: Annotated[float | None, _KEEP_HOURS] = None,
    into: Annotated[
        str,
        typer.Option(
            "--into",
            metavar="<name>",
            help="Copy the recovered rows into a new table with this name, and leave your table unchanged.",
        ),
    ] = "",
    is_collection: Annotated[
        bool, typer.Option("--collection", help="Repair a MongoDB collection instead of a PostgreSQL table.")
    ] = False,
    reason: Reason = "",
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run", help="Show how the earlier rows differ from the current rows, without changing them."
        ),
    ] = False,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes", help="Do not ask for confirmation. This option is required in scripts that have no terminal."
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Get rows back after a mistaken DELETE, UPDATE or DROP.

    The command restores a backup to a temporary server, and shows how its rows differ from your current rows, including
    moved rows. After you confirm, the command inserts the missing rows, together with the rows that are linked to them
    by foreign keys. With both --replace and --column, the command only changes values and does not insert rows. Rows
    that were erased or have expired are not brought back.

    The exit code is 1 if you must decide whether a trigger fires, if a key now belongs to a different row, or if rows
    were rejected or still differ. After a crash, run the command again. See docs/handbook/repair.md.

    Examples:
        tiering repair orders --to 2026-11-22T09:41Z --where "shop_id = 7"
        tiering repair orders --to 2026-11-22T09:41Z --replace --column total
    """
    at = parse_time_option(to, "--to")
    if where is not None and not where.strip():
        raise typer.BadParameter("the condition is empty; leave it out to select every row", param_hint="--where")
    if not (dry_run or yes or is_interactive()):
        raise typer.BadParameter("there is no terminal on which to ask for confirmation. Add --dry-run or --yes")
    request = RepairRequest(
        table, at, where or "", replaces, tuple(columns or ()), into, is_collection, reason,
        inserts_missing=inserts_missing, fire=tuple(fire or ()), suppress=tuple(suppress or ()),
        trusts_keys=trusts_keys, keep_hours=keep_hours, is_dry_run=dry_run,
    )  # fmt: skip
    _run_repair(request, asks=not yes, as_json=as_json)


def _run_repair(request: RepairRequest, *, asks: bool, as_json: bool) -> None:
    from tiering.repair.api import open_repair

    output.note("A backup is restored to a temporary server, unless an earlier repair kept one. This can take a while.")
    with (
        _interrupt_on_signals(),
        open_current_stores() as stores,
        open_repair(stores, request, datetime.now(UTC)) as opened,
    ):
        report = opened.report()
        if request.is_dry_run:
            _show_report(report, opened.read_examples(), opened.read_flagged_keys(), as_json, is_plan=True)
            output.notes(f"Nothing would be written. {obstacle}" for obstacle in report.obstacles)
            return
        if asks and not report.obstacles:
            with redirect_stdout(sys.stderr):  # stdout is for the result
                _show_report(report, opened.read_examples(), {}, False, is_plan=True)
            output.note("Go ahead? [y/N]")
            if sys.stdin.readline().strip().lower() not in ("y", "yes"):
                output.exit_on_problems(["Cancelled; nothing was changed."])
        if not report.obstacles:
            report = opened.apply(datetime.now(UTC), actor())
        _show_report(report, (), opened.read_flagged_keys(), as_json, is_plan=False)
    output.exit_on_problems([f"{name}: {problem}" for name, problem in report.problems.items()])
    if report.omissions:  # the verdict has named them
        raise typer.Exit(output.DIFFERENCES)


@contextmanager
def _interrupt_on_signals() -> Iterator[None]:
    """Within the `with` block, raise KeyboardInterrupt on SIGTERM and SIGHUP, so that cleanup code runs.

    Otherwise the temporary server with the restored backup would keep running. A signal that is ignored, as under
    `nohup`, stays ignored.
    """
    numbers = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) is signal.SIG_DFL]
    for number in numbers:
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)


def _show_report(
    report: RepairReport, examples: Sequence[ExampleRow], keys: Mapping[str, list[str]], as_json: bool, *, is_plan: bool
) -> None:
    states = [state for state in RowState if not is_plan or state not in (RowState.WRITTEN, RowState.OVERTAKEN)]
    outcomes = [] if is_plan else ["inserted", "replaced"]
    rows = []
    for table in report.tables:
        counts = [table.counts[state] for state in states] + [getattr(table, name) for name in outcomes]
        rows.append([table.table, *counts, ", ".join(table.changed_columns)])
    title = report.proposal if is_plan else report.verdict
    headings = ["written by others" if state is RowState.OVERTAKEN else state for state in states]
    tables = [output.Table(title, ["table", *headings, *outcomes, "changes in"], rows)]
    if keys:
        named_rows = [(table, key) for table in keys for key in keys[table]]
        tables.append(output.Table("the first rows to check", ["table", "key"], named_rows))
    if examples:
        cells = [(row.key, _format_values(row.earlier), _format_values(row.today) or "missing") for row in examples]
        tables.append(output.Table("the first differences", ["key", "then", "today"], cells))
    document = {"dry_run": is_plan, "restored_at": report.restored_at, "tables": report.tables}
    document |= {"obstacles": report.obstacles, "unchecked": report.unchecked, "flagged_keys": keys}
    output.emit({**document, "warnings": report.warnings, "examples": examples}, as_json, *tables)
    output.notes(report.warnings)


def _format_values(values: Mapping[str, str | None]) -> str:
    return ", ".join(f"{name}={'NULL' if text is None else text}" for name, text in values.items())
