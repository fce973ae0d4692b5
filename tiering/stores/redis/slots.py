"""Slots of a Redis Cluster: what each costs its master, and how they go to another master while they are used.

Each key moves in one step of both servers; whoever asks meanwhile is sent to the master that has it (ASK). A move that
was interrupted is found again in the cluster's own state, and finished.
Does not: choose what moves (access/plan/sessions.py).
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any
from urllib.parse import unquote, urlsplit

from pydantic import SecretStr
from redis import Redis
from redis.backoff import NoBackoff
from redis.exceptions import ResponseError
from redis.retry import Retry

from tiering import errors
from tiering.model.hash_slots import SLOTS
from tiering.stores.redis.errors import connect_node, redis_mapped
from tiering.stores.redis.topology import Master, Topology, cluster_nodes, node_url, own_node

SLOTS_AT_ONCE = 256
KEYS_AT_ONCE, KEYS_AT_FIRST = 256, 16
PAUSE_SECONDS = 0.01
"""A master serves nobody while it gives keys away: after a round that took longer, fewer go at once."""

MIGRATE_MS, REPLICA_MS = 5000, 100
_STATISTICS = "cluster-slot-stats-enabled"

Move = tuple[int, Master, Master]
"""Slot, from where, to where."""


def read_topology(url: SecretStr, *, with_empty: bool = False) -> Topology:
    """Read the topology from a server and, in a cluster, from every master. `with_empty` adds masters without slots.

    Raises:
        StoreUnavailable: a master does not respond or is flagged as failed.
        AccessDenied: the password is wrong.
    """
    with redis_mapped("look at", "Redis"), closing(connect_node(url)) as client:
        info = client.info("server") | client.info("cluster")
        version = str(info["redis_version"])
        if not int(info.get("cluster_enabled", 0)):
            parts = urlsplit(url.get_secret_value())
            only = Master(str(info["run_id"]), parts.hostname or "127.0.0.1", parts.port or 6379, 0, ())
            return Topology(False, 0, (only,), (), version)
        masters = _masters(client, url, with_empty)
        moving: list[str] = []
        epochs = set()
        for master in masters:
            with closing(connect_node(node_url(url, master))) as node:
                moving += map(str, own_node(node).migrations)
                epochs.add(int(node.cluster("INFO")["cluster_current_epoch"]))
        return Topology(True, max(epochs), masters, tuple(moving), version)


def _masters(client: Any, url: SecretStr, with_empty: bool) -> tuple[Master, ...]:
    masters = []
    for node in cluster_nodes(client, url):
        is_usable = not node.flags & {"fail", "fail?", "nofailover"}
        if "master" in node.flags and (node.slots or (with_empty and is_usable)):
            if "fail" in node.flags:
                hint = "Wait for its replica to take over."
                raise errors.StoreUnavailable("look at", "Redis", f"master {node.node_id} is down", hint)
            masters.append(Master(node.node_id, node.host, node.port, node.config_epoch, node.slots))
    return tuple(sorted(masters, key=lambda master: master.slots))


def homes(topology: Topology) -> list[Master | None]:
    """List each slot's master."""
    by_slot: list[Master | None] = [None] * SLOTS
    for master in topology.masters:
        for begin, end in master.slots:
            by_slot[begin : end + 1] = [master] * (end + 1 - begin)
    return by_slot


def key_counts(url: SecretStr, topology: Topology, slots: Sequence[int]) -> list[int]:
    """Count the keys in each of some slots."""
    counts, where = dict.fromkeys(slots, 0), homes(topology)
    for master in topology.masters:
        with connected_to(url, master) as node:
            own_slots = [slot for slot in slots if where[slot] is master]
            pipeline = node.pipeline(transaction=False)
            for slot in own_slots:
                pipeline.execute_command("CLUSTER COUNTKEYSINSLOT", slot)
            counts.update(zip(own_slots, map(int, pipeline.execute()), strict=True))
    return [counts[slot] for slot in slots]


