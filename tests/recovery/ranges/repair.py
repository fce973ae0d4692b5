"""A model of `tiering reconcile` around the real planner: the facts that it gathers, and what a plan makes of the rows.

test_replayed_histories.py compares the model's outcomes with those on real servers.
"""

from dataclasses import dataclass

from tests.recovery.ranges.world import checksum_of, without
from tiering.lifecycle.plan import HOT_MONGO, HOT_POSTGRES, LAKE, WARM_MONGO
from tiering.model.marks import Mark
from tiering.model.versions import CORRECTIONS, Cause, Place, RangeHistory
from tiering.recovery.plan.outcome import Standing, expect_rows, find_difference, find_lineage
from tiering.recovery.plan.range_facts import Doubt, RangeFacts, RangePlan, Rescue, Step
from tiering.recovery.plan.ranges import plan_range
from tiering.recovery.reconcile.history import OutsideHistory


@dataclass(frozen=True)
class Outcome:
    """The rows that a query returns, whether the planner reports the range, and what the final check finds."""

    rows: dict
    is_reported: bool
    plan: RangePlan
    difference: tuple | None

    @property
    def branches(self):
        """The decisions of the planner that led to this outcome."""
        plan = self.plan
        verdict = "reported" if self.is_reported else "exact"
        branches = {plan.doubt.name if plan.doubt else f"{plan.step.name} {verdict}"}
        if not self.is_reported:  # the rows of a reported range are not compared
            branches |= {f"repeats {version.cause}" for version in plan.repeats}
            branches |= {f"{plan.step.name} with saved rows"} if plan.returned_move_ids else set()
            branches |= {flag for flag in ("is_same_rows", "was_hot", "overrides_warm") if getattr(plan, flag)}
        elif plan.doubt is None:
            branches |= {flag for flag in ("is_inexact", "has_stale_warm") if getattr(plan, flag)}
        return frozenset(branches)


