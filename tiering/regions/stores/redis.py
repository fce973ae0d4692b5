"""Inspect and promote the nodes of a Redis Cluster that are in one region, and read their heartbeat records.

Replicas in a backup region have the setting `cluster-replica-no-failover yes`, and are called passive. The setting
prevents the cluster from promoting these replicas automatically. Tiering also uses the setting to tell which region a
node is in.
"""

from __future__ import annotations

import time
from contextlib import closing, suppress
from typing import Any, override

from pydantic import SecretStr
from redis.exceptions import ResponseError

from tiering import errors
from tiering.model.regions import Role
from tiering.process.waiting import wait_while
from tiering.stores.redis.errors import connect_node, map_redis_errors
from tiering.stores.redis.topology import ClusterNode, cluster_nodes, node_url
from tiering.stores.servers.heartbeat import RedisBeats

NO_REPLICA_MIGRATION = ("cluster-migration-barrier", "99")
"""The Redis setting that prevents replica migration.

Without it, a replica would move to a newly promoted master, and the replica's region would lack a shard.
"""

TIMEOUT_SECONDS = 5.0
POLL_SECONDS = 0.05
ATTEMPTS = 5
FAILOVER_SECONDS = 6.0
"""How long to wait for CLUSTER FAILOVER. It is slightly longer than Redis's own timeout for that command."""

GOSSIP_SECONDS = 30.0
"""The longest wait for cluster gossip, which is enough to reach every node with the usual node timeout."""


