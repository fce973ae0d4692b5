"""Adding and removing a Redis master under a running client causes no errors and loses nothing.

This file has its own cluster, because the last test permanently drains a master.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.support.servers.redis_nodes import node
from tests.support.setups.access_client import client, installed, one_redis, run, until_values_are_taken
from tests.support.wait import wait_until
from tiering import errors
from tiering.access import SESSION, Access
from tiering.embedded import Stack
from tiering.embedded.redis_cluster import NODES
from tiering.model.scaling import Action
from tiering.scaling import api as scaling
from tiering.scaling.redis import RedisStore, is_balanced
from tiering.settings import Settings
from tiering.stores.redis.slots import finish_moves, move_slots, read_topology, slot_owners, unfinished_migrations
from tiering.stores.redis.topology import ClusterMaster

USERS = 600


@pytest.fixture(scope="module")
def cluster(stack_directory: Path) -> Iterator[Stack]:
    """Three masters with a replica each."""
    with Stack(stack_directory / "scaled", services={"redis"}) as running:
        yield running


@pytest.fixture
def url(cluster: Stack) -> SecretStr:
    return SecretStr(cluster.redis.url)


@pytest.fixture
def settings(fresh_settings: Settings, url: SecretStr, tmp_path: Path) -> Iterator[Settings]:
    with installed(fresh_settings, tmp_path / "journal", url) as (_, found):
        yield found


async def count_up(access: Access, users: list[str], until: asyncio.Event) -> dict[str, int]:
    """Write and read sessions in turn. Any error or wrong value fails the test."""
    acknowledged = dict.fromkeys(users, 0)
    for number, user in enumerate(itertools.cycle(users), start=1):
        if until.is_set():
            break
        if acknowledged[user]:
            assert await access.get(SESSION.key(user)) == acknowledged[user]
        await access.put(SESSION.key(user), number)
        acknowledged[user] = number
    return acknowledged


@asynccontextmanager
async def busy(access: Access) -> AsyncIterator[dict[str, int]]:
    """Run users during the block. Yield their last written values, which are complete after the block."""
    await until_values_are_taken(access)
    users = [f"u-{number}" for number in range(USERS)]
    until = asyncio.Event()
    acknowledged = dict[str, int]()
    players = [asyncio.create_task(count_up(access, users[begin::3], until)) for begin in range(3)]
    await asyncio.sleep(0)
    yield acknowledged
    until.set()
    for part in await asyncio.gather(*players):
        acknowledged |= part
    assert all(acknowledged.values()), "every user wrote during the block"


@pytest.mark.slow
def test_scale_out_and_in(settings: Settings, cluster: Stack, url: SecretStr) -> None:
    """The next step completes one that was interrupted after starting its servers. An idle client finds all keys."""
    now = datetime.now(UTC)

    async def work() -> None:
        async with client(settings) as access, client(settings) as sleeper:
            async with busy(access) as acknowledged:
                await asyncio.to_thread(cluster.add_redis)
                assert not await asyncio.to_thread(is_balanced, url), "the new master has no slots yet"
                found = await asyncio.to_thread(scaling.autoscale_once, RedisStore(settings), now)
                assert (found.nodes, found.decision.action) == (4, Action.STAY)
                counts = [sum(end - begin + 1 for begin, end in m.slots) for m in read_topology(url).masters]
                assert counts == [4096] * 4
            keys = [SESSION.key(user) for user in acknowledged]
            assert await sleeper.get_many(keys) == list(acknowledged.values())
            async with busy(access) as acknowledged:
                assert await asyncio.to_thread(scaling.scale_to, RedisStore(settings), 3, now) == 4
            for reader in (access, sleeper):
                assert await reader.get_many(keys) == list(acknowledged.values())

    run(work())
    after = [master.slots for master in read_topology(url).masters]
    assert sorted(sum(end - begin + 1 for begin, end in slots) for slots in after) == [5461, 5461, 5462]
    assert sum(map(len, after)) <= 5, "slot ranges stay long"
    assert len(cluster.status()) == NODES
    cluster.up()  # as after a reboot: the stack remembers its nodes
    with pytest.raises(errors.BadArgument, match="3 to 12"):
        scaling.scale_to(RedisStore(settings), 2, now)


def test_external_redis_is_unsupported(stack: Stack) -> None:
    settings = stack.settings()
    with one_redis() as server, pytest.raises(errors.Unsupported, match="embedded stack"):
        scaling.inspect_store(RedisStore(settings.model_copy(update={"redis_url": server.url})), datetime.now(UTC))


@pytest.mark.slow
def test_master_is_drained(settings: Settings, url: SecretStr) -> None:
    """Clients see no error and lose nothing. An interrupted migration is finished first."""
    masters = read_topology(url).masters
    giver = masters[-1]
    takers = masters[:2]
    abandon_migration(url, 16_000, giver, takers[0])
    leave_migrating(url, 3, masters[0], masters[1])
    assert [slot for slot, *_ in unfinished_migrations(url, read_topology(url))] == [16_000]

    async def work() -> None:
        async with client(settings) as access:
            async with busy(access) as acknowledged:
                assert await asyncio.to_thread(move_all, url, giver, takers) > 0
            assert await access.get_many([SESSION.key(user) for user in acknowledged]) == list(acknowledged.values())

    run(work())
    topology = read_topology(url)
    assert {master.node_id for master in topology.masters} == {master.node_id for master in takers}
    assert (topology.slots_served, topology.moving) == (16_384, ())
    with node(url, giver.port) as old:
        wait_until(lambda: old.info("replication")["role"] == "slave", "the drained master becomes a replica")


def move_all(url: SecretStr, giver: ClusterMaster, takers: tuple[ClusterMaster, ...]) -> int:
    """Finish open migrations, then move every slot of a master. Return the number of keys moved."""
    finished, count = finish_moves(url, read_topology(url))
    assert finished == (16_000,)
    mine = [slot for slot, master in enumerate(slot_owners(read_topology(url))) if master and master.port == giver.port]
    return count + move_slots(url, [(slot, giver, takers[slot % 2]) for slot in mine])


def abandon_migration(url: SecretStr, slot: int, giver: ClusterMaster, taker: ClusterMaster) -> None:
    """Start a slot migration and abandon it, like a process that was killed."""
    with node(url, giver.port) as source, node(url, taker.port) as target:
        target.execute_command("CLUSTER SETSLOT", slot, "IMPORTING", giver.node_id)
        source.execute_command("CLUSTER SETSLOT", slot, "MIGRATING", taker.node_id)


def leave_migrating(url: SecretStr, slot: int, giver: ClusterMaster, taker: ClusterMaster) -> None:
    """Migrate a slot without the final SETSLOT on the source, which stays in the MIGRATING state."""
    abandon_migration(url, slot, giver, taker)
    with node(url, taker.port) as target:
        target.execute_command("CLUSTER SETSLOT", slot, "NODE", taker.node_id)
    wait_until(lambda: slot_owners(read_topology(url))[slot].node_id == taker.node_id, "all nodes know the new owner")
    assert read_topology(url).moving
