"""Two regions 80 ms apart, under writes: replication lag, a planned switchover, and the loss of a region."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from statistics import median

from benchmarks.ground import BenchmarkContext
from benchmarks.rows import Group, Row, at_most
from tests.suites.faults.regions.pair import AlternatingRegions, Documents, Keys, Rows, Writer, open_pair
from tests.suites.faults.regions.switches import switch_once
from tests.support.setups.two_regions import POLICY
from tiering.embedded.stack import SERVICES
from tiering.model.regions import Step
from tiering.regions.failover import open_failover, run_switch
from tiering.regions.stores.redis import RegionRedis
from tiering.stores.redis.errors import connect_redis

LAGS_MAX = {"postgresql": 1.0, "mongodb": 2.0, "redis": 1.0}
FAILOVER_MAX = 15.0
WAY_BACK_MAX = 10.0
LOOK_SECONDS = 0.05


def measure(ground: BenchmarkContext) -> Iterator[Row]:
    with open_pair() as pair:
        writers = [Writer(store(pair.stacks[pair.leader]), 0.02) for store in (Rows, Documents, Keys)]
        for (store, bar), lags in zip(LAGS_MAX.items(), _lags(pair, writers, ground.size(100, 1000)), strict=True):
            note = f"from sending to being read in the copy, {len(lags)} writes; half within {median(lags):.2f} s"
            note += "; its nodes reach each other without the line" * (store == "redis")
            yield at_most(f"regions.{store}_lag_p99_s", "s", sorted(lags)[len(lags) * 99 // 100], bar, note, None, "")

        for service in SERVICES:
            pair.stacks[pair.leader].kill(service)
        for writer in writers:
            writer.end()
        failover = open_failover(pair.settings, POLICY, pair.follower, lambda _: None)
        plan = failover.plan()
        steps = run_switch(pair.settings, failover, plan, "the bench", plan.phrase).seconds
        seconds = sum(took for step, took in steps if step not in (Step.LOOK, Step.OPEN, Step.TOLD))
        note = "from the approval until a write was read back from all four stores; no lease is left to wait for"
        yield at_most("regions.failover_s", "s", seconds, FAILOVER_MAX, note, None, "")

        pair.turn()
        seconds, written, lost = switch_once(pair)
        assert not lost
        yield at_most(
            "regions.way_back_s", "s", seconds, WAY_BACK_MAX, f"without writes; 0 of {written} lost", None, ""
        )


def _lags(pair: AlternatingRegions, writers: list[Writer], writes: int) -> list[list[float]]:
    """Read what applications write to PostgreSQL and MongoDB; of Redis a stream, which a region tells."""
    copy = pair.stacks[pair.follower]
    with (
        closing(Rows(copy)) as rows,
        closing(Documents(copy)) as documents,
        closing(connect_redis(pair.settings.redis_url)) as masters,
        closing(RegionRedis(copy.settings().redis_url)) as copies,
    ):
        copies.refresh()
        of_redis = []
        for number in range(writes):
            stream = f"lag:{number}"
            sent_at = time.monotonic()
            masters.xadd(stream, {"n": number})
            while not copies.xrevrange(stream, 1):
                time.sleep(LOOK_SECONDS / 10)
            of_redis.append(time.monotonic() - sent_at)
        return [_watch(writers[0], rows.read, writes), _watch(writers[1], documents.read, writes), of_redis]


def _watch(writer: Writer, read: Callable[[int], set[int]], writes: int) -> list[float]:
    writer.await_writes(1)
    newest = max(writer.journal.copy())
    seen_at = dict[int, float]()
    while len(seen_at) < writes:
        time.sleep(LOOK_SECONDS)
        seen_at |= dict.fromkeys(read(max(seen_at, default=newest) + 1), time.monotonic())
    writer.await_writes(1)
    return [at - writer.journal[number] for number, at in seen_at.items()]


NAMES = (*(f"regions.{store}_lag_p99_s" for store in LAGS_MAX), "regions.failover_s", "regions.way_back_s")
GROUPS = (Group(NAMES, measure, full_only=NAMES[: len(LAGS_MAX)], services=()),)
