"""The commands `delete`, `update` and `discard`, which change or remove rows in all storage tiers."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output
from tiering.cli.common import At, Json, Reason, actor, confirm_deletion, is_interactive, parse_time_option
from tiering.context import open_current_stores
from tiering.corrections.plan import Deleted, SkippedRows, span_of
from tiering.model.text import format_time, plural

if TYPE_CHECKING:
    from tiering.corrections import RowCondition, SelectedUpdate
    from tiering.corrections.api import SelectedRows

EXAMPLES = 5
UNITS_SHOWN_MAX = 40


def delete(
    dataset: Annotated[str, typer.Argument(help="The table or collection to delete from.")],
    where: Annotated[
        str,
        typer.Option(
            "--where",
            metavar="<condition>",
            help="Delete the rows that match this SQL condition. Leave out the word WHERE.",
        ),
    ],
    reason: Reason = "",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Count the matching rows and show a few, without deleting anything.")
    ] = False,
    rows_max: Annotated[
        int | None,
        typer.Option("--max-rows", min=0, help="Refuse to delete anything if more than this number of rows match."),
    ] = None,
    with_children: Annotated[
        bool,
        typer.Option("--with-children", help="Delete a row's child rows even if a row with the same key remains."),
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation on a terminal.")] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Delete the rows that match a condition, including moved rows.

    Write the condition in PostgreSQL's SQL for a table, and in DuckDB's SQL for a MongoDB collection. On a terminal,
    the command shows the matching rows and asks for confirmation. If a legal hold or S3 Object Lock protects any
    matching row, nothing is deleted.

    Tiering rewrites only the time ranges that contain matching rows. For a limited time (the undo window), `tiering
    undo --delete` can bring the deleted rows back. After a crash, run the command again. See
    docs/reference/changes.md#deleting-rows.

    Examples:
        tiering delete orders --where "shop_id = 7" --dry-run
        tiering delete orders --where "shop_id = 7" --reason "test shop"
    """
    from tiering.corrections import TooManyRows, api, build_condition
    from tiering.lifecycle.integrity import warn_if_diverged
    from tiering.lifecycle.planning import require_dataset

    if not where.strip():
        raise typer.BadParameter("the condition is empty; to delete every row, write `true`", param_hint="--where")
    now = parse_time_option(at)
    with open_current_stores() as stores:
        target = require_dataset(stores, dataset)
        condition = build_condition(stores, target, where, now, api.choose_delete_times(stores, target, where))
        try:
            with output.progress(f"search {dataset}"):
                selection = api.select_matching_rows(
                    condition, None if dry_run else rows_max, with_children=with_children
                )
        except TooManyRows as refusal:
            # Scripts read a result here too. The search has stopped at the first row too many.
            output.emit(_result_document(Deleted(dataset, (rows_max or 0) + 1, ()), dry_run=True), as_json)
            output.exit_on_problems([refusal])
        result = selection.summary()
        api.require_unprotected(stores, selection, now)
        if children := condition.dataset.family[1:]:
            output.note(
                f"Their child rows in {', '.join(child.name for child in children)} are deleted too, and are not "
                "counted."
            )
        if dry_run:
            warn_if_diverged(stores)
            _show_preview(condition, selection, as_json)
            return
        if result.row_count and not yes and is_interactive():
            _preview_and_confirm(condition, selection)
        with output.progress(f"delete from {dataset}", len(result.units)) as advance:
            result = api.delete(stores, selection, now, actor(), reason, lambda unit: advance(1, unit))
    output.emit(_result_document(result, dry_run=False), as_json, _units_table("deleted from", result))
    if result.undo_until:
        output.note(
            f"Until {format_time(result.undo_until)}, `tiering undo --delete {result.number}` brings them back."
        )


