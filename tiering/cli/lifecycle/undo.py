"""`tiering undo`: list and undo recent moves, deletes and updates."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output
from tiering.cli.common import At, Json, actor, parse_time_option, parse_unit
from tiering.cli.lifecycle.transitions import shown_name
from tiering.context import open_current_stores
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.lifecycle import UndoableMove

NAMED_MAX = 3
KEYS_SHOWN_MAX = 100


def undo(
    subject: Annotated[
        str | None,
        typer.Argument(
            help="A table or collection as named in the policy file, or the time range whose last move to undo, "
            "such as orders/2024-01-01."
        ),
    ] = None,
    expired: Annotated[
        bool,
        typer.Option("--expired", help="Bring back the rows that were deleted because their retention period ended."),
    ] = False,
    since: Annotated[
        str | None,
        typer.Option("--since", metavar="<time>", help="Undo all moves of the table or collection since this time."),
    ] = None,
    delete: Annotated[
        int | None,
        typer.Option(
            "--delete",
            metavar="<number>",
            help="Bring back the rows that `tiering delete` removed. Pass the number that the delete printed.",
        ),
    ] = None,
    update: Annotated[
        int | None,
        typer.Option(
            "--update",
            metavar="<number>",
            help="Restore the values that `tiering update` changed. Pass the number that the update printed.",
        ),
    ] = None,
    suppress: Annotated[
        list[str] | None,
        typer.Option(
            "--suppress",
            metavar="<name>",
            help="Do not run this trigger while undoing an update. Repeat the option for more triggers, or pass `all`.",
        ),
    ] = None,
    reason: Annotated[str, typer.Option("--reason", help="Record this reason in the audit trail.")] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be undone.")] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Reverse a recent move, expiry, delete or update made by Tiering.

    After each change, Tiering keeps the old copy of the data for a limited time. This command switches back to the copy
    of the data from before a change. When you undo a merge or a delete, the affected rows are returned to your own
    table, so no row is lost.

    If you pass no arguments, or only the name of a table or collection, the command lists what can be undone and until
    when. The exit code is 1 if a time range could not be undone, or if some rows keep their updated values. See
    docs/runbooks/undo.md.

    Examples:
        tiering undo
        tiering undo orders/2024-01-01 --reason "wrong correction"
        tiering undo orders --expired --dry-run
        tiering undo --delete 4711
    """
    from tiering.corrections import UndoSelection, preview_undo, undo_selected

    now = parse_time_option(at)
    since_at = None if since is None else parse_time_option(since, "--since")
    is_unit = "/" in (subject or "")
    if (expired or since_at) and (not subject or is_unit):
        raise typer.BadParameter("each of these options needs the name of a dataset", param_hint="--expired, --since")
    with open_current_stores() as stores:
        unit = parse_unit(stores, subject) if subject and is_unit else None
        dataset = unit.dataset if unit else subject
        selection = UndoSelection(dataset, unit, expired, since_at, delete, update, tuple(suppress or ()))
        is_applied = not selection.is_listing and not dry_run
        if is_applied:
            units, cancelled = undo_selected(stores, selection, now, actor(), reason, output.progress)
            title = "undone"
        else:
            units = preview_undo(stores, selection, now)
            cancelled = 0
            title = "can be undone" if selection.is_listing else "would be undone"
    document = {"now": now, "dry_run": not is_applied, "units": units, "cancelled_expiries": cancelled}
    output.emit(
        document,
        as_json,
        _moves_table(title, [move for move in units if not (is_applied and move.refusal)], is_applied),
        *_skipped_tables(units),
    )
    if cancelled:
        output.note(f"Cancelled {plural(cancelled, 'expiry', 'expiries')} that had not finished.")
    if not selection.is_listing:
        for text in _group_messages(units, lambda move: move.warning):
            output.note(f"WARNING: {text}")
        problems = [f"Not undone: {text}" for text in _group_messages(units, lambda move: move.refusal)]
        output.exit_on_problems([*problems, *_describe_skipped_rows(units)])


def _skipped_tables(units: Sequence[UndoableMove]) -> list[output.Table]:
    rows = []
    for move in units:
        for key in move.skipped_keys:
            rows.append((move.unit, ", ".join(f"{name} = {value}" for name, value in key.items())))
    if len(rows) > KEYS_SHOWN_MAX:
        rows[KEYS_SHOWN_MAX:] = [(plural(len(rows) - KEYS_SHOWN_MAX, "more row"), "--json lists them all")]
    return [output.Table("skipped rows", ["unit", "key"], rows)] if rows else []


def _describe_skipped_rows(units: Sequence[UndoableMove]) -> list[str]:
    counts = Counter[int | None]()
    for move in units:
        counts[move.update] += len(move.skipped_keys)
    return [
        f"The undo of update {number} skipped {plural(count, 'row')} that changed or disappeared after the update. "
        "The result lists their keys. See docs/reference/changes.md#rows-that-an-undo-skips."
        for number, count in counts.items()
        if count
    ]


def _moves_table(title: str, units: Sequence[UndoableMove], is_applied: bool) -> output.Table:
    headers = ["unit", "move", "moved at", "from", "to", "rows", "late rows" if is_applied else "until"]
    rows = [
        (u.unit, _describe_move(u), u.moved_at, u.tier, u.returns_to, u.row_count,
         u.late_count if is_applied else u.until or "the hold is lifted")
        for u in units
    ]  # fmt: skip
    return output.Table(title, headers, rows, ["moved at"])


def _describe_move(move: UndoableMove) -> str:
    if move.update:
        return f"update {move.update}"
    return f"delete {move.delete}" if move.delete else shown_name(move.transition)


def _group_messages(units: Sequence[UndoableMove], text_of: Callable[[UndoableMove], str]) -> list[str]:
    """Combine identical messages about several time ranges into one message that names the first few ranges."""
    names: dict[str, list[str]] = defaultdict(list)
    for move in filter(text_of, units):
        names[text_of(move)].append(move.unit)
    suffixes = {
        text: f" and {len(group) - NAMED_MAX:,} more" if len(group) > NAMED_MAX else "" for text, group in names.items()
    }
    return [f"{', '.join(group[:NAMED_MAX])}{suffixes[text]}: {text}." for text, group in names.items()]