@contextmanager
def measuring(url: SecretStr, topology: Topology) -> Iterator[bool]:
    """Have every master add up the time that each slot costs it; yield whether they do (Redis 8.2 or later)."""
    before: dict[Master, str | None] = {}
    try:
        for master in topology.masters:
            with connected_to(url, master) as node:
                before[master] = was = node.config_get(_STATISTICS).get(_STATISTICS)
                if was and not _counts_cpu(was):
                    try:
                        # Newer versions take a list of statistics. Their "yes" includes memory, which needs a restart.
                        node.config_set(_STATISTICS, "cpu" if was == "no" else f"{was} cpu")
                    except ResponseError:
                        node.config_set(_STATISTICS, "yes")
        yield all(before.values())
    finally:
        for master, was in before.items():
            if was and not _counts_cpu(was):
                with suppress(errors.TieringError), connected_to(url, master) as node:
                    node.config_set(_STATISTICS, was)


def _counts_cpu(statistics: str) -> bool:
    return bool({"yes", "cpu"} & set(statistics.split()))


def microseconds(url: SecretStr, topology: Topology) -> list[int]:
    """Read how much of its master's time each slot has cost since that is added up."""
    costs = [0] * SLOTS
    for master in topology.masters:
        with connected_to(url, master) as node:
            for slot, statistics in node.execute_command("CLUSTER SLOT-STATS", "SLOTSRANGE", 0, SLOTS - 1):
                values = (
                    dict(zip(statistics[::2], statistics[1::2], strict=True))
                    if isinstance(statistics, list)
                    else statistics
                )
                costs[int(slot)] = int(values.get("cpu-usec", 0))
    return costs


def unfinished(url: SecretStr, topology: Topology) -> list[Move]:
    """List the moves that somebody began and did not end: slot, from where, to where."""
    moves = {slot: (slot, source, target) for slot, source, target, _ in _marks(url, topology) if source is not target}
    return list(moves.values())


def finish_moves(url: SecretStr, topology: Topology) -> tuple[tuple[int, ...], int]:
    """End every move that somebody began and did not end; return the slots, and how many keys went. As `move_slots`.

    Marks of moves that did end, but for a word to the source, are taken away: they would keep backups waiting.
    """
    begun = unfinished(url, topology)
    count = move_slots(url, begun)
    for slot, source, target, marked in _marks(url, topology):
        if source is target:
            with connected_to(url, marked) as node:
                _ask(node, [("CLUSTER SETSLOT", slot, "STABLE")])
    return tuple(slot for slot, *_ in begun), count


def _marks(url: SecretStr, topology: Topology) -> Iterator[tuple[int, Master, Master, Master]]:
    """Yield what masters note of slots on their way: slot, who has it, who is to have it, and who noted it."""
    by_id, where = {master.node_id: master for master in topology.masters}, homes(topology)
    for master in topology.masters:
        with connected_to(url, master) as node:
            migrations = own_node(node).migrations
        for slot, direction, peer_id in migrations:
            source = where[slot]
            target = by_id.get(peer_id) if direction == ">" else master
            if source is not None and target is not None:
                yield slot, source, target, master


def move_slots(url: SecretStr, moves: Iterable[Move]) -> int:
    """Move slots with their keys, while they are read and written; return how many keys went.

    May be broken off anywhere and called again. A master that gives its last slot away becomes a replica of the one
    that got it, unless its `cluster-allow-replica-migration` is off.

    Raises:
        StoreUnavailable: one of them does not answer, or refuses; nothing is lost, and all go on serving.
    """
    by_way: dict[tuple[Master, Master], list[int]] = {}
    for slot, source, target in moves:
        by_way.setdefault((source, target), []).append(slot)
    count = 0
    for (source, target), slots in by_way.items():
        with connected_to(url, source) as giver, connected_to(url, target) as taker:
            keys = _Keys(giver, target, _login(url))
            for begin in range(0, len(slots), SLOTS_AT_ONCE):
                some = slots[begin : begin + SLOTS_AT_ONCE]
                # What an earlier move left noted would come back to life with the slot.
                _ask(taker, [("CLUSTER SETSLOT", slot, "STABLE") for slot in some])
                _ask(taker, [("CLUSTER SETSLOT", slot, "IMPORTING", source.node_id) for slot in some])
                _ask(giver, [("CLUSTER SETSLOT", slot, "MIGRATING", target.node_id) for slot in some])
                count += keys.move(some)
                _hand_over(giver, taker, some, target)
    return count


