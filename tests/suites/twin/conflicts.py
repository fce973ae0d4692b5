"""Upserts with operators through a plain driver, and an owner who resolves the conflicts that they cause.

A conflict stays open through reads, moves and sweeps. A read may then differ from the twin's only with a warning. After
the resolution nothing may differ, so no field was lost.
"""

from __future__ import annotations

import logging
from contextlib import contextmanager
from logging.handlers import BufferingHandler
from random import Random

from tests.suites.history.model import Violation, require
from tests.suites.twin.documents import Documents
from tests.suites.twin.fields import TIME
from tests.suites.twin.operations import YOUNG_DAY
from tests.suites.twin.pair import Failed, place_of

REMEDY = "tiering conflicts"


class UpsertedDocuments(Documents):
    """Attributes:
    conflict_count: the upserts that have missed a moved document since the last resolution.
    options: what the owner knows of their operators, for `--combine`.
    """

    def create(self):
        self.conflict_count, self.options = 0, set()
        super().create()

    def write(self, way, day, slots, seed, is_partial):
        self._resolve()
        if way != "operators":
            super().write(way, day, slots, seed, is_partial)
            if self.units and self.setup.late != "replace":  # these writers do replace whole documents
                self.command("conflicts", self.name, "--replace")
            return
        needs_check = [self._upsert(day, slot, Random(f"{seed} {slot}")) for slot in slots]
        self.world.clear_cache()
        if any(needs_check):
            self.world.tiering("run", "merge", "--dataset", self.name, "--at", place_of(day, 0)[1])

    def _upsert(self, day, slot, random):
        """Return whether some reads cannot know of the conflict until a check (docs/reference/limits.md)."""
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
        for collection in (self.hot, self.twin):
            collection.update_one(query, update, upsert=True)
        if not is_moved:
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
        if self.conflict_count:
            self.world.clear_cache()  # only the read that fills a key warns
        self.stderr = ""
        with _client_log() as records:
            try:
                super().read(reader, day, last, seed)
            except Violation:
                if not self.conflict_count or REMEDY not in f"{self.stderr} {[r.getMessage() for r in records]}":
                    raise
                self.counts["conflicts: a read differs and warns"] += 1
        warnings = f"{self.stderr} {[record.getMessage() for record in records]}"
        require(self.conflict_count or REMEDY not in warnings, "a read warns of no conflict", warnings)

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
            require(self.conflict_count and REMEDY in str(exc), "a move fails", exc)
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


@contextmanager
def _client_log():
    logger = logging.getLogger("tiering.access")
    handler = BufferingHandler(10_000)
    logger.addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logger.removeHandler(handler)
