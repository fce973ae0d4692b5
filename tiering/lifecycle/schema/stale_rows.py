"""Refuse reads of moved rows that are out of step with their table, after a migration or during unfinished work.

live_staleness.py makes the views refuse the same reads. See docs/decisions/0088-stale-rows.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.schema import value_changes
from tiering.lifecycle.schema.columns import ColumnLayout, read_layout
from tiering.lifecycle.schema.dropped_tables import describe_drop, find_dropped_source
from tiering.lifecycle.unfinished import list_stopped_work
from tiering.model import Dataset
from tiering.model.migration import LOST, REKEYED, ChangeKind, MigrationState
from tiering.model.unfinished import ALL_TIME, Staleness, TimeSpan, UnfinishedWork, WorkKind
from tiering.stores.ledger.table_evidence import read_state
from tiering.stores.ledger.unfinished import read_open_work
from tiering.stores.opening import Stores

_UPDATE_KINDS = (WorkKind.UPDATE, WorkKind.UNDO_UPDATE)
_WHOLE_ROWS = 0
"""The field ID under which a change of whole rows is recorded."""


@dataclass(frozen=True, slots=True)
class PlannedRead:
    """The columns that a read uses, and a function that says whether it can reach a time range."""

    dataset: Dataset
    field_ids: Collection[int]
    overlaps: Callable[[datetime | None, datetime | None], bool]


@dataclass(frozen=True, slots=True)
class StaleRows:
    """Rows that must not be read, with the reason and the command that ends it.

    Attributes:
        kind: None if the values are lost, so that no caller may read them.
        field_ids: The columns that are out of step. Empty if whole rows are.
        work: The operation that has yet to finish, if any.
    """

    kind: Staleness | None
    span: TimeSpan
    field_ids: frozenset[int]
    cause: str
    remedy: str
    work: UnfinishedWork | None = None

    def is_needed_by(self, read: PlannedRead) -> bool:
        """Return whether a read uses these rows, and one of these columns."""
        return (not self.field_ids or not self.field_ids.isdisjoint(read.field_ids)) and read.overlaps(*self.span)


def list_stale_values(dataset: Dataset, layout: ColumnLayout, state: MigrationState) -> Iterator[StaleRows]:
    """Yield what a migration, an unfinished conversion or an unfinished update has left out of step."""
    key_ids = {column.field_id for column in layout.live if column.name in dataset.key}
    if update := state.open_update:
        work = UnfinishedWork(WorkKind.UPDATE if update.digest else WorkKind.UNDO_UPDATE, dataset.name, update.number)
        yield StaleRows(Staleness.UPDATE, update.span, update.field_ids - key_ids, work.cause, work.remedy, work)

    changed_ids = {change.field_id for change in state.changes}
    conversion = state.conversion
    if not conversion.is_finished:
        changed_ids |= {*conversion.expressions, *conversion.retyped}
        if conversion.discards_rows:
            changed_ids.add(_WHOLE_ROWS)
        cause, remedy = value_changes.describe_unfinished(dataset)
    elif changed_ids:
        cause, remedy = value_changes.describe_changes(dataset, layout, state.changes)
    else:
        return
    # Keys decide which version of a row counts, and times decide which ranges a read skips.
    is_time_changed = any(c.name == dataset.time_column and c.field_id in changed_ids for c in layout.live)
    is_time_changed |= any(change.cause == REKEYED for change in state.changes)
    span = ALL_TIME if is_time_changed else (None, state.horizon)
    if changed_ids & {_WHOLE_ROWS, *key_ids}:
        yield StaleRows(Staleness.MIGRATION, span, frozenset(), cause, remedy)
    if column_ids := frozenset(changed_ids - {_WHOLE_ROWS}):
        yield StaleRows(Staleness.MIGRATION, span, column_ids, cause, remedy)
    if lost_ids := frozenset(change.field_id for change in state.changes if change.cause == LOST):
        yield StaleRows(None, span, lost_ids, cause, remedy)


def require_in_step(stores: Stores, ledger: Connection, read: PlannedRead) -> list[UnfinishedWork]:
    """Fail if the records in the snapshot `ledger` say that a read needs rows which are out of step.

    Otherwise return the unfinished work on the dataset and its topmost parent.

    Raises:
        IncompatibleColumns: The rows need `tiering convert`.
        LeaseHeld: An update, a delete or an undo is changing the rows.
        UnfinishedChange: Such a command has stopped halfway.
    """
    dataset = read.dataset
    stale_rows = []
    open_work = read_open_work(ledger, {dataset.name, dataset.root.name})
    for work in open_work:
        if work.kind in (WorkKind.UNTIER, WorkKind.CONVERSION) or work.is_open_update or work.span is None:
            continue
        kind = Staleness.UPDATE if work.kind in _UPDATE_KINDS else Staleness.DELETE
        stale_rows.append(StaleRows(kind, work.span, frozenset(), work.cause, work.remedy, work))
    if dataset.is_tiered_table and not (state := read_state(ledger, dataset.name)[1]).is_in_step:
        stale_rows += list_stale_values(dataset, read_layout(stores, dataset), state)
    refuse_stale_rows(stores, read, stale_rows)
    return open_work


def require_no_new_migration(stores: Stores, read: PlannedRead) -> None:
    """Fail if the table was dropped, or if a read needs rows that have missed a migration which is not yet recorded."""
    dataset = read.dataset
    if dropped := find_dropped_source(stores, dataset):
        if not (stores.is_reconciling or stores.tolerates(dataset, Staleness.DROP)):
            raise errors.PermanentError("read", dataset.name, *describe_drop(dropped))
        layout = read_layout(stores, dataset)
        if untyped_ids := frozenset(column.field_id for column in layout.live if column.name in layout.untyped):
            cause = f"the types of {', '.join(layout.untyped)} were dropped, so warm rows may have lost those values"
            stale = StaleRows(Staleness.MIGRATION, ALL_TIME, untyped_ids, cause, "Use other columns.")
            refuse_stale_rows(stores, read, [stale])
        return
    if dataset.parent:
        _require_current_copies(stores, read)
    state = value_changes.read_change_state(stores, dataset)
    if state.facts.columns and read.overlaps(None, state.horizon):
        present_state = read_present_state(stores, dataset, state)
        if present_state.changes != state.changes:
            refuse_stale_rows(stores, read, list_stale_values(dataset, read_layout(stores, dataset), present_state))


def _require_current_copies(stores: Stores, read: PlannedRead) -> None:
    """Fail if a migration has changed the parent's columns of which a child's moved rows have a copy."""
    root = read.dataset.root
    state = value_changes.read_change_state(stores, root)
    if state.facts.columns and (state := read_present_state(stores, root, state)).changes:
        layout = read_layout(stores, root)
        copied_ids = {column.field_id for column in layout.live if column.name in read.dataset.inherited.values()}
        stale_columns = [stale for stale in list_stale_values(root, layout, state) if stale.field_ids]
        refuse_stale_rows(stores, PlannedRead(root, copied_ids, read.overlaps), stale_columns)


def read_present_state(
    stores: Stores, dataset: Dataset, state: MigrationState, lock_timeout_ms: int | None = None
) -> MigrationState:
    """Return the recorded `state` of a table, with the changes that migrations have made since.

    Raises:
        IncompatibleColumns: The table was altered, and this role cannot check whether its values have changed.
    """
    is_altered = value_changes.is_altered(stores, dataset, state)
    if not (is_altered or value_changes.is_sample_rewritten(stores, dataset, lock_timeout_ms)):
        return state
    evidence = value_changes.inspect_table(stores, dataset, read_layout(stores, dataset), lock_timeout_ms)
    if evidence.state.changes == evidence.recorded_state.changes:
        return evidence.state
    if evidence.is_blind:
        changes = [replace(change, is_certain=True) for change in evidence.state.changes]
        return replace(evidence.state, changes=tuple(changes))
    if not is_altered or any(change.kind is ChangeKind.ROWS for change in evidence.state.changes):
        # The views cannot see a plain UPDATE, or that rows are gone. They read the record, if this role may write it.
        with suppress(errors.TieringError):
            value_changes.record_changes(stores, dataset, lock_timeout_ms, warns=False)
    return evidence.state


def refuse_stale_rows(stores: Stores, read: PlannedRead, stale_rows: Iterable[StaleRows]) -> None:
    """Raise the error for the first of `stale_rows` that a read needs, unless the caller tolerates that."""
    name = read.dataset.name
    for stale in stale_rows:
        is_tolerated = stale.kind and (stores.is_reconciling or stores.tolerates(read.dataset, stale.kind))
        if is_tolerated or not stale.is_needed_by(read):
            continue
        if stale.work is None:
            raise errors.IncompatibleColumns("read", name, stale.cause, stale.remedy)
        stopped_work = list_stopped_work(stores, [read.dataset])
        if any((work.kind, work.number) == (stale.work.kind, stale.work.number) for work in stopped_work):
            raise errors.UnfinishedChange("read", name, stale.cause, stale.remedy)
        cause = "an update, a delete or an undo is changing some of these rows"
        if stale.work.kind is WorkKind.ERASURE:
            cause = "an erasure is removing some of these rows"
        raise errors.LeaseHeld("read", name, cause, "Try again when that command has finished.")
