"""Detect wrong units in a file of price bars, by comparing amount / volume (the average price) with the prices.

A wrong unit makes the two differ by a power of ten. Correct files can differ too: futures have multipliers, London
quotes in pence, and a split adjusts prices tenfold. A difference is an error only if none of these can explain it.

That leaves two errors. One is an amount that is at least 1,000 times too small. The other is a volume that is at least
100 times too small, provided that the symbol is a numeric stock code or the header says shares.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

FITTING_SHARE = 0.75
SLACK = 1.01
"""The tolerance factor within which a bar's average price must fit its price range. It allows for rounded amounts."""

CLOSE_SLACK = 1.03
"""The tolerance factor around the close, used as the price range of bars that have no high and low."""

NOTABLE_RATIO = 5
INDEX_LEVEL_MIN = 500

_UNIT_NAMES = {
    2: "lots of 100",
    3: "thousands",
    4: "万",
    5: "lakhs",
    6: "millions",
    7: "crores",
    8: "亿",
    9: "billions",
}
_INDEX = re.compile(r"[\^.$].*|(000|399|899|9\d\d)\d{3}(\.\w+)?|.*(index|nifty|sensex).*|HSI|DJIA?|N225", re.I)
_CONTRACT = re.compile(r".*(=F|PERP|SWAP|USD[TC]?M?)|\w{1,3}[FGHJKMNQUVXZ]\d{1,2}")
_STOCK = re.compile(r"(\d{4,5}|(00|30|60|68)\d{4})(\.[A-Z]+)?")


@dataclass(frozen=True, slots=True)
class PriceMismatch:
    """Describes how the average price of the bars (amount divided by volume) differs from their quoted prices.

    Attributes:
        ratio: The median of the average price divided by the quoted price.
        power: The power of ten that explains the difference for most bars, or 0 if none does.
        price: The median quoted price.
    """

    ratio: float
    power: int
    price: float

    def __str__(self) -> str:
        ratio = 10.0**self.power if self.power else self.ratio
        times = f"{ratio:,.0f} times" if ratio > 1 else f"1/{1 / ratio:,.0f} of"
        return f"amount ÷ volume is {times} the price"

    @property
    def small_column(self) -> str:
        """The name of the column, volume or amount, whose values are too small if the other column is correct."""
        return "volume" if self.ratio > 1 else "amount"

    @property
    def unit_name(self) -> str:
        """The name of the unit, such as thousands, that would explain the difference if the too small column used
        it.
        """
        return _UNIT_NAMES.get(abs(self.power), f"units of {10 ** abs(self.power):,}")

    def is_wrong_unit(self, symbols: Sequence[str], *, counts_shares: bool) -> bool:
        """Return whether a wrong unit is the only explanation for this mismatch.

        `counts_shares` means that the header gives the volume in shares, as opposed to contracts.
        """
        are_indices = self.price >= INDEX_LEVEL_MIN and all(map(_INDEX.fullmatch, symbols))
        if are_indices or all(map(_CONTRACT.fullmatch, symbols)):
            return False
        are_stocks = counts_shares or all(map(_STOCK.fullmatch, symbols))
        return self.power <= -3 or (self.power >= 2 and are_stocks)


def find_mismatch(low: Any, high: Any, volume: Any, amount: Any) -> PriceMismatch | None:
    """Compare the bars' average prices (amount / volume) with their price ranges. Arguments are float arrays.

    Return None if they roughly agree, or if no bar has a valid average price.
    """
    with np.errstate(all="ignore"):
        averages = amount / volume
        ratios = 2 * averages / (low + high)
        is_valid = np.isfinite(ratios) & (ratios > 0) & (low > 0) & (high >= low)
    if not is_valid.any():
        return None
    ratio = float(np.clip(np.median(ratios[is_valid]), 1e-18, 1e18))
    if 1 / NOTABLE_RATIO < ratio < NOTABLE_RATIO:
        return None
    power = round(np.log10(ratio))
    scaled = averages[is_valid] / 10.0**power
    share = np.mean((scaled >= low[is_valid] / SLACK) & (scaled <= high[is_valid] * SLACK))
    return PriceMismatch(ratio, power if share >= FITTING_SHARE else 0, float(np.median(low[is_valid])))
