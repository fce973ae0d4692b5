"""Find data of erased people that has come back, by hashing all stored user IDs and comparing the hashes.

Only the user ID and time columns are read. Tiering remembers which Parquet files contain no erased person, and does not
read those files again. Redis stores a hash of the erasures applied to it, and is searched only if that hash is out of
date.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import chain

import pyarrow as pa

from tiering import errors
from tiering.erasure import lake
from tiering.erasure.effects import effects_of
from tiering.erasure.plan import UNTIL_REPEATED, OutstandingPlace, Subjects, parse_unit_begin
from tiering.erasure.stores import lake as erasure_lake
from tiering.erasure.stores import redis as erasure_redis
from tiering.hooks.loader import load_platform
from tiering.lifecycle.lake import UNREADABLE_CLASS
from tiering.lifecycle.plan import ErasedSubject, ErasureRegistry, nearest_class
from tiering.lifecycle.schema import SubjectSurvey
from tiering.model import Dataset, Form
from tiering.model.subjects import IdType, SubjectColumn, TypedId
from tiering.model.table_time import off_clock, on_clock
from tiering.policy.trading_names import ORIGINALS
from tiering.stores.ledger import erasures as erasure_ledger
from tiering.stores.opening import Stores
from tiering.stores.ports import Bucket

Recognized = set[tuple[ErasedSubject, TypedId]]
"""Previously erased people who were found again, each paired with the stored ID that matched their hash."""


@dataclass
class SubjectSearch:
    """The result of searching all storage for people who were erased earlier. `repr` omits their IDs.

    Attributes:
        names: The erased people who may have rows again.
        skipped: The S3 keys of the Parquet files that contain no erased person or were not read.
        clean: The files in `skipped` that this search read and found free of erased people.
        unread: The files in `skipped` that are unreadable, or too new to contain erased rows.
    """

    names: Recognized = field(default_factory=set, repr=False)
    skipped: set[str] = field(default_factory=set)
    clean: set[str] = field(default_factory=set)
    unread: set[str] = field(default_factory=set)
    unreadable: list[OutstandingPlace] = field(default_factory=list)


def subject_datasets(stores: Stores) -> list[Dataset]:
    """List the tables and collections that declare a `subject`, the column that identifies a person."""
    return [dataset for dataset in stores.policies.datasets if dataset.subject and dataset.form is not Form.FILES]


def list_unsearched(survey: SubjectSurvey) -> list[OutstandingPlace]:
    """List the datasets that an erasure cannot search completely, each with the reason and the remedy."""
    places = [
        OutstandingPlace("dataset", problem.dataset, problem.cause, f"that is resolved. {problem.remedy}")
        for problem in survey.problems
        if problem.effect.is_outstanding
    ]
    if not places and not survey.subjects:
        until = "the policy names one; `tiering reconcile` then erases there"
        places.append(OutstandingPlace("dataset", "(all)", "no table or collection has a `subject`", until))
    return places


def search_digest(registry: ErasureRegistry, survey: SubjectSurvey) -> str:
    """Return a hash that identifies which erased people and which columns a search of the Parquet files covers.

    A file that was found free of erased people can be skipped only while this hash is unchanged.
    """
    aliases = sorted({alias for request in registry.requests for alias in request.aliases})
    columns = sorted((column.dataset.name, column.name, str(column.space)) for column in survey.columns)
    return hashlib.sha256(repr((registry.digest, aliases, columns)).encode()).hexdigest()


def search_stores(
    stores: Stores, survey: SubjectSurvey, registry: ErasureRegistry, erased_keys: Collection[str]
) -> SubjectSearch:
    """Search the databases, the Parquet files and Redis for people who were erased earlier. Nothing is changed."""
    result = search_lake(stores, survey, registry, erased_keys)

    def match(dataset: Dataset, subjects: Subjects) -> None:
        result.names |= _match_in_dataset(registry, dataset, subjects)

    for column in survey.columns:
        effects_of(column.dataset).visit_subjects(stores, column, partial(match, column.dataset))
    names, problem = load_platform().list_erased_names(stores, registry.covers)
    result.names |= _match_erased_names(registry, ((TypedId(IdType.TEXT, name), None) for name in names))
    if problem:
        result.unreadable.append(OutstandingPlace("dataset", ORIGINALS, problem, UNTIL_REPEATED))
    spaces = {IdType.TEXT, *chain.from_iterable(column.spaces for column in survey.subjects.values())}
    try:
        if erasure_redis.read_marker(stores.heat) != registry.digest:
            for name in erasure_redis.iter_subjects(stores.heat):
                result.names |= _match_erased_names(registry, ((TypedId(space, name), None) for space in spaces))
    except errors.TransientError as exc:  # an unavailable cache must not keep the stores from being reconciled
        result.unreadable.append(
            OutstandingPlace("redis", "Redis", exc.cause, "the next `tiering reconcile` reaches it")
        )
    return result


def search_lake(
    stores: Stores, survey: SubjectSurvey, registry: ErasureRegistry, erased_keys: Collection[str]
) -> SubjectSearch:
    """Search the Parquet files that have not been checked yet for people who were erased earlier.

    Files that Tiering has no record of are included, and nothing is changed. Files in deep archive are not read,
    because the erasure itself checked them, and a restore never puts files there.
    """
    result = SubjectSearch(skipped=erasure_ledger.checked_keys(stores.warm, search_digest(registry, survey)))
    last_time = max(at for request in registry.requests for at in (request.until, *request.later))

    def search_object(dataset: Dataset, key: str) -> None:
        try:
            names = erased_names_in(stores, stores.objects, survey.columns_of(dataset), key, registry)
        except (errors.InDeepArchive, errors.CorruptCopy, pa.ArrowException) as exc:
            cause = "it is in deep archive" if isinstance(exc, errors.InDeepArchive) else "it is damaged"
            result.unreadable.append(OutstandingPlace("lake", stores.location(key), cause, "it can be read"))
            result.unread.add(key)
            return
        result.names.update(names or ())

        # None means that the object is gone. It was not read, so it must not be recorded as clean.
        if names == set():
            result.clean.add(key)

    for dataset in (column.dataset for column in survey.subjects.values()):
        listing = stores.objects.list(f"lake/{dataset.name}/")
        archived_keys = {
            o.key for o in listing if nearest_class(o.storage_class) is UNREADABLE_CLASS and o.key not in erased_keys
        }
        keys = set(lake.object_keys(stores, dataset)) - result.skipped
        result.unread |= archived_keys
        for key in keys:
            # No erasure covers the rows of a unit that begins after the last erased time.
            begin = parse_unit_begin(key)
            if begin and begin > max(last_time, on_clock(dataset, last_time)):
                result.unread.add(key)
        keys -= result.unread
        with ThreadPoolExecutor(lake.PARALLEL_READS, "erase-search") as pool:
            list(pool.map(search_object, [dataset] * len(keys), keys))
    result.skipped |= result.clean | result.unread
    return result


def erased_names_in(
    stores: Stores, objects: Bucket, columns: Sequence[SubjectColumn], key: str, registry: ErasureRegistry
) -> Recognized | None:
    """Return the erased people who may have rows in a Parquet file, or None if the file no longer exists."""
    try:
        with lake.open_object(stores, objects, key) as file:
            subjects = chain.from_iterable(erasure_lake.iter_subjects(file, column) for column in columns)
            return _match_in_dataset(registry, columns[0].dataset, subjects)
    except errors.NotFound:
        return None


def _match_in_dataset(registry: ErasureRegistry, dataset: Dataset, subjects: Subjects) -> Recognized:
    """Return the previously erased people among the user IDs that were read from a dataset.

    An erasure's `until` is an absolute time, but its `later` times are in the dataset's local time. Each row's
    timestamp is therefore interpreted both ways, and the earlier result is used.
    """
    return _match_erased_names(registry, ((name, at and min(at, off_clock(dataset, at))) for name, at in subjects))


def _match_erased_names(registry: ErasureRegistry, subjects: Subjects) -> Recognized:
    names: Recognized = set()
    for stored, at in subjects:
        for subject, typed_id in registry.recognize(stored):
            if at is None or at <= subject.last:
                names.add((subject, typed_id))
    return names
