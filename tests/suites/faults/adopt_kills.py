"""Kill migrations of a live platform.

Run it as `python -m tests.suites.faults.adopt_kills [--kills 200] [--seed N] [--out FILE]`.

`adopt copy`, `follow` and `switch` get SIGKILL at random times while the platform keeps writing. At the end the switch
must succeed, and every row must be present exactly once with the right values. Then the platform's databases are
dropped, and `adopt restore`, killed too, must give them back byte for byte.
"""

from __future__ import annotations

import argparse
import multiprocessing
import random
import secrets
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

from tests.suites.faults.rows import OUT, merge
from tests.suites.faults.verdict import Verdict
from tests.support.interrupts import run_interruptible
from tests.support.setups.adoption import Adoption, open_adoption, quiet
from tests.support.setups.platform_database import AGGREGATED, HOURS, LATE, identity
from tests.support.setups.table_dataset import POLICIES
from tests.tradingagents.originals.contents import contents
from tiering.embedded import Stack
from tiering.kernels import compile_all
from tiering.policy.parser import parse_policies
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.opening import open_stores
from tiering.stores.postgres.connection import fetch
from tiering.tradingagents.adoption import api
from tiering.tradingagents.adoption.api import follow_once, switch, undo_switchover
from tiering.tradingagents.adoption.stores import ledger as migration
from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE, PlatformServer

COPY = "copy"
FOLLOW = "follow"
SWITCH = "switch"
RESTORE = "restore"
RESTORE_KILLS = 3
WEIGHTS = {FOLLOW: 5, SWITCH: 3, COPY: 2}
SECONDS_MAX = 8.0
BEGIN = LATE + timedelta(days=20)
TOLD_EVERY = 25


def work(settings: Settings, other: str, deed: str, is_open: Any, steps: int = 0) -> None:
    """Run one step in its own process."""
    with open_stores(settings, parse_policies(POLICIES.read_text(), str(POLICIES))) as stores:
        platform = PlatformServer(settings.hot_mongo_url, [other])
        is_open.set()
        if deed == SWITCH:
            switch(stores, platform, BEGIN, quiet)
        elif deed == RESTORE:
            api.restore(stores, platform, BEGIN, partial(_die_after, iter(range(steps))))
        else:
            {COPY: api.copy, FOLLOW: follow_once}[deed](stores, platform, quiet)


def _die_after(steps: Iterator[int], *_: object) -> None:
    if next(steps, None) is None:
        signal.raise_signal(signal.SIGKILL)


