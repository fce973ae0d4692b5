"""Compare and combine two raw BSON versions of a document that share an `_id`.

The hot version is in the application's collection. The moved version is the copy that Tiering moved out earlier.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from decimal import Decimal

import bson
from bson.decimal128 import Decimal128, create_decimal128_context

from tiering.stores.bson import edit
from tiering.stores.bson.edit import DOCUMENT, Element, join_fields, split_fields
from tiering.stores.bson.keys import DECIMAL

_NUMBER_TYPES = {edit.INT32, edit.INT64, edit.DOUBLE, DECIMAL}


def missing_paths(hot: bytes, moved: bytes) -> Iterator[str]:
    """Yield the dotted paths of the fields that are in the moved document but not in the hot version.

    Embedded documents are compared field by field. An array is treated as a single value.
    """
    hot_fields = split_fields(hot)
    for name, value in split_fields(moved).items():
        if name not in hot_fields:
            yield _name_text(name)
        elif value[0] == hot_fields[name][0] == DOCUMENT and value != hot_fields[name]:
            yield from (f"{_name_text(name)}.{path}" for path in missing_paths(hot_fields[name][1:], value[1:]))


def has_path(document: bytes, path: str) -> bool:
    """Return whether a document has a field, in dot notation."""
    for name, value in split_fields(document).items():
        text = _name_text(name)
        if path == text:
            return True
        if value[0] == DOCUMENT and path.startswith(f"{text}.") and has_path(value[1:], path[len(text) + 1 :]):
            return True
    return False


def combine_versions(
    hot: bytes, moved: bytes, added: Collection[str], kept: Collection[str], prefix: str = ""
) -> bytes:
    """Merge the hot version of a document into the moved version, and return the result.

    Fields are overwritten as by `$set`. Paths in `added` are combined as by `$inc` or `$push`. Paths in `kept` are not
    changed, as with `$setOnInsert`.

    Raises:
        ValueError: the values of an `added` path have no sum.
    """
    fields = split_fields(moved)
    for name, value in split_fields(hot).items():
        path = prefix + _name_text(name)
        if path in kept or path == "_id":
            continue
        if name in fields and path in added:
            fields[name] = _add_values(path, fields[name], value)
        elif name in fields and value[0] == fields[name][0] == DOCUMENT:
            fields[name] = value[:1] + combine_versions(value[1:], fields[name][1:], added, kept, f"{path}.")
        else:
            fields[name] = value
    return join_fields(fields)


def _add_values(path: str, first: Element, second: Element) -> Element:
    """Concatenate arrays, or add numbers in the wider of their types."""
    kinds = {first[0], second[0]}
    if kinds == {edit.ARRAY}:
        return edit.build_array(edit.split_array(first) + edit.split_array(second))
    if not kinds <= _NUMBER_TYPES:
        raise ValueError(f"the values of {path} are neither two numbers nor two arrays")
    numbers = bson.decode(join_fields({b"first": first, b"second": second})).values()
    try:
        if DECIMAL in kinds:
            total: object = Decimal128(create_decimal128_context().add(*(Decimal(str(n)) for n in numbers)))
        elif edit.INT64 in kinds and edit.DOUBLE not in kinds:
            total = bson.Int64(sum(numbers))
        else:
            total = sum(numbers)
        return split_fields(bson.encode({"total": total}))[b"total"]
    except ArithmeticError:
        raise ValueError(f"the sum of {path} is out of range") from None


def _name_text(name: bytes) -> str:
    return name.decode(errors="backslashreplace")
