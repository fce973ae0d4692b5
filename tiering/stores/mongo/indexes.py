"""Specify and recognize our indexes.

Each key ends with a field that no document has. That records the index as ours, and keeps its key pattern apart from
the application's, by which `hint`, `dropIndexes` and `collMod` select an index.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

from tiering.model import Dataset, document_time
from tiering.model.document_time import TimeField

Index = dict[str, Any]

MARKER_FIELD = "_tiering"
MARKER_INDEX: Index = {"name": "tiering_collection", "key": {MARKER_FIELD: 1}, "sparse": True}
"""An empty index that records a whole collection as ours. It goes with the collection into every dump and copy."""

INDEXES_MAX = 64
"""MongoDB's limit for one collection."""

_PARTIAL = "partialFilterExpression"
_OMISSION_PREFIX = "tiering_without_"
_UNCOPIED_OPTIONS = ("v", "ns", "unique", "prepareUnique", "expireAfterSeconds")


def dataset_indexes(dataset: Dataset) -> list[Index]:
    """Specify the indexes of a hot or warm collection. A field under `index` gets one on (field, time)."""
    time = document_time.time_field(dataset)
    paths = [field.path for field in dataset.fields if field.name in dataset.index]
    lookups = [_own_index(f"by_{path}_{time.name}", path, time.name) for path in paths]
    return [time_index(time), *lookups, *array_indexes(time)]


def time_index(time_field: TimeField) -> Index:
    """Specify the index on (time, `_id`), which all reads by time use."""
    return _own_index(f"by_{time_field.name}", time_field.name, "_id")


def array_indexes(time_field: TimeField) -> list[Index]:
    """Specify the indexes of documents whose time is or lies in an array, which the time index cannot tell apart."""
    return [
        _own_index(f"arrays_{path}", path) | {_PARTIAL: {path: {"$type": "array"}}} for path in time_field.array_paths
    ]


def _own_index(name: str, *fields: str) -> Index:
    return {"name": f"tiering_{name}", "key": dict.fromkeys((*fields, MARKER_FIELD), 1)}


def is_own(index: Index) -> bool:
    """Return whether this or an earlier release has created an index."""
    return MARKER_FIELD in index["key"] or is_legacy(index)


def is_legacy(index: Index) -> bool:
    """Return whether an index has the name and the key of one that releases before 0.4.0 created."""
    match list(index["key"].items()):
        case [(time, 1)] if _PARTIAL in index:
            name = f"{time}_arrays"
        case [(time, 1), ("_id", 1)]:
            name = time
        case [(field, 1), (time, 1)]:
            name = f"{field}_{time}"
        case _:
            return False
    return bool(index["name"] == f"tiering_{name}")


def find_ambiguous(existing: Sequence[Index]) -> list[Index]:
    """List the legacy indexes to replace: those on the time alone, and those whose key another index has.

    The others stay, because they are as large as the collection.
    """
    keys = [list(index["key"].items()) for index in existing]
    return [
        index
        for index, key in zip(existing, keys, strict=True)
        if is_legacy(index) and (len(key) == 1 or keys.count(key) > 1)
    ]


def find_missing(wanted: Sequence[Index], existing: Sequence[Index]) -> list[Index]:
    """List the wanted indexes for which no existing one, ours or the application's, can stand in."""
    ambiguous = find_ambiguous(existing)
    usable = [index for index in existing if is_own(index) or not (index.get("sparse") or index.get("hidden"))]
    contents = [_content(index) for index in usable if index not in ambiguous]
    return [index for index in wanted if _content(index) not in contents]


def find_hidden(wanted: Sequence[Index], existing: Sequence[Index]) -> list[Index]:
    """List our hidden indexes that are wanted, and for which no visible one can stand in."""
    visible = [index for index in existing if not index.get("hidden")]
    lacking = [_content(index) for index in find_missing(wanted, visible)]
    return [index for index in existing if index.get("hidden") and is_own(index) and _content(index) in lacking]


def list_copyable(existing: Sequence[Index]) -> list[Index]:
    """List the application's indexes, apart from the one on `_id`."""
    return [index for index in existing if not is_own(index) and list(index["key"]) != ["_id"]]


def lookup_copy(index: Index) -> Index:
    """Specify the copy of an application's index, which serves only lookups.

    A TTL would delete documents behind the ledger's back. Uniqueness would stop a move as soon as an application
    has reused the value of a document that had left.
    """
    return {name: value for name, value in index.items() if name not in _UNCOPIED_OPTIONS}


def find_uncopied(originals: Sequence[Index], existing: Sequence[Index]) -> list[Index]:
    """List the application's indexes that another collection has neither by name nor by key."""
    names = {index["name"] for index in existing}
    contents = [_lookup_content(index) for index in existing if not is_own(index)]
    return [index for index in originals if index["name"] not in names and _lookup_content(index) not in contents]


def _lookup_content(index: Index) -> object:
    return _content(index), index.get("collation"), index.get("sparse")


def omission_marker(index: Index) -> Index:
    """Specify the empty index which records that a collection's documents do not fit an index.

    Without it, every run would scan the collection to find that out again. A changed index has another marker.
    """
    options = sorted((name, repr(value)) for name, value in lookup_copy(index).items() if name != "hidden")
    name = _OMISSION_PREFIX + hashlib.sha256(repr(options).encode()).hexdigest()[:16]
    return {"name": name, "key": {f"_{name}": 1, MARKER_FIELD: 1}, "sparse": True}


def is_omission_marker(index: Index) -> bool:
    """Return whether an index is an `omission_marker`."""
    return is_own(index) and index["name"].startswith(_OMISSION_PREFIX)


def _content(index: Index) -> object:
    return [item for item in index["key"].items() if item[0] != MARKER_FIELD], index.get(_PARTIAL)
