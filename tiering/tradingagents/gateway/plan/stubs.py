"""Compute the contents of a stub, the small record that describes a group of documents moved out of MongoDB.

With a stub, Tiering's MongoDB proxy (the gateway) can tell that a filter matches none of the group's documents, without
reading the documents. A stub contains the documents' `_id`s, the range of their time field, and a hash (token) of each
value of some other fields. `StubSummary` summarises all stubs of a collection, and is small enough to be kept in
memory.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import chain
from typing import Any

from tiering.model import Span
from tiering.policy.spans import subtract_span

Document = Mapping[str, Any]
Extents = Mapping[str, Sequence[Any]]
"""The lowest and highest value for each BSON type. Types are kept apart, because MongoDB's filters do so too."""

TEXT = "text"
DATE = "date"
OBJECT_ID = "objectId"
INTEGER = "integer"
_KINDS = {"str": TEXT, "datetime": DATE, "ObjectId": OBJECT_ID, "int": INTEGER, "Int64": INTEGER}
DOCUMENT_BYTES_MAX = 4 << 20
"""The size of the largest document that can be moved out of MongoDB.

The delete command contains the whole document in its filter, and a command is limited to 16 MiB.
"""
_KEY_LENGTH_MAX = 256
_VALUES_MAX = 1000


@dataclass(frozen=True, slots=True)
class StubSummary:
    """A summary of a collection's archived documents: their ranges of times and `_id`s, and their searchable fields.

    Attributes:
        time: The time field, or an empty string if the documents were archived by different time fields.
        fields: The fields for which hashes of the values are stored for all archived documents.
    """

    time: str
    fields: Sequence[str]
    times: Extents
    ids: Extents

    def __or__(self, other: StubSummary) -> StubSummary:
        return StubSummary(
            self.time if self.time == other.time else "",
            [field for field in self.fields if field in other.fields],
            _extents(chain(*self.times.values(), *other.times.values())),
            _extents(chain(*self.ids.values(), *other.ids.values())),
        )


def kind_of(value: Any) -> str | None:
    """Classify a value as text, date, ObjectId or integer, which Python compares exactly as MongoDB does.

    Return None for every other value.
    """
    kind = _KINDS.get(type(value).__name__)
    return None if kind == TEXT and "\ufffd" in value else kind  # U+FFFD may stand for invalid UTF-8


def is_listable(value: Any) -> bool:
    """Return whether an `_id` or timestamp is simple and short enough to store in a record of archived documents."""
    return kind_of(value) is not None and not (isinstance(value, str) and len(value) > _KEY_LENGTH_MAX)


def hash_token(namespace: str, field: str, value: Any) -> int:
    """Hash a field's value to a 64-bit integer, by which equality filters are matched against archived documents.

    The value must be of a type that `kind_of` accepts. A collision only restores some documents unnecessarily.
    """
    text = f"{namespace}\0{field}\0{int(value) if isinstance(value, int) else value}"
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "little", signed=True)


def trim_cutoff(now: datetime, window: Span) -> datetime:
    """Return the cutoff time: documents older than this are moved out of MongoDB.

    It is rounded down to a whole day or month, so that documents are not moved in tiny groups.
    """
    day = subtract_span(now, window).replace(hour=0, minute=0, second=0, microsecond=0)
    return day.replace(day=1) if window.months else day


def trim_obstacle(options: Document, indexes: Iterable[Document]) -> str | None:
    """Return why documents cannot be moved out of a collection, such as a TTL index, or None if they can."""
    if "expireAfterSeconds" in options or any("expireAfterSeconds" in index for index in indexes):
        return "the collection has a TTL index, which would not expire moved documents"
    reasons = {
        "viewOn": "the collection is a view",
        "capped": "the collection is capped",
        "timeseries": "the collection is a time series collection",
        "encryptedFields": "the collection uses Queryable Encryption",
        "collation": "the collection has a default collation",
    }
    return next((reason for option, reason in reasons.items() if options.get(option)), None)


def token_fields(lookups: Iterable[str], indexes: Iterable[Document], time: str) -> list[str]:
    """List the fields by which archived documents must stay searchable: `lookups` and those of unique indexes.

    The unique fields are needed to check new documents for duplicates of archived documents.
    """
    unique = [field for index in indexes if index.get("unique") for field in index["key"]]
    fields = [field for field in dict.fromkeys([*lookups, *unique]) if field not in (time, "_id")]
    return [field for field in fields if _is_plain_path(field)]


def hashable_values(document: Document, time: str, fields: Iterable[str]) -> list[tuple[str, Any]] | None:
    """List the (field, value) pairs by which a document must stay searchable after it is moved out of MongoDB.

    Return None if the document cannot be moved, because it cannot be described or because reinserting would change it.
    """
    at = document.get(time)
    if not (is_listable(document["_id"]) and is_listable(at) and kind_of(at) in (DATE, TEXT)):
        return None
    for name, value in document.items():
        if name[:1] == "$" or (type(value).__name__ == "Timestamp" and not (value.time or value.inc)):
            return None  # MongoDB 4.4 refuses the first, and every version replaces the second with the current time
    pairs = [(field, value) for field in fields for value in _values_at(document, field.split("."))]
    return pairs if len(pairs) <= _VALUES_MAX else None


def summarise(ids: Iterable[Any], times: Iterable[Any], time: str, fields: Sequence[str]) -> StubSummary:
    """Summarise a group of archived documents by the ranges of their `_id`s and timestamps."""
    return StubSummary(time, fields, _extents(times), _extents(ids))


def is_dated_as(time: str | datetime, at: datetime) -> bool:
    """Return whether a document's timestamp equals `at`, the time of its saved copy. Strings are compared by day."""
    return time[:10] == at.date().isoformat() if isinstance(time, str) else time == at.replace(tzinfo=None)


def narrow_times(stub: Document, times: Sequence[datetime]) -> dict[str, Any]:
    """Recompute the time range (`first` and `last`) of a group of archived documents after some were taken out.

    `times` are the timestamps of the remaining saved copies. Return {} unless the group's record (`stub`) says that
    those timestamps agree with the documents' own.
    """
    if not stub.get("is_dated"):
        return {}
    if isinstance(stub["first"], str):
        return {"first": min(times).date().isoformat(), "last": f"{max(times).date()}\U0010ffff"}
    return {"first": min(times), "last": max(times)}


def _values_at(value: Any, path: Sequence[str]) -> Iterator[Any]:
    """Yield each string, date, ObjectId or integer that an equality filter on this path could match."""
    name = type(value).__name__
    if name == "list":
        for item in value:
            yield from _values_at(item, path)
    elif path:
        fields = value.as_doc() if name == "DBRef" else value
        if isinstance(fields, dict) and path[0] in fields:
            yield from _values_at(fields[path[0]], path[1:])
    elif name in _KINDS:
        yield value
    elif name == "float" and value.is_integer():
        yield int(value)
    elif name == "Decimal128" and (number := value.to_decimal()).is_finite() and -(2**63) <= number < 2**63:
        yield int(number)


def _extents(values: Iterable[Any]) -> Extents:
    kinds: dict[str, list[Any]] = {}
    for value in values:
        kinds.setdefault(_KINDS[type(value).__name__], []).append(value)
    return {kind: [min(group), max(group)] for kind, group in kinds.items()}


def _is_plain_path(field: str) -> bool:
    # A number can be a position in an array, and a name with $ a part of a DBRef.
    return not any(part.isdigit() or "$" in part for part in field.split("."))
