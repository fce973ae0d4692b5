"""The cache on a standalone Redis: a failover by DNS, and full memory."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import SecretStr
from redis import Redis

from tests.support.servers.faulty_proxy import FaultyProxy
from tests.support.setups.access_client import one_redis, run
from tests.support.setups.table_dataset import open_world
from tests.support.wait import wait_until
from tiering.access import SESSION
from tiering.access.metrics import ClientMetrics
from tiering.access.read.sessions import SessionStore
from tiering.access.stores.cache.client import CacheClient
from tiering.lifecycle.sweep import run_sweep
from tiering.settings import ServerSettings

PATIENT = 30.0


def test_client_follows_a_dns_failover() -> None:
    """As in ElastiCache, the hostname points to the new primary while open connections stay on the old one."""
    with one_redis() as old, one_redis() as new:
        proxy = FaultyProxy(old.url.get_secret_value())
        url = SecretStr(proxy.url.replace("http", "redis"))

        async def work() -> None:
            cache = CacheClient(url)
            sessions = SessionStore(cache, url, ClientMetrics())
            await sessions.put(SESSION.key("u-1"), 1, PATIENT)
            with Redis(port=new.port) as primary, Redis(port=old.port) as replica:
                primary.replicaof("127.0.0.1", old.port)
                wait_until(lambda: primary.dbsize() == 1, "the session is replicated")
                primary.replicaof("NO", "ONE")
                replica.replicaof("127.0.0.1", new.port)
            proxy.lead_to(new.url.get_secret_value())
            await sessions.put(SESSION.key("u-2"), 2, PATIENT)
            await cache.execute("price:S1", "SET", "price:S1", "10.5", seconds=PATIENT)
            assert [await sessions.get(SESSION.key(user), PATIENT) for user in ("u-1", "u-2")] == [1, 2]
            with Redis(port=new.port) as primary:
                assert primary.dbsize() == 3
            await sessions.close()
            await cache.close()

        try:
            run(work())
        finally:
            proxy.close()


SHIPPED_POLICY = ServerSettings().redis_maxmemory_policy


def test_sessions_survive_a_full_cache() -> None:
    """Uses the shipped eviction policy, with cached values that are newer and have longer TTLs."""
    with one_redis() as redis, Redis(port=redis.port) as server:
        server.config_set("maxmemory-policy", SHIPPED_POLICY)
        server.config_set("maxmemory", server.info("memory")["used_memory"] + (16 << 20))

        async def work() -> None:
            cache = CacheClient(redis.url)
            sessions = SessionStore(cache, redis.url, ClientMetrics())
            users = [SESSION.key(f"u-{number}") for number in range(40)]
            for user in users:
                await sessions.put(user, {"of": user.text}, PATIENT)
            for first in range(0, 8000, 200):
                names = [f"ohlcv:{number}" for number in range(first, first + 200)]
                puts = (cache.execute(name, "SET", name, bytes(10_000), "EX", 10**6, seconds=PATIENT) for name in names)
                await asyncio.gather(*puts)
            assert server.info("stats")["evicted_keys"] > 5000
            assert [await sessions.get(user, PATIENT) for user in users] == [{"of": user.text} for user in users]
            await sessions.close()
            await cache.close()

        run(work())


@pytest.mark.slow
@pytest.mark.parametrize("policy", [SHIPPED_POLICY, "allkeys-lru", "noeviction"])
def test_session_expires_and_is_removed_under_every_policy(fresh_settings, policy):
    with one_redis() as redis, Redis(port=redis.port) as server:
        server.config_set("maxmemory-policy", policy)
        brief = replace(SESSION, seconds=1).key("u-1")
        lasting = SESSION.key("u-2")
        others = {"session:text": b"E, of another program", "session:short": b"E1"}
        server.mset(others)
        server.hset("session:hash", "of", "another program")

        async def work() -> None:
            cache = CacheClient(redis.url)
            sessions = SessionStore(cache, redis.url, ClientMetrics())
            for key in (brief, lasting):
                await sessions.put(key, key.text, PATIENT)
            while await sessions.get(brief, PATIENT) is not None:
                await asyncio.sleep(0.05)
            assert await sessions.get(lasting, PATIENT) == lasting.text
            await sessions.close()
            await cache.close()

        run(work())
        is_dated = policy == SHIPPED_POLICY
        assert (server.ttl(lasting.text) == -1) is is_dated
        with open_world(fresh_settings.model_copy(update={"redis_url": redis.url})) as world:
            in_a_year = datetime.now(UTC) + timedelta(days=365)  # a future `now` expires no session early
            for dry_run in (True, False):
                swept = [
                    one.location
                    for one in run_sweep(world.stores, in_a_year, "test", dry_run=dry_run)
                    if one.store == "redis"
                ]
                assert swept == ["session:* (1)"] * is_dated
        assert {key.decode() for key in server.keys("session:*")} == {lasting.text, "session:hash", *others}
