"""The functions behind `tiering untier`, which moves time ranges back to the hot tier and keeps them there.

The requested period is first marked to be kept hot, so that no new move begins in it. Each time range is then copied to
the hot database and verified. One transaction removes it from Tiering's metadata and leaves its warm or cold copy to
the cleanup job.

The application may delete a row as soon as it returns, and the process may be killed, so a repeated run must not bring
a row back twice. A table's rows are therefore loaded into a read-only holding table, and reach the application only
after that transaction, through statements that delete from the holding table exactly the rows that they insert into the
application's table. In MongoDB, each batch commits together with a journal entry.

A table's rows are thus written twice, both times in short transactions (lifecycle/tables/stage.py). A delete or an
erasure does not wait for the load, but makes it start again. For a collection, a metadata transaction stays open while
a time range loads. No scheduled run completes an interrupted untier, so it is reported until all of its time ranges
have returned (lifecycle/unfinished.py).

Rejected alternatives:

- One `INSERT … SELECT` per time range. Its foreign key checks lock the referenced rows until it ends, a migration that
  waits for it blocks every writer, and it cannot wait for replicas.
- `ON CONFLICT DO NOTHING` from the Parquet file, repeated after a crash. It brings back deleted rows, and drops a row
  whose key was reused, without an error.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, time, timedelta
from functools import partial

from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.cancel import cancel_move
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.key_upkeep import follow_moved_rows
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.lake import lake_file, readable
from tiering.lifecycle.maintenance.convert import prepare_return
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.operations.declarations import Operation
from tiering.lifecycle.operations.entry import begin_operation
from tiering.lifecycle.planning.hot_survey import read_grid
from tiering.lifecycle.retries import retry_while_moving
from tiering.lifecycle.schema.dropped_tables import require_no_drop
from tiering.lifecycle.schema.guards import guard_truncation
from tiering.lifecycle.schema.value_changes import require_no_open_update
from tiering.lifecycle.untier import documents as untier_documents
from tiering.lifecycle.untier import tables as untier_tables
from tiering.lifecycle.untier.effects import CopyToHot, DocumentsWithheld, Handover, UntierEffects, require_same_copy
from tiering.lifecycle.untier.obstacles import find_untier_obstacles
from tiering.model import Dataset, Form, State, Tier, Unit
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.kinds import select_by_kind
from tiering.model.trash_name import GIVE_BACK
from tiering.model.unfinished import UnfinishedWork, WorkKind
from tiering.model.versions import Cause, Change
from tiering.policy.obstacles import reject_blocking
from tiering.policy.spans import EARLIEST, LATEST, overlaps_any
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger import takeover
from tiering.stores.ledger.kept_ranges import kept_ranges, set_range_kept
from tiering.stores.ledger.move_details import UntierDetails
from tiering.stores.ledger.records import OPEN_STATES, MoveKind, UnitRecord, superseding_details
from tiering.stores.ledger.unfinished import close_work, open_work, read_open_work
from tiering.stores.ledger.units import append_audit
from tiering.stores.ledger.validations import forget_results
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

SEALED = "sealed"


@dataclass(frozen=True, slots=True)
class TieredUnit:
    """A time range that `tiering untier` can move back to the hot tier, with the outcome once that has been tried.

    Attributes:
        tier: Where the rows are: "warm", "cold", or "sealed" for rows on their way between tiers.
    """

    unit: Unit
    tier: str
    row_count: int
    handover: Handover = field(default_factory=Handover)

    @property
    def problem(self) -> str:
        """The reason why some or all of the rows could not be moved back to the hot tier, or an empty string."""
        return self.handover.problem

    @property
    def returned_count(self) -> int:
        """The number of rows of the time range that are back in the hot tier."""
        if self.problem and not self.handover.withheld_count:
            return 0
        return max(0, self.row_count - self.handover.withheld_count)


def list_tiered_units(
    stores: Stores, dataset: Dataset, begin: datetime | None = None, end: datetime | None = None
) -> list[TieredUnit]:
    """List the time ranges that `untier_dataset` would move back to the hot tier, without changing anything.

    The oldest come first, and child tables come before their parent.
    """
    _validate_request(dataset, begin, end)
    require_no_drop(stores, dataset, "untier")
    for member in dataset.family:
        require_definition(stores, member, is_untier=True)
    tiered_units: list[TieredUnit] = []
    for member in reversed(dataset.family):
        units = {}
        for move in stores.ledger.moves(member.name, OPEN_STATES):
            units[move.unit.begin] = TieredUnit(move.unit, SEALED, 0)
        if member.form is Form.TABLE:
            for unit, row_count in untier_tables.list_sealed_units(stores, member):
                units[unit.begin] = TieredUnit(unit, SEALED, row_count)
        for record in _stored_units(stores, member):
            units[record.unit.begin] = TieredUnit(record.unit, record.tier, record.row_count)
        tiered_units += units.values()
    ranges = [(begin or EARLIEST, end or LATEST)]
    chosen_units = [entry for entry in tiered_units if overlaps_any(entry.unit.begin, entry.unit.end, ranges)]
    # The sort is stable, so children stay ahead of their parent.
    return sorted(chosen_units, key=lambda entry: entry.unit.begin)


def untier_dataset(
    stores: Stores,
    dataset: Dataset,
    begin: datetime | None,
    end: datetime | None,
    now: datetime,
    actor: str,
    progress: Callable[[str, int], None] = lambda unit, total: None,
) -> list[TieredUnit]:
    """Move the time ranges that overlap `[begin, end)` back to the hot tier, together with the rows of child tables.

    This is safe to interrupt and repeat. A time range that cannot be moved back stays readable and has a `problem` in
    the result. The others are still moved.

    Raises:
        BadArgument: The period is empty, or the dataset is a child table or consists of files.
        NotReconciled: A database was restored or failed over, and `tiering reconcile` has not run yet.
        SchemaMismatch: The returning rows would break a logical replication subscriber. Nothing was changed.
    """
    _validate_request(dataset, begin, end)
    with begin_operation(stores, Operation.UNTIER, actor, dataset.family):
        if dataset.form is Form.TABLE and (entries := list_tiered_units(stores, dataset, begin, end)):
            require_no_open_update(stores, dataset, "untier")
            units = [entry.unit for entry in entries if entry.row_count]
            reject_blocking("untier", dataset.name, find_untier_obstacles(stores, dataset, units))
            for member in dataset.family:
                prepare_return(stores, member, now, actor)
        _set_kept_hot(stores, dataset, begin, end, actor, is_kept=True)
        # The units are listed again, because a move may have begun before the range was marked.
        results = untier_units(stores, list_tiered_units(stores, dataset, begin, end), now, actor, progress)
        close_finished_untiers(stores, dataset)
        for member in dataset.family if dataset.form is Form.TABLE and not stores.is_one_database else ():
            guard_truncation(stores, member)
        return results


def resume_tiering(
    stores: Stores, dataset: Dataset, begin: datetime | None, end: datetime | None, actor: str
) -> list[tuple[datetime, datetime]]:
    """Let the policy move the time ranges that overlap `[begin, end)` again, after `tiering untier` has kept them hot.

    Return the periods that are still kept in the hot tier.

    Raises:
        PermanentError: One of the time ranges is only partly back in the hot tier, because `tiering untier` was
            interrupted or the table rejected some rows.
    """
    with begin_operation(stores, Operation.RESUME_TIERING, actor, dataset.family):
        ranges = list_kept_ranges(stores, dataset)
        for entry in list_tiered_units(stores, dataset, begin, end):
            member = lifecycle.require_dataset(stores, entry.unit.dataset)
            has_begun = entry.tier != SEALED and overlaps_any(entry.unit.begin, entry.unit.end, ranges)
            if has_begun and _effects_of(member).is_half_copied(stores, member, entry.unit):
                hint = (
                    f"To bring back the remaining rows, run `tiering untier {dataset.name}` for that time range first."
                )
                raise errors.PermanentError(
                    "resume tiering of",
                    entry.unit.name,
                    "an earlier untier command was interrupted, so only a part of this time range is back "
                    "in your table",
                    hint,
                )
            if member.form is Form.TABLE and untier_tables.is_partly_attached(stores, member, entry.unit):
                hint = (
                    f"Run `tiering untier {dataset.name}` for that time range, and correct or drop the rows that it "
                    "reports as withheld."
                )
                raise errors.PermanentError(
                    "resume tiering of",
                    entry.unit.name,
                    "this time range has withheld rows, which your table rejected when Tiering tried to move them back",
                    hint,
                )
        _set_kept_hot(stores, dataset, begin, end, actor, is_kept=False)
        close_finished_untiers(stores, dataset.root)
        return list_kept_ranges(stores, dataset)


def list_kept_ranges(stores: Stores, dataset: Dataset) -> list[tuple[datetime, datetime]]:
    """List the time ranges of a dataset that `tiering untier` has marked to be kept in the hot tier."""
    with stores.warm.transaction("list kept ranges of", dataset.name, read_only=True) as connection:
        return kept_ranges(connection, dataset.root.name)


def _effects_of(dataset: Dataset) -> UntierEffects:
    return select_by_kind(
        dataset, table=untier_tables.TableUntier(), documents=untier_documents.DocumentUntier(), files=None
    )


def _validate_request(dataset: Dataset, begin: datetime | None, end: datetime | None) -> None:
    if not dataset.has_rows:
        hint = (
            "If the files are unreadable because they are in deep archive, run `tiering objects restore --dataset "
            f"{dataset.name}`."
        )
        raise errors.BadArgument(
            "untier",
            dataset.name,
            "this is a dataset of files, and files never leave their bucket, so there is nothing to move back",
            hint,
        )
    if dataset.parent:
        hint = f"To bring back both parent and child rows, run `tiering untier {dataset.root.name}`."
        raise errors.BadArgument(
            "untier",
            dataset.name,
            "this is a child table, whose rows are moved back only together with their parent rows",
            hint,
        )
    if begin and end and begin >= end:
        raise errors.BadArgument(
            "untier", dataset.name, "the time range is empty", "Give a --to that is later than --from."
        )


def _stored_units(stores: Stores, dataset: Dataset) -> list[UnitRecord]:
    return [
        record for record in stores.ledger.units(dataset.name, fingerprints=False) if record.tier is not Tier.EXPIRED
    ]


def _set_kept_hot(
    stores: Stores, dataset: Dataset, begin: datetime | None, end: datetime | None, actor: str, *, is_kept: bool
) -> None:
    """Set or clear the flag that keeps data in the hot tier, for every time range that overlaps `[begin, end)`."""
    grid = read_grid(stores, dataset)
    begin = begin and grid.unit_at(begin)[0]
    end = end and grid.unit_at(end - datetime.resolution)[1]
    with stores.warm.transaction("untier", dataset.name) as connection:
        for member in dataset.family:
            set_range_kept(connection, member.name, begin or EARLIEST, end or LATEST, is_kept=is_kept)
        append_audit(connection, actor, "keep-hot" if is_kept else "resume-tiering", dataset.name, begin, {"end": end})
        if is_kept:
            # Whole days, because a date in the advised command means the same in every time zone.
            first_day = begin.astimezone(UTC).date() if begin else None
            end_day = _day_at_or_after(end) if end else None
            work = UnfinishedWork(WorkKind.UNTIER, dataset.name, begin=first_day, end=end_day)
            open_work(connection, work, Lock.UNTIER.format(dataset.name))


def _day_at_or_after(at: datetime) -> date | None:
    last_day = (at - datetime.resolution).astimezone(UTC).date()
    return last_day + timedelta(days=1) if last_day < date.max else None


def close_finished_untiers(stores: Stores, dataset: Dataset) -> None:
    """Mark each `tiering untier` operation as finished if all of its time ranges are back or no longer need to be kept
    hot.
    """
    with stores.warm.transaction("untier", dataset.name) as connection:
        untiers = [work for work in read_open_work(connection, [dataset.name]) if work.kind is WorkKind.UNTIER]
        ranges = kept_ranges(connection, dataset.name)
    if not untiers:
        return
    awaited_units = []
    for entry in list_tiered_units(stores, dataset):
        if overlaps_any(entry.unit.begin, entry.unit.end, ranges):
            awaited_units.append(entry.unit)
    for work in untiers:
        begin = datetime.combine(work.begin, time(), UTC) if work.begin else EARLIEST
        end = datetime.combine(work.end, time(), UTC) if work.end else LATEST
        if not any(unit.begin < end and begin < unit.end for unit in awaited_units):
            with stores.warm.transaction("untier", dataset.name) as connection:
                close_work(connection, work)


def untier_units(
    stores: Stores, units: Sequence[TieredUnit], now: datetime, actor: str, progress: Callable[[str, int], None]
) -> list[TieredUnit]:
    """Move these time ranges, which must be marked to be kept hot, back to the hot tier, and return their outcomes.

    The caller must hold `Lock.UNTIER`. The result also includes the affected time ranges of child datasets.
    """
    stuck_units: dict[datetime, str] = {}
    results = {(entry.unit.dataset, entry.unit.begin): entry for entry in units}
    for unit in (entry.unit for entry in units):
        dataset = lifecycle.require_dataset(stores, unit.dataset)
        try:
            # Parent rows wait for their children, or else the application would see them without their children.
            if not dataset.parent and unit.begin in stuck_units:
                handovers = {dataset.name: Handover(f"it waits for its children in {stuck_units[unit.begin]}")}
            else:
                retry_while_moving(_cancel_open_move, stores, dataset, unit, now, actor)
                retry_while_moving(_recall_unit, stores, dataset, unit, now, actor)
                handovers = _effects_of(dataset).hand_over_rows(stores, dataset, unit, now, actor)
        except errors.NotReconciled, errors.NotOwner, errors.StoreUnavailable, errors.StoreFull:
            raise
        except DocumentsWithheld as exc:
            handovers = {dataset.name: Handover(str(exc), withheld_count=exc.withheld_count)}
        except errors.TieringError as exc:
            handovers = {dataset.name: Handover(str(exc))}
        for name, handover in handovers.items():
            if handover.problem:
                stuck_units[unit.begin] = unit.name
            if handover != Handover():
                entry = results.get((name, unit.begin), TieredUnit(replace(unit, dataset=name), SEALED, 0))
                results[name, unit.begin] = replace(entry, handover=handover)
        if not dataset.parent:
            follow_moved_rows(stores, dataset.family, [unit.begin])
        progress(unit.name, len(units))
    return list(results.values())


def _cancel_open_move(stores: Stores, dataset: Dataset, unit: Unit, now: datetime, actor: str) -> None:
    """Cancel the time range's uncommitted move, if it has one.

    If a committed move has not yet removed its source, finish that move and raise CommitConflict, so that the caller
    retries.
    """
    with stores.warm.transaction("untier", unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        if move_id := takeover.take_unit(connection, unit, "untier"):
            context = MoveContext(stores, dataset, stores.ledger.read_move(move_id), now, actor)
            cancel_move(context, connection, "an untier")
            if dataset.form is Form.DOCUMENTS and not stores.ledger.unit(dataset.name, unit.begin):
                untier_documents.trash_warm_range(context, connection)
    if kind_of(dataset).has_unretired_source(stores, dataset, unit):
        lifecycle.finish_interrupted_moves(stores, dataset, now, actor)
        raise errors.CommitConflict(
            "untier", unit.name, "the last move of this time range has not finished", RUN_AGAIN_HINT
        )


def _recall_unit(stores: Stores, dataset: Dataset, unit: Unit, now: datetime, actor: str) -> None:
    """Copy a warm or cold time range to the hot database, and make queries read it from there."""
    effects = _effects_of(dataset)
    marks.guard_move(stores, "untier", marks.stores_of(stores, dataset), advances=False)
    effects.prepare_hot_store(stores, dataset)
    old_copy = stores.ledger.unit(dataset.name, unit.begin)
    if old_copy is None or old_copy.tier is Tier.EXPIRED:
        return
    readable.require_readable(stores, old_copy, now)
    effects.recall(stores, dataset, old_copy, actor, partial(_commit_recall, stores, dataset, old_copy, now, actor))


def _commit_recall(
    stores: Stores, dataset: Dataset, old_copy: UnitRecord, now: datetime, actor: str, copy_to_hot: CopyToHot
) -> None:
    """Finish copying a time range to the hot database, and remove it from Tiering's record of moved data.

    The warm or cold copy is kept until the cleanup job deletes it.
    """
    unit = old_copy.unit
    needs = marks.stores_of(stores, dataset)
    with stores.warm.transaction("untier", unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        require_same_copy(old_copy, takeover.lock_for_untier(connection, unit))
        details = superseding_details(old_copy)
        move = takeover.insert_move(
            connection, old_copy.unit, MoveKind.UNTIER, State.COMMITTED, old_copy.location, details
        )
        context = MoveContext(stores, dataset, move, now, actor)
        with copy_to_hot(context, connection, old_copy):
            if old_copy.tier is Tier.COLD:
                lake_file.withdraw_object(context, connection, old_copy)

        # This audit record makes running queries start again. A separate hot store has the rows before the ledger
        # commits, so the record is then committed at once.
        with stores.warm.transaction("untier", unit.name) if needs else nullcontext(connection) as audit_connection:
            append_audit(audit_connection, actor, GIVE_BACK, dataset.name, unit.begin, {"rows": old_copy.row_count})
        # The mark reveals a restore of the hot store that loses the rows, before the sweep destroys the old copy.
        hot_mark = 0
        if needs:
            if (mark := marks.advance_marks(stores, needs)) is None:
                raise errors.CommitConflict(
                    "untier",
                    unit.name,
                    "the databases and S3 no longer match Tiering's records, as happens after a restore or failover",
                    "Run `tiering reconcile` to make them consistent again.",
                )
            context.advance(connection, context.record.state, details=UntierDetails(mark_number=mark.number))
            hot_mark = mark.number

        kind_of(dataset).read_copies.forget(stores, connection, dataset, unit.begin)
        _effects_of(dataset).retire_warm_copy(context, connection, old_copy)
        takeover.mark_moves_undone(connection, unit)
        takeover.forget_unit(connection, unit, Change(Cause.UNTIER, move.move_id, hot_mark=hot_mark))
        forget_results(connection, unit)
        context.audit(connection, "untier", rows=old_copy.row_count, tier=old_copy.tier, location=old_copy.location)
