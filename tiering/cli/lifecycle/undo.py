"""The command `undo`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import At, Json, actor, parse_time_option, parse_unit
from tiering.context import open_current_stores, select_datasets
from tiering.model import Transition
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.lifecycle.undo.undo_requests import UndoableMove
    from tiering.model import Dataset
    from tiering.stores.opening import Stores

NAMED_MAX = 3


def undo(
    subject: Annotated[str | None, typer.Argument(help="A unit (market_bars/2024-01-05), or a dataset.")] = None,
    expired: Annotated[bool, typer.Option("--expired", help="Bring back the dataset's expired units.")] = False,
    since: Annotated[
        str | None, typer.Option("--since", metavar="<time>", help="Undo the dataset's moves since this time.")
    ] = None,
    delete: Annotated[
        int | None, typer.Option("--delete", metavar="<number>", help="Bring back the rows that this delete removed.")
    ] = None,
    reason: Annotated[str, typer.Option("--reason", help="The reason, recorded in the audit trail.")] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be undone.")] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Undo a move, an expiry or a delete while its trash exists.

    Returns a unit to the copy that its last move superseded, and gives merged or deleted rows back to the hot tier. No
    row is lost. Without a unit, --expired, --since or --delete, it lists what can be undone, and until when. Exits with
    1 if a unit is not undone. See docs/runbooks/undo.md.

    Examples:
        tiering undo
        tiering undo market_bars/2024-01-05 --reason "wrong correction"
        tiering undo index_bars --expired --dry-run
        tiering undo --delete 4711
    """
    from tiering.lifecycle.integrity import marks
    from tiering.lifecycle.undo import undo_requests

    now = parse_time_option(at)
    since_at = None if since is None else parse_time_option(since, "--since")
    is_unit = "/" in (subject or "")
    is_bulk = expired or since is not None
    if is_bulk and (not subject or is_unit):
        raise typer.BadParameter("needs the name of a dataset", param_hint="--expired, --since")

    is_bulk = is_bulk or delete is not None

    def is_chosen(move: UndoableMove) -> bool:
        is_of_kind = (not expired or move.transition is Transition.EXPIRE) and delete in (None, move.delete)
        return is_of_kind and (not since_at or move.moved_at >= since_at)

    is_applied = (is_unit or is_bulk) and not dry_run
    cancelled = 0
    with open_current_stores() as stores:
        unit = parse_unit(stores, subject) if subject and is_unit else None
        datasets = select_datasets(stores.policies, unit.dataset if unit else subject)
        begin = unit.begin if unit else None
        units = [
            move for dataset in datasets for move in _list_undoable(stores, dataset, now, begin) if is_chosen(move)
        ]
        if delete is not None and not units:
            hint = "`tiering undo` lists what can be undone. Rows that the sweep has destroyed are only in backups."
            raise errors.NotFound("undo", f"delete {delete}", "the trash has no rows of it to give back", hint)
        if unit and not units:
            raise undo_requests.nothing_to_undo_error(stores, unit)
        units = _latest_per_unit(units) if is_unit or is_bulk else units
        if is_applied:
            to_undo = units
            units = []
            for dataset in reversed(datasets):  # children first: their rows return to the table with their parent's
                own_moves = [move for move in to_undo if move.unit.startswith(f"{dataset.name}/")]
                units += _undo_in_rounds(stores, dataset, own_moves, is_chosen if since_at else None, now, reason)
                cancelled += undo_requests.cancel_expiries(stores, dataset, now, actor(), reason) if expired else 0
        else:
            marks.warn_if_diverged(stores)
    if is_applied:
        title = "undone"
    elif is_unit or is_bulk:
        title = "would be undone"
    else:
        title = "can be undone"
    document = {"now": now, "dry_run": not is_applied, "units": units, "cancelled_expiries": cancelled}
    output.emit(
        document,
        as_json,
        _moves_table(title, [move for move in units if not (is_applied and move.refusal)], is_applied),
    )
    if cancelled:
        output.note(f"Cancelled {plural(cancelled, 'expiry', 'expiries')} that had not finished.")
    if is_unit or is_bulk:
        for text in _group_messages(units, lambda move: move.warning):
            output.note(f"WARNING: {text}")
        output.exit_on_problems([f"Not undone: {text}" for text in _group_messages(units, lambda move: move.refusal)])


def _list_undoable(
    stores: Stores, dataset: Dataset, now: datetime, begin: datetime | None = None
) -> list[UndoableMove]:
    """List the last move of each unit, and its deletes."""
    from tiering.deletion.undo import list_deletes
    from tiering.lifecycle.undo.undo_requests import list_undoable

    moves = [*list_undoable(stores, dataset, now, begin), *list_deletes(stores, dataset, begin)]
    return sorted(moves, key=lambda move: (move.begin, move.move_id))


def _latest_per_unit(moves: Iterable[UndoableMove]) -> list[UndoableMove]:
    """Keep the last entry of each unit."""
    return list({move.unit: move for move in moves}.values())


def _undo_in_rounds(
    stores: Stores,
    dataset: Dataset,
    to_undo: Sequence[UndoableMove],
    should_undo: Callable[[UndoableMove], bool] | None,
    now: datetime,
    reason: str,
) -> list[UndoableMove]:
    """Undo the moves, and then those before them that `should_undo` accepts."""
    from tiering.deletion.undo import undo_deletes
    from tiering.lifecycle.undo.undo_requests import undo_moves

    results: list[UndoableMove] = []
    while to_undo:
        with output.progress(f"undo {dataset.name}", len(to_undo)) as advance:
            outcomes = []
            for undo_batch, is_delete in ((undo_moves, False), (undo_deletes, True)):
                if batch := [move for move in to_undo if (move.delete is not None) == is_delete]:
                    outcomes += undo_batch(stores, dataset, batch, now, actor(), reason, lambda unit: advance(1, unit))
        results += outcomes
        undone_begins = {move.begin for move in outcomes if not move.refusal}
        earlier = _latest_per_unit(filter(should_undo, _list_undoable(stores, dataset, now))) if should_undo else []
        to_undo = [move for move in earlier if move.begin in undone_begins]
    return results


def _moves_table(title: str, units: Sequence[UndoableMove], is_applied: bool) -> output.Table:
    headers = ["unit", "move", "moved at", "from", "to", "rows", "late rows" if is_applied else "until"]
    rows = [
        (u.unit, f"delete {u.delete}" if u.delete else u.transition, u.moved_at, u.tier, u.returns_to, u.row_count,
         u.late_count if is_applied else u.until or "the hold is lifted")
        for u in units
    ]  # fmt: skip
    return output.Table(title, headers, rows, ["moved at"])


def _group_messages(units: Sequence[UndoableMove], text_of: Callable[[UndoableMove], str]) -> list[str]:
    """Give each text once, with the first units that it applies to."""
    names: dict[str, list[str]] = defaultdict(list)
    for move in filter(text_of, units):
        names[text_of(move)].append(move.unit)
    suffixes = {
        text: f" and {len(group) - NAMED_MAX:,} more" if len(group) > NAMED_MAX else "" for text, group in names.items()
    }
    return [f"{', '.join(group[:NAMED_MAX])}{suffixes[text]}: {text}." for text, group in names.items()]
