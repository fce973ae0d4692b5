"""Plan a disaster recovery test (a drill): which systems to restore, to which times, and which queries to run."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta

from tiering.model.backup import StoreName
from tiering.model.recovery import Incident, Objective, Pick, Probe, ProbeQuery, Recovery, RecoveryPoint, Scope, Window

# -- what to restore -----------------------------------------------------------------------------------------------


def scope_of(
    objective: Objective,
    incident: Incident,
    recovery: Recovery,
    seed: int,
    absent: frozenset[StoreName] = frozenset(),
) -> Scope:
    """Choose which application components and which databases a disaster recovery test restores.

    A full recovery covers the whole recovery group and every system that its components use. A partial recovery covers
    one system and the components that use it. After an outage, that is a system chosen pseudo-randomly by `seed`. After
    a slowdown, it is a read copy of the group's busiest system. The other systems that those components use are
    restored too, to stand in for the servers that are still up.

    `absent` lists the systems that this installation does not have.
    """
    probes = [probe for probe in objective.probes if not probe.stores & absent]
    used_stores = {store for probe in probes for store in probe.stores}
    stores = tuple(store for store in StoreName if store in used_stores)
    if recovery is Recovery.FULL or not probes:
        reason = "the whole tier, and the stores that its components use"
        return Scope(recovery, _components(probes), tuple(probes), stores, stores, reason)
    if incident is Incident.PERFORMANCE_DEGRADATION:
        failed = max(stores, key=lambda store: sum(store in probe.stores for probe in probes))
        role = "a read copy of the busiest store"
    else:
        failed = stores[seeded_index(seed, f"{incident} tier {objective.tier}", len(stores))]
        role = "the failed store"
    affected = [probe for probe in probes if failed in probe.stores]
    needed_stores = {store for probe in affected for store in probe.stores}
    ordered = tuple(store for store in StoreName if store in needed_stores)
    stand_ins = ", ".join(store for store in ordered if store is not failed)
    reason = f"{role}: {failed}" + (f"; stand-ins for stores that are still up: {stand_ins}" if stand_ins else "")
    return Scope(recovery, _components(affected), tuple(affected), (failed,), ordered, reason)


def choose_rpo_stores(scope: Scope, component: str) -> tuple[frozenset[StoreName], str]:
    """Return the systems whose data loss determines an application component's RPO, and a label for the report.

    A component that uses only Redis or the configuration gets the RPO of the databases that failed. The label names
    these databases, and is "" for all other components.
    """
    stores = frozenset(store for probe in scope.probes if probe.component == component for store in probe.stores)
    if own_stores := stores - {StoreName.CONFIGURATION, StoreName.REDIS}:
        return own_stores, ""
    # A cache loses only what its databases lose, and databases that did not fail lose nothing.
    databases = [store for store in scope.failed if store in (StoreName.POSTGRESQL, StoreName.MONGODB)]
    return frozenset(databases), " and ".join(databases) or "databases that did not fail"


def _components(probes: Sequence[Probe]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(str(probe.component) for probe in probes))


# -- how many rows a probe must find ---------------------------------------------------------------------------------


def key_of_query(query: ProbeQuery) -> str:
    """Return a hash that identifies a recovery test's query, so that its saved row count is dropped if it is edited."""
    return hashlib.sha256(f"{query.store} {query.database} {query.rows_min} {query.text}".encode()).hexdigest()[:16]


def rows_expected(counts: Sequence[Mapping[str, int]], key: str) -> int | None:
    """Return how many rows a test query must find in a restore, or None if its rows were never counted.

    `counts` are the row counts that were saved on production around the restored time. The lowest count is used,
    because it is unknown when the count changed.
    """
    return min((rows[key] for rows in counts if key in rows), default=None)


# -- which recovery points -----------------------------------------------------------------------------------------


