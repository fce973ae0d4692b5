# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""Numba functions that reproduce PostgreSQL's seeded 64-bit hashes, for computing table checksums outside the database.

Most values are only a few bytes long. These are packed into three words each and hashed with SIMD instructions. Long
strings, long numbers, NaN and zero are hashed individually. `stores/postgres/fingerprint.py` has the SQL expression
that each kind of hash must equal, for each fingerprint version.

Written from the published algorithm: Bob Jenkins, "lookup3.c", 2006 (public domain), of which PostgreSQL keeps the last
two of three words. Source: https://burtleburtle.net/bob/c/lookup3.c
"""

from __future__ import annotations

import numpy as np
from numba import uint32, uint64

from tiering.stores.native.compiled import compiled, compiled_allocating, compiled_inline
from tiering.stores.native.lookup3 import SHORT_BYTES_MAX, hash_bytes, hash_words
from tiering.stores.native.memory import load_u8
from tiering.stores.postgres.copy.encode import DIGITS_SIZE, GROUPS_MAX, split_decimal

HASH_INT4, HASH_INT8, HASH_BITS4, HASH_BITS8, HASH_NUMERIC, HASH_BYTES = range(6)
_PRESENT = 1
_SPECIAL = 2
_NAN = 0xC000
_LONG = 0
"""The length that marks a value as unsuitable for vectorized hashing, so that it is hashed individually."""

_INVERSE_10_000 = -(-(2**40) // 10_000)
"""(n * _INVERSE_10_000) >> 40 equals n // 10,000 for every n below 10**8."""


@compiled
def _hash_numeric(version, low, high, state, scale, digits, packed, seed):
    """Hash a decimal as PostgreSQL's `hash_numeric_extended` does: hash its base-10000 digits, then XOR their weight.

    NaN hashes to the seed, and zero to the seed minus one.
    """
    if state == _SPECIAL:
        return seed
    count, weight, negative = split_decimal(low, high, scale, digits)
    if negative and version == 1:
        seed = ~seed
    if count == 0:
        return seed - uint64(1)
    for i in range(count):
        packed[i] = digits[i]
    return hash_bytes(np.int64(packed.ctypes.data), 2 * count, seed) ^ uint64(weight)


@compiled
def _swap_bytes(value, size):
    """Reverse the bytes of a 4- or 8-byte integer: binary forms are in network byte order."""
    swapped = uint64(0)
    bits = uint64(value)
    for _ in range(size):
        swapped = (swapped << uint64(8)) | (bits & uint64(0xFF))
        bits >>= uint64(8)
    return swapped


@compiled_inline
def _split_groups(eight_digits):
    """Split a number below 10**8 into two base-10000 digits, and pack them into 32 bits with the higher digit first."""
    upper = (eight_digits * uint64(_INVERSE_10_000)) >> uint64(40)
    return upper | (eight_digits - upper * uint64(10_000)) << uint64(16)


@compiled
def _pack_numerics(version, scale, values, extra, state, seeds, lengths, words, own_seeds, weights):
    """Prepare decimals for vectorized hashing, by packing their base-10000 digits into 32-bit words.

    Zero, and numbers with more than four such digits, are marked to be hashed individually.
    """
    factor = uint64(10 ** (-scale % 4))
    magnitude_max = uint64(10**16) // factor
    top_weight = 3 - (scale + 3) // 4
    for row in range(values.size):
        value = values[row]
        magnitude = uint64(abs(value))
        upper = magnitude * factor // uint64(10**8)
        groups = _split_groups(upper) | _split_groups(magnitude * factor - upper * uint64(10**8)) << uint64(32)
        leading = 0
        trailing = 0
        for shift in range(16, 64, 16):
            leading += 1 if groups << uint64(shift) == 0 else 0
            trailing += 1 if groups >> uint64(shift) == 0 else 0
        is_short = (state[row] == _PRESENT) & (extra[row] == value >> 63) & (value != 0) & (magnitude < magnitude_max)
        lengths[row] = 2 * (4 - leading - trailing) if is_short else _LONG
        groups >>= uint64(16 * leading)
        words[0, row] = uint32(groups & uint64(0xFFFFFFFF))
        words[1, row] = uint32(groups >> uint64(32))
        words[2, row] = 0
        own_seeds[row] = ~seeds[row] if version == 1 and value < 0 else seeds[row]
        weights[row] = uint64(top_weight - leading)


@compiled
def _pack_bytes(address, length):
    """Pack a short byte string into two zero-padded 64-bit integers, for vectorized hashing."""
    low = uint64(0)
    high = uint64(0)
    for i in range(min(length, 8)):
        low |= uint64(load_u8(address + i)) << uint64(8 * i)
    for i in range(8, length):
        high |= uint64(load_u8(address + i)) << uint64(8 * i - 64)
    return low, high


