"""One Redis Cluster in two regions: replica migration, and which masters are fenced."""

from __future__ import annotations

from contextlib import closing

import pytest
from pydantic import SecretStr

from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.regions import RegionStack
from tiering.model.regions import Role
from tiering.regions.stores.fence import RedisFence
from tiering.regions.stores.redis import NO_REPLICA_MIGRATION, RegionRedis

pytestmark = pytest.mark.slow


@pytest.fixture
def regions(stack_directory):
    with Stack(stack_directory / "redis-regions", {"redis"}) as east:
        west = RegionStack(east, "west")
        west.up()
        yield east, west
        for stack in (east, west):
            stack.kill("redis")


def role_of(stack):
    with closing(RegionRedis(SecretStr(stack.redis.url))) as nodes:
        nodes.refresh()
        return nodes.role()


def on_three(stack, query):
    answers = []
    for number in (1, 2, 3):
        with stack.redis.connect(f"redis-{number}") as node:
            answers.append(query(node))
    return answers


def count_pauses(stack):
    return on_three(stack, lambda node: node.info("commandstats").get("cmdstat_client|pause", {}).get("calls", 0))


def test_a_region_that_was_replaced_does_not_fence_its_successor(regions):
    east, west = regions
    fence = RedisFence("east", SecretStr(east.redis.url), is_shared=True)
    wait_until(lambda: on_three(east, lambda node: str(node.cluster("nodes")).count("slave,nofailover")) == [3] * 3)
    wait_until(lambda: role_of(west) == (Role.COPY, ""))
    fence.block_writes()
    fence.allow_writes()
    assert (count_pauses(east), count_pauses(west)) == ([1] * 3, [0] * 3)
    with closing(RegionRedis(SecretStr(west.redis.url))) as nodes:
        nodes.refresh()
        nodes.take_over(is_planned=True)
    for stack in regions:
        assert (
            on_three(stack, lambda node: node.config_get(NO_REPLICA_MIGRATION[0])) == [dict([NO_REPLICA_MIGRATION])] * 3
        )
    # As after a failover that could not reach the east: no flag distinguishes the regions.
    on_three(west, lambda node: node.config_set("cluster-replica-no-failover", "no"))
    wait_until(lambda: not any(on_three(east, lambda node: "nofailover" in str(node.cluster("nodes")))))
    fence.block_writes()
    assert count_pauses(west) == [0] * 3
