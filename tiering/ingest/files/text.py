"""Read tables of text: any separator, UTF-8, UTF-16 and GB18030, packed or not."""

from __future__ import annotations

import codecs
import csv
import re
import threading
from collections.abc import Callable, Iterator
from functools import partial
from io import StringIO
from itertools import count, islice
from pathlib import Path
from typing import Any, BinaryIO

import pyarrow as pa
from pyarrow import csv as arrow_csv

from tiering import errors
from tiering.ingest.files.plan.layout import SEPARATORS, choose_separator, is_remark
from tiering.ingest.files.plan.sources import CHINESE_WORDS
from tiering.ingest.files.sheet import HEAD_ROWS, HINT, Batch, Sheet, mapped

BLOCK_BYTES = 4 << 20
BLOCKS_AHEAD, AHEAD_SECONDS_MAX = 2, 1.0
"""So many blocks are read before their rows are wanted. Where one has no row, the next comes a second later."""
HEAD_BYTES = 1 << 20
QUOTE = b'"'

_MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}


def text_sheet(path: Path, name: str, opened: Callable[[], Any], start: bytes, coding: str) -> Sheet:
    """Describe a table of text by its first bytes.

    Raises:
        SchemaMismatch: it is empty, a web page, or has no lines.
    """
    text = codecs.getincrementaldecoder(coding)().decode(start, final=len(start) < HEAD_BYTES).lstrip("\ufeff")
    if not text.strip():
        raise errors.SchemaMismatch("load", name, "the file is empty", HINT)
    if re.match(r"\s*<(!doctype|html|table|\?xml)", text, re.IGNORECASE):
        raise errors.SchemaMismatch("load", name, "it is a web page", "Open it, and save it as CSV or Excel.")
    lines = list(StringIO(text, newline=""))
    if len(start) == HEAD_BYTES:
        lines.pop()  # cut short
    if not lines:
        fields = max(text.count(separator) for separator in SEPARATORS)
        cause = f"its first line is longer than a megabyte, with more than {fields:,} fields"
        raise errors.SchemaMismatch("load", name, cause, "Is it a table of rows?")
    separator = choose_separator(lines[:HEAD_ROWS])
    head = lines[:HEAD_ROWS]
    rows = tuple(tuple(row) for row in csv.reader(head, delimiter=separator))

    def batches(skipped: int, width: int) -> Iterator[Batch]:
        with mapped(path), opened() as stream:
            utf8 = stream if coding == "utf-8" else pa.transcoding_input_stream(stream, coding, "utf-8")
            above = csv.reader(head, delimiter=separator)
            for _ in range(skipped):
                next(above)  # a quoted name may have line breaks
            yield from _batches(utf8, name, separator, above.line_num, width)

    def plain(skipped: int) -> BinaryIO | None:
        if (coding, separator) != ("utf-8", ",") or not skipped:
            return None
        above = csv.reader(head, delimiter=separator)
        for _ in range(skipped):
            next(above)
        return _open_plain(path, start, above.line_num)

    told = f"text parted by {SEPARATORS.get(separator, repr(separator))}, {coding.upper()}"
    return Sheet(name, path, told, separator, rows, batches, plain)


def _open_plain(path: Path, start: bytes, lines: int) -> BinaryIO | None:
    """Open a file behind its first lines; None if it is packed, or has quotes, which others read otherwise."""
    with path.open("rb") as file:
        if (
            file.read(len(start)) != start
            or QUOTE in start
            or any(QUOTE in piece for piece in iter(partial(file.read, HEAD_BYTES), b""))
        ):
            return None
    stream = path.open("rb")
    for _ in range(lines):
        stream.readline()
    return stream


