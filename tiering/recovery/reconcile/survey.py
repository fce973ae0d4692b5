"""Gather the facts about each time range of a dataset, and have recovery/plan/ranges.py plan its repair.

Nothing here changes a store.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from tiering.lifecycle import preview_rescue
from tiering.lifecycle.integrity import stores_of
from tiering.lifecycle.plan import LAKE, has_deleted_rows, has_updated_rows
from tiering.model import Form, Tier, Unit
from tiering.model.marks import Mark
from tiering.model.versions import Cause, Place, RangeHistory, Version
from tiering.policy.spans import unit_bounds
from tiering.recovery.plan.range_facts import Positions, RangeFacts, RangePlan, Rescue
from tiering.recovery.plan.ranges import plan_range
from tiering.recovery.reconcile.history import OutsideHistory
from tiering.recovery.reconcile.lake import DatasetObjects
from tiering.recovery.reconcile.run import ReconcileRun, SavedRows
from tiering.stores.ledger.reconciliation import read_install_time
from tiering.stores.ledger.records import MoveKind, UnitRecord
from tiering.stores.ledger.versions import list_returns_after, read_versions

CLOCK_SKEW = timedelta(seconds=1)
"""The tolerance for comparisons with S3 timestamps, which are in whole seconds."""


class RangeSurvey:
    """Plans the repair of a dataset's time ranges.

    Attributes:
        mark: The newest mark of the store that is ahead of the ledger, or None.
        unsettled: The start of each time range that may need a repair, in order. Any other range stays as it is.
        superseded: The time ranges for which other stores know versions that are newer than the ledger's.
        unrescuable: The time ranges whose old copies have turned out to be unusable.
    """

    def __init__(self, run: ReconcileRun, objects: DatasetObjects, outside: OutsideHistory) -> None:
        self.run = run
        self.objects = objects
        self._outside = outside.versions.get(run.dataset.name, {})
        self._recorded: dict[datetime, list[Version]] = {}
        self.unrescuable: set[datetime] = set()
        self._saved = run.list_unknown_saved_rows()

        databases = stores_of(run.stores, run.dataset)
        leader = outside.leading_store(sorted(databases), is_ledger_new=self._is_ledger_new(outside))
        self.mark: Mark | None = outside.marks.get(leader) if leader and leader in outside.ahead else None
        self.positions: Positions = outside.positions(run.hot_store, run.warm_store, leader)
        if self.mark and self.positions.is_rebuilding:
            # If a copy of the history is missing from the bucket, the others do not add up to the mark's count.
            row_count = sum(max(versions, key=lambda v: v.order).row_count for versions in self._outside.values())
            if row_count != self.mark.rows.get(run.dataset.name, 0):
                self.positions = replace(self.positions, is_complete=False)
        self._changing = {begin for name, begin in self.mark.changing if name == run.dataset.name} if self.mark else ()

        begins = {*objects.units_to_repair(), *self._saved, *self._changing}
        if self.positions.hot_mark is not None:
            with run.transaction() as connection:
                begins |= list_returns_after(connection, run.dataset.name, self.positions.hot_mark)
        self.load([*begins, *self._outside])
        self.superseded = {begin for begin in self._outside if self._has_newer_versions(begin)}
        # An interrupted run may have written newer versions, and may still have rows to give back.
        is_ahead = self.positions.seen_below is not None
        self.unsettled = sorted(begins | (set(self._outside) if is_ahead else self.superseded))

    def load(self, begins: Iterable[datetime]) -> None:
        """Read the ledger's versions of these time ranges in one query, unless they have been read."""
        if unread := set(begins) - self._recorded.keys():
            with self.run.transaction() as connection:
                versions = read_versions(connection, self.run.dataset.name, unread)
            self._recorded |= {begin: versions[begin] for begin in unread}

    def unit(self, begin: datetime) -> Unit:
        """Return the time range that starts at `begin`."""
        dataset = self.run.dataset
        if record := self.run.units.get(begin):
            return record.unit
        versions = self._recorded.get(begin) or self._outside.get(begin)
        return Unit(dataset.name, begin, versions[0].end if versions else unit_bounds(begin, dataset.unit)[1])

    @property
    def has_lost_baseline(self) -> bool:
        """Whether the stores know of a baseline that the ledger lacks. Nothing lists the moves that led to it."""
        for begin, versions in self._outside.items():
            recorded_ids = {version.step_id for version in self._recorded[begin]}
            if any(version.cause is Cause.BASELINE and version.step_id not in recorded_ids for version in versions):
                return True
        return False

    def plan(self, begin: datetime) -> RangePlan:
        """Plan the repair of the time range that starts at `begin`."""
        return plan_range(self._gather_facts(begin))

    def _gather_facts(self, begin: datetime) -> RangeFacts:
        run = self.run
        objects = self.objects
        self.load([begin])
        unit = self.unit(begin)
        record = run.units.get(begin)
        recorded = self._with_unit(self._recorded[begin], record)
        history = RangeHistory([*self._outside.get(begin, ()), *recorded])
        missing = record if record and objects.is_missing(record) else None
        saved = self._saved.get(begin, SavedRows())
        is_changing = self.mark is not None and begin in self._changing
        if self.mark and any(version.mark_number >= self.mark.number for version in self._outside.get(begin, ())):
            is_changing = False
        has_files = missing is not None or begin in self._outside or bool(objects.unknown_objects(begin))
        return RangeFacts(
            self.positions,
            history,
            frozenset(version.token for version in recorded),
            is_table=run.dataset.form is Form.TABLE,
            files=objects.readable_keys(begin),
            unknown_files=tuple((run.stores.key(f.location), f.move_id) for f in objects.unknown_objects(begin)),
            certified_rewrite=objects.certified_rewrite(missing) if missing else None,
            is_compacted=missing is not None and objects.is_compacted(missing),
            rescue=self._preview_rescue(missing, recorded) if missing else Rescue.NOTHING,
            saved_move_ids=run.list_saved_move_ids(begin, history, saved.move_ids),
            saved_correction_ids=frozenset(saved.correction_ids),
            hot_rows=run.count_unmoved_rows(unit) if has_files and record is None else 0,
            has_expired=has_files and run.has_expired(unit),
            is_changing=is_changing,
            was_hot_at_baseline=run.is_past_horizon(unit),
            may_substitute=run.accept_loss or not objects.is_vault_unreachable,
        )

    def _with_unit(self, versions: Sequence[Version], record: UnitRecord | None) -> list[Version]:
        """Add a version for the ledger's record if that differs from the last version, because somebody edited it."""
        last = versions[-1] if versions else None
        if record is None:
            return list(versions) if last is None or last.place in (Place.HOT, Place.EMPTY) else []
        key = self.run.stores.key(record.location) if record.tier is Tier.COLD else ""
        if last and (last.place, last.key) == (Place(record.tier), key):
            return list(versions)
        unit = record.unit
        place = Place(record.tier)
        edited = Version("edited", "", unit.dataset, unit.begin, unit.end, Cause.BASELINE, place, key, unit.generation)
        if last:
            edited = replace(edited, term=last.term, mark_number=last.mark_number, number=last.number + 1)
        return [*versions, replace(edited, row_count=record.row_count)]

    def _has_newer_versions(self, begin: datetime) -> bool:
        recorded = self._recorded[begin]
        return not recorded or max(version.order for version in self._outside[begin]) > recorded[-1].order

    def _preview_rescue(self, record: UnitRecord, versions: Sequence[Version]) -> Rescue:
        run = self.run
        if record.unit.begin not in run.units_with_trash or record.unit.begin in self.unrescuable:
            return Rescue.NOTHING
        plan = preview_rescue(run.stores, run.dataset, record, versions, run.now)
        if plan is None:
            return Rescue.NOTHING
        if plan.lacks_late:
            return Rescue.OLDER_ROWS
        # A table's deletes and updates are repeated from their saved rows. A file's deleted documents are hidden.
        can_repeat = run.dataset.form is Form.TABLE or plan.tier is Tier.COLD
        revived = plan.revived_deletes(Form.TABLE)
        saved_ids = set()
        for item in run.stores.ledger.trash(run.dataset.name):
            if has_deleted_rows(item.location) or has_updated_rows(item.location):
                saved_ids.add(item.move_id)
        for move in plan.moves:
            is_repeatable = can_repeat and move.kind in (MoveKind.DELETE, MoveKind.UPDATE) and move.move_id in saved_ids
            if move.is_correction and move.correction.number in revived and not is_repeatable:
                return Rescue.OLDER_ROWS
        return Rescue.SAME_ROWS

    def _is_ledger_new(self, outside: OutsideHistory) -> bool:
        """Return whether the ledger was installed after the bucket's files were written, and not restored."""
        # Times are only a last resort: the first record of an old ledger may be the failover that came after a file.
        if outside.is_ledger_new or (LAKE in outside.marks and not outside.has_predecessor):
            return outside.is_ledger_new
        written_at = self.objects.newest_unknown_time()
        if written_at is None and not (self.run.found and self._outside):
            return False
        with self.run.transaction() as connection:
            installed_at = read_install_time(connection)
        return installed_at is None or (written_at is not None and installed_at > written_at + CLOCK_SKEW)
