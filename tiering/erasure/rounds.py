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
from tiering.access.plan.sessions import all_user_keys
from tiering.erasure import lake, samples, tables
from tiering.erasure.effects import effects_of
from tiering.erasure.plan import DataSubject, ErasureObstacle, PersonRows
from tiering.erasure.search import subject_datasets
from tiering.erasure.stores import ledger as erasure_ledger
from tiering.erasure.stores import redis as erasure_redis
from tiering.erasure.stores.ledger import RunningErasure
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.cache import invalidate_cache
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.planning.survey import read_grid
from tiering.model import Dataset, State
from tiering.model.table_time import on_clock
from tiering.policy.spans import due_time, unit_bounds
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
        blocked_units = {(o.place, o.begin) for o in self.obstacles}
        remaining_places = (
            replace(f, counts={b: n for b, n in f.counts.items() if (f.place, b) not in blocked_units})
            for f in self.found
        )
        return [item for item in remaining_places if item.counts]


def plan_erasure(stores: Stores, person: DataSubject, skipped_keys: Collection[str] = ()) -> ErasurePlan:
    """Find a person's rows in every store, except in the lake objects `skipped_keys`, and every obstacle. Read-only."""
    for dataset in subject_datasets(stores):
        require_definition(stores, dataset)
    places = [
        item
        for dataset in subject_datasets(stores)
        for item in _find_person_rows(stores, dataset, person, skipped_keys)
    ]
    keys = erasure_redis.count_keys(stores.heat, all_user_keys(person.name), person.is_mentioned_in)
    places += [PersonRows("redis", f"redis {kind}", "", {None: count}) for kind, count in sorted(keys.items())]
    return ErasurePlan(tuple(places), tuple(o for item in places for o in _find_obstacles(stores, item)))


def _find_person_rows(
    stores: Stores, dataset: Dataset, person: DataSubject, skipped_keys: Collection[str]
) -> list[PersonRows]:
    places = effects_of(dataset).find(stores, dataset, person)
    return [*places, *lake.find_person_rows(stores, dataset, person, skipped_keys)]


def _find_obstacles(stores: Stores, item: PersonRows) -> list[ErasureObstacle]:
    """List the legal holds and object locks that cover these rows, per unit."""
    dataset = stores.policies.dataset(item.dataset)
    if dataset is None:
        return []
    holds = {hold.begin: hold.reason for hold in stores.ledger.holds(item.dataset)}
    lock = lake.object_lock_end(stores.objects, stores.key(item.place)) if item.store == "lake" else None
    obstacles = []
    for begin, count in item.counts.items():
        reason = holds.get(begin) or holds.get(None)
        until = lock or _policy_lock_end(dataset, item, begin)
        if reason:
            obstacles.append(
                ErasureObstacle(dataset.name, begin, item.place, count, f"under legal hold: {reason}", None)
            )
        if until:
            text = "under object lock until the end of retention"
            obstacles.append(ErasureObstacle(dataset.name, begin, item.place, count, text, until))
    return obstacles


def _policy_lock_end(dataset: Dataset, item: PersonRows, begin: datetime | None) -> datetime | None:
    """Return when a locked dataset's object leaves retention, even if the bucket does not enforce a lock."""
    if not dataset.lock or item.store != "lake" or begin is None or dataset.policy.retention is None:
        return None
    return due_time(unit_bounds(begin, dataset.unit)[1], dataset.policy.retention)


def times_after(stores: Stores, plan: ErasurePlan, person: DataSubject, until: datetime) -> tuple[datetime, ...]:
    """List the times of the person's rows that are dated after `until`."""
    times: set[datetime] = set()
    for dataset in subject_datasets(stores):
        dataset_places = [item for item in plan.found if item.dataset == dataset.name]
        current_begin = read_grid(stores, dataset).unit_at(on_clock(dataset, until))[0] if dataset_places else until
        places = [
            item for item in dataset_places if any(begin is None or begin >= current_begin for begin in item.counts)
        ]
        if places:
            times.update(effects_of(dataset).times_after(stores, dataset, places, person, until))
            times.update(lake.times_after(stores, dataset, places, person, until))
    return tuple(sorted(times))


