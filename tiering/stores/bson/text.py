"""Format BSON values as extended JSON, and convert `_id` values to and from unambiguous strings.

These functions handle one value at a time, in plain Python.
"""

from __future__ import annotations

import contextlib
import json
import re
from typing import Any

import bson
from bson import json_util
from bson.binary import Binary, UuidRepresentation
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.decimal128 import Decimal128
from bson.errors import BSONError

from tiering.errors import CorruptCopy
from tiering.stores.bson.edit import join_fields, split_fields
from tiering.stores.bson.keys import id_key

_OBJECT_ID = 7
_STRING = 2
_HEX24 = re.compile(r"[0-9a-fA-F]{24}")
_JSON_STARTS = ("{", '"')
_RAW_BSON_PREFIX = '{"$bson": "'
_TYPE_KEYS = (
    "$oid", "$date", "$numberInt", "$numberLong", "$numberDouble", "$numberDecimal", "$binary", "$uuid", "$timestamp",
    "$regularExpression", "$minKey", "$maxKey",
)  # fmt: skip
_CANONICAL = json_util.JSONOptions(
    json_mode=json_util.JSONMode.CANONICAL,
    uuid_representation=UuidRepresentation.UNSPECIFIED,
    datetime_conversion=DatetimeConversion.DATETIME_MS,
)
_RELAXED = json_util.JSONOptions(
    json_mode=json_util.JSONMode.RELAXED,
    uuid_representation=UuidRepresentation.UNSPECIFIED,
    datetime_conversion=DatetimeConversion.DATETIME_MS,
)
_CODEC: CodecOptions[dict[str, Any]] = CodecOptions(
    uuid_representation=UuidRepresentation.UNSPECIFIED, datetime_conversion=DatetimeConversion.DATETIME_MS
)
_LENIENT = _CODEC.with_options(unicode_decode_error_handler="backslashreplace")


def _decode_element(element: bytes, codec: CodecOptions[dict[str, Any]]) -> Any:
    return bson.decode(join_fields({b"": element}), codec)[""]


def canonical_text(element: bytes) -> str | None:
    """Format a value as canonical extended JSON, or a Decimal128 as its digits; None if it is not valid Unicode."""
    try:
        value = _decode_element(element, _CODEC)
    except BSONError, UnicodeError, ValueError:
        return None
    return str(value) if isinstance(value, Decimal128) else json_util.dumps(value, json_options=_CANONICAL)


def relaxed_text(element: bytes) -> str:
    """Format a value as relaxed extended JSON, for people. Invalid Unicode is shown as escapes.

    A value that drivers cannot decode (a boolean of 2) is shown in hex, so that it never stops a move.
    """
    try:
        return format_relaxed(_decode_element(element, _LENIENT))
    except BSONError, UnicodeError, ValueError:
        return f'{_RAW_BSON_PREFIX}{element.hex()}"}}'


def format_relaxed(value: Any) -> str:
    """Format a decoded value as relaxed extended JSON."""
    return str(json_util.dumps(value, json_options=_RELAXED))


def parse_json(text: str) -> Any:
    """Parse the output of `canonical_text` or `relaxed_text`."""
    with contextlib.suppress(ArithmeticError, ValueError):
        return Decimal128(text)
    return json_util.loads(text, json_options=_RELAXED)


def parse_extended_json(text: str) -> Any:
    """Parse JSON that may contain typed values as `mongoexport` writes them. Raises ValueError if it is invalid.

    Other keys that start with a dollar sign, such as `$ref`, stay as they are.
    """

    def decode(members: dict[str, Any]) -> Any:
        is_typed = len(members) == 1 and next(iter(members)) in _TYPE_KEYS
        return json_util.object_hook(members, _CANONICAL) if is_typed else members

    try:
        return json.loads(text, object_hook=decode)
    except (BSONError, TypeError, LookupError, ArithmeticError, AttributeError) as exc:
        raise ValueError(f"invalid Extended JSON: {exc}") from exc


def decode_value(element: bytes) -> Any:
    """Decode a BSON value, prefixed with its type byte, into a Python object. Return None if it cannot be decoded."""
    with contextlib.suppress(BSONError, UnicodeError, ValueError):
        return _decode_element(element, _LENIENT)
    return None


def format_id(element: bytes) -> str:
    """Format an `_id` so that different `_id`s give different strings. `parse_id` is the inverse.

    An ObjectId is 24 hex digits and a string is itself, quoted if it would be ambiguous. Everything else is canonical
    extended JSON. Values that JSON does not round-trip (NaN payloads, symbols, invalid Unicode) or writes without
    braces (true, null) become `{"$bson": "<hex>"}`.
    """
    if element[0] == _OBJECT_ID:
        return element[1:].hex()
    with contextlib.suppress(BSONError, UnicodeError, ValueError, TypeError):
        value = _decode_element(element, _CODEC)
        if element[0] == _STRING and not (_HEX24.fullmatch(value) or value.startswith(_JSON_STARTS)):
            return str(value)
        text = str(json_util.dumps(value, json_options=_CANONICAL))
        if text.startswith(_JSON_STARTS) and parse_id(text) == element:
            return text
    return f'{_RAW_BSON_PREFIX}{element.hex()}"}}'


def parse_id(text: str) -> bytes:
    """Parse the output of `format_id` into type byte and value; ValueError for any other text."""
    if _HEX24.fullmatch(text):
        return bytes([_OBJECT_ID]) + bytes.fromhex(text)
    if text.startswith(_RAW_BSON_PREFIX):
        return bytes.fromhex(text.removeprefix(_RAW_BSON_PREFIX).removesuffix('"}'))
    value = json_util.loads(text, json_options=_CANONICAL) if text.startswith(_JSON_STARTS) else text
    document = bson.encode({"": value}, codec_options=_CODEC)
    return document[4:5] + document[6:-1]


def decode_id(element: bytes) -> Any:
    """Decode an `_id` for `encode_document`, which would take 12 plain bytes for an ObjectId."""
    value = decode_value(element)
    return Binary(value) if type(value) is bytes else value


def parse_key(text: str) -> bytes:
    """Parse an `_id` typed by a user and normalize it (keys.py). Raise ValueError unless it is one BSON value."""
    try:
        element = parse_id(text)
        if split_fields(join_fields({b"": element})) == {b"": element}:
            return id_key(element)
    except (BSONError, CorruptCopy, TypeError, LookupError, ArithmeticError, AttributeError, RecursionError) as exc:
        raise ValueError(text) from exc
    raise ValueError(text)
