"""Data classes for the nodes and slots of a Redis Cluster, and a parser for the output of `CLUSTER NODES`.

This module does not import the Redis driver.

Source: https://redis.io/docs/latest/commands/cluster-nodes/
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, NamedTuple

from pydantic import SecretStr

from tiering.model.hash_slots import Slots
from tiering.stores.redis.urls import parse_redis_url, url_of_node


class SlotMigration(NamedTuple):
    """A slot that a node is migrating to a peer (direction `>`) or importing from one (`<`)."""

    slot: int
    direction: str
    peer_id: str

    def __str__(self) -> str:
        return f"[{self.slot}-{self.direction}-{self.peer_id}]"


@dataclass(frozen=True, slots=True)
class ClusterNode:
    """One node of a Redis cluster, as described by a line of `CLUSTER NODES`.

    For a master, `master_id` is `-`. `migrations` is only filled in for the node that was queried.
    """

    node_id: str
    host: str
    port: int
    flags: frozenset[str]
    master_id: str
    config_epoch: int
    is_connected: bool
    slots: Slots
    migrations: tuple[SlotMigration, ...]

    @property
    def is_passive(self) -> bool:
        """Whether automatic failover to this node is disabled (`cluster-replica-no-failover`)."""
        return "nofailover" in self.flags


@dataclass(frozen=True, slots=True)
class ClusterMaster:
    """A master of a Redis cluster, or a standalone server.

    For a standalone server, `node_id` is its run ID and `slots` is empty.
    """

    node_id: str
    host: str
    port: int
    config_epoch: int
    slots: Slots

    @property
    def address(self) -> str:
        """The server's address as `host:port`."""
        return f"{self.host}:{self.port}"

    @property
    def slot_count(self) -> int:
        """The number of hash slots that this master serves."""
        return sum(end - begin + 1 for begin, end in self.slots)


@dataclass(frozen=True, slots=True)
class ClusterTopology:
    """The masters of a Redis cluster, ordered by their first slot, or a single standalone server.

    `moving` lists the unfinished slot migrations, in the notation of `CLUSTER NODES`.
    """

    is_cluster: bool
    epoch: int
    masters: tuple[ClusterMaster, ...]
    moving: tuple[str, ...]
    version: str

    @property
    def slots_served(self) -> int:
        """The number of slots that have a master."""
        return sum(master.slot_count for master in self.masters)


def parse_nodes(reply: str, url: SecretStr | None = None) -> list[ClusterNode]:
    """Parse the reply to `CLUSTER NODES`.

    `url` is that of the queried node. With TLS, announced hostnames replace IP addresses, because certificates name
    hosts. A node that does not know its own address yet gets the URL's host.
    """
    parts = parse_redis_url(url) if url else None
    is_tls, url_host = (parts.is_tls, parts.seeds[0][0]) if parts else (False, "")
    nodes = []
    for line in filter(None, reply.splitlines()):
        node_id, address, flags, master_id, _ping, _pong, epoch, link, *entries = line.split()
        endpoint, hostname, *_ = f"{address},".split(",")  # ip:port@cport[,hostname[,auxiliary fields]]
        ip, _, port = endpoint.partition("@")[0].rpartition(":")
        ranges = [entry.split("-") for entry in entries if not entry.startswith("[")]
        migrations = re.findall(r"\[(\d+)-([<>])-(\w+)\]", line)
        node = ClusterNode(
            node_id=node_id,
            host=hostname if hostname and is_tls else ip.strip("[]") or url_host,
            port=int(port),
            flags=frozenset(flags.split(",")),
            master_id=master_id,
            config_epoch=int(epoch),
            is_connected=link == "connected",
            slots=tuple((int(ends[0]), int(ends[-1])) for ends in ranges),
            migrations=tuple(SlotMigration(int(slot), direction, peer) for slot, direction, peer in migrations),
        )
        nodes.append(node)
    return nodes


def cluster_nodes(client: Any, url: SecretStr | None = None) -> list[ClusterNode]:
    """Ask one node for all the nodes of its cluster.

    `client` must decode responses. `url` is the queried node's URL, which is passed to `parse_nodes`.
    """
    # Two arguments bypass redis-py's parser, which keeps only one node per address.
    return parse_nodes(client.execute_command("CLUSTER", "NODES"), url)


def own_node(client: Any) -> ClusterNode:
    """Return a node's own line of `CLUSTER NODES`."""
    return next(node for node in cluster_nodes(client) if "myself" in node.flags)


def node_url(url: SecretStr, node: ClusterNode | ClusterMaster) -> SecretStr:
    """Return a node's URL, with the credentials and options of the cluster's `url`."""
    return url_of_node(url, node.host, node.port)
