# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""Numba-compiled functions that locate and convert values in a buffer of concatenated BSON documents.

Every length is bounds-checked: one that points outside its document is reported as malformed and never followed.
Source: https://bsonspec.org/spec.html (version 1.1)
"""

from __future__ import annotations

import numpy as np
from numba import uint64

from tiering.stores.native.compiled import compiled, compiled_allocating
from tiering.stores.native.lookup3 import hash_bytes
from tiering.stores.native.memory import copy_memory, load_u8, load_u32, load_u64, store_u8

DOUBLE, STRING, DOCUMENT, ARRAY, BINARY, UNDEFINED, OBJECT_ID, BOOL, DATE, NULL = range(1, 11)
REGEX, POINTER, CODE, SYMBOL, SCOPED_CODE, INT32, TIMESTAMP, INT64, DECIMAL = range(11, 20)
MIN_KEY = 255
MAX_KEY = 127

MISSING, FOUND, UNTYPED = range(3)
"""The outcomes of converting a BSON value: missing or null, converted, or not representable in the column's type."""

_MALFORMED = np.int64(-1)
_DOCUMENT_BYTES_MIN = 5
MS_MAX = (2**63 - 1) // 1000


@compiled
def _load_i64(address):
    return np.int64(load_u64(address))


@compiled
def _load_i32(address):
    return np.int64(np.int32(load_u32(address)))


@compiled
def _skip_cstring(address, end):
    while address < end:
        if load_u8(address) == 0:
            return address + 1
        address += 1
    return _MALFORMED


@compiled
def _skip_string(address, end):
    if address + 4 > end:
        return _MALFORMED
    length = _load_i32(address)
    if length < 1 or address + 4 + length > end or load_u8(address + 3 + length) != 0:
        return _MALFORMED
    return address + 4 + length


@compiled
def _skip_document(address, end):
    if address + _DOCUMENT_BYTES_MIN > end:
        return _MALFORMED
    length = _load_i32(address)
    if length < _DOCUMENT_BYTES_MIN or address + length > end or load_u8(address + length - 1) != 0:
        return _MALFORMED
    return address + length


@compiled
def _skip_fixed(address, end, size):
    return address + size if address + size <= end else _MALFORMED


@compiled
def _skip_value(kind, address, end):
    """Return the address after the value that starts at `address`, or -1 if it extends beyond `end`."""
    if kind in (STRING, CODE, SYMBOL):
        return _skip_string(address, end)
    if kind in (DOUBLE, DATE, TIMESTAMP, INT64):
        return _skip_fixed(address, end, 8)
    if kind == INT32:
        return _skip_fixed(address, end, 4)
    if kind in (DOCUMENT, ARRAY):
        return _skip_document(address, end)
    if kind == OBJECT_ID:
        return _skip_fixed(address, end, 12)
    if kind == BOOL:
        return _skip_fixed(address, end, 1)
    if kind in (NULL, UNDEFINED, MIN_KEY, MAX_KEY):
        return address
    if kind == DECIMAL:
        return _skip_fixed(address, end, 16)
    if kind == BINARY:
        if address + 5 > end or _load_i32(address) < 0:
            return _MALFORMED
        return _skip_fixed(address + 5, end, _load_i32(address))
    if kind == REGEX:
        options = _skip_cstring(address, end)
        return _skip_cstring(options, end) if options > 0 else _MALFORMED
    if kind == POINTER:
        value_end = _skip_string(address, end)
        return _skip_fixed(value_end, end, 12) if value_end > 0 else _MALFORMED
    if kind == SCOPED_CODE:
        if address + 14 > end or _load_i32(address) < 14:
            return _MALFORMED
        return _skip_fixed(address, end, _load_i32(address))
    return _MALFORMED


@compiled
def count_documents(data):
    """Count the concatenated documents; -1 if they do not fill the data exactly."""
    address = np.int64(data.ctypes.data)
    count = 0
    end = address + data.size
    while address < end:
        address = _skip_document(address, end)
        if address < 0:
            return _MALFORMED
        count += 1
    return np.int64(count)


