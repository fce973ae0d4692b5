"""Find and delete the rows of the people being erased, and repeat until no erasable rows are left.

Each pass (a round) lists all tables and files again. A rerun therefore completes a killed run, and rows that were moved
meanwhile are found in their new location. Each location is recorded in Tiering's metadata database before it is
modified.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cache
from itertools import chain

from tenacity import Retrying, retry_if_exception_type, stop_after_delay, wait_random_exponential

from tiering import errors
from tiering.erasure import lake, samples, saved_files, tables
from tiering.erasure.effects import effects_of
from tiering.erasure.holds import find_hold_reason
from tiering.erasure.identities import locate_people
from tiering.erasure.locator import RowLocator
from tiering.erasure.plan import DataSubject, ErasureObstacle, PersonRows, RunningErasure, RunningErasures
from tiering.erasure.search import subject_datasets
from tiering.erasure.stores import redis as erasure_redis
from tiering.hooks.loader import load_platform
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import invalidate_cache, purge_keys, read_holds
from tiering.lifecycle.integrity import advance_marks
from tiering.lifecycle.plan import DatasetHolds, UnitGrid
from tiering.lifecycle.planning import read_grid
from tiering.model import Dataset, State
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.subjects import SubjectColumn
from tiering.model.table_time import on_clock
from tiering.model.unfinished import TimeSpan, UnfinishedWork, WorkKind, enclose_spans
from tiering.policy.spans import due_time, unit_bounds
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger import erasures as erasure_ledger
from tiering.stores.ledger.objects import forget_objects
from tiering.stores.ledger.records import TrashRecord, TrashStore
from tiering.stores.ledger.trash import set_reclaimed
from tiering.stores.ledger.unfinished import close_erasure_work, open_work
from tiering.stores.opening import Stores
from tiering.stores.postgres.partitions import relation_exists

ROUNDS_MAX = 5


@dataclass(frozen=True, slots=True)
class ErasurePlan:
    """The locations of a person's rows, and the holds and locks that block their erasure."""

    found: tuple[PersonRows, ...]
    obstacles: tuple[ErasureObstacle, ...]

    @property
    def erasable(self) -> list[PersonRows]:
        """The person's rows that can be erased now, because no legal hold or S3 Object Lock protects them."""
        blocked_units = {(o.place, o.begin) for o in self.obstacles}
        places = []
        for rows in self.found:
            counts = {begin: count for begin, count in rows.counts.items() if (rows.place, begin) not in blocked_units}
            if counts:
                places.append(replace(rows, counts=counts))
        return places

    def blocked_units(self, dataset: Dataset) -> frozenset[datetime]:
        """Return the start times of the dataset's time ranges that a legal hold or S3 Object Lock protects."""
        return frozenset(o.begin for o in self.obstacles if o.dataset == dataset.name and o.begin is not None)


ErasurePlans = Mapping[DataSubject, ErasurePlan]


def plan_erasure(stores: Stores, person: DataSubject) -> ErasurePlan:
    """Find a person's rows in all storage, and the legal holds and locks that protect them. Nothing is changed."""
    return plan_erasures(stores, locate_people(stores, [person]))[person]


def plan_erasures(stores: Stores, locator: RowLocator, skipped_keys: Collection[str] = ()) -> ErasurePlans:
    """Find several people's rows in one search, along with the legal holds and locks that protect those rows.

    The Parquet files in `skipped_keys` are not read.
    """
    places = defaultdict(list)
    obstacles = defaultdict(list)
    read_lock_end = cache(lambda location: lake.object_lock_end(stores.objects, stores.key(location)))
    for dataset in subject_datasets(stores):
        dataset_places = _find_in_dataset(stores, dataset, locator, skipped_keys)
        holds = read_holds(stores, dataset)
        grid = read_grid(stores, dataset) if holds.holds and dataset_places else None
        for item in dataset_places:
            lock = read_lock_end(item.place) if item.store == "lake" else None
            places[item.person].append(item)
            obstacles[item.person].extend(_find_obstacles(dataset, item, holds, grid, lock))
    for (person, kind), count in erasure_redis.count_keys(stores.heat, locator.finder).items():
        places[person].append(PersonRows("redis", f"redis {kind}", "", {None: count}, person))
    return {person: ErasurePlan(tuple(places[person]), tuple(obstacles[person])) for person in locator.people}


