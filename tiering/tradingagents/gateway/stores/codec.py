"""Decode the BSON of MongoDB commands and documents, so that Tiering's proxy (the gateway) can analyse them.

The decoded values are used only for analysis. The gateway forwards and stores the original bytes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import bson
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.errors import BSONError

from tiering.errors import CorruptCopy
from tiering.stores.bson import edit
from tiering.tradingagents.gateway.plan import wire
from tiering.tradingagents.gateway.plan.stubs import Document

_OPTIONS: CodecOptions[dict[str, Any]] = CodecOptions(
    datetime_conversion=DatetimeConversion.DATETIME_AUTO, unicode_decode_error_handler="replace"
)
_ERRORS = (BSONError, ValueError, TypeError, OverflowError, RecursionError)


def encode(document: Document) -> bytes:
    """Encode as BSON a document that the gateway itself created."""
    return bson.encode(document)


def decode(data: bytes) -> dict[str, Any]:
    """Decode a BSON document, or raise Malformed if it is invalid."""
    try:
        return bson.decode(data, _OPTIONS)
    except _ERRORS:
        raise wire.Malformed("a document is not valid BSON") from None


def decode_exactly(data: bytes) -> dict[str, Any] | None:
    """Decode a document; None if Python cannot represent it, as with a field name that occurs twice."""
    try:
        document: dict[str, Any] = bson.decode(data, _OPTIONS)
        return document if len(bson.encode(document)) == len(data) else None
    except _ERRORS:
        return None


def split(documents: bytes) -> Iterator[bytes]:
    """Split concatenated BSON documents, and yield the bytes of each."""
    offset = 0
    while offset < len(documents):
        # The smallest document has 5 bytes. A malformed length of 0 would otherwise loop forever.
        end = offset + max(5, int.from_bytes(documents[offset : offset + 4], "little"))
        yield documents[offset:end]
        offset = end


def command_of(message: wire.WireMessage) -> Document:
    """Decode the command in a request, or return {} if MongoDB might interpret the request differently.

    The gateway assumes that an empty command can touch every document.

    Raises:
        Malformed: its body is not BSON.
    """
    command = decode_exactly(message.body)
    if command is None:
        # This raises for invalid BSON. A body that passes is valid, but ambiguous.
        decode(message.body)
        return {}
    if any(name in command or "." in name for name in message.sequences):
        return {}
    return command | {name: _DocumentSequence(documents) for name, documents in message.sequences.items()}


def edit_message(message: wire.WireMessage, *, without: Iterable[str] = (), **added: Any) -> bytes:
    """Serialise a message after setting the `added` fields in its body and removing those in `without`.

    Raises Malformed if the body is not valid BSON.
    """
    try:
        fields = edit.split_fields(message.body) | edit.split_fields(bson.encode(added))
    except CorruptCopy:
        raise wire.Malformed("a document is not valid BSON") from None
    for name in without:
        fields.pop(name.encode(), None)
    return wire.build(message._replace(body=edit.join_fields(fields)))


@dataclass(frozen=True, slots=True)
class _DocumentSequence:
    """The BSON documents of a bulk write. They are decoded lazily, only if the collection has archived documents."""

    documents: bytes

    def __iter__(self) -> Iterator[Document]:
        for data in split(self.documents):
            if (document := decode_exactly(data)) is None:
                raise wire.Malformed("a document is ambiguous")
            yield document
