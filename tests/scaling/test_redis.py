"""A Redis Cluster that gets a master more, and one less, under the client: no error, and nothing lost.

One cluster for this file, its own: the last test takes a master from it for good.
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

from tests.access.test_cluster import node
from tests.access.world import client, installed, one_redis, run, until_values_are_taken
from tests.wait import wait_until
from tiering import errors
from tiering.access import SESSION, Access
from tiering.embedded import Stack
from tiering.embedded.redis_cluster import NODES
from tiering.model.scaling import Action
from tiering.scaling import api as scaling
from tiering.scaling.redis import RedisStore, is_balanced
from tiering.settings import Settings
from tiering.stores.redis.slots import finish_moves, move_slots, read_topology, slot_owners, unfinished
from tiering.stores.redis.topology import Master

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
    """Write and read sessions in turns; whatever is refused, or comes back as another than was put, ends the test."""
    told = dict.fromkeys(users, 0)
    for number, user in enumerate(itertools.cycle(users), start=1):
        if until.is_set():
            break
        if told[user]:
            assert await access.get(SESSION.key(user)) == told[user]
        await access.put(SESSION.key(user), number)
        told[user] = number
    return told


@asynccontextmanager
async def busy(access: Access) -> AsyncIterator[dict[str, int]]:
    """Have users at work meanwhile; yield what each of them put last, whole at the end."""
    await until_values_are_taken(access)
    users, until, told = [f"u-{number}" for number in range(USERS)], asyncio.Event(), dict[str, int]()
    players = [asyncio.create_task(count_up(access, users[begin::3], until)) for begin in range(3)]
    await asyncio.sleep(0)
    yield told
    until.set()
    for part in await asyncio.gather(*players):
        told |= part
    assert all(told.values()), "everybody wrote meanwhile"


@pytest.mark.slow
def test_a_node_more_and_one_less(settings: Settings, cluster: Stack, url: SecretStr) -> None:
    """Cut off after its servers were started, a step is ended by the next; who slept meanwhile finds everything."""
    now = datetime.now(UTC)

    async def work() -> None:
        async with client(settings) as access, client(settings) as sleeper:
            async with busy(access) as told:
                await asyncio.to_thread(cluster.add_redis)
                assert not await asyncio.to_thread(is_balanced, url), "the new one has nothing yet"
                found = await asyncio.to_thread(scaling.step, RedisStore(settings), now)
                assert (found.nodes, found.decision.action) == (4, Action.STAY)
                counts = [sum(end - begin + 1 for begin, end in m.slots) for m in read_topology(url).masters]
                assert counts == [4096] * 4
            keys = [SESSION.key(user) for user in told]
            assert await sleeper.get_many(keys) == list(told.values())
            async with busy(access) as told:
                assert await asyncio.to_thread(scaling.scale_to, RedisStore(settings), 3, now) == 4
            for reader in (access, sleeper):
                assert await reader.get_many(keys) == list(told.values())

    run(work())
    after = [master.slots for master in read_topology(url).masters]
    assert sorted(sum(end - begin + 1 for begin, end in slots) for slots in after) == [5461, 5461, 5462]
    assert sum(map(len, after)) <= 5, "long stretches, as before"
    assert len(cluster.status()) == NODES
    cluster.up()  # as after a restart of the machine: it knows what belongs to it
    with pytest.raises(errors.BadArgument, match="3 to 12"):
        scaling.scale_to(RedisStore(settings), 2, now)


def test_a_redis_of_somebody_else(settings: Settings) -> None:
    with one_redis() as server, pytest.raises(errors.Unsupported, match="embedded stack"):
        scaling.inspect(RedisStore(settings.model_copy(update={"redis_url": server.url})), datetime.now(UTC))


def test_a_master_gives_all_its_slots_away(settings: Settings, url: SecretStr) -> None:
    """Nobody notices: no error, nothing lost; what broke off before is ended first."""
    masters = read_topology(url).masters
    giver, takers = masters[-1], masters[:2]
    begin_and_leave(url, 16_000, giver, takers[0])
    leave_noted(url, 3, masters[0], masters[1])
    assert [slot for slot, *_ in unfinished(url, read_topology(url))] == [16_000]

    async def work() -> None:
        async with client(settings) as access:
            async with busy(access) as told:
                assert await asyncio.to_thread(move_all, url, giver, takers) > 0
            assert await access.get_many([SESSION.key(user) for user in told]) == list(told.values())

    run(work())
    topology = read_topology(url)
    assert {master.node_id for master in topology.masters} == {master.node_id for master in takers}
    assert (topology.slots_served, topology.moving) == (16_384, ())
    with node(url, giver.port) as old:
        wait_until(lambda: old.info("replication")["role"] == "slave", "who has no slots follows")


def move_all(url: SecretStr, giver: Master, takers: tuple[Master, ...]) -> int:
    """Finish what was begun, and move every slot of a master; return how many keys went."""
    finished, count = finish_moves(url, read_topology(url))
    assert finished == (16_000,)
    mine = [slot for slot, master in enumerate(slot_owners(read_topology(url))) if master and master.port == giver.port]
    return count + move_slots(url, [(slot, giver, takers[slot % 2]) for slot in mine])


def begin_and_leave(url: SecretStr, slot: int, giver: Master, taker: Master) -> None:
    """Begin to move a slot, as somebody who was killed then."""
    with node(url, giver.port) as source, node(url, taker.port) as target:
        target.execute_command("CLUSTER SETSLOT", slot, "IMPORTING", giver.node_id)
        source.execute_command("CLUSTER SETSLOT", slot, "MIGRATING", taker.node_id)


def leave_noted(url: SecretStr, slot: int, giver: Master, taker: Master) -> None:
    """Move a slot but for the last word to its source, which goes on noting that it moves."""
    begin_and_leave(url, slot, giver, taker)
    with node(url, taker.port) as target:
        target.execute_command("CLUSTER SETSLOT", slot, "NODE", taker.node_id)
    wait_until(lambda: slot_owners(read_topology(url))[slot].node_id == taker.node_id, "all have heard")
    assert read_topology(url).moving
