"""Encode newly created MongoDB documents as raw BSON.

Documents that Tiering only copies do not pass through this module. They stay raw BSON throughout (see `batches.py`).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any
from uuid import UUID

from bson import encode
from bson.binary import Binary, UuidRepresentation
from bson.codec_options import CodecOptions, TypeRegistry
from bson.decimal128 import Decimal128
from bson.objectid import ObjectId

from tiering.model import Kind
from tiering.stores.bson.batches import RawBatch


def _encode_decimal(value: Any) -> Any:
    return Decimal128(value) if isinstance(value, Decimal) else value


_CODEC: CodecOptions[dict[str, Any]] = CodecOptions(
    uuid_representation=UuidRepresentation.STANDARD, type_registry=TypeRegistry(fallback_encoder=_encode_decimal)
)


def encode_document(document: Mapping[str, Any]) -> bytes:
    """Encode plain values. A Decimal becomes a Decimal128, and a 12-byte `_id` an ObjectId."""
    identity = document.get("_id")
    is_object_id = type(identity) is bytes and len(identity) == 12  # a Binary stays one
    return encode({**document, "_id": ObjectId(identity)} if is_object_id else document, codec_options=_CODEC)


def encode_documents(documents: Sequence[Mapping[str, Any]]) -> RawBatch:
    """Encode documents into one batch with `encode_document`."""
    return RawBatch.from_documents([encode_document(document) for document in documents])


def stored_forms(kind: Kind, value: Any) -> list[Any]:
    """List the BSON values that appear as `value` in a Parquet column, for use in a MongoDB filter.

    For example, a text of 24 hex digits may have been a string or an ObjectId. A number is listed only once, because
    MongoDB compares numbers by value regardless of their type.
    """
    if kind is Kind.DECIMAL:
        return [Decimal128(str(value))]
    if kind is Kind.UUID:
        return [Binary.from_uuid(UUID(value))]
    if kind is Kind.TEXT and re.fullmatch("[0-9a-f]{24}", value):
        return [value, ObjectId(value)]
    return [value]
