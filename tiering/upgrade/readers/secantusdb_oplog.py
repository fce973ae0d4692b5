"""Read the backups and oplog archives of SecantusDB, the MongoDB substitute of releases before 0.3.0.

They differ from MongoDB's in these ways:

- Updates list dotted paths (`updatedFields`).
- An insert has `_id` wherever the client had put it, and an index has fields that MongoDB rejects.
- Evictions from capped collections are not logged.
- Each statement of a transaction is a separate entry with the same `ts`, and may be stored after entries with a later
  `ts`. Sorting by `ts`, as the merging of archived ranges does anyway, puts them in order.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from tiering.stores.bson import edit
from tiering.stores.bson.edit import (
    ARRAY,
    DOCUMENT,
    NULL,
    Element,
    Fields,
    build_array,
    decode_integer,
    decode_string,
    join_fields,
    pad_array,
    split_array,
    split_fields,
)

FOREIGN_INDEX_FIELDS = ("entryFormat", "multikey")
"""Fields of SecantusDB's index definitions that `createIndexes` does not accept."""


@dataclass(frozen=True, slots=True)
class OplogDialect:
    """What the server that a backup was taken from guarantees about its oplog.

    Attributes:
        product: The server's name and major version, such as "MongoDB 7".
        is_in_order: Whether an archived range has every entry between its positions.
        may_log_evictions: Whether the product logs what it evicts from capped collections, in any version.
        remedy: What to do if MongoDB cannot store the backup's data. Empty if the right version of MongoDB can.
    """

    product: str
    is_in_order: bool = True
    may_log_evictions: bool = True
    remedy: str = ""


def read_dialect(facts: Mapping[str, object]) -> OplogDialect:
    """Return the dialect of a backup, given its facts. Those of SecantusDB have the key `embedded`."""
    if "embedded" in facts:
        return OplogDialect("SecantusDB", is_in_order=False, may_log_evictions=False, remedy="Take a new full backup.")
    return OplogDialect(f"MongoDB {str(facts.get('version')).partition('.')[0]}")


def move_id_first(document: bytes) -> bytes:
    """Return a BSON document with `_id` as its first field, which is how mongod stores it."""
    if document[5:9] == b"_id\0":
        return document
    fields = split_fields(document)
    return join_fields({b"_id": fields.pop(b"_id"), **fields}) if b"_id" in fields else document


def apply_update(document: bytes, update: Fields, *, may_be_newer: bool = False) -> bytes:
    """Apply an oplog update of either server, as `edit.apply_update` does for MongoDB.

    `may_be_newer` means that the document may already include this update.
    """
    if b"_id" not in update and b"diff" in update and b"$v" in update and b"Fields\0" in update[b"diff"]:
        diff = split_fields(update[b"diff"][1:])
        if b"updatedFields" in diff or b"removedFields" in diff:
            return _apply_path_updates(document, diff, may_be_newer)
    return edit.apply_update(document, update)


def _apply_path_updates(document: bytes, diff: Fields, may_be_newer: bool) -> bytes:
    editor = _PathEditor(may_be_newer)
    root: Element = bytes([DOCUMENT]) + document
    if b"updatedFields" in diff:
        for path, value in split_fields(diff[b"updatedFields"][1:]).items():
            root = editor.edit_path(root, path, value)
    if b"removedFields" in diff:
        for name in split_array(diff[b"removedFields"]):
            root = editor.edit_path(root, decode_string(name).encode(), None)
    if b"truncatedArrays" in diff:
        for entry in split_array(diff[b"truncatedArrays"]):
            truncation = split_fields(entry[1:])
            root = editor.edit_path(
                root, decode_string(truncation[b"field"]).encode(), None, decode_integer(truncation[b"newSize"])
            )
    return root[1:]


@dataclass(frozen=True, slots=True)
class _PathEditor:
    """Sets, removes or truncates the BSON value at a dotted path, such as `items.0.price`.

    A numeric part of the path is an index if its parent is an array, and a field name otherwise.
    """

    may_be_newer: bool

    def edit_path(self, container: Element, path: bytes, value: Element | None, new_size: int | None = None) -> Element:
        if container[0] == ARRAY:
            return self._edit_array_item(container, path, value, new_size)
        if container[0] != DOCUMENT:
            return container
        fields = split_fields(container[1:])
        name, rest = _split_path(fields, path)
        if rest:
            fields[name] = self.edit_path(fields[name], rest, value, new_size)
        elif new_size is not None:
            if name in fields and fields[name][0] == ARRAY:
                fields[name] = build_array(split_array(fields[name])[:new_size])
        else:
            if value is None:
                fields.pop(name, None)
            else:
                fields[name] = value
            if self.may_be_newer:
                _remove_dotted_children(fields, name)
        return bytes([DOCUMENT]) + join_fields(fields)

    def _edit_array_item(self, container: Element, path: bytes, value: Element | None, new_size: int | None) -> Element:
        head, _, rest = path.partition(b".")
        if not head.isdigit():
            return container
        values = split_array(container)
        index = int(head)
        if rest:
            if index < len(values):
                values[index] = self.edit_path(values[index], rest, value, new_size)
        elif new_size is not None:
            if index < len(values) and values[index][0] == ARRAY:
                values[index] = build_array(split_array(values[index])[:new_size])
        else:
            pad_array(values, index)
            values[index] = bytes([NULL]) if value is None else value
        return build_array(values)


def _remove_dotted_children(fields: Fields, name: bytes) -> None:
    """Remove stray fields whose names start with `name` followed by a dot.

    Such a field can be left by replaying an oplog entry that is older than the document. This happens when the entry
    sets a nested field whose parent is missing from the document.
    """
    for child in [child for child in fields if child.startswith(name + b".")]:
        del fields[child]


def _split_path(fields: Fields, path: bytes) -> tuple[bytes, bytes]:
    """Split a dotted path into the name of an existing field and the rest of the path.

    If no prefix of the path is an existing field, the whole path is taken as the name of a new field. This is correct
    because an oplog entry names the topmost new field, and field names may contain dots.
    """
    offset = path.find(b".")
    while offset >= 0:
        if path[:offset] in fields:
            return path[:offset], path[offset + 1 :]
        offset = path.find(b".", offset + 1)
    return path, b""
