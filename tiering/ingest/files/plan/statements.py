"""Recognize files of financial statements for `tiering load`.

This module knows the vendors' names for the figures, and detects layouts that have one column per reporting period.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from tiering.ingest.files.plan.columns import ColumnOptions, TableColumns, find_named, normalise_header
from tiering.ingest.files.plan.dates import ORDERS, try_timestamp
from tiering.ingest.files.plan.sources import ALIASES, INDEX_NAMES

PERIOD = "report_period"
PERIOD_END = "Period end"
"""The name of the column that holds the end of the reporting period, after a financial statement has been
transposed.
"""

FIGURES: Mapping[str, tuple[str, ...]] = {
    "revenue": (
        *("totalrevenue", "revenues", "totalrevenues", "operateincome", "totaloperateincome"),
        *("营业收入", "营业总收入", "营业总收入营业总收入", "一、营业总收入"),
    ),
    "net_income": ("nincome", "netprofit", "净利润", "净利润净利润", "五、净利润"),
    "total_assets": ("资产总计", "资产合计", "总资产", "资产总资产"),
    "total_equity": (
        *("totalequitygrossminorityinterest", "totalhldreqyincminint", "所有者权益合计", "股东权益合计"),
        *("shareholders'equity", "stockholdersequity", "totalstockholderequity", "totalshareholderequity"),
    ),
}
_NAMES: Mapping[str, tuple[str, ...]] = {
    "symbol": ALIASES["symbol"],
    PERIOD: (
        *("periodend", "periodending", "enddate", "reportdate", "statdate", "fiscaldateending", "asofdate"),
        *("报告期", "报告日", "报表日期", "date", "日期"),
    ),
    "ts": ("fanndate", "anndate", "noticedate", "pubdate", "filingdate", "公告日期", "最新公告日期", *ALIASES["ts"]),
    "currency": ("reportedcurrency", "币种"),
    **FIGURES,
}
_CASH_FLOWS = ("operatingcashflow", "ncashflowact", "netcashoperate", "经营活动产生的现金流量净额")
_IN_SINGLE_UNITS = (
    "tscode",  # Tushare
    *("secucode", "报告日", "最新公告日期", "经营现金流量净额"),  # AKShare
    *("taxeffectofunusualitems", "ordinarysharesnumber"),  # yfinance
    "fiscaldateending",  # Alpha Vantage
)
"""Column names that identify a data source whose figures are not scaled to thousands or millions."""

SCALED_FIGURE_MAX = 1e11
"""A figure this large must be unscaled, because no company reaches it in thousands of dollars or yuan."""

LABEL_COLUMNS_MAX = 3
_YEAR = re.compile(r"(?:FY ?)?((?:19|20)\d\d)(?:年|\.0)?")
_DATE = re.compile(r"(19|20)\d{6}|\w+[-/. 年]\w+[-/., 月]+\d.*")


@dataclass(frozen=True, slots=True)
class PeriodColumns:
    """The layout of a financial statement that has one column per period. Rows and columns count from zero.

    Attributes:
        periods: maps each column to the last day of its period, or to its year if `are_years` is set.
        skipped: the headings of the columns that are not a period.
    """

    header_row: int
    label_column: int
    periods: Mapping[int, str]
    are_years: bool
    skipped: Sequence[str]


def holds_statements(table: TableColumns) -> bool:
    """Return whether a database table has the columns of the dataset for financial statements."""
    return {name for name, _, _ in table} >= {PERIOD, "ts", *FIGURES}


def find_columns(header: Sequence[str], first_row: Sequence[str], options: ColumnOptions) -> dict[str, tuple[int, ...]]:
    """Find the positions of a financial statement's columns. If it has no publication date, the period's end is used
    instead.
    """
    found = find_named(header, _NAMES, options)
    lacking = [column for column in (PERIOD, "ts") if column not in found and column not in options.constants]
    for position, (name, cell) in enumerate(zip(header, first_row, strict=False)):
        if lacking and normalise_header(name) in INDEX_NAMES and _is_date(cell):
            found[lacking.pop(0)] = (position,)
    if lacking == ["ts"] and PERIOD in found:
        found["ts"] = found[PERIOD]
    return found


def find_period_columns(rows: Sequence[Sequence[str]], mapped_names: Collection[str]) -> PeriodColumns | None:
    """Detect a statement with one column per period and one row per figure. Return None for any other layout."""
    labels = {*map(normalise_header, (*FIGURES, *mapped_names)), *_CASH_FLOWS}.union(*FIGURES.values())
    for index, row in enumerate(rows):
        for position, cell in enumerate(row[:LABEL_COLUMNS_MAX]):
            if normalise_header(cell) in labels:
                above = rows[:index]
                return _find_periods(above, position, are_years=False) or _find_periods(above, position, are_years=True)
    return None


def _find_periods(rows: Sequence[Sequence[str]], label_column: int, *, are_years: bool) -> PeriodColumns | None:
    trailing: set[int] = set()  # the trailing twelve months have a date too, but are no period of the company's
    for index, row in enumerate(rows):
        cells = {n: cell.strip() for n, cell in enumerate(row) if n > label_column and cell.strip()}
        trailing.update(n for n, cell in cells.items() if cell.upper() in ("TTM", "LTM", "CURRENT"))
        if are_years:
            periods = {n: year[1] for n, cell in cells.items() if (year := _YEAR.fullmatch(cell))}
        else:
            periods = {n: cell for n, cell in cells.items() if _is_date(cell)}
        periods = {n: period for n, period in periods.items() if n not in trailing}
        if 2 * len(periods) > len(cells.keys() - trailing):
            skipped = [cell for n, cell in cells.items() if n not in periods]
            return PeriodColumns(index, label_column, periods, are_years, skipped)
    return None


def _is_date(cell: str) -> bool:
    return bool(_DATE.fullmatch(cell)) and any(try_timestamp(cell, order) for order in ORDERS)


def is_in_single_units(header: Sequence[str], cells: Sequence[str], largest: float) -> bool:
    """Return whether a statement's header or values show that its figures are not in thousands or millions."""
    if largest >= SCALED_FIGURE_MAX or any(re.search(r"\d\s*[万亿KMBT]+$", cell) for cell in cells):
        return True
    is_formatted = any("," in cell for cell in cells)  # Yahoo's pages have the names of yfinance, but show thousands
    return not is_formatted and any(normalise_header(name) in _IN_SINGLE_UNITS for name in header)


def suggest_source(header: Sequence[str], filled: Collection[str]) -> str:
    """Suggest a value for the `source` column, such as "balance_sheet", from the figures that a file contains.

    The value matters because the balance sheet, income statement and cash flow statement of one period have the same
    key apart from `source`.
    """
    if "revenue" in filled:
        return "statements" if "total_assets" in filled else "income_statement"
    if "total_assets" in filled:
        return "balance_sheet"
    return "cash_flow" if any(normalise_header(name) in _CASH_FLOWS for name in header) else "file"
