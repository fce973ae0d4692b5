"""The nodes of a Redis Cluster that stand in one region: what they are to the others, their heartbeats, taking over.

Copies in another region have `cluster-replica-no-failover yes`, so that none of them is elected: they are known by it.
"""

from __future__ import annotations

import time
from contextlib import closing, suppress
from typing import Any

from pydantic import SecretStr
from redis import Redis
from redis.backoff import NoBackoff
from redis.exceptions import ResponseError
from redis.retry import Retry
from typing_extensions import override

from tiering import errors
from tiering.model.regions import Role
from tiering.stores.redis.errors import redis_mapped
from tiering.stores.redis.topology import Node, cluster_nodes, node_url
from tiering.stores.servers.heartbeat import RedisBeats

STAY = ("cluster-migration-barrier", "99")
"""Else a copy leaves its master for one that has none, as one that was just promoted, and its region lacks a shard."""

ASK_SECONDS, AGAIN_SECONDS = 5.0, 0.05
ATTEMPTS, FAILOVER_SECONDS = 5, 6.0
"""A little longer than a node tries by itself."""

HEARD_SECONDS = 30.0
"""All have heard of each other by then, at the usual timeout of a cluster."""


class RegionRedis:
    """The nodes of the region where a URL leads to; for one thread at a time."""

    def __init__(self, url: SecretStr) -> None:
        self._url = url
        self._nodes: list[Node] = []
        self._others: list[Node] = []
        self._owners: list[Node] = []
        self._copied: set[str] = set()
        self._clients: dict[str, Any] = {}

    def learn(self) -> None:
        """Ask the node at the URL who is there, and where."""
        with redis_mapped("look at", "Redis"), closing(self._connect()) as client:
            try:
                every = cluster_nodes(client, self._url)
            except ResponseError as exc:
                if "cluster support disabled" not in str(exc):
                    raise
                hint = (
                    "A single server cannot say which copy is whose: use a cluster, or recover Redis from its backup."
                )
                raise errors.Unsupported("look at", "Redis", "it is no cluster", hint) from exc
        myself = next(node for node in every if "myself" in node.flags)
        alive = [node for node in every if "fail" not in node.flags]
        self._nodes = [node for node in alive if node.is_passive is myself.is_passive]
        self._others = [node for node in alive if node.is_passive is not myself.is_passive]
        self._owners = [node for node in every if node.slots]
        self._copied = {node.master_id for node in every if node.is_passive}

    def role(self) -> tuple[Role, str]:
        """Say what the region's nodes are together, and what would keep them from taking over."""
        here = {node.node_id for node in self._nodes}
        followed = {node.master_id for node in self._nodes}
        elsewhere = [owner for owner in self._owners if owner.node_id not in here]
        if not elsewhere:
            return Role.PRIMARY, ""
        lacking = [owner for owner in elsewhere if owner.node_id not in followed]
        problem = f"{len(lacking)} of {len(self._owners)} masters have no copy here" if lacking else ""
        return Role.COPY, problem

    def take_over(self, *, gently: bool = False) -> None:
        """Make one copy of each master elsewhere a master.

        Args:
            gently: the masters live: each stops its writers until its copy has everything. Else the others are not
                asked, and must be fenced.
        """
        here = {node.node_id for node in self._nodes}
        for node in [*self._nodes, *(self._others if gently else ())]:
            self._configure(node, *STAY)
        for owner in [owner for owner in self._owners if owner.node_id not in here]:
            copies = [node for node in self._nodes if node.master_id == owner.node_id]
            if copies:
                self._promote(max(copies, key=self._reached), gently)
            elif gently:
                cause, hint = "it has no copy here", f"On a spare node here: CLUSTER REPLICATE {owner.node_id}"
                raise errors.HeldError("take over from", f"Redis {owner.host}:{owner.port}", cause, hint)

    def elect_here(self) -> None:
        """Let the nodes of this region replace each other from now on, and those elsewhere nobody.

        Nodes hear of it by and by; until then it would be told wrongly which of them are here.
        """
        here = {node.node_id for node in self._nodes}
        for node, is_passive in [*((node, "yes") for node in self._others), *((node, "no") for node in self._nodes)]:
            self._configure(node, "cluster-replica-no-failover", is_passive)
        told_at = time.monotonic()
        while {node.node_id: node.is_passive for node in self._nodes} != dict.fromkeys(here, False):
            if time.monotonic() - told_at > HEARD_SECONDS:
                return
            time.sleep(AGAIN_SECONDS)
            self.learn()

    def _configure(self, node: Node, name: str, value: str) -> None:
        """Change a setting for good, as far as the node lets us."""
        with suppress(errors.TieringError), redis_mapped("set up", f"{node.host}:{node.port}"):
            self._client(node).config_set(name, value)
            self._client(node).config_rewrite()

    def _reached(self, node: Node) -> int:
        with redis_mapped("ask", f"{node.host}:{node.port}"):
            return int(self._client(node).info("replication").get("slave_repl_offset", 0))

    def _promote(self, node: Node, gently: bool) -> None:
        """Promote a copy, and wait until it says so."""
        with redis_mapped("promote", f"{node.host}:{node.port}"):
            for _ in range(ATTEMPTS):
                self._client(node).execute_command("CLUSTER", "FAILOVER", *([] if gently else ["TAKEOVER"]))
                asked_at = time.monotonic()
                while time.monotonic() - asked_at < FAILOVER_SECONDS:
                    if self._client(node).info("replication")["role"] == "master":
                        return
                    time.sleep(AGAIN_SECONDS)
        cause = "the other masters did not agree to it"
        raise errors.StoreUnavailable("promote", f"{node.host}:{node.port}", cause, "Run this again.")

    def tell_masters(self, *command: object, only_copied: bool = False) -> None:
        """Send a command to every node here that takes writes.

        `only_copied`: to those that a passive copy could replace. After a failover the nodes of both regions may have
        one flag, so that the other region's masters seem to be here; those have no such copy, or are passive.
        """
        for node in self._nodes:
            is_copied = node.node_id in self._copied and not node.is_passive
            if node.slots and (is_copied or not only_copied):
                with redis_mapped("tell", f"{node.host}:{node.port}"):
                    self._client(node).execute_command(*command)

    def xrevrange(self, key: str, count: int) -> Any:
        """Read the end of a stream from the node here that has it, be it a copy."""
        node = self._node_of(int(self._client(self._nodes[0]).execute_command("CLUSTER", "KEYSLOT", key)))
        return self._client(node).xrevrange(key, count=count)

    def close(self) -> None:
        """Close the connections."""
        while self._clients:
            self._clients.popitem()[1].close()

    def _node_of(self, slot: int) -> Node:
        owner = next((o for o in self._owners if any(first <= slot <= last for first, last in o.slots)), None)
        found = [node for node in self._nodes if owner and owner.node_id in (node.node_id, node.master_id)]
        if not found:
            raise errors.StoreUnavailable("read", "Redis", f"slot {slot} is on no node of this region")
        return max(found, key=lambda node: node is owner)  # a copy may be loading

    def _client(self, node: Node) -> Any:
        if node.node_id not in self._clients:
            client = self._connect(node)
            client.execute_command("READONLY")  # of this very connection: a copy answers instead of sending us away
            self._clients[node.node_id] = client
        return self._clients[node.node_id]

    def _connect(self, node: Node | None = None) -> Any:
        url = self._url if node is None else node_url(self._url, node)
        options: dict[str, Any] = {"socket_timeout": ASK_SECONDS, "socket_connect_timeout": ASK_SECONDS}
        options |= {"decode_responses": True, "retry": Retry(NoBackoff(), 0), "single_connection_client": True}
        return Redis.from_url(url.get_secret_value(), **options)


class RegionRedisBeats(RedisBeats):
    """The heartbeats that have arrived on one region's nodes."""

    def __init__(self, name: str, redis: RegionRedis) -> None:
        super().__init__(name, SecretStr(""))
        self._redis = redis

    @override
    def _connected(self) -> Any:
        return self._redis
