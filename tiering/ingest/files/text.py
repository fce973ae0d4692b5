"""Read delimited text: CSV, TSV and similar, in UTF-8, UTF-16 or GB18030, compressed or not."""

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
from tiering.ingest.files.plan.layout import SEPARATORS, choose_separator, is_comment
from tiering.ingest.files.plan.sources import CHINESE_WORDS
from tiering.ingest.files.sheet import HEAD_ROWS, HINT, TRUNCATED_HINT, Batch, Sheet, bad_rows, mapped
from tiering.model.text import plural

BLOCK_BYTES = 4 << 20
BLOCKS_AHEAD, AHEAD_SECONDS_MAX = 2, 1.0
"""How many blocks are read ahead. After a block without rows, the next one is read when this timeout expires."""
HEAD_BYTES = 1 << 20
QUOTE = b'"'

_MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}


def text_sheet(path: Path, name: str, opened: Callable[[], Any], start: bytes, coding: str) -> Sheet:
    """Open a delimited text table, given its first bytes.

    Raises:
        SchemaMismatch: the file is empty, is HTML or XML, or has no line breaks.
    """
    text = codecs.getincrementaldecoder(coding)().decode(start, final=len(start) < HEAD_BYTES).lstrip("\ufeff")
    if not text.strip():
        raise errors.SchemaMismatch("load", name, "the file is empty", HINT)
    if re.match(r"\s*<(!doctype|html|table|\?xml)", text, re.IGNORECASE):
        raise errors.SchemaMismatch("load", name, "it is a web page", "Open it and save the table as CSV or Excel.")
    lines = list(StringIO(text, newline=""))
    if len(start) == HEAD_BYTES:
        lines.pop()  # probably incomplete
    if not lines:
        fields = max(text.count(separator) for separator in SEPARATORS)
        cause = f"the first line is longer than 1 MB and has more than {fields:,} fields"
        raise errors.SchemaMismatch("load", name, cause, "Check that the file has one record per line.")
    head = lines[:HEAD_ROWS]
    separator = choose_separator(head)
    rows = tuple(tuple(row) for row in csv.reader(head, delimiter=separator))

    def lines_in(skipped: int) -> int:
        above = csv.reader(head, delimiter=separator)
        for _ in range(skipped):
            next(above)  # a quoted column name can span lines
        return above.line_num

    def batches(skipped: int, width: int) -> Iterator[Batch]:
        with mapped(path), opened() as stream:
            utf8 = stream if coding == "utf-8" else pa.transcoding_input_stream(stream, coding, "utf-8")
            yield from _batches(utf8, name, separator, lines_in(skipped), width)

    def plain(skipped: int) -> BinaryIO | None:
        is_plain_csv = (coding, separator) == ("utf-8", ",")
        return _open_plain(path, start, lines_in(skipped)) if is_plain_csv and skipped else None

    format_name = f"{SEPARATORS.get(separator, repr(separator))}-separated text, {coding.upper()}"
    return Sheet(name, path, format_name, separator, rows, batches, plain)


def _open_plain(path: Path, start: bytes, lines: int) -> BinaryIO | None:
    """Open a file after its first lines. Return None if it is compressed or has quotes, on which parsers disagree."""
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
    """Detect an encoding from the first bytes. Raises SchemaMismatch if the data is binary or ambiguous."""
    for mark, coding in _MARKS.items():
        if start.startswith(mark):
            return coding
    if start and not start.strip(b"\0"):
        raise errors.SchemaMismatch("load", name, "the file contains only zero bytes", TRUNCATED_HINT)
    if (zeros := start[:200].count(0)) * 3 > len(start[:200]):
        return "utf-16-le" if start[1:200:2].count(0) * 2 > zeros else "utf-16-be"
    if _decodes(start, "utf-8"):
        return "utf-8"
    if b"\0" in start:
        raise errors.SchemaMismatch("load", name, "unsupported binary format", HINT)
    # Korean, Russian and Greek encodings also decode as GB18030, so require a known Chinese word.
    if _decodes(start, "gb18030") and any(word in start.decode("gb18030", "ignore") for word in CHINESE_WORDS):
        return "gb18030"
    hint = "Save the file as UTF-8, or specify the encoding, such as --encoding gb18030, big5 or cp1252."
    raise errors.SchemaMismatch("load", name, "the encoding is neither UTF-8 nor recognisably GB18030", hint)


def _decodes(start: bytes, coding: str) -> bool:
    try:
        codecs.getincrementaldecoder(coding)().decode(start)
    except UnicodeDecodeError:
        return False
    return True


class _Throttled:
    """A stream that applies backpressure to Arrow's CSV reader, which would otherwise buffer 32 blocks."""

    closed = False

    def __init__(self, stream: Any) -> None:
        self._stream, self._wanted = stream, threading.Semaphore(BLOCKS_AHEAD)

    def read(self, size: int) -> bytes:
        """Read a block when the consumer is ready for it."""
        self._wanted.acquire(timeout=AHEAD_SECONDS_MAX)
        return bytes(self._stream.read(size))

    def want(self) -> None:
        """Allow one more block to be read."""
        self._wanted.release()


def _batches(stream: Any, name: str, separator: str, skipped: int, width: int) -> Iterator[Batch]:
    malformed: dict[int, tuple[str, int]] = {}

    def note(row: Any) -> str:
        malformed[row.number] = (row.text, row.actual_columns)  # line numbers start at 1, as in an editor
        return "skip"  # continue to the end of the block, to report several lines

    columns = [str(position) for position in range(width)]
    blocks = _Throttled(stream)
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
    line = skipped + 1
    with reader:
        for batch in reader:
            blocks.want()
            _refuse_malformed(malformed, name, separator, width)
            if malformed:
                lines = list(islice((n for n in count(line) if n not in malformed), batch.num_rows))
            else:
                lines = range(line, line + batch.num_rows)  # type: ignore[assignment]
            line = lines[-1] + 1 if lines else line
            yield pa.array(lines, pa.int64()), batch
    _refuse_malformed(malformed, name, separator, width)


def _refuse_malformed(malformed: dict[int, tuple[str, int]], name: str, separator: str, width: int) -> None:
    """Reject lines with the wrong number of fields, unless they are comments."""
    bad = [
        (line, f"expected {plural(width, 'field')}, found {fields}")
        for line, (text, fields) in sorted(malformed.items())
        if not is_comment(text.split(separator))
    ]
    if bad:
        raise bad_rows(name, bad[:20], len(bad), "Correct these lines (a bad last line suggests a truncated file)")
