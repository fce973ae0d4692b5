"""Read JSON and JSON Lines incrementally, one value at a time, so that files of any size fit in memory."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.ingest.files.plan.dated_json import DatedRows, find_dated_tables
from tiering.ingest.files.plan.listed_json import find_listed_tables, find_lists
from tiering.ingest.files.sheet import (
    HINT,
    TRUNCATED_HINT,
    Batch,
    Sheet,
    bad_rows_error,
    batches_of,
    map_file_errors,
    take_head,
)
from tiering.model.text import plural

PIECE_BYTES = 1 << 20
VALUE_BYTES_MAX = 64 << 20
"""The maximum size of one JSON value. A larger value is rejected, because it cannot be a single row."""

_SPACES = " \t\r\n,\ufeff"


class JsonText:
    """A streaming reader of JSON values. `line` is the current line number, starting at 1."""

    def __init__(self, stream: Any, name: str, coding: str, decoder: json.JSONDecoder) -> None:
        self._stream = stream if coding == "utf-8" else pa.transcoding_input_stream(stream, coding, "utf-8")
        self._name = name
        self._decoder = decoder
        self._text = ""
        self._at = 0
        self._rest = b""
        self._is_last = False
        self.line = 1

    def peek(self, also: str = "") -> str:
        """Skip whitespace, commas and the characters in `also`. Return the next character; empty at the end."""
        skipped = _SPACES + also
        while True:
            text = self._text
            start = self._at
            at = start
            while at < len(text) and text[at] in skipped:
                at += 1
            self.line += text.count("\n", start, at)
            self._at = at
            if at < len(text):
                return text[at]
            if not self._read_chunk():
                return ""

    def skip(self) -> None:
        """Consume the next character."""
        self._at += 1

    def value(self) -> Any:
        """Read the next value. Raises SchemaMismatch if it is invalid or truncated."""
        while True:
            try:
                value, end = self._decoder.raw_decode(self._text, self._at)
            except RecursionError as exc:
                raise self.line_error("the JSON is nested too deeply") from exc
            except json.JSONDecodeError as exc:
                if len(self._text) - self._at < VALUE_BYTES_MAX and self._read_chunk():
                    continue
                if len(self._text) - self._at >= VALUE_BYTES_MAX and not self._is_last:
                    raise self.line_error("a value is invalid or larger than 64 MB", "Write one row per line.") from exc
                hint = (
                    "The file must contain one JSON object per line, or an array of objects. Check that the file "
                    "is complete. If it is delimited text, use --format csv."
                )
                raise self.line_error(f"invalid JSON: {exc.msg}", hint) from exc
            self.line += self._text.count("\n", self._at, end)
            self._at = end
            return value

    def read_items(self) -> Iterator[tuple[int, Any]]:
        """Yield the line and value of each item in an array or a sequence of values. Raises like `value`."""
        if is_list := self.peek() == "[":
            self.skip()
        while (char := self.peek()) not in ("]", ""):
            yield self.line, self.value()
        if is_list and not char:
            raise self.line_error("the file is truncated", TRUNCATED_HINT)
        self.skip()

    def line_error(self, cause: str, hint: str = HINT) -> errors.SchemaMismatch:
        """Create an error for the current line."""
        return errors.SchemaMismatch("load", self._name, f"line {self.line}: {cause}", hint)

    def _read_chunk(self) -> bool:
        """Read the next chunk. Return False at the end of the file."""
        if self._is_last:
            return False
        chunk = self._stream.read(max(PIECE_BYTES, len(self._text) - self._at))  # a long value is parsed few times
        self._is_last = not chunk
        data = self._rest + chunk
        # Cut at a point that cannot be inside a multibyte character or a number.
        cut = len(data) if self._is_last else data.rfind(b"\n") + 1 or max(map(data.rfind, b"}]")) + 1
        if len(data) - cut > VALUE_BYTES_MAX:
            raise self.line_error("a value is larger than 64 MB")
        self._text = self._text[self._at :] + data[:cut].decode()
        self._at = 0
        self._rest = data[cut:]
        return True


class _JsonNumber(str):
    """A JSON number as it was written, so that no digit is lost."""

    __slots__ = ()


_make_decoder = partial(json.JSONDecoder, parse_float=_JsonNumber, parse_int=_JsonNumber, parse_constant=_JsonNumber)


def json_sheets(
    path: Path,
    name: str,
    open_stream: Callable[[], Any],
    start: str,
    coding: str,
    skipped_rows: int,
    members: Collection[str],
) -> list[Sheet]:
    """Return the tables in a JSON file: JSON Lines, an array, or an object keyed by date.

    `start` is the beginning of the file's text. Raises SchemaMismatch if the file is invalid.

    The rows are either objects, whose keys name the columns, or lists of values. If rows share a line, their numbers
    in the array serve as line numbers. `members` can name lists of rows inside a single object.
    """
    is_line_of_values = re.match(r"\[\s*[^\s\[\]{]", start) is not None
    is_grid = is_line_of_values or re.match(r"\[\s*\[", start) is not None

    def rows(**options: Any) -> Iterator[tuple[int, Any]]:
        with map_file_errors(path), open_stream() as stream:
            text = JsonText(stream, name, coding, _make_decoder(**options))
            while text.peek():
                for line, value in [(text.line, text.value())] if is_line_of_values else text.read_items():
                    if not isinstance(value, list if is_grid else dict):
                        text.line = line
                        raise text.line_error(f"expected a JSON {'array' if is_grid else 'object'}")
                    yield line, value

    def read_tables() -> dict[str, DatedRows]:
        [(_, document)] = rows(object_pairs_hook=partial(_unique_members, name))
        return find_tables(document)

    def find_tables(document: Mapping[str, Any]) -> dict[str, DatedRows]:
        return find_dated_tables(document) or find_listed_tables(document, members)

    first_objects = [row for _, row in islice(rows(), 2)] if start.startswith("{") else []
    if len(first_objects) == 1 and find_tables(first_objects[0]):
        return _dated_sheets(path, name, read_tables)
    lists = tuple(find_lists(first_objects[0])) if len(first_objects) == 1 else ()
    keys: dict[str, None] = {}
    last_line = 0
    has_own_lines = True
    for line, row in rows():
        keys |= {} if is_grid else dict.fromkeys(row)
        if line <= last_line:
            has_own_lines = False
        last_line = line

    def cells(skipped: int, width: int, has_objects: bool) -> Iterator[tuple[int, list[str | None]]]:
        for number, (line, row) in islice(enumerate(rows(), 1), skipped if is_grid else 0, None):
            position = line if has_own_lines else number
            if is_grid and len(row) != width:
                raise bad_rows_error(name, [(position, f"expected {plural(width, 'value')}, found {len(row)}")], 1)
            texts = [*map(_json_text, row if is_grid else map(row.get, keys))]
            if has_objects and row.get("_id") is not None:
                texts[list(keys).index("_id")] = _json_text([row])
            yield position, texts

    def batches(skipped: int, width: int, has_objects: bool = False) -> Iterator[Batch]:
        return batches_of(cells(skipped, width, has_objects), width)

    if not is_grid:
        sheet = Sheet(name, path, "JSON", "", (tuple(keys),), batches, is_grid=False, lists=lists)
        return [replace(sheet, with_objects=partial(batches, has_objects=True))]
    texts = ((line, [*map(_json_text, row)]) for line, row in islice(rows(), skipped_rows, None))
    head = take_head(texts)
    return [Sheet(name, path, "JSON", "", ((),) * skipped_rows + head, batches)]


def read_id_text(cell: str) -> str | None:
    """Return the text that `Sheet.batches` has for `_id`, given the cell from `Sheet.with_objects`."""
    return _json_text(_make_decoder().decode(cell)[0]["_id"])


def _unique_members(name: str, pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) < len(pairs):
        [(key, _)] = Counter(key for key, _ in pairs).most_common(1)
        raise errors.SchemaMismatch(
            "load",
            name,
            f"the key {key!r} is repeated in one JSON object",
            "Remove the duplicate key; nothing was loaded.",
        )
    return members


def _dated_sheets(path: Path, name: str, read_tables: Callable[[], dict[str, DatedRows]]) -> list[Sheet]:
    """Return a Sheet for each table inside a single JSON object.

    The rows are parsed again on demand instead of being kept in memory, because many files may be open.
    """

    def batches(member: str, keys: tuple[str, ...], _skipped: int, width: int) -> Iterator[Batch]:
        def cells_of(row: Mapping[str, Any]) -> list[str | None]:
            return [_json_text(row.get(key)) for key in keys]

        return batches_of(enumerate(map(cells_of, read_tables()[member].rows), 1), width)

    sheets = []
    tables = read_tables()
    for member, table in tables.items():
        keys = tuple(dict.fromkeys(key for row in table.rows for key in row))
        title = name if len(tables) == 1 else f"{name}: {member}"
        sheet = Sheet(title, path, "JSON", "", (keys,), partial(batches, member, keys), is_grid=False)
        sheets.append(replace(sheet, member=member, symbol=table.symbol, zone=table.zone))
    return sheets


def _json_text(value: Any) -> str | None:
    """Convert a value to text, unwrapping MongoDB Extended JSON such as `{"$date": "…"}`."""
    while isinstance(value, dict) and len(value) == 1 and next(iter(value)).startswith("$"):
        value = next(iter(value.values()))
    if value is None or isinstance(value, str):
        return value or None
    try:
        return _dump_json(value)
    except RecursionError:
        raise errors.SchemaMismatch("load", "a JSON value", "the value is nested too deeply", HINT) from None


def _dump_json(value: Any) -> str:
    """Like `json.dumps`, but write numbers as they were read."""
    if isinstance(value, dict):
        return "{" + ", ".join([f"{_dump_json(key)}: {_dump_json(item)}" for key, item in value.items()]) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_dump_json, value))}]"
    return value if isinstance(value, _JsonNumber) else json.dumps(value, ensure_ascii=False)
