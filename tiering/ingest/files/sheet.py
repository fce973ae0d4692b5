"""Define `Sheet`, the format-independent view of an input table, and the errors that all file formats share.

A sheet is read as batches of text with line numbers.
"""

from __future__ import annotations

import csv
import re
import zipfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO

import pyarrow as pa

from tiering import errors
from tiering.model.text import plural

BATCH_ROWS = 20_000
BATCH_BYTES = 4 << 20
HEAD_ROWS = 200
LINES_MAX = 1 << 40
"""An offset that keeps the IDs of staged rows unique when one line of a file produces several rows.

A row's ID is its line number plus a multiple of this value.
"""

HINT = "The file must contain a table with a header, as CSV, JSON, Parquet, Feather or Excel; nothing was loaded."
TRUNCATED_HINT = "Download or copy the file again; nothing was loaded."

_TRUNCATED = re.compile(
    r"truncated|end-of-stream|ended before|magic bytes|not a zip|unexpected end|footer|not an arrow|expected to .*read",
    re.IGNORECASE,
)

NumberedRow = tuple[int, Sequence[str | None]]
Batch = tuple[Any, Any]
"""An array of line numbers, and a record batch whose columns are named by position: `0`, `1` …

The columns are text, except in Parquet and Arrow files.
"""


@dataclass(frozen=True, slots=True)
class Sheet:
    """One table in an imported file, such as a CSV file or a worksheet, independent of the file format.

    Attributes:
        name: the file name for messages, plus the member or worksheet if there are several.
        format_name: the detected format, such as `tab-separated text, GB18030`.
        separator: the field delimiter; empty if the format has none.
        batches: a function that reads the rows, given the number of rows to skip and the number of columns.
        plain: a function that opens the raw file after the skipped rows, for a direct COPY. It returns None if
            PostgreSQL would parse the file differently.
        notes: other worksheets of the workbook that were skipped because they contain no table.
        is_grid: whether the header is a row like any other, and there may be titles, blank rows and comments.
        encoding: the encoding of columns that store text as bytes; empty for UTF-8.
        member: the table's name in a workbook, archive or JSON object, for `--sheet`.
        symbol, zone: the stock symbol and time zone from the file's metadata, if any.
        remarks: how reshaping.py has changed the table.
        lists: if the file is a single JSON object, the lists of objects inside it. `--sheet` can load one of these
            lists instead.
        with_objects: for JSON objects, a variant of `batches` in which the column `_id` has each row's whole object,
            as a JSON array of one. The text of the cell alone does not tell the number 3 from the string "3".
    """

    name: str
    path: Path
    format_name: str
    separator: str
    head: tuple[tuple[str, ...], ...]
    batches: Callable[[int, int], Iterator[Batch]]
    plain: Callable[[int], BinaryIO | None] = lambda _skipped: None
    notes: tuple[str, ...] = ()
    is_grid: bool = True
    encoding: str = ""
    member: str = ""
    symbol: str = ""
    zone: str = ""
    remarks: tuple[str, ...] = ()
    lists: tuple[str, ...] = ()
    with_objects: Callable[[int, int], Iterator[Batch]] | None = None


def select_members(path: Path, members: Sequence[str], names: Sequence[str]) -> list[str]:
    """Return the worksheets or archive members that `--sheet` names, or all of them. Raises BadArgument for an unknown
    name.
    """
    if unknown := [name for name in names if name not in members]:
        hint = (
            f"Use one of {', '.join(members)}."
            if any(members)
            else "Omit --sheet, because the file has only one table."
        )
        raise errors.BadArgument("read --sheet", repr(unknown[0]), f"{path.name} has no such sheet", hint)
    return [member for member in members if not names or member in names]


@contextmanager
def map_file_errors(path: Path) -> Iterator[None]:
    """Map I/O, format and encoding exceptions to `tiering.errors`."""
    try:
        yield
    except FileNotFoundError as exc:
        raise errors.NotFound("load", str(path), "there is no such file", "Check the path.") from exc
    except (zipfile.BadZipFile, EOFError, UnicodeError, csv.Error, pa.ArrowException, OSError) as exc:
        cause = " ".join(str(exc).split())
        if _TRUNCATED.search(cause):
            raise errors.SchemaMismatch("load", path.name, f"the file is truncated: {cause}", TRUNCATED_HINT) from exc
        if isinstance(exc, OSError) and exc.errno is not None:
            raise errors.PermanentError(
                "load", str(path), exc.strerror or cause, "Check that the file is readable."
            ) from exc
        raise errors.SchemaMismatch("load", path.name, cause, HINT) from exc


def bad_rows_error(
    subject: str, examples: Sequence[tuple[int, str]], total: int, remedy: str = ""
) -> errors.SchemaMismatch:
    """Build the error for `total` bad rows, listing the line number and problem of each of `examples`."""
    details = abbreviate([f"line {line % LINES_MAX}: {problem}" for line, problem in examples], total)
    hint = f"{remedy or 'Correct these lines'}; nothing was loaded."
    return errors.SchemaMismatch("load", subject, f"{plural(total, 'bad row')}: {details}", hint)


def abbreviate(examples: Sequence[str], total: int) -> str:
    """Join `examples` with semicolons, and add "and N more" if `total` is larger than their number."""
    return "; ".join(examples) + (f"; and {total - len(examples):,} more" if total > len(examples) else "")


def take_rows(rows: Iterator[NumberedRow], count: int) -> list[NumberedRow]:
    """Take up to `count` rows, stopping early once they contain `BATCH_BYTES` characters."""
    taken = []
    size = 0
    for row in islice(rows, count):
        taken.append(row)
        size += sum(map(len, filter(None, row[1])))
        if size >= BATCH_BYTES:
            break
    return taken


def batches_of(rows: Iterable[NumberedRow], width: int) -> Iterator[Batch]:
    """Group numbered rows into batches of `width` text columns. Empty strings become NULL."""
    remaining = iter(rows)
    while chunk := take_rows(remaining, BATCH_ROWS):
        padded = []
        for _, row in chunk:
            cells = [cell or None for cell in row[:width]]
            padded.append(cells + [None] * (width - len(cells)))
        arrays = [pa.array(column, pa.string()) for column in zip(*padded, strict=True)]
        yield (
            pa.array([line for line, _ in chunk], pa.int64()),
            pa.RecordBatch.from_arrays(arrays, names=[str(position) for position in range(width)]),
        )


def take_head(rows: Iterator[NumberedRow]) -> tuple[tuple[str, ...], ...]:
    """Take the first rows, from which the layout is inferred. NULL becomes an empty string."""
    head = []
    for _, row in take_rows(rows, HEAD_ROWS):
        head.append(tuple(cell or "" for cell in row))
    return tuple(head)
