"""Convert the vendors' different spellings of stock symbols, markets and timeframes to one standard form.

A query for the symbol `600999` in the market `CN` then finds the rows from every vendor.
"""

from __future__ import annotations

import re

TIMEFRAMES = {
    **dict.fromkeys(("daily", "day", "1day", "d", "1d", "日", "日线", "日k", "24h"), "1d"),
    **dict.fromkeys(("weekly", "week", "1week", "w", "1wk", "1w", "周", "周线", "周k"), "1w"),
    **dict.fromkeys(("monthly", "month", "1month", "1mo", "1mth", "月", "月线", "月k"), "1mo"),
    **{f"{n}{unit}": f"{n}m" for n in (1, 5, 15, 30) for unit in ("min", "mins", "minute", "minutes", "t", "分钟")},
    **dict.fromkeys(("60min", "60m", "60分钟", "1hour", "hourly", "1h"), "1h"),
}
"""Maps each lower-case spelling of a timeframe to the name that TradingAgents-CN uses. Other names are left
unchanged.
"""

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
_TO_HALF_WIDTH = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)}
SPACES = " \t\xa0\u3000\ufeff"

ROUND_REMEDY = "Use --round to round these values, which discards the extra digits"
"""The hint that suggests `--round`. It is given only where rounding would change a value slightly."""


class ParseError(ValueError):
    """Raised when a value in an imported file is invalid or ambiguous.

    `remedy` names the command-line option that resolves the problem.
    """

    def __init__(self, cause: str = "", remedy: str = "") -> None:
        super().__init__(cause)
        self.remedy = remedy


def normalise_name(text: str) -> str:
    """Normalise a full-width name, and strip whitespace and the apostrophe that marks text in spreadsheets."""
    name = re.sub(r"^'(?=\w+$)", "", text.strip(SPACES))
    return name.translate(_TO_HALF_WIDTH) if _FULL_WIDTH.fullmatch(name) else name


def timeframe_of(text: str) -> str:
    """Normalise a timeframe to a form such as `1d`, `1w` or `5m`."""
    name = normalise_name(text)
    return name if name == "1M" else TIMEFRAMES.get(name.lower(), name)


def market_of(text: str) -> str:
    """Normalise a market to `CN`, `HK` or `US`; other markets are kept."""
    name = normalise_name(text)
    return MARKETS.get(name.lower(), name)


def symbol_of(text: str, market: str) -> str:
    """Normalise a symbol for its market: six digits in CN, five in HK, upper case in US.

    A Shanghai index keeps its suffix, as in `000001.SH`, because the digits alone denote a Shenzhen stock.

    Raises:
        ParseError: a numeric symbol is not a valid code.
    """
    name = normalise_name(text)
    if market == "CN":
        return _chinese_symbol(name)
    if market == "HK" and (match := re.fullmatch(r"(?:hk\.?)?(\d{1,5})(?:\.hk)?", name, re.IGNORECASE)):
        return match[1].zfill(5)
    if market == "US":
        name = re.sub(r"\.us$", "", name, flags=re.IGNORECASE)
        return name.upper() if re.fullmatch(r"[a-z][a-z0-9.-]{0,9}", name) else name
    return name


def without_exchange(text: str) -> str:
    """Normalise a symbol whose market is unknown, removing the exchange from Chinese codes such as `600999.SH`."""
    name = normalise_name(text)
    return _chinese_symbol(name) if _CODED.fullmatch(name) else name


def _chinese_symbol(name: str) -> str:
    name = re.sub(r"\.0$", "", name)  # saved as a number by a spreadsheet or pandas
    match = _CODE.fullmatch(name)
    if match is None:
        if re.fullmatch(r"[\W\d]+(\.[a-z]{1,4})?", name, re.IGNORECASE):
            raise ParseError("expected a six-digit code")  # such as 00700.HK, which belongs to another market
        return name
    code = match[2].zfill(6)
    exchange = (match[1] or match[3] or "").lower()
    is_index = _EXCHANGES.get(exchange, exchange) == "sh" and code.startswith("000")
    return f"{code}.SH" if is_index else code


def find_stock_code(text: str) -> str | None:
    """Find a Chinese stock code at the start of a title or file name: `SH#600999.txt`, `600999 招商证券 日线`."""
    match = _CODED.match(name := normalise_name(text))
    return match[0] if match and not name[match.end() : match.end() + 1].isalnum() else None
