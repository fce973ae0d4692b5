"""Convert the platform's daily, weekly and monthly bars, which come from three vendors with different units.

Depending on vendor and date, volumes are in shares or lots, and amounts in yuan or thousands of yuan. The units are
inferred from the data, not from the platform's release history: amount / (volume × close) is 1 for shares and yuan.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from math import log10
from statistics import median
from typing import Any

from tiering.ingest.files.plan.names import timeframe_of
from tiering.ingest.platform.plan.values import Adopted, Document, Unusable, code_of, day_of, midnight, number_of

UNITS_FIXED_AT = datetime(2025, 11, 6, tzinfo=UTC)
"""Since this release, Tushare's bars are forward-adjusted and stored in shares and yuan."""

PRICES = ("open", "high", "low", "close")
SCALES = {100.0: (100, 1), 0.1: (100, 1000), 0.001: (1, 1000), 1.0: (1, 1)}
"""Amount / (volume × close) → the multipliers that convert volume to shares and amount to yuan."""

SAMPLE_MAX = 4000
CENT = Decimal("0.01")
PRICE = Decimal("0.00000001")

Group = tuple[str, bool]
"""A vendor, and whether the bar was written before `UNITS_FIXED_AT`."""


def group_of(document: Document) -> Group:
    """Return the group of bars that use the same units as this one."""
    written = document.get("updated_at") or document.get("created_at")
    is_early = isinstance(written, datetime) and written.replace(tzinfo=written.tzinfo or UTC) < UNITS_FIXED_AT
    return str(document.get("data_source") or "unknown"), is_early


@dataclass(slots=True)
class Units:
    """Infers the units of volume and amount for each group from a sample of its bars."""

    ratios: dict[Group, list[float]] = field(default_factory=dict)

    def add(self, document: Document) -> None:
        """Add a bar to its group's sample."""
        known = self.ratios.setdefault(group_of(document), [])
        if len(known) >= SAMPLE_MAX:
            return
        amount, volume, close = (number_of(document.get(name)) for name in ("amount", "volume", "close"))
        if amount and volume and close and amount * volume * close > 0:
            known.append(float(amount / (volume * close)))

    def scales(self) -> Mapping[Group, tuple[int, int]]:
        """Return the volume and amount multipliers of each group. Groups without amounts are omitted."""
        return {group: _scale(ratios) for group, ratios in self.ratios.items() if ratios}


def _scale(ratios: Iterable[float]) -> tuple[int, int]:
    middle = log10(median(ratios))
    return SCALES[min(SCALES, key=lambda ratio: abs(log10(ratio) - middle))]


def bar(document: Document, scales: Mapping[Group, tuple[int, int]]) -> Adopted:
    """Convert a bar to a row of `index_bars`.

    Raises:
        Unusable: it is sample data, lacks a date, symbol or close, or has a price that is not positive.
    """
    group = group_of(document)
    if group[0] == "example":
        raise Unusable("sample data from the platform's installer")
    day = day_of(document.get("trade_date"))
    prices = {name: _price(document, name) for name in PRICES}
    if prices["close"] is None:
        raise Unusable("bar without a close")
    times_volume, times_amount = scales.get(group, (1, 1))
    is_raw = group == ("tushare", True)
    row: dict[str, Any] = {
        "symbol": code_of(document),
        "market": "CN",
        "timeframe": timeframe_of(str(document.get("period") or "daily")),
        "ts": midnight(day),
        **prices,
        "volume": _whole(document.get("volume"), times_volume),
        "amount": _money(document.get("amount"), times_amount),
        # Adjusted and unadjusted prices of one stock are separate series.
        "source": "tushare-unadjusted" if is_raw else group[0],
    }
    mended = []
    if times_volume != 1:
        mended.append("volume in lots")
    if times_amount != 1:
        mended.append("amount in thousand yuan")
    if is_raw:
        mended.append("unadjusted Tushare prices, stored as a separate source")
    return Adopted(row, tuple(mended))


def _price(document: Document, name: str) -> str | None:
    value = document.get(name)
    if type(value) is float and value > 0 and float(text := f"{value:.8f}") == value:
        return text  # fast path for nearly all prices; Decimal gives the same result ten times slower
    price = number_of(value)
    if price is not None and price <= 0:
        raise Unusable("zero or negative price, as forward adjustment can produce")
    return None if price is None else str(price.quantize(PRICE))


def _money(value: Any, times: int) -> str | None:
    if type(value) is float and times == 1 and float(text := f"{value:.2f}") == value:
        return text
    amount = number_of(value)
    return None if amount is None else str((amount * times).quantize(CENT))


def _whole(value: Any, times: int) -> int | None:
    if type(value) is float and value.is_integer():
        return int(value) * times
    volume = number_of(value)
    return None if volume is None else int(volume * times)