@compiled
def split_documents(data, offsets):
    """Fill `offsets` with the start of each concatenated BSON document, followed by the end of the last document.

    The data must already have been validated with `count_documents`.
    """
    base = np.int64(data.ctypes.data)
    for i in range(offsets.size - 1):
        offsets[i + 1] = offsets[i] + _load_i32(base + offsets[i])


@compiled
def check_documents(data, offsets):
    """Return whether every document's declared length matches its offsets."""
    base = np.int64(data.ctypes.data)
    for i in range(offsets.size - 1):
        if offsets[i] < 0 or offsets[i + 1] > data.size or offsets[i] + _DOCUMENT_BYTES_MIN > offsets[i + 1]:
            return False
        if _skip_document(base + offsets[i], base + offsets[i + 1]) != base + offsets[i + 1]:
            return False
    return True


@compiled
def gather_documents(data, offsets, indices, out, ends):
    """Copy the BSON documents selected by `indices` into `out`, at the positions given in `ends`."""
    source = np.int64(data.ctypes.data)
    target = np.int64(out.ctypes.data)
    for i in range(indices.size):
        first = offsets[indices[i]]
        copy_memory(target + ends[i], source + first, offsets[indices[i] + 1] - first)


@compiled
def _name_matches(address, length, names, first, last):
    if length != last - first:
        return False
    for i in range(length):  # noqa: SIM110 - numba cannot compile a generator here
        if load_u8(address + i) != names[first + i]:
            return False
    return True


@compiled
def _locate_in_document(base, address, end, row, tree, names, seen, kinds, starts, lengths, stack):
    """Record where the requested fields are in one BSON document. Return False if the document is malformed.

    If a field name occurs twice, the first occurrence is used, as in MongoDB's queries.
    """
    seen[:] = 0
    depth = 0
    node = np.int64(0)
    address = address + 4
    end = end - 1
    while True:
        if address == end:
            if depth == 0:
                return True
            depth -= 1
            node = stack[depth, 0]
            address = stack[depth, 1]
            end = stack[depth, 2]
            continue
        kind = np.int64(load_u8(address))
        name = address + 1
        value = _skip_cstring(name, end)
        if value < 0:
            return False
        value_end = _skip_value(kind, value, end)
        if value_end < 0:
            return False
        child = tree[node, 0]
        while child >= 0 and not _name_matches(name, value - 1 - name, names, tree[child, 3], tree[child, 4]):
            child = tree[child, 1]
        next_address = value_end
        if child >= 0 and seen[child] == 0:
            seen[child] = 1
            field = tree[child, 2]
            if field >= 0:
                kinds[field, row] = kind
                starts[field, row] = value - base
                lengths[field, row] = value_end - value
            if tree[child, 0] >= 0 and kind == DOCUMENT:
                stack[depth, 0] = node
                stack[depth, 1] = value_end
                stack[depth, 2] = end
                depth += 1
                node = child
                next_address = value + 4
                end = value_end - 1
        address = next_address


@compiled_allocating
def locate_paths(data, offsets, tree, names, kinds, starts, lengths):
    """Find the requested fields in each BSON document. Return the index of the first malformed document, or -1.

    `tree` describes the field paths, with node 0 as the document itself. Each row holds a node's first child, next
    sibling, field number (-1 for none), and the start and end of its name in `names`. The results are written to
    `kinds` (the BSON type, or 0 if missing), `starts` and `lengths`, which have one row per field and one column per
    document.
    """
    base = np.int64(data.ctypes.data)
    seen = np.zeros(tree.shape[0], np.uint8)
    stack = np.zeros(tree.shape, np.int64)
    for row in range(offsets.size - 1):
        for field in range(kinds.shape[0]):
            kinds[field, row] = 0
            starts[field, row] = 0
            lengths[field, row] = 0
        first = base + offsets[row]
        last = base + offsets[row + 1]
        if not _locate_in_document(base, first, last, row, tree, names, seen, kinds, starts, lengths, stack):
            return np.int64(row)
    return np.int64(-1)


