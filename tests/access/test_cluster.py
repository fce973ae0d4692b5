"""The client on a Redis Cluster during slot migrations, rebalancing, a failover and a node replacement.

This file has its own cluster, because the tests do not restore it.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from math import inf
from pathlib import Path

import pytest
from pydantic import SecretStr
from redis import Redis
from redis.exceptions import RedisError

from tests.access.registers import Operation, explain
from tests.support.servers.redis_nodes import node, password_in
from tests.support.setups.access_client import client, configuration, installed, run, until_values_are_taken
from tests.support.wait import wait_until
from tiering import errors
from tiering.access import PREFS, SESSION, Access
from tiering.access import rebalance as sessions
from tiering.access.plan.sessions import hash_tags, range_of
from tiering.access.stores.cache.entries import FENCE_SECONDS
from tiering.embedded import Stack
from tiering.embedded.binaries import find_redis_server
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process
from tiering.embedded.redis_cluster import CONFIGURATION, NODES
from tiering.embedded.state import write_private
from tiering.model.hash_slots import slot_of
from tiering.settings import ServerSettings, Settings
from tiering.stores.redis.heat import HeatCounters
from tiering.stores.redis.sessions import put_command, remove_expired
from tiering.stores.redis.slots import read_topology, slot_owners, unfinished_migrations
from tiering.stores.redis.topology import ClusterMaster

SEED = 20261217
TIMEOUT_MS = 500
"""The `cluster-node-timeout` during failover tests."""


@pytest.fixture(scope="module")
def cluster(stack_directory: Path) -> Iterator[Stack]:
    """Three masters with a replica each."""
    with Stack(stack_directory / "access-cluster", services={"redis"}) as running:
        yield running
        running.kill("redis")  # on a clean shutdown, a master would wait for the replicas that these tests killed


@pytest.fixture
def url(cluster: Stack) -> SecretStr:
    return living(cluster)


def living(cluster: Stack) -> SecretStr:
    """Return the URL of the first running node."""
    for number in range(1, NODES + 1):
        with cluster.redis.connect(f"redis-{number}") as found, contextlib.suppress(RedisError):
            found.ping()
            port = found.connection_pool.connection_kwargs["port"]
            return SecretStr(f"redis://:{password_in(SecretStr(cluster.redis.url))}@127.0.0.1:{port}/0")
    raise AssertionError("no node lives")


@pytest.fixture
def settings(fresh_settings: Settings, url: SecretStr, tmp_path: Path) -> Iterator[Settings]:
    with installed(fresh_settings, tmp_path / "journal", url) as (_, found):
        yield found


@contextlib.contextmanager
def short_node_timeout(cluster: Stack) -> Iterator[None]:
    """Shorten the node timeout. Only temporarily, because on a busy machine healthy nodes are slow too."""

    def wait_for(milliseconds: int) -> None:
        for number in range(1, NODES + 1):
            with cluster.redis.connect(f"redis-{number}") as found, contextlib.suppress(RedisError):
                found.config_set("cluster-node-timeout", milliseconds)

    wait_for(TIMEOUT_MS)
    try:
        yield
    finally:
        wait_for(3000)


def master_of(url: SecretStr, user: str) -> ClusterMaster:
    found = slot_owners(read_topology(url))[slot_of(hash_tags()[range_of(user)])]
    assert found is not None
    return found


def users_of(url: SecretStr, master: ClusterMaster, count: int) -> list[str]:
    """Return users whose range belongs to a master."""
    where = slot_owners(read_topology(url))
    names = (f"u-{number}" for number in itertools.count())
    mine = (name for name in names if where[slot_of(hash_tags()[range_of(name)])] == master)
    return list(itertools.islice(mine, count))


@pytest.mark.slow
def test_expired_sessions_are_removed_from_every_master(url):
    with contextlib.closing(HeatCounters(url, timeout_seconds=60)) as redis, redis.client("put", "sessions") as raw:
        for number in range(60):
            raw.eval(*put_command(SESSION.key(f"ends-{number}").text, b"x", 1000 * (1 + number % 2))[1:])
        now = time.time()
        assert [remove_expired(redis, now + seconds) for seconds in (0, 1500, 1500, 2500)] == [0, 30, 0, 30]


@pytest.mark.slow
def test_keys_of_a_migrating_slot_stay_usable(settings: Settings, url: SecretStr) -> None:
    """With half of the keys migrated, each is read, written and deleted on its master (ASK). Then all are MOVED."""
    user = "u-4711"
    slot = slot_of(hash_tags()[range_of(user)])
    source = master_of(url, user)
    target = next(master for master in read_topology(url).masters if master != source)
    users = [name for name in (f"u-{n}" for n in range(20_000)) if range_of(name) == range_of(user)][:20]

    tokens = [SESSION.key(name) for name in users]
    prefs = [PREFS.key(name) for name in users]

    async def work() -> None:
        async with client(settings) as access:
            await until_values_are_taken(access)
            for number, token in enumerate(tokens):
                await access.put(token, number)
            await access.write("user_configurations", [configuration(name, v=1) for name in users])
            assert await access.get_many(prefs) == [{"v": 1}] * 20
            with node(url, source.port) as giver, node(url, target.port) as taker:
                taker.execute_command("CLUSTER SETSLOT", slot, "IMPORTING", source.node_id)
                giver.execute_command("CLUSTER SETSLOT", slot, "MIGRATING", target.node_id)
                half = [key.text for key in (*tokens[:10], *prefs[:10])]
                giver.execute_command(
                    "MIGRATE", target.host, target.port, "", 0, 5000, "AUTH", password_in(url), "KEYS", *half
                )
                assert taker.execute_command("CLUSTER COUNTKEYSINSLOT", slot) == 20
            async with client(settings) as other:  # a client that first sees the cluster during the migration
                for reader in (access, other):
                    assert await reader.get_many([*tokens, *prefs]) == [*range(20), *([{"v": 1}] * 20)]
                written = await other.write("user_configurations", [configuration(name, v=2) for name in users])
                assert written.is_cached
                assert await access.get_many(prefs) == [{"v": 2}] * 20
                await other.put(tokens[0], 100)
                await other.put(tokens[19], 119)
                await access.forget(tokens[1])
            expected = [100, None, *range(2, 19), 119, *([{"v": 2}] * 20)]
            assert await access.get_many([*tokens, *prefs]) == expected
            # The next rebalance finishes the interrupted migration.
            assert [found[0] for found in unfinished_migrations(url, read_topology(url))] == [slot]
            done = await asyncio.to_thread(sessions.rebalance_cache, url, lambda: None, tolerance=100.0)
            assert (done.finished, done.shifts) == ((slot,), ())
            assert master_of(url, user).port == target.port
            assert await access.get_many([*tokens, *prefs]) == expected

    run(work())


async def _play(access: Access, users: list[str], dice: random.Random, numbers: Iterator[int], until: asyncio.Event,
                noted: list[tuple[str, Operation]]) -> None:  # fmt: skip
    """Read, write and delete sessions at random, and record the history."""
    while not until.is_set():
        key = SESSION.key(dice.choice(users))
        began = time.monotonic()
        ended = inf
        what = dice.random()
        value = None
        try:
            if what < 0.6:
                value = await access.get(key, budget=5)
            elif what < 0.9:
                value = next(numbers)
                await access.put(key, value)
            else:
                await access.forget(key)
            ended = time.monotonic()
        except errors.TransientError:
            if what < 0.6:
                continue
        noted.append((key.part("user_id"), Operation(began, ended, what >= 0.6, value)))
        await asyncio.sleep(0.002)


@pytest.mark.slow
def test_ranges_are_rebalanced_while_sessions_are_used(settings: Settings, url: SecretStr) -> None:
    print(f"seed {SEED}")
    dice = random.Random(SEED)
    busy = read_topology(url).masters[0]
    users = users_of(url, busy, 12)
    sleepers = users_of(url, busy, 300)[12:]

    async def work() -> list[tuple[str, Operation]]:
        async with client(settings) as one, client(settings) as two:
            await asyncio.gather(*(one.put(SESSION.key(name), 7) for name in sleepers))
            noted: list[tuple[str, Operation]] = []
            until = asyncio.Event()
            numbers = itertools.count(1)
            players = [
                asyncio.create_task(_play(access, users, random.Random(dice.random()), numbers, until, noted))
                for access in (one, two) for _ in range(2)
            ]  # fmt: skip
            wanted = len(noted) + 300
            planned = await asyncio.to_thread(
                sessions.rebalance_cache, url, lambda: wait_until(lambda: len(noted) > wanted), dry_run=True
            )
            assert planned.shifts
            assert planned.keys == 0
            assert users_of(url, busy, 12) == users
            done = await asyncio.to_thread(
                sessions.rebalance_cache, url, lambda: wait_until(lambda: len(noted) > wanted + 300)
            )
            assert done.measure == "microseconds"
            assert done.keys > 0
            assert {shift.source for shift in done.shifts} == {f"{busy.host}:{busy.port}"}
            wanted = len(noted) + 100
            while len(noted) < wanted:
                await asyncio.sleep(0.01)
            until.set()
            await asyncio.gather(*players)
            assert await two.get_many([SESSION.key(name) for name in sleepers]) == [7] * len(sleepers)
            return noted

    history = run(work())
    for user in users:
        problem = explain([operation for who, operation in history if who == user])
        assert not problem, f"{user}: {problem}"
    shown = sessions.list_range_groups(url)
    assert shown[0].first == 0
    assert shown[-1].last == 255
    assert sum(stretch.keys for stretch in shown) >= len(sleepers)


@dataclass
class Counted:
    """A user's counters: the acknowledged values, and the session value that a replica has confirmed."""

    settings: int = 0
    session: int = 0
    safe: int = 0


