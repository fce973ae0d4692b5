"""Work out which MongoDB index rejected a document, and why.

MongoDB's error does not name the index, and usually not its fields either. The error may quote the whole document, so
it is never shown to the user.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tiering.stores.mongo.indexes import Index, is_own

_DUPLICATE_KEY = 11000
_PARALLEL_ARRAYS = 171
_TYPES_AND_REASONS = {
    17261: ("text", "the language field is not a string"),
    17262: ("text", "MongoDB does not know the value of the language field"),
    **dict.fromkeys((388, 16732), ("text", "the index keys are too large")),
    **dict.fromkeys((510, 16755, 16756), ("2dsphere", "a location is not valid")),  # 510 since MongoDB 9.0
    **dict.fromkeys((13026, 13027, 13067, 13068, 16804), ("2d", "a location is not valid")),
    16766: ("hashed", "a field of a hashed index is an array"),
    _PARALLEL_ARRAYS: ("", "two fields of the index are arrays"),
    201: ("", "a field is an array, or has another type that the index cannot hold"),
    16746: ("", "a numeric field name is ambiguous inside an array"),
    7246301: ("", "a field of a compound wildcard index is an array"),
}
"""Maps a MongoDB error code to the type of index that raises it (or ""), and to what is wrong with the document."""

UNFIT_CODES = tuple(_TYPES_AND_REASONS)
"""The MongoDB error codes which mean that a document cannot be indexed, during a write or an index build."""


@dataclass(frozen=True, slots=True)
class IndexRefusal:
    """The reason why a MongoDB index rejected a document. `index_names` lists every index that could be responsible."""

    index_names: tuple[str, ...]
    reason: str

    def __str__(self) -> str:
        return f"the index {' or '.join(self.index_names)}, because {self.reason}"


def describe_code(code: int) -> str:
    """Return a description of what is wrong with a document, given MongoDB's code for an indexing error."""
    return _TYPES_AND_REASONS[code][1]


def find_refusal(write_error: Mapping[str, Any], indexes: Sequence[Index]) -> IndexRefusal | None:
    """Return which of the application's indexes may have caused a write error, and why; None if no index did."""
    code = write_error.get("code")
    candidates = [index for index in indexes if not is_own(index) and dict(index["key"]) != {"_id": 1}]
    if code == _DUPLICATE_KEY:
        reason = "another document has the same unique value"
        pattern = list(write_error.get("keyPattern", ()))
        candidates = [index for index in candidates if index.get("unique") or index.get("prepareUnique")]
        candidates = [index for index in candidates if list(index["key"]) == pattern]
    elif code in _TYPES_AND_REASONS:
        index_type, reason = _TYPES_AND_REASONS[code]
        if index_type:
            candidates = [index for index in candidates if index_type in index["key"].values()]
        else:
            message = str(write_error.get("errmsg"))
            candidates = [index for index in candidates if _can_raise(index, code, message)] or candidates
    else:
        return None
    return IndexRefusal(tuple(index["name"] for index in candidates), reason) if candidates else None


def _can_raise(index: Index, code: int, message: str) -> bool:
    """Return whether this index could have caused an indexing error whose code does not reveal the type of index."""
    names = {name for path in index["key"] for name in path.split(".")}
    if code == _PARALLEL_ARRAYS:  # "cannot index parallel arrays [b] [a]"
        return names >= set(re.findall(r"\[(.*?)\]", message))
    if code == 201:
        return "collation" in index or "_fts" in names
    return any(name.isdecimal() or name == "$**" for name in names)
