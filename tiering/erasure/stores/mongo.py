"""Find and delete a person's documents in MongoDB, for an erasure.

Documents are deleted only if they match in the field that the policy declares as identifying a person (`subject`).
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import closing
from datetime import datetime, timedelta
from itertools import chain
from typing import Any

from bson.datetime_ms import DatetimeMS

from tiering.erasure.plan import DataSubject, SparedRanges
from tiering.lifecycle.plan import subject_path
from tiering.model import TimeFormat
from tiering.model.document_time import TimeField
from tiering.model.subjects import SubjectColumn, TypedId
from tiering.policy.spans import LATEST, merge_ranges
from tiering.stores.bson.subjects import identify_value, stored_values
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.remove import iter_raw_batches

_BYTEWISE = {"locale": "simple"}
_LAST = DatetimeMS(LATEST)


def document_times(
    documents: MongoDatabase, collection: str, column: SubjectColumn, person: DataSubject, time_field: TimeField
) -> list[datetime | None]:
    """Return the time of each of the person's documents; None for an undated one."""
    return [time_field.instant(value) for value in _time_values(documents, collection, column, person, time_field)]


def _time_values(
    documents: MongoDatabase, collection: str, column: SubjectColumn, person: DataSubject, time_field: TimeField
) -> list[Any]:
    with map_errors("find a person in", collection):
        cursor = documents.collection(collection).find(_people_filter(column, [person]), time_field.projection)
        with closing(cursor):
            return [time_field.value_in(document) for document in cursor]


def iter_subjects(
    documents: MongoDatabase, collection: str, column: SubjectColumn, time_field: TimeField
) -> Iterator[tuple[TypedId, datetime | None]]:
    """Yield each user ID in a collection with the earliest timestamp of its documents, or None for undated documents.

    An ID can be yielded several times, because the server can compute the minimum only for BSON dates.
    """
    time = f"${time_field.name}"
    is_date = {"$and": [{"$eq": [{"$type": time}, "date"]}, {"$lte": [time, _LAST]}]}
    other_time = "" if time_field.format is TimeFormat.DATE else time
    key = {
        "subject": f"${subject_path(column.dataset)}",
        "is_date": is_date,
        "other": {"$cond": [is_date, "", other_time]},
    }
    group = {"$group": {"_id": key, "at": {"$min": time}}}
    with (
        map_errors("list the subjects of", collection),
        closing(documents.collection(collection).aggregate([group], allowDiskUse=True, collation=_BYTEWISE)) as cursor,
    ):
        for row in cursor:
            subject = row["_id"].get("subject")
            at = time_field.instant(row["at"])
            yield from ((typed_id, at) for typed_id in identify_value(subject, column.space))


def remove_documents(
    documents: MongoDatabase,
    collection: str,
    column: SubjectColumn,
    person: DataSubject,
    time_field: TimeField,
    spared_ranges: SparedRanges,
) -> int:
    """Delete a person's documents from a collection, except in the time ranges `spared_ranges`. Return the count."""
    keep_filters = [time_field.filter(begin, end) for begin, end in merge_ranges(spared_ranges)]
    if person.until:
        values = _time_values(documents, collection, column, person, time_field) if person.later else []
        later_filter = {
            time_field.name: {"$nin": [value for value in values if time_field.instant(value) in person.later]}
        }
        keep_filters.append(
            {"$and": [time_field.filter(person.until + timedelta(microseconds=1), LATEST), later_filter]}
        )
    person_filter = _people_filter(column, [person])
    filters = {"$and": [person_filter, {"$nor": keep_filters}]} if keep_filters else person_filter
    with map_errors("remove a person from", collection):
        return int(documents.writable_collection(collection, is_deletion=True).delete_many(filters).deleted_count)


def read_raw_batches(documents: MongoDatabase, collection: str) -> Iterator[bytes]:
    """Yield a whole collection as batches of BSON."""
    with (
        map_errors("scan", collection),
        closing(documents.collection(collection).find_raw_batches(batch_size=1000)) as cursor,
    ):
        yield from iter_raw_batches(cursor)


def find_candidates(
    documents: MongoDatabase, collection: str, column: SubjectColumn, people: Sequence[DataSubject]
) -> Sequence[DataSubject]:
    """Narrow several people down to those who may have documents in a collection, with one query."""
    if len(people) == 1:
        return people
    with map_errors("find a person in", collection):
        values = documents.collection(collection).distinct(subject_path(column.dataset), _people_filter(column, people))
    ids = set(identify_value(values, column.space))
    if ids.difference(*(person.ids for person in people)):  # a collation has found a new spelling
        return people
    return [person for person in people if not ids.isdisjoint(person.ids)]


def find_equal_texts(
    documents: MongoDatabase, collation: str, names: Sequence[str], texts: Sequence[str]
) -> list[tuple[int, str]]:
    """Ask MongoDB which `texts` equal one of the `names` under a collation. Return (name index, text) pairs."""
    entries = [*({"key": name, "name": n} for n, name in enumerate(names)), *({"key": t, "text": t} for t in texts)]
    pipeline: list[dict[str, Any]] = [
        {"$documents": {"$literal": entries}},
        {"$group": {"_id": "$key", "name": {"$push": "$name"}, "text": {"$push": "$text"}}},
        {"$unwind": "$name"},
        {"$unwind": "$text"},
    ]
    with map_errors("compare", "subjects"):
        pairs = documents.database.aggregate(pipeline, collation=json.loads(collation))
        return [(pair["name"], pair["text"]) for pair in pairs]


def _people_filter(column: SubjectColumn, people: Sequence[DataSubject]) -> dict[str, Any]:
    ids = chain.from_iterable(person.within(column.spaces).ids for person in people)
    return {subject_path(column.dataset): {"$in": list(chain.from_iterable(map(stored_values, ids)))}}
