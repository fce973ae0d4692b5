"""Third copies of the stack's Redis masters: members of its cluster that never take over by themselves.

Members of one cluster reach each other directly, by the addresses that they tell: the line is not between them.
"""

from __future__ import annotations

from typing_extensions import override

from tiering.embedded.redis_cluster import MASTERS, RedisCluster
from tiering.embedded.state import State


class RedisCopies(RedisCluster):
    """One copy of each master of another region's cluster.

    Args:
        state: of their own region.
        home: the cluster that they belong to.
        home_state: of its region.
    """

    def __init__(self, state: State, home: RedisCluster, home_state: State) -> None:
        super().__init__(state, is_passive=True)
        self._home, self._home_state = home, home_state

    @property
    @override
    def _nodes(self) -> list[str]:
        return [f"redis-{number}" for number in range(1, MASTERS + 1)]

    @override
    def _form(self) -> None:
        """Join the cluster, and follow a master each; whatever a crash in here left is cleared."""
        for node in self._nodes:
            if self.connect(node).info("replication")["role"] == "master":
                self._call(node, "FLUSHALL")
            self._call(node, "CLUSTER", "RESET", "HARD")
        self._meet_home()
        self._wait("meet", lambda node: len(self._masters(node)) >= MASTERS, self._meet_home)
        for node, master in zip(self._nodes, sorted(self._masters(self._nodes[0])), strict=False):
            self._call(node, "CLUSTER", "REPLICATE", master)

    def _meet_home(self) -> None:
        port, bus = self._home_state.port("redis-1"), self._home_state.port("redis-1.bus")
        for node in self._nodes:
            self._call(node, "CLUSTER", "MEET", "127.0.0.1", port, bus)

    @override
    def _is_settled(self, node: str) -> bool:
        role = self.connect(node).info("replication")
        return bool(role["role"] == "master" or role["master_link_status"] == "up")

    def _masters(self, node: str) -> list[str]:
        """List the masters with slots that a node knows of and hears, by their names."""
        peers = self._known_nodes(node)
        return [peer.node_id for peer in peers if "master" in peer.flags and peer.slots and peer.is_connected]
