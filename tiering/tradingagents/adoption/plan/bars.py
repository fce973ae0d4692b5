"""Convert TradingAgents-CN's daily, weekly and monthly price bars into rows of the table `index_bars`.

The bars come from three data vendors, which report volume and amount in different units.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from decimal import ROUND_HALF_UP, Decimal
from math import isfinite
from typing import Any

from tiering.ingest.files.plan import (
    IN_DOUBT,
    UNADJUSTED,
    BarSample,
    BarUnits,
    Batches,
    source_of,
    timeframe_of,
    units_of,
)
from tiering.tradingagents.adoption.plan.values import (
    CODES,
    ConvertedDocument,
    Document,
    Unusable,
    code_of,
    day_of,
    market_of,
    midnight,
    number_of,
    omitted_fields,
    written_at,
)

PRICES = ("open", "high", "low", "close")
FIELDS = frozenset(
    (
        *CODES,
        *PRICES,
        "market",
        "market_type",
        "trade_date",
        "period",
        "data_source",
        "volume",
        "amount",
        "created_at",
        "updated_at",
    )
)
"""The fields of a price bar document that are read when it is converted to a row."""

FUND_VENDORS = ("akshare", "tushare", "qmt")
FUND_UNITS = (BarUnits(100, 1, is_adjusted=False), BarUnits(1, 1, is_adjusted=False))
"""The possible units of an ETF's price bar: volume in lots of 100 or in shares, and amount always in yuan."""

CENT = Decimal("0.01")
PRICE = Decimal("0.00000001")


def bars_in(documents: Iterable[Document]) -> Iterator[BarSample]:
    """Yield a `BarSample` for each document, from which the units of volume and amount can be inferred.

    Documents without a date or symbol are skipped.
    """
    for document in documents:
        with suppress(Unusable):
            yield _parse_sample(document)


def convert_bar(document: Document, batches: Batches) -> ConvertedDocument:
    """Convert a TradingAgents-CN price bar document to a row of the table `index_bars`.

    Raises:
        Unusable: The document is sample data, lacks a date, symbol or closing price, has a price that is not positive,
            or has uncertain units of measurement.
    """
    return _convert(document, lambda sample: units_of(sample, batches))


def convert_fund_bar(document: Document) -> ConvertedDocument:
    """Convert a price bar of an exchange-traded fund (ETF) to a row of the table `index_bars`.

    The errors are the same as for `convert_bar`.
    """
    return _convert(document, _find_fund_units)


def _find_fund_units(sample: BarSample) -> BarUnits | None:
    """Infer the units of volume and amount in an ETF's price bar, or return None if they are uncertain.

    TradingAgents-CN never adjusts ETF prices, so each bar can be judged on its own.
    """
    if not sample.has_average:
        return FUND_UNITS[0] if sample.vendor in FUND_VENDORS else None
    return next(filter(sample.fits_units, FUND_UNITS), None)


def _convert(document: Document, find_units: Callable[[BarSample], BarUnits | None]) -> ConvertedDocument:
    if document.get("data_source") == "example":
        raise Unusable("sample data from the platform's installer")
    sample = _parse_sample(document)
    prices = {name: _format_price(document, name) for name in PRICES}
    if prices["close"] is None:
        raise Unusable("bar without a close")
    units = find_units(sample)
    if units is None:
        raise Unusable(IN_DOUBT)
    row: dict[str, Any] = {
        "symbol": sample.symbol,
        "market": sample.market,
        "timeframe": timeframe_of(sample.period),
        "ts": midnight(sample.day),
        **prices,
        "volume": _scale_volume(document.get("volume"), units.volume),
        "amount": _format_amount(document.get("amount"), units.amount),
        "source": source_of(sample, units),
    }
    repairs = []
    if units.volume != 1:
        repairs.append("volume in lots")
    if units.amount != 1:
        repairs.append("amount in thousand yuan")
    if row["source"] == UNADJUSTED:
        repairs.append("unadjusted Tushare prices, stored as a separate source")
    return ConvertedDocument(row, tuple(repairs), omitted_fields(document, FIELDS))


def _parse_sample(document: Document) -> BarSample:
    day = day_of(document.get("trade_date"))
    market = market_of(document)
    low, high, close, volume, amount = (
        _to_float(document.get(name)) for name in ("low", "high", "close", "volume", "amount")
    )
    vendor = str(document.get("data_source") or "unknown")
    period = str(document.get("period") or "daily")
    series = code_of(document, market), market, vendor, period
    return BarSample(*series, day, written_at(document), low or close, high or close, volume, amount)


def _to_float(value: Any) -> float:
    return value if type(value) is float and isfinite(value) else float(number_of(value) or 0)


def _format_price(document: Document, name: str) -> str | None:
    value = document.get(name)
    if type(value) is float and value > 0 and float(text := f"{value:.8f}") == value:
        return text  # fast path for nearly all prices; Decimal gives the same result ten times slower
    price = number_of(value)
    if price is not None and price <= 0:
        raise Unusable("zero or negative price, as forward adjustment can produce")
    return None if price is None else str(price.quantize(PRICE))


def _format_amount(value: Any, factor: int) -> str | None:
    if type(value) is float and factor == 1 and float(text := f"{value:.2f}") == value:
        return text
    amount = number_of(value)
    return None if amount is None else str((amount * factor).quantize(CENT))


def _scale_volume(value: Any, factor: int) -> int | None:
    if type(value) is float and value.is_integer():
        return int(value) * factor
    volume = number_of(value)
    return None if volume is None else int((volume * factor).to_integral_value(ROUND_HALF_UP))
