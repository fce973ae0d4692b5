"""Determine the units of volume and amount in TradingAgents-CN's price bars, which vary by vendor and version.

A bar's amount divided by its volume is the average price paid. In the right units, that price lies between the bar's
low and high. This test can fail for old bars, because forward adjustment for splits and dividends lowers old prices by
an arbitrary factor. The newest prices are unaffected. A bar whose units cannot be determined therefore takes the units
of the newest bars in its *write batch*. A write batch is the bars of one stock, vendor and period that were written in
the same hour.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from datetime import UTC, date, datetime, timedelta
from typing import NamedTuple


class BarUnits(NamedTuple):
    """The multipliers that convert volume to shares and amount to yuan, and whether prices are forward-adjusted."""

    volume: int
    amount: int
    is_adjusted: bool = True


SHARES = BarUnits(1, 1)
LOTS = BarUnits(100, 1)
TUSHARE_RAW = BarUnits(100, 1000, is_adjusted=False)
VENDORS = {
    "baostock": (SHARES,),
    "akshare": (LOTS, SHARES),
    "tushare": (SHARES, TUSHARE_RAW, BarUnits(100, 1, is_adjusted=False)),
}
"""For each data vendor, the units that its Chinese price bars can have. TradingAgents-CN now writes the first of
them.
"""

OTHER_VENDORS = (SHARES, LOTS, BarUnits(100, 1000), BarUnits(1, 1000))

TUSHARE_ADJUSTED_AT = datetime(2025, 11, 6, tzinfo=UTC)
"""The date from which TradingAgents-CN versions adjust Tushare's prices. An installation may have upgraded later."""

UNADJUSTED = "tushare-unadjusted"
IN_DOUBT = "volume and amount in uncertain units"

NEWEST_BARS = 5
RECENT = timedelta(days=35)
ADJUSTED_SLACK = 3.0
UNADJUSTED_SLACK = 1.1
"""The factor by which a bar's average price may lie outside its price range. Even a new bar can be adjusted for a
split.
"""


class BarSample(NamedTuple):
    """The fields of a price bar from which its units are inferred. A missing number is 0."""

    symbol: str
    market: str
    vendor: str
    period: str
    day: date
    written: datetime | None
    low: float
    high: float
    volume: float
    amount: float

    @property
    def batch(self) -> Hashable:
        """A key that groups the bars which were written together: the same symbol, vendor and period, in the same
        hour.
        """
        return self.symbol, self.vendor, self.period, self.written and self.written.timestamp() // 3600

    @property
    def candidates(self) -> Sequence[BarUnits]:
        """The units that the bar's vendor and market allow, with the most common first."""
        return VENDORS.get(self.vendor, OTHER_VENDORS) if self.market == "CN" else (SHARES,)

    @property
    def has_average(self) -> bool:
        """Whether volume, amount and low are positive, so that the average price can be checked against the range."""
        return self.volume > 0 and self.amount > 0 and self.low > 0

    @property
    def is_recent(self) -> bool:
        """Whether the bar was written so soon after its trading day that no large price adjustment is expected."""
        return self.written is not None and self.written.date() - self.day <= RECENT

    def fits_units(self, units: BarUnits, *, any_adjustment: bool = False) -> bool:
        """Return whether, in these units, the bar's average price lies near its price range.

        With `any_adjustment`, a higher average is accepted too, because old prices may have been adjusted downwards.
        """
        average = self.amount * units.amount / (self.volume * units.volume)
        slack = ADJUSTED_SLACK if units.is_adjusted else UNADJUSTED_SLACK
        return self.low / slack <= average and (average <= self.high * slack or (any_adjustment and units.is_adjusted))


Batches = Mapping[Hashable, BarUnits | None]
"""Maps each group of bars that were written together to its units, or to None if the units are uncertain."""


def decide_batches(read: Callable[[], Iterable[BarSample]]) -> Batches:
    """Infer the units of volume and amount for each group of bars that were written together, where a bar alone is
    unclear.

    The bars are read twice, in any order. Daily downloads create one group per bar, which is too many to keep in
    memory.
    """
    newest: dict[Hashable, list[BarSample]] = {bar.batch: [] for bar in read() if needs_batch(bar)}
    for bar in read() if newest else ():
        if bar.has_average and (samples := newest.get(bar.batch)) is not None:
            samples[:] = sorted((*samples, bar))[-NEWEST_BARS:]
    return {batch: _decide_batch_units(bars) for batch, bars in newest.items() if bars}


def units_of(bar: BarSample, batches: Batches) -> BarUnits | None:
    """Return the units of a bar's volume and amount, or None if they are uncertain."""
    if not bar.has_average:
        return batches.get(bar.batch, _conventional_units(bar))
    if bar.batch not in batches:
        return _evident_units(bar) or _decide_batch_units([bar])
    units = batches[bar.batch]
    return units if units and bar.fits_units(units, any_adjustment=True) else _evident_units(bar)


def needs_batch(bar: BarSample) -> bool:
    """Return whether a bar's units of volume and amount can only be inferred from the bars that were written with
    it.
    """
    return _evident_units(bar) is None


def source_of(bar: BarSample, units: BarUnits) -> str:
    """Return the value for a bar's `source` column. Unadjusted Tushare prices get their own source, to keep them
    separate.
    """
    return (
        UNADJUSTED if bar.vendor == "tushare" and (not units.is_adjusted or _predates_adjustment(bar)) else bar.vendor
    )


def _possible_units(bar: BarSample) -> list[BarUnits]:
    usual_units = bar.candidates[0]
    is_old = not bar.is_recent
    return [units for units in bar.candidates if bar.fits_units(units, any_adjustment=is_old and units == usual_units)]


def _evident_units(bar: BarSample) -> BarUnits | None:
    """Return the only units that fit a bar's prices, or None if the bar alone does not determine them."""
    candidates = _possible_units(bar) if bar.has_average else []
    return candidates[0] if len(candidates) == 1 and bar.fits_units(candidates[0]) else None


def _decide_batch_units(newest: Sequence[BarSample]) -> BarUnits | None:
    if votes := Counter(filter(None, map(_evident_units, newest))):
        units, count = votes.most_common(1)[0]
        return units if 2 * count > votes.total() else None
    usual_units = newest[0].candidates[0]
    return usual_units if all(_possible_units(bar) == [usual_units] for bar in newest) else None


def _conventional_units(bar: BarSample) -> BarUnits | None:
    """Return the vendor's usual units for a bar without an average price, or None if they vary by version."""
    if bar.market != "CN":
        return SHARES
    if bar.vendor == "tushare":
        return TUSHARE_RAW if _predates_adjustment(bar) else None
    return bar.candidates[0] if bar.vendor in VENDORS or not (bar.volume or bar.amount) else None


def _predates_adjustment(bar: BarSample) -> bool:
    return bar.written is not None and bar.written < TUSHARE_ADJUSTED_AT
