"""Where a table stands in a file's first rows: separator, title rows, header, and files that have none."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from tiering.errors import SchemaMismatch
from tiering.ingest.files.plan.names import coded_name, plain_name
from tiering.ingest.files.plan.sources import SOURCES

SEPARATORS = {",": "commas", "\t": "tabs", ";": "semicolons", "|": "bars"}
COLUMNS_MAX = 1_600
"""As many as a table of PostgreSQL can have."""

_VALUE = re.compile(r"[+-]?[\d.,]+(?:e[+-]?\d+)?%?|\d{4}[-/.年]\d.*|--", re.IGNORECASE)

Row = Sequence[str]


@dataclass(frozen=True, slots=True)
class Layout:
    """Where the table is.

    Attributes:
        header: names of the columns, in the file's order.
        skipped: rows before the first one of values.
        symbol: as the rows above the header tell it, or None.
    """

    header: tuple[str, ...]
    skipped: int
    symbol: str | None = None


def choose_separator(lines: Sequence[str]) -> str:
    """Choose the sign that parts most lines into equally many fields; a comma where none does."""
    if lines and (said := re.fullmatch(r"\ufeff?\"?sep=(.)\"?", lines[0].strip("\r\n "), re.IGNORECASE)):
        return said[1]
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
    """Find header and first values in a file's first rows.

    Raises:
        SchemaMismatch: no row is a header, or symbols stand side by side.
    """
    width = max((len(row) for row in rows), default=0)
    if width > COLUMNS_MAX:
        raise SchemaMismatch("load", subject, f"{width:,} columns", f"At most {COLUMNS_MAX:,}. Is it a table of rows?")
    filled = [sum(bool(cell.strip()) for cell in row) for row in rows]
    wanted = max(filled, default=0) // 2 + 1
    index = next(
        (number for number, count in enumerate(filled) if count >= min(wanted, 2) and count * 2 >= wanted), None
    )
    if index is None:
        raise SchemaMismatch("load", subject, "the file is empty", "Give a file with a header line and rows.")
    header = tuple(cell.strip() for cell in rows[index])
    above = " ".join(cell for row in rows[:index] for cell in row if cell.strip())
    first = [plain_name(cell).lower() for row in rows[index : index + 2] for cell in row[:1]]
    if first == ["price", "ticker"]:
        return _of_yfinance(rows, index, subject)
    if sum(bool(_VALUE.fullmatch(cell)) for cell in header) * 2 > len(header):
        for source in SOURCES:
            beyond = header[len(source.positions) :]  # a separator at the lines' ends makes an empty one
            is_long = len(header) >= len(source.positions) > 0
            if is_long and not any(beyond) and re.fullmatch(source.begins, header[0]):
                return Layout((*source.positions, *beyond), index)
        hint = "Write the columns' names into the first line."
        raise SchemaMismatch("load", subject, f"no header: the first line has values, {', '.join(header[:4])} …", hint)
    width = _common_width(rows[index + 1 :], len(header))
    if width < len(header) and header[-1]:
        width = len(header)
    return Layout((*header, "")[:width], index + 1, coded_name(above))


def _of_yfinance(rows: Sequence[Row], index: int, subject: str) -> Layout:
    """Read the three header lines that `yfinance.download(…).to_csv()` writes."""
    tickers = list(dict.fromkeys(cell for cell in rows[index + 1][1:] if cell))
    if len(tickers) != 1:
        cause = f"{len(tickers)} symbols stand side by side: {', '.join(tickers[:5])}"
        raise SchemaMismatch("load", subject, cause, "Save them below each other: frame.stack(level=1).to_csv(…).")
    name = next((row[0] for row in rows[index + 2 : index + 3] if row), "")
    return Layout((name or "Date", *rows[index][1:]), index + 3, tickers[0])


def is_remark(cells: Sequence[str | None]) -> bool:
    """Tell whether a row is blank, or a single text that is no beginning of a value: a source, a copyright."""
    texts = [cell.strip() for cell in cells if cell and cell.strip()]
    if len(texts) != 1:
        return not texts
    return not texts[0][0].isdigit() and bool(re.search(r"[\s:：\u4e00-\u9fff]", texts[0]))


def _common_width(rows: Sequence[Row], least: int) -> int:
    """Say how many fields the rows of values have: a sign at their end may make one more than the header has."""
    widths = Counter(len(row) for row in rows if sum(map(bool, row)) > 1)
    width = max(widths, key=lambda one: widths[one]) if widths else least
    return width if abs(width - least) == 1 else least