@compiled
def _pack_column(version, kind, scale, values, extra, state, seeds, lengths, words, own_seeds, weights):
    """Prepare a column for vectorized hashing, by packing each value into three 32-bit words.

    Nulls and values that do not fit get the length `_LONG`.
    """
    if kind == HASH_NUMERIC:
        _pack_numerics(version, scale, values, extra, state, seeds, lengths, words, own_seeds, weights)
        return
    last_value = np.int64(0)
    last_length = np.int64(-1)
    low = uint64(0)
    high = uint64(0)
    for row in range(values.size):
        value = values[row]
        length = np.int64(4)
        seed = seeds[row]
        if kind == HASH_INT4:
            low = uint64(value) & uint64(0xFFFFFFFF)
        elif kind == HASH_INT8:
            top = value >> 32
            low = uint64((value ^ (top if value >= 0 else ~top)) & 0xFFFFFFFF)
            if version > 1:
                seed ^= uint64((value >> 31) ^ (value >> 63))
        elif kind == HASH_BYTES:
            length = extra[row]
            if length > SHORT_BYTES_MAX or state[row] == 0:
                length = np.int64(_LONG)
            elif value != last_value or length != last_length:  # sorted rows often repeat the previous string
                low, high = _pack_bytes(value, length)
                last_value = value
                last_length = length
        else:
            length = np.int64(8 if kind == HASH_BITS8 else 4)
            low = _swap_bytes(value, length)
        lengths[row] = length if state[row] != 0 else _LONG
        words[0, row] = uint32(low & uint64(0xFFFFFFFF))
        words[1, row] = uint32(low >> uint64(32))
        words[2, row] = uint32(high << uint64(8))
        own_seeds[row] = seed
        weights[row] = 0


@compiled
def _hash_vectorised(lengths, words, seeds, weights, hashes):
    """Hash the packed words. Rows must stay independent of each other, or the compiler cannot vectorise the loop."""
    for row in range(lengths.size):
        row_hash = hash_words(lengths[row], words[0, row], words[1, row], words[2, row], seeds[row])
        hashes[row] = row_hash ^ weights[row]


@compiled
def _hash_long(version, kind, scale, values, extra, state, seeds, lengths, digits, packed, hashes):
    """Hash, one by one, the values of a column that are too long for vectorized hashing."""
    for row in range(values.size):
        if lengths[row] == _LONG and state[row] != 0:
            value = values[row]
            seed = seeds[row]
            if kind == HASH_NUMERIC:
                hashes[row] = _hash_numeric(version, value, extra[row], state[row], scale, digits, packed, seed)
            else:
                hashes[row] = hash_bytes(value, extra[row], seed)


@compiled
def _hash_signs(values, extra, state, hashes):
    """Hash each numeric's sign, with the hash of its digits as the seed.

    The infinities get different sign values from NaN.
    """
    for row in range(values.size):
        sign = values[row] ^ _NAN if state[row] == _SPECIAL else (extra[row] >> 63) & 1
        hashes[row] = hash_words(np.int32(4), uint32(sign), uint32(0), uint32(0), hashes[row])


@compiled_allocating
def hash_rows(version, kinds, scales, keys, is_key, values, extra, state, counts, sums):
    """Add a batch of rows to a running table checksum, and return the hash of each row's key.

    `counts` accumulates each column's number of non-null values, and `sums` the sum of their hashes.
    """
    digits = np.zeros(DIGITS_SIZE, np.int64)
    packed = np.zeros(GROUPS_MAX, np.int16)
    rows = values.shape[1]
    lengths = np.zeros(rows, np.int32)
    words = np.zeros((3, rows), np.uint32)
    own_seeds = np.zeros(rows, np.uint64)
    weights = np.zeros(rows, np.uint64)
    seeds = np.zeros(rows, np.uint64)
    hashes = np.zeros(rows, np.uint64)
    for index in range(keys.size + kinds.size):
        c = keys[index] if index < keys.size else index - keys.size
        is_seed = index < keys.size
        if is_seed or not is_key[c]:
            kind = kinds[c]
            scale = scales[c]
            _pack_column(version, kind, scale, values[c], extra[c], state[c], seeds, lengths, words, own_seeds, weights)
            _hash_vectorised(lengths, words, own_seeds, weights, hashes)
            _hash_long(version, kind, scale, values[c], extra[c], state[c], seeds, lengths, digits, packed, hashes)
            if kind == HASH_NUMERIC and version > 1:
                _hash_signs(values[c], extra[c], state[c], hashes)
        if is_seed:
            for row in range(rows):
                seeds[row] = hashes[row] if state[c, row] != 0 else seeds[row]
            continue
        count = 0
        total = uint64(0)
        for row in range(rows):
            has_value = state[c, row] != 0
            count += 1 if has_value else 0
            if is_key[c]:
                total += seeds[row]
            elif has_value:
                total += hashes[row]
        counts[c] += count
        sums[c] += total
    return seeds
