"""Two regions that take turns as the primary, 80 ms apart, and applications that note what was acknowledged."""

from __future__ import annotations

import itertools
import shutil
import tempfile
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psycopg2
from pymongo import MongoClient
from pymongo.errors import PyMongoError
from redis import RedisCluster
from redis.exceptions import RedisClusterException, RedisError

from tests.support.setups.two_regions import EAST, POLICY, RULES, STORES, WEST
from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.regions.link import RegionLink
from tiering.embedded.stack import REGIONS, SERVICES
from tiering.model.regions import Role
from tiering.policy.parser import parse_policies
from tiering.recovery.heartbeat import HeartbeatWriter, open_beat_ledgers
from tiering.regions.embedded import start_embedded_regions
from tiering.regions.status import collect_status
from tiering.settings import load_settings
from tiering.stores.opening import open_stores

DELAY_MS = 40
_numbers = itertools.count(1000)


class AlternatingRegions:
    """`leader` takes writes, and `follower` has copies; both are names of `stacks`."""

    def __init__(self, directory: Path, east: Stack, services: Collection[str]) -> None:
        self.env = directory / ".env"
        file = directory / "policies.yaml"
        file.write_text(f"{RULES}\nregions: {{primary: {EAST}, backups: [{WEST}], witness: {POLICY.witness}}}\n")
        east.write_env(self.env, {"TIERING_REGIONS_DIR": str(directory), "TIERING_POLICIES": str(file)})
        execute(east, "CREATE TABLE public.orders (n int PRIMARY KEY)")
        with (
            open_stores(east.settings(), parse_policies(RULES, "")) as stores,
            HeartbeatWriter(open_beat_ledgers(stores)),
        ):
            start_embedded_regions(east, POLICY, self.env)
        self.stacks = {EAST: east, WEST: Stack(east.directory / REGIONS / WEST, services)}
        self.leader = EAST
        self.follower = WEST
        self._await_copies()

    def turn(self) -> None:
        """After a failover: bring the replaced region back as a copy."""
        self.leader, self.follower = self.follower, self.leader
        self.start()

    def start(self) -> None:
        """Start what does not run, as `tiering stack up --regions 2` does."""
        start_embedded_regions(self.stacks[EAST], POLICY, self.env)
        self._await_copies()

    def forget_the_replaced(self) -> None:
        for kept in self.stacks[self.follower].directory.glob("*.before-epoch-*"):
            shutil.rmtree(kept)

    def _await_copies(self) -> None:
        self.settings = load_settings(self.env)
        self.line = RegionLink(self.stacks[self.follower].state, {})
        self.line.change(delay_ms=DELAY_MS, is_cut=False)

        def can_take_over() -> bool:
            copies = collect_status(self.settings, POLICY).of(self.follower).copies
            return all(one.role is Role.COPY and one.can_take_over for one in copies if one.store in STORES)

        wait_until(can_take_over, f"{self.follower} could take over")


@contextmanager
def open_pair(services: Collection[str] = SERVICES) -> Iterator[AlternatingRegions]:
    with tempfile.TemporaryDirectory(prefix="tiering-pair-") as place, Stack(Path(place, "stack"), services) as east:
        yield AlternatingRegions(Path(place), east, services)


def execute(stack: Stack, *statements: str) -> None:
    with stack.postgres.connect("trading") as connection, connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)


class Rows:
    """Orders in one region's PostgreSQL."""

    def __init__(self, stack: Stack) -> None:
        self.url = stack.postgres.url("trading")
        self.connection = None
        self.unanswered = set[int]()
        """Sent, and neither acknowledged nor refused: they may have been committed."""

    def write(self, number: int) -> None:
        cursor = self._cursor()
        try:
            cursor.execute("INSERT INTO public.orders VALUES (%s)", (number,))
        except psycopg2.Error:
            if self.connection.closed:
                self.unanswered.add(number)
            raise

    def read(self, since: int = 0) -> set[int]:
        def ask():
            with suppress(psycopg2.OperationalError):  # a fence ends readers, too
                cursor = self._cursor()
                cursor.execute("SELECT n FROM public.orders WHERE n >= %s", (since,))
                return cursor
            return None

        return {number for (number,) in ask() or wait_until(ask, "orders are read")}

    def close(self) -> None:
        if self.connection:
            self.connection.close()

    def _cursor(self):
        if not self.connection or self.connection.closed:
            self.connection = psycopg2.connect(self.url)
            self.connection.autocommit = True
        return self.connection.cursor()


class Documents:
    """Orders in MongoDB, by the address that an application has known from the beginning."""

    def __init__(self, stack: Stack) -> None:
        client = MongoClient(stack.mongo.url("admin"), serverSelectionTimeoutMS=2000)
        self.orders = client["trading"]["orders"]
        self.close = client.close

    def write(self, number: int) -> None:
        self.orders.insert_one({"_id": number})

    def read(self, since: int = 0) -> set[int]:
        return {order["_id"] for order in self.orders.find({"_id": {"$gte": since}})}


class Keys:
    """Orders in the Redis Cluster, whichever region has its masters."""

    def __init__(self, stack: Stack) -> None:
        self.client = RedisCluster.from_url(stack.redis.url)
        self.close = self.client.close

    def write(self, number: int) -> None:
        self.client.set(f"order:{number}", number)

    def read(self) -> set[int]:
        return {int(key.partition(b":")[2]) for key in self.client.scan_iter("order:*", count=1000)}


class Writer(threading.Thread):
    """An application that writes one number after the other, from now on.

    Attributes:
        journal: of each number that was acknowledged, when it was sent.
    """

    def __init__(self, store: Rows | Documents | Keys, pause_seconds: float = 0.01) -> None:
        super().__init__(daemon=True)
        self.store = store
        self.journal = dict[int, float]()
        self.stopping = threading.Event()
        self.pause_seconds = pause_seconds
        self.start()

    def run(self) -> None:
        with closing(self.store):
            while not self.stopping.wait(self.pause_seconds):
                number = next(_numbers)
                sent_at = time.monotonic()
                with suppress(psycopg2.Error, PyMongoError, RedisError, RedisClusterException):
                    self.store.write(number)
                    self.journal[number] = sent_at

    def await_writes(self, count: int) -> None:
        wanted = len(self.journal) + count
        wait_until(lambda: len(self.journal) >= wanted, f"{type(self.store).__name__} are written")

    def end(self) -> None:
        self.stopping.set()
        self.join()

    def lost_in(self, stack: Stack) -> set[int]:
        """End, and name what was acknowledged and is not in a region."""
        self.end()
        with closing(type(self.store)(stack)) as there:
            return self.journal.keys() - there.read()