class Repair:
    """Reconciles the stores of a `World`, some of which may be from an earlier time."""

    def __init__(self, world, *, is_ledger_new=False):
        self.world = world
        self.is_ledger_new = is_ledger_new
        self.hot = dict(world.hot.rows)
        self.warm = dict(world.warm.rows)
        self.files = world.lake.saved
        self.head = world.head
        self.is_reported = False

    def run(self):
        plan = plan_range(self._facts())
        self.is_reported = plan.doubt not in (None, Doubt.SUBSTITUTE)
        moved_rows = self._apply_to_table(plan) if self.world.is_table else self._apply_to_documents(plan)
        for move_id in sorted((move_id for v in plan.repeats for move_id in v.returned_move_ids), reverse=True):
            self.hot = self.world.hot.saved.get(move_id, {}) | self.hot
        for version in plan.repeats:
            if version.cause is Cause.REOPEN:
                removed = self.world.warm.corrections.get(version.move_id)
                self.is_reported |= removed is None
                self.hot = without(removed or {}, moved_rows) | self.hot
        rows = moved_rows | self.hot
        return Outcome(without(rows, self.world.erased), self.is_reported, plan, self._check(rows))

    def _check(self, rows):
        world = self.world
        positions = self.positions
        is_warm_behind = positions.warm_mark is not None
        marks = (positions.seen_below, positions.hot_mark)
        standing = Standing(*marks, positions.is_rebuilding, is_warm_behind, has_later_erasure=bool(world.erased))
        lineage = find_lineage(world.ledger.versions, self.history.versions, standing)
        warm_count = 0 if world.is_table else len(world.warm.rows)
        expected = expect_rows(lineage, self.history.versions, standing, len(world.hot.rows), warm_count)
        return find_difference(expected, len(rows), checksum_of(rows))

    def _facts(self):
        world = self.world
        ledger = world.ledger
        hot_name = HOT_POSTGRES if world.is_table else HOT_MONGO
        databases = {} if world.layout == "one database" else {hot_name: world.hot}
        if not world.is_table:
            databases[WARM_MONGO] = world.warm
        stores = databases | {LAKE: world.lake}
        outside = OutsideHistory(
            {name: Mark(store.mark, "") for name, store in stores.items()},
            frozenset(name for name, store in stores.items() if store.mark > ledger.mark),
            frozenset(name for name, store in stores.items() if store.mark < ledger.mark),
            complete_stores=frozenset(stores),
        )
        leader = outside.leading_store(list(databases), is_ledger_new=self.is_ledger_new)
        self.positions = outside.positions(hot_name, None if world.is_table else WARM_MONGO, leader)
        self.history = history = RangeHistory(
            [*(version for store in stores.values() for version in store.versions), *ledger.versions]
        )
        move_ids = {version.key: version.move_id for version in history.versions[::-1]}
        unknown_keys = self.files.keys() - ledger.trash - {self.head and self.head.key}
        saved = world.hot.saved.keys() - ledger.trash if world.is_table else self._document_copies().keys()
        is_missing = world.place is Place.COLD and self.head.key not in self.files
        return RangeFacts(
            self.positions,
            history,
            frozenset(version.token for version in ledger.versions),
            is_table=world.is_table,
            files=frozenset(self.files),
            unknown_files=tuple((key, move_ids[key]) for key in sorted(unknown_keys, reverse=True)),
            rescue=self._rescue()[0] if is_missing else Rescue.NOTHING,
            saved_move_ids=frozenset(saved),
            saved_correction_ids=frozenset(world.hot.corrections.keys() - ledger.trash),
            hot_rows=0 if world.place.has_rows else len(self.hot) + (0 if world.is_table else len(self.warm)),
        )

    def _rescue(self):
        """Go back through the ledger's moves to a complete copy, as `plan_rescue` does. Return its rows too."""
        world = self.world
        passed = []
        for move in reversed(world.ledger.moves):
            passed.append(move)
            if move.cause is Cause.MOVE:
                rows = {} if move.move_id in world.hot.saved else None
            elif move.before.place is Place.COLD:
                rows = self.files.get(move.before.key)
            else:
                rows = world.warm.saved.get(move.move_id) if world.is_table or move.cause is Cause.STORE else None
            if rows is not None:
                return self._repeat_moves(rows, passed[::-1])
            if move.cause is Cause.MOVE:
                break
        return Rescue.NOTHING, None

    def _repeat_moves(self, rows, moves):
        hot = self.world.hot
        rescue = Rescue.SAME_ROWS
        is_file = moves[0].before is not None and moves[0].before.place is Place.COLD
        for move in moves:
            if move.cause in CORRECTIONS:
                saved = hot.corrections.get(move.move_id)
                if saved is None or not (self.world.is_table or is_file):
                    rescue = Rescue.OLDER_ROWS
                else:
                    rows = without(rows, move.keys) if move.cause is Cause.DELETE else rows | saved
            elif move.cause is not Cause.STORE:
                rows = rows | hot.saved.get(move.move_id, {})
                if move.move_id not in hot.saved:
                    rescue = Rescue.OLDER_ROWS
        return rescue, rows

    def _take_file(self, plan):
        # The product compares the checksums of the two files.
        self.is_reported |= plan.doubt is Doubt.SUBSTITUTE
        return self.files[plan.key]

    def _fall_back(self, surviving_count):
        rescue, rows = self._rescue()
        self.is_reported |= rescue is Rescue.OLDER_ROWS or (rows is None and surviving_count < self.head.row_count)
        return rows or {}

    def _rows_before_untier(self, plan):
        [untier] = [version for version in plan.repeats if version.cause is Cause.UNTIER]
        before = next(move.before for move in self.world.ledger.moves if move.move_id == untier.move_id)
        if before.place is Place.COLD:
            rows = self.files.get(before.key)
        else:
            rows = self.world.warm.saved.get(untier.move_id) if self.world.is_table else self.warm or None
        self.is_reported |= rows is None
        return rows or {}

    def _apply_to_table(self, plan):
        for move_id in sorted(plan.returned_move_ids, reverse=True):
            self.hot = self.world.hot.saved[move_id] | self.hot
        if plan.step is Step.TAKE_FILE:
            return self._take_file(plan)
        if plan.step in (Step.RESCUE, Step.FALL_BACK):
            return self._fall_back(len(self.hot) if plan.was_hot else 0)
        if plan.step is Step.REVERT_UNTIER:
            return self._rows_before_untier(plan)
        return self.world.moved_rows if plan.step is Step.KEEP else {}

    def _document_copies(self):
        """The sources that moves kept. Those in the warm database are of exports, and not of replaced documents."""
        world = self.world
        exports = {version.move_id for version in world.warm.versions if version.cause is Cause.STORE}
        return world.hot.saved | {move_id: rows for move_id, rows in world.warm.saved.items() if move_id in exports}

    def _apply_to_documents(self, plan):
        place = self.world.place
        self.is_reported |= plan.has_stale_warm and not self.warm.keys() <= self.hot.keys()
        file_rows = self.files.get(self.head.key, {}) if place is Place.COLD else {}
        if plan.step is Step.TAKE_FILE:
            place, file_rows = Place.COLD, self._take_file(plan)
        elif plan.step is Step.REVERT_UNTIER:
            return self._rows_before_untier(plan) | self.warm
        elif plan.step is Step.RESCUE:
            file_rows = self._fall_back(0)
        elif plan.step is Step.USE_WARM:
            file_rows = {}

        copies = self._document_copies()
        saved_rows = {}
        for move_id in sorted(plan.returned_move_ids):
            saved_rows |= copies.get(move_id, {})
        self.warm = without(saved_rows, self.hot) | self.warm
        if plan.overrides_warm:
            later_rows = file_rows | saved_rows
            self.hot = {key: later_rows[key] for key in later_rows.keys() & self.warm.keys()} | self.hot

        if plan.step is Step.USE_WARM:
            return self.warm
        if plan.step is Step.DROP or not place.has_rows:
            return {}
        if plan.step is Step.FALL_BACK or (place is Place.WARM and plan.step is Step.KEEP):
            surviving_count = len(self.warm | (self.hot if plan.was_hot else saved_rows))
            self.is_reported |= plan.is_inexact or surviving_count < self.head.row_count
        return file_rows | self.warm