async def _count(access: Access, user: str, acknowledged: Counted, until: asyncio.Event) -> None:
    """Increment a counter in a user's settings and session."""
    for number in itertools.count(1):
        if until.is_set():
            return
        with contextlib.suppress(errors.TransientError):
            await access.write("user_configurations", [configuration(user, v=number)])
            acknowledged.settings = number
            if await access.put(SESSION.key(user), number):
                acknowledged.safe = number
            acknowledged.session = number
        await asyncio.sleep(0.005)


async def _watch(access: Access, user: str, acknowledged: Counted, until: asyncio.Event) -> None:
    """Assert that no read is older than what was acknowledged before it, and that settings are always available."""
    while not until.is_set():
        least = acknowledged.settings
        assert (await access.get(PREFS.key(user)) or {"v": 0})["v"] >= least
        least = acknowledged.safe
        with contextlib.suppress(errors.StoreUnavailable):
            assert (await access.get(SESSION.key(user), budget=2) or 0) >= least
        await asyncio.sleep(0.005)


@contextlib.asynccontextmanager
async def counting(settings: Settings, users: list[str]) -> AsyncIterator[tuple[Access, Callable[[], Awaitable[None]]]]:
    """Run users on two clients. `progress()` returns once every user has advanced."""
    acknowledged = [Counted() for _ in users]
    until = asyncio.Event()

    async def progress() -> None:
        before = [one.session for one in acknowledged]
        while not all(one.session > was + 3 for one, was in zip(acknowledged, before, strict=True)):
            assert not any(task.done() for task in tasks), [task for task in tasks if task.done()]
            await asyncio.sleep(0.01)

    async with client(settings) as one, client(settings) as two:
        tasks = [asyncio.create_task(_count(one, *both, until)) for both in zip(users, acknowledged, strict=True)]
        tasks += [asyncio.create_task(_watch(two, *both, until)) for both in zip(users, acknowledged, strict=True)]
        await progress()
        assert all(one.safe for one in acknowledged)
        yield two, progress
        until.set()
        await asyncio.gather(*tasks)


