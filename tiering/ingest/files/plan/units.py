"""Tell lots from shares, and thousands from money, by the rows: the mean price lies between low and high.

Adjusted prices say nothing, since they moved away from what was paid. Does not: change a value.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from tiering.ingest.files.plan.names import Unclear

UNITS = ((1, 1), (100, 1), (100, 1_000), (1, 1_000), (1, 10_000), (100, 10_000))
"""How many shares and how much money one of a file's can be; each pair has a ratio of its own."""

SURE, NOTABLE = 0.9, 0.1
SLACK = 0.005
"""Sums are rounded where they are counted in thousands."""


def weigh_units(low: Any, high: Any, volume: Any, amount: Any) -> tuple[int, int] | None:
    """Find what volume and amount are counted in, from arrays of floats; None where the rows do not tell.

    Raises:
        Unclear: rows of the file differ.
    """
    with np.errstate(all="ignore"):
        known = (volume > 0) & (amount > 0) & (low > 0) & (high >= low)
        if not known.any():
            return None
        price = amount[known] / volume[known]
        shares = {}
        for lots, money in UNITS:
            mean = price * money / lots
            fits = (mean >= low[known] * (1 - SLACK)) & (mean <= high[known] * (1 + SLACK))
            shares[lots, money] = float(fits.mean())
    first, second = sorted(shares, key=lambda pair: shares[pair], reverse=True)[:2]
    if shares[first] >= SURE:
        return first
    if shares[second] >= NOTABLE and shares[first] + shares[second] >= SURE:
        raise Unclear(f"{shares[first]:.0%} of the rows have {_said(first)}, and {shares[second]:.0%} {_said(second)}")
    return None


def _said(units: tuple[int, int]) -> str:
    lots, money = units
    return f"{'lots of 100' if lots == 100 else 'shares'} and {'money' if money == 1 else f'sums in {money:,}'}"
