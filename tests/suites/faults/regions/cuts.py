"""The primary region is partitioned, paused or killed, and then returns. In half of the cases the other region is
promoted meanwhile, without contact to it.

Run it as `python -m tests.suites.faults.regions.cuts [--events 200] [--seed N]`.

Each region has PostgreSQL, a bucket, and an application that retries forever. Its journal is the oracle:
- no split-brain: the old region acknowledges nothing that was sent after the new primary's first row;
- with synchronous replication, nothing is lost;
- otherwise `tiering regions --lost` counts the lost rows, plus at most the writes that got no reply.

A whole machine is paused only with synchronous replication; otherwise it wakes up unfenced (docs/optional/regions.md).
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import secrets
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlsplit

import psycopg2
import pytest

from tests.suites.faults.regions.pair import AlternatingRegions, Rows, Writer, execute, open_pair
from tests.suites.faults.rows import OUT, merge
from tests.support.interrupts import run_interruptible
from tests.support.setups.two_regions import EAST, POLICY
from tests.support.wait import wait_until
from tiering import errors
from tiering.embedded import Stack
from tiering.embedded.processes import find_descendants, spawn
from tiering.embedded.regions.link import RegionLink
from tiering.regions.config import read_regions
from tiering.regions.embedded import require_primary
from tiering.regions.failover import open_failover, run_switch
from tiering.regions.guard import FencingWatchdog, GuardConfig, LeaseGuard
from tiering.regions.loss import count_lost_rows
from tiering.regions.status import open_probes, poll_regions
from tiering.regions.stores.fence import PostgresFence
from tiering.settings import load_settings

FAULTS = CUT, GUARD_HANGS, KILL, PAUSE = "cut", "guard hangs", "kill", "pause"
RENEW_EVERY, FENCE_AFTER, LIFE = (timedelta(seconds=seconds) for seconds in (0.5, 2, 5))


def be_guard(env: Path, region: str, ports: dict[str, int], has_looked) -> None:
    """Guard a region that reaches the other regions' buckets over a simulated network link."""
    regions = read_regions(load_settings(env))
    for name in ports.keys() - {region}:
        regions.places[name] = regions.places[name].model_copy(update={"s3_url": f"http://127.0.0.1:{ports[name]}"})
    fences = [PostgresFence("postgresql/main", regions.places[region].hot_pg_url)]
    ground = GuardConfig(region, region == EAST, regions.lease(), fences, lambda _: None, RENEW_EVERY, FENCE_AFTER)
    guard = LeaseGuard(ground, FencingWatchdog(ground).set_deadline)
    while guard.state != "primary":
        guard.check()
    has_looked.send(True)
    guard.run(threading.Event())


