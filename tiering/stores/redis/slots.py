"""Read which master owns each Redis Cluster slot, measure the slots' CPU cost, and migrate slots without downtime.

Each key migrates atomically, and clients are redirected with ASK meanwhile. An interrupted migration is found in the
cluster's own state and resumed.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any

from pydantic import SecretStr
from redis import Redis
from redis.backoff import NoBackoff
from redis.exceptions import ResponseError
from redis.retry import Retry

from tiering import errors
from tiering.model.hash_slots import SLOTS
from tiering.stores.redis.errors import connect_node, map_redis_errors, tls_options
from tiering.stores.redis.topology import ClusterMaster, ClusterTopology, cluster_nodes, node_url, own_node
from tiering.stores.redis.urls import parse_redis_url

SLOTS_AT_ONCE = 256
KEYS_AT_ONCE = 256
KEYS_AT_FIRST = 16
PAUSE_SECONDS = 0.01
"""The longest that one MIGRATE batch should block the source master. After a slower one, the batch size is halved."""

MIGRATE_MS = 5000
REPLICA_MS = 100
_STATISTICS = "cluster-slot-stats-enabled"

Move = tuple[int, ClusterMaster, ClusterMaster]
"""One slot migration: the slot, the master that it leaves, and the master that receives it."""


def read_topology(url: SecretStr, *, with_empty: bool = False) -> ClusterTopology:
    """Read the topology from a server and, in a cluster, from every master. `with_empty` adds masters without slots.

    Raises:
        StoreUnavailable: a master does not respond or is flagged as failed.
        AccessDenied: the password is wrong.
    """
    with map_redis_errors("inspect", "Redis"), closing(connect_node(url)) as client:
        info = client.info("server") | client.info("cluster")
        version = str(info["redis_version"])
        if not int(info.get("cluster_enabled", 0)):
            host, port = parse_redis_url(url).seeds[0]
            server = ClusterMaster(str(info["run_id"]), host, port, 0, ())
            return ClusterTopology(False, 0, (server,), (), version)
        masters = _list_masters(client, url, with_empty)
        migrations: list[str] = []
        epochs = set()
        for master in masters:
            with closing(connect_node(node_url(url, master))) as node:
                migrations += map(str, own_node(node).migrations)
                epochs.add(int(node.cluster("INFO")["cluster_current_epoch"]))
        return ClusterTopology(True, max(epochs), masters, tuple(migrations), version)


def _list_masters(client: Any, url: SecretStr, with_empty: bool) -> tuple[ClusterMaster, ...]:
    masters = []
    for node in cluster_nodes(client, url):
        is_usable = not node.flags & {"fail", "fail?", "nofailover"}
        if "master" in node.flags and (node.slots or (with_empty and is_usable)):
            if "fail" in node.flags:
                hint = "Wait until a replica has replaced that master, and try again."
                raise errors.StoreUnavailable("inspect", "Redis", f"master {node.node_id} is down", hint)
            masters.append(ClusterMaster(node.node_id, node.host, node.port, node.config_epoch, node.slots))
    return tuple(sorted(masters, key=lambda master: master.slots))


def slot_owners(topology: ClusterTopology) -> list[ClusterMaster | None]:
    """Return a list, indexed by slot number, of the master that owns each slot, or None if no master does."""
    by_slot: list[ClusterMaster | None] = [None] * SLOTS
    for master in topology.masters:
        for begin, end in master.slots:
            by_slot[begin : end + 1] = [master] * (end + 1 - begin)
    return by_slot


def key_counts(url: SecretStr, topology: ClusterTopology, slots: Sequence[int]) -> list[int]:
    """Count the keys in each of the given slots."""
    counts = dict.fromkeys(slots, 0)
    owners = slot_owners(topology)
    for master in topology.masters:
        with connect_master(url, master) as node:
            own_slots = [slot for slot in slots if owners[slot] is master]
            counts.update(_nonempty_slot_counts(node, own_slots))
    return [counts[slot] for slot in slots]


@contextmanager
def enable_slot_stats(url: SecretStr, topology: ClusterTopology) -> Iterator[bool]:
    """Enable per-slot CPU statistics on every master, and yield whether all support them (Redis 8.2 or later)."""
    old_settings: dict[ClusterMaster, str | None] = {}
    try:
        for master in topology.masters:
            with connect_master(url, master) as node:
                old_settings[master] = setting = node.config_get(_STATISTICS).get(_STATISTICS)
                if setting and not _counts_cpu(setting):
                    try:
                        # Newer versions take a list of statistics. Their "yes" includes memory, which needs a restart.
                        node.config_set(_STATISTICS, "cpu" if setting == "no" else f"{setting} cpu")
                    except ResponseError:
                        node.config_set(_STATISTICS, "yes")
        yield all(old_settings.values())
    finally:
        for master, setting in old_settings.items():
            if setting and not _counts_cpu(setting):
                with suppress(errors.TieringError), connect_master(url, master) as node:
                    node.config_set(_STATISTICS, setting)


def _counts_cpu(statistics: str) -> bool:
    return bool({"yes", "cpu"} & set(statistics.split()))


def slot_cpu_microseconds(url: SecretStr, topology: ClusterTopology) -> list[int]:
    """Read each slot's cumulative CPU time."""
    costs = [0] * SLOTS
    for master in topology.masters:
        with connect_master(url, master) as node:
            for slot, statistics in node.execute_command("CLUSTER SLOT-STATS", "SLOTSRANGE", 0, SLOTS - 1):
                values = (
                    dict(zip(statistics[::2], statistics[1::2], strict=True))
                    if isinstance(statistics, list)
                    else statistics
                )
                costs[int(slot)] = int(values.get("cpu-usec", 0))
    return costs