@compiled
def hash_documents(data, offsets, id_kinds, id_starts, id_lengths):
    """Sum the documents' hashes, each seeded by the hash of its `_id`."""
    base = np.int64(data.ctypes.data)
    total = uint64(0)
    for row in range(offsets.size - 1):
        seed = hash_bytes(base + id_starts[row], id_lengths[row], uint64(id_kinds[row]))
        total += hash_bytes(base + offsets[row], offsets[row + 1] - offsets[row], seed)
    return total


@compiled
def _is_null_kind(kind):
    return kind in (0, NULL, UNDEFINED)


@compiled
def to_float8(data, kinds, starts, values, states):
    """Convert BSON numbers to doubles in `values`, and record in `states` which could be converted exactly."""
    base = np.int64(data.ctypes.data)
    bits = values.view(np.int64)
    for row in range(kinds.size):
        kind = kinds[row]
        address = base + starts[row]
        bits[row] = 0
        states[row] = MISSING if _is_null_kind(kind) else UNTYPED
        if kind == DOUBLE:
            bits[row] = _load_i64(address)
            states[row] = FOUND
        elif kind == INT32:
            values[row] = _load_i32(address)
            states[row] = FOUND
        elif kind == INT64:
            integer = _load_i64(address)
            double = np.float64(integer)
            if double < 9223372036854775808.0 and np.int64(double) == integer:
                values[row] = double
                states[row] = FOUND


@compiled_allocating
def to_int8(data, kinds, starts, values, states):
    """Convert BSON integers and whole-number doubles to int64 in `values`, and record each outcome in `states`."""
    base = np.int64(data.ctypes.data)
    number = np.zeros(1, np.int64)
    for row in range(kinds.size):
        kind = kinds[row]
        address = base + starts[row]
        values[row] = 0
        states[row] = MISSING if _is_null_kind(kind) else UNTYPED
        if kind == INT64:
            values[row] = _load_i64(address)
            states[row] = FOUND
        elif kind == INT32:
            values[row] = _load_i32(address)
            states[row] = FOUND
        elif kind == DOUBLE:
            number[0] = _load_i64(address)
            double = number.view(np.float64)[0]
            if double >= -9223372036854775808.0 and double < 9223372036854775808.0 and np.floor(double) == double:
                values[row] = np.int64(double)
                states[row] = FOUND


@compiled
def to_bool(data, kinds, starts, values, states):
    """Convert BSON booleans to one byte each in `values`, and record each outcome in `states`."""
    base = np.int64(data.ctypes.data)
    for row in range(kinds.size):
        values[row] = 0
        states[row] = MISSING if _is_null_kind(kinds[row]) else UNTYPED
        if kinds[row] == BOOL and load_u8(base + starts[row]) <= 1:
            values[row] = load_u8(base + starts[row])
            states[row] = FOUND


@compiled
def to_timestamp(data, kinds, starts, values, states):
    """Convert dates to microseconds since 1970, if these fit in 64 bits."""
    base = np.int64(data.ctypes.data)
    for row in range(kinds.size):
        values[row] = 0
        states[row] = MISSING if _is_null_kind(kinds[row]) else UNTYPED
        if kinds[row] == DATE:
            instant = _load_i64(base + starts[row])
            if -MS_MAX <= instant <= MS_MAX:
                values[row] = instant * 1000
                states[row] = FOUND


@compiled
def to_uuid(data, kinds, starts, lengths, values, states):
    """Copy BSON UUIDs (16-byte binaries of subtype 4) into `values`, and record each outcome in `states`."""
    base = np.int64(data.ctypes.data)
    target = np.int64(values.ctypes.data)
    values[:] = 0
    for row in range(kinds.size):
        address = base + starts[row]
        states[row] = MISSING if _is_null_kind(kinds[row]) else UNTYPED
        if kinds[row] == BINARY and lengths[row] == 21 and load_u8(address + 4) == 4:
            copy_memory(target + 16 * row, address + 5, 16)
            states[row] = FOUND


