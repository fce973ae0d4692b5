"""Read and validate untrusted Arrow IPC streams.

Source: https://github.com/apache/arrow/blob/main/format/Message.fbs, and https://flatbuffers.dev/internals/ for the
field layout.
"""

from __future__ import annotations

import struct

import pyarrow as pa

from tiering.errors import CorruptCopy
from tiering.stores.limits import over_limit_error

_HEADER = 2
_COMPRESSION = 3
_BATCH = 1


def read_stream(data: bytes, subject: str) -> pa.Table:
    """Read and validate an Arrow IPC stream, and return it as a table.

    Compressed streams are rejected, so that a small input cannot expand into a huge table. Tiering never writes
    compressed streams.

    Raises:
        CorruptCopy: the stream is invalid or compressed, or declares more data than it contains.
    """
    try:
        for message in pa.ipc.MessageReader.open_stream(data):
            if message.type != "schema" and _is_compressed(bytes(message.metadata), message.type == "dictionary"):
                raise CorruptCopy(
                    "read",
                    subject,
                    "the Arrow stream is compressed, but Tiering never writes compressed streams",
                    "Check that no other program writes to this location.",
                )
        table = pa.ipc.open_stream(data).read_all()
        table.validate(full=True)
    except (pa.ArrowException, OSError, ValueError, struct.error, RecursionError) as exc:
        raise CorruptCopy(
            "read",
            subject,
            f"the data is not a valid Arrow stream: {exc}",
            "The data is damaged, or another program wrote it.",
        ) from exc
    if table.num_rows > (rows_max := 8 * len(data)):  # a value takes at least one bit
        raise over_limit_error("read", subject, "rows", table.num_rows, rows_max)
    return table


def _is_compressed(message: bytes, is_dictionary: bool) -> bool:
    batch = _table_offset(message, _field_offset(message, _table_offset(message, 0), _HEADER))
    if is_dictionary:
        batch = _table_offset(message, _field_offset(message, batch, _BATCH))
    return bool(_field_offset(message, batch, _COMPRESSION))


def _table_offset(message: bytes, offset: int) -> int:
    return offset + int(struct.unpack_from("<I", message, offset)[0])


def _field_offset(message: bytes, table: int, number: int) -> int:
    """Return the offset of a FlatBuffers table's field, or 0 if it is absent."""
    fields = table - int(struct.unpack_from("<i", message, table)[0])
    (size,) = struct.unpack_from("<H", message, fields)
    slot = 4 + 2 * number
    offset = struct.unpack_from("<H", message, fields + slot)[0] if slot < size else 0
    return table + int(offset) if offset else 0
