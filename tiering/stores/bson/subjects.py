"""Convert between BSON values and the IDs by which Tiering finds a person's documents in order to erase them.

The values come from the subject field, which is the field that identifies the person that a document is about.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any

from bson import Binary, DBRef, Decimal128, ObjectId
from bson.binary import BINARY_SUBTYPE, MD5_SUBTYPE, OLD_BINARY_SUBTYPE, OLD_UUID_SUBTYPE, UUID_SUBTYPE

from tiering.model.subjects import (
    IdType,
    TypedId,
    canonical_text,
    format_binary,
    format_number,
    format_uuid,
    hex_bytes,
)

_SUBTYPES: dict[str, tuple[int, ...]] = {
    IdType.UUID: (UUID_SUBTYPE,),
    IdType.LEGACY_UUID: (OLD_UUID_SUBTYPE,),
    IdType.BYTES: (BINARY_SUBTYPE, OLD_BINARY_SUBTYPE, MD5_SUBTYPE),
}


def values_at(value: Any, path: Sequence[str]) -> Iterator[Any]:
    """Yield the values that a MongoDB filter on `path` would test.

    The path may pass through arrays, or contain an array index.
    """
    if isinstance(value, DBRef) and path:
        value = value.as_doc()
    if isinstance(value, list):
        for position, item in enumerate(value):
            yield from values_at(item, path[1:] if path and path[0] == str(position) else path)
    elif not path:
        yield value
    elif isinstance(value, dict) and path[0] in value:
        yield from values_at(value[path[0]], path[1:])


def identify_value(value: Any, string_space: str) -> Iterator[TypedId]:
    """Yield the person IDs, each with its type, that a BSON value can stand for. Arrays are searched element by
    element.
    """
    if isinstance(value, list):
        for item in value:
            yield from identify_value(item, string_space)
    elif value is None or isinstance(value, bool):
        return
    elif isinstance(value, str):
        yield TypedId(string_space, value)
        if canonical_text(IdType.OBJECT_ID, value) == value:  # the lake's text columns have ObjectIds in this form
            yield TypedId(IdType.OBJECT_ID, value)
    elif isinstance(value, ObjectId):
        yield TypedId(IdType.OBJECT_ID, str(value))
    elif isinstance(value, Decimal128):
        yield TypedId(IdType.BSON_NUMBER, format_number(value.to_decimal()))
    elif isinstance(value, int | float):
        yield TypedId(IdType.BSON_NUMBER, format_number(value))
    elif isinstance(value, bytes):
        yield _identify_binary(value)
    else:
        yield TypedId(IdType.UNSUPPORTED, "object" if isinstance(value, dict) else type(value).__name__)


def _identify_binary(value: bytes) -> TypedId:
    subtype = value.subtype if isinstance(value, Binary) else BINARY_SUBTYPE
    for space, subtypes in _SUBTYPES.items():
        if subtype in subtypes:
            return TypedId(space, format_binary(value) if space == IdType.BYTES else format_uuid(value))
    return TypedId(IdType.UNSUPPORTED, f"binary subtype {subtype}")


def stored_values(typed_id: TypedId) -> list[Any]:
    """List the BSON values as which a person's ID may be stored. For example, an ObjectId may also be stored as
    text.
    """
    space, text = typed_id
    if space in _SUBTYPES:
        return [Binary(hex_bytes(text), subtype) for subtype in _SUBTYPES[space]]
    if space == IdType.OBJECT_ID:
        return [ObjectId(text), text]
    if space != IdType.BSON_NUMBER:
        return [text]

    # The server equates the number types. A decimal holds every integer type exactly, but not every double.
    numbers: list[Any] = [float(text)] if format_number(float(text)) == text else []
    with suppress(ArithmeticError):
        numbers.append(Decimal128(Decimal(text)))
    return numbers
