"""Upserts, rewrites and deletes through a plain driver, and an owner who resolves the conflicts that they cause.

A conflict stays open through reads, moves and sweeps. A read then equals the twin's, or fails. After the resolution
nothing may differ, so no field was lost.
"""

from __future__ import annotations

from random import Random

from bson import ObjectId

from tests.suites.history.model import Violation, require
from tests.suites.history.world import time_of
from tests.suites.twin.documents import Documents
from tests.suites.twin.fields import TIME
from tests.suites.twin.operations import YOUNG_DAY
from tests.suites.twin.pair import Failed, place_of
from tests.suites.twin.world import DUE_AFTER_DAYS
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import State, Transition

REMEDY = "tiering conflicts"


class UpsertedDocuments(Documents):
    """Attributes:
    conflict_count: the upserts that have missed a moved document since the last resolution.
    options: what the owner knows of their operators, for `--combine`.
    """

    def create(self):
        self.conflict_count, self.options = 0, set()
        self.last_number = 900_000
        self.has_equal_versions = False
        super().create()

    def write(self, way, day, slots, seed, is_partial):
        self._resolve()
        if way == "driver":
            self._drive_slots(day, slots, Random(seed))
        elif way == "driver in a move":
            self._drive_in_move(day, slots, Random(seed))
        elif way == "operators":
            self._upsert_slots(day, slots, seed)
        else:
            # The client's writes are refused like a driver's, but part of a batch may be written.
            is_guarded = self.setup.late == "refuse" and self.units and way in ("real_time", "analytical")
            super().write("upsert" if is_guarded else way, day, slots, seed, is_partial)
            if is_guarded or way not in ("real_time", "analytical"):
                self._accept_rewrites()

    def reimport(self, day, seed):
        super().reimport(day, seed)
        self.has_equal_versions = True

    def make_wait(self, day, random):
        keys = super().make_wait(day, random)
        self._accept_rewrites()
        return keys

    def _accept_rewrites(self):
        if self.units and self.setup.late != "replace":
            self.command("conflicts", self.name, "--replace")

    def _drive_slots(self, day, slots, random):
        """Upsert by other fields, and give documents a new time, before some are deleted."""
        keys = [self.choose_id(day, slot, random) for slot in slots]
        for slot, key in zip(slots, keys, strict=True):
            if self.setup.late == "refuse" or self.tier(day) == "hot":  # or the policy allows a second document
                self._upsert_by_fields(day, slot, random)
            if random.random() < 0.5 and (old := self.twin.find_one({"_id": key})):
                self.rewrite(old | {TIME: place_of(random.choice((3, YOUNG_DAY)), slot)[1]})
                self.strayed.append(key)
        self._accept_rewrites()
        if self.units:
            self.move("merge", 0)  # until then, a replaced version of the same unit remains
        if self.setup.late != "replace" or not self.units:
            self._delete_hot(random.sample(keys, len(keys) // 2))
        self.world.clear_cache()

    def _upsert_by_fields(self, day, slot, random):
        self.last_number += 1  # ObjectIds grow
        number = self.last_number
        key = random.choice((ObjectId(f"{number:024x}"), number if self.setup.strength else f"counter {number}"))
        query = {"code": slot, TIME: place_of(day, slot)[1]}
        update = {"$inc": {"views": 1}, "$setOnInsert": {"_id": key, "symbol": place_of(day, slot)[0]}}
        if self.drive("update_one", query, update, upsert=True) and (inserted := self.hot.find_one({"_id": key})):
            require(inserted == self.twin.find_one({"_id": key}), "an upsert inserts a second document", inserted)
            self.twin.replace_one({"_id": key}, inserted)  # MongoDB orders the fields of a filter by its indexes

    def _delete_hot(self, keys):
        """A driver deletes only what is in the hot collection."""
        for key in keys:
            if self.hot.delete_one({"_id": key}).deleted_count:
                self.twin.delete_one({"_id": key})
                self.counts["conflicts: a driver deletes"] += 1

    def _drive_in_move(self, day, slots, random):
        """Write between the steps of the moves out of the hot collection, and stop them right after their commit."""
        if day == YOUNG_DAY or (self.setup.late == "replace" and self.units):
            return
        if self.units:
            self.move("merge", 0)
        self._drive_slots(day, slots, random)
        at = time_of(day + 1 + DUE_AFTER_DAYS["hot-to-warm"])
        with self.world.site.entered(), open_current_stores() as stores:
            dataset = lifecycle.require_dataset(stores, self.name)
            plan = lifecycle.plan_dataset(stores, dataset, at, [Transition.HOT_TO_WARM])
            move_ids = lifecycle.begin_moves(stores, plan)
            for step in list(MoveStep)[:-1]:
                lifecycle.run_moves(stores, move_ids, at, "twin", [step])
                self._change_hot(day, random)
            for move_id in move_ids:
                with stores.ledger.lease(move_id, "killed") as record:
                    if record.state is State.VERIFIED:
                        context = MoveContext(stores, dataset, record, at, "killed")
                        kind_of(dataset).effects_of(context).commit(context)
                        self.counts["conflicts: a move is interrupted"] += 1
        self._read_ledger()
        self._change_hot(day, random)
        self.world.clear_cache()
        for reader in ("query rows", "read rows"):
            self.read(reader, 0, 3, random.randrange(1 << 30))
        self.move("hot-to-warm", day)
        self.move("merge", 0)
        self.world.clear_cache()

    def _change_hot(self, day, random):
        """Upsert one hot document of a day, and delete another unless the unit would be empty."""
        documents = [one for one in self.hot.find() if (at := self.time_in(one)) and (at - time_of(0)).days == day]
        random.shuffle(documents)
        for document in documents[:1]:
            self.drive("update_one", {"_id": document["_id"]}, {"$inc": {"stats.hits": 1}}, upsert=True)
        self._delete_hot(document["_id"] for document in documents[2:3])

    def _upsert_slots(self, day, slots, seed):
        if self.has_equal_versions:  # an update of such a hot version is a conflict too, but one for `--replace`
            self.has_equal_versions = False
            self.move("merge", 0)
        needs_check = [self._upsert(day, slot, Random(f"{seed} {slot}")) for slot in slots]
        self.world.clear_cache()
        if any(needs_check) and self.setup.late == "accept":
            self.world.tiering("run", "merge", "--dataset", self.name, "--at", place_of(day, 0)[1])

    def _upsert(self, day, slot, random):
        """Return whether some reads cannot know of the conflict until a check, with `late: accept`."""
        query = {"_id": self.choose_id(day, slot, random)}
        old = self.twin.find_one(query)
        is_moved = not self.hot.find_one(query)
        if old is None or (is_moved and self.setup.late == "replace"):
            return False
        counter = "views" if type(old.get("views")) is int else "stats.hits"
        changes = [("$inc", {counter: 1}), ("$push", {"log": slot}), ("$set", {"content": "other text"})]
        update = dict(random.sample(changes, random.randint(1, 3)))
        inserted_at = random.choice((None, old.get(TIME), old.get(TIME), place_of(YOUNG_DAY, 0)[1]))
        update |= {"$setOnInsert": {TIME: inserted_at}} if inserted_at else {}
        if not self.drive("update_one", query, update, upsert=True) or not is_moved:
            return False
        self.conflict_count += 1
        self.counts["conflicts: made"] += 1
        self.options |= {f"--add={name}" for operator in ("$inc", "$push") for name in update.get(operator, ())}
        self.strayed.append(old["_id"])
        return inserted_at != old[TIME] if inserted_at else self.setup.time_format == "iso"

    def _resolve(self):
        if self.conflict_count:
            result = self.command("conflicts", self.name, "--combine", "--keep", TIME, *sorted(self.options))
            require(result["resolved"] == self.conflict_count, "a conflict has vanished", result)
            self.conflict_count, self.options = 0, set()
            self.world.clear_cache()

    def read(self, reader, day, last, seed):
        try:
            super().read(reader, day, last, seed)
        except Exception as exc:
            is_error = not isinstance(exc, Violation) or exc.__cause__
            if not (self.conflict_count and is_error and REMEDY in f"{exc} {exc.__cause__}"):
                raise
            self.counts["conflicts: a read fails"] += 1

    def delete(self, way, day, last, seed):
        self._resolve()
        super().delete(way, day, last, seed)

    def reopen(self, day, seed, deletes):
        self._resolve()
        return super().reopen(day, seed, deletes)

    def move(self, transition, day, by_flow=False):
        try:
            super().move(transition, day, by_flow)
        except Failed as exc:
            # Of a move that an earlier run has stopped, a flow names the remedy only in its log.
            require(self.conflict_count and (REMEDY in str(exc) or "in quarantine" in str(exc)), "a move fails", exc)
            self.counts["conflicts: a move stops"] += 1
            self._resolve()
            super().move(transition, day, by_flow)

    def run_untier(self, *span):
        if self.conflict_count:
            ran = self.world.tiering("untier", self.name, *span)
            require(ran.code == 1 and REMEDY in ran.err, "an untier ignores a conflict", ran)
            self.counts["conflicts: an untier stops"] += 1
            self._resolve()
        super().run_untier(*span)
