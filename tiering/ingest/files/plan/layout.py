"""Locate the table in a file's first rows: detect the delimiter, skip title rows and find the header."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from tiering.errors import SchemaMismatch
from tiering.ingest.files.plan.names import coded_name, normalise_name
from tiering.ingest.files.plan.sources import SOURCES

SEPARATORS = {",": "comma", "\t": "tab", ";": "semicolon", "|": "pipe"}
COLUMNS_MAX = 1_600
"""PostgreSQL's limit for a table."""

_VALUE = re.compile(r"[+-]?[\d.,]+(?:e[+-]?\d+)?%?|\d{4}[-/.年]\d.*|--", re.IGNORECASE)

Row = Sequence[str]


@dataclass(frozen=True, slots=True)
class Layout:
    """The position and header of a table.

    Attributes:
        header: the column names, in file order.
        skipped: the number of rows before the first data row.
        symbol: the symbol found in the title or header rows, if any.
    """

    header: tuple[str, ...]
    skipped: int
    symbol: str | None = None


def choose_separator(lines: Sequence[str]) -> str:
    """Choose the delimiter that gives the most lines the same number of fields; the default is a comma."""
    if lines and (declared := re.fullmatch(r"\ufeff?\"?sep=(.)\"?", lines[0].strip("\r\n "), re.IGNORECASE)):
        return declared[1]
    best, chosen = (0, 0), ","
    for separator in SEPARATORS:
        widths = Counter(len(row) for row in csv.reader(lines, delimiter=separator) if any(row))
        widths.pop(1, None)
        if widths:
            width, count = max(widths.items(), key=lambda item: (item[1], item[0]))
            if (count, width) > best:
                best, chosen = (count, width), separator
    return chosen


def find_table(rows: Sequence[Row], subject: str) -> Layout:
    """Find the header and the first data row.

    Raises:
        SchemaMismatch: there is no header, there are too many columns, or several symbols are side by side.
    """
    width = max((len(row) for row in rows), default=0)
    if width > COLUMNS_MAX:
        hint = f"The limit is {COLUMNS_MAX:,}. Check that the file has one record per row."
        raise SchemaMismatch("load", subject, f"the file has {width:,} columns", hint)
    filled = [sum(bool(cell.strip()) for cell in row) for row in rows]
    wanted = max(filled, default=0) // 2 + 1
    index = next(
        (number for number, count in enumerate(filled) if count >= min(wanted, 2) and count * 2 >= wanted), None
    )
    if index is None:
        raise SchemaMismatch("load", subject, "the file is empty", "Expected a header line followed by rows.")
    header = tuple(cell.strip() for cell in rows[index])
    above = " ".join(cell for row in rows[:index] for cell in row if cell.strip())
    first = [normalise_name(cell).lower() for row in rows[index : index + 2] for cell in row[:1]]
    if first == ["price", "ticker"]:
        return _of_yfinance(rows, index, subject)
    if sum(bool(_VALUE.fullmatch(cell)) for cell in header) * 2 > len(header):
        for source in SOURCES:
            beyond = header[len(source.positions) :]  # a trailing delimiter adds an empty field
            is_long = len(header) >= len(source.positions) > 0
            if is_long and not any(beyond) and re.fullmatch(source.begins, header[0]):
                return Layout((*source.positions, *beyond), index)
        cause = f"no header: the first line contains values ({', '.join(header[:4])} …)"
        raise SchemaMismatch("load", subject, cause, "Add a first line with the column names.")
    width = _common_width(rows[index + 1 :], len(header))
    if width < len(header) and header[-1]:
        width = len(header)
    return Layout((*header, "")[:width], index + 1, coded_name(above))


def _of_yfinance(rows: Sequence[Row], index: int, subject: str) -> Layout:
    """Read the three header lines that `yfinance.download(…).to_csv()` writes."""
    tickers = list(dict.fromkeys(cell for cell in rows[index + 1][1:] if cell))
    if len(tickers) != 1:
        cause = f"expected the columns of one symbol, found {len(tickers)}: {', '.join(tickers[:5])}"
        raise SchemaMismatch("load", subject, cause, "Save the data in long format: frame.stack(level=1).to_csv(…).")
    name = next((row[0] for row in rows[index + 2 : index + 3] if row), "")
    return Layout((name or "Date", *rows[index][1:]), index + 3, tickers[0])


def is_comment(cells: Sequence[str | None]) -> bool:
    """Return whether a row is blank, or a comment in a single cell such as a source or copyright notice."""
    texts = [cell.strip() for cell in cells if cell and cell.strip()]
    if len(texts) != 1:
        return not texts
    return not texts[0][0].isdigit() and bool(re.search(r"[\s:：\u4e00-\u9fff]", texts[0]))


def _common_width(rows: Sequence[Row], least: int) -> int:
    """Return the usual field count of data rows, which a trailing delimiter can make differ from the header by one."""
    widths = Counter(len(row) for row in rows if sum(map(bool, row)) > 1)
    width = max(widths, key=lambda one: widths[one]) if widths else least
    return width if abs(width - least) == 1 else least
