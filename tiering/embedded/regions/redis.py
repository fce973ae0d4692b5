"""Run the Redis replicas of a simulated second region.

The replicas belong to the primary region's cluster, but never take over automatically. Cluster nodes connect to each
other at their announced addresses, so Redis traffic bypasses the proxy that simulates the network between the regions.
"""

from __future__ import annotations

from typing import override

from tiering.embedded.redis_cluster import MASTERS, RedisCluster
from tiering.embedded.state import StackState


class RedisReplicas(RedisCluster):
    """The Redis servers of a simulated second region: one replica for each master in the primary region.

    Args:
        state: The saved state of the embedded servers in the replicas' region.
        primary_state: The saved state of the embedded servers in the masters' region.
    """

    def __init__(self, state: StackState, primary_state: StackState) -> None:
        super().__init__(state, is_passive=True)
        self._home_state = primary_state

    @property
    @override
    def _nodes(self) -> list[str]:
        return [f"redis-{number}" for number in range(1, MASTERS + 1)]

    @override
    def _form_cluster(self) -> None:
        """Join the cluster and replicate one master each. The nodes are reset first, in case an attempt crashed."""
        for node in self._nodes:
            if self._info(node, "replication")["role"] == "master":
                self._call(node, "FLUSHALL")
            self._call(node, "CLUSTER", "RESET", "HARD")
        self._meet_primary_region()
        self._wait_for_nodes("meet", lambda node: len(self._masters(node)) >= MASTERS, self._meet_primary_region)
        for node, master in zip(self._nodes, sorted(self._masters(self._nodes[0])), strict=False):
            self._call(node, "CLUSTER", "REPLICATE", master)

    def _meet_primary_region(self) -> None:
        port = self._home_state.port("redis-1")
        bus = self._home_state.port("redis-1.bus")
        for node in self._nodes:
            self._call(node, "CLUSTER", "MEET", "127.0.0.1", port, bus)

    @override
    def _is_healthy(self, node: str) -> bool:
        return self._is_master_or_linked(node)

    def _masters(self, node: str) -> list[str]:
        """Return the IDs of the masters that own slots and that a node is connected to."""
        peers = self._known_nodes(node)
        return [peer.node_id for peer in peers if "master" in peer.flags and peer.slots and peer.is_connected]