def send(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def families(pids: Iterable[int]) -> Iterator[int]:
    for pid in pids:
        yield pid
        yield from (child.pid for child in find_descendants(pid))


class Campaign:
    def __init__(self, pair: AlternatingRegions, seed: int, life: timedelta) -> None:
        self.pair = pair
        self.dice = random.Random(seed)
        self.life = life
        self.counts = Counter(dict.fromkeys(("doubled", "lost", "misreported"), 0))
        self.context = multiprocessing.get_context("forkserver")
        self.context.set_forkserver_preload(["tests.suites.faults.regions.pair", "tiering.regions.failover", "pytest"])
        self.guard: list[int] = []
        # Below the regions: it is stopped with them.
        outside = Stack(pair.stacks[EAST].directory / "regions" / "outside", ()).state
        buckets = {name: urlsplit(place.s3_url).port for name, place in read_regions(pair.settings).places.items()}
        self.way_out = RegionLink(outside, {name: lambda port=port: port for name, port in buckets.items()})
        self.way_out.prepare()
        outside.record_process("line", spawn(self.way_out.commands()[0]))
        wait_until(self.way_out.is_ready)

    @property
    def is_clean(self) -> bool:
        return not (self.counts["doubled"] or self.counts["lost"] or self.counts["misreported"])

    def start_guard(self) -> None:
        heard, say = self.context.Pipe(duplex=False)
        ports = {name: self.way_out.port(name) for name in POLICY.names}
        process = self.context.Process(target=be_guard, args=(self.pair.env, self.pair.leader, ports, say))
        process.start()
        wait_until(heard.poll, "the guard is sure")
        self.guard = list(families([process.pid]))

    def kill_guard(self) -> None:
        send(self.guard, signal.SIGKILL)
        self.guard = []

    def play(self, fault: str, *, is_synchronous: bool, fails_over: bool) -> None:
        """One fault, and the return from it."""
        old = self.pair.stacks[self.pair.leader]
        new = self.pair.stacks[self.pair.follower]
        if not self.guard:
            self.start_guard()
        self.set_mode(old, is_synchronous)
        here = Writer(Rows(old))
        there = Writer(Rows(new), 0.05)
        here.await_writes(self.dice.randint(2, 8))
        with self.struck(old, fault):
            if fails_over:
                epoch = self.fail_over()
                there.await_writes(3)
            else:
                time.sleep(self.dice.uniform(0, 1.5) * FENCE_AFTER.total_seconds())
        self.counts.update([fault, "returns"])
        if fails_over:
            there.await_writes(15)  # time for the old region, which is back, to take a write
            self.judge_failover(here, there, epoch, is_synchronous)
        else:
            if fault == KILL:
                self.pair.start()
                self.start_guard()
            here.await_writes(3)
            there.end()
            self.counts.update(lost=len(here.lost_in(old)), doubled=len(there.journal))
        self.counts["rows"] += len(here.journal) + len(there.journal)

    def set_mode(self, primary: Stack, is_synchronous: bool) -> None:
        names = f'"{self.pair.follower}"' * is_synchronous

        def is_so() -> bool:
            # A guard that is slow for a moment fences, and that ends this session too.
            with suppress(psycopg2.Error), primary.postgres.connect("trading") as connection:
                execute(primary, f"ALTER SYSTEM SET synchronous_standby_names = '{names}'", "SELECT pg_reload_conf()")
                cursor = connection.cursor()
                cursor.execute("SELECT sync_state = 'sync' FROM pg_stat_replication WHERE state = 'streaming'")
                return (is_synchronous,) in cursor.fetchall()
            return False

        wait_until(is_so, "the standby follows")

    @contextmanager
    def struck(self, region: Stack, fault: str) -> Iterator[None]:
        stopped = []
        if fault == KILL:
            self.kill_guard()
            region.kill("postgres")
        elif fault == CUT:
            for line in (self.pair.line, self.way_out):
                line.change(is_cut=True)
        else:
            for pid in self.guard[:1] if fault == GUARD_HANGS else families([self.guard[0], *region.pids("postgres")]):
                send([pid], signal.SIGSTOP)
                stopped.append(pid)
        try:
            yield
        finally:
            send(stopped, signal.SIGCONT)
            for line in (self.pair.line, self.way_out):
                line.change(is_cut=False)

    def fail_over(self) -> int:
        """Fail over as an operator who can reach only the replica region and the witness."""
        settings = self.pair.settings
        to = self.pair.follower
        with open_probes(settings, POLICY) as places:
            failover = open_failover(settings, POLICY, to, lambda _: None, self.life)
            failover = replace(failover, status=lambda _: poll_regions(POLICY, {to: places[to]}, datetime.now(UTC)))
            plan = failover.plan()
            return run_switch(settings, failover, plan, "the campaign", plan.phrase).epoch

    def judge_failover(self, here: Writer, there: Writer, epoch: int, is_synchronous: bool) -> None:
        old = self.pair.stacks[self.pair.leader]
        new = self.pair.stacks[self.pair.follower]
        if self.pair.leader == EAST:
            with pytest.raises(errors.HeldError, match="has replaced this region"):
                require_primary(old, self.pair.env)
        self.kill_guard()
        here.stopping.set()
        self.counts["lost"] += len(there.lost_in(new))
        self.pair.turn()
        missed = len(here.lost_in(new))
        opened_at = min(there.journal.values())
        kept = old.directory / f"postgres.before-epoch-{epoch}"
        reported = sum(one.inserted for one in count_lost_rows(kept, [new.settings().hot_pg_url]))
        self.pair.forget_the_replaced()
        self.counts.update(
            failovers=1,
            synchronous=int(is_synchronous),
            doubled=sum(sent_at > opened_at for sent_at in here.journal.values()),
            lost=missed * is_synchronous,
            missed=0 if is_synchronous else missed,
            reported=0 if is_synchronous else reported,
            misreported=int(not 0 <= reported - missed <= len(here.store.unanswered)),
        )


@contextmanager
def open_campaign(seed: int, life: timedelta = LIFE) -> Iterator[Campaign]:
    print(f"cuts: seed {seed}", flush=True)
    with open_pair({"postgres", "s3"}) as pair:
        campaign = Campaign(pair, seed, life)
        try:
            yield campaign
        finally:
            campaign.kill_guard()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.regions.cuts", description=__doc__)
    parser.add_argument("--events", type=int, default=200, help="faults and returns together")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(100_000))
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    with open_campaign(arguments.seed) as campaign:
        for number in range(arguments.events // 2):
            fault = campaign.dice.choice(FAULTS)
            is_synchronous = fault == PAUSE or campaign.dice.random() < 0.3
            fails_over = campaign.dice.random() < 0.5
            if number < 2:  # a failover in each commit mode, so that the shortest campaign checks every invariant
                is_synchronous = number == 0
                fails_over = True
                fault = CUT if fault == PAUSE and not is_synchronous else fault
            campaign.play(fault, is_synchronous=is_synchronous, fails_over=fails_over)
            print(f"{fault}{', failover' * fails_over}: {dict(campaign.counts)}", flush=True)
    merge(arguments.out, [{"name": "regions.cuts", "seed": arguments.seed, **campaign.counts, "ok": campaign.is_clean}])
    return int(not campaign.is_clean)


if __name__ == "__main__":
    sys.exit(run_interruptible("cuts", main))