def choose_points(windows: Sequence[Window], seed: int) -> tuple[RecoveryPoint, ...]:
    """Choose the times that a recovery test restores: the latest, the oldest and a random one that all systems cover.

    A system without point-in-time recovery uses its last backup before each time, so it only limits how early the time
    can be.
    """
    pitr_windows = [window for window in windows if not window.moments] or list(windows)
    if not pitr_windows:
        return ()
    begins = earliest_common_time(windows)
    ends = min(window.ends for window in pitr_windows)
    if any(window.moments and window.store is StoreName.POSTGRESQL for window in pitr_windows):
        ends = max(window.ends for window in windows)  # any earlier time would pass over some store's newest snapshot
    while hole := find_hole(windows, begins):
        begins = hole[1]
    while hole := find_hole(windows, ends):
        ends = hole[0]
    if begins > ends:
        return ()
    random_at = _draw_time(windows, begins, ends, seed)
    picks = ((Pick.LATEST, ends), (Pick.RANDOM, random_at), (Pick.OLDEST, begins))
    points: dict[datetime, RecoveryPoint] = {}
    for pick, at in picks:
        points.setdefault(at, RecoveryPoint(pick, at))
    return tuple(points.values())


def _draw_time(windows: Sequence[Window], begins: datetime, ends: datetime, seed: int) -> datetime:
    """Pick a pseudo-random time, uniformly among the times to which every backed-up system can be restored.

    A simpler method would pick any time, and shift it to the nearest restorable time. That method would mostly pick the
    edges of gaps, such as the downtime of an earlier recovery.
    """
    skipped = []
    reach = begins
    for hole_begins, hole_ends in sorted(hole for window in windows for hole in window.holes):
        if reach < hole_ends <= ends:
            skipped_from = max(hole_begins, reach)
            skipped.append((hole_begins, hole_ends - skipped_from))
            reach = hole_ends

    recoverable = ends - begins - sum((length for _, length in skipped), timedelta(0))
    span_ms = recoverable // timedelta(milliseconds=1)
    at = begins + timedelta(milliseconds=seeded_index(seed, "random point", span_ms + 1))
    for hole_begins, length in skipped:
        if at > hole_begins:
            at += length
    return at


def find_hole(windows: Sequence[Window], at: datetime) -> tuple[datetime, datetime] | None:
    """Return an interval around `at` that some store cannot be restored to; None if there is none."""
    return next((hole for window in windows for hole in window.holes if hole[0] < at < hole[1]), None)


def earliest_common_time(windows: Sequence[Window]) -> datetime:
    """Return the earliest time to which every store can be restored."""
    return max(min((*window.moments, window.ends)) if window.moments else window.begins for window in windows)


def choose_search_window(windows: Sequence[Window]) -> Window | None:
    """Choose the database in which to search for the start of a data corruption, and return its restorable period.

    The database must support point-in-time recovery. PostgreSQL is preferred, because the user's check is a PostgreSQL
    query, and its restores are the fastest.
    """
    pitr_windows = [window for window in windows if not window.moments]
    return min(pitr_windows, key=lambda window: window.store is not StoreName.POSTGRESQL, default=None)


def next_candidate(count: int, verdicts: Mapping[int, bool]) -> int | None:
    """Return the next index to test in a binary search for the last good recovery point, or None when done.

    Candidates are ordered oldest first, and corrupt data stays corrupt. At most log2(count) + 1 are tried.
    """
    good = max((index for index, is_good in verdicts.items() if is_good), default=-1)
    bad = min((index for index, is_good in verdicts.items() if not is_good), default=count)
    return (good + bad) // 2 if bad - good > 1 else None


def last_good_index(verdicts: Mapping[int, bool]) -> int | None:
    """Return the index of the last uncorrupted point in time that a search found, or None if all were corrupt."""
    return max((index for index, is_good in verdicts.items() if is_good), default=None)


def seeded_index(seed: int, purpose: str, count: int) -> int:
    """Choose a number below `count`, deterministically from the seed and the purpose."""
    return int.from_bytes(hashlib.sha256(f"{seed} {purpose}".encode()).digest()[:8], "big") % max(1, count)


def overdue_duration(newest_at: datetime, interval: timedelta, now: datetime, grace: timedelta) -> timedelta | None:
    """Return by how much the next backup is overdue; None if it is not."""
    delay = now - newest_at - interval - grace
    return delay if delay > timedelta(0) else None
