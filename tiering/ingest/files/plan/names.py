"""Symbols, markets and lengths of bars in one form, whoever wrote them: reads by `600999` and `CN` find them."""

from __future__ import annotations

import re

TIMEFRAMES = {
    **dict.fromkeys(("daily", "day", "1day", "d", "1d", "日", "日线", "日k", "24h"), "1d"),
    **dict.fromkeys(("weekly", "week", "1week", "w", "1wk", "1w", "周", "周线", "周k"), "1w"),
    **dict.fromkeys(("monthly", "month", "1month", "1mo", "1mth", "月", "月线", "月k"), "1mo"),
    **{f"{n}{unit}": f"{n}m" for n in (1, 5, 15, 30) for unit in ("min", "mins", "minute", "minutes", "t", "分钟")},
    **dict.fromkeys(("60min", "60m", "60分钟", "1hour", "hourly", "1h"), "1h"),
}
"""Lower-case text → the form that the platform reads by. What is not here stays as it is."""

MARKETS = {
    **dict.fromkeys(("cn", "a股", "沪深", "中国", "china"), "CN"),
    **dict.fromkeys(("hk", "港股", "香港"), "HK"),
    **dict.fromkeys(("us", "usa", "美股", "美国"), "US"),
}

_CODE = re.compile(r"(?:(sh|sz|bj)[.#_]?)?(\d{1,6})(?:[.#_](sh|ss|xshg|sz|xshe|bj))?", re.IGNORECASE)
_EXCHANGES = {"ss": "sh", "xshg": "sh", "xshe": "sz"}
_CODED = re.compile(
    r"(?:sh|sz|bj)[.#_]?\d{6}|\d{6}[.#_](?:sh|ss|sz|bj|xshg|xshe)|(?:00|30|43|60|68|83|87|92)\d{4}", re.IGNORECASE
)


_FULL_WIDTH = re.compile("[\uff10-\uff19\uff21-\uff3a\uff41-\uff5a\uff0e]+")
_USUAL = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)}
BLANKS = " \t\xa0\u3000\ufeff"


class Unclear(ValueError):
    """A text that can be read in two ways, or in none; it says which, and `remedy` what decides."""

    def __init__(self, cause: str, remedy: str = "") -> None:
        super().__init__(cause)
        self.remedy = remedy


def plain_name(text: str) -> str:
    """Write full-width letters and digits as usual ones, and take blanks and a spreadsheet's sign of text off."""
    name = re.sub(r"^'(?=\w+$)", "", text.strip(BLANKS))
    return name.translate(_USUAL) if _FULL_WIDTH.fullmatch(name) else name


def timeframe_of(text: str) -> str:
    """Write a bar's length as `1d`, `1w`, `5m`."""
    name = plain_name(text)
    return name if name == "1M" else TIMEFRAMES.get(name.lower(), name)


def market_of(text: str) -> str:
    """Write a market as `CN`, `HK`, `US`."""
    name = plain_name(text)
    return MARKETS.get(name.lower(), name)


def symbol_of(text: str, market: str) -> str:
    """Write a symbol as its market does: six digits in CN, five in HK, capitals in US.

    An index of Shanghai keeps its exchange, `000001.SH`: the digits alone are a share of Shenzhen.

    Raises:
        Unclear: digits that are no code.
    """
    name = plain_name(text)
    if market == "CN":
        return _chinese(name)
    if market == "HK" and (found := re.fullmatch(r"(?:hk\.?)?(\d{1,5})(?:\.hk)?", name, re.IGNORECASE)):
        return found[1].zfill(5)
    if market == "US":
        name = re.sub(r"\.us$", "", name, flags=re.IGNORECASE)
        return name.upper() if re.fullmatch(r"[a-z][a-z0-9.-]{0,9}", name) else name
    return name


def _chinese(name: str) -> str:
    name = re.sub(r"\.0$", "", name)  # a spreadsheet's or pandas' number
    found = _CODE.fullmatch(name)
    if found is None:
        if re.fullmatch(r"[\W\d]+(\.[a-z]{1,4})?", name, re.IGNORECASE):
            raise Unclear("no code of six digits")  # 00700.HK is one of another market
        return name
    code, exchange = found[2].zfill(6), (found[1] or found[3] or "").lower()
    is_index = _EXCHANGES.get(exchange, exchange) == "sh" and code.startswith("000")
    return f"{code}.SH" if is_index else code


def coded_name(text: str) -> str | None:
    """Find a Chinese code at the beginning of a title or a file's name: `SH#600999.txt`, `600999 招商证券 日线`."""
    found = _CODED.match(name := plain_name(text))
    return found[0] if found and not name[found.end() : found.end() + 1].isalnum() else None