def unfinished_migrations(url: SecretStr, topology: ClusterTopology) -> list[Move]:
    """List the slot migrations that were started but not finished."""
    moves = {
        slot: (slot, source, target)
        for slot, source, target, _ in _migration_states(url, topology)
        if source is not target
    }
    return list(moves.values())


def finish_moves(url: SecretStr, topology: ClusterTopology) -> tuple[tuple[int, ...], int]:
    """Finish the slot migrations that were interrupted. Return their slots and the number of keys moved.

    A source master that missed the end of a migration stays in the MIGRATING state, which would block backups. That
    state is cleared too.
    """
    open_moves = unfinished_migrations(url, topology)
    count = move_slots(url, open_moves)
    for slot, source, target, reporter in _migration_states(url, topology):
        if source is target:
            with connect_master(url, reporter) as node:
                _run_commands(node, [("CLUSTER SETSLOT", slot, "STABLE")])
    return tuple(slot for slot, *_ in open_moves), count


def settled_topology(url: SecretStr, *, dry_run: bool = False) -> tuple[ClusterTopology, tuple[int, ...], int]:
    """Finish any open slot migrations, unless `dry_run`, and then read the topology.

    Return the topology including masters without slots, the slots that were migrated, and the number of keys moved.

    Raises:
        StoreUnavailable: a master does not respond, or a slot of the cluster has no master.
    """
    topology = read_topology(url, with_empty=True)
    moved_slots, keys = finish_moves(url, topology) if topology.is_cluster and not dry_run else ((), 0)
    if moved_slots:
        topology = read_topology(url, with_empty=True)
    if topology.is_cluster and topology.slots_served != SLOTS:
        cause = (
            f"a part of the Redis cluster is unavailable: only {topology.slots_served} of {SLOTS} slots have a master"
        )
        raise errors.StoreUnavailable("rebalance", "Redis", cause, "Run `redis-cli --cluster check` for details.")
    return topology, moved_slots, keys


def _migration_states(
    url: SecretStr, topology: ClusterTopology
) -> Iterator[tuple[int, ClusterMaster, ClusterMaster, ClusterMaster]]:
    """Yield each MIGRATING or IMPORTING state: slot, current owner, target, and the master that reports it."""
    by_id = {master.node_id: master for master in topology.masters}
    owners = slot_owners(topology)
    for master in topology.masters:
        with connect_master(url, master) as node:
            migrations = own_node(node).migrations
        for slot, direction, peer_id in migrations:
            source = owners[slot]
            target = by_id.get(peer_id) if direction == ">" else master
            if source is not None and target is not None:
                yield slot, source, target, master


def move_slots(url: SecretStr, moves: Iterable[Move]) -> int:
    """Migrate slots with their keys while they are read and written. Return the number of keys moved.

    Safe to interrupt and call again. A master that gives away its last slot becomes a replica of the target, unless
    its `cluster-allow-replica-migration` is off.

    Raises:
        StoreUnavailable: a master does not respond or rejects a command. No data is lost, and all keep serving.
        StoreFull: a target is out of memory. Some slots stay in migration.
    """
    by_route: dict[tuple[ClusterMaster, ClusterMaster], list[int]] = {}
    for slot, source, target in moves:
        by_route.setdefault((source, target), []).append(slot)
    count = 0
    for (source, target), slots in by_route.items():
        with connect_master(url, source) as from_node, connect_master(url, target) as to_node:
            keys = _KeyMigrator(from_node, target, _auth_arguments(url))
            for begin in range(0, len(slots), SLOTS_AT_ONCE):
                batch = slots[begin : begin + SLOTS_AT_ONCE]
                # State left by an earlier migration would take effect again once the target owns the slot.
                _run_commands(to_node, [("CLUSTER SETSLOT", slot, "STABLE") for slot in batch])
                _run_commands(to_node, [("CLUSTER SETSLOT", slot, "IMPORTING", source.node_id) for slot in batch])
                _run_commands(from_node, [("CLUSTER SETSLOT", slot, "MIGRATING", target.node_id) for slot in batch])
                count += keys.move(batch)
                _assign_slots(from_node, to_node, batch, target)
    return count


