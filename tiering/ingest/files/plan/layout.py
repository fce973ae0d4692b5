"""Locate the table in a file's first rows: detect the delimiter, skip title rows and find the header."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from tiering.errors import SchemaMismatch
from tiering.ingest.files.plan.columns import normalise_header
from tiering.ingest.files.plan.dates import ORDERS, try_timestamp
from tiering.ingest.files.plan.headerless import name_columns
from tiering.ingest.files.plan.names import ParseError, find_stock_code, normalise_name
from tiering.ingest.files.plan.sources import PRICES, SOURCES

SEPARATORS = {",": "comma", "\t": "tab", ";": "semicolon", "|": "pipe"}
COLUMNS_MAX = 1_600
"""The maximum number of columns in a PostgreSQL table."""

_VALUE = re.compile(r"[+-]?[\d.,]+(?:e[+-]?\d+)?%?|\d{4}[-/.年]\d.*|--", re.IGNORECASE)
_CLOCK = re.compile(r"\d{1,2}:\d\d[\d:.+-]*")
_DATE = re.compile(r"\d{1,4}[-/.]\w{1,3}[-/.]\d{1,4}|\d{8}")

Row = Sequence[str]


@dataclass(frozen=True, slots=True)
class SheetLayout:
    """The position and header of a table.

    Attributes:
        header: the column names, in file order.
        skipped: the number of rows before the first data row.
        symbol: the symbol found in the title or header rows, if any.
        title: the text above the header.
        is_inferred: the file has no header, and the names were inferred from the values.
    """

    header: tuple[str, ...]
    skipped: int
    symbol: str | None = None
    title: str = ""
    is_inferred: bool = False


def choose_separator(lines: Sequence[str]) -> str:
    """Choose the delimiter that gives the most lines the same number of fields; the default is a comma."""
    if lines and (declared := re.fullmatch(r"\ufeff?\"?sep=(.)\"?", lines[0].strip("\r\n "), re.IGNORECASE)):
        return declared[1]
    best = (0, 0)
    best_separator = ","
    for separator in SEPARATORS:
        widths = Counter[int]()
        for row in filter(any, csv.reader(lines, delimiter=separator)):
            widths[len(row)] += 1 + "".join(row).count("\n")  # a quoted value can span lines
        widths.pop(1, None)
        if widths:
            width, count = max(widths.items(), key=lambda item: (item[1], item[0]))
            if (count, width) > best:
                best = (count, width)
                best_separator = separator
    widths = Counter(len(row) for line in lines if _is_space_separated(row := line.replace('"', "").split()))
    width, count = max(widths.items(), key=lambda item: (item[1], item[0]), default=(0, 0))
    has_decimal_commas = best_separator == "," and count == best[0] > 0 and width >= best[1]
    return " " if count > best[0] or has_decimal_commas else best_separator


def _is_space_separated(words: Row) -> bool:
    """Return whether a line, already split at spaces into `words`, appears to use the space as its delimiter."""
    non_values = [word for word in words if not _is_lone_value(word)]
    return len(words) - len(non_values) > 1 and not any(mark in word for word in non_values for mark in SEPARATORS)


def _is_lone_value(cell: str) -> bool:
    is_value = _DATE.fullmatch(cell) or _CLOCK.fullmatch(cell) or re.fullmatch(r"[+-]?\d+(?:[.,]\d+)*", cell)
    return bool(is_value) and (cell.count(",") < 2 or bool(re.fullmatch(r"\d{1,3}(?:,\d{3})+(?:\.\d+)?", cell)))


def find_table(
    rows: Sequence[Row], subject: str, names: Sequence[str] = (), *, is_grid: bool = True, known_header: int = 0
) -> SheetLayout:
    """Find the header and the first data row among the first rows of an imported file.

    `names`, if given, replace the header or supply a missing one. `is_grid` says that the file, like a CSV file or a
    worksheet, may have titles and comments. Otherwise `rows` holds only the header. `known_header` is a row index above
    which nothing belongs to the table.

    Raises:
        SchemaMismatch: the columns of a file without a header are unclear, there are too many columns, or several
            symbols are side by side.
    """
    width = max((len(row) for row in rows), default=0)
    if width > COLUMNS_MAX:
        hint = f"The limit is {COLUMNS_MAX:,}. Check that the file has one record per row."
        raise SchemaMismatch("load", subject, f"the file has {width:,} columns, which is too many", hint)
    counts = [_count_filled_cells(row) for row in rows]
    majority = max(counts, default=0) // 2 + 1
    index = next(
        (number for number, count in enumerate(counts) if count >= min(majority, 2) and count * 2 >= majority), None
    )
    if index is None:
        raise SchemaMismatch(
            "load", subject, "the file is empty", "The file must contain a header line followed by rows."
        )
    index = max(index, known_header)
    has_values = (
        is_grid and not known_header and sum(_is_value(cell.strip()) for cell in rows[index]) * 2 > counts[index]
    )
    title = " ".join(cell for row in rows[:index] for cell in row if cell.strip())
    first_cells = [normalise_name(cell).lower() for row in rows[index : index + 2] for cell in row[:1]]
    if sorted(first_cells) == ["price", "ticker"]:
        layout = _yfinance_layout(rows, index, subject)
    elif has_values:
        while index and len(rows[index - 1]) == len(rows[index]) and _DATE.match(rows[index - 1][0]):
            index -= 1  # a bar without prices is not a title
        header, is_inferred = (tuple(rows[index]), False) if names else _infer_header(rows, index, subject)
        layout = SheetLayout(header, index, find_stock_code(title), title, is_inferred)
    else:
        index = _skip_title_rows(rows, index)
        title = " ".join(cell for row in rows[:index] for cell in row if cell.strip())
        layout = SheetLayout(_fit_header(rows[index], rows[index + 1 :]), index + 1, find_stock_code(title), title)
    if names and len(names) != len(layout.header):
        cause = f"--header has {len(names)} names, but the file has {len(layout.header)} columns"
        raise SchemaMismatch("load", subject, cause, "Give one name for every column. Write - for a column to skip.")
    if not names:
        return layout
    return replace(layout, header=tuple("" if name == "-" else name for name in names))


def find_known_header(rows: Sequence[Row], time_names: Collection[str], names: Collection[str]) -> int:
    """Return the index of the first row that contains the names of the time column and of another known column.

    This finds a header below unrelated cells, such as calculations. Return 0 if there is no such row, or if data rows
    are above it. `time_names` and `names` must be normalised.
    """
    for index, row in enumerate(rows):
        cells = [normalise_header(cell[:100]) for cell in row]
        position = next((n for n, cell in enumerate(cells) if cell in time_names), None)
        if position is None or sum(cell in names for cell in cells) < 2 or any(map(_DATE.match, row)):
            continue
        above = [other[position] for other in rows[:index] if position < len(other) and sum(map(bool, other)) > 1]
        has_data = any(try_timestamp(cell, order) for cell in above for order in ORDERS)
        return 0 if has_data else index
    return 0


def _is_value(cell: str) -> bool:
    return cell.lower() in ("nan", "null", "n/a") or bool(
        _VALUE.fullmatch("".join(cell.split())) or _CLOCK.fullmatch(cell) or _DATE.match(cell)
    )


def _skip_title_rows(rows: Sequence[Row], index: int) -> int:
    """Return the index of a header of price columns below any title lines, or `index` if there is none.

    The header must be about as wide as the table, and come before the first row of values.
    """
    width = _usual_width(rows[index + 1 :])
    for number, row in enumerate(rows[index:], index):
        if sum(_is_value(cell.strip()) for cell in row) * 2 > len(row):
            break
        if abs(len(row) - width) <= 1 and len({cell.strip().lower() for cell in row} & set(PRICES)) > 2:
            return number
    return index


def _fit_header(row: Row, below: Sequence[Row]) -> tuple[str, ...]:
    """Adjust a header that has one field more or fewer than the rows below it.

    The cause may be a trailing delimiter, or a space inside a field of a space-separated file.
    """
    header = [cell.strip() for cell in row]
    width = _usual_width(below) or len(row)
    lower = [name.lower() for name in header]
    if width == len(header) - 1 and "adj" in lower[:-1]:
        position = lower.index("adj")
        header[position : position + 2] = [" ".join(header[position : position + 2])]
    elif width == len(header) - 1 and not header[-1]:
        header.pop()
    elif width == len(header) + 1:
        cells = next(cells for cells in below if len(cells) == width)
        days = [n for n in range(len(header)) if _DATE.fullmatch(cells[n]) and _CLOCK.fullmatch(cells[n + 1])]
        if days and "time" not in lower:
            header[days[0] : days[0] + 1] = ["date", "time"]
        else:
            header.append("")
    return tuple(header)


def _infer_header(rows: Sequence[Row], index: int, subject: str) -> tuple[tuple[str, ...], bool]:
    """Return column names for a table whose first row is data, and whether they were inferred from the values."""
    first_cells = [cell.strip() for cell in rows[index]]
    words = re.findall(r"[^\s\"',;|#]+", " ".join(rows[index - 1])) if index else []
    if len(words) == len(first_cells) and len({word.lower() for word in words} & set(PRICES)) > 1:
        return tuple(words), False  # a header with another delimiter
    for source in SOURCES:
        extra = first_cells[len(source.positions) :]  # a trailing delimiter adds an empty field
        if (
            len(first_cells) >= len(source.positions) > 0
            and not any(extra)
            and re.fullmatch(source.begins, first_cells[0])
        ):
            return (*source.positions, *extra), False
    try:
        return name_columns([row for row in rows[index:] if len(row) == len(first_cells) and not is_comment(row)]), True
    except ParseError as exc:
        cause = f"the columns have no header ({', '.join(first_cells[:4])} …), and {exc}"
        raise SchemaMismatch(
            "load",
            subject,
            cause,
            f"{exc.remedy}. If the header is further down, --skip-rows N leaves out the N lines above it; "
            "nothing was loaded.",
        ) from None


def _yfinance_layout(rows: Sequence[Row], index: int, subject: str) -> SheetLayout:
    """Read the three header lines that `yfinance.download(…).to_csv()` writes."""
    prices, symbols = sorted(rows[index : index + 2], key=lambda row: normalise_name(row[0]).lower())
    tickers = list(dict.fromkeys(cell for cell in symbols[1:] if cell))
    if len(tickers) != 1:
        cause = f"the file must have the columns of one symbol, but has {len(tickers)}: {', '.join(tickers[:5])}"
        raise SchemaMismatch("load", subject, cause, "Save the data in long format: frame.stack(level=1).to_csv(…).")
    index_rows = [row for row in rows[index + 2 : index + 3] if not any(row[1:])]  # absent if the index has no name
    name = next((row[0] for row in index_rows if row), "")
    return SheetLayout((name or "Date", *prices[1:]), index + 2 + len(index_rows), tickers[0])


def is_comment(cells: Sequence[str | None]) -> bool:
    """Return whether a row is blank, or a comment in a single cell such as a source or copyright notice."""
    texts = [cell.strip() for cell in cells if cell and cell.strip()]
    if len(texts) != 1:
        return not texts
    return not texts[0][0].isdigit() and bool(re.search(r"[\s:：\u4e00-\u9fff]", texts[0]))


def _usual_width(rows: Sequence[Row]) -> int:
    """Return the most common field count of rows with values; 0 if there are none."""
    widths = Counter(len(row) for row in rows if sum(map(bool, row)) > 1)
    return max(widths, key=lambda width: widths[width], default=0)


def _count_filled_cells(row: Sequence[str]) -> int:
    return sum(1 for cell in row if cell.strip())
