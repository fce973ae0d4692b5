"""Failovers and aborts that race and die at any request never leave two regions writable, or none for good.

The real protocol runs on a reference witness and reference databases, whose promotions take effect with any delay.
"""

from __future__ import annotations

import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from tests.support.seeds import choose_seed
from tiering import errors
from tiering.model.regions import FENCED, Copy, Picture, Region, RegionPolicy, Role
from tiering.regions.abort import FailoverAbort
from tiering.regions.candidate import Candidate
from tiering.regions.failover import Failover
from tiering.regions.lease import RegionLease
from tiering.regions.switchover import IncumbentRegion
from tiering.stores.operators.port import NotPromoted
from tiering.stores.ports import ObjectStat

NOW = datetime(2026, 12, 21, tzinfo=UTC)
POLICY = RegionPolicy("east", ("west",), "north")
STORE = "postgresql/main"
HISTORIES = 150


class Killed(BaseException):
    """Ends a process like a signal."""


class Scheduler:
    """Runs processes one at a time. At each request, it may switch to another or kill the running one."""

    def __init__(self, choice):
        self.choice = choice
        self.turns = []
        self.current = None
        self.switches = choice.choice([0.01, 0.05, 0.3])

    def run(self, *programs):
        def process(turn, program):
            turn.acquire()
            try:
                with suppress(Killed, errors.TieringError):
                    program()
            finally:
                self.turns.remove(turn)
                self._pass_on()

        self.turns = [threading.Semaphore(0) for _ in programs]
        with ThreadPoolExecutor(len(programs)) as pool:
            ended = pool.map(process, list(self.turns), programs)
            self._pass_on()
            list(ended)

    def point(self):
        if (mine := self.current) and self.choice.random() < self.switches:
            self._pass_on()
            mine.acquire()
        if mine and self.choice.random() < 0.004:
            raise Killed

    def _pass_on(self):
        self.current = self.choice.choice(self.turns) if self.turns else None
        if self.current:
            self.current.release()


class Bucket:
    def __init__(self, point):
        self.point = point
        self.objects = {}

    def put(self, name, data):
        self.point()
        if self.objects.setdefault(name, data) != data:
            raise errors.AlreadyExists("put", name, "it exists")

    def read(self, name):
        self.point()
        if name not in self.objects:
            raise errors.NotFound("read", name, "it does not exist")
        return self.objects[name]

    def list_objects(self, prefix):
        self.point()
        return [ObjectStat(name, 0, "", NOW) for name in self.objects if name.startswith(prefix)]

    def discard(self, names):
        for name in names:
            self.objects.pop(name, None)


class SimulatedRegions:
    """Both regions' databases; also the fence of the eastern one."""

    name = STORE

    def __init__(self, choice):
        self.scheduler = Scheduler(choice)
        self.point = self.scheduler.point
        self.refuses = lambda: choice.random() < 0.5
        self.lease = RegionLease(Bucket(self.point), {name: Bucket(self.point) for name in ("east", "west")})
        self.is_fenced = self.is_requested = self.is_promoted = False
        self.fencings = 0
        if choice.random() < 0.7:
            self.lease.take("east", NOW)

    def block_writes(self):
        self.point()
        self.is_fenced, self.fencings = True, self.fencings + 1

    def allow_writes(self, confirm):
        before = self.fencings
        confirm()
        self.point()
        if self.fencings == before:  # as in PostgreSQL, fencing terminates the session that lifts a fence
            assert not self.is_requested, "two regions accept writes"
            self.is_fenced = False

    def promote(self):
        self.point()
        if self.refuses():
            raise NotPromoted("promote", STORE, "permission denied")
        assert self.is_fenced, "two regions accept writes"
        self.is_requested = True
        for _ in range(30):
            self.point()
        self.is_promoted = True

    def status(self, names):
        self.point()
        east = Copy(STORE, "east", Role.COPY if self.is_fenced else Role.PRIMARY, why_not=FENCED * self.is_fenced)
        west = Copy(STORE, "west", Role.PRIMARY if self.is_promoted else Role.COPY)
        return Picture(NOW, "", (Region("east", (east,)), Region("west", (west,))))

    def failover(self):
        return Failover(POLICY, "west", self.status, self.lease, lambda _: None, lambda *_: None)

    def switch(self):
        one = self.failover()
        incumbent = IncumbentRegion({STORE: self.block_writes}, {}, {})
        one.run(one.plan(), Candidate({STORE: self.promote}, []), "Ada", NOW, incumbent)

    def abort(self):
        plan = (abort := FailoverAbort(self.failover())).plan()
        abort.run(plan, [self], "Grace", plan.phrase, NOW)


def run_histories(count, first_seed):
    """Assert that exactly one region ends writable. Return the outcomes that occurred: (was fenced, is promoted)."""
    outcomes = set()
    for seed in range(first_seed, first_seed + count):
        world = SimulatedRegions(random.Random(seed))
        try:
            for _ in range(2):
                world.scheduler.run(world.switch, world.switch, world.abort, world.abort)
            with suppress(errors.HeldError):
                world.abort()
            if world.is_fenced:
                world.refuses = lambda: False
                world.switch()
            assert world.is_fenced == world.is_promoted
            assert (world.lease.primary() or "east") == ("west" if world.is_promoted else "east")
        except Exception as exc:
            exc.add_note(f"seed {seed}")
            raise
        outcomes.add((world.fencings > 0, world.is_promoted))
    return outcomes


@pytest.mark.slow
def test_exactly_one_region_ends_writable():
    assert run_histories(HISTORIES, choose_seed()) >= {(True, True), (True, False)}


if __name__ == "__main__":
    history_count = int(sys.argv[1])
    run_histories(history_count, int(sys.argv[2]))
    print({"histories": history_count})
