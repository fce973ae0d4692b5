# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""Numba functions that receive the data of a PostgreSQL `COPY TO STDOUT` directly from libpq.

A `source` is an int64 array with the slots below, created by `CopyStream.source`.
Source: https://www.postgresql.org/docs/current/libpq-copy.html#LIBPQ-COPY-RECEIVE
"""

from __future__ import annotations

import numpy as np

from tiering.stores.native.compiled import compiled
from tiering.stores.native.memory import call_free, call_function

GET, FREE, POLL, CONNECTION, WATCHED, RECEIVED, MESSAGE = range(7)
"""The indexes of the slots in a `source` array.

In order, the slots hold the addresses of PQgetCopyData, PQfreemem, poll and the connection, then a `struct pollfd`, the
bytes received so far, and the address of the last message.
"""
SOURCE_SIZE = 7

_SLOT_BYTES = 8
_LONG_STREAM_BYTES = 1 << 20
_PAUSE_MS = 1


@compiled
def next_message(source):
    """Wait for a message and store its address in `source[MESSAGE]`; return its length, -1 at the end, -2 on failure.

    When a long stream has no data ready, this sleeps for a millisecond to let the socket fill. Waiting on the socket
    would wake the reader every 8 KB, which costs both sides a tenth of their time.
    """
    slots = np.int64(source.ctypes.data)
    message = slots + _SLOT_BYTES * MESSAGE
    length = call_function(source[GET], source[CONNECTION], message, 1)
    if length == 0:  # libpq has no complete message
        is_long = source[RECEIVED] > _LONG_STREAM_BYTES
        if is_long and call_function(source[POLL], slots + _SLOT_BYTES * WATCHED, 1, 0) == 0:
            call_function(source[POLL], 0, 0, _PAUSE_MS)
        length = call_function(source[GET], source[CONNECTION], message, 0)
    source[RECEIVED] += length
    return length


@compiled
def free_message(source, message):
    """Free a message that libpq allocated."""
    call_free(source[FREE], message)
