"""Helpers for raw BSON documents: extract the `_id`, decode a document, and split a batch."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC
from typing import Any

import bson
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.errors import BSONError

from tiering.stores.bson import edit
from tiering.stores.bson.text import format_id
from tiering.tradingagents.originals.plan import storable_key

CODEC: CodecOptions[dict[str, Any]] = CodecOptions(
    tz_aware=True, tzinfo=UTC, datetime_conversion=DatetimeConversion.DATETIME_AUTO,
    unicode_decode_error_handler="replace",
)  # fmt: skip
OBJECT_ID_PATTERN = "[0-9a-f]{24}"
_OBJECT_ID = re.compile(OBJECT_ID_PATTERN)
_OBJECT_ID_FIRST = b"\x07_id\0"


def identity_of(document: bytes) -> str:
    """Return a BSON document's `_id` as text, in the form that the table `originals` stores in its column `id`."""
    # The usual document begins with its length (4 bytes), the type and name of `_id` (5), and an ObjectId (12).
    if document.startswith(_OBJECT_ID_FIRST, 4):
        return document[9:21].hex()
    return storable_key(format_id(edit.split_fields(document)[b"_id"]))


def is_object_id(identity: str) -> bool:
    """Return whether an `_id` in text form is an ObjectId, that is, 24 hexadecimal digits."""
    return _OBJECT_ID.fullmatch(identity) is not None


def try_decode(document: bytes) -> dict[str, Any] | None:
    """Decode a document; None if the driver cannot, although MongoDB has accepted it."""
    try:
        return bson.decode(document, CODEC)
    except BSONError:
        return None


def split_documents(data: bytes) -> Iterator[bytes]:
    """Split concatenated BSON documents, and yield the bytes of each."""
    begin = 0
    while begin < len(data):
        end = begin + int.from_bytes(data[begin : begin + 4], "little")
        yield data[begin:end]
        begin = end
