"""Undo the latest moves of one time range by restoring the old copies that the moves kept.

plan/undo.py chooses the copies, and tables/undo.py and documents/undo.py bring them back. One transaction in the
metadata database switches the time range over. It increases the time range's version number (generation), so that
repeating a move never reuses the name of an earlier copy. The replaced copy is kept in turn, so nothing is deleted.

A *rescue* is an undo for a time range whose current copy is missing. It goes back to the newest complete old copy.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cache, partial

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.lake.readable import is_deep_archived
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.storage_class import nearest_class, tier_of
from tiering.lifecycle.plan.undo import UndoPlan, plan_rescue, plan_undo
from tiering.lifecycle.retries import retry_conflicts
from tiering.lifecycle.schema.columns import record_layout
from tiering.lifecycle.undo_effects import UndoEffects
from tiering.model import Dataset, State, StorageClass, Tier, Unit
from tiering.model.trash_name import GIVE_BACK
from tiering.model.versions import Cause, Change, Version
from tiering.policy.spans import add_span
from tiering.stores.lake.commit import change_files
from tiering.stores.lake.file import LakeFile
from tiering.stores.ledger import takeover, trash
from tiering.stores.ledger.compacted import list_compacted
from tiering.stores.ledger.records import MoveRecord, TrashRecord, TrashStore, UnitRecord, fingerprint_from_json
from tiering.stores.ledger.survey import list_unit_moves
from tiering.stores.ledger.units import append_audit, read_unit
from tiering.stores.ledger.versions import next_mark_number, read_versions
from tiering.stores.objects.inventory import object_exists
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.upgrade.readers.released_history import describe_written_copies


@dataclass(frozen=True, slots=True)
class UndoResult:
    """The result of an undo: the rows in the restored copy (`row_count`) and put back into the hot tier
    (`late_count`).
    """

    plan: UndoPlan
    row_count: int
    late_count: int

    @property
    def recovered_count(self) -> int:
        """The number of rows recovered from older copies after the current copy was lost, at most as many as that copy
        had.
        """
        return min(self.row_count + self.late_count, self.plan.present.row_count)


def return_to_superseded(
    stores: Stores, dataset: Dataset, begin: datetime, now: datetime, actor: str
) -> UndoResult | None:
    """Recover a time range whose current copy is missing by going back to the older copies that were kept for undo.

    An unfinished move of the time range is cancelled. If the Iceberg table's metadata is missing too, the table is left
    as it is.

    Returns:
        The result, or None if there is no usable copy. In that case nothing was changed.

    Raises:
        LeaseHeld: Another process is moving the time range.
    """
    return return_unit(stores, dataset, begin, now, actor, "its copy is missing", is_missing=True)


def preview_rescue(
    stores: Stores, dataset: Dataset, record: UnitRecord, versions: Sequence[Version], now: datetime
) -> UndoPlan | None:
    """Return what `return_to_superseded` would do for a time range, without locking or changing anything."""
    begin = record.unit.begin
    items = [item for item in stores.ledger.trash(dataset.name) if item.begin == begin]
    moves = stores.ledger.moves(dataset.name, list(State), begin)
    plan = plan_rescue(dataset.form, record, moves, _usable_trash(stores, dataset, items, moves), versions)
    return None if plan is None or _is_rescue_outdated(stores, dataset, plan, now) else plan


def return_unit(
    stores: Stores,
    dataset: Dataset,
    begin: datetime,
    now: datetime,
    actor: str,
    reason: str,
    *,
    is_missing: bool = False,
    latest_id: int | None = None,
) -> UndoResult | None:
    """Undo the last move of a time range, and cancel any unfinished move. Return None if no usable old copy exists.

    This is safe to interrupt. With `latest_id`, nothing is undone unless the move with that id is still the last one.
    Set `is_missing` if the current copy is lost. Several moves may then be undone to reach a complete copy.

    Raises:
        LeaseHeld: Another process is moving the time range.
        CorruptCopy: The old copy is damaged. The time range stays as it is.
    """
    record = stores.ledger.unit(dataset.name, begin)
    if record is None:
        return None
    read_layout = cache(partial(record_layout, stores, actor=actor))
    kind = kind_of(dataset)
    effects = kind.undo if dataset.has_rows else None
    if effects:
        effects.prepare(dataset, read_layout)
    if not is_missing:
        kind.prepare_return(stores, dataset, record.unit, now, actor)

    def attempt_undo() -> UndoResult | None:
        with stores.warm.transaction("undo", record.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            # The plan is made under these locks, so that no sweep can destroy its copies and no move can change the
            # unit. The sweep takes them in the same order.
            items = trash.lock_unit_trash(connection, record.unit)
            open_move_id = takeover.block_moves(connection, record.unit, "undo")
            moves = stores.ledger.read_moves([row[0] for row in list_unit_moves(connection, dataset.name, [begin])])
            present_copy = read_unit(connection, record.unit)
            if present_copy is None:
                return None
            planner = plan_rescue if is_missing else plan_undo
            versions = read_versions(connection, dataset.name, [begin])[begin]
            usable_items = _usable_trash(stores, dataset, items, moves)
            undo_plan = planner(dataset.form, present_copy, moves, usable_items, versions)
            if not undo_plan or latest_id not in (None, undo_plan.moves[0].move_id):
                return None
            if is_missing and _is_rescue_outdated(stores, dataset, undo_plan, now):
                return None

            # The committed moves are leased too, because a run may still be retiring their sources.
            move_ids = [open_move_id] if open_move_id else []
            move_ids += [move.move_id for move in undo_plan.moves]
            takeover.take_leases(connection, record.unit, move_ids)
            context = MoveContext(stores, dataset, undo_plan.move, now, actor, read_layout)
            return _UnitUndo(context, connection, undo_plan).run(effects, moves, items, open_move_id, reason)

    result: UndoResult | None = retry_conflicts(attempt_undo)
    kind.finish_return(stores, dataset)
    return result


def _is_rescue_outdated(stores: Stores, dataset: Dataset, plan: UndoPlan, now: datetime) -> bool:
    """Return whether a recovery would go back to a Parquet file past its undo window, and so lose later merges or
    deletes.
    """
    if plan.copy is None or plan.copy.store != TrashStore.LAKE:
        return False
    if add_span(plan.copy.trashed_at, stores.policies.undo_window) > now:
        return False
    return plan.lacks_late or bool(plan.revived_deletes(dataset.form))


def _usable_trash(
    stores: Stores, dataset: Dataset, items: Sequence[TrashRecord], moves: Sequence[MoveRecord]
) -> list[TrashRecord]:
    """Return the old copies among `items` that still exist and belong to a move that has not been undone."""
    by_id = {move.move_id: move for move in moves if not move.details.undone_generation}

    def trash_exists(item: TrashRecord, move: MoveRecord) -> bool:
        if item.store == TrashStore.LAKE:
            return _trashed_object_record(stores, item, moves, move.unit) is not None
        return item.store == TrashStore.FILES or kind_of(dataset).undo.trash_exists(stores, dataset, item, move)

    return [item for item in items if item.move_id in by_id and trash_exists(item, by_id[item.move_id])]


def _trashed_object_record(
    stores: Stores, item: TrashRecord, moves: Sequence[MoveRecord], unit: Unit
) -> UnitRecord | None:
    """Build the metadata record for an old Parquet file that was kept for undo.

    Return None if the file is missing, or if its size or hash is wrong. The details come from the move that replaced
    the file, or else from the move that wrote it.
    """
    copies = [move.details.superseded for move in moves if move.move_id == item.move_id and move.details.superseded]
    copies += describe_written_copies(moves, item.location)
    try:
        stat = stores.objects.stat(stores.key(item.location))
    except errors.NotFound:
        return None
    if not copies or stat.size != item.size_bytes or stat.sha256 not in (None, "", copies[0].sha256):
        return None
    rows = copies[0].row_count
    sha256 = copies[0].sha256
    fingerprint = fingerprint_from_json(copies[0].fingerprint)
    storage_class = nearest_class(stat.storage_class)
    return UnitRecord(
        unit,
        Tier.COLD,
        item.location,
        is_compressed=False,
        row_count=rows,
        size_bytes=stat.size,
        fingerprint=fingerprint,
        sha256=sha256,
        storage_class=storage_class,
    )


@dataclass(frozen=True, slots=True)
class _UnitUndo:
    """Reverses the latest moves of one time range. It runs inside the transaction that records the undo."""

    context: MoveContext
    connection: Connection
    plan: UndoPlan

    def run(
        self,
        effects: UndoEffects | None,
        moves: Sequence[MoveRecord],
        items: Sequence[TrashRecord],
        open_move_id: int | None,
        reason: str,
    ) -> UndoResult:
        """Restore the old copies, mark the moves as undone, and write the audit entry."""
        context = self.context
        connection = self.connection
        plan = self.plan
        open_moves = [move for move in moves if move.move_id == open_move_id]
        # An open merge has already used the next generation for the names of its tables and objects.
        latest_unit = max([plan.present.unit, *(move.unit for move in open_moves)])
        unit = replace(latest_unit, generation=latest_unit.generation + 1)
        if effects:
            record, late_count, hot_mark = self._undo_rows(effects, unit, moves, items, open_moves)
            rows = record.row_count if record else 0
        else:
            record = self._undo_files(unit)
            rows = plan.move.row_count
            late_count = 0
            hot_mark = 0

        change = self._describe_change(hot_mark)
        if record:
            context.stores.ledger.put_unit(connection, record, change)
        else:
            takeover.forget_unit(connection, unit, change)
        undone_ids = [move.move_id for move in (*open_moves, *plan.moves)]
        takeover.mark_undone(connection, undone_ids, unit.generation)
        plan = replace(plan, tier=record.tier if record else Tier.HOT)
        details = {"reason": reason, "moves": undone_ids, "from": plan.present.tier, "to": plan.tier, "rows": rows}
        details |= {"late_rows": late_count, "generation": unit.generation}
        if revived_deletes := plan.revived_deletes(context.dataset.form):
            details["revived_deletes"] = revived_deletes
        append_audit(connection, context.owner, "undo", unit.dataset, unit.begin, details)
        return UndoResult(plan, rows, late_count)

    def _describe_change(self, hot_mark: int) -> Change:
        plan = self.plan
        # A rescue that passes a correction, or lacks merged rows, does not return to a state that ever existed.
        is_earlier_state = not plan.is_missing or not (plan.passes_delete or plan.lacks_late)
        return Change(
            Cause.UNDO if is_earlier_state else Cause.REPLACE,
            hot_mark=hot_mark,
            undone_move_ids=tuple(move.move_id for move in plan.moves),
            returned_move_ids=tuple(item.move_id for item in plan.late),
        )

    def _undo_files(self, unit: Unit) -> UnitRecord | None:
        """Undo the expiry of a time range of files, which have not been deleted yet, and return its new metadata
        record.

        Return None for files in the STANDARD storage class, for which Tiering keeps no record.
        """
        trash.remove_from_trash(self.connection, self.plan.items)
        move = self.plan.move
        storage_class = self.plan.present.storage_class
        if storage_class is StorageClass.STANDARD:
            return None
        location = self.plan.present.location
        return UnitRecord(
            unit,
            tier_of(storage_class),
            location,
            is_compressed=False,
            row_count=move.row_count,
            size_bytes=move.bytes_before,
            storage_class=storage_class,
        )

    def _undo_rows(
        self,
        effects: UndoEffects,
        unit: Unit,
        moves: Sequence[MoveRecord],
        items: Sequence[TrashRecord],
        open_moves: Sequence[MoveRecord],
    ) -> tuple[UnitRecord | None, int, int]:
        """Undo the moves of one time range of a table or a MongoDB collection.

        The hot tier is changed first, because queries lock it first.

        Returns:
            The time range's new record, or None if it is hot again. The number of merged rows that were put back into
            the hot tier. The first high-water mark at which a separate hot database has those rows, or else 0.
        """
        context = self.context
        connection = self.connection
        plan = self.plan
        # The checks come first, because a rollback cannot undo writes to MongoDB or to a separate hot database.
        cold_copy = self._verified_object(unit, moves) if plan.tier is Tier.COLD else None
        if not plan.is_missing:
            effects.require_complete(context, plan)

        # A row that is given back never overwrites one with the same key, so the newest rows must go first. Those of an
        # open move are newer than those in the trash.
        for move in open_moves:
            effects.cancel(context.with_record(move), connection)
        late_count = effects.give_back(context, connection, plan)
        hot_mark = 0
        if (plan.late or open_moves) and marks.stores_of(context.stores, context.dataset):
            hot_mark = self._announce_restored_rows(late_count)

        if plan.present.tier is Tier.COLD:
            kind_of(context.dataset).read_copies.forget(context.stores, connection, context.dataset, unit.begin)
        if plan.present.tier is not Tier.EXPIRED:
            effects.retire(context, connection, plan)
        record = cold_copy
        if plan.tier is Tier.WARM:
            record = effects.reinstate(context, connection, plan, unit)
        elif plan.tier is Tier.EXPIRED:
            record = UnitRecord(unit, Tier.EXPIRED, "", is_compressed=False, row_count=0, size_bytes=0)
        self._switch_objects(cold_copy)
        effects.finish(context, connection, plan, cold_copy, items)
        return record, late_count, hot_mark

    def _announce_restored_rows(self, late_count: int) -> int:
        """Record that rows are back in the hot tier, in a separate transaction that commits at once.

        The audit entry makes running queries restart. The restore detection markers are advanced, so that a later
        restore of the hot database, which would lose these rows, is noticed. Return the number of the first marker
        that shows the rows to be there.
        """
        stores = self.context.stores
        unit = self.plan.present.unit
        with stores.warm.transaction("undo", unit.name) as connection:
            append_audit(connection, self.context.owner, GIVE_BACK, unit.dataset, unit.begin, {"rows": late_count})
        mark = marks.advance_marks(stores, marks.stores_of(stores, self.context.dataset))
        # A reconciliation writes its marker only at its end.
        return mark.number if mark else next_mark_number(self.connection)

    def _verified_object(self, unit: Unit, moves: Sequence[MoveRecord]) -> UnitRecord:
        """Verify the hash of the old Parquet file that the undo restores, and return the file's metadata record.

        For an object in deep archive, only the metadata is checked.
        """
        record = self.plan.copy and _trashed_object_record(self.context.stores, self.plan.copy, moves, unit)
        if not record:
            raise errors.CommitConflict(
                "undo",
                unit.name,
                "the old S3 file that the undo needs has just been deleted",
                "Old copies that the cleanup (`tiering sweep`) has deleted exist only in backups.",
            )
        if not is_deep_archived(record):
            # Opening the file downloads it and verifies its hash.
            with lake_file.open_lake_file(self.context.stores, record):
                pass
        return record

    def _switch_objects(self, restored_copy: UnitRecord | None) -> None:
        """Replace the current Parquet file with the restored one in the Iceberg table, and list the replaced file for
        cleanup.
        """
        stores = self.context.stores
        name = self.context.dataset.name
        present_copy = self.plan.present
        if restored_copy and self.plan.copy:
            trash.remove_from_trash(self.connection, [self.plan.copy])
        is_cold = present_copy.tier is Tier.COLD
        if is_cold and object_exists(stores.objects, stores.key(present_copy.location)):
            self.context.record_trash(self.connection, TrashStore.LAKE, present_copy.location, present_copy.size_bytes)
        remove = [present_copy.location] if is_cold and not is_deep_archived(present_copy) else []
        add = [restored_copy] if restored_copy and not is_deep_archived(restored_copy) else []
        # After a restore or failover, the Iceberg table need not match the ledger, and its metadata may be missing.
        if self.plan.is_missing and (add or remove):
            try:
                published = {file.location for file in stores.lake.files(name)}
            except errors.NotFound, errors.NotReconciled:
                return
            published |= {part for file in list_compacted(self.connection, name) for part in file.parts}
            remove = [location for location in remove if location in published]
            add = [record for record in add if record.location not in published]
        if add or remove:
            files = [LakeFile(record.location, record.size_bytes, record.row_count) for record in add]
            change_files(self.connection, stores.lake, name, add=files, remove=remove)
