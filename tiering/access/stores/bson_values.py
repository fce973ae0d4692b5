"""Encode, sort and format MongoDB's special value types, such as ObjectId and Decimal128, for the client.

This module needs the optional dependencies of the extra `documents`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from datetime import datetime
from typing import Any

import bson
from bson import (
    Binary,
    Code,
    DatetimeMS,
    DBRef,
    Decimal128,
    Int64,
    MaxKey,
    MinKey,
    ObjectId,
    Regex,
    Timestamp,
    json_util,
)
from bson.binary import UUID_SUBTYPE

from tiering.access.stores.mongo import pack_documents, unpack_documents

_BSON = (ObjectId, Decimal128, Int64, Binary, Code, Timestamp, Regex, re.Pattern, MinKey, MaxKey, DBRef, DatetimeMS)


def encode_value(value: Any) -> bytes | None:
    """Encode a value of a type that only BSON has. Return None for any other."""
    return pack_documents([{"": value}]) if isinstance(value, _BSON) else None


def decode_value(encoded: bytes) -> Any:
    """Decode bytes from `encode_value`. Raises ValueError, LookupError or TypeError if they are invalid."""
    if not bson.is_valid(encoded):
        raise ValueError("not BSON")
    return unpack_documents(encoded)[0][""]


def sort_key(value: Any) -> tuple[Any, ...]:
    """Return a hashable key that is equal and ordered as the BSON value is in MongoDB: by type, then by value.

    Source: https://www.mongodb.com/docs/manual/reference/bson-type-comparison-order/
    """
    if type(value) is str:
        return 3, value
    if isinstance(value, ObjectId):
        return 7, value.binary
    if isinstance(value, bool):
        return 8, value
    if isinstance(value, int | float | Decimal128):
        number = value.to_decimal() if isinstance(value, Decimal128) else value
        is_nan = math.isnan(number) if isinstance(number, int | float) else number.is_nan()
        return (2, ()) if is_nan else (2, (number,))
    if isinstance(value, Mapping | DBRef):
        fields = (value.as_doc() if isinstance(value, DBRef) else value).items()
        field_keys = []
        for name, member in fields:
            member_key = sort_key(member)
            field_keys.append((member_key[0], name, member_key))  # MongoDB compares the type, the name, then the value
        return 4, tuple(field_keys)
    if isinstance(value, list):
        return 5, tuple(map(sort_key, value))
    return _rare_sort_key(value)


def _rare_sort_key(value: Any) -> tuple[Any, ...]:
    if isinstance(value, bytes):
        return 6, (len(value), getattr(value, "subtype", 0), bytes(value))
    if isinstance(value, datetime | DatetimeMS):
        return 9, int(DatetimeMS(value) if isinstance(value, datetime) else value)
    if isinstance(value, Timestamp):
        return 10, (value.time, value.inc)
    if isinstance(value, Regex | Code):
        return (11, (value.pattern, value.flags)) if isinstance(value, Regex) else (12, str(value))
    if isinstance(value, MinKey):
        return 0, 0
    return (13 if isinstance(value, MaxKey) else 1), 0


def to_plain_value(value: Any) -> Any:
    """Replace an ObjectId or a UUID by its text, and a Decimal128 by a Decimal. Other values are unchanged."""
    if isinstance(value, ObjectId):
        return str(value)
    if isinstance(value, Decimal128):
        return value.to_decimal()
    if isinstance(value, Binary) and value.subtype == UUID_SUBTYPE and len(value) == 16:
        return str(value.as_uuid())
    return value


def extended_json(value: Any) -> str:
    """Format a value as relaxed Extended JSON."""
    return str(json_util.dumps(value, json_options=json_util.RELAXED_JSON_OPTIONS, ensure_ascii=False))