def _find_in_dataset(
    stores: Stores, dataset: Dataset, locator: RowLocator, skipped_keys: Collection[str]
) -> list[PersonRows]:
    """Find the people's rows in all tiers of one dataset.

    Two columns can match the same rows, so only the first matching column is reported for each location. A later round
    handles the other column.
    """
    places: dict[tuple[DataSubject, str, str], PersonRows] = {}
    for column in locator.survey.columns_of(dataset):
        in_databases = effects_of(dataset).find(stores, column, locator)
        for item in (*in_databases, *lake.find_person_rows(stores, column, locator, skipped_keys)):
            key = item.person, item.store, item.place
            places[key] = replace(places[key], is_minimum=True) if key in places else item
    return list(places.values())


def all_places(plans: ErasurePlans) -> list[PersonRows]:
    """Return the locations in which rows were found, for all people together."""
    return list(chain.from_iterable(plan.found for plan in plans.values()))


def erasable_places(plans: ErasurePlans, column: SubjectColumn) -> list[PersonRows]:
    """List the locations in which `column` matched rows that no legal hold or lock protects, for all people."""
    places = chain.from_iterable(plan.erasable for plan in plans.values())
    return [item for item in places if item.dataset == column.dataset.name and item.column == column.name]


def _find_obstacles(
    dataset: Dataset, item: PersonRows, holds: DatasetHolds, grid: UnitGrid | None, lock: datetime | None
) -> list[ErasureObstacle]:
    """List the legal holds and S3 object locks that protect these rows, separately for each time range."""
    obstacles = []
    for begin, count in item.counts.items():
        reason = find_hold_reason(holds, dataset, begin, None if item.store == "lake" else grid)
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
    """Return until when the policy's `lock` setting protects a Parquet file, or None if the setting does not apply.

    The file is protected until its retention period ends, even if the bucket does not enforce a lock.
    """
    if not dataset.lock or item.store != "lake" or begin is None or dataset.policy.retention is None:
        return None
    return due_time(unit_bounds(begin, dataset.unit)[1], dataset.policy.retention)


def times_after(
    stores: Stores, plans: ErasurePlans, locator: RowLocator, until: datetime
) -> dict[DataSubject, set[datetime]]:
    """Map each person to the timestamps of their rows that are dated after `until`."""
    times: dict[DataSubject, set[datetime]] = {person: set() for person in plans}
    for column in locator.survey.columns:
        dataset = column.dataset
        dataset_places = [item for item in all_places(plans) if item.dataset == dataset.name]
        current_begin = read_grid(stores, dataset).unit_at(on_clock(dataset, until))[0] if dataset_places else until
        places = []
        for item in dataset_places:
            if any(begin is None or begin >= current_begin for begin in item.counts):
                places.append(item)
        if places:
            in_databases = effects_of(dataset).times_after(stores, column, places, locator, until)
            for person, at in chain(in_databases, lake.times_after(stores, column, places, locator, until)):
                times[person].add(at)
    return times


