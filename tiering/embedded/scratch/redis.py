"""Isolated Redis masters, without replicas, that load RDB snapshots or append-only files (AOF)."""

from __future__ import annotations

import math
import re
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
from tiering.embedded.processes import ProcessIdentity, ServerCommand, bare_environment, stop_process, wait_ready
from tiering.embedded.progress import WaitProgress
from tiering.embedded.redis_cluster import MEET_AGAIN_SECONDS, cluster_info, connect_node
from tiering.embedded.scratch.directories import scratch_directory, spawn_scratch
from tiering.embedded.state import write_private
from tiering.errors import SettingsError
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
    password = secrets.token_urlsafe(18)
    ports = set[int]()
    with scratch_directory(parent, "tiering-scratch-redis-") as directory, ExitStack() as exit_stack:
        nodes = [
            _start_master(exit_stack, directory / f"master-{number}", snapshot, password, ports, bool(slots))
            for number, snapshot in enumerate(snapshots)
        ]
        for node in nodes:
            _wait_loaded(*node)
        clients = [client for client, _, _ in nodes]
        if slots:
            _form_cluster(clients, [process for _, process, _ in nodes], slots)
        yield [SecretStr(f"redis://:{password}@127.0.0.1:{_port(client)}/0") for client in clients]


def _start_master(
    exit_stack: ExitStack, node_dir: Path, snapshot: Path, password: str, ports: set[int], is_cluster: bool
) -> tuple[Redis, ProcessIdentity, Path]:
    node_dir.mkdir(mode=0o700)
    aof_config = _install_snapshot(snapshot, node_dir)
    port = choose_port(ports)
    bus = choose_port(ports | {port})
    ports |= {port, bus}
    text = CONFIGURATION.format(
        port=port, directory=node_dir, password=password, appendonly="yes" if aof_config else "no"
    )
    write_private(
        node_dir / "redis.conf", text + aof_config + (CLUSTER_CONFIGURATION.format(bus=bus) if is_cluster else "")
    )
    log = node_dir / "log"
    command = ServerCommand(
        node_dir.name, [find_redis_server(), node_dir / "redis.conf"], log, bare_environment(node_dir)
    )
    process = spawn_scratch(node_dir.parent, command)
    exit_stack.callback(stop_process, process, signal.SIGTERM, 10.0)
    return exit_stack.enter_context(connect_node(port, password, timeout=30)), process, log


def _install_snapshot(snapshot: Path, node_dir: Path) -> str:
    """Copy an RDB file or an AOF directory to the server's directory; return the configuration that it needs."""
    if snapshot.is_file():
        shutil.copyfile(snapshot, node_dir / "dump.rdb")
        return ""
    shutil.copytree(snapshot, node_dir / "aof")
    name = next((node_dir / "aof").glob("*.manifest")).name.removesuffix(".manifest")
    return AOF_CONFIGURATION.format(name=name)


def _wait_loaded(client: Redis, process: ProcessIdentity, log: Path) -> None:
    def read_status(name: str) -> object:
        try:
            return client.info("persistence").get(name)
        except RedisError:
            return None

    try:
        wait_ready(
            "scratch Redis", process, log, lambda: read_status("loading") == 0,
            lambda: read_status("loading_loaded_bytes"),
        )  # fmt: skip
    except StackError as exc:
        # A backup of a newer server is not damaged, so it must not get the error of a damaged one.
        if refusal := re.search(r"Can't handle RDB format version \d+", log.read_text(errors="replace")):
            hint = "Put the backed-up version's `redis-server` first on PATH, and set TIERING_SERVERS_PREFER_PATH=true."
            raise SettingsError("load", "the Redis backup", f"{find_redis_server()}: {refusal[0]}", hint) from exc
        raise


def _form_cluster(
    clients: Sequence[Redis], processes: Sequence[ProcessIdentity], slots: Sequence[Sequence[tuple[int, int]]]
) -> None:
    """Assign each master the slots that it does not claim yet, and join the masters into one cluster."""
    for number, (client, ranges) in enumerate(zip(clients, slots, strict=True), start=1):
        own_slots = {slot for begin, end in own_node(client).slots for slot in range(begin, end + 1)}
        _run_command(client, "CLUSTER SET-CONFIG-EPOCH", number)
        new_slots = [slot for begin, end in ranges for slot in range(begin, end + 1) if slot not in own_slots]
        if new_slots:
            _run_command(client, "CLUSTER ADDSLOTS", *new_slots)
    progress = WaitProgress(lambda: [process.pid for process in processes])
    introduced_at = -math.inf
    bus = str(clients[0].config_get("cluster-port")["cluster-port"])
    while not all(_is_formed(client, slots) for client in clients):
        if time.monotonic() - introduced_at > MEET_AGAIN_SECONDS:
            for client in clients[1:]:
                _run_command(client, "CLUSTER MEET", "127.0.0.1", _port(clients[0]), bus)
            introduced_at = time.monotonic()
        if cause := progress.stall_reason():
            raise StackError("form", "scratch Redis", f"{cause}, and the masters do not agree on the slots")
        progress.pause()


def _run_command(client: Redis, *words: str | int) -> object:
    return client.execute_command(*words)  # type: ignore[no-untyped-call]


def _port(client: Redis) -> int:
    return int(client.connection_pool.connection_kwargs["port"])


def _is_formed(client: Redis, slots: Sequence[Sequence[tuple[int, int]]]) -> bool:
    """Return whether a node knows all the others and, if every slot is assigned, reports the state `ok`."""
    slot_count = sum(end - begin + 1 for ranges in slots for begin, end in ranges)
    info = cluster_info(client)
    return int(info["cluster_known_nodes"]) == len(slots) and (slot_count != SLOTS or info["cluster_state"] == "ok")
