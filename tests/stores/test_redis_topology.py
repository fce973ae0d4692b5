"""The parser of `CLUSTER NODES`. The cluster tests run it against real servers."""

from __future__ import annotations

import random

import pytest
from pydantic import SecretStr

from tiering.model.hash_slots import SLOTS
from tiering.stores.redis.topology import ClusterNode, SlotMigration, node_url, parse_nodes

FLAGS = ("myself", "master", "slave", "fail?", "fail", "handshake", "noaddr", "nofailover")


def random_node(rng: random.Random) -> ClusterNode:
    bounds = sorted(rng.sample(range(SLOTS), 2 * rng.randrange(5)))
    return ClusterNode(
        node_id=rng.randbytes(20).hex(),
        host=rng.choice(["10.1.2.3", "::1", "2001:db8::7", ""]),
        port=rng.randrange(65536),
        flags=frozenset(rng.sample(FLAGS, rng.randint(1, 3))),
        master_id=rng.choice(["-", rng.randbytes(20).hex()]),
        config_epoch=rng.randrange(1 << 40),
        is_connected=rng.random() < 0.5,
        slots=tuple((first, rng.choice([first, last])) for first, last in zip(bounds[::2], bounds[1::2], strict=True)),
        migrations=tuple(
            SlotMigration(rng.randrange(SLOTS), rng.choice("<>"), rng.randbytes(20).hex())
            for _ in range(rng.randrange(3))
        ),
    )


def serialize(node: ClusterNode, rng: random.Random) -> str:
    suffix = rng.choice(["", "@16379", "@16379,", "@16379,cache-1.example", "@16379,,tls-port=0,shard-id=ab12"])
    link = "connected" if node.is_connected else "disconnected"
    fields = [node.node_id, f"{node.host}:{node.port}{suffix}", ",".join(sorted(node.flags)), node.master_id]
    fields += ["0", "1790000000000", str(node.config_epoch), link]
    fields += [str(first) if first == last else f"{first}-{last}" for first, last in node.slots]
    return " ".join([*fields, *map(str, node.migrations)]) + "\n"


@pytest.mark.parametrize("seed", range(5))
def test_random_nodes_round_trip(seed: int) -> None:
    rng = random.Random(seed)
    nodes = [random_node(rng) for _ in range(200)]
    assert parse_nodes("".join(serialize(node, rng) for node in nodes)) == nodes


def test_migrations_are_not_served_slots() -> None:
    (node,) = parse_nodes("aa 10.0.0.1:7000@17000 myself,master - 0 0 3 connected 0-92 94 [94->-bb] [93-<-cc]\n")
    assert node.slots == ((0, 92), (94, 94))
    assert node.migrations == (SlotMigration(94, ">", "bb"), SlotMigration(93, "<", "cc"))


@pytest.mark.parametrize(
    ("scheme", "address", "host"),
    [
        ("redis", "10.0.0.1:7000@17000,cache-1.example", "10.0.0.1"),
        ("rediss", "10.0.0.1:7000@17000,cache-1.example", "cache-1.example"),
        ("rediss", "10.0.0.1:7000@17000,,shard-id=ab12", "10.0.0.1"),
        ("redis", ":7000@17000", "seed.example"),
        ("redis", "::1:7000@17000", "[::1]"),
        ("redis", "[::1]:7000@17000", "[::1]"),
    ],
)
def test_node_url_has_the_host_to_connect_to(scheme: str, address: str, host: str) -> None:
    url = SecretStr(f"{scheme}://app:pw@seed.example:6379/0")
    (node,) = parse_nodes(f"aa {address} myself,master - 0 0 1 connected", url)
    assert node_url(url, node).get_secret_value() == f"{scheme}://app:pw@{host}:7000/0"
