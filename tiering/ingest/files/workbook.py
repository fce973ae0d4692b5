"""Read Excel workbooks (.xlsx and .xls).

A worksheet is held in memory as a dense grid, including its empty cells, so the cells are counted before it is opened.
"""

from __future__ import annotations

import re
import zipfile
from collections.abc import Iterator, Sequence
from datetime import date, datetime, time, timedelta
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from tiering import errors
from tiering.ingest.files.plan.columns import is_figure
from tiering.ingest.files.sheet import HINT, Batch, Sheet, batches_of, select_members, take_head

CELLS_MAX = 3_000_000
"""The maximum number of cells in all worksheets together. That is about 250,000 price bars, which take 400 MB."""

DECOMPRESSED_BYTES_MAX = 512 << 20
XLS_BYTES_MAX = 128 << 20
PIECE_BYTES = 1 << 20

_CELL = re.compile(rb"""\br=["']([A-Z]{1,3})([0-9]{1,7})["']""")


def refuse_huge_workbook(path: Path) -> None:
    """Raise SchemaMismatch if an .xlsx file decompresses to too many bytes or spans too many cells."""
    hint = "Save the sheet as CSV, which has no limit."
    cells = 0
    with zipfile.ZipFile(path) as archive:
        if sum(part.file_size for part in archive.infolist()) > DECOMPRESSED_BYTES_MAX:
            raise errors.SchemaMismatch("load", path.name, "the workbook decompresses to more than 512 MB", hint)
        for part in archive.infolist():
            with archive.open(part) as stream:  # reading to the end verifies the declared size
                cells += _count_cells(stream)
    if cells > CELLS_MAX:
        cause = f"the workbook spans {cells:,} cells, and the limit is {CELLS_MAX:,}"
        raise errors.SchemaMismatch("load", path.name, cause, hint)


def _count_cells(stream: Any) -> int:
    """Return a worksheet's cell count or the area up to its last row and column, whichever is larger."""
    count = 0
    last_row = 0
    last_column = 0
    tail = b""
    while chunk := stream.read(PIECE_BYTES):
        text = tail + chunk
        count += text.count(b"<c ") + text.count(b"<c>")
        if references := _CELL.findall(text):
            columns, rows = zip(*references, strict=True)
            last_row = max(last_row, *map(int, rows))
            last_column = max(last_column, *map(_column_number, set(columns)))
        tail = text[-50:]  # a tag may continue in the next chunk
    return max(count, last_row * last_column)


def _column_number(column: bytes) -> int:
    """Convert a column label to its number: A is 1, AA is 27."""
    number = 0
    for letter in column:
        number = number * 26 + letter - 64
    return number


def workbook_sheets(path: Path, wanted: Sequence[str], skipped_rows: int) -> list[Sheet]:
    """Open a workbook and return its non-empty worksheets, skipping those that look like notes.

    A worksheet counts as notes if it has no row with two numbers, and is narrower than the worksheets that have one.

    The arguments are those of `formats.open_sheets`.

    Raises:
        SchemaMismatch: the workbook is too large, corrupt or password-protected.
    """
    import python_calamine as calamine

    if zipfile.is_zipfile(path):
        refuse_huge_workbook(path)
    elif path.stat().st_size > XLS_BYTES_MAX:
        raise errors.SchemaMismatch("load", path.name, "the .xls file is larger than 128 MB", "Save the sheet as CSV.")
    try:
        with calamine.CalamineWorkbook.from_path(str(path)) as book:
            members = select_members(path, book.sheet_names, wanted)
            first_rows = {name: _read_head(book, name, skipped_rows) for name in members}
    except (calamine.CalamineError, OSError) as exc:
        hint = "Check that the file is complete and not password-protected, or save it as CSV."
        raise errors.SchemaMismatch("load", path.name, f"the workbook is unreadable: {exc}", hint) from exc
    heads = {name: ((),) * skipped_rows + rows for name, rows in first_rows.items() if rows or wanted}

    if not heads:
        raise errors.SchemaMismatch("load", path.name, "the file is empty", HINT)

    def batches(name: str, skipped: int, width: int) -> Iterator[Batch]:
        with calamine.CalamineWorkbook.from_path(str(path)) as book:
            rows = enumerate(_read_rows(book, name), 1)
            yield from batches_of(((line, _row_texts(row)) for line, row in islice(rows, skipped, None)), width)

    titles = {name: path.name if len(heads) == 1 and not wanted else f"{path.name}: {name}" for name in heads}
    tables = [name for name, head in heads.items() if _has_row_of_figures(head)] or list(heads)
    width = min(max(map(len, heads[name]), default=0) for name in tables)
    # A worksheet as wide as a table may be a table of text values, so keep it.
    notes = tuple(
        name for name, head in heads.items() if name not in (*tables, *wanted) and max(map(len, head)) < width
    )
    names = [name for name in heads if name not in notes]
    return [
        Sheet(titles[name], path, "workbook", "", heads[name], partial(batches, name), notes=notes, member=name)
        for name in names
    ]


def _read_head(book: Any, name: str, skipped_rows: int) -> tuple[tuple[str, ...], ...]:
    rows = enumerate(map(_row_texts, islice(_read_rows(book, name), skipped_rows, None)))
    return take_head(rows)


def _read_rows(book: Any, name: str) -> Iterator[list[Any]]:
    """Yield the rows from the first on, including empty ones."""
    sheet = book.get_sheet_by_name(name, load_merged_cells=False)
    if sheet.start is not None:
        yield from sheet.iter_rows()


def _row_texts(row: list[Any]) -> list[str]:
    return [_cell_text(value) for value in row]


def _cell_text(value: Any) -> str:
    """Convert a cell to text as the spreadsheet displays it at full precision."""
    if isinstance(value, float):
        return str(int(value)) if value.is_integer() and abs(value) < 1e15 else repr(value)
    if isinstance(value, datetime):
        return value.isoformat(" ") if value.time() != time() else value.date().isoformat()
    if isinstance(value, date | time | timedelta):
        return str(value)
    return "" if value is None else str(value)


def _has_row_of_figures(rows: Sequence[Sequence[str]]) -> bool:
    return any(len(list(filter(is_figure, row))) > 1 for row in rows)
