"""The Redis Cluster of the stack: three masters or more with a replica each, as a cache (LRU) that survives restarts.

Does not: share out slots among masters that were added (scaling/redis.py).
"""

from __future__ import annotations

import itertools
import re
import shutil
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from redis import Redis
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, RedisError
from redis.retry import Retry

from tiering.embedded.errors import StackError
from tiering.embedded.processes import Command, bare_environment
from tiering.embedded.programs import program_path
from tiering.embedded.progress import Progress
from tiering.embedded.state import State, write_private
from tiering.model.hash_slots import SLOTS
from tiering.stores.redis.topology import Node, cluster_nodes

MASTERS = 3
NODES = 2 * MASTERS
AGAIN_SECONDS = 4.0
"""Longer than the node timeout, after which an introduction that was not answered is forgotten."""

QUIET_SECONDS, QUIET_SECONDS_MAX = 1.0, 30.0
"""A node that goes away is not asked for so long; one that somebody goes on asking ends all the same."""

# The password stands in a file of mode 0600, not on the command line.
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
maxmemory 64mb
maxmemory-policy volatile-lru
save 300 100 60 10000
appendonly yes
appendfsync everysec
repl-diskless-sync-delay 0
repl-ping-replica-period 1
daemonize no
"""


PASSIVE = "cluster-replica-no-failover yes\ncluster-allow-reads-when-down yes\ncluster-migration-barrier 99\n"
"""Never elected, readable when all masters are lost, and each stays with its own master."""


class RedisCluster:
    """Redis-server processes that form one cluster; nodes 1 to 3 begin as masters, 4 to 6 as their replicas.

    Of those that were added, 7 begins as a master and 8 as its replica, and so on. `is_passive`: another region has the
    masters, and none of these takes over by itself.
    """

    name = "redis"

    def __init__(self, state: State, *, is_passive: bool = False) -> None:
        self._state, self.is_passive = state, is_passive

    @property
    def pairs(self) -> int:
        """How many masters there are to be, each with a replica."""
        file = self._state.directory / "redis" / "pairs"
        return int(file.read_text()) if file.exists() else MASTERS

    def set_pairs(self, count: int) -> None:
        """Have another number of pairs: at the next `settle` those that are new join, and the others are forgotten."""
        write_private(self._state.directory / "redis" / "pairs", f"{count}\n")

    def newest(self, pairs: int) -> list[str]:
        """Name the nodes of the pairs that were added last."""
        return self._nodes[-2 * pairs :]

    def part(self, pairs: int) -> tuple[int, ...]:
        """Prepare the pairs that were added last for going away; return their ports.

        Once they have no slots, these nodes would else follow other masters, and copy all that those have.
        """
        name = "cluster-allow-replica-migration"
        for node in self.newest(pairs):
            with self.connect(node) as connection:
                if connection.config_get(name):  # Redis 7 or later
                    connection.config_set(name, "no")
        return tuple(self._state.port(node) for node in self.newest(pairs))

    def wait_unasked(self, pairs: int) -> None:
        """Wait until nobody asks the pairs that were added last for keys, which others have by now.

        Whoever asks is told so, and learns from it: what is under way when a node ends would fail.
        """
        began = quiet_since = time.monotonic()
        before: list[object] = []
        while (now := time.monotonic()) - quiet_since < QUIET_SECONDS and now - began < QUIET_SECONDS_MAX:
            asked = [self._redirections(node) for node in self.newest(pairs)]
            if asked != before:
                before, quiet_since = asked, now
            time.sleep(QUIET_SECONDS / 10)

    def _redirections(self, node: str) -> object:
        with self.connect(node) as connection:
            return connection.info("errorstats").get("errorstat_MOVED")

    @property
    def _nodes(self) -> list[str]:
        return [f"redis-{number}" for number in range(1, 2 * self.pairs + 1)]

    @property
    def port_names(self) -> tuple[str, ...]:
        """The names under which its ports are recorded."""
        return tuple(f"{node}{kind}" for node in self._nodes for kind in ("", ".bus"))

    @property
    def url(self) -> str:
        """The URL of the first node; a cluster client finds the others through it."""
        return f"redis://:{self._state.secret('redis')}@127.0.0.1:{self._state.port(self._nodes[0])}/0"

    def connect(self, node: str) -> Redis:
        """Open a plain connection to one node, e.g. "redis-2"; nothing is sent twice, as not all may be."""
        client, former = self._connect(node, self._state.secret("redis")), self._state.former_secret("redis")
        if former is not None:  # it is being changed
            try:
                client.ping()
            except AuthenticationError:
                return self._connect(node, former)
        return client

    def _connect(self, node: str, password: str) -> Redis:
        port, once = self._state.port(node), Retry(NoBackoff(), 0)
        return Redis(port=port, password=password, socket_timeout=10, retry=once, decode_responses=True)

    def prepare(self) -> None:
        """Write every node's configuration; with new ports, bring the nodes' own memory of each other in line."""
        self._write_configurations()
        self._forget_old_ports()

    def _write_configurations(self) -> None:
        for node in self._nodes:
            directory = self._directory(node)
            directory.mkdir(parents=True, exist_ok=True)
            ports = {"port": self._state.port(node), "bus": self._state.port(f"{node}.bus")}
            text = CONFIGURATION.format(**ports, directory=directory, password=self._state.secret("redis"))
            write_private(directory / "redis.conf", text + PASSIVE * self.is_passive)

    def commands(self) -> Sequence[Command]:
        """Start six servers."""
        server, environment = program_path(self._state, "redis"), bare_environment(self._state.directory)
        logs = self._state.directory / "logs"
        return [
            Command(node, [server, self._directory(node) / "redis.conf"], logs / f"{node}.log", environment)
            for node in self._nodes
        ]

    def is_ready(self) -> bool:
        """Ask every node, not only one."""
        try:
            return all(self._call(node, "PING") for node in self._nodes)
        except RedisError:
            return False

    def adopt(self, tell_clients: Callable[[], None]) -> None:
        """Change the password of every node; both are valid while clients are notified. Connections stay open."""
        self._write_configurations()
        password, nodes = self._state.secret("redis"), [self.connect(node) for node in self._nodes]
        for node in nodes:
            node.execute_command("ACL", "SETUSER", "default", f">{password}")  # type: ignore[no-untyped-call]
        for node in nodes:
            node.config_set("masterauth", password)
        tell_clients()
        for node in nodes:
            node.config_set("requirepass", password)
            node.close()

    def settle(self) -> None:
        """Form the cluster the first time; always wait until every node says that it works.

        Raises:
            StackError: the nodes did not agree in time.
        """
        formed = self._state.directory / "redis" / "formed"
        if not formed.exists():
            self._form()
            formed.touch()
        if len(self._nodes) > NODES:
            self._join()
        self._forget_removed()
        self._wait("join", self._is_settled)

    def _form(self) -> None:
        """Make one cluster of six nodes, whatever a crash in here left of it (a cache: nothing to lose)."""
        first = self._nodes[:NODES]
        for number, node in enumerate(first, start=1):
            self._call(node, "FLUSHALL")
            self._call(node, "CLUSTER", "RESET", "HARD")
            # An epoch of its own for each saves the seconds in which masters sort out a collision.
            self._call(node, "CLUSTER", "SET-CONFIG-EPOCH", number)
        self._introduce(first[1:])
        self._wait_all_know(first)
        bounds = [SLOTS * index // MASTERS for index in range(MASTERS + 1)]
        for index, node in enumerate(self._nodes[:MASTERS]):
            self._call(node, "CLUSTER", "ADDSLOTSRANGE", bounds[index], bounds[index + 1] - 1)
            replica = self._nodes[MASTERS + index]
            self._call(replica, "CLUSTER", "REPLICATE", str(self._call(node, "CLUSTER", "MYID")))

    def _join(self) -> None:
        """Take those in that were added and do not belong to it yet."""
        self._introduce([node for node in self._nodes[NODES:] if int(self._info(node)["cluster_known_nodes"]) == 1])
        self._wait_all_know(self._nodes)
        for master, replica in zip(self._nodes[NODES::2], self._nodes[NODES + 1 :: 2], strict=True):
            # One that took over from the other is a master, too, and the other then a replica.
            if all(self._role(node) == "master" for node in (master, replica)):
                self._call(replica, "CLUSTER", "REPLICATE", str(self._call(master, "CLUSTER", "MYID")))
        # Who takes a replica for a master without slots would have it given some.
        self._wait("follow", lambda node: self._masters_seen(node) <= self.pairs)

    def _known_nodes(self, node: str) -> list[Node]:
        with self.connect(node) as connection:
            return cluster_nodes(connection)

    def _masters_seen(self, node: str) -> int:
        return sum("master" in peer.flags and "fail" not in peer.flags for peer in self._known_nodes(node))

    def _forget_removed(self) -> None:
        """Have every node forget those that were taken away; while one knows them, it would tell the others again."""
        numbers = itertools.count(2 * self.pairs + 1)
        removed = list(itertools.takewhile(lambda node: self._state.known_port(node), (f"redis-{n}" for n in numbers)))
        ports = {self._state.known_port(node) for node in removed}
        for node in self._nodes if removed else ():
            for peer in self._known_nodes(node):
                if peer.port in ports:
                    self._call(node, "CLUSTER", "FORGET", peer.node_id)
        for node in removed:
            shutil.rmtree(self._directory(node), ignore_errors=True)
        self._state.drop_ports(*(f"{node}{kind}" for node in removed for kind in ("", ".bus")))

    def _wait_all_know(self, nodes: Sequence[str]) -> None:
        """Wait until each has heard of all the others."""
        self._wait(
            "meet",
            lambda node: int(self._info(node)["cluster_known_nodes"]) >= len(nodes),
            partial(self._introduce, nodes[1:]),
            nodes,
        )

    def _introduce(self, nodes: Sequence[str]) -> None:
        """Tell the first node of others; may be done again."""
        for node in nodes:
            port, bus = self._state.port(node), self._state.port(f"{node}.bus")
            self._call(self._nodes[0], "CLUSTER", "MEET", "127.0.0.1", port, bus)

    def _is_settled(self, node: str) -> bool:
        info = self._info(node)
        with self.connect(node) as connection:
            role = connection.info("replication")
        linked = role["role"] == "master" or role["master_link_status"] == "up"
        whole = info["cluster_state"] == "ok" and int(info["cluster_slots_ok"]) == SLOTS
        masters = int(info["cluster_size"]) >= MASTERS and int(info["cluster_known_nodes"]) >= len(self._nodes)
        return linked and whole and masters

    def _role(self, node: str) -> str:
        with self.connect(node) as connection:
            return str(connection.info("replication")["role"])

    def _wait(
        self,
        what: str,
        test: Callable[[str], bool],
        again: Callable[[], None] = lambda: None,
        nodes: Sequence[str] | None = None,
    ) -> None:
        """Wait until the test is true of every node; do `again` now and then what Redis forgets when it is held up."""
        progress = Progress(self._pids)
        done_at = time.monotonic()
        while True:
            try:
                if time.monotonic() - done_at > AGAIN_SECONDS:
                    again()
                    done_at = time.monotonic()
                waiting = [node for node in nodes or self._nodes if not test(node)]
            except RedisError as exc:
                waiting = [str(exc)]
            if not waiting:
                return
            if cause := progress.stalled():
                raise StackError(what, "redis", f"{cause}, and these are not there yet: {waiting}")
            progress.pause()

    def _pids(self) -> list[int]:
        return [process.pid for process in map(self._state.process, self._nodes) if process is not None]

    def _info(self, node: str) -> dict[str, str]:
        return dict(line.split(":", 1) for line in str(self._call(node, "CLUSTER", "INFO")).split())

    def _call(self, node: str, *words: str | int) -> object:
        with self.connect(node) as connection:
            return connection.execute_command(*words)

    def _forget_old_ports(self) -> None:
        """Put today's ports where the nodes remember each other by earlier ones."""
        files = {node: self._directory(node) / "nodes.conf" for node in self._nodes}
        memory = {node: file.read_text() for node, file in files.items() if file.exists()}
        changed = {}
        for node, text in memory.items():
            if found := re.search(r":(\d+@\d+)\S* \S*myself", text):
                changed[found[1]] = f"{self._state.port(node)}@{self._state.port(f'{node}.bus')}"
        for node, text in memory.items():
            new = re.sub(r"(?<=:)\d+@\d+", lambda match: changed.get(match[0], match[0]), text)
            if new != text:
                files[node].write_text(new)

    def _directory(self, node: str) -> Path:
        return self._state.directory / "redis" / node
