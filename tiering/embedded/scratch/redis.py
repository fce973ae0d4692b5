"""Isolated Redis masters, without replicas, that load RDB snapshots or append-only files (AOF)."""

from __future__ import annotations

import math
import secrets
import shutil
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from pydantic import SecretStr
from redis import Redis
from redis.exceptions import RedisError

from tiering.embedded.binaries import find_redis_server
from tiering.embedded.errors import StackError
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ProcessIdentity, ServerCommand, bare_environment, stop, wait_ready
from tiering.embedded.progress import WaitProgress
from tiering.embedded.redis_cluster import MEET_AGAIN_SECONDS, cluster_info, connect_node
from tiering.embedded.scratch.directories import scratch_directory, spawn_scratch
from tiering.embedded.state import write_private
from tiering.model.hash_slots import SLOTS
from tiering.stores.redis.topology import own_node

# A snapshot needs `appendonly no`: otherwise the server starts from an empty AOF and ignores the snapshot.
CONFIGURATION = """\
bind 127.0.0.1
port {port}
dir "{directory}"
requirepass {password}
appendonly {appendonly}
save ""
maxmemory 0
cluster-node-timeout 2000
daemonize no
"""
# A truncated AOF must not load, or the missing writes would go unnoticed.
AOF_CONFIGURATION = """\
appenddirname aof
appendfilename "{name}"
aof-load-truncated no
auto-aof-rewrite-percentage 0
"""
CLUSTER_CONFIGURATION = "cluster-enabled yes\ncluster-port {bus}\ncluster-config-file nodes.conf\n"


@contextmanager
def scratch_redis(
    snapshots: Sequence[Path], slots: Sequence[Sequence[tuple[int, int]]], parent: Path | None = None
) -> Iterator[list[SecretStr]]:
    """Start a master on a copy of each snapshot; yield their URLs in the same order, and stop them afterwards.

    `slots` has each master's inclusive slot ranges. If it is empty, the server runs standalone. A master also keeps
    any other slots that it claims for keys in its snapshot, so that verification can detect them.

    Raises:
        StackError: a server exits, e.g. because its snapshot is damaged, or the masters do not form a cluster.
    """
    password, ports = secrets.token_urlsafe(18), set[int]()
    with scratch_directory(parent, "tiering-scratch-redis-") as directory, ExitStack() as running:
        nodes = [
            _start(running, directory / f"master-{number}", snapshot, password, ports, bool(slots))
            for number, snapshot in enumerate(snapshots)
        ]
        for node in nodes:
            _wait_loaded(*node)
        clients = [client for client, _, _ in nodes]
        if slots:
            _form(clients, [process for _, process, _ in nodes], slots)
        yield [SecretStr(f"redis://:{password}@127.0.0.1:{_port(client)}/0") for client in clients]


def _start(
    running: ExitStack, home: Path, snapshot: Path, password: str, ports: set[int], is_cluster: bool
) -> tuple[Redis, ProcessIdentity, Path]:
    home.mkdir(mode=0o700)
    appended = _place(snapshot, home)
    port = choose_port(ports)
    bus = choose_port(ports | {port})
    ports |= {port, bus}
    text = CONFIGURATION.format(port=port, directory=home, password=password, appendonly="yes" if appended else "no")
    write_private(home / "redis.conf", text + appended + (CLUSTER_CONFIGURATION.format(bus=bus) if is_cluster else ""))
    log = home / "log"
    command = ServerCommand(home.name, [find_redis_server(), home / "redis.conf"], log, bare_environment(home))
    process = spawn_scratch(home.parent, command)
    running.callback(stop, process, signal.SIGTERM, 10.0)
    return running.enter_context(connect_node(port, password, timeout=30)), process, log


def _place(snapshot: Path, home: Path) -> str:
    """Copy an RDB file or an AOF directory to the server's directory; return the configuration that it needs."""
    if snapshot.is_file():
        shutil.copyfile(snapshot, home / "dump.rdb")
        return ""
    shutil.copytree(snapshot, home / "aof")
    name = next((home / "aof").glob("*.manifest")).name.removesuffix(".manifest")
    return AOF_CONFIGURATION.format(name=name)


def _wait_loaded(client: Redis, process: ProcessIdentity, log: Path) -> None:
    def is_loaded() -> bool:
        try:
            return int(client.info("persistence")["loading"]) == 0
        except RedisError:
            return False

    wait_ready("scratch Redis", process, log, is_loaded)


def _form(
    clients: Sequence[Redis], processes: Sequence[ProcessIdentity], slots: Sequence[Sequence[tuple[int, int]]]
) -> None:
    """Assign each master the slots that it does not claim yet, and join the masters into one cluster."""
    for number, (client, ranges) in enumerate(zip(clients, slots, strict=True), start=1):
        claimed = {slot for begin, end in own_node(client).slots for slot in range(begin, end + 1)}
        _call(client, "CLUSTER SET-CONFIG-EPOCH", number)
        missing = [slot for begin, end in ranges for slot in range(begin, end + 1) if slot not in claimed]
        if missing:
            _call(client, "CLUSTER ADDSLOTS", *missing)
    progress, introduced_at = WaitProgress(lambda: [process.pid for process in processes]), -math.inf
    bus = str(clients[0].config_get("cluster-port")["cluster-port"])
    while not all(_is_formed(client, slots) for client in clients):
        if time.monotonic() - introduced_at > MEET_AGAIN_SECONDS:
            for client in clients[1:]:
                _call(client, "CLUSTER MEET", "127.0.0.1", _port(clients[0]), bus)
            introduced_at = time.monotonic()
        if cause := progress.stalled():
            raise StackError("form", "scratch Redis", f"{cause}, and the masters do not agree on the slots")
        progress.pause()


def _call(client: Redis, *words: str | int) -> object:
    return client.execute_command(*words)  # type: ignore[no-untyped-call]


def _port(client: Redis) -> int:
    return int(client.connection_pool.connection_kwargs["port"])


def _is_formed(client: Redis, slots: Sequence[Sequence[tuple[int, int]]]) -> bool:
    """Return whether a node knows all the others and, if every slot is assigned, reports the state `ok`."""
    assigned = sum(end - begin + 1 for ranges in slots for begin, end in ranges)
    info = cluster_info(client)
    return int(info["cluster_known_nodes"]) == len(slots) and (assigned != SLOTS or info["cluster_state"] == "ok")
