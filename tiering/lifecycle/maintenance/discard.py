"""`tiering discard`: expire all moved rows of a table that has been dropped, regardless of their age.

This is an ordinary expiry. A legal hold prevents it, `tiering undo --expired` reverses it, and only the cleanup job
deletes the data. Rows that were in the middle of a move when the table was dropped expire too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.held_ranges import read_holds
from tiering.lifecycle.move_context import MoveContext, require_no_hold
from tiering.lifecycle.operations.declarations import Operation
from tiering.lifecycle.operations.entry import begin_operation
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.planning.hot_survey import count_late_rows, read_grid
from tiering.lifecycle.planning.survey import list_remaining_units
from tiering.lifecycle.retries import retry_while_moving
from tiering.lifecycle.schema.dropped_tables import DROPPED_TABLE_GUIDE, is_dropped
from tiering.model import Dataset, Residence, State, Tier, Unit
from tiering.model.hints import LIFT_HOLD_HINT, RUN_AGAIN_HINT
from tiering.model.text import format_time
from tiering.model.unfinished import UnfinishedWork, WorkKind
from tiering.model.versions import Cause, Change
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger import takeover
from tiering.stores.ledger.move_details import ExpiryDetails
from tiering.stores.ledger.records import OPEN_STATES, MoveKind, UnitRecord
from tiering.stores.ledger.unfinished import close_work, open_work
from tiering.stores.ledger.units import append_audit, read_unit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.postgres.rows import sealed


def plan_discard(stores: Stores, dataset: Dataset, now: datetime) -> list[Residence]:
    """List the time ranges that `tiering discard` would expire for a dataset and its child tables.

    Raises:
        BadArgument: The dataset's table has not been dropped.
        HeldError, ObjectLocked: Some rows are under legal hold or S3 Object Lock.
    """
    if not is_dropped(stores, dataset):
        hint = (
            f"If a new table has taken the name of a dropped table, run `tiering convert {dataset.name} "
            "--discard-rows`, which deletes the moved rows of the former table and cannot be undone. To delete "
            f"only some rows, use `tiering delete {dataset.name} --where CONDITION`. {DROPPED_TABLE_GUIDE}"
        )
        raise errors.BadArgument(
            "discard",
            dataset.name,
            "this command only works on a table that you have dropped",
            hint,
        )
    residences = []
    for member in dataset.family:
        _require_unprotected(stores, member, now)
        residences += list_remaining_units(stores, member)
    return residences


def _require_unprotected(stores: Stores, dataset: Dataset, now: datetime) -> None:
    for hold in read_holds(stores, dataset).holds:
        hint = f"Nothing was discarded. {LIFT_HOLD_HINT}"
        raise errors.HeldError("discard", dataset.name, f"rows are under legal hold: {hold.reason}", hint)
    records = [record for record in stores.ledger.units(dataset.name, fingerprints=False) if record.tier is Tier.COLD]
    if not records or not stores.objects.is_lockable():
        return
    for record in records:
        until = stores.objects.locked_until(stores.key(record.location))
        if until and until > now:
            cause = f"the S3 file of {record.unit.name} is under object lock until {format_time(until)}"
            hint = "Nothing was discarded. Run the command again when the lock has ended."
            raise errors.ObjectLocked("discard", dataset.name, cause, hint, until=until)


def discard_dataset(
    stores: Stores, dataset: Dataset, now: datetime, actor: str, reason: str, progress: Callable[[str], None]
) -> list[Residence]:
    """Expire all moved rows of a dropped table and its child tables. This is safe to interrupt and repeat.

    The errors are those of `plan_discard`.
    """
    with begin_operation(stores, Operation.DISCARD, actor, dataset.root.family):
        residences = plan_discard(stores, dataset, now)
        work = UnfinishedWork(WorkKind.DISCARD, dataset.name)
        with stores.warm.transaction("discard", dataset.name) as connection:
            append_audit(connection, actor, "discard", dataset.name, None, {"units": len(residences), "reason": reason})
            open_work(connection, work, Lock.DISCARD.format(dataset.root.name))
        for member in reversed(dataset.family):
            lifecycle.finish_interrupted_moves(stores, member, now, actor)
            retry_while_moving(_cancel_open_moves, stores, member)
            for unit, sealed_table in _iter_copies(stores, member):
                move_id = retry_while_moving(_open_expiry, stores, member, unit, sealed_table, now, actor)
                lifecycle.run_moves(stores, [move_id], now, actor, [MoveStep.COMMIT])
                progress(unit.name)
        close_discards(stores, dataset.family)
    return residences


def close_discards(stores: Stores, datasets: Iterable[Dataset]) -> None:
    """Stop reporting the discards of these datasets as unfinished."""
    with stores.warm.transaction("discard", "the record of unfinished work") as connection:
        for dataset in datasets:
            close_work(connection, UnfinishedWork(WorkKind.DISCARD, dataset.name))


def _cancel_open_moves(stores: Stores, dataset: Dataset) -> None:
    """Cancel a dataset's unfinished moves. Their source tables stay, and the cleanup job removes their partial
    copies.
    """
    for move in stores.ledger.moves(dataset.name, OPEN_STATES):
        with stores.warm.transaction("discard", move.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            if move_id := takeover.take_unit(connection, move.unit, "discard"):
                record = read_unit(connection, move.unit) or move
                takeover.mark_undone(connection, [move_id], record.unit.generation)


def _iter_copies(stores: Stores, dataset: Dataset) -> Iterator[tuple[Unit, str]]:
    """Yield each time range to discard: first the moved ones, and then those still in a holding table, with that
    table's name.

    The caller must expire each range before it asks for the next, because later items depend on the earlier expiries.
    """
    for record in stores.ledger.units(dataset.name, fingerprints=False):
        if record.tier is not Tier.EXPIRED:
            yield record.unit, ""

    grid = read_grid(stores, dataset)
    with stores.hot.transaction("discard", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        parts = partitions.list_partitions(connection, dataset, partitions.sealed_parent(dataset.name))
        late_counts = count_late_rows(connection, dataset, grid) if dataset.parent else []
        filled_parts = [part for part in parts if not sealed.drop_if_empty(connection, dataset, part.name)]
    for part in filled_parts:
        if part.begin and part.end:
            yield Unit(dataset.name, part.begin, part.end), part.name
    for unit, _ in late_counts:
        # The table gets the next generation's name, or a run could retire it as the source of an earlier move.
        expired = stores.ledger.unit(dataset.name, unit.begin)
        successor = replace(unit, generation=expired.unit.generation + 1) if expired else unit
        with stores.hot.transaction("discard", unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            table = sealed.seal_late_table(connection, dataset, successor)
        yield unit, table


def _open_expiry(stores: Stores, dataset: Dataset, unit: Unit, sealed_table: str, now: datetime, actor: str) -> int:
    """Record an expiry that is ready to commit, and return its move ID.

    It expires the holding table `sealed_table` or, if that name is empty, the time range's warm or cold copy.
    """
    row_count = sealed.count_rows(stores.hot, dataset, sealed_table) if sealed_table else 0
    with stores.warm.transaction("discard", unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        if takeover.block_moves(connection, unit, "discard"):
            raise errors.LeaseHeld("discard", unit.name, "another command is changing this time range", RUN_AGAIN_HINT)
        record = read_unit(connection, unit)
        # A unit that never left the hot database is recorded as expired, so that its rows expire as late rows.
        if record is None:
            record = UnitRecord(unit, Tier.EXPIRED, "", False, 0, 0)
            stores.ledger.put_unit(connection, record, Change(Cause.EXPIRE))
        unit = record.unit
        if sealed_table:
            unit = replace(unit, generation=unit.generation + 1)
        details = ExpiryDetails(is_discard=True, is_accepted=True)
        source = sealed_table or record.location
        move = takeover.insert_move(connection, unit, MoveKind.EXPIRE, State.SEALED, source, details)
        context = MoveContext(stores, dataset, move, now, actor)
        require_no_hold(context, connection, "discard")
        context.advance(connection, State.VERIFIED, row_count=row_count or record.row_count)
        return move.move_id
