"""The full demo's step that shows a failover between two regions.

The primary region is killed while it is being written to. The second region takes over, and the first region then
returns as a replica.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path

from deployments.demo.report import DemoFailed
from deployments.demo.terminal import say
from tiering.embedded import RegionStack, Stack, WaitProgress
from tiering.errors import HeldError, TieringError
from tiering.model.regions import RegionPolicy, Role, Switch
from tiering.policy.parser import parse_policies
from tiering.policy.regions import parse_regions
from tiering.recovery import HeartbeatWriter, open_beat_ledgers
from tiering.regions import collect_status, open_candidate, open_failover, require_primary, start_embedded_regions
from tiering.settings import Settings, load_settings
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.opening import open_stores
from tiering.stores.postgres.connection import Postgres, execute, fetch
from tiering.stores.redis.errors import connect_redis, map_redis_errors

OLD = "us-east-1"
NEW = "us-west-2"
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
        for client in (self._database, self._documents, self._cache):
            client.close()

    def write_orders(self) -> None:
        """Write numbered orders to every database and bucket of the region, until a write fails."""
        with suppress(TieringError), closing(self):
            with self._database.transaction("create", "orders") as connection:
                execute(connection, "CREATE TABLE public.orders (n int)")
            for number in range(1_000_000):
                self._write(number)

    def _write(self, number: int) -> None:
        with self._database.transaction("write", "orders") as connection:
            execute(connection, "INSERT INTO public.orders VALUES (%s)", (number,))
        self.taken[POSTGRESQL][number] = datetime.now(UTC)
        with map_errors("write", "orders"):
            self._documents.collection(ORDERS).insert_one({"_id": number})
        self.taken[MONGODB][number] = datetime.now(UTC)
        with map_redis_errors("write", "orders"):
            self._cache.set(f"order:{number}", number)
        self.taken[REDIS][number] = datetime.now(UTC)

    def missing_from(self, source: OrderApplication) -> dict[str, set[int]]:
        """Return, for each database and bucket, the orders that the other region had confirmed but that are missing
        here.
        """
        with closing(self):
            with self._database.transaction("read", "orders", read_only=True) as connection:
                rows = {number for (number,) in fetch(connection, "SELECT n FROM public.orders")}
            with map_errors("read", "orders"):
                documents = {document["_id"] for document in self._documents.collection(ORDERS).find()}
            with map_redis_errors("read", "orders"):
                keys = {number for number in source.taken[REDIS] if self._cache.get(f"order:{number}")}
        stored_ids = {POSTGRESQL: rows, MONGODB: documents, REDIS: keys}
        return {store: acked.keys() - stored_ids[store] for store, acked in source.taken.items()}


def lose_region(directory: Path) -> None:
    """Demonstrate a failover: kill the primary region during writes, and let the second region take over.

    The function starts both regions and a witness, which records the primary. At the end, the old primary is brought
    back.
    """
    directory.mkdir(parents=True)
    env = directory / ".env"
    file = directory / "policies.yaml"
    file.write_text(POLICIES, encoding="utf-8")
    policy = parse_regions(POLICIES, str(file))
    assert policy is not None
    with Stack(directory / "stack") as stack:
        stack.write_env(env, {"TIERING_REGIONS_DIR": str(directory), "TIERING_POLICIES": str(file)})
        start_embedded_regions(stack, policy, env)
        settings = load_settings(env)
        say(f"{OLD} is the primary, {NEW} has a replica of every store, {policy.witness} is the witness")
        orders = OrderApplication(settings)
        application = threading.Thread(target=orders.write_orders, daemon=True)
        with (
            open_stores(settings, parse_policies(POLICIES, str(file))) as stores,
            HeartbeatWriter(open_beat_ledgers(stores)),
        ):
            application.start()
            acked = orders.taken
            _wait_until(lambda: len(acked[REDIS]) > TAKEN_MIN, lambda: len(acked[POSTGRESQL]), "orders are written")
            _await_replicas(settings, policy, NEW)
            for service in ("postgres", "redis", "mongo", "s3"):
                stack.kill(service)
            application.join()
        say(f"{OLD} is killed, every server at once, while an application writes")
        switch = _fail_over(settings, policy)
        seconds = sum(duration for _, duration in switch.seconds)
        survivor = OrderApplication(RegionStack(stack, NEW).settings())
        say(f"{NEW} takes writes after {seconds:.1f} s")
        say(f"orders that survived: {_count_surviving_orders(orders, survivor, switch)}")
        try:
            require_primary(stack, env)
        except HeldError as refusal:
            say(f"{OLD} comes back, and is refused: {refusal.cause}")
        else:
            raise DemoFailed(f"{OLD} came back as a second primary")
        start_embedded_regions(stack, policy, env)
        _await_replicas(load_settings(env), policy, OLD)
        say(f"restarted as a replica, {OLD} has everything that {NEW} has, and could take over again")


def _fail_over(settings: Settings, policy: RegionPolicy) -> Switch:
    failover = open_failover(settings, policy, NEW, lambda _: None)
    plan = failover.plan()
    if plan.refusals:
        raise DemoFailed(f"{NEW} cannot take over: {'; '.join(plan.refusals)}")
    with open_candidate(settings, policy, NEW) as candidate:
        return failover.run(plan, candidate, "the demo", datetime.now(UTC))


def _count_surviving_orders(orders: OrderApplication, survivor: OrderApplication, switch: Switch) -> str:
    """Count the surviving orders, and check that none is missing from before the point that the failover reported."""
    counts = []
    reached = dict(switch.reached)
    for store, lost_ids in survivor.missing_from(orders).items():
        acked = orders.taken[store]
        until = reached[store]
        if until is None or any(acked[number] <= until for number in lost_ids):
            raise DemoFailed(f"{store} lacks orders from before {until}, the point that the failover reported")
        counts.append(f"{store} {len(acked) - len(lost_ids)} of {len(acked)}")
    return ", ".join(counts)


def _await_replicas(settings: Settings, policy: RegionPolicy, region: str) -> None:
    """Wait until a region has a replica of every database and bucket, and could take over."""

    def blockers() -> list[tuple[str, str]]:
        copies = [copy for copy in collect_status(settings, policy).of(region).copies if copy.store in STORES]
        return [
            (copy.store, copy.why_not or copy.role) for copy in copies if copy.why_not or copy.role is not Role.COPY
        ]

    _wait_until(lambda: not blockers(), blockers, f"{region} can take over")


def _wait_until(is_done: Callable[[], bool], markers: Callable[[], object], goal: str) -> None:
    if cause := WaitProgress(list, lambda: [markers()]).wait(is_done):
        raise DemoFailed(f"gave up waiting until {goal}: {cause}")
