# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""Numba kernels: take the messages of a COPY OUT stream from libpq, one by one.

A `source` is an array of int64 with the slots below, as `CopyStream.source` makes it.
Source: https://www.postgresql.org/docs/current/libpq-copy.html#LIBPQ-COPY-RECEIVE
"""

from __future__ import annotations

import numpy as np

from tiering.stores.native.compiled import compiled
from tiering.stores.native.memory import call_free, call_function

GET, FREE, POLL, CONNECTION, WATCHED, RECEIVED, MESSAGE = range(7)
"""Addresses of PQgetCopyData, PQfreemem, poll and the connection; a `struct pollfd`; bytes so far; the last message."""
SOURCE_SIZE = 7

_SLOT_BYTES = 8
_LONG_STREAM_BYTES = 1 << 20
_PAUSE_MS = 1


@compiled
def next_message(source):
    """Wait for a message and put its address into `source[MESSAGE]`; give its length, -1 at the end, -2 on failure.

    A long stream that has run dry is given a millisecond to fill. Whoever waits on the socket itself is woken for
    every 8 KB, and that costs both sides a tenth of their time.
    """
    slots = np.int64(source.ctypes.data)
    message = slots + _SLOT_BYTES * MESSAGE
    length = call_function(source[GET], source[CONNECTION], message, 1)
    if length == 0:  # libpq has no whole message
        is_long = source[RECEIVED] > _LONG_STREAM_BYTES
        if is_long and call_function(source[POLL], slots + _SLOT_BYTES * WATCHED, 1, 0) == 0:
            call_function(source[POLL], 0, 0, _PAUSE_MS)
        length = call_function(source[GET], source[CONNECTION], message, 0)
    source[RECEIVED] += length
    return length


@compiled
def release(source, message):
    """Give a message back to libpq."""
    call_free(source[FREE], message)
