"""A restore of Redis serves no stale row, keeps newer sessions, and undoes logouts only on request."""

import asyncio
from datetime import UTC, datetime

import pytest
from redis import Redis

from tests.backup.small_redis import back_up, restore
from tests.support.setups.access_client import EASY, configuration, one_redis, run, until_values_are_taken
from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tiering.access import PREFS, SESSION, open_access
from tiering.access.read.by_key import LEASE_MS
from tiering.access.stores.cache.entries import FENCE_SCRIPT, NOTHING, FillLease, new_token, pack_header
from tiering.backup.stores.redis.keys import copy_keys
from tiering.erasure.stores.redis import MARKER

pytestmark = pytest.mark.slow
WITH_SESSIONS = "sessions in Redis are restored too"
URL = "env:TIERING_REDIS_URL"
APPROVAL = ("--approve", "Ada", "--confirm", "overwrite redis with latest")
COMMANDS = {
    "restore": (("restore", "--store", "redis", "--into", URL), ("--overwrite",)),
    "recover": (("recover", "--to", "latest", "--into", f"redis={URL}"), APPROVAL),
}


@pytest.fixture(scope="module")
def server():
    with one_redis("--repl-diskless-sync-delay", "0", "--maxmemory-policy", "volatile-lru") as running:
        yield running


@pytest.fixture
def redis(server):
    with Redis(port=server.port) as client:
        client.flushall()
        yield client


@pytest.fixture
def site(fresh_settings, server, redis, tmp_path):
    settings = without_mongo(fresh_settings).model_copy(update={"redis_url": server.url})
    return FewDatasets.on(settings, tmp_path, "user_configurations")


@pytest.mark.parametrize("name", COMMANDS)
def test_restore_under_a_running_client(site, name):
    command, approval = COMMANDS[name]
    sessions = [SESSION.key("returns"), SESSION.key("leaves")]

    async def tiering(*words):
        return await asyncio.to_thread(site.ok, *words)

    async def work():
        async with open_access(budgets=EASY) as access:
            await until_values_are_taken(access)
            await access.write("user_configurations", [configuration("ann", v=1)])
            while (await access.look(PREFS.key("ann"))).source != "cache":
                await asyncio.sleep(0.05)
            for key in sessions:
                await access.put(key, "old")
            await tiering("backup", "redis", "--no-prove")
            await access.write("user_configurations", [configuration("ann", v=2)])
            await access.put(sessions[0], "new")
            await access.forget(sessions[1])

            await tiering(*command, *approval)
            assert await access.get(PREFS.key("ann")) == {"v": 2}
            assert (await access.read_row("user_configurations", user_id="ann"))["settings"] == {"v": 2}
            assert await access.get_many(sessions) == ["new", None], "a user who logged out stays logged out"

            refused = await asyncio.to_thread(site.tiering, *command, "--sessions")
            assert refused.code == 1
            assert approval[0] in refused.err
            await tiering(*command, *approval, "--sessions")
            assert await access.get_many(sessions) == ["new", "old"]

    with site.entered():
        run(work())


def test_compose_restores_sessions_only_on_request(site, redis):
    redis.set("session:ann", "old")
    site.ok("backup", "redis", "--no-prove")
    command = ("recover-compose", "--to", "latest", "--store", "redis", "--data-dir", site.directory)

    assert WITH_SESSIONS in site.tiering(*command, "--sessions").err
    plan = site.tiering(*command).err
    assert "redis/main" in plan
    assert WITH_SESSIONS not in plan


def test_only_cache_entries_are_left_out(server, redis, tmp_path):
    redis.set("own-kind:1", pack_header(NOTHING, bytes(8), datetime.now(UTC).timestamp()), ex=3600)
    redis.set("row:lease", FillLease(new_token()).content, px=LEASE_MS)
    redis.eval(FENCE_SCRIPT.text, 1, "row:fence", new_token(), LEASE_MS)
    texts = {b"news:1": b"Nasdaq rises As Apple gains", b"state": b"Louisiana", b"session:ann": b"S1"}
    for key, text in texts.items():
        redis.set(key, text, ex=3600)
    redis.hset("session:of-another-library", "user", "ann")
    expiry = redis.pexpiretime("session:ann")
    backups = back_up(tmp_path, server.url)
    redis.flushall()
    redis.set(MARKER, "an erasure since the backup, which must be repeated")

    restore(backups, server.url, is_approved=True, with_sessions=True)

    assert set(redis.keys()) == {*texts, b"session:of-another-library", b"price", b"volume"}
    assert redis.pexpiretime("session:ann") == expiry


def test_a_login_during_the_copy_stays(server, redis):
    redis.set("session:ann", "old")
    with one_redis() as other, Redis(port=other.port) as target:
        copy_keys(server.url, other.url, before_add=lambda _: target.set("session:ann", "new"))

        assert target.get("session:ann") == b"new"


def test_an_interrupted_restore_removes_only_the_sessions_that_it_added(server, redis, tmp_path):
    redis.mset({"session:ann": "old", "session:bob": "old", "session:eve": "old"})
    backups = back_up(tmp_path, server.url)
    redis.delete("session:ann", "session:bob")

    def log_in_and_interrupt(*_):
        redis.set("session:ann", "new")
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        restore(backups, server.url, is_approved=True, with_sessions=True, progress=log_in_and_interrupt)

    assert redis.mget("session:ann", "session:bob", "session:eve") == [b"new", None, b"old"]
