# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""Numba-compiled functions that decode rows of PostgreSQL's binary COPY format into columns.

These functions only copy and rearrange raw values. `read.py` handles the data types and errors, and builds the Arrow
arrays.
"""

from __future__ import annotations

import numpy as np

from tiering.stores.native.compiled import compiled, compiled_inline
from tiering.stores.native.memory import (
    copy_memory,
    load_be16,
    load_be32,
    load_be64,
    load_u8,
    load_u64,
)
from tiering.stores.postgres.copy.receive import MESSAGE, free_message, next_message

# Wire formats of columns.
WIRE_INT, WIRE_TIMESTAMP, WIRE_DATE, WIRE_DECIMAL, WIRE_WIDE, WIRE_BYTES = range(6)
# Why decode_rows returned.
FULL, ENDED, FAILED, MALFORMED, INEXACT = range(5)
# Slots of its state vector.
ROWS, BUFFER, LENGTH, POSITION, HEAP_USED, STARTED, SPECIALS, TRAILER, RECEIVED = range(9)
STATE_SIZE = 9

UNIX_TO_PG_MICROSECONDS = 946_684_800_000_000
UNIX_TO_PG_DAYS = 10_957
INT64_MAX = 2**63 - 1
INT64_MIN = -(2**63)
INT32_MAX = 2**31 - 1
INT32_MIN = -(2**31)
NUMERIC_NEGATIVE = 0x4000
NUMERIC_SPECIAL = 0xC000
_HEADER_BYTES = 19
_ARRAY_HEADER_BYTES = 20
"""The size of a one-dimensional array's header: dimensions, flags, element type, length and lower bound."""
_POWERS_OF_TEN = np.array([10**i for i in range(19)], np.int64)
# Division is the most expensive step in decoding numerics, so quotients are precomputed or found by multiplication.
_SCALED_MAX = np.array([(10**18 - 1) // 10**i for i in range(19)], np.int64)
_INVERSE = np.array([-(-(2**32) // 10**i) for i in range(4)], np.int64)
"""Multipliers that replace a division: `(n * _INVERSE[i]) >> 32` equals `n // 10**i` for every four-digit `n`."""


@compiled_inline
def _read_decimal(at, scale):
    """Read a finite numeric of at most 18 digits as an unscaled integer; also return whether it fits."""
    count = np.int64(load_be16(at))
    weight = np.int64(load_be16(at + 2))
    value = np.int64(0)
    if count == 0:
        return value, True
    exponent = 4 * (weight - count + 1) + scale
    whole_groups = count if exponent >= 0 else count - 1
    for i in range(whole_groups):
        if value > 900_000_000_000_000:
            return value, False
        value = value * 10_000 + np.int64(load_be16(at + 8 + 2 * i))
    if exponent >= 0:
        if exponent > 18 or value > _SCALED_MAX[exponent]:
            return value, False
        value *= _POWERS_OF_TEN[exponent]
    else:
        # The last group extends beyond the scale, so its low digits must be zero.
        if exponent < -3 or value > _SCALED_MAX[4 + exponent]:
            return value, False
        last = np.int64(load_be16(at + 8 + 2 * whole_groups))
        kept_digits = (last * _INVERSE[-exponent]) >> 32
        if kept_digits * _POWERS_OF_TEN[-exponent] != last:
            return value, False
        value = value * _POWERS_OF_TEN[4 + exponent] + kept_digits
    negative = (np.int64(load_be16(at + 4)) & 0xFFFF) == NUMERIC_NEGATIVE
    return (-value if negative else value), True


@compiled
def _multiply_add(limbs, factor, addend):
    carry = np.uint64(addend)
    for i in range(4):
        carry += np.uint64(limbs[i]) * np.uint64(factor)
        limbs[i] = carry & np.uint64(0xFFFFFFFF)
        carry >>= np.uint64(32)
    return carry == 0


@compiled
def _read_wide_decimal(at, scale, limbs):
    """Read a finite numeric of at most 38 digits into four 32-bit limbs (two's complement); return whether it fits."""
    count = np.int64(load_be16(at))
    weight = np.int64(load_be16(at + 2))
    limbs[:] = 0
    fits = True
    exponent = 4 * (weight - count + 1) + scale
    for i in range(count):
        digit = np.int64(load_be16(at + 8 + 2 * i))
        if i == count - 1 and exponent < 0:
            divisor = _POWERS_OF_TEN[min(-exponent, 4)]
            fits = fits and exponent >= -3 and digit % divisor == 0
            fits = _multiply_add(limbs, _POWERS_OF_TEN[max(4 + exponent, 0)], digit // divisor) and fits
        else:
            fits = _multiply_add(limbs, 10_000, digit) and fits
    if count > 0:
        for _ in range(exponent):
            fits = _multiply_add(limbs, 10, 0) and fits
    if (np.int64(load_be16(at + 4)) & 0xFFFF) == NUMERIC_NEGATIVE:
        for i in range(4):
            limbs[i] ^= np.uint64(0xFFFFFFFF)
        carry = np.uint64(1)
        for i in range(4):
            carry += limbs[i]
            limbs[i] = carry & np.uint64(0xFFFFFFFF)
            carry >>= np.uint64(32)
    return fits


@compiled
def _read_int(at, length):
    if length == 8:
        return load_be64(at)
    if length == 4:
        return np.int64(load_be32(at))
    if length == 2:
        return np.int64(load_be16(at))
    return np.int64(load_u8(at))


@compiled_inline
def _decode_cells(
    at, end, top, left, count, across, wire, scale, slot, values, extra, valid, heap, special, state, limbs
):
    """Decode `count` consecutive values from a binary COPY stream into the column buffers.

    If `across` is 1, the values are the fields of one row. If it is 0, they are the elements of an array. Return the
    address after the values, or a negative error code.
    """
    for i in range(count):
        row = top + i * (1 - across)
        c = left + i * across
        if at + 4 > end:
            return np.int64(-MALFORMED)
        length = np.int64(load_be32(at))
        at += 4
        if length < 0:
            valid[c, row] = 0
            values[c, row] = 0
            if slot[c] >= 0:
                extra[slot[c], row] = 0
            continue
        if at + length > end:
            return np.int64(-MALFORMED)
        kind = wire[c]
        value = np.int64(0)
        is_special = False
        if kind == WIRE_BYTES:
            heap_offset = state[HEAP_USED]
            copy_memory(np.int64(heap.ctypes.data) + heap_offset, at, length)
            value = heap_offset
            extra[slot[c], row] = length
            state[HEAP_USED] = heap_offset + length
        elif kind in (WIRE_DECIMAL, WIRE_WIDE):
            sign = np.int64(load_be16(at + 4)) & 0xFFFF
            if sign >= NUMERIC_SPECIAL:
                is_special = True
                value = sign
            elif kind == WIRE_DECIMAL:
                value, fits = _read_decimal(at, scale[c])
                if not fits:
                    return np.int64(-INEXACT)
            else:
                if not _read_wide_decimal(at, scale[c], limbs):
                    return np.int64(-INEXACT)
                value = np.int64(limbs[0] | (limbs[1] << np.uint64(32)))
                extra[slot[c], row] = np.int64(limbs[2] | (limbs[3] << np.uint64(32)))
        else:
            value = _read_int(at, length)
            if kind == WIRE_TIMESTAMP:
                if value == INT64_MIN or value > INT64_MAX - UNIX_TO_PG_MICROSECONDS:
                    is_special = True
                else:
                    value += UNIX_TO_PG_MICROSECONDS
            elif kind == WIRE_DATE:
                if value in (INT32_MIN, INT32_MAX):
                    is_special = True
                else:
                    value += UNIX_TO_PG_DAYS
        if is_special:
            index = state[SPECIALS]
            special[index, 0] = row
            special[index, 1] = c
            special[index, 2] = value
            state[SPECIALS] = index + 1
            valid[c, row] = 0
            values[c, row] = 0
            if slot[c] >= 0:
                extra[slot[c], row] = 0
        else:
            valid[c, row] = 1
            values[c, row] = value
        at += length
    return at


@compiled
def _decode_segment(at, end, count, is_array, wire, scale, slot, values, extra, valid, heap, special, state, limbs):
    """Decode one row of a compressed warm table (a segment), which holds `count` original rows.

    Each field is either an array of `count` values, or a single value that all the rows share.
    """
    top = state[ROWS]
    down = np.int64(0)
    batch = wire, scale, slot, values, extra, valid, heap, special, state, limbs
    for c in range(wire.size):
        if is_array[c]:
            if at + 4 + _ARRAY_HEADER_BYTES > end or load_be32(at + 4) != 1 or load_be32(at + 16) != count:
                return np.int64(-MALFORMED)
            at += 4 + _ARRAY_HEADER_BYTES
        cells, repeats = (count, 1) if is_array[c] else (np.int64(1), 1 if wire[c] == WIRE_BYTES else count)
        next_at = at
        for row in range(top, top + repeats):
            next_at = _decode_cells(at, end, row, c, cells, down, *batch)
            if next_at < 0:
                return next_at
        for row in range(top + cells * repeats, top + count):  # text is in the heap only once
            values[c, row], extra[slot[c], row], valid[c, row] = values[c, top], extra[slot[c], top], valid[c, top]
        at = next_at
    return at


@compiled
def decode_rows(source, state, is_array, wire, scale, slot, values, extra, valid, heap, special, limbs):
    """Receive rows from a binary COPY stream and decode them into column buffers, until these are full or the stream
    ends.

    `state` persists between calls. If `is_array` is not empty, each received row packs several original rows, and its
    first field is their number. A row that does not fit into `heap`, the buffer for variable-length values, stays
    pending. The caller must then empty or enlarge that buffer.
    """
    capacity = values.shape[1]
    has_segments = is_array.size > 0
    zero = np.int64(0)
    one = np.int64(1)
    while True:
        if state[BUFFER] == 0:
            length = next_message(source)
            if length < 0:
                return ENDED if length == -1 else FAILED
            state[BUFFER] = source[MESSAGE]
            state[LENGTH] = length
            state[POSITION] = 0
        base = state[BUFFER]
        end = base + state[LENGTH]
        if state[STARTED] == 0:
            if state[LENGTH] < _HEADER_BYTES:
                return MALFORMED
            state[POSITION] = _HEADER_BYTES + load_be32(base + 15)
            state[STARTED] = 1
        while base + state[POSITION] < end:
            at = base + state[POSITION]
            if state[TRAILER] == 1 or at + 2 > end:
                return MALFORMED
            fields = load_be16(at)
            if fields == -1:
                state[TRAILER] = 1
                state[POSITION] += 2
                continue
            if fields != wire.size + has_segments or (has_segments and at + 10 > end):
                return MALFORMED
            count = np.int64(load_be32(at + 6)) if has_segments else one
            if not 0 < count <= capacity or count * wire.size > special.shape[0]:
                return MALFORMED
            if (
                state[ROWS] + count > capacity
                or state[HEAP_USED] + (end - at) > heap.size
                or state[SPECIALS] + count * wire.size > special.shape[0]
            ):
                return FULL
            batch = wire, scale, slot, values, extra, valid, heap, special, state, limbs
            if has_segments:
                at = _decode_segment(at + 10, end, count, is_array, *batch)
            else:
                at = _decode_cells(at + 2, end, state[ROWS], zero, wire.size, one, *batch)
            if at < 0:
                return np.int64(-at)
            state[ROWS] += count
            state[RECEIVED] += 1
            state[POSITION] = at - base
        free_message(source, base)
        state[BUFFER] = 0


@compiled
def _hash_bytes(at, length):
    value = np.uint64(length) * np.uint64(0x9E3779B97F4A7C15)
    while length >= 8:
        value = (value ^ load_u64(at)) * np.uint64(0xFF51AFD7ED558CCD)
        value ^= value >> np.uint64(32)
        at += 8
        length -= 8
    for i in range(length):
        value = (value ^ np.uint64(load_u8(at + i))) * np.uint64(0xFF51AFD7ED558CCD)
    return value ^ (value >> np.uint64(29))


@compiled
def _bytes_equal(a, b, length):
    while length >= 8:
        if load_u64(a) != load_u64(b):
            return False
        a += 8
        b += 8
        length -= 8
    for i in range(length):  # noqa: SIM110 - numba cannot compile a generator here
        if load_u8(a + i) != load_u8(b + i):
            return False
    return True


@compiled
def encode_words(heap, starts, lengths, valid, count, codes, table, words, word_ends, usage):
    """Dictionary-encode a text column into `codes`, adding new values as needed. Return False if the dictionary is
    full.

    `table` is an open-addressing hash table of size 2**n that holds code + 1. `words` and `word_ends` hold the
    dictionary, and `usage` is [word count, byte count].
    """
    mask = np.uint64(table.size - 1)
    source = np.int64(heap.ctypes.data)
    target = np.int64(words.ctypes.data)
    last_code = np.int64(-1)
    for row in range(count):
        if valid[row] == 0:
            codes[row] = 0
            continue
        address = source + starts[row]
        length = lengths[row]
        if last_code >= 0:
            begin = word_ends[last_code - 1] if last_code > 0 else 0
            if word_ends[last_code] - begin == length and _bytes_equal(target + begin, address, length):
                codes[row] = last_code
                continue
        bucket = _hash_bytes(address, np.int64(length)) & mask
        while True:
            code = np.int64(table[bucket]) - 1
            if code < 0:
                code = usage[0]
                if code >= word_ends.size or usage[1] + length > words.size:
                    return False
                copy_memory(target + usage[1], address, length)
                usage[0] += 1
                usage[1] += length
                word_ends[code] = usage[1]
                table[bucket] = code + 1
                break
            begin = word_ends[code - 1] if code > 0 else 0
            if word_ends[code] - begin == length and _bytes_equal(target + begin, address, length):
                break
            bucket = (bucket + np.uint64(1)) & mask
        codes[row] = code
        last_code = code
    return True


@compiled
def gather_bytes(heap, starts, lengths, valid, count, offsets, out):
    """Concatenate the values of one column in Arrow's variable-size layout."""
    source = np.int64(heap.ctypes.data)
    target = np.int64(out.ctypes.data)
    at = np.int64(0)
    for row in range(count):
        offsets[row] = at
        if valid[row] != 0:
            copy_memory(target + at, source + starts[row], lengths[row])
            at += lengths[row]
    offsets[count] = at
