"""Read JSON and JSON Lines incrementally, one value at a time, so that files of any size fit in memory."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.ingest.files.sheet import HINT, TRUNCATED_HINT, Batch, Sheet, batches_of, mapped

PIECE_BYTES = 1 << 20
VALUE_BYTES_MAX = 64 << 20
"""The size limit of one value. Anything larger is not a row."""

_SPACES = " \t\r\n,\ufeff"


class JsonText:
    """A streaming reader of JSON values. `line` is the current line number, starting at 1."""

    def __init__(self, stream: Any, name: str, coding: str, decoder: json.JSONDecoder) -> None:
        self._stream = stream if coding == "utf-8" else pa.transcoding_input_stream(stream, coding, "utf-8")
        self._name, self._decoder = name, decoder
        self._text, self._at, self._rest, self._is_last = "", 0, b"", False
        self.line = 1

    def peek(self, also: str = "") -> str:
        """Skip whitespace, commas and the characters in `also`. Return the next character; empty at the end."""
        skipped = _SPACES + also
        while True:
            text, start = self._text, self._at
            at = start
            while at < len(text) and text[at] in skipped:
                at += 1
            self.line += text.count("\n", start, at)
            self._at = at
            if at < len(text):
                return text[at]
            if not self._more():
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
                raise self.refused("the JSON is nested too deeply") from exc
            except json.JSONDecodeError as exc:
                if len(self._text) - self._at < VALUE_BYTES_MAX and self._more():
                    continue
                hint = "Expected one object per line, or an array of objects. Check that the file is complete."
                raise self.refused(f"invalid JSON: {exc.msg}", hint) from exc
            self.line += self._text.count("\n", self._at, end)
            self._at = end
            return value

    def listed(self) -> Iterator[tuple[int, Any]]:
        """Yield the line and value of each item in an array or a sequence of values. Raises like `value`."""
        if is_list := self.peek() == "[":
            self.skip()
        while (sign := self.peek()) not in ("]", ""):
            yield self.line, self.value()
        if is_list and not sign:
            raise self.refused("the file is truncated", TRUNCATED_HINT)
        self.skip()

    def refused(self, cause: str, hint: str = HINT) -> errors.SchemaMismatch:
        """Create an error for the current line."""
        return errors.SchemaMismatch("load", self._name, f"line {self.line}: {cause}", hint)

    def _more(self) -> bool:
        """Read the next chunk. Return False at the end of the file."""
        if self._is_last:
            return False
        piece = self._stream.read(PIECE_BYTES)
        self._is_last = not piece
        whole = self._rest + piece
        # Cut at a point that cannot be inside a multibyte character or a number.
        cut = len(whole) if self._is_last else whole.rfind(b"\n") + 1 or whole.rfind(b"}") + 1
        if len(whole) - cut > VALUE_BYTES_MAX:
            raise self.refused("a value is larger than 64 MB")
        self._text, self._at = self._text[self._at :] + whole[:cut].decode(), 0
        self._rest = whole[cut:]
        return True


def json_sheet(path: Path, name: str, opened: Callable[[], Any], coding: str) -> Sheet:
    """Open JSON Lines or an array of objects; the columns are all keys that occur. Raises SchemaMismatch if invalid."""

    def objects() -> Iterator[tuple[int, dict[str, Any]]]:
        with mapped(path), opened() as stream:
            # Numbers stay strings, so that no digit is lost.
            text = JsonText(stream, name, coding, json.JSONDecoder(parse_float=str, parse_int=str, parse_constant=str))
            for line, value in text.listed():
                if not isinstance(value, dict):
                    text.line = line
                    raise text.refused("expected a JSON object")
                yield line, value

    names = tuple(dict.fromkeys(key for _, one in objects() for key in one))

    def batches(_skipped: int, width: int) -> Iterator[Batch]:
        yield from batches_of(((line, [_json_text(one.get(key)) for key in names]) for line, one in objects()), width)

    return Sheet(name, path, "JSON", "", (names,), batches)


def _json_text(value: Any) -> str | None:
    """Convert a value to text, unwrapping MongoDB Extended JSON such as `{"$date": "…"}`."""
    while isinstance(value, dict) and len(value) == 1 and next(iter(value)).startswith("$"):
        value = next(iter(value.values()))
    if value is None or isinstance(value, str):
        return value or None
    return json.dumps(value, ensure_ascii=False)
