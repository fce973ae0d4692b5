"""Update the rows of a table that a condition selects, one time range at a time.

An update is recorded as unfinished from before its first write until after its last, and a table can have only one
unfinished update. Repeating the same statement with the same reason continues that update. Once it has finished, the
repetition is refused.

Only a hash of the statement is stored, because the statement may name a person. The audit trail contains the reason as
it was given. See docs/decisions/0083-update.md.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cache, partial
from itertools import chain

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.corrections import api as corrections
from tiering.corrections.condition import TooManyRows, too_many_rows_error
from tiering.corrections.plan import Deleted, SkippedRows, span_of
from tiering.corrections.stores.update_checks import (
    RowChange,
    plan_change,
    require_repeatable,
    unsupported_error,
)
from tiering.corrections.stores.update_triggers import TriggerChoice
from tiering.corrections.tables import TableDeletion
from tiering.corrections.updates.effects import open_update_trash, update_unit
from tiering.corrections.updates.search import UpdateSearch
from tiering.lifecycle import (
    CorrectionRequest,
    Operation,
    begin_operation,
    follow_columns,
    retry_while_moving,
)
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.lake import require_all_readable
from tiering.lifecycle.plan import has_updated_rows
from tiering.lifecycle.schema import (
    ColumnLayout,
    read_change_state,
    read_layout,
    record_changes,
    record_layout,
    require_not_replaced,
)
from tiering.model import Dataset, State, Unit
from tiering.model.migration import OpenUpdate
from tiering.model.text import plural
from tiering.model.time_settings import TimeSettings
from tiering.model.unfinished import Staleness, UnfinishedWork, WorkKind, enclose_spans
from tiering.policy.spans import add_span
from tiering.query import list_tiered_tables
from tiering.stores.ledger import table_evidence
from tiering.stores.ledger.audit import list_audit_details
from tiering.stores.ledger.cache_epoch import advance_cache_epoch
from tiering.stores.ledger.move_details import DetailsRecord, UpdateDetails
from tiering.stores.ledger.reconciliation import unreported_audit_rows
from tiering.stores.ledger.records import MoveRecord, TrashRecord
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.postgres import inventory
from tiering.stores.postgres.conversion import PREVIEW_ROWS, ConvertedValue
from tiering.stores.postgres.moved_keys.cascades import list_awaited_columns
from tiering.stores.postgres.time_settings import fetch_database_times


@dataclass(frozen=True, slots=True)
class UpdateStatement:
    """An update as the user wrote it: the SET expressions by column, the WHERE condition and a reason.

    These three identify the update, so a different `reason` makes a different update. The other attributes are options.

    Attributes:
        skipped_rows: What to do with rows that an earlier update changed and its undo could not restore. If None, the
            update is refused when it selects such rows.
    """

    expressions: Mapping[str, str]
    condition: str
    reason: str = ""
    triggers: TriggerChoice = field(default_factory=TriggerChoice)
    skipped_rows: SkippedRows | None = None

    def digest(self, number: int) -> str:
        """Hash the statement, salted with an update's number."""
        parts = [number, sorted(self.expressions.items()), self.condition.strip(), self.reason]
        return hashlib.sha256(json.dumps(parts).encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class SelectedUpdate:
    """An update together with the `rows` that it still has to change.

    If it continues an interrupted update, `number` is that update's number.
    """

    statement: UpdateStatement
    search: UpdateSearch
    rows: corrections.SelectedRows
    number: int | None

    def sample_values(self) -> list[ConvertedValue]:
        """Return the old and new values of the first rows, for a preview.

        The list is empty when an interrupted update is continued, because some rows may already be changed.
        """
        first_units = sorted(self.rows.keys)[:PREVIEW_ROWS]
        return self.search.sample_values(PREVIEW_ROWS, span_of(first_units)) if first_units and not self.number else []


def parse_assignments(dataset: str, assignments: Iterable[str]) -> dict[str, str]:
    """Split texts of the form `COLUMN = EXPRESSION`. Raises BadArgument."""
    expressions: dict[str, str] = {}
    for assignment in assignments:
        name, _, expression = (part.strip() for part in assignment.partition("="))
        name = name.strip('"')
        if not expression or name in expressions:
            hint = "Write COLUMN = EXPRESSION, and set each column only once."
            raise errors.BadArgument(
                "update",
                dataset,
                f"the assignment {assignment!r} is malformed, or sets a column for the second time",
                hint,
            )
        expressions[name] = expression
    return expressions


def select_update(
    stores: Stores, dataset: Dataset, statement: UpdateStatement, now: datetime, rows_max: int | None = None
) -> SelectedUpdate:
    """Find the rows that an update will change, and run every check that is possible without writing.

    Raises:
        BadArgument, BadQuery, Unsupported: The statement is invalid, or cannot be applied to moved rows.
        RowsRefused: An updated row would violate a constraint, or more than `rows_max` rows match.
        AlreadyExists: The same update has already finished, another update is unfinished, or a selected row could not
            be restored by an earlier undo.
        HeldError, ObjectLocked: A selected row is under a legal hold or S3 Object Lock.
    """
    standing_moves = list_standing_moves(stores, dataset)
    database_times = fetch_database_times(stores.hot)
    times = _find_begun_times(stores, dataset, statement, standing_moves) or database_times
    change = _require_valid_change(stores, dataset, statement, times)
    number = _require_not_applied(stores, dataset, statement, change)
    if times != database_times:
        # Constraints need the database's settings, and one statement cannot use two time zones. They are still checked
        # before each time range is changed.
        change = replace(change, violations={})
    reading_stores = stores.tolerating(dataset, Staleness.UPDATE)
    search = UpdateSearch(reading_stores, dataset, statement.condition, now, change, number is None, times=times)
    done_moves = [move for move in standing_moves if move.correction.number == number]
    set_ids = {column.field_id for column in change.columns if column.name in statement.expressions}
    skipping_moves = [m for m in standing_moves if m.update.skipped_count and set_ids & {*m.update.updated_field_ids}]
    # The search also finds the rows that are left out below, and those do not count.
    spare_count = sum(move.correction.selected_count for move in done_moves)
    spare_count += sum(move.update.skipped_count for move in skipping_moves)
    search_max = None if rows_max is None else rows_max + spare_count
    try:
        rows = corrections.find_rows(stores, dataset, partial(search.find_keys, rows_max=search_max))
    except TooManyRows:
        raise too_many_rows_error("update", dataset, rows_max or 0) from None
    rows = _apply_skipped_choice(stores, _without_changed_rows(stores, rows, done_moves), skipping_moves, statement)
    if rows_max is not None and rows.summary().row_count > rows_max:
        raise too_many_rows_error("update", dataset, rows_max)
    corrections.require_unprotected(stores, rows, now, "update")
    return SelectedUpdate(statement, search, rows, number)


def _find_begun_times(
    stores: Stores, dataset: Dataset, statement: UpdateStatement, standing_moves: Sequence[MoveRecord]
) -> TimeSettings | None:
    """If the statement continues an interrupted update, return the time zone and date style with which that began."""
    update = read_change_state(stores, dataset).open_update
    has_begun = update and any(move.correction.number == update.number for move in standing_moves)
    if update and has_begun and update.digest == statement.digest(update.number):
        return update.times
    return None


def _require_valid_change(
    stores: Stores, dataset: Dataset, statement: UpdateStatement, times: TimeSettings
) -> RowChange:
    if not dataset.is_tiered_table:
        hint = (
            "To change a MongoDB document, write the whole document again. To change a table whose rows are not "
            "moved, use an SQL UPDATE."
        )
        raise errors.BadArgument("update", dataset.name, "this dataset is not a tiered table", hint)
    if not (statement.expressions and statement.condition.strip()):
        hint = "Give both --set and --where. To update every row, write the condition `true`."
        raise errors.BadArgument("update", dataset.name, "the update has no assignment or no condition", hint)
    if dataset.append_only:
        raise unsupported_error(
            dataset, "the table's rows have no key, so Tiering cannot record which rows it has changed"
        )
    if dataset.parent:
        raise unsupported_error(
            dataset,
            "this command does not support child tables, and these rows are moved only together with their "
            f"parent rows in {dataset.root.name}",
        )
    columns = read_layout(stores, dataset).require_compatible()
    with stores.hot.transaction("update", dataset.name) as connection:
        # The updated rows could get a deleted row's key, and would then be deleted with the rows that refer to it.
        if list_awaited_columns(connection, dataset, (c for c in columns if c.name in statement.expressions)):
            work = UnfinishedWork(WorkKind.CASCADE, dataset.name)
            raise errors.UnfinishedChange("update", dataset.name, work.cause, work.remedy)
        change = plan_change(
            connection, dataset, columns, statement.expressions, statement.condition, statement.triggers
        )
        change = replace(change, times=times)
        require_repeatable(connection, dataset, change, list_tiered_tables(stores))
        for name, _, _ in inventory.list_publications(connection, inventory.list_tree(connection, dataset.hot_table)):
            raise unsupported_error(dataset, f"subscribers of the publication {name} would not see moved rows change")
    return change


def _require_not_applied(stores: Stores, dataset: Dataset, statement: UpdateStatement, change: RowChange) -> int | None:
    """Raise AlreadyExists if running this update could change a row twice.

    If the statement continues an interrupted update, return that update's number.
    """
    moves = list_standing_moves(stores, dataset)
    digests = {move.correction.number: move.update.update_digest for move in moves}
    update = read_change_state(stores, dataset).open_update
    if update and update.number in digests:
        cause = _find_obstacle(stores, dataset, statement, change, update)
        if cause is None:
            return update.number
        # One that can be neither continued nor undone, because its trash is gone, must not block all others.
        if any(move.correction.number == update.number for _, move in list_update_trash(stores, dataset)):
            hint = f"Run `tiering undo --update {update.number}`, and then run this command again."
            if update.digest not in ("", statement.digest(update.number)):
                hint += " Or finish that update first, by repeating it with the same --set, --where and --reason."
            raise errors.AlreadyExists("update", dataset.name, cause, hint)
    # If only the rows that an undo has skipped are left of an update, its trash tells them from the others.
    trashed_units = {(move.correction.number, move.unit.begin) for _, move in list_update_trash(stores, dataset)}
    digests = {}
    for move in moves:
        if not (move.update.skipped_count and (move.correction.number, move.unit.begin) in trashed_units):
            digests[move.correction.number] = move.update.update_digest
    for number, digest in digests.items():
        if digest == statement.digest(number):
            raise _describe_repetition(stores, dataset, number)
    return None


def _describe_repetition(stores: Stores, dataset: Dataset, number: int) -> errors.AlreadyExists:
    moves = stores.ledger.moves(dataset.name, list(State))
    own_moves = [move for move in moves if move.correction.number == number]
    is_partly_undone = any(move.correction.is_undone or move.update.skipped_count for move in own_moves)
    # An undo closes an interrupted update even if every unit refuses it, so only the audit trail knows its end.
    with stores.warm.transaction("update", dataset.name, read_only=True) as connection:
        has_finished = any(details["update"] == number for _, details in list_audit_details(connection, "update-done"))
    if has_finished and not is_partly_undone:
        hint = "To apply the change to the same rows once more, give another --reason."
        return errors.AlreadyExists(
            "update", dataset.name, f"update {number} has already made the same change, with the same reason", hint
        )
    hint = f"Run `tiering undo --update {number}` first. If that is refused, select only the rows that lack the change."
    return errors.AlreadyExists(
        "update",
        dataset.name,
        f"the identical update {number} is applied only in part, so some rows would be changed twice",
        hint,
    )


def _find_obstacle(
    stores: Stores, dataset: Dataset, statement: UpdateStatement, change: RowChange, update: OpenUpdate
) -> str | None:
    """Return why a statement cannot continue the table's interrupted update, or None if it can."""
    if update.digest != statement.digest(update.number):
        return f"update {update.number} has not finished"
    if update.columns != _describe_columns(read_layout(stores, dataset)):
        return f"the table's columns have changed since update {update.number} was interrupted"
    if update.field_ids != {column.field_id for column in change.columns}:
        return f"update {update.number} was begun with another choice of --fire and --suppress"
    with stores.warm.transaction("update", dataset.name, read_only=True) as connection:
        begun = unreported_audit_rows(connection, dataset.name, "update-begin")
    # After a restore, the trash and the copies may be from different times, and then do not say which rows are done.
    if all(details["update"] != update.number for details in begun):
        return f"the stores were reconciled since update {update.number} was interrupted"
    return None


def list_standing_moves(stores: Stores, dataset: Dataset) -> list[MoveRecord]:
    """List the recorded moves of all updates that have not been undone. An update has a move for each time range."""
    moves = stores.ledger.moves(dataset.name, list(State))
    return [move for move in moves if move.update.update_digest and not move.correction.is_undone]


def list_update_trash(stores: Stores, dataset: Dataset) -> list[tuple[TrashRecord, MoveRecord]]:
    """List the tables of saved old values for the updates that have not been undone, each with its recorded move."""
    items = [item for item in stores.ledger.trash(dataset.name) if has_updated_rows(item.location)]
    moves = {move.move_id: move for move in list_standing_moves(stores, dataset)} if items else {}
    return [(item, moves[item.move_id]) for item in items if item.move_id in moves]


def _describe_columns(layout: ColumnLayout) -> tuple[str, ...]:
    return tuple(f"{column.field_id} {column.name} {column.pg_type}" for column in layout.live)


def _without_changed_rows(
    stores: Stores, selection: corrections.SelectedRows, moves: Sequence[MoveRecord]
) -> corrections.SelectedRows:
    """Remove from a selection the rows that the given moves of an update have already changed.

    The records of every time range count, because a row may be in another time range by now, for example if its time
    was changed.
    """
    if not moves:
        return selection
    dataset = selection.dataset
    columns = read_layout(stores, dataset).live
    units = {(move.correction.number, move.unit.begin): move.unit for move in moves}
    with stores.hot.transaction("update", dataset.name) as connection:
        trashes = []
        for (number, _), unit in units.items():
            trashes.append(open_update_trash(stores, connection, dataset, unit, number, columns))
        pending_keys = trashes[0].read_pending_keys(chain(*selection.keys.values()), trashes)
    keys_by_unit = {unit: keys & pending_keys for unit, keys in selection.keys.items() if keys & pending_keys}
    return replace(selection, keys=keys_by_unit)


def _apply_skipped_choice(
    stores: Stores, selection: corrections.SelectedRows, moves: Sequence[MoveRecord], statement: UpdateStatement
) -> corrections.SelectedRows:
    """Apply `--skipped-rows` to selected rows that an earlier update changed and its undo could not restore.

    Such rows still contain the earlier change, so AlreadyExists is raised if the user made no choice. `moves` are the
    recorded moves of the earlier update.
    """
    if statement.skipped_rows is SkippedRows.CHANGE:
        return selection
    other_rows = _without_changed_rows(stores, selection, moves)
    skipped_count = selection.summary().row_count - other_rows.summary().row_count
    if skipped_count and statement.skipped_rows is None:
        numbers = " or ".join(map(str, sorted({move.correction.number for move in moves})))
        cause = f"the undo of update {numbers} had to skip {plural(skipped_count, 'selected row')}"
        hint = (
            "The skipped rows may still contain the result of that earlier update, so this update could change "
            "them twice. Add `--skipped-rows leave` to update only the other rows. See "
            "docs/reference/changes.md#rows-that-an-undo-skips."
        )
        raise errors.AlreadyExists("update", selection.dataset.name, cause, hint)
    return other_rows


def update_rows(
    stores: Stores,
    selected: SelectedUpdate,
    now: datetime,
    actor: str,
    progress: Callable[[str], None] = lambda _: None,
) -> Deleted:
    """Update the selected rows that still satisfy the condition. If the process is killed, repeat the selection and
    this call.

    Raises:
        TieringError: A check of `select_update` now fails, or another operation is running. If rows keep changing, the
            error can come after some time ranges have been updated.
    """
    statement = selected.statement
    selection = selected.rows
    dataset = selection.dataset
    counts = Counter[Unit]()
    with begin_operation(stores, Operation.UPDATE, actor, [dataset]):
        # The selection was made without the lock, perhaps before a long wait for a confirmation.
        number = _require_not_applied(stores, dataset, statement, selected.search.change)
        corrections.require_unprotected(stores, selection, now, "update")
        require_all_readable(stores, corrections.list_cold_records(selection.keys, selection.records), now)
        if not (selection.keys or number):
            return selection.summary()
        request = prepare_request(stores, dataset, number, now, actor, statement.reason)
        change = _require_valid_change(stores, dataset, statement, selected.search.times)
        digest = statement.digest(request.number)
        set_ids = tuple(column.field_id for column in change.columns if column.name in change.expressions)
        move_details: DetailsRecord = UpdateDetails(updated_field_ids=set_ids, update_digest=digest)
        if change.trigger_names:
            move_details |= UpdateDetails(suppressed_triggers=change.trigger_names)
        request = replace(request, details=move_details)
        changed_ids = frozenset(column.field_id for column in change.columns)
        columns = _describe_columns(request.read_layout(dataset))
        spans = [selection.changed_span] if selection.keys else []
        if begun_update := read_change_state(stores, dataset).open_update:
            spans.append(begun_update.span)
        update = OpenUpdate(request.number, digest, changed_ids, columns, change.times, enclose_spans(*spans))

        def audit(action: str, details: Mapping[str, object], connection: Connection) -> None:
            details = {"update": request.number, **details, "reason": statement.reason}
            append_audit(connection, actor, action, dataset.name, None, details)

        set_open_update(stores, dataset, update, partial(audit, "update-begin", {"columns": list(change.expressions)}))
        for unit, keys in sorted(selection.keys.items(), reverse=True):
            counts[unit] = update_unit(request, unit, keys, change)
            progress(unit.name)
        set_open_update(stores, dataset, None, partial(audit, "update-done", {"rows": counts.total()}))
    until = add_span(now, stores.policies.undo_window)
    return replace(selection.summary(counts), number=request.number, undo_until=until)


def prepare_request(
    stores: Stores, dataset: Dataset, number: int | None, now: datetime, actor: str, reason: str
) -> CorrectionRequest:
    """Get a table ready for an update or its undo, and return the parameters that all its time ranges share.

    Raises IncompatibleColumns if a schema migration has not yet been applied to the moved rows.
    """
    lifecycle.finish_interrupted_moves(stores, dataset, now, actor)
    record_changes(stores, dataset)  # from now on, a migration of the changed columns would go unnoticed
    read_cached_layout = cache(partial(record_layout, stores, actor=actor))
    TableDeletion().prepare(stores, dataset, read_cached_layout, "update")
    require_not_replaced(stores, dataset, "update")
    number = number or corrections.draw_correction_number(stores)
    return CorrectionRequest(stores, dataset, number, now, actor, reason, read_cached_layout)


def set_open_update(
    stores: Stores, dataset: Dataset, update: OpenUpdate | None, record: Callable[[Connection], object]
) -> None:
    """Record `update` as the table's unfinished update, or clear that record if `update` is None.

    The callback `record` runs in the same transaction. The sample of rows that Tiering uses to detect migrations is
    refreshed first. The views are replaced afterwards, so that they refuse the columns of an unfinished update.
    """
    while True:
        layout, evidence = record_changes(stores, dataset)
        state = replace(evidence.state, open_update=update)
        with stores.warm.transaction("update", dataset.name) as connection:
            if table_evidence.put_state(connection, dataset.name, evidence.version, state, evidence.sample):
                record(connection)
                advance_cache_epoch(connection)  # or clients would read from the cache what they must now refuse
                break
    try:
        retry_while_moving(follow_columns, stores, dataset, layout)
    except errors.CommitConflict:
        if update:
            raise
        # The view's checks pass from now on, and the next run removes them.
