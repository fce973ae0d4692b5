"""The gateway with ten years of daily bars: the bytes of all stores, and what a round, a read and a recall cost."""

from __future__ import annotations

import multiprocessing
import random
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from statistics import median

from benchmarks.gateway_bytes import DATASETS, DAYS, fill_bars, mongo_mb, return_disk_space, settle_datasets, stores_mb
from benchmarks.ground import BenchmarkContext, peak_mb
from benchmarks.rows import WITH_MONGO, Group, Row, alternate, at_most, lower
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.gateway import APP, BARS, NOW, Call, Db, GatewayWithTwin, quiet, read_count, serve
from tests.support.wait import wait_until
from tests.tradingagents.gateway.shapes import symbol_of
from tiering.embedded.ports import is_port_open
from tiering.tradingagents.adoption import api as adopt
from tiering.tradingagents.adoption.stores.mongo import PlatformServer, platform_at

KEPT, BYTES, BYTES_LATER, IDLE, RANGE, NEWEST, RECALL, MEMORY = NAMES = (
    *("gateway.kept_share", "gateway.total_mb", "gateway.total_mb_in_january", "gateway.idle_round_examined"),
    *("gateway.hot_read_added_ms", "gateway.newest_bar_added_ms", "gateway.recall_s", "gateway.peak_mb"),
)
ROWS_PER_SHARE = 6000
"""Of `--rows`, whose default gives 20 shares."""
READS = 2000
RECALLS = 5
HOT_READS: dict[str, Call] = {
    RANGE: lambda db: list(db[BARS].find({"symbol": "600000", "trade_date": {"$gte": DAYS[-20]}}).sort("trade_date")),
    NEWEST: lambda db: db[BARS].find_one({"symbol": "600000", "data_source": "tushare"}, sort=[("trade_date", -1)]),
}


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Fill a standalone server, copy and trim it, and run the moves of the shipped policy."""
    shares = ground.size(max(10, ground.rows // ROWS_PER_SHARE), 500)
    (home := ground.directory / "platform").mkdir()
    with (
        standalone_mongo(home) as url,
        GatewayWithTwin(ground.create("gateway"), url, ground.directory, has_shipped_units=True) as world,
    ):
        world.server.admin.command("setParameter", wiredTigerEngineRuntimeConfig="cache_size=2G")
        total = fill_bars(world.direct, shares, random.Random(ground.seed))
        alone_mb = mongo_mb(world.direct)
        platform = world.enter_context(closing(platform_at(url)))
        ground.say(f"copying {total:,} bars")
        adopt.install_targets(world.stores)
        copied, _ = adopt.copy(world.stores, platform, quiet)
        assert [result.written for result in copied if result.dataset in DATASETS] == [total, total]
        gateway = multiprocessing.get_context("spawn").Process(target=serve, args=(None, world.settings))
        gateway.start()
        world.callback(gateway.kill)
        wait_until(lambda: is_port_open(world.port))
        through = world.enter_context(world.client())[APP]
        ground.say(f"trimming {total:,} bars")
        seconds = _seconds(lambda _: world.trim(BARS), through)
        stubs = world.stubs.count_documents({})
        kept = world.direct[BARS].count_documents({}) + stubs
        each = world.stubs.database.command("collStats", "stubs")["size"] / world.trimmed()
        note = f"of {total:,} bars, with {stubs:,} stubs of {each:.0f} bytes per bar; the trim took {seconds:.0f} s"
        yield at_most(KEPT, "share", kept / total, 0.25, note, None, "")
        yield from _measure_bytes(world, alone_mb)
        yield _measure_idle_round(world, platform)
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
        early = peak_mb(gateway.pid)
        seconds = _seconds(lambda db: read_count(db[BARS], {}), through)
        assert world.direct[BARS].count_documents({}) == total
        note = f"after one command recalled all other shares, in {seconds:.0f} s"
        yield at_most(MEMORY, "MB", peak_mb(gateway.pid), 512, note, early, "after a tenth of the shares")


def _measure_bytes(world: GatewayWithTwin, alone_mb: float) -> Iterator[Row]:
    """Measure at the end of a year, when the hot units are fullest, and again once they have moved."""
    uncompacted_mb = mongo_mb(world.direct)
    return_disk_space(world)
    for name, at, target in ((BYTES, NOW, 0.9), (BYTES_LATER, NOW + timedelta(days=7), None)):
        settle_datasets(world.stores, at)
        sizes = stores_mb(world)
        note = "; ".join(f"{part} {size:.1f}" for part, size in sizes.items())
        note += f"; MongoDB before compact and reIndex {uncompacted_mb:.1f}"
        yield lower(name, "MB", [(sum(sizes.values()), alone_mb)], "MongoDB alone", target, note)


def _measure_idle_round(world: GatewayWithTwin, platform: PlatformServer) -> Row:
    adopt.follow_once(world.stores, platform, quiet)  # it follows the trim
    began = time.process_time()
    examined = world.count_examined(lambda: adopt.follow_once(world.stores, platform, quiet))
    note = f"and {examined.total() - examined[BARS]:,} stubs and markers, in {time.process_time() - began:.1f} CPU s"
    return lower(IDLE, "bars", [(examined[BARS], world.direct[BARS].count_documents({}))], "hot bars", 1.0, note)


def _history(database: Db, share: int) -> None:
    assert len(list(database[BARS].find({"symbol": symbol_of(share)}).sort("trade_date"))) == len(DAYS)


def _seconds(call: Call, database: Db) -> float:
    began = time.perf_counter()
    call(database)
    return time.perf_counter() - began


GROUPS = (Group(NAMES, run, full_only=(BYTES,), services=WITH_MONGO),)
