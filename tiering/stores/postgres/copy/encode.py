# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""Numba kernels that encode columns as binary COPY rows, and collect raw COPY data from libpq into chunks."""

from __future__ import annotations

import numpy as np

from tiering.stores.native.compiled import compiled, compiled_allocating
from tiering.stores.native.memory import (
    copy_memory,
    store_be16,
    store_be32,
    store_be64,
    store_u8,
)
from tiering.stores.postgres.copy.receive import MESSAGE, free_message, next_message

# Wire formats of values.
PUT_1, PUT_2, PUT_4, PUT_8, PUT_NUMERIC, PUT_BYTES, PUT_JSONB = range(7)
NUMERIC_BYTES_MAX = 8 + 2 * 12
"""The largest size of a numeric with up to 38 digits in PostgreSQL's binary format."""

GROUPS_MAX = 12
DIGITS_SIZE = GROUPS_MAX + 4
"""The length of the work array for converting a decimal: its base-10000 digits, plus four 32-bit words."""

SPECIAL = 2
BUFFER, LENGTH, BYTES = range(3)


@compiled
def split_decimal(low, high, scale, digits):
    """Split an unscaled 128-bit integer into base-10000 groups, highest first, without leading or trailing zeros.

    Returns:
        The group count, the weight (power of 10000) of the first group, and whether the number is negative.
    """
    negative = high < 0
    if negative:
        low = ~low + 1
        high = ~high + (1 if low == 0 else 0)
    groups = np.int64(0)
    extra_digits = scale % 4
    if high == 0 and low >= 0:
        remainder = low
        if extra_digits:
            divisor = 10**extra_digits
            digits[0] = remainder % divisor * 10 ** (4 - extra_digits)
            remainder //= divisor
            groups = np.int64(1)
        while remainder:
            digits[groups] = remainder % 10_000
            remainder //= 10_000
            groups += 1
    else:
        groups = _split_wide_decimal(low, high, extra_digits, digits)
    weight = groups - 1 - (scale + 3) // 4
    begin = np.int64(0)
    while begin < groups and digits[begin] == 0:
        begin += 1
    while groups > begin and digits[groups - 1] == 0:
        groups -= 1
        weight -= 1
    count = groups - begin
    for i in range(begin):
        digits[i] = 0
    for i in range(count):
        digits[i] = digits[begin + i]
    for i in range(count // 2):
        digits[i], digits[count - 1 - i] = digits[count - 1 - i], digits[i]
    return count, weight, negative


@compiled
def _split_wide_decimal(low, high, extra_digits, digits):
    limbs = digits[GROUPS_MAX:]
    limbs[0] = low & 0xFFFFFFFF
    limbs[1] = (low >> 32) & 0xFFFFFFFF
    limbs[2] = high & 0xFFFFFFFF
    limbs[3] = (high >> 32) & 0xFFFFFFFF
    groups = np.int64(0)
    divisor, factor = (10**extra_digits, 10 ** (4 - extra_digits)) if extra_digits else (10_000, 1)
    while limbs[0] | limbs[1] | limbs[2] | limbs[3]:
        remainder = np.int64(0)
        for i in range(3, -1, -1):
            dividend = (remainder << 32) | limbs[i]
            limbs[i] = dividend // divisor
            remainder = dividend % divisor
        digits[groups] = remainder * factor
        groups += 1
        divisor = 10_000
        factor = 1
    return groups


@compiled
def _put_numeric(address, value, high, state, scale, digits):
    count = np.int64(0)
    weight = np.int64(0)
    sign = np.int64(0)
    if state == SPECIAL:
        sign = value
    else:
        count, weight, negative = split_decimal(value, high, scale, digits)
        sign = np.int64(0x4000 if negative else 0)
    if count == 0:
        weight = np.int64(0)
    store_be32(address, np.int32(8 + 2 * count))
    store_be16(address + 4, np.int16(count))
    store_be16(address + 6, np.int16(weight))
    store_be16(address + 8, np.int16(sign))
    store_be16(address + 10, np.int16(scale if state != SPECIAL else 0))
    for i in range(count):
        store_be16(address + 12 + 2 * i, np.int16(digits[i]))
    return address + 12 + 2 * count


@compiled_allocating
def encode_rows(encodings, scale, values, extra, state, out):
    """Encode column values as rows in PostgreSQL's binary COPY format, and return the number of bytes written.

    `out` must be large enough for the worst case.
    """
    begin = np.int64(out.ctypes.data)
    address = begin
    digits = np.zeros(DIGITS_SIZE, np.int64)
    for row in range(values.shape[1]):
        store_be16(address, np.int16(encodings.size))
        address += 2
        for c in range(encodings.size):
            kind = encodings[c]
            value = values[c, row]
            if state[c, row] == 0:
                store_be32(address, np.int32(-1))
                address += 4
            elif kind == PUT_8:
                store_be32(address, np.int32(8))
                store_be64(address + 4, value)
                address += 12
            elif kind == PUT_4:
                store_be32(address, np.int32(4))
                store_be32(address + 4, np.int32(value))
                address += 8
            elif kind == PUT_2:
                store_be32(address, np.int32(2))
                store_be16(address + 4, np.int16(value))
                address += 6
            elif kind == PUT_1:
                store_be32(address, np.int32(1))
                store_u8(address + 4, np.uint8(value))
                address += 5
            elif kind == PUT_NUMERIC:
                address = _put_numeric(address, value, extra[c, row], state[c, row], scale[c], digits)
            else:
                length = extra[c, row]
                version = 1 if kind == PUT_JSONB else 0
                store_be32(address, np.int32(length + version))
                address += 4
                if version:
                    store_u8(address, np.uint8(1))
                    address += 1
                copy_memory(address, value, length)
                address += length
    return address - begin


@compiled
def fill_chunk(source, state, chunk):
    """Copy messages of a COPY OUT stream into a chunk until one does not fit.

    Returns:
        1 if the chunk is full (a message may be pending in `state`), 0 at the end of the stream, -1 on failure.
    """
    state[BYTES] = 0
    while True:
        if state[BUFFER] == 0:
            length = next_message(source)
            if length < 0:
                return 0 if length == -1 else -1
            state[BUFFER] = source[MESSAGE]
            state[LENGTH] = length
        if state[BYTES] + state[LENGTH] > chunk.size:
            return 1
        copy_memory(np.int64(chunk.ctypes.data) + state[BYTES], state[BUFFER], state[LENGTH])
        state[BYTES] += state[LENGTH]
        free_message(source, state[BUFFER])
        state[BUFFER] = 0
