"""Decide about drills: what an incident needs brought back, which moments, and whether what was measured is enough.

Does not: restore, ask a clock, or choose by chance: `seed` is given.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta

from tiering.model.backup import StoreName
from tiering.model.recovery import (
    Component,
    Incident,
    Objective,
    Pick,
    Probe,
    Recovery,
    RecoveryPoint,
    Scope,
    Window,
)

PG, MONGO, REDIS = StoreName.POSTGRESQL, StoreName.MONGODB, StoreName.REDIS
LAKE, FILES, CONFIG = StoreName.LAKE, StoreName.APPLICATION_DATA, StoreName.CONFIGURATION

PROBES = (
    Probe("every slot answers and the snapshot's keys are there", Component.REDIS, frozenset({REDIS})),
    Probe("it takes writes, and its ledger's chain is whole", Component.POSTGRESQL_PRIMARY, frozenset({PG})),
    Probe("the last 7 days of one symbol", Component.TRADING_API, frozenset({PG})),
    Probe("the open positions", Component.TRADING_API, frozenset({PG})),
    Probe("the cache in front of the bars", Component.TRADING_API, frozenset({REDIS})),
    Probe("it takes writes, and every collection is there", Component.MONGODB, frozenset({MONGO})),
    Probe("sentiment by symbol", Component.ANALYTICS_API, frozenset({MONGO})),
    Probe("the newest analysis results", Component.ANALYTICS_API, frozenset({MONGO})),
    Probe("the newest sessions and reports", Component.USER_INTERFACE, frozenset({MONGO})),
    Probe("the users' settings", Component.USER_INTERFACE, frozenset({PG})),
    Probe("bars by month over all tiers", Component.REPORTING, frozenset({PG, LAKE})),
    Probe("what is due to move, by the restored ledger", Component.BATCH_JOBS, frozenset({PG, MONGO, CONFIG})),
    Probe("every object that the ledger names", Component.ARCHIVAL_DATA, frozenset({PG, LAKE})),
    Probe("every file of the snapshot", Component.ARCHIVAL_DATA, frozenset({FILES})),
)
"""What "recovered" means for each component: these questions are answered by the restored stores alone."""


# -- what to bring back --------------------------------------------------------------------------------------------


def scope_of(
    objective: Objective,
    incident: Incident,
    recovery: Recovery,
    seed: int,
    absent: frozenset[StoreName] = frozenset(),
) -> Scope:
    """Say which components and stores a recovery brings back; `absent` are stores that this platform does not have.

    Full: all of the tier and all that its components ask. Partial: of an outage, one store that failed (the seed says
    which) and the components that ask it; of a degradation, a second, untouched copy of the tier's busiest store to
    read from, since the one in place is up. What those components ask besides is restored as a stand-in.
    """
    probes = [probe for probe in PROBES if probe.component in objective.components and not probe.stores & absent]
    asked_of = {store for probe in probes for store in probe.stores}
    stores = tuple(store for store in StoreName if store in asked_of)
    if recovery is Recovery.FULL:
        reason = "everything of the tier, and what its components ask"
        return Scope(recovery, objective.components, stores, stores, reason)
    if incident is Incident.PERFORMANCE_DEGRADATION:
        failed = max(stores, key=lambda store: sum(store in one.stores for one in probes))
        why = "a copy to read from, of the busiest"
    else:
        failed, why = stores[choose(seed, f"{incident} tier {objective.tier}", len(stores))], "the one that failed"
    asked = [probe for probe in probes if failed in probe.stores]
    components = tuple(
        component for component in objective.components if any(probe.component is component for probe in asked)
    )
    needed = {store for probe in asked for store in probe.stores}
    ordered = tuple(store for store in StoreName if store in needed)
    stand_ins = ", ".join(store for store in ordered if store is not failed)
    reason = f"{why}: {failed}" + (f"; stand-ins for what is still up: {stand_ins}" if stand_ins else "")
    return Scope(recovery, components, (failed,), ordered, reason)


def probes_of(scope: Scope) -> tuple[Probe, ...]:
    """List the questions that the restored stores must answer: those that ask one of the failed ones."""
    failed, restored = set(scope.failed), set(scope.stores)
    mine = [probe for probe in PROBES if probe.component in scope.components and probe.stores <= restored]
    return tuple(probe for probe in mine if probe.stores & failed)


# -- which moments -------------------------------------------------------------------------------------------------


def choose_points(windows: Sequence[Window], seed: int) -> tuple[RecoveryPoint, ...]:
    """Choose latest, random and oldest moment that every store can be brought back to.

    Stores without a log follow with their last snapshot before the moment: they only say how early it may be.
    """
    logged = [window for window in windows if not window.moments] or list(windows)
    if not logged:
        return ()
    begins, ends = earliest(windows), min(window.ends for window in logged)
    while hole := find_hole(windows, begins):
        begins = hole[1]
    while hole := find_hole(windows, ends):
        ends = hole[0]
    if begins > ends:
        return ()
    span = int((ends - begins) / timedelta(milliseconds=1))
    between = begins + timedelta(milliseconds=choose(seed, "random point", span + 1))
    while hole := find_hole(windows, between):
        between = hole[1]
    picks = ((Pick.LATEST, ends), (Pick.RANDOM, between), (Pick.OLDEST, begins))
    points: dict[datetime, RecoveryPoint] = {}
    for pick, at in picks:
        points.setdefault(at, RecoveryPoint(pick, at))
    return tuple(points.values())


def find_hole(windows: Sequence[Window], at: datetime) -> tuple[datetime, datetime] | None:
    """Return an interval around `at` that some store cannot be restored to; None if there is none."""
    return next((hole for window in windows for hole in window.holes if hole[0] < at < hole[1]), None)


def earliest(windows: Sequence[Window]) -> datetime:
    """Return the first moment that every store can be brought back to."""
    return max(min((*window.moments, window.ends)) if window.moments else window.begins for window in windows)


def choose_searched(windows: Sequence[Window]) -> Window | None:
    """Choose the store in which the last good moment is looked for: one with a log, PostgreSQL if it is among them.

    What a person gives to tell good data from bad is a query for it, and its restores are the shortest.
    """
    logged = [window for window in windows if not window.moments]
    return min(logged, key=lambda window: window.store is not PG, default=None)


def next_to_try(count: int, verdicts: Mapping[int, bool]) -> int | None:
    """Choose the candidate to restore next when looking for the last good one; None when it is known.

    Candidates are ordered by age, the oldest first: what is bad stays bad. The last good one is then the greatest
    index with a good verdict; there is none if even the oldest is bad. At most log2(count) + 1 are tried.
    """
    good = max((index for index, is_good in verdicts.items() if is_good), default=-1)
    bad = min((index for index, is_good in verdicts.items() if not is_good), default=count)
    return (good + bad) // 2 if bad - good > 1 else None


def last_good(verdicts: Mapping[int, bool]) -> int | None:
    """Name the last good candidate of a finished search."""
    return max((index for index, is_good in verdicts.items() if is_good), default=None)


def choose(seed: int, purpose: str, count: int) -> int:
    """Choose a number below `count`: the same for the same seed, another for another purpose."""
    return int.from_bytes(hashlib.sha256(f"{seed} {purpose}".encode()).digest()[:8], "big") % max(1, count)


# -- is that enough ------------------------------------------------------------------------------------------------


def stale_by(newest: datetime, every: timedelta, now: datetime, grace: timedelta) -> timedelta | None:
    """Say by how much the next backup is overdue; None if it is not."""
    late = now - newest - every - grace
    return late if late > timedelta(0) else None
