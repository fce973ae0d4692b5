"""Apply the updates in MongoDB's oplog to raw BSON documents, keeping untouched fields byte for byte.

Two update formats are supported. MongoDB 5 and later log deltas (`{u, i, d, s<field>}`). MongoDB up to 4.4 logs dotted
paths (`$set`, `$unset`).

An update to a path that does not exist is not an error. Documents keep changing while a dump is taken, so a dumped
document may be newer than the first oplog entries that are replayed on it. Any field that these early entries cannot
update is overwritten by a later entry.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence

from tiering.errors import CorruptCopy
from tiering.stores.hints import DAMAGED_DATA_HINT, FAULT_HINT

type Element = bytes
"""One value: its type byte followed by the BSON value."""
type Fields = dict[bytes, Element]
"""A document's fields in order, with UTF-8 names."""

DOUBLE = 1
STRING = 2
DOCUMENT = 3
ARRAY = 4
BOOL = 8
DATE = 9
NULL = 10
INT32 = 16
TIMESTAMP = 17
INT64 = 18
_INT = struct.Struct("<i")
_FIXED_SIZES = {1: 8, 6: 0, 7: 12, 8: 1, 9: 8, 10: 0, 16: 4, 17: 8, 18: 8, 19: 16, 127: 0, 255: 0}
_LENGTH_FIRST = {2: 4, 3: 0, 4: 0, 5: 5, 12: 16, 13: 4, 14: 4, 15: 0}
_NULL: Element = bytes([NULL])
_EMPTY_DOCUMENT: Element = bytes([DOCUMENT, 5, 0, 0, 0, 0])
_BINARY_HEAD_BYTES = 6  # the type, the length and the subtype
_PADDING_MAX = 1_500_001  # MongoDB's own limit


def split_fields(document: bytes) -> Fields:
    """Split a raw BSON document into a dict of fields, or raise CorruptCopy if the BSON is invalid.

    If a field name occurs twice, the last occurrence is used.
    """
    fields: Fields = {}
    offset = 4
    end = len(document) - 1
    try:
        while offset < end:
            kind = document[offset]
            name_end = document.index(0, offset + 1)
            first = name_end + 1
            last = first + _value_size(document, kind, first)
            fields[document[offset + 1 : name_end]] = document[offset : offset + 1] + document[first:last]
            offset = last
    except ValueError, KeyError, struct.error, IndexError:
        raise _malformed_error(document) from None
    if offset != end or document[end] or _INT.unpack_from(document)[0] != len(document):
        raise _malformed_error(document)
    return fields


def join_fields(fields: Mapping[bytes, Element]) -> bytes:
    """Build a document from fields."""
    body = b"".join(value[:1] + name + b"\0" + value[1:] for name, value in fields.items())
    return _INT.pack(len(body) + 5) + body + b"\0"


def split_array(element: Element) -> list[Element]:
    """Split an array into its elements."""
    return list(split_fields(element[1:]).values())


def build_array(values: Sequence[Element]) -> Element:
    """Build an array from elements."""
    return bytes([ARRAY]) + join_fields({str(i).encode(): value for i, value in enumerate(values)})


def decode_string(element: Element) -> str:
    """Decode a string."""
    return element[5:-1].decode()


def decode_integer(element: Element) -> int:
    """Decode an integer from any numeric type; true is 1, and a non-numeric value is 0."""
    if element[0] == DOUBLE:
        return int(struct.unpack("<d", element[1:])[0])
    return int.from_bytes(element[1:], "little", signed=True) if element[0] in (INT32, INT64, BOOL) else 0


def apply_update(document: bytes, update: Fields) -> bytes:
    """Apply one oplog update to a raw BSON document, and return the updated document.

    Args:
        document: The document as it was before the update, or a later version. In that case, the result is only correct
            once all later oplog entries have been applied too.
        update: The oplog entry's `o` field, which holds either the changes or a complete replacement document.

    Raises:
        CorruptCopy: The update has an unknown format.
    """
    if b"_id" in update:  # a replacement, whatever its other fields are called
        return join_fields(update)
    if b"diff" in update and b"$v" in update:
        return join_fields(_apply_delta(split_fields(document), split_fields(update[b"diff"][1:])))
    if b"$set" in update or b"$unset" in update:
        return _apply_operators(document, update)
    if any(name.startswith(b"$") for name in update):
        names = ", ".join(name.decode() for name in update)
        raise CorruptCopy("read oplog", names, "an oplog entry uses an unknown update format", FAULT_HINT)
    return join_fields(update)


