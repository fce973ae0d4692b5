"""The gateway with ten years of daily bars: what stays in MongoDB, what a read and a recall cost, and its memory."""

from __future__ import annotations

import multiprocessing
import random
import time
from collections.abc import Iterator
from datetime import timedelta
from statistics import median

from benchmarks.ground import BenchmarkContext, peak_mb
from benchmarks.rows import Group, Row, alternate, at_most
from tests.gateway.shapes import create_indexes, symbol_of
from tests.support.move_units import cool
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.gateway import APP, BARS, NOW, Call, Db, GatewayWithTwin, read_count, serve
from tests.support.wait import wait_until
from tiering.embedded.ports import is_port_open

KEPT, RANGE, NEWEST, RECALL, MEMORY = NAMES = tuple(
    f"gateway.{name}" for name in ("kept_share", "hot_read_added_ms", "newest_bar_added_ms", "recall_s", "peak_mb")
)
DAYS = [f"{day:%F}" for back in range(3653, 0, -1) if (day := NOW - timedelta(days=back)).weekday() < 5]
READS, RECALLS = 2000, 5
HOT_READS: dict[str, Call] = {
    RANGE: lambda db: list(db[BARS].find({"symbol": "600000", "trade_date": {"$gte": DAYS[-20]}}).sort("trade_date")),
    NEWEST: lambda db: db[BARS].find_one({"symbol": "600000", "data_source": "tushare"}, sort=[("trade_date", -1)]),
}


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Fill a standalone server, trim it with the shipped policy, and move the originals to the lake."""
    shares = ground.size(20, 500)
    (home := ground.directory / "platform").mkdir()
    with standalone_mongo(home) as url, GatewayWithTwin(ground.create("gateway"), url, ground.directory) as world:
        world.server.admin.command("setParameter", wiredTigerEngineRuntimeConfig="cache_size=2G")
        total = _fill(world.direct, shares, random.Random(ground.seed))
        gateway = multiprocessing.get_context("spawn").Process(target=serve, args=(None, world.settings))
        gateway.start()
        world.callback(gateway.kill)
        wait_until(lambda: is_port_open(world.port))
        through = world.enter_context(world.client())[APP]
        ground.say(f"trimming {total:,} bars")
        seconds, stubs = _seconds(lambda _: world.trim(BARS), through), world.stubs.count_documents({})
        kept = world.direct[BARS].count_documents({}) + stubs
        each = world.stubs.database.command("collStats", "stubs")["size"] / world.trimmed()
        note = f"of {total:,} bars, with {stubs:,} stubs of {each:.0f} bytes per bar; the trim took {seconds:.0f} s"
        yield at_most(KEPT, "share", kept / total, 0.25, note, None, "")
        cool(world.stores)
        ground.settle()
        world.server.admin.command("fsync")
        for name, call in HOT_READS.items():
            pairs = alternate(lambda c=call: _seconds(c, through), lambda c=call: _seconds(c, world.direct), READS)
            ours, direct = (1000 * median(side) for side in zip(*pairs, strict=True))
            yield at_most(name, "ms", ours - direct, 0.3, f"medians of {READS:,} reads", direct, "the read itself")
        took = [_seconds(lambda db, share=share: _history(db, share), through) for share in range(RECALLS)]
        note = f"the slowest of the first {RECALLS} shares, from the lake; the median is {median(took):.2f} s"
        yield at_most(RECALL, "s", max(took), 2.0, note, _seconds(lambda db: _history(db, 0), through), "once recalled")
        read_count(through[BARS], {"symbol": {"$in": [symbol_of(shares - 1 - n) for n in range(shares // 10)]}})
        early, seconds = peak_mb(gateway.pid), _seconds(lambda db: read_count(db[BARS], {}), through)
        assert world.direct[BARS].count_documents({}) == total
        note = f"after one command recalled all other shares, in {seconds:.0f} s"
        yield at_most(MEMORY, "MB", peak_mb(gateway.pid), 512, note, early, "after a tenth of the shares")


def _fill(database: Db, shares: int, chance: random.Random) -> int:
    for symbol in map(symbol_of, range(shares)):
        same = {"symbol": symbol, "code": symbol, "full_symbol": f"{symbol}.SH", "market": "CN", "period": "daily"}
        same |= {"data_source": "tushare", "created_at": NOW, "updated_at": NOW, "version": 1}
        numbers = ("open", "high", "low", "close", "pre_close", "volume", "amount", "change", "pct_chg")
        database[BARS].insert_many(
            same | {"trade_date": day} | {name: int(chance.random() * 10_000) / 100 for name in numbers} for day in DAYS
        )
    create_indexes(database, (BARS,))
    return shares * len(DAYS)


def _history(database: Db, share: int) -> None:
    assert len(list(database[BARS].find({"symbol": symbol_of(share)}).sort("trade_date"))) == len(DAYS)


def _seconds(call: Call, database: Db) -> float:
    began = time.perf_counter()
    call(database)
    return time.perf_counter() - began


GROUPS = (Group(NAMES, run),)
