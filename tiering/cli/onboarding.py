"""Commands that bring rows back: `untier` and `withheld`."""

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
    from tiering.lifecycle import find_untier_obstacles, list_tiered_units, resume_tiering, untier_dataset
    from tiering.lifecycle.planning import require_dataset
    from tiering.settings import load_settings
    from tiering.tradingagents.gateway.api import windows_of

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
        bounds = parse_bound(target, begin, "--from"), parse_bound(target, end, "--to")
        if resume:
            ranges = resume_tiering(stores, target, *bounds, actor())
            kept = [(_finite_bound(first), _finite_bound(last)) for first, last in ranges]
            output.emit({"kept": kept}, as_json, output.Table("still kept hot", ["from", "to"], kept))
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
        output.note(f"The range stays hot until `tiering untier {dataset} --resume-tiering`.")
    output.exit_on_problems(_describe_problems(units, is_table=target.form is Form.TABLE))


def withheld(
    dataset: Annotated[str, typer.Argument(help="The dataset, which may be a child.")],
    where: Annotated[str | None, typer.Option(metavar="<sql>", help="Only rows that meet this condition.")] = None,
    assignments: Annotated[
        str | None, typer.Option("--set", metavar="<sql>", help="Correct the rows, as in UPDATE. Needs --where.")
    ] = None,
    drops: Annotated[bool, typer.Option("--drop", help="Drop the rows and their children. Needs --where.")] = False,
    out: Annotated[Path | None, typer.Option(help="Export the rows, in a format that `tiering query` writes.")] = None,
    limit: Annotated[int, typer.Option(min=0, max=10**9, help="The most rows to list.")] = 50,
    at: At = None,
    as_json: Json = False,
) -> None:
    """List, export, correct or drop rows that cannot return.

    `tiering untier` withholds the rows that a constraint or trigger refuses. After --set or --drop, those that the
    table accepts return at once. The old rows stay in the trash for two weeks. The SQL is PostgreSQL's.
    See docs/guides/untier.md.

    Examples:
        tiering withheld market_bars --out withheld.csv
        tiering withheld market_bars --where "volume < 0" --set "volume = 0"
        tiering withheld market_bars --where true --drop
    """
    from tiering.lifecycle import change_withheld, read_withheld
    from tiering.lifecycle.planning import require_dataset
    from tiering.query import format_of, write_file

    is_change = drops or assignments is not None
    if [drops, assignments is not None, out is not None].count(True) > 1:
        raise typer.BadParameter("give only one of them", param_hint="--set, --drop and --out")
    if is_change and not where:
        raise typer.BadParameter("--set and --drop need it; `true` selects every withheld row", param_hint="--where")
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
        handover = entry.handover
        counts = {
            "withheld": handover.withheld_count,
            "removed": handover.removed_count,
            "changed": handover.changed_count,
        }
        fields = {"unit": name, "from": entry.tier, "rows": entry.row_count, "problem": entry.problem}
        entries.append({**fields, "returned": entry.returned_count, **counts, "trash": handover.trash_table})
        if not entry.problem or any(counts.values()):
            lines.append([name, entry.tier, entry.returned_count, *(count or None for count in counts.values())])
    if lines:
        title += f": {plural(sum(entry.returned_count for entry in units), 'row')} in {plural(len(lines), 'unit')}"
    table = output.Table(title, ["unit", "from", "rows", "withheld", "removed", "changed"], lines)
    output.emit({**document, "units": entries}, as_json, table)
    for handover in (entry.handover for entry in units if entry.handover.removed_count):
        removed = plural(handover.removed_count, "row")
        output.note(f"ON DELETE CASCADE removed {removed}, kept in {handover.trash_table} for two weeks.")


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
