"""The command `repair`, which gets rows back from a backup."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from datetime import UTC, datetime
from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, actor, is_interactive, parse_time_option
from tiering.context import open_current_stores
from tiering.model.repair import ExampleRow, RepairReport, RepairRequest, RowState

_FIRE = typer.Option("--fire", metavar="<name>", help="Let this trigger or rule fire, or `all` others; repeatable.")
_SUPPRESS = typer.Option(
    "--suppress", metavar="<name>", help="Write without this trigger or rule, or `all` others; repeatable."
)
_SAME_ROWS = typer.Option("--same-rows", help="Rows whose key seems to be used again were only updated.")
_KEEP_HOURS = typer.Option(
    "--keep-hours", metavar="<hours>", help="Keep the side copy for tries with the same --to: at most 24; 0 removes it."
)


def repair(
    table: Annotated[str, typer.Argument(help="A dataset, or any table of the hot database as schema.table.")],
    to: Annotated[str, typer.Option("--to", metavar="<time>", help="A time just before the mistake, with its zone.")],
    where: Annotated[
        str | None,
        typer.Option("--where", metavar="<condition>", help="Which rows, as they were: SQL, or a MongoDB filter."),
    ] = None,
    replaces: Annotated[bool, typer.Option("--replace", help="Also give changed rows their earlier values.")] = False,
    columns: Annotated[
        list[str] | None,
        typer.Option("--column", metavar="<name>", help="Compare and replace only this column or field; repeatable."),
    ] = None,
    inserts_missing: Annotated[
        bool, typer.Option("--insert-missing", help="With --replace --column, also insert the missing rows.")
    ] = False,
    fire: Annotated[list[str] | None, _FIRE] = None,
    suppress: Annotated[list[str] | None, _SUPPRESS] = None,
    trusts_keys: Annotated[bool, _SAME_ROWS] = False,
    keep_hours: Annotated[float | None, _KEEP_HOURS] = None,
    into: Annotated[
        str, typer.Option("--into", metavar="<name>", help="Copy the differing rows to this new table instead.")
    ] = "",
    is_collection: Annotated[bool, typer.Option("--collection", help="The name is a MongoDB collection.")] = False,
    reason: Annotated[
        str, typer.Option("--reason", help="For the audit trail, where it stays; do not name a person.")
    ] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the differences.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask. Required without a terminal.")] = False,
    as_json: Json = False,
) -> None:
    """Get rows back after a mistaken DELETE, UPDATE or DROP.

    Restores a temporary side copy, shows how its rows differ from today's in all tiers, and asks before it inserts the
    missing ones, with the rows that refer to them and those that they need. --replace --column inserts nothing. Erased
    or expired rows do not return. Exits with 1 if a trigger needs a choice, a key was used again, or rows were refused
    or differ afterwards. After a crash, run the command again. See docs/guides/repair.md.

    Examples:
        tiering repair orders --to 2026-11-22T09:41Z --where "shop_id = 7"
        tiering repair orders --to 2026-11-22T09:41Z --replace --column total
    """
    at = parse_time_option(to, "--to")
    if where is not None and not where.strip():
        raise typer.BadParameter("the condition is empty; leave it out to select every row", param_hint="--where")
    if not (dry_run or yes or is_interactive()):
        raise typer.BadParameter("there is no terminal to ask on; add --dry-run or --yes")
    request = RepairRequest(
        table, at, where or "", replaces, tuple(columns or ()), into, is_collection, reason,
        inserts_missing=inserts_missing, fire=tuple(fire or ()), suppress=tuple(suppress or ()),
        trusts_keys=trusts_keys, keep_hours=keep_hours, is_dry_run=dry_run,
    )  # fmt: skip
    _run_repair(request, asks=not yes, as_json=as_json)


def _run_repair(request: RepairRequest, *, asks: bool, as_json: bool) -> None:
    from tiering.repair.api import open_repair

    output.note("Unless a side copy was kept, restoring one takes about as long as a test restore.")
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


@contextmanager
def _interrupt_on_signals() -> Iterator[None]:
    """Treat SIGTERM and a closed terminal like Ctrl-C, or the side copy would keep running. `nohup` still works."""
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