def run_rounds(
    stores: Stores,
    plans: ErasurePlans,
    locator: RowLocator,
    erasures: RunningErasures,
    now: datetime,
    actor: str,
    wait_seconds: float,
    skipped_keys: Collection[str] = (),
) -> ErasurePlans:
    """Delete the people's rows and search again, until no erasable rows remain. Return the last search results.

    The function gives up after `ROUNDS_MAX` passes. Before and after erasing, it advances a counter in every database
    and bucket, so that Tiering notices a later restore to an earlier point.
    """
    advance_marks(stores)
    for _ in range(ROUNDS_MAX):
        for person, erasure in erasures.items():
            _record_found_places(stores, erasure, plans[person])
        retrying = Retrying(
            retry=retry_if_exception_type((errors.LeaseHeld, errors.CommitConflict)),
            wait=wait_random_exponential(multiplier=0.1, max=5.0),
            stop=stop_after_delay(wait_seconds),
            reraise=True,
        )
        for attempt in retrying:
            with attempt:
                _run_round(stores, plans, locator, erasures, now, actor)
                with stores.warm.transaction("note", "erasure") as connection:
                    for erasure in erasures.values():
                        close_erasure_work(connection, erasure.erasure_id)

                # Only a reapplied erasure has `until`. No search for traces follows it, so the next search must scan
                # the tables in full.
                if locator.people[0].until:
                    locator.forget_positions()
                plans = plan_erasures(stores, locator, skipped_keys)
        if not any(plan.erasable for plan in plans.values()):
            break

    purge_keys(stores, [column.dataset for column in locator.survey.columns])
    samples.erase_samples(stores, erasures.values())
    names = {person.name for person in erasures}
    load_platform().rewrite_encrypted(stores, names, locator.finder.find_names, wait_seconds)

    # This also covers cached results that do not name the person, and reads that were in progress.
    invalidate_cache(stores)
    advance_marks(stores)

    changed_tables: set[str] = set()
    for person, erasure in erasures.items():
        _record_outcomes(stores, erasure, plans[person])
        places = erasure_ledger.list_places(stores.warm, erasure.erasure_id)
        changed_tables.update(place["place"] for place in places if place["store"] in ("hot", "warm", samples.STORE))
    tables.refresh_statistics(stores, locator, sorted(changed_tables))
    return plans


def _record_found_places(stores: Stores, erasure: RunningErasure, plan: ErasurePlan) -> None:
    with stores.warm.transaction("note", "erasure") as connection:
        for item in plan.erasable:
            begin = next(iter(item.counts)) if len(item.counts) == 1 else None
            erasure_ledger.record_place(
                connection, erasure.erasure_id, item.place, item.store, item.dataset, begin, item.row_count
            )


def _refuse_reads(stores: Stores, plans: ErasurePlans, locator: RowLocator, erasures: RunningErasures) -> None:
    """Make reads fail in the moved time ranges that have the people's rows, which are erased one after another."""
    spans: dict[tuple[str, int], list[TimeSpan]] = defaultdict(list)
    for column in locator.survey.columns:
        dataset = column.dataset
        if not dataset.is_tiered or not (places := erasable_places(plans, column)):
            continue
        units = {record.unit.begin: record.unit for record in stores.ledger.units(dataset.name, fingerprints=False)}
        for item in places:
            for begin in units.keys() & item.counts.keys():
                spans[dataset.root.name, erasures[item.person].erasure_id].append((begin, units[begin].end))
    with stores.warm.transaction("note", "erasure") as connection:
        for erasure in erasures.values():
            close_erasure_work(connection, erasure.erasure_id)  # a killed run has left the ranges that it found
        for (name, number), unit_spans in spans.items():
            work = UnfinishedWork(WorkKind.ERASURE, name, number, span=enclose_spans(*unit_spans))
            open_work(connection, work, str(Lock.ERASE))


