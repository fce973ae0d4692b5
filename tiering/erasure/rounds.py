"""Find a person's rows and their obstacles, and delete them tier by tier, in rounds.

Each round searches from scratch, so a rerun completes a killed run, and rows that a concurrent move has relocated are
found at their new place. Every location is recorded in the ledger before it is modified.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from datetime import datetime

from tenacity import Retrying, retry_if_exception_type, stop_after_delay, wait_random_exponential

from tiering import errors
from tiering.access.plan.sessions import keys_of
from tiering.erasure import lake, samples, tables
from tiering.erasure.effects import effects_of
from tiering.erasure.plan import DataSubject, ErasureObstacle, PersonRows
from tiering.erasure.search import datasets
from tiering.erasure.stores import ledger as erasures
from tiering.erasure.stores import redis as person_redis
from tiering.erasure.stores.ledger import RunningErasure
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.cache import invalidate_cache
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.planning.survey import read_grid
from tiering.model import Dataset
from tiering.model.table_time import on_clock
from tiering.policy.spans import due, unit_of
from tiering.stores.opening import Stores

ROUNDS_MAX = 5


@dataclass(frozen=True, slots=True)
class ErasurePlan:
    """The locations of a person's rows, and the holds and locks that block their erasure."""

    found: tuple[PersonRows, ...]
    obstacles: tuple[ErasureObstacle, ...]

    @property
    def erasable(self) -> list[PersonRows]:
        """The rows to erase: everything found, except units that an obstacle blocks."""
        blocked = {(o.place, o.begin) for o in self.obstacles}
        left = (
            replace(f, counts={b: n for b, n in f.counts.items() if (f.place, b) not in blocked}) for f in self.found
        )
        return [item for item in left if item.counts]


def plan_erasure(stores: Stores, person: DataSubject, skipped: Collection[str] = ()) -> ErasurePlan:
    """Find a person's rows in every store, except in the lake objects `skipped`, and every obstacle. Read-only."""
    for dataset in datasets(stores):
        require_definition(stores, dataset)
    places = [item for dataset in datasets(stores) for item in _find(stores, dataset, person, skipped)]
    keys = person_redis.count_keys(stores.heat, keys_of(person.name), person.is_in)
    places += [PersonRows("redis", f"redis {kind}", "", {None: count}) for kind, count in sorted(keys.items())]
    return ErasurePlan(tuple(places), tuple(o for item in places for o in _obstacles(stores, item)))


def _find(stores: Stores, dataset: Dataset, person: DataSubject, skipped: Collection[str]) -> list[PersonRows]:
    places = effects_of(dataset).find(stores, dataset, person)
    return [*places, *lake.find(stores, dataset, person, skipped)]


def _obstacles(stores: Stores, item: PersonRows) -> list[ErasureObstacle]:
    """List the legal holds and object locks that cover these rows, per unit."""
    dataset = stores.policies.dataset(item.dataset)
    if dataset is None:
        return []
    holds = {hold.begin: hold.reason for hold in stores.ledger.holds(item.dataset)}
    lock = lake.lock_in(stores.objects, stores.key(item.place)) if item.store == "lake" else None
    obstacles = []
    for begin, count in item.counts.items():
        reason = holds.get(begin) or holds.get(None)
        until = lock or _lock_of(dataset, item, begin)
        if reason:
            obstacles.append(
                ErasureObstacle(dataset.name, begin, item.place, count, f"under legal hold: {reason}", None)
            )
        if until:
            text = "under object lock until the end of retention"
            obstacles.append(ErasureObstacle(dataset.name, begin, item.place, count, text, until))
    return obstacles


def _lock_of(dataset: Dataset, item: PersonRows, begin: datetime | None) -> datetime | None:
    """Return when a locked dataset's object leaves retention, even if the bucket does not enforce a lock."""
    if not dataset.lock or item.store != "lake" or begin is None or dataset.policy.retention is None:
        return None
    return due(unit_of(begin, dataset.unit)[1], dataset.policy.retention)