def test_master_failover_loses_nothing(settings: Settings, url: SecretStr, cluster: Stack) -> None:
    """Until the replica takes over, the master's sessions are unavailable and all other reads succeed."""
    dead, other = read_topology(url).masters[:2]
    assert url.get_secret_value().endswith(f":{dead.port}/0"), "the node in the client's URL"
    mine = users_of(url, dead, 4)
    theirs = users_of(url, other, 1)[0]
    with node(url, dead.port) as victim:
        pid = int(victim.info("server")["process_id"])

    async def work() -> None:
        async with counting(settings, mine) as (access, progress):
            await access.put(SESSION.key(theirs), 7)
            os.kill(pid, signal.SIGKILL)
            began = time.monotonic()
            with pytest.raises(errors.StoreUnavailable):
                await access.get(SESSION.key(mine[0]), budget=2)
            assert await access.get(SESSION.key(theirs), budget=5) == 7
            assert (await access.look(PREFS.key(mine[0]))).source == "database"
            await progress()
            print(f"a third of the sessions was away for {time.monotonic() - began:.1f} s")
            # The replica may lack the last fence, so it accepts no values until that write must have ended.
            while (heir := await access.cache.master_of(PREFS.key(mine[0]).text)).address.port == dead.port:
                await progress()  # the other client's: each client discovers the new master separately
            await access.get(PREFS.key(mine[0]), budget=5)
            assert not heir.storing_stamp or time.monotonic() - began > FENCE_SECONDS

    with short_node_timeout(cluster):
        run(work())