def _run_round(
    stores: Stores, plans: ErasurePlans, locator: RowLocator, erasures: RunningErasures, now: datetime, actor: str
) -> None:
    """Make one pass over all tiers, starting with the hot tier, and delete the people's rows that were found.

    Rows that are moved meanwhile are found in a colder tier or in the next pass.
    """
    # A lake place that is still FOUND may be from a run that was killed during its purge. No search finds its rows any
    # longer, but its manifests may remain.
    unpurged: dict[str, dict[DataSubject, RunningErasure]] = defaultdict(dict)
    for person, erasure in erasures.items():
        for place in erasure_ledger.list_places(stores.warm, erasure.erasure_id):
            if place["store"] == "lake" and place["state"] == "FOUND":
                unpurged[place["dataset"]][person] = erasure

    are_reads_refused = False
    for column in locator.survey.columns:
        dataset = column.dataset
        places = erasable_places(plans, column)
        saved_files.require_no_running_export(stores, dataset)
        if places and dataset.is_tiered:
            lifecycle.finish_interrupted_moves(stores, dataset, now, actor)
            _require_retired_sources(stores, dataset)
        # Not earlier, so that reads go on while the erasure waits for a move and has changed nothing.
        if places and not are_reads_refused:
            _refuse_reads(stores, plans, locator, erasures)
            are_reads_refused = True
        # A locked object spares its unit only for the people who have rows in it.
        by_blocked_units = defaultdict(list)
        for item in places:
            if item.store != "lake":
                by_blocked_units[plans[item.person].blocked_units(dataset)].append(item)
        for blocked_units, in_databases in by_blocked_units.items():
            spared_ranges = list(map(read_grid(stores, dataset).unit_at, blocked_units)) if blocked_units else []
            effects_of(dataset).erase(stores, column, in_databases, locator, erasures, spared_ranges, actor)

        if in_lake := [item for item in places if item.store == "lake"]:
            lake.erase_from_lake(
                stores, column, in_lake, {item.person: erasures[item.person] for item in in_lake}, actor
            )
        elif dataset.name in unpurged:
            lake.purge_old_objects(stores, dataset, [], unpurged[dataset.name], actor)

    keys = list(chain.from_iterable(map(erasure_redis.own_keys, erasures)))
    erasure_redis.remove_keys(stores.heat, keys, locator.finder.find_people)


def _require_retired_sources(stores: Stores, dataset: Dataset) -> None:
    """Raise CommitConflict if a move of this dataset has committed, but has not yet removed its source documents.

    Removing them requires the file that the erasure would destroy.
    """
    for move in stores.ledger.moves(dataset.name, [State.COMMITTED]):
        if move.documents.has_unretired_source:
            raise errors.CommitConflict(
                "erase from", move.unit.name, "the last move of this time range has not finished", RUN_AGAIN_HINT
            )


def _record_outcomes(stores: Stores, erasure: RunningErasure, plan: ErasurePlan) -> None:
    """Record for the certificate which locations were erased, and which were kept because of a hold or lock."""
    recorded = erasure_ledger.list_places(stores.warm, erasure.erasure_id)
    places = {place["place"] for place in recorded if place["state"] == "FOUND"} - {item.place for item in plan.found}
    # A run that was killed just after it had destroyed an old copy could not record that.
    destroyed = [item for item in stores.ledger.trash() if item.location in places and _is_destroyed(stores, item)]
    with stores.warm.transaction("conclude", "erasure") as connection:
        for place in places:
            erasure_ledger.record_outcome(connection, erasure.erasure_id, place, {})
        for item in destroyed:
            set_reclaimed(connection, item.store, item.location, is_gone=True)
            if item.store == TrashStore.LAKE:
                forget_objects(connection, stores.lake_bucket, [stores.key(item.location)])
        for obstacle in plan.obstacles:
            erasure_ledger.record_place(
                connection,
                erasure.erasure_id,
                obstacle.place,
                "kept",
                obstacle.dataset,
                obstacle.begin,
                obstacle.row_count,
            )
            details = {"reason": obstacle.reason, "until": obstacle.until}
            erasure_ledger.record_outcome(connection, erasure.erasure_id, obstacle.place, details, "KEPT")


def _is_destroyed(stores: Stores, item: TrashRecord) -> bool:
    if item.store == TrashStore.LAKE:
        return not any(stores.objects.versions_of(stores.key(item.location)))
    if item.store not in (TrashStore.HOT, TrashStore.WARM):
        return False  # an erasure deletes documents from a collection, but does not drop it
    database = stores.hot if item.store == TrashStore.HOT else stores.warm
    with database.transaction("check", item.location, read_only=True) as connection:
        return not relation_exists(connection, item.location)
