# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""A Numba implementation of Bob Jenkins's 64-bit hash function lookup3.

PostgreSQL uses this hash as `hash_any_extended`. Tiering also uses it to hash MongoDB documents.
"""

from __future__ import annotations

from numba import uint32, uint64

from tiering.stores.native.compiled import compiled
from tiering.stores.native.memory import load_u8, load_u32

_START = 0x9E3779B9 + 3_923_095
SHORT_BYTES_MAX = 11
"""The longest input that is too short for a full 12-byte mixing round, and is hashed without that round."""


@compiled
def _rotate(word, bits):
    return uint32((word << uint32(bits)) | (word >> uint32(32 - bits)))


@compiled
def _mix(a, b, c):
    a = uint32(a - c) ^ _rotate(c, 4)
    c = uint32(c + b)
    b = uint32(b - a) ^ _rotate(a, 6)
    a = uint32(a + c)
    c = uint32(c - b) ^ _rotate(b, 8)
    b = uint32(b + a)
    a = uint32(a - c) ^ _rotate(c, 16)
    c = uint32(c + b)
    b = uint32(b - a) ^ _rotate(a, 19)
    a = uint32(a + c)
    c = uint32(c - b) ^ _rotate(b, 4)
    b = uint32(b + a)
    return a, b, c


@compiled
def _final_mix(a, b, c):
    c = uint32((c ^ b) - _rotate(b, 14))
    a = uint32((a ^ c) - _rotate(c, 11))
    b = uint32((b ^ a) - _rotate(a, 25))
    c = uint32((c ^ b) - _rotate(b, 16))
    a = uint32((a ^ c) - _rotate(c, 4))
    b = uint32((b ^ a) - _rotate(a, 14))
    c = uint32((c ^ b) - _rotate(b, 24))
    return (uint64(b) << uint64(32)) | uint64(c)


@compiled
def _initial_state(length, seed):
    a = b = c = uint32(uint32(_START) + uint32(length))
    if seed != 0:
        a = uint32(a + uint32(seed >> uint64(32)))
        b = uint32(b + uint32(seed & uint64(0xFFFFFFFF)))
        a, b, c = _mix(a, b, c)
    return a, b, c


@compiled
def hash_words(length, first, second, third, seed):
    """Compute the lookup3 hash of up to 11 bytes, given as three zero-padded 32-bit words.

    The third word must be shifted left by one byte.
    """
    start = uint32(uint32(_START) + uint32(length))
    a, b, c = _mix(uint32(start + uint32(seed >> uint64(32))), uint32(start + uint32(seed & uint64(0xFFFFFFFF))), start)
    # A select instead of a branch, so that the compiler can vectorise the caller's loop.
    a, b, c = (a, b, c) if seed != 0 else (start, start, start)
    return _final_mix(uint32(a + first), uint32(b + second), uint32(c + third))


@compiled
def _load_tail_word(address, length, first):
    """Load up to four bytes from offset `first`, little-endian; bytes beyond `length` are zero."""
    word = uint32(0)
    for i in range(max(0, min(4, length - first))):
        word |= uint32(uint32(load_u8(address + first + i)) << uint32(8 * i))
    return word


@compiled
def hash_bytes(address, length, seed):
    """Hash `length` bytes at an address."""
    a, b, c = _initial_state(length, seed)
    while length >= 12:
        a, b, c = _mix(
            uint32(a + load_u32(address)), uint32(b + load_u32(address + 4)), uint32(c + load_u32(address + 8))
        )
        address += 12
        length -= 12
    # The lowest byte of the last word is reserved for the length.
    a = uint32(a + (load_u32(address) if length >= 4 else _load_tail_word(address, length, 0)))
    b = uint32(b + (load_u32(address + 4) if length >= 8 else _load_tail_word(address, length, 4)))
    c = uint32(c + uint32(_load_tail_word(address, length, 8) << uint32(8)))
    return _final_mix(a, b, c)