class _KeyMigrator:
    """Migrates keys between two masters, adapting the batch size to keep the source's pauses short."""

    def __init__(self, from_node: Any, target: ClusterMaster, login: Sequence[str]) -> None:
        self._from_node = from_node
        self._target = target
        self._at_once = KEYS_AT_FIRST
        self._has_replica = int(from_node.info("replication")["connected_slaves"]) > 0
        # REPLACE: an interrupted MIGRATE can leave a key on both masters, and the source's value is the valid one.
        self._words = ("MIGRATE", target.host, target.port, "", 0, MIGRATE_MS, "REPLACE", *login, "KEYS")

    def move(self, slots: Sequence[int]) -> int:
        """Migrate all keys of slots that are in the MIGRATING state, and return their number.

        Redis creates any new keys of such slots on the target.
        """
        count = 0
        while keys_left := _nonempty_slot_counts(self._from_node, slots):
            while keys_left:
                count += self._move_batch(keys_left)
        return count

    def _move_batch(self, keys_left: dict[int, int]) -> int:
        started_at = time.monotonic()
        key_lists = _run_commands(
            self._from_node, [("CLUSTER GETKEYSINSLOT", *part) for part in _take_key_batch(keys_left, self._at_once)]
        )
        listed_at = time.monotonic()
        try:
            _run_commands(self._from_node, [(*self._words, *keys) for keys in key_lists if keys])
        except ResponseError as exc:
            if "OOM command not allowed" not in str(exc):
                raise
            cause = "the node is full of keys that cannot be evicted"
            hint = "Raise the node's maxmemory, or add a node with `tiering scale apply --to NODES`."
            raise errors.StoreFull("move slots to", f"Redis {self._target.address}", cause, hint) from exc
        # The first call measures the round-trip time. What the second takes beyond that is the source's pause.
        pause = time.monotonic() - listed_at - (listed_at - started_at)
        self._at_once = max(1, self._at_once // 2) if pause > PAUSE_SECONDS else min(KEYS_AT_ONCE, self._at_once * 2)
        if self._has_replica:  # otherwise a promoted replica could still have the migrated keys
            self._from_node.wait(1, REPLICA_MS)
        return sum(map(len, key_lists))


def _nonempty_slot_counts(node: Any, slots: Sequence[int]) -> dict[int, int]:
    counts = _run_commands(node, [("CLUSTER COUNTKEYSINSLOT", slot) for slot in slots])
    return {slot: int(count) for slot, count in zip(slots, counts, strict=True) if count}


def _take_key_batch(keys_left: dict[int, int], batch_size: int) -> list[tuple[int, int]]:
    """Remove up to `batch_size` keys from `keys_left` (slot → key count), and return them as (slot, count) pairs."""
    parts = []
    while keys_left and batch_size:
        slot, count = next(iter(keys_left.items()))
        parts.append((slot, min(count, batch_size)))
        batch_size -= parts[-1][1]
        if count == parts[-1][1]:
            del keys_left[slot]
        else:
            keys_left[slot] = count - parts[-1][1]
    return parts


def _assign_slots(from_node: Any, to_node: Any, slots: Sequence[int], target: ClusterMaster) -> None:
    """Assign slots to the target, on the target first, so that they are served at all times.

    The target broadcasts every assignment of an importing slot, and each node then blocks to save its configuration.
    To avoid hundreds of such pauses, only two slots are assigned while importing: the first, which bumps the config
    epoch, and the last, whose broadcast announces them all.
    """
    commands = [("CLUSTER SETSLOT", slot, "NODE", target.node_id) for slot in slots]
    resets = [("CLUSTER SETSLOT", slot, "STABLE") for slot in slots[1:-1]]
    _run_commands(to_node, commands[:1])
    _run_commands(
        to_node, [word for pair in zip(resets, commands[1:-1], strict=True) for word in pair] + commands[1:][-1:]
    )
    failures = [reply for reply in run_pipeline(from_node, commands) if isinstance(reply, Exception)]
    if not failures:
        return
    # A master without slots becomes the target's replica and then rejects SETSLOT. Any other error is real.
    role = from_node.info("replication")
    if "only with masters" not in str(failures[0]) or int(role.get("master_port", 0)) != target.port:
        raise failures[0]


def _run_commands(node: Any, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
    """Run commands in one round trip, and raise the first error reply."""
    replies = run_pipeline(node, commands)
    for reply in replies:
        if isinstance(reply, Exception):
            raise reply
    return replies


def run_pipeline(node: Any, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
    """Run commands in one round trip. Error replies are returned as exception objects."""
    with node.pipeline(transaction=False) as pipeline:
        for command in commands:
            pipeline.execute_command(*command)
        return list(pipeline.execute(raise_on_error=False))


def _auth_arguments(url: SecretStr) -> tuple[str, ...]:
    parts = parse_redis_url(url)
    return ("AUTH2", parts.username or "default", parts.password) if parts.password else ()


@contextmanager
def connect_master(url: SecretStr, master: ClusterMaster) -> Iterator[Any]:
    """Open a single connection to a master, and translate driver exceptions."""
    with map_redis_errors("query", f"Redis {master.address}"):
        client = Redis.from_url(
            node_url(url, master).get_secret_value(),
            decode_responses=True,
            encoding_errors="surrogateescape",  # keys are arbitrary bytes
            max_connections=1,  # WAIT covers only the writes of its own connection
            socket_timeout=10,
            retry=Retry(NoBackoff(), 0),
            **tls_options(url),
        )
        with closing(client):
            yield client