def _value_size(document: bytes, kind: int, offset: int) -> int:
    if (size := _FIXED_SIZES.get(kind)) is not None:
        return size
    if kind == 11:
        middle = document.index(0, offset)
        return document.index(0, middle + 1) + 1 - offset
    length = int(_INT.unpack_from(document, offset)[0])
    size = length + _LENGTH_FIRST[kind]
    if length < 0 or size < 4 or offset + size > len(document) - 1:
        raise ValueError
    return size


def _apply_delta(fields: Fields, diff: Fields) -> Fields:
    for key, value in diff.items():
        if key == b"d":
            for name in split_fields(value[1:]):
                fields.pop(name, None)
        elif key in (b"u", b"i"):
            for name, new_value in split_fields(value[1:]).items():
                if key == b"i":
                    fields.pop(name, None)  # removed and added again, so it moves to the end
                fields[name] = new_value
        elif key == b"b":
            for name, patch in split_fields(value[1:]).items():
                if name in fields:
                    fields[name] = _patch_binary(fields[name], split_fields(patch[1:]))
        elif key.startswith(b"s"):
            if key[1:] in fields:
                fields[key[1:]] = _apply_nested_delta(fields[key[1:]], split_fields(value[1:]))
        else:
            raise CorruptCopy(
                "read oplog", key.decode(), "an update in the oplog uses an unknown delta format", FAULT_HINT
            )
    return fields


def _patch_binary(element: Element, patch: Fields) -> Element:
    """Replace a binary value from an offset on. MongoDB logs an insert into a time series collection this way."""
    offset = decode_integer(patch[b"o"])
    old_data = element[_BINARY_HEAD_BYTES:]
    if element[0] != patch[b"d"][0] or offset > len(old_data):  # a later version of the document
        return element
    data = old_data[:offset] + patch[b"d"][_BINARY_HEAD_BYTES:]
    return element[:1] + _INT.pack(len(data)) + element[_BINARY_HEAD_BYTES - 1 : _BINARY_HEAD_BYTES] + data


def _apply_nested_delta(element: Element, diff: Fields) -> Element:
    if b"a" not in diff or diff[b"a"][0] != BOOL:
        return (
            bytes([DOCUMENT]) + join_fields(_apply_delta(split_fields(element[1:]), diff))
            if element[0] == DOCUMENT
            else element
        )
    if element[0] != ARRAY:
        return element
    values = split_array(element)
    for key, value in diff.items():
        if key == b"l":
            del values[decode_integer(value) :]
        elif key[:1] in (b"u", b"s") and key[1:].isdigit():
            index = int(key[1:])
            pad_array(values, index)
            values[index] = value if key[:1] == b"u" else _apply_nested_delta(values[index], split_fields(value[1:]))
    return build_array(values)


def _apply_operators(document: bytes, update: Fields) -> bytes:
    root: Element = bytes([DOCUMENT]) + document
    for operator in (b"$set", b"$unset"):
        for path, value in split_fields(update.get(operator, _EMPTY_DOCUMENT)[1:]).items():
            root = _set_path(root, path, value if operator == b"$set" else None)
    return root[1:]


def _set_path(container: Element, path: bytes, value: Element | None) -> Element:
    """Apply `$set` at a dotted path, or `$unset` if `value` is None.

    `$set` creates missing parents, because MongoDB 4.4 logs the whole path even if the update created them.
    """
    name, is_nested, rest = path.partition(b".")
    if container[0] == DOCUMENT:
        fields = split_fields(container[1:])
        if is_nested and (value or name in fields):
            fields[name] = _set_path(fields.get(name, _EMPTY_DOCUMENT), rest, value)
        elif value:
            fields[name] = value
        else:
            fields.pop(name, None)
        return bytes([DOCUMENT]) + join_fields(fields)
    if container[0] != ARRAY or not name.isdigit():
        return container

    items = split_array(container)
    index = int(name)
    if index >= len(items):
        if value is None:
            return container
        pad_array(items, index)
        items[index] = _EMPTY_DOCUMENT
    items[index] = _set_path(items[index], rest, value) if is_nested else value or _NULL
    return build_array(items)


def pad_array(values: list[Element], index: int) -> None:
    """Extend an array with nulls until it has `index`; raise CorruptCopy if that is too large for MongoDB."""
    if index > _PADDING_MAX:
        raise CorruptCopy(
            "read oplog",
            f"item {index}",
            "an update sets an array element, but the array index is too large for MongoDB",
            "The archived oplog is probably damaged. To check the newest backup, run `tiering backups verify --store "
            "mongodb`.",
        )
    values.extend([_NULL] * (index + 1 - len(values)))


def _malformed_error(document: bytes) -> CorruptCopy:
    return CorruptCopy(
        "read documents", f"{len(document)} bytes", "the bytes are not a BSON document", DAMAGED_DATA_HINT
    )
