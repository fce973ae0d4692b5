"""The demo's real data: daily bars of stock indexes, 1999 to 2018, from the Python package `arch`."""

from __future__ import annotations

import csv
import gzip
import importlib.util
from collections.abc import Iterable, Sequence
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

from deployments.demo.report import DemoFailed
from tiering.ingest.files.api import load_file
from tiering.query.api import query
from tiering.stores.opening import Stores

INDEX = "index_bars"
SP500 = "^GSPC"
NASDAQ = "^IXIC"
FILES = {SP500: "data/sp500/sp500.csv.gz", NASDAQ: "data/nasdaq/nasdaq.csv.gz"}
SOURCE = "arch"
CREDIT = "the Python package arch, by Kevin Sheppard"


class DailyBar(NamedTuple):
    """One trading day of one index, with the digits of the source file."""

    symbol: str
    day: date
    open: Decimal
    high: Decimal
    low: Decimal
    close: Decimal
    volume: int


def read(*symbols: str) -> list[DailyBar]:
    """Read the demo's daily price bars from the CSV files that ship with the Python package `arch`.

    The package is located but not imported, because importing it takes seconds.

    Raises:
        DemoFailed: The package `arch` is not installed.
    """
    package = importlib.util.find_spec("arch")
    if package is None or package.origin is None:
        raise DemoFailed("the package arch, which has the demo's data, is missing: install tiering[embedded,demo]")
    bars = []
    for symbol in symbols:
        with gzip.open(Path(package.origin).parent / FILES[symbol], "rt", encoding="utf-8") as file:
            for row in csv.DictReader(file):
                month, day, year = map(int, row["Date"].split("/"))
                open_, high, low, close = (Decimal(row[name]) for name in ("Open", "High", "Low", "Close"))
                bars.append(DailyBar(symbol, date(year, month, day), open_, high, low, close, int(row["Volume"])))
    return bars


def load(stores: Stores, dataset: str, bars: Sequence[DailyBar], directory: Path, source: str = SOURCE) -> None:
    """Write bars to a CSV file, and load it as `tiering load` does."""
    path = directory / f"{dataset}.{source}.csv"
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([("symbol", "ts", "open", "high", "low", "close", "volume"), *bars])
    loaded = load_file(stores, path, dataset, constants={"market": "US", "timeframe": "1d", "source": source})
    if loaded.inserted != len(bars):
        raise DemoFailed(f"{loaded.inserted} of {len(bars)} bars were loaded into {dataset}")


def select_statement(table: str) -> str:
    """Build the query for a table's bars; PostgreSQL and `tiering query` both accept it."""
    return (
        f"SELECT symbol, CAST(ts AS DATE) AS day, open, high, low, close, volume FROM {table} WHERE source = '{SOURCE}'"
    )


def query_all(stores: Stores) -> list[DailyBar]:
    """Read the index bars of all tiers with one query."""
    return [DailyBar(**row) for row in query(stores, select_statement(INDEX)).to_pylist()]


def require_equal(actual_bars: Iterable[DailyBar], source: Sequence[DailyBar], subject: str) -> None:
    """Check that `actual_bars` has every price bar of `source` exactly once, with equal values, and no other bars."""
    bars = sorted(actual_bars)
    if len(bars) != len(source):
        raise DemoFailed(f"{subject} has {len(bars)} bars, and the source file {len(source)}")
    for bar, expected in zip(bars, sorted(source), strict=True):
        if bar != expected:
            raise DemoFailed(f"{subject} has {bar}, and the source file {expected}")
