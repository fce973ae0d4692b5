"""Encode the `_id`s that the application client has read."""

from __future__ import annotations

from typing import Any

import bson
from bson.binary import UuidRepresentation
from bson.codec_options import CodecOptions

_CODEC: CodecOptions[dict[str, Any]] = CodecOptions(uuid_representation=UuidRepresentation.STANDARD)


def raw_id(value: Any) -> bytes:
    """Encode an `_id` as `bson.batches.document_ids` returns it: the type byte and the value."""
    document = bson.encode({"": value}, codec_options=_CODEC)
    return document[4:5] + document[6:-1]
