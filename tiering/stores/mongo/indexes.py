"""Define the MongoDB indexes that Tiering creates, and tell them apart from the application's indexes.

The key of each Tiering index ends with a marker field that no document contains. The marker identifies the index as
Tiering's. It also makes the key pattern differ from the application's patterns, which matters because `hint`,
`dropIndexes` and `collMod` select an index by its pattern.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

from tiering.model import Dataset, document_time
from tiering.model.document_time import TimeField
from tiering.upgrade.readers.mongo_indexes import find_ambiguous, is_unmarked_index

Index = dict[str, Any]

MARKER_FIELD = "_tiering"
MARKER_INDEX: Index = {"name": "tiering_collection", "key": {MARKER_FIELD: 1}, "sparse": True}
"""An empty index that marks a collection as created by Tiering. Dumps and copies of the collection keep it."""

INDEXES_MAX = 64
"""MongoDB's limit for one collection."""

_PARTIAL = "partialFilterExpression"
_OMISSION_PREFIX = "tiering_without_"
_UNCOPIED_OPTIONS = ("v", "ns", "unique", "prepareUnique", "expireAfterSeconds")


def dataset_indexes(dataset: Dataset) -> list[Index]:
    """Return the specifications of the indexes that Tiering needs on a hot or warm collection.

    Each field listed in the dataset's `index` setting gets an index on (field, time).
    """
    time = document_time.time_field(dataset)
    paths = [field.path for field in dataset.fields if field.name in dataset.index]
    lookups = [_own_index(f"by_{path}_{time.name}", path, time.name) for path in paths]
    return [time_index(time), *lookups, *array_indexes(time)]


def time_index(time_field: TimeField) -> Index:
    """Return the specification of the MongoDB index on (time, `_id`), which all reads by time range use."""
    return _own_index(f"by_{time_field.name}", time_field.name, "_id")


def array_indexes(time_field: TimeField) -> list[Index]:
    """Return specifications of partial indexes that find documents whose time is an array or is inside an array.

    The ordinary time index cannot distinguish such documents.
    """
    return [
        _own_index(f"arrays_{path}", path) | {_PARTIAL: {path: {"$type": "array"}}} for path in time_field.array_paths
    ]


def _own_index(name: str, *fields: str) -> Index:
    return {"name": f"tiering_{name}", "key": dict.fromkeys((*fields, MARKER_FIELD), 1)}


def is_own(index: Index) -> bool:
    """Return whether Tiering created this index."""
    return MARKER_FIELD in index["key"] or is_unmarked_index(index)


def find_missing(wanted: Sequence[Index], existing: Sequence[Index]) -> list[Index]:
    """List the wanted indexes that have no usable equivalent among Tiering's or the application's indexes."""
    ambiguous = find_ambiguous(existing)
    usable = [index for index in existing if is_own(index) or not (index.get("sparse") or index.get("hidden"))]
    contents = [_content(index) for index in usable if index not in ambiguous]
    return [index for index in wanted if _content(index) not in contents]


def find_hidden(wanted: Sequence[Index], existing: Sequence[Index]) -> list[Index]:
    """List Tiering's indexes that are needed but hidden, and that have no visible equivalent."""
    visible = [index for index in existing if not index.get("hidden")]
    lacking = [_content(index) for index in find_missing(wanted, visible)]
    return [index for index in existing if index.get("hidden") and is_own(index) and _content(index) in lacking]


def list_copyable(existing: Sequence[Index]) -> list[Index]:
    """List the indexes that the application created on a collection, except the index on `_id`."""
    return [index for index in existing if not is_own(index) and list(index["key"]) != ["_id"]]


def lookup_copy(index: Index) -> Index:
    """Return the specification for a copy of an application's index, without its TTL and unique options.

    A TTL index would delete documents without Tiering's knowledge. A unique index would block moves once the
    application reuses a value of a document that was already moved.
    """
    return {name: value for name, value in index.items() if name not in _UNCOPIED_OPTIONS}


def find_uncopied(originals: Sequence[Index], existing: Sequence[Index]) -> list[Index]:
    """List the indexes in `originals` that match no index in `existing`, either by name or by key."""
    names = {index["name"] for index in existing}
    contents = [_lookup_content(index) for index in existing if not is_own(index)]
    return [index for index in originals if index["name"] not in names and _lookup_content(index) not in contents]


def _lookup_content(index: Index) -> object:
    return _content(index), index.get("collation"), index.get("sparse")


def omission_marker(index: Index) -> Index:
    """Return the specification of an empty index that serves as a note that `index` cannot be built on a collection.

    Without this note, every run would scan the collection and fail again. The note's name is derived from the index
    definition, so a changed index is tried again.
    """
    options = sorted((name, repr(value)) for name, value in lookup_copy(index).items() if name != "hidden")
    name = _OMISSION_PREFIX + hashlib.sha256(repr(options).encode()).hexdigest()[:16]
    return {"name": name, "key": {f"_{name}": 1, MARKER_FIELD: 1}, "sparse": True}


def is_omission_marker(index: Index) -> bool:
    """Return whether this is an empty index that Tiering created only to note that another index cannot be built."""
    return is_own(index) and index["name"].startswith(_OMISSION_PREFIX)


def _content(index: Index) -> object:
    return [item for item in index["key"].items() if item[0] != MARKER_FIELD], index.get(_PARTIAL)
