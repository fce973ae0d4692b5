"""Undo: return a unit to the copies that its last moves superseded, while they are in the trash.

plan/undo.py chooses the copies, and tables/undo.py and documents/undo.py bring them back. One transaction of the ledger
switches the unit over, under a new generation, so that repeating a move never reuses the name of an earlier copy. The
replaced copy becomes trash; nothing is destroyed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cache, partial

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.lake.readable import is_out_of_lake
from tiering.lifecycle.move_context import MoveContext, retrying
from tiering.lifecycle.plan.storage_class import known_class, tier_of
from tiering.lifecycle.plan.undo import UndoPlan, plan_rescue, plan_undo
from tiering.lifecycle.read_copies import forget_read_copy
from tiering.lifecycle.schema.columns import record_layout
from tiering.lifecycle.undo_effects import UNDO_EFFECTS, UndoEffects
from tiering.model import Dataset, StorageClass, Tier, Unit
from tiering.policy.spans import add
from tiering.stores.lake.commit import change_files
from tiering.stores.lake.compact import list_compacted
from tiering.stores.lake.file import LakeFile
from tiering.stores.ledger import takeover, trash
from tiering.stores.ledger.move_details import SupersededCopy
from tiering.stores.ledger.records import MoveRecord, TrashRecord, UnitRecord, fingerprint_from_json
from tiering.stores.ledger.survey import moves_of
from tiering.stores.ledger.units import audit, read_unit
from tiering.stores.objects.inventory import has
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

_retry_conflicts = retrying(errors.CommitConflict, attempts=8, pause=0.05)


@dataclass(frozen=True, slots=True)
class UndoResult:
    """The result of an undo: the rows of the unit's copy, and the late rows that were given back."""

    way: UndoPlan
    row_count: int
    late_count: int

    @property
    def recovered_count(self) -> int:
        """How many of its rows a unit whose copy was missing has again."""
        return min(self.row_count + self.late_count, self.way.present.row_count)


