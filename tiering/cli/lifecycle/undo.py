"""The command `undo`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import At, Json, actor, instant, parse_unit
from tiering.context import opened, select_datasets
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

    now, first, is_unit = instant(at), None if since is None else instant(since, "--since"), "/" in (subject or "")
    is_many = expired or since is not None
    if is_many and (not subject or is_unit):
        raise typer.BadParameter("needs the name of a dataset", param_hint="--expired, --since")

    is_many = is_many or delete is not None

    def is_chosen(one: UndoableMove) -> bool:
        is_of_kind = (not expired or one.transition is Transition.EXPIRE) and delete in (None, one.delete)
        return is_of_kind and (not first or one.moved_at >= first)

    is_done, cancelled = (is_unit or is_many) and not dry_run, 0
    with opened() as stores:
        unit = parse_unit(stores, subject) if subject and is_unit else None
        datasets = select_datasets(stores.policies, unit.dataset if unit else subject)
        begin = unit.begin if unit else None
        units = [one for dataset in datasets for one in _list(stores, dataset, now, begin) if is_chosen(one)]
        if delete is not None and not units:
            hint = "`tiering undo` lists what can be undone. Rows that the sweep has destroyed are only in backups."
            raise errors.NotFound("undo", f"delete {delete}", "the trash has no rows of it to give back", hint)
        if unit and not units:
            raise undo_requests.why_not(stores, unit)
        units = _latest(units) if is_unit or is_many else units
        if is_done:
            wanted, units = units, []
            for dataset in reversed(datasets):  # children first: their rows return to the table with their parent's
                own = [one for one in wanted if one.unit.startswith(f"{dataset.name}/")]
                units += _undo(stores, dataset, own, is_chosen if first else None, now, reason)
                cancelled += undo_requests.cancel_expiries(stores, dataset, now, actor(), reason) if expired else 0
        else:
            marks.warn_if_diverged(stores)
    title = "undone" if is_done else "would be undone" if is_unit or is_many else "can be undone"
    document = {"now": now, "dry_run": not is_done, "units": units, "cancelled_expiries": cancelled}
    output.emit(document, as_json, _table(title, [one for one in units if not (is_done and one.refusal)], is_done))
    if cancelled:
        output.note(f"Cancelled {plural(cancelled, 'expiry', 'expiries')} that had not finished.")
    if is_unit or is_many:
        for text in _grouped(units, lambda one: one.warning):
            output.note(f"WARNING: {text}")
        output.exit_on_problems([f"Not undone: {text}" for text in _grouped(units, lambda one: one.refusal)])


def _list(stores: Stores, dataset: Dataset, now: datetime, begin: datetime | None = None) -> list[UndoableMove]:
    """List the last move of each unit, and its deletes."""
    from tiering.deletion.undo import list_deletes
    from tiering.lifecycle.undo.undo_requests import list_undoable

    both = [*list_undoable(stores, dataset, now, begin), *list_deletes(stores, dataset, begin)]
    return sorted(both, key=lambda one: (one.begin, one.move_id))


def _latest(listed: Iterable[UndoableMove]) -> list[UndoableMove]:
    """Keep the last entry of each unit."""
    return list({one.unit: one for one in listed}.values())


def _undo(
    stores: Stores,
    dataset: Dataset,
    wanted: Sequence[UndoableMove],
    goes_on: Callable[[UndoableMove], bool] | None,
    now: datetime,
    reason: str,
) -> list[UndoableMove]:
    """Undo the moves, and then those before them that `goes_on` accepts."""
    from tiering.deletion.undo import undo_deletes
    from tiering.lifecycle.undo.undo_requests import undo as undo_moves

    results: list[UndoableMove] = []
    while wanted:
        with output.progress(f"undo {dataset.name}", len(wanted)) as advance:
            done = []
            for undo_some, is_delete in ((undo_moves, False), (undo_deletes, True)):
                if some := [one for one in wanted if (one.delete is not None) == is_delete]:
                    done += undo_some(stores, dataset, some, now, actor(), reason, lambda unit: advance(1, unit))
        results += done
        returned = {one.begin for one in done if not one.refusal}
        earlier = _latest(filter(goes_on, _list(stores, dataset, now))) if goes_on else []
        wanted = [one for one in earlier if one.begin in returned]
    return results


def _table(title: str, units: Sequence[UndoableMove], is_done: bool) -> output.Table:
    heads = ["unit", "move", "moved at", "from", "to", "rows", "late rows" if is_done else "until"]
    rows = [
        (u.unit, f"delete {u.delete}" if u.delete else u.transition, u.moved_at, u.tier, u.returns_to, u.row_count,
         u.late_count if is_done else u.until or "the hold is lifted")
        for u in units
    ]  # fmt: skip
    return output.Table(title, heads, rows, ["moved at"])


def _grouped(units: Sequence[UndoableMove], text_of: Callable[[UndoableMove], str]) -> list[str]:
    """Give each text once, with the first units that it applies to."""
    names: dict[str, list[str]] = defaultdict(list)
    for one in filter(text_of, units):
        names[text_of(one)].append(one.unit)
    more = {text: f" and {len(of) - NAMED_MAX:,} more" if len(of) > NAMED_MAX else "" for text, of in names.items()}
    return [f"{', '.join(of[:NAMED_MAX])}{more[text]}: {text}." for text, of in names.items()]
