"""Evaluate the replication status: which region is the primary, each replica's lag, and which regions can take over.

A replica's lag is the age of the oldest heartbeat that it lacks, by the primary's clock. This is correct for idle
servers, for stores with one heartbeat a minute, and under clock skew. If the primary is unreachable, the lag is the age
of the replica's newest heartbeat.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from tiering.model.recovery import Beat
from tiering.model.regions import Copy, Picture, Region, RegionPolicy, Role

STALE = timedelta(seconds=60)
"""If the primary's newest heartbeat is older than this, lag cannot be measured."""

DATABASES = ("postgresql", "mongodb")
NEEDED = (*DATABASES, "application_data")
"""The stores without which a region cannot take over. The cache is not among them."""


@dataclass(frozen=True, slots=True)
class StoreObservation:
    """The result of inspecting one store in one region.

    Attributes:
        store: `<store>/<source>`.
        role: None for an object store, which has the role of its region.
        beats: its newest heartbeats, oldest first.
        every: its heartbeat interval.
        clock: the server's time, if it reports one.
        problem: why it is unreachable or cannot be promoted.
    """

    store: str
    role: Role | None
    beats: Sequence[Beat] = ()
    every: timedelta = timedelta(seconds=1)
    clock: datetime | None = None
    problem: str = ""


def evaluate_regions(policy: RegionPolicy, seen: Mapping[str, Sequence[StoreObservation]], now: datetime) -> Picture:
    """Combine the observations of all regions into one status.

    Args:
        policy: the regions and the lag limit.
        seen: observations by region; unconfigured regions are missing.
        now: the local time, used if no primary is reachable.
    """
    writing = [name for name in policy.names if _takes_writes(seen.get(name, ()))]
    primary = writing[0] if len(writing) == 1 else ""
    home = {one.store: one for one in seen.get(primary or policy.primary, ())}
    clock = next((one.clock for one in home.values() if one.clock and primary), now)
    regions = [
        Region(name, _copies(name, seen[name], home, clock, name == primary)) for name in policy.names if name in seen
    ]
    regions = [replace(region, why_not=_lacks(region, home)) for region in regions]
    problems = [*_primary_problems(policy, writing), *_heartbeat_problems(primary, home, clock)]
    for region in regions:
        is_witness_alone = region.name == policy.witness and not region.copies
        if region.name != primary and not is_witness_alone:
            problems += _replica_problems(region, policy)
    problems += [f"{name}: its stores are not configured" for name in policy.names if name not in seen]
    return Picture(now, primary, tuple(regions), tuple(problems))


def lag_of(copy: Sequence[Beat], home: Sequence[Beat], clock: datetime) -> timedelta | None:
    """Return the age of the oldest heartbeat that a replica lacks; None if either side has no heartbeat."""
    if not copy or not home:
        return None
    newest = copy[-1]
    if home[-1].chain == newest.chain and newest.seq >= home[-1].seq:
        return timedelta(0)
    missing = [beat for beat in home if beat.chain != newest.chain or beat.seq > newest.seq]
    is_next = missing[0].chain == newest.chain and missing[0].seq == newest.seq + 1
    since = missing[0].at if is_next or len(missing) < len(home) else newest.at
    return max(timedelta(0), clock - since)


def _takes_writes(stores: Sequence[StoreObservation]) -> bool:
    roles = {one.role for one in stores if one.store.startswith("postgresql")}
    return Role.PRIMARY in roles


def _copies(
    name: str,
    stores: Sequence[StoreObservation],
    home: Mapping[str, StoreObservation],
    clock: datetime,
    is_primary: bool,
) -> tuple[Copy, ...]:
    found = []
    for one in stores:
        role = one.role or (Role.PRIMARY if is_primary else Role.COPY)
        reached = one.beats[-1].at if one.beats else None
        lag, why_not = None, one.problem
        if role is Role.COPY:
            ours = home.get(one.store)
            if ours is not None and ours.role is not Role.SILENT and ours.beats:
                is_stale = clock - ours.beats[-1].at > STALE + ours.every
                lag = None if is_stale else lag_of(one.beats, ours.beats, clock)
            elif reached is not None:
                lag = max(timedelta(0), clock - reached)
            why_not = why_not or ("" if one.beats else "no heartbeat has arrived")
        found.append(Copy(one.store, name, role, reached, lag, why_not))
    return tuple(found)


def _lacks(region: Region, home: Mapping[str, StoreObservation]) -> str:
    there = {copy.store.partition("/")[0] for copy in region.copies}
    wanted = {store.partition("/")[0] for store in home} or set(NEEDED)
    missing = [store for store in NEEDED if store in wanted and store not in there]
    return f"it has no {', '.join(missing)}" if missing else ""


def _primary_problems(policy: RegionPolicy, writing: Sequence[str]) -> list[str]:
    if len(writing) > 1:
        return [f"{' and '.join(writing)} both accept writes (split-brain): stop one of them now"]
    if not writing:
        return [f"no region accepts writes; the policy's primary is {policy.primary}"]
    return []


def _heartbeat_problems(primary: str, home: Mapping[str, StoreObservation], clock: datetime) -> list[str]:
    beating = [one.beats[-1].at for one in home.values() if one.beats and one.every <= timedelta(seconds=1)]
    if primary and (not beating or clock - max(beating) > STALE):
        since = f" since {max(beating):%Y-%m-%d %H:%M:%S}Z" if beating else ""
        return [f"{primary}: no heartbeat{since}, so lag cannot be measured: run `tiering heartbeat` there"]
    return []


def _replica_problems(region: Region, policy: RegionPolicy) -> list[str]:
    problems = [f"{region.name}: {region.why_not}"] if region.why_not else []
    for copy in region.copies:
        if copy.why_not:
            problems.append(f"{region.name}: {copy.store}: {copy.why_not}")
        elif copy.lag is not None and copy.lag > policy.lag:
            lag, limit = copy.lag.total_seconds(), policy.lag.total_seconds()
            problems.append(f"{region.name}: {copy.store} is {lag:.0f} s behind; the limit is {limit:.0f} s")
    return problems
