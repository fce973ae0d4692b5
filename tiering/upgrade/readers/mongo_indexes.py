"""Recognize the MongoDB indexes that releases before 0.4.0 created, whose keys have no marker field.

Most of them are never converted, because they are as large as their collection. A restore of MongoDB alone can also
bring them back at any time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

Index = dict[str, Any]

_PARTIAL = "partialFilterExpression"


def is_unmarked_index(index: Index) -> bool:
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
    """List the indexes from Tiering releases before 0.4.0 that must be replaced because their key is ambiguous.

    An index is ambiguous if it covers the time field alone, or has the same key as another index.
    """
    keys = [list(index["key"].items()) for index in existing]
    return [
        index
        for index, key in zip(existing, keys, strict=True)
        if is_unmarked_index(index) and (len(key) == 1 or keys.count(key) > 1)
    ]
