"""Detect the unit, such as thousands, of a numeric column in an imported file.

The unit is read from the column's header, as in `成交额(万元)` or `Volume ('000)`, or inferred from the file's prices.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np

from tiering.ingest.files.plan.names import ParseError

LOT = 100
"""The shares in a lot on China's stock exchanges. Other markets, bonds and futures have other sizes."""

BRACKETS = re.compile(r"[(\[【〔{]([^()\[\]【】〔〕{}]*)[)\]】〕}]")
SHARES = re.compile("share|股", re.I)

_MAGNITUDES = {
    1: "十",
    2: "百 hundred hundreds 00s 100s",
    3: "千 k thousand thousands ths tsd 000 000s 1000 1000s",
    4: "万 萬 10k 10000",
    5: "lakh lakhs lac lacs",
    6: "m mm mn mil mln mio million millions 000000 000000s 1000000",
    7: "cr crore crores",
    8: "亿 億",
    9: "b bn bln billion billions",
    12: "tn trillion trillions",
}
_FACTORS = {word: 10**power for power, words in _MAGNITUDES.items() for word in words.split()}
_LOTS = ("手", "lot", "lots")
_UNSCALED = """
    股 份 张 張 元 圆 円 点 點 吨 克 千克 桶 人民币 人民幣 美元 港元 港币 港幣 日元 欧元 英镑 单位 單位 合约 单边 双边
    复权 前复权 后复权 不复权 未复权 除权 原始 qfq hfq 或股东权益 净资产
    share shares unit units contract contracts point points pts no nos qty
    in of x adj adjusted unadjusted raw split bid ask mid last yuan rmb dollar dollars euro euros rs us hk
    $ ¥ € £ ₹ usd cny cnh hkd twd jpy krw sgd inr aud nzd cad eur gbp chf sek nok dkk pln try rub brl mxn zar
    btc eth usdt usdc
"""
_PLAIN = _UNSCALED.split()
_WORD = re.compile("|".join((r"[a-z]+|\d+[sk]?", *(word for word in _PLAIN if word[1:] and not word.isascii()), r"\S")))
_WORD_START = re.compile(r"(?<=[\s_./'-])[^\W_]|(?<=[a-z])[A-Z]|[十百千万萬亿億]|(?i:lakh|crore)")
_TITLE = re.compile(
    r"[单單]位\s*[:：]\s*\S*[千万萬亿億手]\S*"
    r"|\bin (?:\S+ )?(?:thousands|millions|billions|lakhs?|lacs|crores?|'?000s?)\b",
    re.I,
)


@dataclass(frozen=True, slots=True)
class HeaderUnit:
    """A unit from a column header: a multiplier, and whether the values are lots, whose size varies by security."""

    factor: int = 1
    is_lots: bool = False


def parse_unit(text: str) -> HeaderUnit | None:
    """Parse a unit such as `万手`, `USD millions` or `'000`. Return None if a part is unknown or contradicts another.

    Each language, and each part between semicolons, states the unit by itself: `百万元; RMB mn` is one million.
    """
    text = re.sub(r"(?<=\d)[,'’](?=\d)", "", unicodedata.normalize("NFKC", text).lower())
    statements = []
    for part in text.split(";"):
        numerator, *per = part.split("/")
        words, divisor = (_WORD.findall(re.sub(r"[,.:'’*×_-]", " ", side)) for side in (numerator, " ".join(per)))
        if any(word not in _PLAIN and word not in _FACTORS and word not in _LOTS for word in words):
            return None
        english = [word for word in words if word.isascii()]
        chinese = [word for word in words if not word.isascii()]
        if any(word not in _PLAIN for word in divisor) or sum(word in _FACTORS for word in english) > 1:
            return None
        statements += [english, chinese]
    return _agreed_unit(statements)


def _agreed_unit(statements: Sequence[Sequence[str]]) -> HeaderUnit | None:
    units = set()
    for words in statements:
        factor = prod(_FACTORS.get(word, 1) for word in words)
        is_lots = any(word in _LOTS for word in words)
        units.add(HeaderUnit(factor, is_lots))
    units.discard(HeaderUnit())
    if len({unit.factor * (LOT if unit.is_lots else 1) for unit in units}) <= 1:
        return min(units, key=lambda unit: unit.is_lots, default=HeaderUnit())
    factors = {unit.factor for unit in units} - {1}
    if len(factors) > 1 or any(SHARES.search(word) for words in statements for word in words):
        return None
    return HeaderUnit(factors.pop(), is_lots=True)  # `(万)(手)`


