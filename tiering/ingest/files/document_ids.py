"""Choose the `_id` of each row that is loaded into a collection, so that no document is stored twice.

JSON says which type an `_id` has. Other formats do not, so the same row may have been stored with a text or a number as
its `_id`. A row therefore has several possible IDs, and gets the first one that the collection already has.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from tiering.ingest.files.json_text import read_id_text
from tiering.ingest.files.reading import TableReader
from tiering.stores.bson import edit
from tiering.stores.bson.encode import encode_document
from tiering.stores.bson.keys import id_key
from tiering.stores.bson.text import decode_id, format_id, parse_extended_json, parse_id, parse_key


@dataclass(frozen=True, slots=True)
class FileId:
    """The `_id` of a row in a file.

    Attributes:
        text: The cell without its type, such as 3 for `{"$numberLong": "3"}`.
        typed: The BSON value, if the file gives its type.
        exported: The document that the row describes, if it is a JSON object that is loaded as it is.
    """

    text: str | None
    typed: bytes | None = None
    exported: dict[str, Any] | None = None


def with_objects(reader: TableReader) -> TableReader:
    """Return a reader whose column `_id` has the cells that `read_file_id` takes."""
    if batches := reader.sheet.with_objects if _has_own_ids(reader) else None:
        return replace(reader, sheet=replace(reader.sheet, batches=batches))
    return reader


def _has_own_ids(reader: TableReader) -> bool:
    ids = reader.matched.input_for("_id")
    return ids is not None and [reader.layout.header[position] for position in ids.positions] == ["_id"]


def read_file_id(reader: TableReader, cell: str | None) -> FileId:
    """Read a row's `_id`."""
    if cell is None or not (reader.sheet.with_objects and _has_own_ids(reader)):
        return FileId(cell, _parse_query_output(cell))
    text = read_id_text(cell)
    (row,) = json.loads(cell)
    is_extended = any(isinstance(value, dict) and any(key.startswith("$") for key in value) for value in row.values())
    if isinstance(row["_id"], str) and not is_extended:  # plain JSON writes an ObjectId as a string
        return FileId(text, _parse_query_output(text))
    typed = None
    exported = None
    with suppress(ValueError, OverflowError):  # what BSON cannot hold stays text, such as an integer of 20 digits
        typed = _encode_id(parse_extended_json(json.dumps(row["_id"])), is_exact=True)
        exported = parse_extended_json(cell)[0]
    paths = reader.target.paths
    is_unchanged = all(
        [reader.layout.header[position] for position in item.positions] == [paths.get(item.column, item.column)]
        for item in reader.matched.inputs
    )
    return FileId(text, typed if typed and typed[0] != edit.ARRAY else None, exported if is_unchanged else None)


def _parse_query_output(text: str | None) -> bytes | None:
    """Return the `_id` for which `tiering query` writes `text`, if that is Extended JSON."""
    if text and text.startswith(("{", '"')):
        with suppress(ValueError):
            parse_key(text)
            if format_id(parse_id(text)) == text:
                return parse_id(text)
    return None


def _encode_id(value: Any, *, is_exact: bool = False) -> bytes:
    """Encode a value as BSON. Unless it `is_exact`, 12 bytes are an ObjectId, as in `encode_document`."""
    name = "value" if is_exact else "_id"
    return edit.split_fields(encode_document({name: value}))[name.encode()]


def _key_text(element: bytes) -> str:
    """Format an `_id` so that those which MongoDB treats as equal, such as 7 and Long(7), have the same text."""
    return format_id(id_key(element))


@dataclass(slots=True)
class IdChooser:
    """Gives the rows of one load their IDs. All rows must pass `choose` once before `add_stored` is called."""

    _first_choices: set[str] = field(default_factory=set)
    _digests: Mapping[str, bytes] = field(default_factory=dict)
    _respelled: dict[str, str] = field(default_factory=dict)

    def add_stored(self, digests: Mapping[str, bytes]) -> None:
        """Take note of the collection's documents: the MD5 hash for each `_id`, as text."""
        self._digests = digests
        for text in digests:
            if text.startswith("{") and (key := _key_text(parse_id(text))) != text:
                self._respelled[key] = text

    def choose(self, document: dict[str, Any], file_id: FileId) -> tuple[str, dict[str, Any]]:
        """Return a text that identifies a row's document, and that document with its final `_id`.

        `document` has the `_id` that the row gets without regard to its type.
        """
        untyped = _encode_id(document["_id"])
        if file_id.text is None and file_id.typed is None:
            return format_id(untyped), document
        first, *others = [file_id.typed, untyped] if file_id.typed else [untyped, *_list_readings(file_id.text or "")]
        self._first_choices.add(_key_text(first))
        # An ID that another row of the file has is a different document.
        candidates = [first, *(other for other in others if _key_text(other) not in self._first_choices)]
        texts = [self._respelled.get(key, key) for key in map(_key_text, candidates)]
        stored_text = next((text for text in texts if text in self._digests), None)
        chosen = first if stored_text is None else parse_id(stored_text)
        identity = {"_id": decode_id(chosen)}
        if stored_text is not None and file_id.exported is not None:
            # `document` has its fields in alphabetical order, and only the declared ones.
            exported = file_id.exported | identity
            if _hash_document(exported) == self._digests[stored_text]:
                return _key_text(chosen), exported
        return _key_text(chosen), document | identity


def _hash_document(document: Mapping[str, Any]) -> bytes | None:
    """Return a document's MD5 hash, or None if BSON cannot hold it, because of a column that is not loaded."""
    with suppress(ValueError, OverflowError):
        return hashlib.md5(encode_document(document), usedforsecurity=False).digest()
    return None


def _list_readings(text: str) -> list[bytes]:
    """List the values for which a file without types has `text`: the string, and a number."""
    readings = [_encode_id(text)]
    with suppress(ValueError, OverflowError, RecursionError):
        if type(number := json.loads(text)) in (int, float):
            readings.append(_encode_id(number))
    return readings
