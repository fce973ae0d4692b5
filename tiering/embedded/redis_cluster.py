"""Run Tiering's embedded Redis Cluster, a persistent LRU cache with three or more masters that have one replica each.

A newly added master has no hash slots until the package `scaling` assigns some to it.
"""

from __future__ import annotations

import itertools
import re
import shutil
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tiering.embedded.errors import StackError
from tiering.embedded.processes import ServerCommand, bare_environment
from tiering.embedded.programs import program_path
from tiering.embedded.progress import WaitProgress
from tiering.embedded.state import StackState, write_private
from tiering.model.hash_slots import SLOTS
from tiering.settings import load_server_settings
from tiering.stores.redis.topology import ClusterNode, cluster_nodes

if TYPE_CHECKING:  # functions import the driver: a stack without this server, and `tiering status`, do not need it
    from redis import Redis

MASTERS = 3
NODES = 2 * MASTERS
MEET_AGAIN_SECONDS = 4.0
"""Longer than the node timeout, after which Redis abandons an unanswered CLUSTER MEET."""

QUIET_SECONDS = 1.0
QUIET_SECONDS_MAX = 30.0
"""A node is removed after QUIET_SECONDS without requests, or after QUIET_SECONDS_MAX at the latest."""

# The password is in a file of mode 0600, not on the command line.
CONFIGURATION = """\
bind 127.0.0.1
port {port}
cluster-enabled yes
cluster-port {bus}
cluster-config-file nodes.conf
cluster-node-timeout 3000
cluster-require-full-coverage no
dir "{directory}"
requirepass {password}
masterauth {password}
maxmemory {settings.redis_maxmemory}
maxmemory-policy {settings.redis_maxmemory_policy}
save 300 100 60 10000
appendonly yes
appendfsync everysec
repl-diskless-sync-delay 0
repl-ping-replica-period 1
daemonize no
"""


PASSIVE = "cluster-replica-no-failover yes\ncluster-allow-reads-when-down yes\ncluster-migration-barrier 99\n"
"""The Redis settings for a node that is never promoted automatically, and that serves reads even if all masters are
down.
"""


