"""Add or remove Redis Cluster masters according to memory use.

For autoscaling, a master and its replica together count as one node. The autoscaler's history is stored in Redis.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from datetime import datetime
from typing import override

from pydantic import SecretStr

from tiering import errors
from tiering.embedded import Stack
from tiering.model.hash_slots import SLOTS
from tiering.model.scaling import Action, Sample, Scaled, ScalingState
from tiering.model.text import plural
from tiering.scaling.plan.decide import decide_scaling
from tiering.scaling.plan.slots import plan_slots
from tiering.scaling.store import (
    NodeScaler,
    OperatedNodes,
    ScaledStore,
    ScalingHistory,
    ScalingStatus,
    busy_reason,
    read_policy,
)
from tiering.scaling.stores.redis import (
    doubled_memory,
    find_stack,
    measure_kept_fraction,
    measure_memory,
    read_key,
    read_own_slots,
    write_key,
)
from tiering.settings import Settings
from tiering.stores.operators.opening import open_redis_operator
from tiering.stores.redis.slots import move_slots, read_topology, settled_topology, slot_owners, unfinished_migrations
from tiering.stores.redis.topology import ClusterMaster

HISTORY_KEY = "tiering:scaling"
KEPT_FRACTION_MAX = 0.9
"""The largest fraction of memory that unevictable keys may fill on average after masters are removed.

