"""Read delimited text: CSV, TSV and similar, in UTF-8, UTF-16 or GB18030, compressed or not.

The file is cut into blocks of whole lines here, and Arrow parses one block at a time from its own memory. Arrow's
streaming reader is not used: it reads ahead on a thread that cannot be stopped, which aborts an exiting interpreter.
"""

from __future__ import annotations

import codecs
import csv
import re
from collections.abc import Callable, Iterator
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import csv as arrow_csv

from tiering import errors
from tiering.ingest.files.plan.encodings import MIXED_REMEDY, find_invalid_line, suggest_encodings
from tiering.ingest.files.plan.layout import SEPARATORS, choose_separator, is_comment
from tiering.ingest.files.plan.sources import CHINESE_WORDS
from tiering.ingest.files.sheet import HEAD_ROWS, HINT, TRUNCATED_HINT, Batch, Sheet, bad_rows_error, map_file_errors
from tiering.model.text import plural

BLOCK_BYTES = 4 << 20
LINE_BYTES_MAX = 32 << 20
HEAD_BYTES = 1 << 20
QUOTE = b'"'

_MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}
_LINE_END = re.compile(rb"\r\n?|\n")
_OPENING_QUOTE = re.compile(r'(?:^|[,;|\t])"')
_FIELD = re.compile(r'(?:"[^"]*"|[^ \t\r\n])+')


def text_sheet(
    path: Path, name: str, open_stream: Callable[[], Any], start: bytes, coding: str, skipped_rows: int
) -> Sheet:
    """Open a delimited text table, given its first bytes. The first `skipped_rows` lines count as blank.

    Raises:
        SchemaMismatch: the file is empty, is HTML or XML, or has no line breaks.
    """
    text = codecs.getincrementaldecoder(coding)().decode(start, final=len(start) < HEAD_BYTES).lstrip("\ufeff")
    if not text.strip():
        raise errors.SchemaMismatch("load", name, "the file is empty", HINT)
    if re.match(r"\s*<(!doctype|html|table|\?xml)", text, re.IGNORECASE):
        raise errors.SchemaMismatch(
            "load", name, "the file is a web page", "Open it and save the table as CSV or Excel."
        )
    lines = list(StringIO(text, newline=""))
    if len(start) == HEAD_BYTES:
        lines.pop()  # probably incomplete
    if not lines:
        fields = max(text.count(separator) for separator in SEPARATORS)
        cause = f"the first line is longer than 1 MB and has more than {fields:,} fields"
        raise errors.SchemaMismatch("load", name, cause, "Check that the file has one record per line.")
    if skipped_rows >= len(lines):
        cause = f"--skip-rows is too large, because the file's first megabyte has only {plural(len(lines), 'line')}"
        raise errors.SchemaMismatch("load", name, cause, "Use a smaller --skip-rows.")
    head = _head_lines(lines[skipped_rows:], is_whole=len(start) < HEAD_BYTES)
    separator = choose_separator(head)
    head = ["\n"] * skipped_rows + head
    head = [*map(_collapse_spaces, head)] if separator == " " else head
    rows = tuple(tuple(row) for row in csv.reader(head, delimiter=separator))

    def lines_in(skipped: int) -> int:
        reader = csv.reader(head, delimiter=separator)
        for _ in range(skipped):
            next(reader)  # a quoted column name can span lines
        return reader.line_num

    def batches(skipped: int, width: int) -> Iterator[Batch]:
        with map_file_errors(path), open_stream() as stream:
            utf8 = stream if coding == "utf-8" else pa.transcoding_input_stream(stream, coding, "utf-8")
            yield from _read_batches(utf8, name, separator, lines_in(skipped), width)

    def open_plain(skipped: int) -> BinaryIO | None:
        is_plain_csv = (coding, separator) == ("utf-8", ",")
        return _open_plain(path, start, lines_in(skipped)) if is_plain_csv and skipped else None

    format_name = f"{(SEPARATORS | {' ': 'space'}).get(separator, repr(separator))}-separated text, {coding.upper()}"
    return Sheet(name, path, format_name, separator, rows, batches, open_plain)


