"""Undo a `tiering update`, or apply the update again after an older copy of the rows was restored.

Both operations use the old and new values that the update saved. A row is changed only if it exactly equals its saved
version. Therefore no later write is lost, and both operations can be killed and repeated.

A row that an undo has to skip keeps the update's change. Its time range then does not count as undone, so that a later
update notices the row (`_apply_skipped_choice` in api.py).
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.corrections.condition import build_condition
from tiering.corrections.plan import span_of
from tiering.corrections.stores.update_checks import plan_change
from tiering.corrections.stores.update_rows import UpdateTrash
from tiering.corrections.stores.update_triggers import TriggerChoice, list_triggers
from tiering.corrections.updates.api import list_standing_moves, list_update_trash, prepare_request, set_open_update
from tiering.corrections.updates.effects import open_update_trash, update_unit
from tiering.lifecycle import CorrectionRequest, Operation, UndoableMove, begin_operation, read_holds
from tiering.lifecycle.schema import read_change_state
from tiering.lifecycle.tables import map_trashed_columns
from tiering.model import Dataset, Tier
from tiering.model.migration import OpenUpdate
from tiering.model.repair import ALL_TRIGGERS
from tiering.model.unfinished import ALL_TIME, Staleness, TimeSpan, UnfinishedWork, WorkKind, enclose_spans
from tiering.policy.spans import add_span
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger import takeover, trash
from tiering.stores.ledger.move_details import UpdateDetails
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.ledger.unfinished import open_work
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions


def list_updates(stores: Stores, dataset: Dataset, begin: datetime | None = None) -> list[UndoableMove]:
    """List the updates that can be undone, with one entry per time range. If `begin` is given, list only that time
    range.
    """
    trashed = list_update_trash(stores, dataset)
    if not trashed:
        return []
    tiers = {record.unit.begin: record.tier for record in stores.ledger.units(dataset.name, fingerprints=False)}
    holds = read_holds(stores, dataset)
    updated_units = {(move.correction.number, move.unit.begin) for move in list_standing_moves(stores, dataset)}
    swept_units = updated_units - {(move.correction.number, item.begin) for item, move in trashed}
    swept_numbers = {number for number, _ in swept_units}
    entries = []
    for item, move in trashed:
        number = move.correction.number
        tier = tiers.get(item.begin, Tier.HOT)
        has_expired = tier is Tier.EXPIRED and move.correction.tier is not Tier.EXPIRED
        refusal = "the time range has expired since; undo the expiry first" if has_expired else ""
        warning = f"the trash no longer has the other units of update {number}" if number in swept_numbers else ""
        until = None if holds.reason_for(move.unit) else add_span(item.trashed_at, stores.policies.undo_window)
        row_count = move.update.skipped_count or move.correction.selected_count
        entry = UndoableMove(
            move.unit.name, item.begin, move.move_id, move.transition, item.trashed_at, tier, tier,
            row_count, until, refusal=refusal, warning=warning, update=number,
        )  # fmt: skip
        entries.append(entry)
    return [entry for entry in entries if begin in (None, entry.begin)]


def undo_update(
    stores: Stores,
    dataset: Dataset,
    entries: Sequence[UndoableMove],
    now: datetime,
    actor: str,
    reason: str,
    progress: Callable[[str], None] = lambda _: None,
    suppress: Sequence[str] = (),
) -> list[UndoableMove]:
    """Restore the old values of one update in the listed time ranges, and return the entries with their row counts.

    If a time range cannot be restored, its entry's `refusal` gives the reason. Triggers do not run if the update
    suppressed them or if they are named in `suppress`.

    Raises:
        AlreadyExists: Another update is unfinished, or has changed the same rows since.
        TieringError: Another operation that conflicts with the undo is running.
    """
    moves = stores.ledger.read_moves([entry.move_id for entry in entries])
    number = moves[0].correction.number
    results = []
    with begin_operation(stores, Operation.UNDO_UPDATE, actor, [dataset]):
        other = read_change_state(stores, dataset).open_update
        if other and other.number != number and any(e.update == other.number for e in list_updates(stores, dataset)):
            hint = (
                f"First finish update {other.number} by repeating its command, or undo it with `tiering undo --update "
                f"{other.number}`."
            )
            raise errors.AlreadyExists("undo", f"update {number}", f"update {other.number} has not finished", hint)
        request = prepare_request(stores, dataset, None, now, actor, reason)
        _require_trigger_choice(request, moves[0], suppress)
        _require_no_later_update(request, moves)
        # Any generated column may follow the ones that are set.
        field_ids = frozenset(column.field_id for column in request.read_layout(dataset).live)
        span = span_of([move.unit for move in moves]) or ALL_TIME
        span = enclose_spans(span, other.span) if other else span
        set_open_update(stores, dataset, OpenUpdate(number, "", field_ids, span=span), lambda _: None)
        for entry, move in zip(entries, moves, strict=True):
            results.append(entry if entry.refusal else _undo_unit(request, entry, move, suppress))
            progress(entry.unit)
        # An interrupted update is closed even if units are left, so that it cannot block all others. It is then still
        # reported, as an unfinished undo.
        undone_begins = {result.begin for result in results if not result.refusal}
        units_left = [e for e in list_updates(stores, dataset) if e.update == number and e.begin not in undone_begins]
        has_failed = any(result.refusal and not entry.refusal for result, entry in zip(results, entries, strict=True))
        was_unfinished = other is not None and other.number == number
        stays_unfinished = bool(units_left and (was_unfinished or (has_failed and undone_begins)))
        set_open_update(
            stores, dataset, None, partial(_record_undo, request, results, moves, span if stays_unfinished else None)
        )
    return results


def _require_trigger_choice(request: CorrectionRequest, move: MoveRecord, suppress: Sequence[str]) -> None:
    """Raise Unsupported if a trigger was added or enabled after the update, and is not in `suppress`.

    The check runs first, so that a rejected undo does not mark an interrupted update as finished.
    """
    dataset = request.dataset
    chosen_names = {*move.update.suppressed_triggers, *suppress}
    columns = request.read_layout(dataset).live
    names = [column.name for column in columns if column.field_id in move.update.updated_field_ids]
    with request.stores.hot.transaction("undo", dataset.name) as connection:
        triggers = list_triggers(connection, dataset.hot_table, names)
    for trigger in triggers:
        if chosen_names.isdisjoint({trigger.name, ALL_TRIGGERS}):
            number = move.correction.number
            cause = f"the {trigger.kind} {trigger.name} cannot run for rows that have moved"
            command = f"tiering undo --update {number} --suppress {shlex.quote(trigger.name)}"
            hint = (
                f"Run `{command}` to restore the old values without the {trigger.kind}. Repeat --suppress for other "
                "triggers."
            )
            raise errors.Unsupported("undo", f"update {number}", cause, hint)


def _require_no_later_update(request: CorrectionRequest, moves: Sequence[MoveRecord]) -> None:
    """Raise AlreadyExists if a later update has changed any of the same rows.

    The undo would skip those rows, and could not be repeated after the later update was undone.
    """
    number = moves[0].correction.number
    # Only the skipped rows are left of a unit that has been undone before, and a later update may have corrected them.
    own_moves = {move.unit.begin: move for move in moves if not move.update.skipped_count}
    for item, later in reversed(list_update_trash(request.stores, request.dataset)):
        later_number = later.correction.number
        # An update whose undo has skipped rows cannot be undone any further, so waiting for that would never end.
        if later_number <= number or item.begin not in own_moves or later.update.skipped_count:
            continue
        if _read_changed_keys(request, later) & _read_changed_keys(request, own_moves[item.begin]):
            cause = f"the later update {later_number} has changed the same rows"
            hint = f"Run `tiering undo --update {later_number}` first, or correct the rows with another update."
            raise errors.AlreadyExists("undo", f"update {number}", cause, hint)


def _read_changed_keys(request: CorrectionRequest, move: MoveRecord) -> set[bytes]:
    with request.stores.hot.transaction("update", move.unit.name) as hot:
        rows, sources = _open_recorded_rows(request, move, hot)
        return rows.read_recorded_keys([sources[name] for name in request.dataset.key]) if sources else set()


def _open_recorded_rows(
    request: CorrectionRequest, move: MoveRecord, hot: Connection
) -> tuple[UpdateTrash, Mapping[str, str] | None]:
    """Open the values that an update saved for one time range. Also return a map from column names to their saved
    names.

    The map is empty if the table of saved values does not exist, and None if Tiering has no record of that table
    either.
    """
    context = request.move_context(move)
    number = move.correction.number
    rows = open_update_trash(request.stores, hot, request.dataset, move.unit, number, context.columns())
    with request.stores.warm.transaction("update", move.unit.name) as ledger:
        items = [item for item in trash.lock_unit_trash(ledger, move.unit) if item.location == rows.trash]
        field_ids = trash.field_ids(ledger, items[0]) if items else {}
    if not items:
        return rows, None
    has_table = partitions.relation_exists(hot, rows.trash)
    return rows, map_trashed_columns(context, hot, rows.trash, field_ids) if has_table else {}


def _undo_unit(
    request: CorrectionRequest, entry: UndoableMove, move: MoveRecord, suppress: Sequence[str]
) -> UndoableMove:
    choice = TriggerChoice(suppress=(*move.update.suppressed_triggers, *suppress))
    try:
        count, recorded_count = _replay(request, move, choice, is_backwards=True)
        skipped_keys = _record_skipped_rows(request, move) if count < recorded_count else []
    except errors.TieringError as exc:
        return replace(entry, refusal=f"{exc.cause}. {exc.hint}".rstrip(". "))
    warning = "rows that were changed or deleted after the update stay as they are" if skipped_keys else ""
    warnings = "; ".join(filter(None, (entry.warning, warning)))
    return replace(entry, row_count=count, warning=warnings, skipped_keys=tuple(skipped_keys))


def _record_skipped_rows(request: CorrectionRequest, move: MoveRecord) -> list[dict[str, str]]:
    """After an undo, mark the rows that were restored, and return the keys of the rows that could not be restored.

    This compares values, because an earlier undo that was killed may have restored some of the rows. A missing row
    counts as not restored, because it may only have another time now, or may come back when a delete is undone.
    """
    stores = request.stores
    dataset = request.dataset
    columns = request.move_context(move).columns()
    names = [column.name for column in columns if column.field_id in move.update.updated_field_ids]
    with stores.hot.transaction("undo", move.unit.name) as hot:
        rows, sources = _open_recorded_rows(request, move, hot)
        if not sources:
            raise _lost_trash_error(move)
        reading_stores = stores.tolerating(dataset, Staleness.UPDATE)
        condition = build_condition(reading_stores, dataset, rows.restored_sql(columns, sources, names), request.now)
        # The application may already have written a row that this undo has restored.
        own_rows = open_update_trash(stores, hot, dataset, move.unit, request.number, columns)
        has_own_rows = partitions.relation_exists(hot, own_rows.trash)
        restored_keys = own_rows.read_recorded_keys(dataset.key) if has_own_rows else set()
    restored_keys.update(key for key, _ in condition.find_keys((move.unit.begin, move.unit.end)))
    key_names = [sources[name] for name in dataset.key]
    with stores.hot.transaction("undo", move.unit.name) as hot:
        rows = replace(rows, connection=hot)
        rows.mark_restored(restored_keys, key_names)
        return rows.describe_recorded_keys(key_names)


def _lost_trash_error(move: MoveRecord) -> errors.NotFound:
    return errors.NotFound(
        "update",
        move.unit.name,
        "the values that Tiering saved for undoing or repeating this update no longer exist",
        "To get those values back, you need a backup. See docs/handbook/repair.md.",
    )


def _record_undo(
    request: CorrectionRequest,
    results: Sequence[UndoableMove],
    moves: Sequence[MoveRecord],
    unfinished_span: TimeSpan | None,
    connection: Connection,
) -> None:
    if unfinished_span:
        name = request.dataset.name
        work = UnfinishedWork(WorkKind.UNDO_UPDATE, name, moves[0].correction.number, span=unfinished_span)
        open_work(connection, work, Lock.CONVERT.format(name))
    for result, move in zip(results, moves, strict=True):
        if result.refusal:
            continue
        details = {"update": result.update, "rows": result.row_count, "reason": request.reason}
        if result.skipped_keys:
            takeover.mark_rows_skipped(connection, move, len(result.skipped_keys))
            details["skipped"] = len(result.skipped_keys)
        else:
            takeover.mark_rows_restored(connection, move, result.row_count)
        append_audit(connection, request.actor, "undo", move.unit.dataset, move.unit.begin, details)


def abandon_update(stores: Stores, dataset: Dataset, number: int, actor: str) -> None:
    """Stop treating an interrupted update as unfinished, when it has no saved values left to restore."""
    with begin_operation(stores, Operation.UNDO_UPDATE, actor, [dataset]):
        update = read_change_state(stores, dataset).open_update
        if update and update.number == number:
            set_open_update(stores, dataset, None, lambda _: None)


def repeat_update(stores: Stores, dataset: Dataset, move: MoveRecord, now: datetime, actor: str) -> bool:
    """Apply an update again after an older copy of its time range was restored. Return whether every row was found."""
    request = prepare_request(stores, dataset, None, now, actor, f"repeats update {move.correction.number}")
    count, recorded_count = _replay(request, move, None, is_backwards=False)
    return count >= recorded_count


def _replay(
    request: CorrectionRequest, move: MoveRecord, choice: TriggerChoice | None, *, is_backwards: bool
) -> tuple[int, int]:
    """Repeat an update from its saved values, or undo it if `is_backwards`.

    Return the number of rows changed now, and the number that the update originally changed. When the update is
    repeated, only the rows saved by this `move` count.
    """
    stores = request.stores
    dataset = request.dataset
    details = move.update
    context = request.move_context(move)
    names = [column.name for column in context.columns() if column.field_id in details.updated_field_ids]
    with stores.hot.transaction("update", move.unit.name) as hot:
        rows, sources = _open_recorded_rows(request, move, hot)
        if not sources:
            if sources is not None and len(rows.committed_ids) == 1:  # it was killed before it changed a row
                return 0, 0
            raise _lost_trash_error(move)
        if len(names) < len(details.updated_field_ids):
            raise errors.NotFound(
                "update",
                move.unit.name,
                "an updated column was dropped or converted afterwards, so its saved old values no longer "
                "fit the table",
            )
        if not is_backwards:
            rows = replace(rows, committed_ids=[move.move_id])
        statement = rows.replay_sql(context.columns(), sources, names, is_backwards=is_backwards)
        change = plan_change(hot, dataset, context.columns(), *statement, choice)
        keys = rows.read_recorded_keys([sources[name] for name in dataset.key])
    request = replace(request, details=UpdateDetails(updated_field_ids=details.updated_field_ids))
    # A hot row that has the old values again was written since, so it is not changed forwards.
    return update_unit(request, move.unit, keys, change, reaches_hot=is_backwards) if keys else 0, len(keys)
