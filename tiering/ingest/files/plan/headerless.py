"""Infer the column names of a file of price bars that has no header, if its values are unambiguous.

Of the four price columns, high and low are those that enclose the other two. Open and close are told apart by the usual
column order, or by the fact that each bar opens near the previous bar's close.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import permutations
from typing import Any

import numpy as np

from tiering.ingest.files.plan import dates, numbers
from tiering.ingest.files.plan.names import ParseError
from tiering.ingest.files.plan.units import SLACK, SURE

USUAL_HIGH_LOW = (1, 2)
"""The positions of high and low in the usual column order: open, high, low, close."""

Cells = Sequence[str]


def name_columns(rows: Sequence[Cells]) -> tuple[str, ...]:
    """Infer the column names of a file of price bars that has no header, from the values in `rows`.

    The expected columns are a date, optionally a symbol and a time, four prices, and optionally volume and amount.

    Raises:
        ParseError: The values are not price bars, or the columns could be named in more than one way.
    """
    columns = [list(map(str.strip, column)) for column in zip(*rows, strict=True)]
    names: list[str] = []
    for cells in columns:
        if "date" not in names and _matching_share(cells, _is_date) > 0.5:
            names.append("date")
        elif (
            "date" in names and "time" not in names and _matching_share(cells, re.compile(r"\d{1,2}:\d\d").match) > 0.5
        ):
            names.append("time")
        elif "symbol" not in names and _are_symbols(cells, is_first=not names):
            names.append("symbol")
        else:
            break
    values = _parse_floats(columns[len(names) :])
    if (
        "time" not in names
        and _high_and_low(values[:4]) != USUAL_HIGH_LOW
        and _may_be_times(columns[len(names) :], values)
    ):
        names.append("time")
        values = values[1:]
    extremes = _high_and_low(values[:4])
    if "date" not in names or extremes is None:
        raise _header_error("they are not a date followed by four prices")
    keys = [columns[names.index(name)] if name in names else [""] * len(rows) for name in ("symbol", "date", "time")]
    prices, swapped = _name_prices(values[:4], extremes, _successor_pairs(*keys))
    tail = _name_trailing_columns(values[4:], values[extremes[1]], values[extremes[0]])
    if swapped:
        readings = [",".join((*names, *order, *(tail or ["…"] * len(values[4:])))) for order in (prices, swapped)]
        raise _header_error(f"they could be {' or '.join(readings)}", readings[0])
    if tail is None:
        start = ",".join((*names, *prices))
        cause = f"they begin with {start}, but any later column could be the volume, an amount or another price"
        raise _header_error(cause, f"{start},volume{',-' * len(values[5:])}")
    return (*names, *prices, *tail)


def _header_error(cause: str, example: str = "date,open,high,low,close,volume") -> ParseError:
    return ParseError(cause, f"Name the columns, as in --header {example}, with - for a column to skip")


def _matching_share(cells: Cells, test: Any) -> float:
    return sum(bool(test(cell)) for cell in cells) / len(cells)


def _is_date(cell: str) -> bool:
    may_be_symbol = re.fullmatch(r"\d{6}(\.0+)?", dates.normalise_text(cell))
    return not may_be_symbol and any(dates.try_timestamp(cell, order) for order in dates.ORDERS)


def _are_symbols(cells: Cells, *, is_first: bool) -> bool:
    pattern = r"(?=.*[A-Za-z])[\w^.:/=#-]+" + (r"|\d{5,6}" if is_first else "")
    return all(re.fullmatch(pattern, cell) and not re.fullmatch(r"[\d.]+[eE][+-]?\d+", cell) for cell in cells)


def _may_be_times(columns: Sequence[Cells], values: Sequence[Any]) -> bool:
    """Return whether the first column is a time of day as a number, such as 93100, rather than a price."""
    if not columns or not all(cell.isdecimal() for cell in columns[0]) or not (later := _high_and_low(values[1:5])):
        return False
    return later == USUAL_HIGH_LOW or _high_and_low(values[:4]) is None


def _parse_floats(columns: Sequence[Cells]) -> list[Any]:
    evidence = numbers.DecimalEvidence()
    evidence.add(cell for cells in columns for cell in cells)
    decimal = next(iter(evidence.signs), ".")

    def read(cell: str) -> float:
        try:
            return float(numbers.parse_number(cell, decimal) or "nan")
        except ParseError:
            return np.inf

    return [np.array(list(map(read, cells))) for cells in columns]


def _high_and_low(prices: Sequence[Any]) -> tuple[int, int] | None:
    """Return the indexes of the high and the low among four price columns, or None if they are unclear.

    They are the columns that hold the maximum and the minimum in nearly all rows.
    """
    if len(prices) < 4:
        return None
    table = np.array(prices)
    table = table[:, np.isfinite(table).all(axis=0)]
    if not table.size:
        return None
    top = table.max(axis=0)
    bottom = table.min(axis=0)
    if np.median(top - bottom) > 2 * np.median(np.abs(bottom)):
        return None  # too far apart to be the prices of one bar
    pairs = [USUAL_HIGH_LOW, *permutations(range(4), 2)]
    shares = [np.mean((table[pair[0]] == top) & (table[pair[1]] == bottom)) for pair in pairs]
    high, low = pairs[int(np.argmax(shares))]
    return (high, low) if max(shares) >= SURE else None


def _successor_pairs(symbols: Cells, days: Cells, times: Cells) -> list[tuple[int, int]]:
    """Return (row index, index of the next row in time) pairs for consecutive bars of the same symbol."""
    evidence = dates.DateOrderEvidence()
    evidence.add(days)
    order = next(iter(evidence.orders), "")
    keys = [
        (symbol, parsed.local, time.zfill(12), row)
        for row, (symbol, day, time) in enumerate(zip(symbols, days, times, strict=True))
        if (parsed := dates.try_timestamp(day, order))
    ]
    keys.sort()
    return [(key[3], later[3]) for key, later in zip(keys, keys[1:], strict=False) if key[0] == later[0]]


def _name_prices(
    prices: Sequence[Any], extremes: tuple[int, int], pairs: Sequence[tuple[int, int]]
) -> tuple[list[str], list[str] | None]:
    """Label four price columns as open, high, low and close.

    Return a pair. Its first item is the list of names. Its second item is the same list with open and close swapped if
    that order is also plausible, and otherwise None. A bar normally opens near the previous close. The usual column
    order is accepted unless the data contradicts it.
    """
    left, right = (index for index in range(4) if index not in extremes)
    names = dict(zip((*extremes, left, right), ("high", "low", "open", "close"), strict=True))
    unswapped = [names[index] for index in range(4)]
    swapped = [(names | {left: "close", right: "open"})[index] for index in range(4)]
    earlier, later = np.array(pairs, int).reshape(-1, 2).T
    with np.errstate(invalid="ignore"):
        gaps = np.abs([prices[left][later] - prices[right][earlier], prices[right][later] - prices[left][earlier]])
    gaps = gaps[:, np.isfinite(gaps).all(axis=0)]
    votes = np.sign(gaps[1] - gaps[0])
    is_clear = abs(votes.sum()) > 3 * np.sqrt(np.count_nonzero(votes))  # three standard deviations of a sign test
    if extremes == USUAL_HIGH_LOW:
        is_doubtful = (is_clear and votes.sum() < 0) or (len(votes) > 1 and gaps[1].sum() * 4 < gaps[0].sum())
        return unswapped, swapped if is_doubtful else None
    if is_clear:
        return unswapped if votes.sum() > 0 else swapped, None
    return unswapped, swapped


def _name_trailing_columns(columns: Sequence[Any], low: Any, high: Any) -> list[str] | None:
    """Identify the columns after the prices as volume and amount, or return None if that would be a guess.

    Empty columns, and all-zero columns after the first, get an empty name.
    """
    if not columns:
        return []
    volume, *later = columns
    names = ["" if np.isnan(volume).all() else "volume"]
    with np.errstate(all="ignore"):
        if np.mean((volume >= low) & (volume <= high)) >= SURE:
            return None
        for cells in later:
            mean = (cells / volume)[volume > 0]
            is_price = (mean >= low[volume > 0] * (1 - SLACK)) & (mean <= high[volume > 0] * (1 + SLACK))
            if not np.nan_to_num(cells).any():
                names.append("")
            elif "amount" not in names and is_price.size and is_price.mean() >= SURE:
                names.append("amount")
            else:
                return None
    return names
