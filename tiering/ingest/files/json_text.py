"""Read JSON a value at a time, however long it is: the text is held in pieces."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.ingest.files.sheet import HINT

PIECE_BYTES = 1 << 20
VALUE_BYTES_MAX = 64 << 20
"""One object is no longer; what is, is no list of rows."""

_BLANKS = " \t\r\n,\ufeff"


class JsonText:
    """A text of JSON values, read from its beginning.

    Attributes:
        line: where it is now, from 1.
    """

    def __init__(self, stream: Any, name: str, coding: str, decoder: json.JSONDecoder) -> None:
        self._stream = stream if coding == "utf-8" else pa.transcoding_input_stream(stream, coding, "utf-8")
        self._name, self._decoder = name, decoder
        self._text, self._at, self._rest, self._is_last = "", 0, b"", False
        self.line = 1

    def peek(self, also: str = "") -> str:
        """Skip blanks and commas, and `also` what is said; return the sign that comes next, or nothing at the end."""
        skipped = _BLANKS + also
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
        """Go behind the sign that comes next."""
        self._at += 1

    def value(self) -> Any:
        """Read the value that comes next.

        Raises:
            SchemaMismatch: it is none, or not whole.
        """
        while True:
            try:
                value, end = self._decoder.raw_decode(self._text, self._at)
            except RecursionError as exc:
                raise self.refused("lists in lists without end") from exc
            except json.JSONDecodeError as exc:
                if len(self._text) - self._at < VALUE_BYTES_MAX and self._more():
                    continue
                hint = "Is the file whole? An object a line, or a list of objects, is read."
                raise self.refused(f"no JSON: {exc.msg}", hint) from exc
            self.line += self._text.count("\n", self._at, end)
            self._at = end
            return value

    def listed(self) -> Iterator[tuple[int, Any]]:
        """Yield the values of a list, or those that stand one after the other, each with its line.

        Raises:
            SchemaMismatch: the list has no end.
        """
        if is_list := self.peek() == "[":
            self.skip()
        while (sign := self.peek()) not in ("]", ""):
            yield self.line, self.value()
        if is_list and not sign:
            raise self.refused("the file ends too early", "Is it whole? Download or copy it again; nothing was loaded.")
        self.skip()

    def refused(self, cause: str, hint: str = HINT) -> errors.SchemaMismatch:
        """Make the error that says what is wrong in this line."""
        return errors.SchemaMismatch("load", self._name, f"line {self.line}: {cause}", hint)

    def _more(self) -> bool:
        """Read on; False at the end."""
        if self._is_last:
            return False
        piece = self._stream.read(PIECE_BYTES)
        self._is_last = not piece
        whole = self._rest + piece
        # Cut where no letter and no number is cut.
        cut = len(whole) if self._is_last else whole.rfind(b"\n") + 1 or whole.rfind(b"}") + 1
        if len(whole) - cut > VALUE_BYTES_MAX:
            raise self.refused("a value of more than 64 MB")
        self._text, self._at = self._text[self._at :] + whole[:cut].decode(), 0
        self._rest = whole[cut:]
        return True