def update(
    dataset: Annotated[str, typer.Argument(help="The table to update.")],
    assignments: Annotated[
        list[str],
        typer.Option(
            "--set",
            metavar="<column = expression>",
            help="Set a column to a new value, as in SQL's UPDATE. Repeat the option for each column.",
        ),
    ],
    where: Annotated[
        str,
        typer.Option(
            "--where",
            metavar="<condition>",
            help="Update the rows that match this SQL condition. Leave out the word WHERE.",
        ),
    ],
    reason: Reason = "",
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Count the matching rows and show a few new values, without changing anything."),
    ] = False,
    rows_max: Annotated[
        int | None,
        typer.Option("--max-rows", min=0, help="Refuse to update anything if more than this number of rows match."),
    ] = None,
    fire: Annotated[
        list[str] | None,
        typer.Option(
            "--fire",
            metavar="<name>",
            help="If this trigger only sets a timestamp such as updated_at, set that timestamp in all updated "
            "rows. Repeat the option for more triggers, or pass `all`.",
        ),
    ] = None,
    suppress: Annotated[
        list[str] | None,
        typer.Option(
            "--suppress",
            metavar="<name>",
            help="Do not run this trigger or rule during the update. Repeat the option for more triggers, or "
            "pass `all`.",
        ),
    ] = None,
    skipped_rows: Annotated[
        SkippedRows | None,
        typer.Option(
            "--skipped-rows",
            help="If `tiering undo` could not restore some rows of an earlier update, choose whether this update "
            "leaves those rows alone or changes them.",
        ),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation on a terminal.")] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Update the rows that match a condition, including moved rows.

    Write the condition and the new values in PostgreSQL's SQL. On a terminal, the command shows some old and new values
    and asks for confirmation.

    Tiering rewrites only the time ranges that contain matching rows. For a limited time (the undo window), `tiering
    undo --update` can restore the old values. After a crash, run the same command again: no row is changed twice. See
    docs/reference/changes.md#updating-rows.

    Examples:
        tiering update orders --set "total = 0" --where "id = 7" --dry-run
        tiering update orders --set "total = total / 100" --where "shop_id = 7"
    """
    from tiering.corrections import TriggerChoice, UpdateStatement, parse_assignments, select_update, update_rows
    from tiering.lifecycle.integrity import warn_if_diverged
    from tiering.lifecycle.planning import require_dataset

    triggers = TriggerChoice(tuple(fire or ()), tuple(suppress or ()))
    statement = UpdateStatement(parse_assignments(dataset, assignments), where, reason, triggers, skipped_rows)
    now = parse_time_option(at)
    with open_current_stores() as stores:
        with output.progress(f"search {dataset}"):
            selected = select_update(
                stores, require_dataset(stores, dataset), statement, now, None if dry_run else rows_max
            )
        result = selected.rows.summary()
        if selected.number:
            output.note(f"This continues update {selected.number}. The rows that it has changed are not counted.")
        if dry_run:
            warn_if_diverged(stores)
            _show_update_preview(selected, as_json)
            return
        if result.row_count and not yes and is_interactive():
            with redirect_stdout(sys.stderr):  # stdout is for the result
                _show_update_preview(selected, False)
            confirm_deletion(f"Update {plural(result.row_count, 'row')} of {dataset}?", "updated")
        with output.progress(f"update {dataset}", len(result.units)) as advance:
            result = update_rows(stores, selected, now, actor(), lambda unit: advance(1, unit))
    output.emit(_result_document(result, dry_run=False), as_json, _units_table("updated in", result))
    if result.undo_until:
        until = format_time(result.undo_until)
        output.note(f"Until {until}, `tiering undo --update {result.number}` restores the old values.")


def _show_update_preview(selected: SelectedUpdate, as_json: bool) -> None:
    result = selected.rows.summary()
    values = selected.sample_values()
    tables = (
        [output.Table("the first values", ["key", "column", "old", "new"], values, keep_empty=True)] if values else []
    )
    document = _result_document(result, dry_run=True) | {"values": [value._asdict() for value in values]}
    times = selected.search.times
    output.emit(document | asdict(times), as_json, _units_table("would be updated in", result), *tables)
    output.note(f"The SQL was evaluated with {times}.")


def discard(
    dataset: Annotated[str, typer.Argument(help="The table that you have dropped, as named in the policy file.")],
    reason: Reason = "",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="List the time ranges that would be deleted, without deleting them.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation on a terminal.")] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Delete all moved rows of a table that you have dropped.

    The moved rows of the dropped table's child tables are deleted with it. `tiering undo --expired` can bring the rows
    back until the cleanup (`tiering sweep`) deletes them permanently. If a legal hold or S3 Object Lock protects any
    row, nothing is deleted. After a crash, run the command again. See docs/runbooks/dropped-tables.md.

    Examples:
        tiering discard orders --dry-run
        tiering discard orders --reason "contract ended"
    """
    from tiering.lifecycle.maintenance import discard_dataset, plan_discard
    from tiering.lifecycle.planning import require_dataset

    now = parse_time_option(at)
    with open_current_stores() as stores:
        target = require_dataset(stores, dataset)
        units = plan_discard(stores, target, now)
        if not dry_run:
            if units and not yes and is_interactive():
                confirm_deletion(f"Discard {plural(len(units), 'unit')} of {dataset}?")
            with output.progress(f"discard {dataset}") as advance:
                units = discard_dataset(stores, target, now, actor(), reason, lambda unit: advance(1, unit))
    rows = [{"unit": unit.unit.name, "tier": unit.tier, "rows": unit.row_count + unit.late_count} for unit in units]
    title = "would be discarded" if dry_run else "discarded"
    table = output.Table(title, ["unit", "tier", "rows"], map(dict.values, rows))
    output.emit({"dry_run": dry_run, "dataset": dataset, "units": rows}, as_json, table)
    if units and not dry_run:
        output.note(
            f"Until the cleanup deletes these rows permanently, `tiering undo {dataset} --expired` brings them back."
        )
        output.note("Keep the dataset in the policy file until then. `tiering doctor` says when you can remove it.")


def _result_document(result: Deleted, *, dry_run: bool) -> dict[str, object]:
    return {"dry_run": dry_run, **output.plain(result)}


def _units_table(verb: str, result: Deleted) -> output.Table:
    """Build a table of how many rows a delete or update affects in each time range.

    If there are many time ranges, those in the middle are summed up in one row.
    """
    rows: list[tuple[object, ...]] = [(unit.unit, unit.tier, unit.row_count) for unit in result.units]
    if len(rows) > UNITS_SHOWN_MAX:
        half = UNITS_SHOWN_MAX // 2
        others = result.units[half:-half]
        rows[half:-half] = [(plural(len(others), "more unit"), "", sum(unit.row_count for unit in others))]
    title = f"{verb} {result.dataset}: {plural(result.row_count, 'row')} in {plural(len(result.units), 'unit')}"
    return output.Table(title, ["unit", "tier", "rows"], rows)


def _show_preview(condition: RowCondition, selection: SelectedRows, as_json: bool) -> None:
    result = selection.summary()
    first_keys = sorted(selection.keys)[:EXAMPLES]
    examples = condition.sample_rows(EXAMPLES, span_of(first_keys)) if first_keys else []
    tables = [output.Table("the first rows", list(examples[0]), [row.values() for row in examples])] if examples else []
    document = _result_document(result, dry_run=True) | {"examples": examples}
    times = condition.times
    output.emit(document | asdict(times), as_json, _units_table("would be deleted from", result), *tables)
    output.note(f"The SQL was evaluated with {times}.")


def _preview_and_confirm(condition: RowCondition, selection: SelectedRows) -> None:
    result = selection.summary()
    with redirect_stdout(sys.stderr):  # stdout is for the result
        _show_preview(condition, selection, False)
    confirm_deletion(f"Delete {plural(result.row_count, 'row')} from {result.dataset}?")