class Campaign:
    """A platform that keeps writing, and migration processes that are killed."""

    def __init__(self, adoption: Adoption, seed: int) -> None:
        self.adoption = adoption
        self.random = random.Random(seed)
        self.kills = Counter[str]()
        self.written = 0
        self.seconds = SECONDS_MAX
        self.context = multiprocessing.get_context("forkserver")
        self.context.set_forkserver_preload([__name__])

    def kill_until(self, kills: int) -> None:
        while self.kills.total() < kills:
            deed = self.random.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
            is_open = self.context.Event()
            process = self.context.Process(
                target=work, args=(self.adoption.settings, self.adoption.other, deed, is_open), daemon=True
            )
            process.start()
            is_open.wait(60)
            began = time.monotonic()
            if deed != SWITCH:
                self.write()
            process.join(self.random.uniform(0, self.seconds))
            if process.is_alive():
                process.kill()
                self.kills[deed] += 1
                if not self.kills.total() % TOLD_EVERY:
                    print(f"… {self.kills.total()} of {kills}", flush=True)
            else:
                self.seconds = min(SECONDS_MAX, time.monotonic() - began)
            process.join()
            if migration.read_cutover(self.adoption.stores):
                undo_switchover(self.adoption.stores, self.adoption.platform)

    def write(self) -> None:
        """Write like the platform: a new bar, a changed bar, an article by two routes, and a replaced share."""
        self.written += 1
        expected = self.adoption.expected
        at = BEGIN + timedelta(minutes=self.written)
        day = f"{BEGIN + timedelta(days=self.written):%Y-%m-%d}"
        self.adoption.database.add_bar("600519", day, "baostock", at)
        expected.bars["600519", "1d", day, "baostock"] = ("10.50000000", "2000", "21000.00")
        key = self.random.choice([key for key in expected.bars if key[3] == "baostock" and key[0] == "300750"])
        close = 10 + self.written / 1000
        home = self.adoption.client[MAIN_DATABASE]
        names = {"symbol": key[0], "trade_date": key[2], "data_source": key[3]}
        home["stock_daily_quotes"].update_one(names, {"$set": {"close": close, "updated_at": at}})
        expected.bars[key] = (f"{close:.8f}", *expected.bars[key][1:])
        title = f"article {self.written}"
        article = AGGREGATED | {"title": title, "url": "https://news.example/", "updated_at": at}
        for number, (source, published) in enumerate((("akshare", at + HOURS), ("multi_source", at))):
            name = identity(at, 2 * self.written + number)
            home["stock_news"].insert_one(article | {"_id": name, "data_source": source, "publish_time": published})
        expected.times[title] = at
        self.adoption.database.trade(_share(self.written), at)
        if self.written > 1:
            self.adoption.database.trade(_share(self.written - 1), at, is_sale=True)

    def finish(self) -> Verdict:
        """Switch over, and check every row."""
        verdict = Verdict()
        stores = self.adoption.stores
        switch(stores, self.adoption.platform, BEGIN, quiet)
        bars = query(stores, "SELECT symbol, timeframe, ts, source, close, volume, amount FROM index_bars").to_pylist()
        names = ("close", "volume", "amount")
        found = [
            ((bar["symbol"], bar["timeframe"], _day(bar["ts"]), bar["source"]), tuple(str(bar[name]) for name in names))
            for bar in bars
        ]
        _judge(verdict, found, self.adoption.expected.bars)
        times = query(stores, "SELECT title, publish_time FROM news").to_pylist()
        reports = query(stores, "SELECT title, created_at AS publish_time FROM research_reports").to_pylist()
        _judge(verdict, [(row["title"], row["publish_time"]) for row in times + reports], self.adoption.expected.times)
        with stores.hot.transaction("read", "positions", read_only=True) as connection:
            statement = "SELECT user_id, symbol, quantity, avg_price, currency FROM hot.positions WHERE quantity <> 0"
            held = [((user, symbol), tuple(map(str, rest))) for user, symbol, *rest in fetch(connection, statement)]
        _judge(verdict, held, self.adoption.expected.held)
        orders = query(stores, "SELECT activity_id FROM user_activity").column(0).to_pylist()
        wanted = self.adoption.expected.counts["user_activity"]
        verdict.lost += ["an order"] * (wanted - len(set(orders)))
        verdict.doubled += ["an order"] * (len(orders) - wanted)
        self.restore(verdict)
        return verdict

    def restore(self, verdict: Verdict) -> None:
        """Lose the platform's databases, and compare what a restore gives back after some were killed."""
        adoption = self.adoption
        before = contents(adoption.client, MAIN_DATABASE, adoption.other)
        for name in (MAIN_DATABASE, adoption.other):
            adoption.client.drop_database(name)
        for steps in sorted(self.random.sample(range(len(before) * 3 // 2), RESTORE_KILLS)):
            arguments = adoption.settings, adoption.other, RESTORE, self.context.Event(), steps
            process = self.context.Process(target=work, args=arguments, daemon=True)
            process.start()
            process.join()
            assert process.exitcode == -signal.SIGKILL
        api.restore(adoption.stores, adoption.platform, BEGIN, quiet)
        _judge(verdict, list(contents(adoption.client, MAIN_DATABASE, adoption.other).items()), before)


def _share(number: int) -> str:
    return f"60{number:04}"


def _day(at: datetime) -> str:
    return f"{at:%Y-%m-%d}"


def _judge(verdict: Verdict, found: list[tuple[Any, Any]], expected: dict[Any, Any]) -> None:
    """Record the rows that are missing, duplicated, unexpected or changed."""
    counts = Counter(key for key, _ in found)
    verdict.lost += [str(key) for key in expected if key not in counts]
    verdict.doubled += [str(key) for key, count in counts.items() if count > 1 or key not in expected]
    verdict.changed += [str(key) for key, value in found if key in expected and value != expected[key]]


def carry_out(kills: int, seed: int) -> tuple[Campaign, Verdict]:
    """Run a campaign on servers of its own."""
    compile_all()  # else each process would be killed while it compiles
    with (
        tempfile.TemporaryDirectory(prefix="tiering-adopt-kills-") as directory,
        Stack(Path(directory) / ".stack", services={"postgres", "s3", "mongo"}) as stack,
        open_adoption(stack.settings()) as adoption,
    ):
        campaign = Campaign(adoption, seed)
        campaign.kill_until(kills)
        return campaign, campaign.finish()


def main() -> int:
    """Run it; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.adopt_kills", description=__doc__)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    seed = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    print(f"adopt kills: seed {seed}", flush=True)
    campaign, verdict = carry_out(arguments.kills, seed)
    counts = {name: len(getattr(verdict, name)) for name in ("lost", "doubled", "changed")}
    row = {"name": "adopt.kill", "seed": seed, "kills": campaign.kills.total(), **counts, "ok": verdict.is_clean}
    merge(arguments.out, [row])
    listed = ", ".join(f"{count} in {deed}" for deed, count in campaign.kills.most_common())
    print(f"adopt kills: {campaign.kills.total()} ({listed}); {campaign.written} rounds of writing; {verdict}")
    return 0 if verdict.is_clean else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("adopt kills", main))
