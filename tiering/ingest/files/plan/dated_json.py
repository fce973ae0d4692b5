"""Find the rows of a JSON object that has dates as keys, as Alpha Vantage and pandas write them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from tiering.ingest.files.plan import dates
from tiering.ingest.files.plan.columns import normalise_header


@dataclass(frozen=True, slots=True)
class DatedRows:
    """Rows extracted from a JSON object, with the symbol and time zone from its metadata, if any.

    If the rows were keyed by date, each row's key is in the column `date`.
    """

    rows: list[dict[str, Any]]
    symbol: str = ""
    zone: str = ""


def find_dated_tables(document: Mapping[str, Any]) -> dict[str, DatedRows]:
    """Extract the tables from a JSON object whose rows are keyed by date, and return them by name.

    The supported shapes are `{date: row}`, `{name: {date: row}}` and `{column: {date: value}}`. Any other object gives
    no tables.
    """
    if not all(isinstance(value, dict) for value in document.values()):
        return {}
    if _has_dates(document):
        return {"": DatedRows(_to_rows(document))}
    series = {name: value for name, value in document.items() if _has_dates(value)}
    metadata = {
        normalise_header(key): value
        for name in document
        if name not in series
        for key, value in document[name].items()
        if isinstance(value, str)
    }
    symbol = metadata.get("symbol", "")
    zone = metadata.get("timezone", "")
    if all(isinstance(row, dict) for by_date in series.values() for row in by_date.values()):
        return {name: DatedRows(_to_rows(by_date), symbol, zone) for name, by_date in series.items()}
    rows: dict[str, dict[str, Any]] = {}
    for column, by_date in series.items():
        for key, value in by_date.items():
            rows.setdefault(key, {})[column] = value
    return {"": DatedRows(_to_rows(rows), symbol, zone)}


def _has_dates(members: Mapping[str, Any]) -> bool:
    key = next(iter(members), "")
    return len(key) >= len("240304") and any(dates.try_timestamp(key, order) for order in dates.ORDERS)


def _to_rows(by_date: Mapping[str, dict[str, Any]]) -> list[dict[str, Any]]:
    return [{"date": key} | row for key, row in by_date.items()]