@compiled
def _is_utf8(address, end):
    """Return whether bytes are valid UTF-8: no overlong forms, no surrogates, nothing above U+10FFFF."""
    while address < end:
        if address + 8 <= end and (load_u64(address) & uint64(0x8080808080808080)) == 0:
            address += 8
            continue
        lead = np.int64(load_u8(address))
        if lead < 0x80:
            address += 1
            continue
        if 0xC2 <= lead <= 0xDF:
            tail_bytes = 1
        elif 0xE0 <= lead <= 0xEF:
            tail_bytes = 2
        elif 0xF0 <= lead <= 0xF4:
            tail_bytes = 3
        else:
            tail_bytes = 0
        if tail_bytes == 0 or address + tail_bytes >= end:
            return False
        second = np.int64(load_u8(address + 1))
        low = 0x80
        high = 0xBF
        if lead == 0xE0:
            low = 0xA0
        elif lead == 0xF0:
            low = 0x90
        elif lead == 0xED:
            high = 0x9F
        elif lead == 0xF4:
            high = 0x8F
        if second < low or second > high:
            return False
        for i in range(2, tail_bytes + 1):
            if load_u8(address + i) & 0xC0 != 0x80:
                return False
        address += tail_bytes + 1
    return True


@compiled
def measure_text(data, kinds, starts, lengths, ends, states):
    """Compute the end offset of each BSON value in a text column, and return the total size in bytes.

    Only valid UTF-8 strings and ObjectIds become text. An ObjectId takes 24 hex digits.
    """
    base = np.int64(data.ctypes.data)
    total = np.int64(0)
    for row in range(kinds.size):
        kind = kinds[row]
        address = base + starts[row]
        states[row] = MISSING if _is_null_kind(kind) else UNTYPED
        if kind == OBJECT_ID:
            states[row] = FOUND
            total += 24
        elif kind == STRING and _is_utf8(address + 4, address + lengths[row] - 1):
            states[row] = FOUND
            total += lengths[row] - 5
        ends[row + 1] = total
    return total


@compiled
def write_text(data, kinds, starts, ends, out):
    """Write BSON strings and ObjectIds as text into `out`, at the offsets that `measure_text` computed."""
    base = np.int64(data.ctypes.data)
    target = np.int64(out.ctypes.data)
    for row in range(kinds.size):
        address = base + starts[row]
        destination = target + ends[row]
        if ends[row + 1] == ends[row]:
            continue
        if kinds[row] == OBJECT_ID:
            for i in range(12):
                byte = np.int64(load_u8(address + i))
                for half in range(2):
                    digit = (byte >> 4) if half == 0 else (byte & 15)
                    store_u8(destination + 2 * i + half, np.uint8(digit + (48 if digit < 10 else 87)))
        else:
            copy_memory(destination, address + 4, ends[row + 1] - ends[row])


@compiled
def mark_quoted_ids(data, kinds, starts, lengths, states):
    """Flag the string `_id` values that must be quoted, by setting their entry in `states` to `UNTYPED`.

    Without quotes, a string of 24 hex digits would look like an ObjectId, and a string that starts with a brace or a
    quote would look like JSON.
    """
    base = np.int64(data.ctypes.data)
    for row in range(kinds.size):
        address = base + starts[row] + 4
        length = lengths[row] - 5
        if kinds[row] != STRING or length == 0:
            continue
        if load_u8(address) in (34, 123):
            states[row] = UNTYPED
        if length == 24:
            digits = 0
            for i in range(24):
                byte = load_u8(address + i)
                digits += 48 <= byte <= 57 or 97 <= (byte | 32) <= 102
            if digits == 24:
                states[row] = UNTYPED