def trailing_unit(name: str, *, is_traded: bool) -> str:
    """Return an unbracketed unit at the end of a column name, such as `LACS` in `TURNOVER_LACS`, or "".

    Abbreviations count only for volumes and amounts (`is_traded`), because of names such as `width_mm`.
    """
    name = BRACKETS.sub("", unicodedata.normalize("NFKC", name))
    for start in _WORD_START.finditer(name, 2):
        ending = name[start.start() :].strip()
        if (unit := parse_unit(ending)) and unit.factor > 1:
            words = [word for word in _WORD.findall(ending.lower()) if word in _FACTORS]
            pattern = r"[a-z]{2,}|000.*|[万萬亿億千]" if is_traded else r"[a-z]{4,}|[万萬亿億千]"
            is_rate = re.search(r"((?<![a-z])per|Per|PER|每)[\W_]*$", name[: start.start()])
            return ending if any(re.fullmatch(pattern, word) for word in words) and not is_rate else ""
    return ""


def unit_in_title(title: str) -> str:
    """Return the words of a title that scale the numbers below it, such as `单位：万元`; empty if there are none."""
    match = _TITLE.search(title)
    return match[0] if match else ""


def is_stock(symbol: str) -> bool:
    """Return whether a symbol of market CN is the code of a stock, fund or index, but not of a convertible bond."""
    return re.fullmatch(r"(?!1[12])\d{6}(\.SH)?", symbol) is not None


def is_index(symbol: str) -> bool:
    """Return whether a symbol of market CN is that of an index, whose level is not a price that was paid."""
    return re.fullmatch(r"000\d{3}\.SH|[38]99\d{3}", symbol) is not None


def has_other_lots(symbol: str) -> bool:
    """Return whether a symbol of market CN is that of a future, option or convertible bond: RB2405.SHF, cu888."""
    return re.fullmatch(r"(?:\w+\.)?[a-z]{1,2}(?:\d{3,4}.*|0|88|99|\d*\.[a-z]+)|1[12]\d{4}", symbol, re.I) is not None


# -- inferring units from prices --------------------------------------------------------------------------------

UNIT_PAIRS = ((1, 1), (100, 1), (100, 1_000), (1, 1_000), (1, 10_000), (100, 10_000))
"""The possible pairs of multipliers for volume and amount, if neither unit is known. Each pair has a different
ratio.
"""

VOLUME_FACTORS = (1, 100, 10_000, 1_000_000)
AMOUNT_FACTORS = (1, 1_000, 10_000, 1_000_000, 100_000_000)
"""The possible multipliers of the volume or of the amount, when the other column's multiplier is known."""

SURE = 0.9
NOTABLE = 0.1
SLACK = 0.005
"""The tolerance for amounts that were rounded to thousands."""


def infer_units(
    low: Any, high: Any, volume: Any, amount: Any, pairs: Sequence[tuple[int, int]]
) -> tuple[int, int] | None:
    """Choose the multipliers of volume and amount that put the average price between low and high (float arrays).

    Return None if that is inconclusive, as for adjusted prices, which differ from the prices paid.

    Raises:
        ParseError: the file mixes units.
    """
    with np.errstate(all="ignore"):
        is_valid = (volume > 0) & (amount > 0) & (low > 0) & (high >= low)
        if not is_valid.any():
            return None
        price = amount[is_valid] / volume[is_valid]
        shares = {}
        for lots, money in pairs:
            mean = price * money / lots
            in_range = (mean >= low[is_valid] * (1 - SLACK)) & (mean <= high[is_valid] * (1 + SLACK))
            shares[lots, money] = float(in_range.mean())
    first, second = sorted(shares, key=lambda pair: shares[pair], reverse=True)[:2]
    if shares[first] >= SURE:
        return first
    if shares[second] >= NOTABLE and shares[first] + shares[second] >= SURE:
        mixed = [f"{shares[pair]:.0%} of the rows have {_describe_units(pair)}" for pair in (first, second)]
        raise ParseError(f"mixed units: {', but '.join(mixed)}")
    return None


def _describe_units(units: tuple[int, int]) -> str:
    lots, money = units
    return f"volume in {'shares' if lots == 1 else f'lots of {lots:,}'} and amount in units of {money:,}"
