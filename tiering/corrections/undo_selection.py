"""Run `tiering undo`: find the moves, deletes and updates that its options select, and undo them in a safe order."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import UTC, datetime

from tiering import errors
from tiering.context import select_datasets
from tiering.corrections.plan import unit_name
from tiering.corrections.undo import list_deletes, undo_deletes
from tiering.corrections.unfinished_undo import RunningUndo, running_undo
from tiering.corrections.updates.api import list_update_trash
from tiering.corrections.updates.undo import abandon_update, list_updates, undo_update
from tiering.lifecycle import (
    UndoableMove,
    cancel_expiries,
    list_stopped_work,
    list_undoable,
    nothing_to_undo_error,
    undo_moves,
)
from tiering.lifecycle.integrity import warn_if_diverged
from tiering.lifecycle.maintenance import close_discards
from tiering.lifecycle.planning import require_dataset
from tiering.model import Dataset, Transition, Unit
from tiering.model.unfinished import WorkKind
from tiering.stores.ledger.unfinished import close_work
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores

ProgressBar = Callable[[str, int], AbstractContextManager[Callable[[int, str], None]]]
"""A function that opens a progress bar. It takes a title and a total, and yields a function that advances the bar."""


@dataclass(frozen=True, slots=True)
class UndoSelection:
    """The filters with which `tiering undo` selects moves, deletes and updates.

    `dataset` includes its child tables, and None means all datasets. `suppress` lists the triggers and rules that must
    not run when an update is undone.
    """

    dataset: str | None
    unit: Unit | None
    only_expiries: bool
    since: datetime | None
    delete_number: int | None
    update_number: int | None = None
    suppress: tuple[str, ...] = ()

    @property
    def is_listing(self) -> bool:
        """Whether the command should only list what can be undone, because no filter but a dataset was given."""
        has_number = self.delete_number is not None or self.update_number is not None
        return not (self.unit or self.only_expiries or self.since or has_number)

    @property
    def arguments(self) -> str:
        """The arguments of `tiering undo` that make this selection."""
        words = []
        if self.unit or self.dataset:
            words.append(unit_name(self.unit) if self.unit else str(self.dataset))
        if self.only_expiries:
            words.append("--expired")
        if self.since:
            words += ["--since", self.since.astimezone(UTC).isoformat()]
        if self.delete_number is not None:
            words += ["--delete", str(self.delete_number)]
        if self.update_number is not None:
            words += ["--update", str(self.update_number)]
        return shlex.join(words)

    def includes(self, move: UndoableMove) -> bool:
        """Return whether a move, delete or update passes the filters."""
        if self.only_expiries and move.transition is not Transition.EXPIRE:
            return False
        if self.since and move.moved_at < self.since:
            return False
        return self.delete_number in (None, move.delete) and self.update_number in (None, move.update)


def preview_undo(stores: Stores, selection: UndoSelection, now: datetime) -> list[UndoableMove]:
    """List what `tiering undo` would undo, without changing anything. Raises NotFound if there is nothing to undo."""
    moves = _select_moves(stores, selection, now)
    warn_if_diverged(stores)
    return moves


def undo_selected(
    stores: Stores, selection: UndoSelection, now: datetime, actor: str, reason: str, progress_bar: ProgressBar
) -> tuple[list[UndoableMove], int]:
    """Undo the selected moves, deletes and updates. Return their outcomes, and the number of unfinished expiries
    cancelled.

    Raises:
        NotFound: There is nothing to undo for the selected time range, delete or update.
    """
    datasets = select_datasets(stores.policies, selection.dataset)
    results: list[UndoableMove] = []
    cancelled_count = 0
    with running_undo(stores, {dataset.root.name for dataset in datasets}, selection.arguments) as undo:
        selected_moves = _select_remaining_moves(stores, selection, undo, now, actor)
        # Children first: their rows return to the table with their parent's.
        for dataset in reversed(datasets):
            moves = [move for move in selected_moves if move.unit.startswith(f"{dataset.name}/")]
            if moves and (selection.since or not all(move.update for move in moves)):  # an update has its own record
                undo.begin(
                    dataset.root,
                    selected_moves,
                    is_one_unit=selection.unit is not None,
                    has_rounds=bool(selection.since),
                )
            while moves:
                outcomes = _undo_round(undo, dataset, moves, now, actor, reason, progress_bar, selection.suppress)
                results += outcomes
                moves = _select_earlier_moves(stores, dataset, selection, outcomes, now) if selection.since else []
            if selection.only_expiries:
                cancelled_count += cancel_expiries(stores, dataset, now, actor, reason)
    if selection.only_expiries and not undo.has_failures:
        close_discards(stores, datasets)
    _close_undone_work(stores, selection, actor, results)
    return results, cancelled_count


def _select_remaining_moves(
    stores: Stores, selection: UndoSelection, undo: RunningUndo, now: datetime, actor: str
) -> list[UndoableMove]:
    try:
        moves = _select_moves(stores, selection, now)
    except errors.NotFound as exc:
        # Otherwise work that changed no row, or whose trash is gone, could never be abandoned.
        undo.close()
        if _close_undone_work(stores, selection, actor) or undo.stopped_work:
            hint = f"That command had stopped halfway, and is no longer reported as unfinished. {exc.hint}"
            raise errors.NotFound(exc.operation, exc.subject, exc.cause, hint) from None
        raise
    # Where the interrupted undo of a time range has succeeded, the last move is now an earlier one, which must stay.
    move_ids = {move_id for work in undo.stopped_work for move_id in work.move_ids}
    return [move for move in moves if not move_ids or move.move_id in move_ids]


def _close_undone_work(
    stores: Stores, selection: UndoSelection, actor: str, results: Sequence[UndoableMove] = ()
) -> bool:
    """Stop reporting the selected deletes and updates as unfinished, if they were interrupted and are now fully undone.

    Return whether there was such a delete or update.
    """
    numbers = {selection.delete_number, selection.update_number, *(move.delete or move.update for move in results)}
    numbers.discard(None)
    has_closed = False
    for work in list_stopped_work(stores, select_datasets(stores.policies, selection.dataset)) if numbers else ():
        is_update = work.kind in (WorkKind.UPDATE, WorkKind.UNDO_UPDATE)
        if work.number not in numbers or not (is_update or work.kind in (WorkKind.DELETE, WorkKind.UNDO_DELETE)):
            continue
        dataset = require_dataset(stores, work.dataset)
        if work.number in _list_standing_numbers(stores, dataset):
            continue
        if is_update:
            abandon_update(stores, dataset, work.number, actor)
        with stores.warm.transaction("undo", dataset.name) as connection:
            close_work(connection, work)
            append_audit(connection, actor, "close-unfinished", dataset.name, None, {work.kind: work.number})
        has_closed = True
    return has_closed


def _list_standing_numbers(stores: Stores, dataset: Dataset) -> set[int | None]:
    """Return the numbers of the deletes and updates that are still in effect in at least one time range.

    A time range counts as undone even if the undo had to skip some of its rows.
    """
    numbers: set[int | None] = set()
    for member in dataset.family:
        numbers.update(entry.delete for entry in list_deletes(stores, member))
    for _, move in list_update_trash(stores, dataset):
        if not move.update.skipped_count:
            numbers.add(move.correction.number)
    return numbers


def _select_moves(stores: Stores, selection: UndoSelection, now: datetime) -> list[UndoableMove]:
    begin = selection.unit.begin if selection.unit else None
    moves: list[UndoableMove] = []
    for dataset in select_datasets(stores.policies, selection.dataset):
        moves += filter(selection.includes, _list_undoable(stores, dataset, now, begin))
    if selection.delete_number is not None and not moves:
        hint = (
            "To list what can be undone, run `tiering undo`. Rows that the cleanup has removed exist only in backups."
        )
        cause = "Tiering has no saved rows of this delete to restore"
        raise errors.NotFound("undo", f"delete {selection.delete_number}", cause, hint)
    if selection.update_number is not None and not moves:
        hint = (
            "To list what can be undone, run `tiering undo`. Old values that the cleanup has removed exist only in "
            "backups."
        )
        raise errors.NotFound(
            "undo", f"update {selection.update_number}", "Tiering has no old values of this update to restore", hint
        )
    if selection.unit and not moves:
        raise nothing_to_undo_error(stores, selection.unit)
    return moves if selection.is_listing else _latest_per_unit(moves)


def _select_earlier_moves(
    stores: Stores, dataset: Dataset, selection: UndoSelection, outcomes: Sequence[UndoableMove], now: datetime
) -> list[UndoableMove]:
    """Select the next older move of each time range whose latest move was just undone. Moves are undone newest
    first.
    """
    undone_begins = {move.begin for move in outcomes if not (move.refusal or move.skipped_keys)}
    moves = _latest_per_unit(filter(selection.includes, _list_undoable(stores, dataset, now)))
    return [move for move in moves if move.begin in undone_begins]


def _undo_round(
    undo: RunningUndo,
    dataset: Dataset,
    entries: Sequence[UndoableMove],
    now: datetime,
    actor: str,
    reason: str,
    progress_bar: ProgressBar,
    suppress: Sequence[str],
) -> list[UndoableMove]:
    stores = undo.stores
    moves = [entry for entry in entries if entry.delete is None and entry.update is None]
    deletes = [entry for entry in entries if entry.delete is not None]
    outcomes = []
    had_changes = undo.has_changes
    with progress_bar(f"undo {dataset.name}", len(entries)) as advance:

        def progress(unit: str) -> None:
            undo.has_changes = True  # assume so until the outcomes are known
            advance(1, unit)

        if moves:
            outcomes += undo_moves(stores, dataset, moves, now, actor, reason, progress)
        if deletes:
            outcomes += undo_deletes(stores, dataset, deletes, now, actor, reason, progress)
        for number in sorted({entry.update for entry in entries if entry.update}, reverse=True):
            units = [entry for entry in entries if entry.update == number]
            outcomes += undo_update(stores, dataset, units, now, actor, reason, progress, suppress)
    refused_ids = {entry.move_id for entry in entries if entry.refusal}
    undo.has_changes = had_changes or any(not outcome.refusal for outcome in outcomes)
    undo.has_failures |= any(outcome.refusal and outcome.move_id not in refused_ids for outcome in outcomes)
    return outcomes


def _list_undoable(
    stores: Stores, dataset: Dataset, now: datetime, begin: datetime | None = None
) -> list[UndoableMove]:
    """List everything that can be undone in a dataset: each time range's last move, and all deletes and updates."""
    moves = [*list_undoable(stores, dataset, now, begin), *list_deletes(stores, dataset, begin)]
    moves += list_updates(stores, dataset, begin)
    return sorted(moves, key=lambda move: (move.begin, move.move_id))


def _latest_per_unit(moves: Iterable[UndoableMove]) -> list[UndoableMove]:
    """Keep only the last of the given moves for each time range."""
    return list({move.unit: move for move in moves}.values())