def _head_lines(lines: list[str], *, is_whole: bool) -> list[str]:
    """Return the first lines, up to a record that is cut off or too long for the `csv` module."""
    end = 1
    size = 0
    is_quoted = False
    for count, line in enumerate(lines[:HEAD_ROWS], 1):
        size += len(line)
        if size >= csv.field_size_limit():
            return lines[:end]
        if line.count('"') % 2:
            is_quoted = not is_quoted and _OPENING_QUOTE.search(line) is not None
        if not is_quoted:
            end = count
            size = 0
    return lines if is_whole and len(lines) <= HEAD_ROWS else lines[:end]


def _open_plain(path: Path, start: bytes, lines: int) -> BinaryIO | None:
    """Open a file positioned after its first `lines` lines, so that its bytes can be sent straight to COPY.

    Return None if the file is compressed, or if it contains quotes, which CSV parsers handle differently.
    """
    with path.open("rb") as file:
        if (
            file.read(len(start)) != start
            or QUOTE in start
            or any(QUOTE in chunk for chunk in iter(partial(file.read, HEAD_BYTES), b""))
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
    if _is_decodable(start, "utf-8"):
        return "utf-8"
    if b"\0" in start:
        raise errors.SchemaMismatch("load", name, "the file has an unsupported binary format", HINT)
    # Korean, Russian and Greek encodings also decode as GB18030, so require a known Chinese word.
    if _is_decodable(start, "gb18030") and any(word in start.decode("gb18030", "ignore") for word in CHINESE_WORDS):
        return "gb18030"
    if line := find_invalid_line(start):
        raise bad_rows_error(name, [(line, "the text is not UTF-8")], 1, MIXED_REMEDY)
    hint = f"{suggest_encodings(start)}."
    raise errors.SchemaMismatch("load", name, "the encoding is neither UTF-8 nor recognisably GB18030", hint)


def _is_decodable(start: bytes, coding: str) -> bool:
    try:
        codecs.getincrementaldecoder(coding)().decode(start)
    except UnicodeDecodeError:
        return False
    return True


def _collapse_spaces(line: str) -> str:
    """Remove the spaces that align a line's columns."""
    return " ".join(_FIELD.findall(line)) + "\n"


def _read_batches(stream: Any, name: str, separator: str, skipped: int, width: int) -> Iterator[Batch]:
    line = 1
    leftover = b""
    is_first = True
    has_utf8 = False
    while (chunk := stream.read(BLOCK_BYTES)) or leftover:
        data = (leftover + chunk).removeprefix(codecs.BOM_UTF8 if is_first else b"")
        if len(data) > LINE_BYTES_MAX and not _LINE_END.search(data, 0, LINE_BYTES_MAX + 1):
            cause = f"line {line} is longer than the limit of {LINE_BYTES_MAX >> 20} MB"
            raise errors.SchemaMismatch("load", name, cause, "Check that the file has one record per line.")
        begin = 0
        end = _end_of_records(data) if chunk else len(data)
        is_first = False
        while line <= skipped and begin < end:
            match = _LINE_END.search(data, begin, end)
            begin = match.end() if match else end
            line = line + 1
        block = data[begin:end]
        leftover = data[end:]
        if block:
            _require_utf8(block, name, line, has_utf8)
            has_utf8 = has_utf8 or not block.isascii()
            lines, batch, line = _parse_block(block, name, separator, line, width)
            yield from [(lines, batch)] if batch else []


def _end_of_records(data: bytes) -> int:
    """Return the offset after the last line break that is outside quotes, or 0 if no record is complete yet.

    If the incomplete record would exceed LINE_BYTES_MAX, assume a stray quote and use the last line break.
    """

    def line_end_before(offset: int) -> int:
        return data.rfind(b"\n", 0, offset) + 1 or data.rfind(b"\r", 0, max(offset - 1, 0)) + 1

    end = last = line_end_before(len(data))
    quotes = data.count(QUOTE, 0, end) if QUOTE in data else 0
    while quotes % 2:
        earlier = line_end_before(data.rfind(QUOTE, 0, end) + 1)
        quotes = quotes - data.count(QUOTE, earlier, end)
        end = earlier
    first_quote = data.find(QUOTE)
    starts_value = first_quote == 0 or data[first_quote - 1 : first_quote] in b",;|\t "
    return end if end or (starts_value and len(data) <= LINE_BYTES_MAX) else last


def _parse_block(block: bytes, name: str, separator: str, line: int, width: int) -> tuple[Any, Any, int]:
    """Parse a block of complete records whose first line number is `line`.

    Return the records' line numbers, their batch or None, and the number of the next line.
    """
    if separator == " ":
        block = "".join(map(_collapse_spaces, StringIO(block.decode(), newline=""))).encode()
    malformed: dict[int, tuple[str, int]] = {}

    def on_malformed(row: Any) -> str:
        malformed[row.number - 1] = (row.text, row.actual_columns)
        return "skip"  # continue to the end of the block, to report several lines

    columns = [str(position) for position in range(width)]
    buffer = pa.allocate_buffer(len(block))
    memoryview(buffer).cast("B")[:] = block
    table = arrow_csv.read_csv(
        pa.BufferReader(buffer),
        read_options=arrow_csv.ReadOptions(block_size=len(block) + 1, use_threads=False, column_names=columns),
        parse_options=arrow_csv.ParseOptions(
            delimiter=separator, invalid_row_handler=on_malformed, ignore_empty_lines=False
        ),
        convert_options=arrow_csv.ConvertOptions(
            check_utf8=False,
            column_types=dict.fromkeys(columns, pa.string()),
            null_values=[""],
            strings_can_be_null=True,
            quoted_strings_can_be_null=False,
        ),
    ).combine_chunks()
    spans = np.ones(table.num_rows + len(malformed), np.int64)
    records = np.flatnonzero(~np.isin(np.arange(len(spans)), list(malformed)))
    if QUOTE in block and _count_lines(block) > len(spans):  # values span lines
        spans[records] += sum(pc.count_substring(column, "\n").fill_null(0).to_numpy() for column in table.columns)
        spans[list(malformed)] += np.array([text.count("\n") for text, _ in malformed.values()], np.int64)
    lines = line + np.cumsum(spans) - spans
    _refuse_malformed({int(lines[record]): row for record, row in malformed.items()}, name, separator, width)
    last = table.columns[-1][-1].as_py() if spans[-1] > 1 else None
    if last and "\n" in last and not block.rstrip(b"\r\n").endswith(QUOTE):  # it has swallowed the lines after it
        raise bad_rows_error(name, [(int(lines[-1]), "a quote is not closed")], 1)
    return pa.array(lines[records]), next(iter(table.to_batches()), None), line + int(spans.sum())


def _require_utf8(block: bytes, name: str, line: int, has_utf8: bool) -> None:
    """Raise an error if a block of the file is not valid UTF-8. `has_utf8` says whether earlier blocks had non-ASCII
    UTF-8.
    """
    try:
        if not block.isascii():
            block.decode()
    except UnicodeDecodeError as exc:
        problems = [(line + len(_LINE_END.findall(block, 0, exc.start)), "the text is not UTF-8")]
        remedy = MIXED_REMEDY if has_utf8 or find_invalid_line(block) else suggest_encodings(block)
        raise bad_rows_error(name, problems, 1, remedy) from None


def _refuse_malformed(malformed: dict[int, tuple[str, int]], name: str, separator: str, width: int) -> None:
    """Reject lines with the wrong number of fields, unless they are comments."""
    problems = [
        (line, f"expected {plural(width, 'field')}, found {fields}")
        for line, (text, fields) in sorted(malformed.items())
        if "\n" in text or not is_comment([text] if separator == " " else text.split(separator))
    ]
    if problems:
        raise bad_rows_error(
            name, problems[:20], len(problems), "Correct these lines (a bad last line suggests a truncated file)"
        )


def _count_lines(block: bytes) -> int:
    line_ends = block.count(b"\n")
    return line_ends if block.endswith(b"\n") else line_ends + 1
