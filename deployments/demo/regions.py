"""The full demo's failover: a region is killed during writes, another takes over, the first returns as a replica."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path

from deployments.demo.report import Broken
from deployments.demo.terminal import say
from tiering.embedded import Stack
from tiering.embedded.progress import WaitProgress
from tiering.embedded.regions import RegionStack
from tiering.errors import HeldError, TieringError
from tiering.model.regions import RegionPolicy, Role, Switch
from tiering.policy.parser import parse_policies
from tiering.policy.regions import parse_regions
from tiering.recovery.heartbeat import HeartbeatWriter, ledgers_of
from tiering.regions.candidate import open_candidate
from tiering.regions.embedded import require_primary, start_embedded_regions
from tiering.regions.failover import open_failover
from tiering.regions.status import collect_status
from tiering.settings import Settings, load_settings
from tiering.stores.mongo.errors import mapped
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.opening import open_stores
from tiering.stores.postgres.connection import Postgres, execute, fetch
from tiering.stores.redis.errors import connect_redis, redis_mapped

OLD, NEW = "us-east-1", "us-west-2"
POLICIES = f"market_data: 7d/2y/7d/10y\nregions: {{primary: {OLD}, backups: [{NEW}], witness: eu-west-1}}\n"
ORDERS = "trading.orders"
TAKEN_MIN = 200
"""The minimum number of orders that are written before the region is killed."""

STORES = POSTGRESQL, MONGODB, REDIS = "postgresql/main", "mongodb/main", "redis/main"


class OrderApplication:
    """An application that writes numbered orders to every store of a region."""

    def __init__(self, settings: Settings) -> None:
        assert settings.hot_mongo_url is not None
        assert settings.redis_url is not None
        self._database = Postgres(settings.hot_pg_url, POSTGRESQL)
        self._documents = MongoServer(settings.hot_mongo_url, MONGODB)
        self._cache = connect_redis(settings.redis_url)
        self.taken: dict[str, dict[int, datetime]] = {store: {} for store in STORES}
        """By store: when each order was acknowledged."""

    def close(self) -> None:
        """Close the connections."""
        for one in (self._database, self._documents, self._cache):
            one.close()

    def take(self) -> None:
        """Write one order after another to every store, until a write fails."""
        with suppress(TieringError), closing(self):
            with self._database.transaction("create", "orders") as connection:
                execute(connection, "CREATE TABLE public.orders (n int)")
            for number in range(1_000_000):
                self._write(number)

    def _write(self, number: int) -> None:
        with self._database.transaction("write", "orders") as connection:
            execute(connection, "INSERT INTO public.orders VALUES (%s)", (number,))
        self.taken[POSTGRESQL][number] = datetime.now(UTC)
        with mapped("write", "orders"):
            self._documents.collection(ORDERS).insert_one({"_id": number})
        self.taken[MONGODB][number] = datetime.now(UTC)
        with redis_mapped("write", "orders"):
            self._cache.set(f"order:{number}", number)
        self.taken[REDIS][number] = datetime.now(UTC)

    def missing_from(self, others: OrderApplication) -> dict[str, set[int]]:
        """Return, by store, the orders that another region has acknowledged and that are missing here."""
        with closing(self):
            with self._database.transaction("read", "orders", read_only=True) as connection:
                rows = {number for (number,) in fetch(connection, "SELECT n FROM public.orders")}
            with mapped("read", "orders"):
                documents = {found["_id"] for found in self._documents.collection(ORDERS).find()}
            with redis_mapped("read", "orders"):
                keys = {number for number in others.taken[REDIS] if self._cache.get(f"order:{number}")}
        there = {POSTGRESQL: rows, MONGODB: documents, REDIS: keys}
        return {store: taken.keys() - there[store] for store, taken in others.taken.items()}


def lose_region(place: Path) -> None:
    """Start two regions and a witness, kill one under writes, let the other take over, and bring the old one back."""
    place.mkdir(parents=True)
    env, file = place / ".env", place / "policies.yaml"
    file.write_text(POLICIES, encoding="utf-8")
    policy = parse_regions(POLICIES, str(file))
    assert policy is not None
    with Stack(place / "stack") as home:
        home.write_env(env, {"TIERING_REGIONS_DIR": str(place), "TIERING_POLICIES": str(file)})
        start_embedded_regions(home, policy, env)
        settings = load_settings(env)
        say(f"{OLD} is the primary, {NEW} has a replica of every store, {policy.witness} is the witness")
        orders = OrderApplication(settings)
        application = threading.Thread(target=orders.take, daemon=True)
        with (
            open_stores(settings, parse_policies(POLICIES, str(file))) as stores,
            HeartbeatWriter(ledgers_of(stores)),
        ):
            application.start()
            taken = orders.taken
            _wait(lambda: len(taken[REDIS]) > TAKEN_MIN, lambda: len(taken[POSTGRESQL]), "orders are written")
            _await_replicas(settings, policy, NEW)
            for service in ("postgres", "redis", "mongo", "s3"):
                home.kill(service)
            application.join()
        say(f"{OLD} is killed, every server at once, while an application writes")
        switch = _fail_over(settings, policy)
        seconds = sum(taken for _, taken in switch.seconds)
        survivor = OrderApplication(RegionStack(home, NEW).settings())
        say(f"{NEW} takes writes after {seconds:.1f} s")
        say(f"orders that survived: {_count(orders, survivor, switch)}")
        try:
            require_primary(home, env)
        except HeldError as refused:
            say(f"{OLD} comes back, and is refused: {refused.cause}")
        else:
            raise Broken(f"{OLD} came back as a second primary")
        start_embedded_regions(home, policy, env)
        _await_replicas(load_settings(env), policy, OLD)
        say(f"restarted as a replica, {OLD} has everything that {NEW} has, and could take over again")


def _fail_over(settings: Settings, policy: RegionPolicy) -> Switch:
    one = open_failover(settings, policy, NEW, lambda _: None)
    plan = one.plan()
    if plan.refusals:
        raise Broken(f"{NEW} cannot take over: {'; '.join(plan.refusals)}")
    with open_candidate(settings, policy, NEW) as candidate:
        return one.run(plan, candidate, "the demo", datetime.now(UTC))


def _count(orders: OrderApplication, survivor: OrderApplication, switch: Switch) -> str:
    """Count the surviving orders, and check that none is missing from before the point that the failover reported."""
    counts = []
    reached = dict(switch.reached)
    for store, lost in survivor.missing_from(orders).items():
        taken, until = orders.taken[store], reached[store]
        if until is None or any(taken[number] <= until for number in lost):
            raise Broken(f"{store} lacks orders from before {until}, the point that the failover reported")
        counts.append(f"{store} {len(taken) - len(lost)} of {len(taken)}")
    return ", ".join(counts)


def _await_replicas(settings: Settings, policy: RegionPolicy, region: str) -> None:
    """Wait until a region has a replica of every store that could take over."""

    def waits() -> list[tuple[str, str]]:
        copies = [copy for copy in collect_status(settings, policy).of(region).copies if copy.store in STORES]
        return [
            (copy.store, copy.why_not or copy.role) for copy in copies if copy.why_not or copy.role is not Role.COPY
        ]

    _wait(lambda: not waits(), waits, f"{region} can take over")


def _wait(is_done: Callable[[], bool], markers: Callable[[], object], what: str) -> None:
    if cause := WaitProgress(list, lambda: [markers()]).wait(is_done):
        raise Broken(f"gave up waiting until {what}: {cause}")
