"""Evaluate the replication status: which region is the primary, each replica's lag, and which regions can take over.

Lag is measured with heartbeats, the timestamped records that Tiering writes to the primary at regular intervals. A
replica's lag is the age, by the primary's clock, of the oldest heartbeat that has not reached the replica. This measure
is correct for idle servers, for systems that get only one heartbeat a minute, and under clock skew. If the primary is
unreachable, the lag is the age of the replica's newest heartbeat.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from tiering.model.recovery import Beat
from tiering.model.regions import Copy, Picture, Region, RegionPolicy, Role
from tiering.model.text import TimeStyle, format_time

HEARTBEAT_AGE_MAX = timedelta(seconds=60)
"""If the primary's newest heartbeat is older than this, lag cannot be measured."""

DATABASES = ("postgresql", "mongodb")
REQUIRED_STORES = (*DATABASES, "application_data")
"""The kinds of storage that a region needs to take over as the primary. Redis is not needed."""


@dataclass(frozen=True, slots=True)
class StoreObservation:
    """The result of inspecting one database server or bucket in one region.

    Attributes:
        store: The kind of server and its source name, such as `postgresql/main`.
        role: Whether the server is a primary, a replica or unreachable. It is None for a bucket, which has the role of
            its region.
        beats: The newest heartbeats (timestamped test records) that the server has, oldest first.
        every: How often a heartbeat is written to this kind of server.
        clock: The server's current time, if it reports one.
        problem: The reason why the server is unreachable or cannot be promoted, if there is one.
    """

    store: str
    role: Role | None
    beats: Sequence[Beat] = ()
    every: timedelta = timedelta(seconds=1)
    clock: datetime | None = None
    problem: str = ""


def evaluate_regions(
    policy: RegionPolicy, observations: Mapping[str, Sequence[StoreObservation]], now: datetime
) -> Picture:
    """Combine the observations of all servers into one replication status, with each replica's lag.

    Args:
        policy: The list of regions, and the limit on replication lag.
        observations: For each configured region, the results of inspecting its servers.
        now: The local time, which is used if no primary is reachable.
    """
    writers = [name for name in policy.names if _takes_writes(observations.get(name, ()))]
    primary = writers[0] if len(writers) == 1 else ""
    primary_stores = {store.store: store for store in observations.get(primary or policy.primary, ())}
    clock = next((store.clock for store in primary_stores.values() if store.clock and primary), now)
    regions = [
        Region(name, _evaluate_copies(name, observations[name], primary_stores, clock, name == primary))
        for name in policy.names
        if name in observations
    ]
    regions = [replace(region, why_not=_missing_stores_reason(region, primary_stores)) for region in regions]

    problems = [*_primary_problems(policy, writers), *_heartbeat_problems(primary, primary_stores, clock)]
    for region in regions:
        is_witness_alone = region.name == policy.witness and not region.copies
        if region.name != primary and not is_witness_alone:
            problems += _replica_problems(region, policy)
    problems += [f"{name}: its stores are not configured" for name in policy.names if name not in observations]
    return Picture(now, primary, tuple(regions), tuple(problems))


def replica_lag(replica: Sequence[Beat], primary: Sequence[Beat], clock: datetime) -> timedelta | None:
    """Return the age of the oldest heartbeat that a replica lacks; None if either side has no heartbeat."""
    if not replica or not primary:
        return None
    last_beat = replica[-1]

    # A heartbeat of another chain is missing only if it is newer. Each failover starts a chain.
    gap = [beat for beat in primary if _is_after(beat, last_beat)]
    if not gap:
        return timedelta(0)

    # Only the primary's newest heartbeats were read. If the first missing one may be older than those, the replica's
    # last heartbeat stands in for it.
    is_next = gap[0].chain == last_beat.chain and gap[0].seq == last_beat.seq + 1
    since = gap[0].at if is_next or len(gap) < len(primary) else last_beat.at
    return max(timedelta(0), clock - since)


def _is_after(beat: Beat, other: Beat) -> bool:
    return beat.seq > other.seq if beat.chain == other.chain else beat.at > other.at


def _takes_writes(stores: Sequence[StoreObservation]) -> bool:
    roles = {store.role for store in stores if store.store.startswith("postgresql")}
    return Role.PRIMARY in roles


def _evaluate_copies(
    name: str,
    stores: Sequence[StoreObservation],
    primary_stores: Mapping[str, StoreObservation],
    clock: datetime,
    is_primary: bool,
) -> tuple[Copy, ...]:
    copies = []
    for store in stores:
        role = store.role or (Role.PRIMARY if is_primary else Role.COPY)
        reached = store.beats[-1].at if store.beats else None
        lag = None
        obstacle = store.problem
        if role is Role.COPY:
            source = primary_stores.get(store.store)
            if source is not None and source.role is not Role.SILENT and source.beats:
                is_stale = clock - source.beats[-1].at > HEARTBEAT_AGE_MAX + source.every
                lag = None if is_stale else replica_lag(store.beats, source.beats, clock)
            elif reached is not None:
                lag = max(timedelta(0), clock - reached)
            obstacle = obstacle or ("" if store.beats else "no heartbeat has arrived")
        copies.append(Copy(store.store, name, role, reached, lag, obstacle))
    return tuple(copies)


def _missing_stores_reason(region: Region, primary_stores: Mapping[str, StoreObservation]) -> str:
    region_kinds = {copy.store.partition("/")[0] for copy in region.copies}
    primary_kinds = {store.partition("/")[0] for store in primary_stores} or set(REQUIRED_STORES)
    missing_kinds = [store for store in REQUIRED_STORES if store in primary_kinds and store not in region_kinds]
    return f"it has no {', '.join(missing_kinds)}" if missing_kinds else ""


def _primary_problems(policy: RegionPolicy, writers: Sequence[str]) -> list[str]:
    if len(writers) > 1:
        return [f"{' and '.join(writers)} both accept writes (split-brain): stop one of them now"]
    if not writers:
        return [f"no region accepts writes; the policy's primary is {policy.primary}"]
    return []


def _heartbeat_problems(primary: str, primary_stores: Mapping[str, StoreObservation], clock: datetime) -> list[str]:
    beat_times = [
        store.beats[-1].at for store in primary_stores.values() if store.beats and store.every <= timedelta(seconds=1)
    ]
    if primary and (not beat_times or clock - max(beat_times) > HEARTBEAT_AGE_MAX):
        since = f" since {format_time(max(beat_times), TimeStyle.SECOND)}" if beat_times else ""
        return [f"{primary}: no heartbeat{since}, so lag cannot be measured: run `tiering heartbeat` there"]
    return []


def _replica_problems(region: Region, policy: RegionPolicy) -> list[str]:
    problems = [f"{region.name}: {region.why_not}"] if region.why_not else []
    for copy in region.copies:
        if copy.why_not:
            problems.append(f"{region.name}: {copy.store}: {copy.why_not}")
        elif copy.lag is not None and copy.lag > policy.lag:
            lag = copy.lag.total_seconds()
            limit = policy.lag.total_seconds()
            problems.append(f"{region.name}: {copy.store} is {lag:.0f} s behind; the limit is {limit:.0f} s")
    return problems