class _Keys:
    """Moves keys from one master to another, as many at once as go in a moment: meanwhile it serves nobody else."""

    def __init__(self, giver: Any, target: Master, login: Sequence[str]) -> None:
        self._giver, self._at_once = giver, KEYS_AT_FIRST
        self._has_replica = int(giver.info("replication")["connected_slaves"]) > 0
        # A key that is at both places was copied by a step that broke off: the source's counts until it is gone.
        self._words = ("MIGRATE", target.host, target.port, "", 0, MIGRATE_MS, "REPLACE", *login, "KEYS")

    def move(self, slots: Sequence[int]) -> int:
        """Move all keys of slots that are marked; new ones come to be at the target alone."""
        count = 0
        while left := _with_keys(self._giver, slots):
            while left:
                count += self._move_some(left)
        return count

    def _move_some(self, left: dict[int, int]) -> int:
        began = time.monotonic()
        found = _ask(self._giver, [("CLUSTER GETKEYSINSLOT", *part) for part in _take(left, self._at_once)])
        between = time.monotonic()
        _ask(self._giver, [(*self._words, *keys) for keys in found if keys])
        # The first of the two tells what the way there and back takes; the rest is how long nobody was served.
        paused = time.monotonic() - between - (between - began)
        self._at_once = max(1, self._at_once // 2) if paused > PAUSE_SECONDS else min(KEYS_AT_ONCE, self._at_once * 2)
        if self._has_replica:  # else one that takes over would still have what was written elsewhere since
            self._giver.wait(1, REPLICA_MS)
        return sum(map(len, found))


def _with_keys(node: Any, slots: Sequence[int]) -> dict[int, int]:
    counts = _ask(node, [("CLUSTER COUNTKEYSINSLOT", slot) for slot in slots])
    return {slot: int(count) for slot, count in zip(slots, counts, strict=True) if count}


def _take(left: dict[int, int], at_once: int) -> list[tuple[int, int]]:
    """Take so many keys at most out of what is left: slot, and how many of its keys."""
    parts = []
    while left and at_once:
        slot, count = next(iter(left.items()))
        parts.append((slot, min(count, at_once)))
        at_once -= parts[-1][1]
        if count == parts[-1][1]:
            del left[slot]
        else:
            left[slot] = count - parts[-1][1]
    return parts


def _hand_over(giver: Any, taker: Any, slots: Sequence[int], target: Master) -> None:
    """Name the target as the slots' master; to itself first: there is no instant in which nobody serves them.

    It tells every node of each slot that it was importing, and all of them write that down: hundreds of times they
    would serve nobody. So it is told of the first, which makes its word the newest; then of the others, no longer as
    imported; and of the last, and with it everybody of all.
    """
    commands = [("CLUSTER SETSLOT", slot, "NODE", target.node_id) for slot in slots]
    silently = [("CLUSTER SETSLOT", slot, "STABLE") for slot in slots[1:-1]]
    _ask(taker, commands[:1])
    _ask(taker, [word for pair in zip(silently, commands[1:-1], strict=True) for word in pair] + commands[1:][-1:])
    refusals = [answer for answer in _answers(giver, commands) if isinstance(answer, Exception)]
    if not refusals:
        return
    # Whoever has no slot left becomes a replica of the one that got the last; all others' refusals are true ones.
    role = giver.info("replication")
    if "only with masters" not in str(refusals[0]) or int(role.get("master_port", 0)) != target.port:
        raise refusals[0]


def _ask(node: Any, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
    """Run commands in one round trip; the first that is refused raises."""
    answers = _answers(node, commands)
    for answer in answers:
        if isinstance(answer, Exception):
            raise answer
    return answers


def _answers(node: Any, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
    with node.pipeline(transaction=False) as pipeline:
        for words in commands:
            pipeline.execute_command(*words)
        return list(pipeline.execute(raise_on_error=False))


def _login(url: SecretStr) -> tuple[str, ...]:
    parts = urlsplit(url.get_secret_value())
    return ("AUTH2", unquote(parts.username or "default"), unquote(parts.password)) if parts.password else ()


@contextmanager
def connected_to(url: SecretStr, master: Master) -> Iterator[Any]:
    """Open one connection to one master; the driver's exceptions come out as ours."""
    with redis_mapped("ask", f"Redis {master.host}:{master.port}"):
        client = Redis.from_url(
            node_url(url, master).get_secret_value(),
            decode_responses=True,
            encoding_errors="surrogateescape",  # keys are any bytes
            max_connections=1,  # WAIT is about what its own connection wrote
            socket_timeout=10,
            retry=Retry(NoBackoff(), 0),
        )
        with closing(client):
            yield client
