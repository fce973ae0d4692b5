"""A scale-in counts the keys that cannot be evicted, and a drain that runs out of memory leaves a working cluster."""

import itertools
from datetime import UTC, datetime, timedelta

import pytest
from redis import RedisCluster

from tests.support.servers.redis_nodes import node
from tests.support.wait import wait_until
from tiering import errors
from tiering.embedded import Stack
from tiering.model.hash_slots import slot_of
from tiering.model.scaling import Action, Sample
from tiering.scaling import api as scaling
from tiering.scaling.redis import RedisStore
from tiering.scaling.store import ScalingHistory
from tiering.settings import Settings
from tiering.stores.redis.slots import move_slots, read_topology

pytestmark = pytest.mark.slow
NOW = datetime(2026, 12, 22, 9, tzinfo=UTC)
MB = 1 << 20


@pytest.fixture(scope="module")
def settings(stack_directory, tmp_path_factory):
    policy = tmp_path_factory.mktemp("full") / "policies.yaml"
    policy.write_text("auto_scaling: {redis_cluster: {}}")
    with Stack(stack_directory / "full", services={"redis"}) as stack:
        unused = dict.fromkeys(("hot_pg_url", "warm_pg_url"), "postgresql://unused.invalid/none")
        found = Settings(_env_file=None, policies=policy, redis_url=stack.redis.url, s3_url="", **unused)
        scaling.scale_to(RedisStore(found), 4, NOW)
        yield found


@pytest.fixture
def masters(settings):
    """Four empty masters of 32 MB. The last one is that which a scale-in drains."""
    found = sorted(read_topology(settings.redis_url).masters, key=lambda master: config(settings, master, "dir"))
    for master in found:
        with node(settings.redis_url, master.port) as server:
            server.flushall()
            server.config_set("maxmemory", 32 * MB)
    return found


def config(settings, master, name):
    with node(settings.redis_url, master.port) as server:
        return server.config_get(name)[name]


def fill(settings, master, count, size, prefix="session", ttl_ms=0):
    """Add keys that have been idle for two hours to the last slot of a master, and return them."""
    tag = next(tag for tag in map(str, itertools.count()) if slot_of(tag) == master.slots[-1][1])
    keys = [f"{prefix}:{{{tag}}}:{number}" for number in range(count)]
    with node(settings.redis_url, master.port) as server, server.pipeline(transaction=False) as pipeline:
        server.setrange(keys[0], size - 1, "x")
        dump = server.dump(keys[0])
        for key in keys:
            pipeline.restore(key, ttl_ms, dump, replace=True, idletime=7200)
        pipeline.execute()
    return keys


def decide_after_a_quiet_hour(settings):
    samples = tuple(Sample(NOW - timedelta(minutes=ago), 0.01, 4) for ago in range(30, 0, -1))
    RedisStore(settings).save(ScalingHistory(NOW - timedelta(hours=1), samples))
    return scaling.inspect_store(RedisStore(settings), NOW).decision.action


def assert_works(settings, masters, keys):
    assert read_topology(settings.redis_url).moving == ()
    assert {config(settings, master, "maxmemory") for master in masters} == {str(32 * MB)}
    with RedisCluster.from_url(settings.redis_url.get_secret_value()) as cluster:
        assert cluster.exists(*keys) == len(keys)
        assert all(cluster.set(f"session:{number}", "new") for number in range(100))


def test_a_few_large_keys_without_a_ttl_prevent_a_scale_in(settings, masters):
    for master in masters:
        fill(settings, master, 5000, 100, "row", ttl_ms=3_600_000)
    wait_until(lambda: decide_after_a_quiet_hour(settings) is Action.IN, "idle cached values do not count")
    for master in masters:
        fill(settings, master, 1, 10 * MB, "own")

    assert decide_after_a_quiet_hour(settings) is Action.STAY


def test_idle_sessions_count_and_a_full_cluster_is_still_sampled(settings, masters):
    for master in masters:
        fill(settings, master, 200, 100_000)

    assert scaling.inspect_store(RedisStore(settings), NOW).used > 0.6
    with pytest.raises(errors.StoreFull, match="cannot be evicted would take"):
        scaling.scale_to(RedisStore(settings), 3, NOW)
    for master in masters:
        with node(settings.redis_url, master.port) as server:
            server.config_set("maxmemory", 16 * MB)
    scaling.autoscale_once(RedisStore(settings), NOW)
    later = scaling.autoscale_once(RedisStore(settings), NOW + timedelta(minutes=1))
    assert "high for 2 of 3 minutes" in later.decision.reason


def fill_unevenly(settings, masters):
    """The keys would fit into three masters, but one slot fits into none of them."""
    keys = fill(settings, masters[-1], 200, 100_000)
    for master in masters[:-1]:
        keys += fill(settings, master, 90, 100_000)
    return keys


def test_a_failed_drain_is_rolled_back(settings, masters):
    keys = fill_unevenly(settings, masters)

    with pytest.raises(errors.StoreFull, match="moved back"):
        scaling.scale_to(RedisStore(settings), 3, NOW)

    slots = {master.port: master.slots for master in masters}
    wait_until(lambda: {master.port: master.slots for master in read_topology(settings.redis_url).masters} == slots)
    assert_works(settings, masters, keys)


def test_a_stuck_migration_lets_a_scale_out_through(settings, masters):
    keys = fill_unevenly(settings, masters)
    with pytest.raises(errors.TieringError):
        move_slots(settings.redis_url, [(slot_of(keys[0]), masters[-1], masters[0])])
    assert read_topology(settings.redis_url).moving

    assert scaling.scale_to(RedisStore(settings), 5, NOW) == 4

    assert len(read_topology(settings.redis_url).masters) == 5
    assert_works(settings, masters, keys)
