"""Judge what was seen of every region's stores: who takes writes, how far the copies are behind, what could take over.

The lag of a copy is the time since the oldest heartbeat that it lacks, by the primary's clock: right on a server that
is idle, for stores that get a beat a minute, and when clocks differ. Where the primary does not answer, it is the time
that has passed since the newest beat.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from tiering.model.recovery import Beat
from tiering.model.regions import Copy, Picture, Region, RegionPolicy, Role

STALE = timedelta(seconds=60)
"""A heartbeat that is older at home says nothing of anybody's lag."""

EVERY_STORE = ("postgresql", "mongodb", "redis", "application_data")
DATABASES = ("postgresql", "mongodb", "redis")


@dataclass(frozen=True, slots=True)
class Seen:
    """What one store of one region said.

    Attributes:
        store: `<store>/<source>`.
        role: of object stores None: they do what their region does.
        beats: the newest heartbeats in it, oldest first.
        every: how often it gets one.
        clock: the time on its server, where that can be asked.
        problem: why it does not answer, or what keeps it from taking over.
    """

    store: str
    role: Role | None
    beats: Sequence[Beat] = ()
    every: timedelta = timedelta(seconds=1)
    clock: datetime | None = None
    problem: str = ""


def judge_regions(policy: RegionPolicy, seen: Mapping[str, Sequence[Seen]], now: datetime) -> Picture:
    """Make one picture of all regions.

    Args:
        policy: which there are, and what lag is too much.
        seen: by region; one without settings is missing.
        now: by the clock of whoever looks, for when no primary answers.
    """
    writing = [name for name in policy.names if _takes_writes(seen.get(name, ()))]
    primary = writing[0] if len(writing) == 1 else ""
    home = {one.store: one for one in seen.get(primary or policy.primary, ())}
    clock = next((one.clock for one in home.values() if one.clock and primary), now)
    regions = [
        Region(name, _copies(name, seen[name], home, clock, name == primary)) for name in policy.names if name in seen
    ]
    regions = [replace(region, why_not=_lacks(region, home)) for region in regions]
    problems = [*_about_primary(policy, writing), *_about_heart(primary, home, clock)]
    for region in regions:
        is_witness_alone = region.name == policy.witness and not region.copies
        if region.name != primary and not is_witness_alone:
            problems += _about(region, policy)
    problems += [f"{name}: nobody says where its stores are" for name in policy.names if name not in seen]
    return Picture(now, primary, tuple(regions), tuple(problems))


def lag_of(copy: Sequence[Beat], home: Sequence[Beat], clock: datetime) -> timedelta | None:
    """Say how long the oldest heartbeat that a copy lacks has been there; None: one of them has no heartbeat."""
    if not copy or not home:
        return None
    newest = copy[-1]
    if home[-1].chain == newest.chain and newest.seq >= home[-1].seq:
        return timedelta(0)
    missing = [beat for beat in home if beat.chain != newest.chain or beat.seq > newest.seq]
    is_next = missing[0].chain == newest.chain and missing[0].seq == newest.seq + 1
    since = missing[0].at if is_next or len(missing) < len(home) else newest.at
    return max(timedelta(0), clock - since)


def _takes_writes(stores: Sequence[Seen]) -> bool:
    roles = {one.role for one in stores if one.store.startswith("postgresql")}
    return Role.PRIMARY in roles


def _copies(
    name: str, stores: Sequence[Seen], home: Mapping[str, Seen], clock: datetime, is_primary: bool
) -> tuple[Copy, ...]:
    found = []
    for one in stores:
        role = one.role or (Role.PRIMARY if is_primary else Role.COPY)
        reached = one.beats[-1].at if one.beats else None
        lag, why_not = None, one.problem
        if role is Role.COPY:
            ours = home.get(one.store)
            is_heard = ours is not None and ours.role is not Role.SILENT and bool(ours.beats)
            if is_heard and ours is not None:
                is_stale = clock - ours.beats[-1].at > STALE + ours.every
                lag = None if is_stale else lag_of(one.beats, ours.beats, clock)
            elif reached is not None:
                lag = max(timedelta(0), clock - reached)
            why_not = why_not or ("" if one.beats else "no heartbeat has arrived")
        found.append(Copy(one.store, name, role, reached, lag, why_not))
    return tuple(found)


def _lacks(region: Region, home: Mapping[str, Seen]) -> str:
    there = {copy.store.partition("/")[0] for copy in region.copies}
    wanted = {store.partition("/")[0] for store in home} or set(EVERY_STORE)
    missing = [store for store in EVERY_STORE if store in wanted and store not in there]
    return f"it has no {', '.join(missing)}" if missing else ""


def _about_primary(policy: RegionPolicy, writing: Sequence[str]) -> list[str]:
    if len(writing) > 1:
        return [f"{' and '.join(writing)} both take writes: stop one of them now"]
    if not writing:
        return [f"no region takes writes; {policy.primary} is to"]
    return []


def _about_heart(primary: str, home: Mapping[str, Seen], clock: datetime) -> list[str]:
    beating = [one.beats[-1].at for one in home.values() if one.beats and one.every <= timedelta(seconds=1)]
    if primary and (not beating or clock - max(beating) > STALE):
        since = f" since {max(beating):%Y-%m-%d %H:%M:%S}Z" if beating else ""
        return [f"{primary}: no heartbeat{since}, so that no lag can be told: run `tiering heartbeat` there"]
    return []


def _about(region: Region, policy: RegionPolicy) -> list[str]:
    problems = [f"{region.name}: {region.why_not}"] if region.why_not else []
    for copy in region.copies:
        if copy.why_not:
            problems.append(f"{region.name}: {copy.store}: {copy.why_not}")
        elif copy.lag is not None and copy.lag > policy.lag:
            behind = copy.lag.total_seconds()
            problems.append(
                f"{region.name}: {copy.store} is {behind:.0f} s behind, {policy.lag.total_seconds():.0f} s at most"
            )
    return problems