It is below 1 because hash slots differ in size, so some masters fill up before the average does.
"""


@dataclass(frozen=True, slots=True)
class RedisStatus(ScalingStatus):
    """The scaling status of a Redis Cluster.

    `used` is the fraction of `maxmemory` in active use (see `MemoryUse`), and `taken` the fraction that is allocated.
    """

    taken: float


class RedisStore(ScaledStore):
    """A Redis Cluster whose masters are scaled through an operator or as embedded servers.

    Raises:
        SettingsError: TIERING_REDIS_URL is not set.
        Unsupported: No operator is configured, and the server is not an embedded server on this machine.
    """

    name = "Redis"
    noun = "node"
    samples_while_blocked = False

    def __init__(self, settings: Settings) -> None:
        if settings.redis_url is None:
            raise errors.SettingsError(
                "read settings",
                "TIERING_REDIS_URL",
                "the variable is not set, so there is no Redis to scale",
                "Set TIERING_REDIS_URL to the address of your Redis.",
            )
        self._url = settings.redis_url
        operator = settings.redis_operator
        self.nodes = OperatedNodes(open_redis_operator(operator)) if operator else EmbeddedMasters(self._url)
        self.policy, self._is_automatic = read_policy(settings, Scaled.REDIS)
        self.nodes_min = self.policy.nodes_min

    @override
    def evaluate(self, now: datetime) -> tuple[ScalingStatus, ScalingHistory]:
        count = self.nodes.count()
        use = measure_memory(self._url, read_topology(self._url))
        limit = sum(node.bytes_max for node in use)
        used = sum(node.used_bytes for node in use) / limit
        taken = sum(node.taken_bytes for node in use) / limit
        saved = ScalingHistory.from_json(read_key(self._url, HISTORY_KEY), now)
        history = saved.with_sample(Sample(now, used, count))
        syncing = [node.master for node in use if node.is_being_copied]
        busy = f"a full sync of {syncing[0]} is running" if syncing else busy_reason(self.nodes)
        state = ScalingState(count, history.changed_at, busy, self.nodes.may_scale_in)
        decision = decide_scaling(history.samples, self.policy, state, now)
        if decision.action is Action.IN:
            used = max(used, measure_kept_fraction(self._url, read_topology(self._url)))
            history = saved.with_sample(Sample(now, used, count))
            decision = decide_scaling(history.samples, self.policy, state, now)
        status = RedisStatus(self.policy, self._is_automatic, count, use, used, history.changed_at, decision, taken)
        return status, history

    @override
    def require_capacity(self, count: int) -> None:
        topology = read_topology(self._url)
        kept = measure_kept_fraction(self._url, topology) * len(topology.masters) / count
        if kept > KEPT_FRACTION_MAX:
            cause = f"sessions and other keys that cannot be evicted would take {kept:.0%} of the memory"
            hint = "No node was removed. Raise maxmemory, or delete keys first."
            raise errors.StoreFull("scale", f"{self.name} to {plural(count, self.noun)}", cause, hint)

    @override
    def save(self, history: ScalingHistory) -> None:
        write_key(self._url, HISTORY_KEY, history.to_json())


class EmbeddedMasters(NodeScaler):
    """Scales the masters of the embedded Redis Cluster. Scaling in removes the newest ones."""

    def __init__(self, url: SecretStr) -> None:
        self._url = url
        self._stack = Stack(find_stack(url), services={"redis"})

    @override
    def lock(self) -> AbstractContextManager[None]:
        return self._stack.state.hold_lock("scaling")

    @override
    def blocking_reason(self) -> str:
        if paused := [name for name in self._stack.state.paused_servers() if name in self._stack.servers()]:
            return f"{paused[0]} was stopped with `tiering stack stop {paused[0]}`"
        # The other region would have no replica of a new master.
        return "another region has a replica of each master" if self._stack.regions() else ""

    @override
    def count(self) -> int:
        return self._stack.redis.pairs

    @override
    def resize(self, nodes: int) -> None:
        if (added := nodes - self.count()) > 0:
            self._stack.add_redis(added)
            balance_slots(self._url)
        else:
            balance_slots(self._url, drain_ports=self._stack.redis.prepare_removal(-added))
            self._stack.remove_redis(-added)

    @override
    def is_settled(self) -> bool:
        return None not in self._stack.status().values() and is_balanced(self._url)

    @override
    def settle(self) -> None:
        self._stack.up()
        balance_slots(self._url)


def balance_slots(url: SecretStr, drain_ports: Collection[int] = ()) -> None:
    """Distribute the slots evenly while the cluster is online. The masters at `drain_ports` get none.

    Raises:
        StoreUnavailable: a master does not respond. No data is lost; the next call resumes.
        StoreFull: a master cannot hold its share. The slots are back where they were.
    """
    try:
        topology, _, _ = settled_topology(url)
    except errors.StoreFull:  # an earlier run ended before it could roll back
        _return_slots(url, slot_owners(read_topology(url)))
        topology, _, _ = settled_topology(url)
    masters = {master.node_id: master for master in topology.masters}
    owners = [master for master in slot_owners(topology) if master is not None]
    targets = [master.node_id for master in topology.masters if master.port not in drain_ports]
    moves = plan_slots([master.node_id for master in owners], targets)
    try:
        move_slots(url, [(slot, owners[slot], masters[target]) for slot, target in moves.items()])
    except errors.StoreFull as exc:
        _return_slots(url, owners)
        raise errors.StoreFull(exc.operation, exc.subject, f"{exc.cause}; the slots were moved back", exc.hint) from exc


def _return_slots(url: SecretStr, owners: Sequence[ClusterMaster | None]) -> None:
    """Move each hash slot back to its former master, after a receiving master has run out of memory.

    A slot migration cannot be reversed halfway, because a master that loses a slot deletes the keys that it still has
    in that slot. Unfinished migrations are therefore completed first, with the masters' memory limits temporarily
    doubled.
    """
    topology = read_topology(url, with_empty=True)
    with ExitStack() as limits:
        for master in topology.masters:
            limits.enter_context(doubled_memory(url, master))
        move_slots(url, unfinished_migrations(url, topology))
        moves = []
        for master in topology.masters:
            for slot in read_own_slots(url, master):
                if (owner := owners[slot]) is not None and owner.node_id != master.node_id:
                    moves.append((slot, master, owner))
        move_slots(url, moves)


def is_balanced(url: SecretStr) -> bool:
    """Return whether no slot is migrating and every master has at least half of an even share.

    Half is enough because `tiering sessions rebalance` balances by load, which differs between slots.
    """
    topology = read_topology(url, with_empty=True)
    counts = [master.slot_count for master in topology.masters]
    return not topology.moving and min(counts) * len(counts) * 2 >= SLOTS