class RedisCluster:
    """The redis-server processes of one cluster. Nodes 1 to 3 start as masters, and 4 to 6 as their replicas.

    Added nodes come in pairs: 7 starts as a master and 8 as its replica, and so on. With `is_passive`, another region
    has the masters, and these nodes do not fail over automatically.
    """

    name = "redis"

    def __init__(self, state: StackState, *, is_passive: bool = False) -> None:
        self._state = state
        self.is_passive = is_passive

    @property
    def pairs(self) -> int:
        """The configured number of master-replica pairs."""
        file = self._state.directory / "redis" / "pairs"
        return int(file.read_text()) if file.exists() else MASTERS

    def set_pairs(self, count: int) -> None:
        """Configure the number of pairs. The next `provision` adds the new nodes and forgets the removed ones."""
        write_private(self._state.directory / "redis" / "pairs", f"{count}\n")

    def newest_nodes(self, pairs: int) -> list[str]:
        """Return the nodes of the most recently added pairs."""
        return self._nodes[-2 * pairs :]

    def prepare_removal(self, pairs: int) -> tuple[int, ...]:
        """Disable replica migration on the most recently added pairs, and return their ports.

        Once they have no slots, these nodes would otherwise become replicas of other masters and run a full sync.
        """
        name = "cluster-allow-replica-migration"
        for node in self.newest_nodes(pairs):
            with self.connect(node) as connection:
                if connection.config_get(name):  # Redis 7 or later
                    connection.config_set(name, "no")
        return tuple(self._state.port(node) for node in self.newest_nodes(pairs))

    def wait_drained(self, pairs: int) -> None:
        """Wait until clients no longer send requests to the most recently added pairs, which have no slots.

        Clients update their slot maps on MOVED replies. A request that is in flight when a node stops would fail.
        """
        started_at = quiet_since = time.monotonic()
        last_counts: list[object] = []
        while (now := time.monotonic()) - quiet_since < QUIET_SECONDS and now - started_at < QUIET_SECONDS_MAX:
            counts = [self._info(node, "errorstats").get("errorstat_MOVED") for node in self.newest_nodes(pairs)]
            if counts != last_counts:
                last_counts = counts
                quiet_since = now
            time.sleep(QUIET_SECONDS / 10)

    @property
    def _nodes(self) -> list[str]:
        return [f"redis-{number}" for number in range(1, 2 * self.pairs + 1)]

    @property
    def port_names(self) -> tuple[str, ...]:
        """The names under which the Redis nodes' ports are saved in stack.json."""
        return tuple(f"{node}{kind}" for node in self._nodes for kind in ("", ".bus"))

    @property
    def url(self) -> str:
        """The URL of the first node; a cluster client finds the others through it."""
        return f"redis://:{self._state.secret('redis')}@127.0.0.1:{self._state.port(self._nodes[0])}/0"

    def connect(self, node: str) -> Redis:
        """Connect to one Redis node, such as "redis-2". During a password rotation, the former password is tried
        too.
        """
        from redis.exceptions import AuthenticationError

        port = self._state.port(node)
        client = connect_node(port, self._state.secret("redis"))
        old_password = self._state.former_secret("redis")
        if old_password is not None:
            try:
                client.ping()
            except AuthenticationError:
                return connect_node(port, old_password)
        return client

    def prepare(self) -> None:
        """Write every node's configuration, and update the ports in nodes.conf if they have changed."""
        self._write_configurations()
        self._update_known_ports()

    def _write_configurations(self) -> None:
        settings = load_server_settings()
        password = self._state.secret("redis")
        for node in self._nodes:
            directory = self._directory(node)
            directory.mkdir(parents=True, exist_ok=True)
            ports = {"port": self._state.port(node), "bus": self._state.port(f"{node}.bus")}
            text = CONFIGURATION.format(**ports, directory=directory, password=password, settings=settings)
            if self.is_passive:
                text += PASSIVE
            write_private(directory / "redis.conf", text)

    def commands(self) -> Sequence[ServerCommand]:
        """Return the commands that start the nodes."""
        server = program_path(self._state, "redis")
        environment = bare_environment(self._state.directory)
        logs = self._state.directory / "logs"
        return [
            ServerCommand(node, [server, self._directory(node) / "redis.conf"], logs / f"{node}.log", environment)
            for node in self._nodes
        ]

    def is_ready(self) -> bool:
        """Return whether every node responds to PING."""
        from redis.exceptions import RedisError

        try:
            return all(self._call(node, "PING") for node in self._nodes)
        except RedisError:
            return False

    def apply_password(self, notify_clients: Callable[[], None]) -> None:
        """Change the password of every Redis node. Both passwords are valid while clients are notified, and connections
        stay open.
        """
        self._write_configurations()
        password = self._state.secret("redis")
        nodes = [self.connect(node) for node in self._nodes]
        for node in nodes:
            node.execute_command("ACL", "SETUSER", "default", f">{password}")  # type: ignore[no-untyped-call]
        for node in nodes:
            node.config_set("masterauth", password)
        notify_clients()
        for node in nodes:
            node.config_set("requirepass", password)
            node.close()

    def provision(self) -> None:
        """Create the cluster if necessary, apply changes of membership, and wait until every node is healthy.

        Raises:
            StackError: the nodes did not converge.
        """
        marker = self._state.directory / "redis" / "formed"
        if not marker.exists():
            self._form_cluster()
            marker.touch()
        if len(self._nodes) > NODES:
            self._join_new_pairs()
        self._forget_removed()
        self._wait_for_nodes("join", self._is_healthy)

    def _form_cluster(self) -> None:
        """Form a cluster from the first six nodes.

        The nodes are reset first, in case an earlier attempt crashed. Their data is only a cache.
        """
        initial_nodes = self._nodes[:NODES]
        for number, node in enumerate(initial_nodes, start=1):
            if self._info(node, "replication")["role"] == "master":  # the reset empties a replica
                self._call(node, "FLUSHALL")
            self._call(node, "CLUSTER", "RESET", "HARD")
            # Distinct epochs save the seconds that masters need to resolve an epoch collision.
            self._call(node, "CLUSTER", "SET-CONFIG-EPOCH", number)
        self._meet_nodes(initial_nodes[1:])
        self._wait_until_met(initial_nodes)
        bounds = [SLOTS * index // MASTERS for index in range(MASTERS + 1)]
        for index, node in enumerate(self._nodes[:MASTERS]):
            self._call(node, "CLUSTER", "ADDSLOTSRANGE", bounds[index], bounds[index + 1] - 1)
            replica = self._nodes[MASTERS + index]
            self._call(replica, "CLUSTER", "REPLICATE", str(self._call(node, "CLUSTER", "MYID")))

    def _join_new_pairs(self) -> None:
        """Add the new pairs to the cluster."""
        self._meet_nodes([node for node in self._nodes[NODES:] if self._known_count(node) == 1])
        self._wait_until_met(self._nodes)
        for master, replica in zip(self._nodes[NODES::2], self._nodes[NODES + 1 :: 2], strict=True):
            # After a failover the roles in a pair are swapped; only two masters need setting up.
            if all(self._info(node, "replication")["role"] == "master" for node in (master, replica)):
                self._call(replica, "CLUSTER", "REPLICATE", str(self._call(master, "CLUSTER", "MYID")))
        # A replica that a node still sees as an empty master could be assigned slots.
        self._wait_for_nodes("replicate", lambda node: self._masters_seen(node) <= self.pairs)

    def _known_nodes(self, node: str) -> list[ClusterNode]:
        with self.connect(node) as connection:
            return cluster_nodes(connection)

    def _masters_seen(self, node: str) -> int:
        return sum("master" in peer.flags and "fail" not in peer.flags for peer in self._known_nodes(node))

    def _forget_removed(self) -> None:
        """Make every remaining node forget the removed nodes, with CLUSTER FORGET.

        Any node that still knew a removed node would reintroduce it through gossip.
        """
        numbers = itertools.count(2 * self.pairs + 1)
        old_nodes = list(
            itertools.takewhile(lambda node: self._state.known_port(node), (f"redis-{n}" for n in numbers))
        )
        ports = {self._state.known_port(node) for node in old_nodes}
        for node in self._nodes if old_nodes else ():
            for peer in self._known_nodes(node):
                if peer.port in ports:
                    self._call(node, "CLUSTER", "FORGET", peer.node_id)
        for node in old_nodes:
            shutil.rmtree(self._directory(node), ignore_errors=True)
        self._state.drop_ports(*(f"{node}{kind}" for node in old_nodes for kind in ("", ".bus")))

    def _wait_until_met(self, nodes: Sequence[str]) -> None:
        """Wait until each of the nodes knows all the others."""
        meet_again = partial(self._meet_nodes, nodes[1:])
        self._wait_for_nodes("meet", lambda node: self._known_count(node) >= len(nodes), meet_again, nodes)

    def _meet_nodes(self, nodes: Sequence[str]) -> None:
        """Send the first node a CLUSTER MEET for each of these nodes. Idempotent."""
        for node in nodes:
            port = self._state.port(node)
            bus = self._state.port(f"{node}.bus")
            self._call(self._nodes[0], "CLUSTER", "MEET", "127.0.0.1", port, bus)

    def _is_healthy(self, node: str) -> bool:
        with self.connect(node) as connection:
            info = cluster_info(connection)
        has_all_slots = info["cluster_state"] == "ok" and int(info["cluster_slots_ok"]) == SLOTS
        has_masters = int(info["cluster_size"]) >= MASTERS and int(info["cluster_known_nodes"]) >= len(self._nodes)
        return has_all_slots and has_masters and self._is_master_or_linked(node)

    def _is_master_or_linked(self, node: str) -> bool:
        replication = self._info(node, "replication")
        return bool(replication["role"] == "master" or replication["master_link_status"] == "up")

    def _wait_for_nodes(
        self,
        operation: str,
        test: Callable[[str], bool],
        repeat: Callable[[], None] = lambda: None,
        nodes: Sequence[str] | None = None,
    ) -> None:
        """Wait until `test` holds for every node. `repeat` periodically repeats commands that Redis may abandon."""
        from redis.exceptions import RedisError

        progress = WaitProgress(partial(self._state.pids, self._nodes))
        repeated_at = time.monotonic()
        while True:
            try:
                if time.monotonic() - repeated_at > MEET_AGAIN_SECONDS:
                    repeat()
                    repeated_at = time.monotonic()
                pending_nodes = [node for node in nodes or self._nodes if not test(node)]
            except RedisError as exc:
                pending_nodes = [str(exc)]
            if not pending_nodes:
                return
            if cause := progress.stall_reason():
                raise StackError(operation, "redis", f"{cause}, still waiting for {', '.join(pending_nodes)}")
            progress.pause()

    def _known_count(self, node: str) -> int:
        with self.connect(node) as connection:
            return int(cluster_info(connection)["cluster_known_nodes"])

    def _info(self, node: str, section: str) -> dict[str, Any]:
        with self.connect(node) as connection:
            return dict(connection.info(section))

    def _call(self, node: str, *words: str | int) -> object:
        with self.connect(node) as connection:
            return connection.execute_command(*words)

    def _update_known_ports(self) -> None:
        """Replace the nodes' earlier ports with the current ones in every nodes.conf."""
        files = {node: self._directory(node) / "nodes.conf" for node in self._nodes}
        configs = {node: file.read_text() for node, file in files.items() if file.exists()}
        new_ports = {}
        for node, text in configs.items():
            if own_line := re.search(r":(\d+@\d+)\S* \S*myself", text):
                new_ports[own_line[1]] = f"{self._state.port(node)}@{self._state.port(f'{node}.bus')}"
        for node, text in configs.items():
            new_text = re.sub(r"(?<=:)\d+@\d+", lambda match: new_ports.get(match[0], match[0]), text)
            if new_text != text:
                files[node].write_text(new_text)

    def _directory(self, node: str) -> Path:
        return self._state.directory / "redis" / node


def connect_node(port: int, password: str, timeout: float = 10) -> Redis:
    """Create a client for a local node. It never retries, because cluster commands are not all idempotent."""
    from redis import Redis
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    return Redis(
        port=port, password=password, socket_timeout=timeout, retry=Retry(NoBackoff(), 0), decode_responses=True
    )


def cluster_info(client: Redis) -> dict[str, str]:
    """Return the fields of CLUSTER INFO."""
    reply = client.execute_command("CLUSTER", "INFO")  # type: ignore[no-untyped-call]
    return dict(line.split(":", 1) for line in str(reply).split())