def times_after(stores: Stores, plan: ErasurePlan, person: DataSubject, until: datetime) -> tuple[datetime, ...]:
    """List the times of the person's rows that are dated after `until`."""
    times: set[datetime] = set()
    for dataset in datasets(stores):
        mine = [item for item in plan.found if item.dataset == dataset.name]
        current = read_grid(stores, dataset).unit_at(on_clock(dataset, until))[0] if mine else until
        places = [item for item in mine if any(begin is None or begin >= current for begin in item.counts)]
        if places:
            times.update(effects_of(dataset).times_after(stores, dataset, places, person, until))
            times.update(lake.times_after(stores, dataset, places, person, until))
    return tuple(sorted(times))


def run(
    stores: Stores,
    plan: ErasurePlan,
    person: DataSubject,
    erasure: RunningErasure,
    now: datetime,
    actor: str,
    wait_seconds: float,
    skipped: Collection[str] = (),
) -> ErasurePlan:
    """Erase what the plan found until a new search finds nothing erasable, and return that search.

    A high-water mark is written before and after, so that a restore of any store to an earlier point is noticed.
    """
    marks.advance(stores)
    for _ in range(ROUNDS_MAX):
        _record_found(stores, erasure, plan)
        retrying = Retrying(
            retry=retry_if_exception_type((errors.LeaseHeld, errors.CommitConflict)),
            wait=wait_random_exponential(multiplier=0.1, max=5.0),
            stop=stop_after_delay(wait_seconds),
            reraise=True,
        )
        for attempt in retrying:
            with attempt:
                _round(stores, plan, person, erasure, now, actor)
                plan = plan_erasure(stores, person, skipped)
        if not plan.erasable:
            break
    samples.erase(stores, erasure)
    invalidate_cache(stores)  # also results that do not name the person, and reads that were in progress
    marks.advance(stores)
    _conclude(stores, erasure, plan)
    touched = [
        p["place"] for p in erasures.places(stores.warm, erasure) if p["store"] in ("hot", "warm", samples.STORE)
    ]
    tables.refresh_statistics(stores, person, touched)
    return plan


def _record_found(stores: Stores, erasure: RunningErasure, plan: ErasurePlan) -> None:
    with stores.warm.transaction("note", "erasure") as connection:
        for item in plan.erasable:
            begin = next(iter(item.counts)) if len(item.counts) == 1 else None
            erasures.record_found(connection, erasure, item.place, item.store, item.dataset, begin, item.row_count)


def _round(
    stores: Stores, plan: ErasurePlan, person: DataSubject, erasure: RunningErasure, now: datetime, actor: str
) -> None:
    """Erase from each tier once, hot first. Rows that move meanwhile are found in a colder tier or the next round."""
    wanted = plan.erasable
    unfinished = {
        place["dataset"] for place in erasures.places(stores.warm, erasure)
        if place["store"] == "lake" and place["state"] == "FOUND"
    }  # fmt: skip
    for dataset in datasets(stores):
        mine = [item for item in wanted if item.dataset == dataset.name]
        blocked = [o.begin for o in plan.obstacles if o.dataset == dataset.name and o.begin is not None]
        spared = list(map(read_grid(stores, dataset).unit_at, blocked)) if blocked else []
        if mine and dataset.is_tiered:
            lifecycle.finish_open(stores, dataset, now, actor)
        if in_databases := [item for item in mine if item.store != "lake"]:
            effects_of(dataset).erase(stores, dataset, in_databases, person, erasure, spared, actor)
        if in_lake := [item for item in mine if item.store == "lake"]:
            lake.erase(stores, dataset, in_lake, person, erasure, now, actor)
        elif dataset.name in unfinished:
            lake.purge(stores, dataset, [], erasure, actor)
    person_redis.remove_keys(stores.heat, keys_of(person.name), person.is_in)


def _conclude(stores: Stores, erasure: RunningErasure, plan: ErasurePlan) -> None:
    """Mark each location as erased if nothing is left, or as kept, with the reason, if it was blocked."""
    left = {item.place for item in plan.found}
    with stores.warm.transaction("conclude", "erasure") as connection:
        for place in erasures.places(stores.warm, erasure):
            if place["state"] == "FOUND" and place["place"] not in left:
                erasures.record_done(connection, erasure, place["place"], {})
        for o in plan.obstacles:
            erasures.record_found(connection, erasure, o.place, "kept", o.dataset, o.begin, o.row_count)
            erasures.record_done(connection, erasure, o.place, {"reason": o.reason, "until": o.until}, "KEPT")