@pytest.mark.slow
def test_master_is_replaced_by_a_node_on_another_port(settings: Settings, url: SecretStr, tmp_path: Path) -> None:
    others = [
        master for master in read_topology(url).masters if not url.get_secret_value().endswith(f":{master.port}/0")
    ]
    old = next(master for master in others if has_replica(url, master))
    mine = users_of(url, old, 4)

    async def work() -> None:
        async with counting(settings, mine) as (access, progress):
            with new_node(tmp_path, url) as port:
                await asyncio.to_thread(replace, url, old, port)
                await progress()
                assert master_of(url, mine[0]).port == port
                assert await access.get(SESSION.key(mine[0]), budget=5) is not None

    run(work())


@contextlib.contextmanager
def new_node(directory: Path, url: SecretStr) -> Iterator[int]:
    """Start a server that is not in a cluster yet."""
    port = choose_port(set())
    text = CONFIGURATION.format(
        port=port, bus=choose_port({port}), directory=directory, password=password_in(url), settings=ServerSettings()
    )
    write_private(directory / "redis.conf", text)
    command = [find_redis_server(), directory / "redis.conf"]
    process = spawn(ServerCommand("new", command, directory / "log", bare_environment(directory)))
    try:
        with node(url, port) as found:
            wait_until(lambda: answers(found), "the new node")
        yield port
    finally:
        stop_process(process, signal.SIGKILL, 10)


def has_replica(url: SecretStr, master: ClusterMaster) -> bool:
    with node(url, master.port) as found:
        return int(found.info("replication")["connected_slaves"]) > 0


def answers(connection: Redis) -> bool:
    with contextlib.suppress(RedisError):
        return bool(connection.ping())
    return False


def knows(voter: Redis, replica: str, master: str) -> bool:
    return any(line.startswith(replica) and f"slave {master}" in line for line in node_lines(voter))


def node_lines(connection: Redis) -> list[str]:
    return str(connection.execute_command("CLUSTER NODES")).splitlines()


def replace(url: SecretStr, old: ClusterMaster, port: int) -> None:
    """Make a new node replicate a master and take over from it, then remove the old one."""
    with node(url, port) as new, node(url, old.port) as leaving:
        bus = leaving.config_get("cluster-port")["cluster-port"]
        new.execute_command("CLUSTER MEET", old.host, old.port, bus)
        wait_until(lambda: old.node_id in " ".join(node_lines(new)), "they know each other")
        wait_until(
            lambda: port in [one.port for one in read_topology(url, with_empty=True).masters], "it is in the topology"
        )
        key = SESSION.key(users_of(url, old, 1)[0]).text
        planned = sessions.rebalance_cache(url, lambda: [leaving.get(key) for _ in range(500)], dry_run=True)
        assert f"127.0.0.1:{port}" in {shift.target for shift in planned.shifts}, "a master without slots gets some"
        new.execute_command("CLUSTER REPLICATE", old.node_id)
        wait_until(lambda: new.info("replication").get("master_link_status") == "up", "it replicates")
        me = str(new.execute_command("CLUSTER MYID"))
        for master in read_topology(url).masters:  # a master that does not know the new node cannot vote for it
            with node(url, master.port) as voter:
                wait_until(partial(knows, voter, me, old.node_id), "all masters know it")
        new.execute_command("CLUSTER FAILOVER")
        wait_until(lambda: new.info("replication")["role"] == "master", "it took over")
        os.kill(int(leaving.info("server")["process_id"]), signal.SIGKILL)
