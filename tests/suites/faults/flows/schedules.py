"""`python -m tests.suites.faults.flows.schedules [--minutes 60] [--seed N] [--out FILE]`: run all scheduled deployments
repeatedly while applications insert, update, delete and alter tables.

No fault is injected, so any reported problem is a false alarm: a failed run or test restore, a WAL or oplog gap, an
alert that fires, or a finding of `fsck`. At the end every row must be as the applications left it. `--sample` runs
two backups, two moves and two other deployments, once each.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import re
import secrets
import shutil
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from base64 import b64encode
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from typing import Any

import psycopg2
from psycopg2.extensions import connection as Connection
from pymongo import MongoClient
from pymongo.errors import PyMongoError
from redis import RedisCluster
from redis.exceptions import RedisError

from benchmarks.flow.runs import PrefectApiClient, install_history
from deployments.demo import data as history
from deployments.runtime import bringup
from tests.suites.faults.rows import OUT, merge
from tests.support.interrupts import run_interruptible
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup import api as backup_kit
from tiering.embedded import Stack
from tiering.lifecycle.fsck import run_fsck
from tiering.model.backup import BackupState
from tiering.policy.parser import parse_policies
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.opening import Stores, open_stores

WRITER = "writer"
BARS_SINCE = timedelta(days=12)
"""Some bars are of days that are in the warm tier already, or go there meanwhile."""
WRITES_PER_SECOND = 20.0
ALTERED_EVERY = 180.0
SAMPLE_ALTERED_EVERY = 20.0
LOOK_EVERY = 15.0
SAMPLE = ("backup/postgresql-full", "backup/mongodb-full", "hot-to-warm/market-data", "hot-to-warm/news-data")
SAMPLE_OTHERS = 2
NOT_SAMPLED = ("dr-drill/", "region-drill/")
"""A drill needs a backup of every store."""
ENDED = ("COMPLETED", "FAILED", "CRASHED", "CANCELLED")
LOG_LATE = timedelta(minutes=10)


@dataclass
class Outcome:
    """What went on, and what was called broken.

    Attributes:
        runs: of each deployment, how many.
        writes: by kind, how many were acknowledged.
        alarms: each in words.
        lost: rows that are not as their application left them.
    """

    runs: Counter[str] = field(default_factory=Counter)
    writes: Counter[str] = field(default_factory=Counter)
    alarms: list[str] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)

    @property
    def is_clean(self) -> bool:
        return not (self.alarms or self.lost)

    def __str__(self) -> str:
        writes = ", ".join(f"{count:,} {kind}" for kind, count in self.writes.most_common())
        found = "\n  ".join([*self.alarms, *self.lost]) or "no false alarm, no row lost"
        return f"schedules: {self.runs.total()} runs of {len(self.runs)} deployments beside {writes}\n  {found}"


class Application(threading.Thread):
    """A program that writes to one store until it is told to stop, or gets an error that it does not expect."""

    def __init__(self, name: str, write: Callable[[random.Random], str], seed: int, stop: threading.Event) -> None:
        super().__init__(name=name, daemon=True)
        self.write = write
        self.dice = random.Random(f"{name} {seed}")
        self.stopping = stop
        self.writes: Counter[str] = Counter()
        self.problem = ""

    def run(self) -> None:
        while not self.stopping.wait(self.dice.expovariate(WRITES_PER_SECOND)):
            try:
                self.writes[f"{self.name} {self.write(self.dice)}"] += 1
            except (psycopg2.Error, PyMongoError, RedisError, errors.TieringError) as exc:
                self.problem = f"{self.name}: {type(exc).__name__}: {exc}"
                return


class Bars:
    """Bars in PostgreSQL; `rows` is what was acknowledged: (symbol, time) → price."""

    def __init__(self, settings: Settings, altered_every: float) -> None:
        self.url = settings.hot_pg_url.get_secret_value()
        self.altered_every = altered_every
        self.connection = self.connect()
        self.rows: dict[tuple[str, datetime], int] = {}
        self.altered_at = time.monotonic()
        self.remarks = 0
        self.old_remark = ""
        """Is dropped next: the newest stays, so that the table never looks as it did before."""

    def connect(self) -> Connection:
        connection = psycopg2.connect(self.url)
        connection.autocommit = True
        return connection

    def write(self, dice: random.Random) -> str:
        if time.monotonic() - self.altered_at > self.altered_every:
            return self.alter()
        kind = dice.choices(("inserted", "updated", "deleted"), (6, 3, 1))[0] if self.rows else "inserted"
        price = dice.randint(1, 10**6)
        if kind == "inserted":
            key = (f"W{dice.randint(0, 99)}", datetime.now(UTC) - BARS_SINCE * dice.random())
            if key in self.rows:
                return "met"
            self.execute(
                """INSERT INTO hot.market_bars (symbol, market, timeframe, ts, open, high, low, close, volume, amount,
                       source) VALUES (%s, 'US', '1m', %s, %s, %s, %s, %s, 1, NULL, %s)""",
                (*key, price, price, price, price, WRITER),
            )
            self.rows[key] = price
            return kind
        key = dice.choice(list(self.rows))
        where = (*key, WRITER)
        condition = "symbol = %s AND market = 'US' AND timeframe = '1m' AND ts = %s AND source = %s"
        if kind == "updated":
            change = "UPDATE hot.market_bars SET open = %s, high = %s, low = %s, close = %s WHERE "
            count = self.execute(change + condition, (price, price, price, price, *where))
        else:
            count = self.execute(f"DELETE FROM hot.market_bars WHERE {condition}", where)
        if count and kind == "updated":
            self.rows[key] = price
        elif count:
            del self.rows[key]
        return kind if count else "met a row that is not hot any more"

    def execute(self, statement: str, values: tuple[object, ...] = ()) -> int:
        with self.connection.cursor() as cursor:
            cursor.execute(statement, values)
            return cursor.rowcount

    def alter(self) -> str:
        """Change the table as migrations do: with a short wait for the lock, tried again later, and never back."""
        self.altered_at = time.monotonic()
        name = f"remark_{self.remarks + 1}"
        change = f"DROP COLUMN {self.old_remark} CASCADE" if self.old_remark else f"ADD COLUMN {name} text"
        try:
            self.execute("SET lock_timeout = '2s'")
            self.execute(f"ALTER TABLE hot.market_bars {change}")
        except psycopg2.errors.LockNotAvailable:
            return "not altered"
        finally:
            self.execute("SET lock_timeout = 0")
        if self.old_remark:
            self.old_remark = ""
        else:
            self.remarks += 1
            self.old_remark = f"remark_{self.remarks - 1}" if self.remarks > 1 else ""
        return "altered"


class News:
    """Articles in MongoDB; `rows` is what was acknowledged: title → score in thousandths."""

    def __init__(self, settings: Settings) -> None:
        client = MongoClient[dict[str, Any]](settings.hot_mongo_url.get_secret_value())
        self.collection = client.get_default_database()["news"]
        self.rows: dict[str, int] = {}
        self.todays: list[str] = []

    def write(self, dice: random.Random) -> str:
        kind = dice.choices(("inserted", "updated", "deleted"), (6, 3, 1))[0] if self.todays else "inserted"
        score = dice.randint(-1000, 1000)
        if kind == "inserted":
            title = f"{dice.getrandbits(64):x}"
            is_late = dice.random() < 0.3
            now = datetime.now(UTC)
            instant = now - timedelta(days=dice.randint(2, 20)) if is_late else now
            document = {"title": title, "publish_time": instant, "source": WRITER, "sentiment_score": score / 1000}
            self.collection.insert_one(document)
            self.rows[title] = score
            if not is_late:
                self.todays.append(title)
            return kind
        if kind == "updated":
            title = dice.choice(list(self.rows))
            change = {"$set": {"sentiment_score": score / 1000}}
            if not self.collection.update_one({"title": title}, change).matched_count:
                return "met a document that is not hot any more"
            self.rows[title] = score
            return kind
        # Of today: a document that is on its way to the warm tier is deleted there.
        title = self.todays.pop(dice.randrange(len(self.todays)))
        if self.collection.delete_one({"title": title}).deleted_count:
            del self.rows[title]
        return kind


class Cache:
    """Values that come, change and expire in Redis."""

    def __init__(self, settings: Settings) -> None:
        self.client = RedisCluster.from_url(settings.redis_url.get_secret_value())

    def write(self, dice: random.Random) -> str:
        key = f"{WRITER}:{dice.randint(0, 5000)}"
        with contextlib.suppress(RedisError):
            if dice.random() < 0.2:
                self.client.delete(key)
                return "deleted"
            self.client.set(key, dice.randbytes(dice.randint(1, 2000)), ex=dice.randint(1, 600))
            return "set"
        return "refused"


class Charts:
    """Files that are made, replaced and deleted."""

    def __init__(self, stores: Stores) -> None:
        self.files = stores.files

    def write(self, dice: random.Random) -> str:
        if dice.random() < 0.9:  # a tenth as often as the others
            return "idle"
        key = f"charts/{WRITER}-{dice.randint(0, 50)}.png"
        content = dice.randbytes(dice.randint(1, 50_000))
        self.files.delete([key])
        if dice.random() < 0.3:
            return "deleted"
        with contextlib.suppress(errors.AlreadyExists):
            self.files.put_new(key, BytesIO(content), len(content), sha256(content).hexdigest())
        return "stored"


class Campaign:
    """One platform in a directory of its own. Without `minutes` it runs a sample of the deployments."""

    def __init__(self, project: Path, seed: int, minutes: float | None) -> None:
        self.project = project
        self.seed = seed
        self.outcome = Outcome()
        self.stack = Stack(project / ".stack")
        self.minutes = minutes
        self.stop = threading.Event()

    def carry_out(self) -> Outcome:
        self.bring_up()
        policies = parse_policies((self.project / "deployments" / "policies.yaml").read_text(), "policies")
        settings = self.stack.settings()
        with open_stores(settings, policies) as stores:
            install_history(stores, is_small=not self.minutes)
            old_rows = count_others(stores)
            bars = Bars(settings, ALTERED_EVERY if self.minutes else SAMPLE_ALTERED_EVERY)
            news = News(settings)
            writers = {"PostgreSQL": bars, "MongoDB": news, "Redis": Cache(settings), "files": Charts(stores)}
            applications = [Application(name, one.write, self.seed, self.stop) for name, one in writers.items()]
            watch = threading.Thread(target=self.watch_alerts, daemon=True)
            for thread in (*applications, watch):
                thread.start()
            try:
                if self.minutes:
                    self.run_schedules(self.minutes)
                else:
                    self.run_sample()
            finally:
                self.stop.set()
                for thread in (*applications, watch):
                    thread.join()
            for application in applications:
                self.outcome.writes += application.writes
                self.outcome.alarms += [application.problem] if application.problem else []
            self.judge_backups(settings)
            # Until the next move or this, fsck rightly says that the warm table lacks the column that came last.
            history.install(stores, datetime.now(UTC))
            found = [
                finding for finding in run_fsck(stores, datetime.now(UTC), deep=True).findings if not finding.is_note
            ]
            self.outcome.alarms += [f"fsck: {one.code} {one.subject}: {one.text}" for one in found]
            self.judge_rows(stores, bars, news)
            if (left := count_others(stores)) != old_rows:
                self.outcome.lost.append(f"rows of others: {left}, and there were {old_rows}")
        return self.outcome

    def bring_up(self) -> None:
        (self.project / "deployments").mkdir(parents=True)
        shutil.copy(bringup.PROJECT / "prefect.yaml", self.project)
        for file in (bringup.PROJECT / "deployments").glob("*.yaml"):
            shutil.copy(file, self.project / "deployments")
        for server in (bringup.SERVER, bringup.MONITOR):  # ports of their own: the well-known ones may be taken
            self.stack.state.port(server)
        bringup.up(self.stack.directory, self.project)
        self.api = PrefectApiClient.of(self.stack)

    def list_scheduled(self) -> dict[str, Any]:
        """Fetch the deployments that have a schedule, by `flow/name`."""
        flows = {flow["id"]: flow["name"] for flow in self.api.post("/flows/filter", limit=200)}
        found = self.api.post("/deployments/filter", limit=200)
        return {f"{flows[one['flow_id']]}/{one['name']}": one for one in found if one["schedules"]}

    def run_sample(self) -> None:
        """Run the sample's deployments and a few drawn by the seed, one after the other."""
        scheduled = self.list_scheduled()
        dice = random.Random(self.seed)
        others = sorted(name for name in scheduled if name not in SAMPLE and not name.startswith(NOT_SAMPLED))
        for name in (*SAMPLE, *dice.sample(others, SAMPLE_OTHERS)):
            self.run(name, scheduled[name], dice)

    def run_schedules(self, minutes: float) -> None:
        """Run all that has a schedule, one after the other, and rest as long as each took.

        Backups come first, and that of the lake before each drill, as every hour has one: that there is none, or an old
        one, would be no false alarm.
        """
        scheduled = self.list_scheduled()
        dice = random.Random(self.seed)
        ends_at = time.monotonic() + 60 * minutes
        round_number = 0
        while time.monotonic() < ends_at:
            round_number += 1
            order = dice.sample(sorted(scheduled), len(scheduled))
            if round_number == 1:
                order.sort(key=lambda name: not name.startswith("backup/"))
            for place in reversed([at for at, name in enumerate(order) if name.startswith("dr-drill/")]):
                order.insert(place, "backup/lake-full")
            for name in order:
                if time.monotonic() > ends_at:
                    break
                began = time.monotonic()
                self.run(name, scheduled[name], dice)
                time.sleep(time.monotonic() - began)
            left = max(0.0, ends_at - time.monotonic()) / 60
            print(f"round {round_number}: {self.outcome.runs.total()} runs, {left:.0f} minutes left", flush=True)

    def run(self, name: str, deployment: Any, dice: random.Random) -> None:
        """Run a deployment to its end, with the parameters of one of its schedules."""
        path = f"/deployments/{deployment['id']}/create_flow_run"
        parameters = dice.choice(deployment["schedules"])["parameters"]
        run = self.api.post(path, state=None, parameters=parameters)["id"]
        wait_until(lambda: self.api.get(f"/flow_runs/{run}")["state"]["type"] in ENDED, name)
        state = self.api.get(f"/flow_runs/{run}")["state"]
        self.outcome.runs[name] += 1
        print(f"{name}: {state['name']}", flush=True)
        if state["type"] != "COMPLETED":
            self.alarm(f"{name} {parameters or ''}: {state['name']}: {state['message']}")

    def alarm(self, text: str) -> None:
        print(f"!! {text}", flush=True)
        self.outcome.alarms.append(text)

    def watch_alerts(self) -> None:
        """Poll the monitor for firing alerts every few seconds."""
        request = urllib.request.Request(bringup.monitor_url(self.stack.directory) + "/metrics")
        request.add_header("Authorization", f"Basic {b64encode(self.api.login.encode()).decode()}")
        wait_until(lambda: has_answer(request), "the monitor answers")
        rang: set[str] = set()
        while not self.stop.wait(LOOK_EVERY):
            with urllib.request.urlopen(request, timeout=60) as answer:
                ringing = set(re.findall(r"^tiering_alert\{(.*)\} 1", answer.read().decode(), re.MULTILINE))
            # The seeded history reaches past its retention, so its first expiry is rightly an unusual one.
            ringing = {one for one in ringing if "UnusualExpiry" not in one}
            for one in ringing - rang:
                self.alarm(f"it rings: {one}")
            rang |= ringing

    def judge_backups(self, settings: Settings) -> None:
        catalogue = backup_kit.open_catalogue(settings)
        entries = catalogue.entries(None)
        states = Counter(f"{entry.backup.store} {entry.state.value}" for entry in entries)
        print(f"backups: {dict(states)}", flush=True)
        failed = [entry for entry in entries if entry.state is BackupState.FAILED]
        self.outcome.alarms += [f"backup {one.backup.backup_id} is FAILED: {one}" for one in failed]
        gaps = backup_kit.check_archives(settings, catalogue, datetime.now(UTC), LOG_LATE)
        self.outcome.alarms += [f"log of {gap.store}/{gap.source}: {gap.text}" for gap in gaps]

    def judge_rows(self, stores: Stores, bars: Bars, news: News) -> None:
        found = query(stores, f"SELECT symbol, ts, close FROM market_bars WHERE source = '{WRITER}'").to_pylist()
        self.compare("bars", bars.rows, [((row["symbol"], row["ts"]), int(row["close"])) for row in found])
        found = query(stores, f"SELECT title, sentiment_score FROM news WHERE source = '{WRITER}'").to_pylist()
        self.compare("news", news.rows, [(row["title"], round(1000 * row["sentiment_score"])) for row in found])

    def compare(self, what: str, wanted: dict[Any, int], found: list[tuple[Any, int]]) -> None:
        there = dict(found)
        print(f"{what}: {len(wanted):,} are to be there, {len(found):,} are", flush=True)
        if len(there) != len(found):
            self.outcome.lost.append(f"{what}: {len(found) - len(there)} rows are there twice")
        for key in [key for key in {*wanted, *there} if wanted.get(key) != there.get(key)][:10]:
            self.outcome.lost.append(f"{what} {key}: {there.get(key)}, and {wanted.get(key)} was acknowledged")