def return_to_superseded(
    stores: Stores, dataset: Dataset, begin: datetime, now: datetime, actor: str
) -> UndoResult | None:
    """Put a unit whose present copy is missing back on its superseded copies, without reading the missing one.

    An open move of the unit is cancelled. If the Iceberg table's metadata is missing too, the table is left as it is.

    Returns:
        None if there is no usable copy; then nothing was changed.

    Raises:
        LeaseHeld: a run is moving the unit.
    """
    return return_unit(stores, dataset, begin, now, actor, "its copy is missing", is_missing=True)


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
    """Undo a unit's last move, and cancel its open one. None if there is no usable copy. Can be killed at any time.

    With `latest_id`, nothing is undone unless that is still the unit's last move.

    Raises:
        LeaseHeld: a run is moving the unit.
        CorruptCopy: the superseded copy is damaged; the unit stays as it is.
    """
    known = stores.ledger.unit(dataset.name, begin)
    if known is None:
        return None
    read_layout = cache(partial(record_layout, stores, actor=actor))
    if effects := UNDO_EFFECTS.get(dataset.form):
        effects.prepare(dataset, read_layout)

    def attempt() -> UndoResult | None:
        with stores.warm.transaction("undo", known.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            items = trash.lock_unit(connection, known.unit)
            open_id = takeover.block_moves(connection, known.unit, "undo")
            moves = stores.ledger.moves_of([row[0] for row in moves_of(connection, dataset.name, [begin])])
            present = read_unit(connection, known.unit)
            plan = plan_rescue if is_missing else plan_undo
            way = present and plan(dataset.form, present, moves, _usable(stores, dataset, items, moves))
            if not way or latest_id not in (None, way.moves[0].move_id):
                return None
            if is_missing and _is_outdated(stores, dataset, way, now):
                return None
            takeover.take_leases(connection, known.unit, [*filter(None, [open_id]), *(m.move_id for m in way.moves)])
            undo = _UnitUndo(MoveContext(stores, dataset, way.move, now, actor, read_layout), connection, way)
            return undo.run(effects, moves, items, open_id, reason)

    done: UndoResult | None = _retry_conflicts(attempt)
    return done


def _is_outdated(stores: Stores, dataset: Dataset, way: UndoPlan, now: datetime) -> bool:
    """Return whether a rescue needs an object that is kept only for restores, and that lacks later changes."""
    if way.copy is None or way.copy.store != "lake" or add(way.copy.trashed_at, stores.policies.undo_window) > now:
        return False
    return way.lacks_late or bool(way.revived_deletes(dataset.form))


def _usable(
    stores: Stores, dataset: Dataset, items: Sequence[TrashRecord], moves: Sequence[MoveRecord]
) -> list[TrashRecord]:
    """Return the trash items that a move recorded and that still exist."""
    by_id = {move.move_id: move for move in moves if not move.details.undone_generation}

    def is_there(item: TrashRecord, move: MoveRecord) -> bool:
        if item.store == "lake":
            return _object(stores, item, moves, move.unit) is not None
        return item.store == "files" or UNDO_EFFECTS[dataset.form].trash_exists(stores, dataset, item, move)

    return [item for item in items if item.move_id in by_id and is_there(item, by_id[item.move_id])]


def _object(stores: Stores, item: TrashRecord, moves: Sequence[MoveRecord], unit: Unit) -> UnitRecord | None:
    """Describe a trashed lake object as a unit's copy; None if the bucket does not have it with its size and hash.

    The move that trashed it has its description. If an earlier release made that move, the one that wrote it has.
    """
    known = [move.details.superseded for move in moves if move.move_id == item.move_id and move.details.superseded]
    known += [_written_copy(move) for move in moves if move.target == item.location and move.details.sha256]
    try:
        stat = stores.objects.stat(stores.key(item.location))
    except errors.NotFound:
        return None
    if not known or stat.size != item.size_bytes or stat.sha256 not in (None, "", known[0].sha256):
        return None
    rows, sha256, fingerprint = known[0].row_count, known[0].sha256, fingerprint_from_json(known[0].fingerprint)
    kind = known_class(stat.storage_class)
    return UnitRecord(unit, Tier.COLD, item.location, False, rows, stat.size, fingerprint, sha256, kind)


def _written_copy(move: MoveRecord) -> SupersededCopy:
    sha256, fingerprint = move.details.sha256, move.details.fingerprint
    return SupersededCopy(tier=Tier.COLD, row_count=move.row_count, sha256=sha256, fingerprint=fingerprint)


@dataclass(frozen=True, slots=True)
class _UnitUndo:
    """One unit's undo, inside the ledger's transaction."""

    work: MoveContext
    connection: Connection
    way: UndoPlan

    def run(
        self,
        effects: UndoEffects | None,
        moves: Sequence[MoveRecord],
        items: Sequence[TrashRecord],
        open_id: int | None,
        reason: str,
    ) -> UndoResult:
        """Bring the copies back and record the result."""
        work, connection, way = self.work, self.connection, self.way
        cancelled = [move for move in moves if move.move_id == open_id]
        latest = max([way.present.unit, *(move.unit for move in cancelled)])
        unit = replace(latest, generation=latest.generation + 1)
        if effects:
            record, late_count = self._rows(effects, unit, moves, items, cancelled)
            rows = record.row_count if record else 0
        else:
            record, rows, late_count = self._files(unit), way.move.row_count, 0
        if record:
            work.stores.ledger.put_unit(connection, record)
        else:
            takeover.forget_unit(connection, unit)
        undone = [move.move_id for move in (*cancelled, *way.moves)]
        takeover.mark_undone(connection, undone, unit.generation)
        way = replace(way, tier=record.tier if record else Tier.HOT)
        details = {"reason": reason, "moves": undone, "from": way.present.tier, "to": way.tier, "rows": rows}
        details |= {"late_rows": late_count, "generation": unit.generation}
        audit(connection, work.owner, "undo", unit.dataset, unit.begin, details)
        return UndoResult(way, rows, late_count)

    def _files(self, unit: Unit) -> UnitRecord | None:
        """Keep the objects of an expired unit, which are all still in place. A unit in STANDARD has no record."""
        trash.take_back(self.connection, self.way.items)
        move, kind = self.way.move, self.way.present.storage_class
        location = self.way.present.location
        record = UnitRecord(unit, tier_of(kind), location, False, move.row_count, move.bytes_before, storage_class=kind)
        return None if kind is StorageClass.STANDARD else record

    def _rows(
        self,
        effects: UndoEffects,
        unit: Unit,
        moves: Sequence[MoveRecord],
        items: Sequence[TrashRecord],
        cancelled: Sequence[MoveRecord],
    ) -> tuple[UnitRecord | None, int]:
        """Return the unit of a table or collection. The hot tier is changed first, as readers lock it first."""
        work, connection, way = self.work, self.connection, self.way
        cold = self._verified_object(unit, moves) if way.tier is Tier.COLD else None
        if not way.is_missing:
            effects.require_complete(work, way)
        for move in cancelled:
            effects.cancel(work.at(move), connection)
        late_count = effects.give_back(work, connection, way)
        if (way.late or cancelled) and marks.stores_of(work.stores, work.dataset):
            self._announce(late_count)
        if way.present.tier is Tier.COLD:
            forget_read_copy(work.stores, connection, work.dataset, unit.begin)
        if way.present.tier is not Tier.EXPIRED:
            effects.retire(work, connection, way)
        record = cold
        if way.tier is Tier.WARM:
            record = effects.reinstate(work, connection, way, unit)
        elif way.tier is Tier.EXPIRED:
            record = UnitRecord(unit, Tier.EXPIRED, "", False, 0, 0)
        self._switch_objects(cold)
        effects.finish(work, connection, way, cold, items)
        return record, late_count

    def _announce(self, late_count: int) -> None:
        """Make running queries start again, and a later restore of the hot store noticeable. Commits at once."""
        stores, unit = self.work.stores, self.way.present.unit
        with stores.warm.transaction("undo", unit.name) as connection:
            audit(connection, self.work.owner, trash.GIVE_BACK, unit.dataset, unit.begin, {"rows": late_count})
        marks.advance(stores, marks.stores_of(stores, self.work.dataset))

    def _verified_object(self, unit: Unit, moves: Sequence[MoveRecord]) -> UnitRecord:
        """Read the returning object and check its hash. One in deep archive is checked by its metadata alone."""
        record = self.way.copy and _object(self.work.stores, self.way.copy, moves, unit)
        if not record:
            raise errors.CommitConflict("undo", unit.name, "its superseded object has just been deleted")
        if not is_out_of_lake(record):
            with lake_file.fetched(self.work.stores, record):
                pass
        return record

    def _switch_objects(self, returning: UnitRecord | None) -> None:
        """Exchange the present object for the returning one, in the trash and in the Iceberg table."""
        stores, name, present = self.work.stores, self.work.dataset.name, self.way.present
        if returning and self.way.copy:
            trash.take_back(self.connection, [self.way.copy])
        is_cold = present.tier is Tier.COLD
        if is_cold and has(stores.objects, stores.key(present.location)):
            self.work.trash(self.connection, "lake", present.location, present.size_bytes)
        remove = [present.location] if is_cold and not is_out_of_lake(present) else []
        add = [returning] if returning and not is_out_of_lake(returning) else []
        if self.way.is_missing and (add or remove):
            try:
                published = {file.location for file in stores.lake.files(name)}
            except errors.NotFound:
                return
            published |= {part for file in list_compacted(self.connection, name) for part in file.parts}
            remove = [location for location in remove if location in published]
            add = [record for record in add if record.location not in published]
        if add or remove:
            files = [LakeFile(record.location, record.size_bytes, record.row_count) for record in add]
            change_files(self.connection, stores.lake, name, add=files, remove=remove)