def run_rounds(
    stores: Stores,
    plan: ErasurePlan,
    person: DataSubject,
    erasure: RunningErasure,
    now: datetime,
    actor: str,
    wait_seconds: float,
    skipped_keys: Collection[str] = (),
) -> ErasurePlan:
    """Erase what the plan found until a new search finds nothing erasable, and return that search.

    A high-water mark is written before and after, so that a restore of any store to an earlier point is noticed.
    """
    marks.advance_marks(stores)
    for _ in range(ROUNDS_MAX):
        _record_found_places(stores, erasure, plan)
        retrying = Retrying(
            retry=retry_if_exception_type((errors.LeaseHeld, errors.CommitConflict)),
            wait=wait_random_exponential(multiplier=0.1, max=5.0),
            stop=stop_after_delay(wait_seconds),
            reraise=True,
        )
        for attempt in retrying:
            with attempt:
                _run_round(stores, plan, person, erasure, now, actor)
                plan = plan_erasure(stores, person, skipped_keys)
        if not plan.erasable:
            break
    samples.erase_samples(stores, erasure)
    invalidate_cache(stores)  # also results that do not name the person, and reads that were in progress
    marks.advance_marks(stores)
    _record_outcomes(stores, erasure, plan)
    changed_tables = [
        p["place"]
        for p in erasure_ledger.list_places(stores.warm, erasure)
        if p["store"] in ("hot", "warm", samples.STORE)
    ]
    tables.refresh_statistics(stores, person, changed_tables)
    return plan


def _record_found_places(stores: Stores, erasure: RunningErasure, plan: ErasurePlan) -> None:
    with stores.warm.transaction("note", "erasure") as connection:
        for item in plan.erasable:
            begin = next(iter(item.counts)) if len(item.counts) == 1 else None
            erasure_ledger.record_place(
                connection, erasure, item.place, item.store, item.dataset, begin, item.row_count
            )


def _run_round(
    stores: Stores, plan: ErasurePlan, person: DataSubject, erasure: RunningErasure, now: datetime, actor: str
) -> None:
    """Erase from each tier once, hot first. Rows that move meanwhile are found in a colder tier or the next round."""
    places = plan.erasable
    unpurged_datasets = {
        place["dataset"] for place in erasure_ledger.list_places(stores.warm, erasure)
        if place["store"] == "lake" and place["state"] == "FOUND"
    }  # fmt: skip
    for dataset in subject_datasets(stores):
        dataset_places = [item for item in places if item.dataset == dataset.name]
        blocked_units = [o.begin for o in plan.obstacles if o.dataset == dataset.name and o.begin is not None]
        spared_ranges = list(map(read_grid(stores, dataset).unit_at, blocked_units)) if blocked_units else []
        if dataset_places and dataset.is_tiered:
            lifecycle.finish_interrupted_moves(stores, dataset, now, actor)
            _require_retired_sources(stores, dataset)
        if in_databases := [item for item in dataset_places if item.store != "lake"]:
            effects_of(dataset).erase(stores, dataset, in_databases, person, erasure, spared_ranges, actor)
        if in_lake := [item for item in dataset_places if item.store == "lake"]:
            lake.erase_from_lake(stores, dataset, in_lake, person, erasure, now, actor)
        elif dataset.name in unpurged_datasets:
            lake.purge_old_objects(stores, dataset, [], erasure, actor)
    erasure_redis.remove_keys(stores.heat, all_user_keys(person.name), person.is_mentioned_in)


def _require_retired_sources(stores: Stores, dataset: Dataset) -> None:
    """Raise CommitConflict while a lock keeps a move from finishing. It needs the file that an erasure destroys."""
    for move in stores.ledger.moves(dataset.name, [State.COMMITTED]):
        if move.details.has_unretired_source:
            raise errors.CommitConflict("erase from", move.unit.name, "its last move has not finished", "Run it again.")


def _record_outcomes(stores: Stores, erasure: RunningErasure, plan: ErasurePlan) -> None:
    """Mark each location as erased if nothing is left, or as kept, with the reason, if it was blocked."""
    remaining_places = {item.place for item in plan.found}
    with stores.warm.transaction("conclude", "erasure") as connection:
        for place in erasure_ledger.list_places(stores.warm, erasure):
            if place["state"] == "FOUND" and place["place"] not in remaining_places:
                erasure_ledger.record_outcome(connection, erasure, place["place"], {})
        for o in plan.obstacles:
            erasure_ledger.record_place(connection, erasure, o.place, "kept", o.dataset, o.begin, o.row_count)
            erasure_ledger.record_outcome(connection, erasure, o.place, {"reason": o.reason, "until": o.until}, "KEPT")
