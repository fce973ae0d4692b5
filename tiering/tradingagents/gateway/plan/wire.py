"""Parse and build the messages of MongoDB's wire protocol, without decoding the BSON documents inside them.

https://www.mongodb.com/docs/manual/reference/mongodb-wire-protocol/
"""

from __future__ import annotations

import struct
from typing import NamedTuple

OP_REPLY = 1
OP_QUERY = 2004
OP_COMPRESSED = 2012
OP_MSG = 2013
CHECKSUM = 1
MORE_TO_COME = 2
MESSAGE_BYTES_MAX = 48_000_000
"""The `maxMessageSizeBytes` of every MongoDB version."""

_HEADER = struct.Struct("<iiiiI")  # length, request id, response to, opcode, and the flags that all opcodes begin with
HEADER_BYTES = _HEADER.size
_UNKNOWN_REQUIRED_FLAGS = 0xFFFF & ~(CHECKSUM | MORE_TO_COME)
_ONE_DOCUMENT = struct.pack("<qii", 0, 0, 1)  # of OP_REPLY: cursor id, first document, number of documents
_TLS_HANDSHAKE = b"\x16\x03"


class Malformed(ValueError):
    """The bytes are not a message that the gateway can read."""


class WireMessage(NamedTuple):
    """A parsed message of MongoDB's wire protocol.

    Attributes:
        preamble: For a legacy opcode, the bytes between the flags and the document.
        sequences: The OP_MSG document sequences, by name. Each is concatenated BSON, and stands for an array field.
    """

    request_id: int
    response_to: int
    opcode: int
    flags: int
    preamble: bytes
    body: bytes
    sequences: dict[str, bytes]


def length_of(header: bytes) -> int:
    """Return the length of the message that begins with these bytes. Raises Malformed if it is out of range."""
    length = int.from_bytes(header[:4], "little", signed=True)
    if header.startswith(_TLS_HANDSHAKE) and header[14:16] != b"\0\0":
        raise Malformed("the client uses TLS, but TIERING_GATEWAY_TLS_FILE is not set")
    if not HEADER_BYTES < length <= MESSAGE_BYTES_MAX:
        raise Malformed(f"a message of {length:,} bytes is not within {HEADER_BYTES + 1} to {MESSAGE_BYTES_MAX:,}")
    return length


def has_more_to_come(data: bytes) -> bool:
    """Return whether a request expects no reply, or a reply is followed by another."""
    *_, opcode, flags = _HEADER.unpack_from(data)
    return bool(opcode == OP_MSG and flags & MORE_TO_COME)


def parse(data: bytes) -> WireMessage:
    """Parse a complete MongoDB wire protocol message. Any checksum is left for the server to verify.

    Raises:
        Malformed: The message is invalid or uses an unsupported opcode.
    """
    if length_of(data) != len(data):
        raise Malformed("the message differs in length from its header")
    _, request_id, response_to, opcode, flags = _HEADER.unpack_from(data)
    if opcode == OP_MSG:
        if flags & _UNKNOWN_REQUIRED_FLAGS:
            raise Malformed("the message has an unknown required flag")
        return WireMessage(
            request_id, response_to, opcode, flags, b"", *_parse_sections(data, len(data) - 4 * (flags & CHECKSUM))
        )
    if opcode == OP_QUERY:
        namespace, offset = _read_cstring(data, HEADER_BYTES, len(data))
        if namespace.partition(".")[2] != "$cmd":
            raise Malformed("OP_QUERY is supported only for the handshake and the login")
        offset += 8  # the numbers to skip and to return
    elif opcode == OP_REPLY:
        offset = HEADER_BYTES + len(_ONE_DOCUMENT)
    else:
        raise Malformed("compression was not negotiated" if opcode == OP_COMPRESSED else f"unsupported opcode {opcode}")
    body = data[offset : _section_end(data, offset, len(data))]
    return WireMessage(request_id, response_to, opcode, flags, data[HEADER_BYTES:offset], body, {})


def build(message: WireMessage) -> bytes:
    """Serialise a message, without a checksum."""
    flags = message.flags
    parts = [message.preamble, message.body]
    if message.opcode == OP_MSG:
        flags = flags & ~CHECKSUM
        parts = [b"\0", message.body]
        for name, documents in message.sequences.items():
            label = name.encode() + b"\0"
            parts += [b"\1", (4 + len(label) + len(documents)).to_bytes(4, "little"), label, documents]
    length = HEADER_BYTES + sum(map(len, parts))
    return b"".join([_HEADER.pack(length, message.request_id, message.response_to, message.opcode, flags), *parts])


def op_msg(body: bytes, response_to: int = 0) -> bytes:
    """Wrap a BSON body in an OP_MSG, for a request or reply that the gateway itself sends."""
    return build(WireMessage(0, response_to, OP_MSG, 0, b"", body, {}))


def _parse_sections(data: bytes, end: int) -> tuple[bytes, dict[str, bytes]]:
    body = b""
    offset = HEADER_BYTES
    sequences: dict[str, bytes] = {}
    while offset < end:
        kind = data[offset]
        stop = _section_end(data, offset + 1, end)
        if kind == 0 and not body:
            body = data[offset + 1 : stop]
        elif kind == 1:
            name, start = _read_cstring(data, offset + 5, stop)
            if name in sequences:
                raise Malformed("two document sequences have the same name")
            sequences[name] = data[start:stop]
        else:
            raise Malformed("the message has a second body, or a section of an unknown kind")
        offset = stop
    if not body:
        raise Malformed("the message has no body")
    return body, sequences


def _section_end(data: bytes, offset: int, limit: int) -> int:
    """Return the end of a document or sequence, which begins with its own length."""
    size = int.from_bytes(data[offset : offset + 4], "little")
    if not 5 <= size <= limit - offset:
        raise Malformed("a section does not fit into its message")
    return offset + size


def _read_cstring(data: bytes, offset: int, limit: int) -> tuple[str, int]:
    try:
        end = data.index(0, offset, limit)
        return data[offset:end].decode(), end + 1
    except ValueError:
        raise Malformed("a name is unterminated or not UTF-8") from None
