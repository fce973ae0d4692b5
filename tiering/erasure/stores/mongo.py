"""Find, delete and search for a person's documents in MongoDB. Deletion matches only the declared subject field."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from datetime import datetime, timedelta
from itertools import chain
from typing import Any

from bson.datetime_ms import DatetimeMS

from tiering.erasure.plan import DataSubject, SparedRanges
from tiering.model import TimeFormat
from tiering.model.document_time import TimeField
from tiering.policy.spans import LATEST, merge_ranges
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.remove import iter_raw_batches

_LAST = DatetimeMS(LATEST)
_DIGITS_MAX = 18


def document_times(
    documents: MongoDatabase, collection: str, path: str, name: str, time_field: TimeField
) -> list[datetime | None]:
    """Return the time of each of the person's documents; None for an undated one."""
    return [time_field.instant(value) for value in _time_values(documents, collection, path, name, time_field)]


def _time_values(documents: MongoDatabase, collection: str, path: str, name: str, time_field: TimeField) -> list[Any]:
    with map_errors("find a person in", collection):
        cursor = documents._collection(collection).find(_person_filter(path, name), time_field.projection)
        with closing(cursor):
            return [time_field.value_in(document) for document in cursor]


def iter_subjects(
    documents: MongoDatabase, collection: str, path: str, time_field: TimeField
) -> Iterator[tuple[str, datetime | None]]:
    """Yield each subject value as text, with the earliest time of its documents; None if one of them has no time.

    A value can occur several times, because the server compares only BSON dates with each other.
    """
    time = f"${time_field.name}"
    is_date = {"$and": [{"$eq": [{"$type": time}, "date"]}, {"$lte": [time, _LAST]}]}
    other_time = "" if time_field.format is TimeFormat.DATE else time
    key = {"subject": f"${path}", "is_date": is_date, "other": {"$cond": [is_date, "", other_time]}}
    group = {"$group": {"_id": key, "at": {"$min": time}}}
    with (
        map_errors("list the subjects of", collection),
        closing(documents._collection(collection).aggregate([group], allowDiskUse=True)) as cursor,
    ):
        for row in cursor:
            subject = row["_id"].get("subject")
            at = time_field.instant(row["at"])
            for value in subject if isinstance(subject, list) else [subject]:
                if isinstance(value, str | int | float):
                    yield value if isinstance(value, str) else f"{value}".removesuffix(".0"), at


def remove_documents(
    documents: MongoDatabase,
    collection: str,
    path: str,
    person: DataSubject,
    time_field: TimeField,
    spared_ranges: SparedRanges,
) -> int:
    """Delete the person's documents, except in the spared `[begin, end)` ranges. Return their number."""
    keep_filters = [time_field.filter(begin, end) for begin, end in merge_ranges(spared_ranges)]
    if person.until:
        values = _time_values(documents, collection, path, person.name, time_field) if person.later else []
        later_filter = {
            time_field.name: {"$nin": [value for value in values if time_field.instant(value) in person.later]}
        }
        keep_filters.append(
            {"$and": [time_field.filter(person.until + timedelta(microseconds=1), LATEST), later_filter]}
        )
    person_filter = _person_filter(path, person.name)
    filters = {"$and": [person_filter, {"$nor": keep_filters}]} if keep_filters else person_filter
    with map_errors("remove a person from", collection):
        return int(documents.writable_collection(collection, is_deletion=True).delete_many(filters).deleted_count)


def read_raw_batches(documents: MongoDatabase, collection: str) -> Iterator[bytes]:
    """Yield a whole collection as batches of BSON."""
    with (
        map_errors("scan", collection),
        closing(documents._collection(collection).find_raw_batches(batch_size=1000)) as cursor,
    ):
        yield from iter_raw_batches(cursor)


def find_candidates(
    documents: MongoDatabase, collection: str, path: str, people: Sequence[DataSubject]
) -> Sequence[DataSubject]:
    """Narrow several people down to those who may have documents in a collection, with one query."""
    if len(people) == 1:
        return people
    wanted_values = list(chain.from_iterable(_stored_forms(person.name) for person in people))
    with map_errors("find a person in", collection):
        values = documents._collection(collection).distinct(path, {path: {"$in": wanted_values}})
    if any(value not in wanted_values for value in values):  # the server also equates decimals, and by collation
        return people
    return [person for person in people if not set(values).isdisjoint(_stored_forms(person.name))]


def _person_filter(path: str, name: str) -> dict[str, Any]:
    return {path: {"$in": _stored_forms(name)}}


def _stored_forms(name: str) -> list[str | int]:
    """Return the name as a string, and also as a number in case a writer stored it as one."""
    is_number = name.isascii() and name.isdigit() and len(name) <= _DIGITS_MAX and str(int(name)) == name
    return [name, int(name)] if is_number else [name]
