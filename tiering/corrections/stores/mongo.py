"""Convert MongoDB `_id`s and documents between Python values and raw BSON, for deletes."""

from __future__ import annotations

from typing import Any

import bson
from bson.binary import UuidRepresentation
from bson.codec_options import CodecOptions

from tiering.stores.bson.keys import id_key

_CODEC: CodecOptions[dict[str, Any]] = CodecOptions(uuid_representation=UuidRepresentation.STANDARD)


def raw_id(value: Any) -> bytes:
    """Encode a Python `_id` value as the bytes that Tiering uses as a document's key."""
    document = bson.encode({"": value}, codec_options=_CODEC)
    return id_key(document[4:5] + document[6:-1])


def decode_documents(data: bytes) -> list[dict[str, Any]]:
    """Decode concatenated BSON documents into dictionaries."""
    return bson.decode_all(data, _CODEC)