def has_answer(request: urllib.request.Request) -> bool:
    with contextlib.suppress(urllib.error.URLError), urllib.request.urlopen(request, timeout=60):
        return True
    return False


def count_others(stores: Stores) -> dict[str, int]:
    """Count the rows of the history that is not old enough to expire."""
    since = f"{datetime.now(UTC) - timedelta(days=300):%Y-%m-%d}"
    ask = "SELECT count(*) AS n FROM {} WHERE {} > '{}' AND source <> '" + WRITER + "'"
    tables = {"market_bars": "ts", "news": "publish_time", "index_bars": "ts"}
    return {name: query(stores, ask.format(name, column, since)).to_pylist()[0]["n"] for name, column in tables.items()}


def main() -> int:
    """Run it; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.flows.schedules", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--sample", action="store_true", help="a few deployments once, however long that takes")
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    seed = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    print(f"schedules: seed {seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="tiering-schedules-") as directory:
        campaign = Campaign(Path(directory), seed, None if arguments.sample else arguments.minutes)
        try:
            outcome = campaign.carry_out()
        finally:
            bringup.down(campaign.stack.directory)
    row = {"name": "flow.schedules", "seed": seed, "runs": outcome.runs.total(), "writes": outcome.writes.total()}
    merge(arguments.out, [row | {"alarms": len(outcome.alarms), "lost": len(outcome.lost), "ok": outcome.is_clean}])
    print(outcome)
    return 0 if outcome.is_clean else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("schedules", main))
