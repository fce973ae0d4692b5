"""Scale a Redis Cluster from three masters to six and back under load: the duration, and the effect on clients."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Iterator
from datetime import UTC, datetime

from pydantic import SecretStr

from benchmarks.ground import BenchmarkContext
from benchmarks.rows import Group, Row
from tests.support.setups.table_dataset import POLICIES, open_world
from tiering import errors
from tiering.access import SESSION, Access, open_access
from tiering.embedded import Stack
from tiering.policy.parser import parse_policies
from tiering.scaling import api as scaling
from tiering.scaling.redis import RedisStore
from tiering.settings import Settings

DATABASE = "bench_scaling"
NAME = "regions.redis_scale_s"
USERS = 30_000
WRITERS = 3
NODES = (6, 3)
BAR = 30.0
AT_ONCE = 500


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Measure on a cluster of its own."""
    settings = ground.create(DATABASE)
    with Stack(ground.directory / "scaled", services={"redis"}) as cluster, open_world(settings):
        journal = ground.directory / "scaling-journal"
        changed = {"redis_url": SecretStr(cluster.redis.url), "journal_dir": journal, "policies": POLICIES}
        yield asyncio.run(_measure(settings.model_copy(update=changed)))
    ground.drop(DATABASE)


async def _measure(settings: Settings) -> Row:
    policies = parse_policies(POLICIES.read_text(), str(POLICIES))
    async with open_access(settings, policies=policies) as access:
        for server in await access.cache.masters(10):
            await server.wait_until_storing(10)
        until = asyncio.Event()
        failed = list[str]()
        told = dict[str, int]()
        writers = [asyncio.create_task(_write(access, part, until, told, failed)) for part in range(WRITERS)]
        seconds = []
        while len(told) < USERS:
            await asyncio.sleep(0.1)
        for nodes in NODES:
            began = time.monotonic()
            await asyncio.to_thread(scaling.scale_to, RedisStore(settings), nodes, datetime.now(UTC))
            seconds.append(time.monotonic() - began)
        until.set()
        await asyncio.gather(*writers)
        lost = 0
        everybody = list(told)
        for begin in range(0, len(everybody), AT_ONCE):
            users = everybody[begin : begin + AT_ONCE]
            found = await access.get_many([SESSION.key(user) for user in users])
            lost += sum(value != told[user] for value, user in zip(found, users, strict=True))
    out, back = seconds
    note = f"out {out:.1f} s, back {back:.1f} s, {len(told):,} sessions, {lost} lost, {len(failed)} errors {failed[:3]}"
    return Row(NAME, "s", max(seconds), None, "", None, BAR, max(seconds) <= BAR and not lost and not failed, note)


async def _write(access: Access, part: int, until: asyncio.Event, told: dict[str, int], failed: list[str]) -> None:
    """Write sessions in turns, and note what was acknowledged."""
    for number in itertools.count(part, WRITERS):
        if until.is_set():
            return
        user = f"u-{number % USERS}"
        try:
            await access.put(SESSION.key(user), number)
            told[user] = number
        except errors.TieringError as exc:
            failed.append(str(exc))


GROUPS = (Group((NAME,), run),)