def encoding_of(start: bytes, name: str) -> str:
    """Tell the encoding of text by its first bytes.

    Raises:
        SchemaMismatch: no text, or an encoding that its bytes do not tell.
    """
    for mark, coding in _MARKS.items():
        if start.startswith(mark):
            return coding
    if start and not start.strip(b"\0"):
        raise errors.SchemaMismatch("load", name, "it has zeros alone", "Download or copy it again: it is not whole.")
    if (zeros := start[:200].count(0)) * 3 > len(start[:200]):
        return "utf-16-le" if start[1:200:2].count(0) * 2 > zeros else "utf-16-be"
    if _decodes(start, "utf-8"):
        return "utf-8"
    if b"\0" in start:
        raise errors.SchemaMismatch("load", name, "it is neither text nor a format that is known", HINT)
    # Korean, Russian and Greek text has the same bytes: only words tell.
    if _decodes(start, "gb18030") and any(word in start.decode("gb18030", "ignore") for word in CHINESE_WORDS):
        return "gb18030"
    hint = "Save it as UTF-8, or name it: --encoding gb18030, big5 or cp1252."
    raise errors.SchemaMismatch("load", name, "its text is neither UTF-8 nor surely GB18030", hint)


def _decodes(start: bytes, coding: str) -> bool:
    try:
        codecs.getincrementaldecoder(coding)().decode(start)
    except UnicodeDecodeError:
        return False
    return True


class _InStep:
    """A stream that Arrow reads no faster than rows are wanted: by itself it would hold 32 blocks."""

    closed = False

    def __init__(self, stream: Any) -> None:
        self._stream, self._wanted = stream, threading.Semaphore(BLOCKS_AHEAD)

    def read(self, size: int) -> bytes:
        """Read a block, once it is its turn."""
        self._wanted.acquire(timeout=AHEAD_SECONDS_MAX)
        return bytes(self._stream.read(size))

    def want(self) -> None:
        """Let one more be read."""
        self._wanted.release()


def _batches(stream: Any, name: str, separator: str, skipped: int, width: int) -> Iterator[Batch]:
    odd: dict[int, tuple[str, int]] = {}

    def note(row: Any) -> str:
        odd[row.number] = (row.text, row.actual_columns)  # lines are counted as an editor does, from 1
        return "skip"  # to the end of the block, to report more than one

    columns = [str(position) for position in range(width)]
    blocks = _InStep(stream)
    reader = arrow_csv.open_csv(
        blocks,
        read_options=arrow_csv.ReadOptions(
            block_size=BLOCK_BYTES, use_threads=False, skip_rows=skipped, column_names=columns
        ),
        parse_options=arrow_csv.ParseOptions(delimiter=separator, invalid_row_handler=note, ignore_empty_lines=False),
        convert_options=arrow_csv.ConvertOptions(
            column_types=dict.fromkeys(columns, pa.string()),
            null_values=[""],
            strings_can_be_null=True,
            quoted_strings_can_be_null=False,
        ),
    )
    line, last = skipped + 1, 0
    with reader:
        for batch in reader:
            blocks.want()
            _refuse_odd(odd, name, separator, width)
            if odd:
                lines = list(islice((n for n in count(line) if n not in odd), batch.num_rows))
            else:
                lines = range(line, line + batch.num_rows)  # type: ignore[assignment]
            line = lines[-1] + 1 if lines else line
            last = max(last, line - 1)
            yield pa.array(lines, pa.int64()), batch
    _refuse_odd(odd, name, separator, width)


def _refuse_odd(odd: dict[int, tuple[str, int]], name: str, separator: str, width: int) -> None:
    """Refuse lines with too few or too many fields; remarks below the table are none."""
    bad = [
        f"line {line}: {fields} fields instead of {width}"
        for line, (text, fields) in sorted(odd.items())
        if not is_remark(text.split(separator))
    ]
    if bad:
        more = f"; and {len(bad) - 20} more" if len(bad) > 20 else ""
        hint = "Correct these lines; if it is the last one, the file may not be whole. Nothing was loaded."
        raise errors.SchemaMismatch("load", name, f"{len(bad)} bad lines: {'; '.join(bad[:20])}{more}", hint)