class RegionRedis:
    """The Redis Cluster nodes that are in the same region as the node at a given URL. Not thread-safe."""

    def __init__(self, url: SecretStr) -> None:
        self._url = url
        self._nodes: list[ClusterNode] = []
        self._others: list[ClusterNode] = []
        self._owners: list[ClusterNode] = []
        self._copied: set[str] = set()
        self._clients: dict[str, Any] = {}

    def refresh(self) -> None:
        """Read the cluster topology from the node at the URL."""
        with map_redis_errors("inspect", "Redis"), closing(self._connect()) as client:
            try:
                all_nodes = cluster_nodes(client, self._url)
            except ResponseError as exc:
                if "cluster support disabled" not in str(exc):
                    raise
                hint = (
                    "Replication between regions needs Redis Cluster. Use a cluster, or restore Redis from its backup."
                )
                raise errors.Unsupported("inspect", "Redis", "this Redis is not a cluster", hint) from exc
        myself = next(node for node in all_nodes if "myself" in node.flags)
        live_nodes = [node for node in all_nodes if "fail" not in node.flags]
        self._nodes = [node for node in live_nodes if node.is_passive is myself.is_passive]
        self._others = [node for node in live_nodes if node.is_passive is not myself.is_passive]
        self._owners = [node for node in all_nodes if node.slots]
        self._copied = {node.master_id for node in all_nodes if node.is_passive}

    def role(self) -> tuple[Role, str]:
        """Return whether this region's nodes are the primary or replicas, and any reason they cannot take over."""
        local_ids = {node.node_id for node in self._nodes}
        master_ids = {node.master_id for node in self._nodes}
        remote_masters = [owner for owner in self._owners if owner.node_id not in local_ids]
        if not remote_masters:
            return Role.PRIMARY, ""
        uncovered = [owner for owner in remote_masters if owner.node_id not in master_ids]
        problem = f"no replica in this region for {len(uncovered)} of {len(self._owners)} masters" if uncovered else ""
        return Role.COPY, problem

    def take_over(self, *, is_planned: bool = False) -> None:
        """Promote one replica in this region for each master that is in another region.

        Args:
            is_planned: Whether the masters are still running. If so, each master pauses writes until its replica has
                caught up. If not, the masters are not contacted, and their writes must already be blocked.
        """
        local_ids = {node.node_id for node in self._nodes}
        for node in [*self._nodes, *(self._others if is_planned else ())]:
            self._configure(node, *NO_REPLICA_MIGRATION)
        for owner in [owner for owner in self._owners if owner.node_id not in local_ids]:
            copies = [node for node in self._nodes if node.master_id == owner.node_id]
            if copies:
                self._promote(max(copies, key=self._replication_offset), is_planned)
            elif is_planned:
                cause = "this master has no replica in the new region"
                hint = f"On a spare node in the new region, run CLUSTER REPLICATE {owner.node_id}."
                raise errors.HeldError("take over from", f"Redis {owner.host}:{owner.port}", cause, hint)

    def stop_replicating(self) -> None:
        """Promote a single server, which is not part of a cluster, if it is a replica."""
        with map_redis_errors("promote", "Redis"), closing(self._connect()) as client:
            if client.info("replication")["role"] != "master":
                client.execute_command("REPLICAOF", "NO", "ONE")

    def restrict_failover_to_region(self) -> None:
        """Enable automatic failover for this region's nodes, and disable it for all others.

        Waits until gossip has spread the flags, because until then nodes would be assigned to the wrong region.
        """
        local_ids = {node.node_id for node in self._nodes}
        for node in self._others:
            self._configure(node, "cluster-replica-no-failover", "yes")
        for node in self._nodes:
            self._configure(node, "cluster-replica-no-failover", "no")

        started_at = time.monotonic()
        while {node.node_id: node.is_passive for node in self._nodes} != dict.fromkeys(local_ids, False):
            if time.monotonic() - started_at > GOSSIP_SECONDS:
                return
            time.sleep(POLL_SECONDS)
            self.refresh()

    def _configure(self, node: ClusterNode, name: str, value: str) -> None:
        """Change a setting and persist it, as far as the node permits."""
        with suppress(errors.TieringError), map_redis_errors("configure", f"{node.host}:{node.port}"):
            self._client(node).config_set(name, value)
            self._client(node).config_rewrite()

    def _replication_offset(self, node: ClusterNode) -> int:
        with map_redis_errors("inspect", f"{node.host}:{node.port}"):
            return int(self._client(node).info("replication").get("slave_repl_offset", 0))

    def _promote(self, node: ClusterNode, is_planned: bool) -> None:
        """Promote a replica and wait until it reports itself as a master."""
        with map_redis_errors("promote", f"{node.host}:{node.port}"):
            for _ in range(ATTEMPTS):
                self._client(node).execute_command("CLUSTER", "FAILOVER", *([] if is_planned else ["TAKEOVER"]))
                if not wait_while(lambda: self._role_of(node) != "master", FAILOVER_SECONDS, POLL_SECONDS):
                    return
        cause = "the other masters did not authorize the failover"
        raise errors.StoreUnavailable("promote", f"{node.host}:{node.port}", cause, "Run the command again.")

    def send_to_masters(self, *command: object, only_copied: bool = False) -> None:
        """Send a command to every Redis master in this region.

        With `only_copied`, the command goes only to masters that allow automatic failover and have a replica that does
        not allow it. Regions are told apart by that setting (`cluster-replica-no-failover`). After a failover, both
        regions may have the same value, so that the other region's masters appear to be local. `only_copied` excludes
        those masters.
        """
        for node in self._nodes:
            is_copied = node.node_id in self._copied and not node.is_passive
            if node.slots and (is_copied or not only_copied):
                with map_redis_errors("send to", f"{node.host}:{node.port}"):
                    self._client(node).execute_command(*command)

    def xrevrange(self, key: str, count: int) -> Any:
        """Read the end of a stream from the node in this region that has it, master or replica."""
        node = self._node_for_slot(int(self._client(self._nodes[0]).execute_command("CLUSTER", "KEYSLOT", key)))
        return self._client(node).xrevrange(key, count=count)

    def close(self) -> None:
        """Close the connections."""
        while self._clients:
            self._clients.popitem()[1].close()

    def _role_of(self, node: ClusterNode) -> str:
        return str(self._client(node).info("replication")["role"])

    def _node_for_slot(self, slot: int) -> ClusterNode:
        owner = None
        for candidate in self._owners:
            if any(first <= slot <= last for first, last in candidate.slots):
                owner = candidate
                break
        nodes = [node for node in self._nodes if owner and owner.node_id in (node.node_id, node.master_id)]
        if not nodes:
            raise errors.StoreUnavailable(
                "read",
                "Redis",
                f"hash slot {slot} is on no node of this region",
                "Give every Redis master a replica in this region.",
            )

        # Prefer the master, because a replica may still be loading its data.
        return max(nodes, key=lambda node: node is owner)

    def _client(self, node: ClusterNode) -> Any:
        if node.node_id not in self._clients:
            client = self._connect(node)
            client.execute_command("READONLY")  # per connection: a replica then serves reads instead of redirecting
            self._clients[node.node_id] = client
        return self._clients[node.node_id]

    def _connect(self, node: ClusterNode | None = None) -> Any:
        url = self._url if node is None else node_url(self._url, node)
        return connect_node(url, TIMEOUT_SECONDS, single_connection_client=True)


class RegionRedisBeats(RedisBeats):
    """Reads the heartbeats (timestamped test records) that were replicated to one region's Redis nodes."""

    def __init__(self, name: str, redis: RegionRedis) -> None:
        super().__init__(name, SecretStr(""))
        self._redis = redis

    @override
    def _get_client(self) -> Any:
        return self._redis
