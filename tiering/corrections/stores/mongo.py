"""Encode the `_id`s that the application client has read, and decode the documents of a lookup."""

from __future__ import annotations

from typing import Any

import bson
from bson.binary import UuidRepresentation
from bson.codec_options import CodecOptions

from tiering.stores.bson.keys import id_key

_CODEC: CodecOptions[dict[str, Any]] = CodecOptions(uuid_representation=UuidRepresentation.STANDARD)


def raw_id(value: Any) -> bytes:
    """Encode an `_id` as `bson.batches.document_keys` returns it."""
    document = bson.encode({"": value}, codec_options=_CODEC)
    return id_key(document[4:5] + document[6:-1])


def decode_documents(data: bytes) -> list[dict[str, Any]]:
    """Decode a batch of raw documents."""
    return bson.decode_all(data, _CODEC)
