"""Show and rebalance how user sessions are spread over the Redis masters. plan/sessions.py chooses the moves."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from pydantic import SecretStr

from tiering.access.plan.sessions import TOLERANCE, SessionRangeMove, group_ranges, hash_tags, plan_rebalance
from tiering.model.hash_slots import SLOTS, slot_of
from tiering.stores.redis import slots as redis_slots
from tiering.stores.redis.slots import read_topology
from tiering.stores.redis.topology import ClusterMaster, ClusterTopology


@dataclass(frozen=True, slots=True)
class RangeGroup:
    """Consecutive user ranges (groups of users by ID hash) that are on one Redis master (`host:port`).

    Attributes:
        first, last: The numbers of the first and last range. `tags` and `slots` are those two ranges' hash tags and
            slots.
        keys: The number of keys in all the ranges.
    """

    first: int
    last: int
    tags: tuple[str, str]
    slots: tuple[int, int]
    master: str
    keys: int


@dataclass(frozen=True, slots=True)
class RebalanceResult:
    """The result of rebalancing user sessions over the Redis masters, or of a dry run.

    Attributes:
        measure: The unit of load: "microseconds" of CPU time, or "keys" if Redis has no slot statistics.
        loads: The total load of each master, before any move.
        finished: The hash slots whose interrupted migration was completed.
        keys: The number of keys that were moved.
    """

    measure: str
    loads: dict[str, float]
    shifts: tuple[SessionRangeMove, ...]
    finished: tuple[int, ...] = ()
    keys: int = 0


def list_range_groups(url: SecretStr) -> list[RangeGroup]:
    """List the user ranges by master. A standalone server has them all.

    Raises:
        StoreUnavailable: a master does not respond.
    """
    topology = read_topology(url)
    slots = [slot_of(tag) for tag in hash_tags()]
    if not topology.is_cluster:
        master = topology.masters[0]
        return [
            RangeGroup(
                0, len(slots) - 1, (hash_tags()[0], hash_tags()[-1]), (slots[0], slots[-1]), _master_address(master), 0
            )
        ]
    owners = redis_slots.slot_owners(topology)
    counts = redis_slots.key_counts(url, topology, slots)
    addresses = [_master_address(owners[slot]) for slot in slots]
    return [
        RangeGroup(
            first,
            last,
            (hash_tags()[first], hash_tags()[last]),
            (slots[first], slots[last]),
            name,
            sum(counts[first : last + 1]),
        )
        for first, last, name in group_ranges(addresses)
    ]


def rebalance_cache(
    url: SecretStr, wait: Callable[[], object], *, tolerance: float = TOLERANCE, dry_run: bool = False
) -> RebalanceResult:
    """Move user ranges, online, away from masters whose load exceeds the mean by more than `tolerance`.

    The load is measured while `wait` runs.

    Raises:
        StoreUnavailable: a master does not respond. No data is lost; the next call resumes.
    """
    topology, finished, count = redis_slots.settled_topology(url, dry_run=dry_run)
    if not topology.is_cluster:
        return RebalanceResult("keys", {}, ())
    masters = {_master_address(master): master for master in topology.masters}
    owners = [_master_address(master) for master in redis_slots.slot_owners(topology)]
    measure, loads = _measure_slot_loads(url, topology, wait)
    ranges = [slot_of(tag) for tag in hash_tags()]
    totals = dict.fromkeys(masters, 0.0)
    for name, load in zip(owners, loads, strict=True):
        totals[name] += load
    fixed_loads = dict(totals)
    for slot in ranges:
        fixed_loads[owners[slot]] -= loads[slot]
    shifts = plan_rebalance([owners[slot] for slot in ranges], [loads[slot] for slot in ranges], fixed_loads, tolerance)
    if not dry_run:
        count += redis_slots.move_slots(url, [(s.slot, masters[s.source], masters[s.target]) for s in shifts])
    return RebalanceResult(measure, totals, shifts, finished, count)


def _measure_slot_loads(
    url: SecretStr, topology: ClusterTopology, wait: Callable[[], object]
) -> tuple[str, list[float]]:
    """Measure each slot's CPU time while `wait` runs. Without slot statistics, count its keys instead."""
    with redis_slots.enable_slot_stats(url, topology) as has_statistics:
        if has_statistics:
            before = redis_slots.slot_cpu_microseconds(url, topology)
            wait()
            after = redis_slots.slot_cpu_microseconds(url, topology)
            return "microseconds", [float(max(b - a, 0)) for a, b in zip(before, after, strict=True)]
    return "keys", list(map(float, redis_slots.key_counts(url, topology, range(SLOTS))))


def _master_address(master: ClusterMaster | None) -> str:
    return master.address if master else "nobody"
