"""The `delete` command: remove the rows that a condition selects from all storage tiers, one time range at a time.

A query finds the keys once, and only rows with those keys are deleted. The application may change a row between that
query and the deletion, so that the row no longer matches. To detect this, the module hashes the selected rows that the
application can still write to, and repeats the query for them. A row is deleted only if it still has the same hash.
Time ranges in which a row changed are queried again in another round.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cache, partial

from tiering import errors
from tiering.corrections import plan
from tiering.corrections.children import delete_children, require_whole_family
from tiering.corrections.condition import RowCondition
from tiering.corrections.plan import Deleted, KeyFinder
from tiering.corrections.surviving_parents import require_no_surviving_parent
from tiering.corrections.unfinished import close_deletes, find_open_deletes, running_delete
from tiering.corrections.unit import delete_from_unit, deletion_effects_of
from tiering.hooks.loader import load_platform
from tiering.lifecycle import (
    CorrectionRequest,
    Operation,
    UnitSelection,
    begin_operation,
    read_holds,
)
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.definitions import require_definition
from tiering.lifecycle.lake import require_all_readable
from tiering.lifecycle.schema import record_layout
from tiering.model import Dataset, Tier, Unit
from tiering.model.text import format_time, plural
from tiering.model.time_settings import TIERING_TIMES, TimeSettings
from tiering.model.unfinished import ALL_TIME, TimeSpan
from tiering.policy.spans import EARLIEST, LATEST, add_span
from tiering.stores.ledger import takeover
from tiering.stores.ledger.move_details import ExpiryDetails
from tiering.stores.ledger.records import UnitRecord, is_same_copy
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.postgres.time_settings import fetch_database_times

ROUNDS = 8
"""The maximum number of attempts to delete from a time range whose rows keep changing or moving."""

KeysByUnit = Mapping[Unit, set[bytes]]


@dataclass(frozen=True, slots=True)
class SelectedRows:
    """The rows that a delete or an update has selected, grouped by time range.

    Attributes:
        known: The time ranges that existed when the rows were selected, in order.
        records: Where each moved time range was stored before the query, by the start of the time range.
        span: A time range that contains all selected rows.
        recheck: A function that returns whether all the given keys still have a writable row that satisfies the
            condition. If it returns True, the query `find` is not repeated.
        had_late_rows: Whether a selected hot row may hide an older, moved version of itself. The older version becomes
            visible again if the application deletes the hot row meanwhile.
        identity: The condition as text. A delete that stops halfway is reported as unfinished until a delete with the
            same text finishes. It is empty for scheduled deletes, which the next run continues anyway.
        times: The time zone and date style with which the condition is evaluated.
    """

    dataset: Dataset
    find: KeyFinder
    keys: KeysByUnit
    known: Sequence[Unit]
    records: Mapping[datetime, UnitRecord]
    span: plan.Span
    recheck: Callable[[Unit, Set[bytes]], bool] | None = None
    had_late_rows: bool = False
    identity: str = ""
    times: TimeSettings = TIERING_TIMES

    @property
    def changed_span(self) -> TimeSpan:
        """The smallest range of time that covers the time ranges with selected rows."""
        return (plan.span_of(self.keys) if self.keys else None) or ALL_TIME

    def summary(self, counts: Mapping[Unit, int] | None = None) -> Deleted:
        """Count the selected rows of each time range. If `counts` is given, report those numbers of changed rows
        instead.
        """
        counts = {unit: len(keys) for unit, keys in self.keys.items()} if counts is None else counts
        return plan.summarize_counts(
            self.dataset.name, counts, {begin: record.tier for begin, record in self.records.items()}
        )


def require_deletable(dataset: Dataset) -> None:
    """Raise BadArgument unless a dataset is a table or collection that moves between tiers."""
    if not dataset.has_rows:
        raise errors.BadArgument(
            "delete from",
            dataset.name,
            "this is a dataset of files, and the command deletes only rows and documents",
            "Delete the files directly in their bucket.",
        )
    if dataset.is_tiered and dataset.parent:
        cause = (
            "this is a child table, whose rows Tiering deletes only together with their parent row in "
            f"{dataset.root.name}"
        )
        hint = f"To keep the parent row, run `tiering untier {dataset.root.name}`, delete the child rows with SQL, "
        hint += f"and then run `tiering untier {dataset.root.name} --resume-tiering`."
        hint += (
            f" If some rows cannot be moved back, drop them with `tiering withheld {dataset.name} --where CONDITION "
            "--drop`."
        )
        raise errors.BadArgument("delete from", dataset.name, cause, hint)
    if not dataset.is_tiered:
        where = deletion_effects_of(dataset).describe_direct_delete(dataset)
        cause = f"this dataset does not move between tiers (state: {dataset.state})"
        raise errors.BadArgument(
            "delete from", dataset.name, cause, f"Delete directly from {where}. All rows of the dataset are there."
        )


def select_rows(
    stores: Stores, dataset: Dataset, find: KeyFinder, span: plan.Span = (EARLIEST, LATEST)
) -> SelectedRows:
    """Find the rows to delete, without changing anything. All selected rows must lie in the time range `span`.

    Raises:
        DocumentConflict: A selected MongoDB document has conflicting versions in different tiers.
    """
    require_deletable(dataset)
    selection = find_rows(stores, dataset, find, span)
    keys = selection.keys
    deletion_effects_of(dataset).require_no_conflict(
        stores, dataset, (key for unit in keys for key in keys[unit]), span
    )
    if dataset.children:
        require_whole_family(stores, dataset, keys)
    return selection


def choose_delete_times(stores: Stores, dataset: Dataset, condition: str) -> TimeSettings:
    """Return the time zone and date style for a user's condition.

    These are the database's, except that an interrupted delete continues with those it began with.
    """
    with stores.warm.transaction("delete from", dataset.name, read_only=True) as connection:
        deletes = find_open_deletes(connection, dataset, condition.strip())
    for work in deletes:
        if work.times:
            return work.times
    return fetch_database_times(stores.hot)


def select_matching_rows(
    condition: RowCondition, rows_max: int | None = None, *, with_children: bool = False
) -> SelectedRows:
    """Find the rows that satisfy a SQL condition, for a delete.

    Raises:
        TooManyRows: More than `rows_max` rows were found.
        PermanentError: A row that survives would lose its child rows, and `with_children` is not set.
    """
    selection = select_rows(condition.stores, condition.dataset, partial(condition.find_keys, rows_max=rows_max))
    if not with_children:
        require_no_surviving_parent(condition.stores, condition.dataset, selection.keys, condition.now)
    # A later round only keeps keys that were selected here, so rows that are inserted meanwhile must not stop it.
    return replace(selection, find=condition.find_keys, identity=condition.text.strip(), times=condition.times)


def find_rows(stores: Stores, dataset: Dataset, find: KeyFinder, span: plan.Span = (EARLIEST, LATEST)) -> SelectedRows:
    """Call `find` to get the keys of the matching rows, and group the keys by time range. Nothing is changed."""
    require_definition(stores, dataset)
    records = _read_unit_records(stores, dataset)
    bounds = deletion_effects_of(dataset).hot_bounds(stores, dataset)
    bounds |= {begin: record.unit.end for begin, record in records.items()}
    known_units = [Unit(dataset.name, begin, end) for begin, end in sorted(bounds.items())]
    keys = plan.group_by_unit(dataset, known_units, find(None))
    return SelectedRows(dataset, find, keys, known_units, records, span)


def _read_unit_records(stores: Stores, dataset: Dataset) -> dict[datetime, UnitRecord]:
    return {record.unit.begin: record for record in stores.ledger.units(dataset.name, fingerprints=False)}


def require_unprotected(stores: Stores, selection: SelectedRows, now: datetime, action: str = "delete") -> None:
    """Raise an error if any selected row must not be changed. `action` is "delete" or "update", for the error message.

    Raises:
        HeldError: A selected row is under a legal hold, or is the only remaining copy of a TradingAgents-CN document.
        ObjectLocked: The Parquet file of a selected row is protected by S3 Object Lock.
    """
    name = selection.dataset.name
    operation = "delete from" if action == "delete" else action
    remedy = f"Nothing was {action}d. Leave those rows out of the condition, or"
    holds = read_holds(stores, selection.dataset)
    if held_units := sorted(unit for unit in selection.keys if holds.reason_for(unit)):
        cause = f"{_describe_units(held_units)} under legal hold: {holds.reason_for(held_units[0])}"
        lift = "find the hold with `tiering hold list`, and lift it with `tiering hold lift HOLD --reason REASON`."
        raise errors.HeldError(operation, name, cause, f"{remedy} {lift}")
    load_platform().require_deletable_rows(stores, selection.dataset, selection.keys, now)
    cold = list_cold_records(selection.keys, selection.records)
    if cold and (selection.dataset.lock or stores.objects.is_lockable()):
        locks = {record.unit: stores.objects.locked_until(stores.key(record.location)) for record in cold}
        if locked_units := {unit: until for unit, until in locks.items() if until and until > now}:
            until = max(locked_units.values())
            cause = f"{_describe_units(sorted(locked_units))} under object lock until {format_time(until)}"
            hint = f"{remedy} {action} them when the lock has ended."
            raise errors.ObjectLocked(operation, name, cause, hint, until=until)


def list_cold_records(units: Collection[Unit], records: Mapping[datetime, UnitRecord]) -> list[UnitRecord]:
    """Return the storage records of those time ranges in `units` whose rows are in a Parquet file on S3."""
    return [record for unit in units if (record := records.get(unit.begin)) and record.tier is Tier.COLD]


def _describe_units(units: Sequence[Unit]) -> str:
    first_name = plan.unit_name(units[0])
    return f"{first_name} and {plural(len(units) - 1, 'more time range')} are" if len(units) > 1 else f"{first_name} is"


def delete(
    stores: Stores,
    selection: SelectedRows,
    now: datetime,
    actor: str,
    reason: str = "",
    progress: Callable[[str], None] = lambda _: None,
    number: int = 0,
    expiry: ExpiryDetails | None = None,
) -> Deleted:
    """Delete the selected rows that still satisfy the condition, together with their child rows.

    If the process is killed, select the rows again and repeat the call. Pass the `number` of an earlier call to
    continue that delete, and `expiry` if the rows are deleted because their retention has ended.

    Raises:
        HeldError, ObjectLocked: A row is under a legal hold or S3 Object Lock. Nothing was deleted.
        NotReconciled: A database was restored, and `tiering reconcile` has not run yet. Nothing was deleted.
        InDeepArchive: A file must first be restored from S3 Deep Archive, which has been requested. Nothing was
            deleted.
        CommitConflict, LeaseHeld: Rows kept changing, or another run was moving them. Some rows may have been deleted.
    """
    dataset = selection.dataset
    with begin_operation(stores, Operation.DELETE, actor, [dataset]):
        require_unprotected(stores, selection, now)
        require_all_readable(stores, list_cold_records(selection.keys, selection.records), now)
        for member in dataset.family:
            lifecycle.finish_interrupted_moves(stores, member, now, actor)
        if not selection.keys:
            if selection.identity:
                with stores.warm.transaction("delete from", dataset.name) as connection:
                    close_deletes(connection, dataset, selection.identity)
            return selection.summary()
        read_layout = cache(partial(record_layout, stores, actor=actor))
        for member in dataset.family:
            deletion_effects_of(member).prepare(stores, member, read_layout)
        number = number or draw_correction_number(stores)
        request = CorrectionRequest(stores, dataset, number, now, actor, reason, read_layout, expiry or ExpiryDetails())
        with running_delete(stores, dataset, number, selection.identity, selection.times, selection.changed_span):
            counts = _delete_in_rounds(request, selection, progress)
            with stores.warm.transaction("delete from", dataset.name) as connection:
                summary = {"delete": request.number, "rows": counts.total(), "reason": reason}
                append_audit(connection, actor, "delete-done", dataset.name, None, summary)
                close_deletes(connection, dataset, selection.identity)
    result = selection.summary(counts)
    until = add_span(now, stores.policies.undo_window)
    return replace(result, number=request.number, undo_until=until) if result.row_count else result


def draw_correction_number(stores: Stores) -> int:
    """Allocate a new, unique number for a delete or an update. Users pass this number to `tiering undo`."""
    with stores.warm.transaction("number", "a delete") as connection:
        return takeover.new_move_id(connection)


def _delete_in_rounds(
    request: CorrectionRequest, selection: SelectedRows, progress: Callable[[str], None]
) -> Counter[Unit]:
    counts = Counter[Unit]()
    pending_keys = selection.keys
    for number in range(ROUNDS + 1):
        targets = _snapshot_targets(request, selection, pending_keys, is_first=not number)
        if not targets or number == ROUNDS:
            break
        deletion_effects_of(request.dataset).hide_older_versions(request.stores, request.dataset, targets)
        unfinished_keys = {}
        for target in targets:
            count = 0
            if delete_children(request, target, selection.span):
                count, _ = delete_from_unit(request, target)
            counts[target.unit] += count
            if count < len(target.keys):
                unfinished_keys[target.unit] = set(target.keys)
            if not number:
                progress(plan.unit_name(target.unit))
        pending_keys = unfinished_keys
    if targets:
        cause = (
            f"{_describe_units([target.unit for target in targets])} changing faster than the selected rows can be "
            "deleted"
        )
        hint = (
            f"This command has already deleted {plural(counts.total(), 'other row')}, as delete {request.number}. "
            "Stop the program that writes to these rows, and run the command again."
        )
        raise errors.CommitConflict("delete from", request.dataset.name, cause, hint)
    return counts


def _snapshot_targets(
    request: CorrectionRequest, selection: SelectedRows, pending_keys: KeysByUnit, *, is_first: bool
) -> list[UnitSelection]:
    """Hash the rows that remain to be deleted, and drop the keys of rows that no longer satisfy the condition.

    The result lists the newest time range first, because its rows are the most likely to change.
    """
    stores = request.stores
    dataset = request.dataset
    records = _read_unit_records(stores, dataset)
    versions = deletion_effects_of(dataset).hash_row_versions
    targets = [
        UnitSelection(unit, keys, records.get(unit.begin), versions(request, unit, keys))
        for unit, keys in sorted(pending_keys.items(), reverse=True)
    ]
    changed_units = set()
    for target in targets:
        has_same_copy = is_first and is_same_copy(target.record, selection.records.get(target.unit.begin))
        if not (has_same_copy and _is_still_selected(selection, target)):
            changed_units.add(target.unit)
    if changed_units:
        matching_keys = plan.group_by_unit(dataset, selection.known, selection.find(plan.span_of(changed_units)))
        for position, target in enumerate(targets):
            if target.unit in changed_units:
                targets[position] = replace(target, keys=target.keys & matching_keys.get(target.unit, set()))
    return [target for target in targets if target.keys]


def _is_still_selected(selection: SelectedRows, target: UnitSelection) -> bool:
    """Return whether the selected rows of a time range are known to still satisfy the condition, without repeating the
    query.
    """
    if not (target.versions or selection.had_late_rows):
        return True
    return selection.recheck is not None and selection.recheck(target.unit, target.keys)
