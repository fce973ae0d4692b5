"""Find the length of a bar from any common spelling of its timeframe: `1d`, `D1`, `daily`, `MN1`, `5min`, `日线`."""

from __future__ import annotations

import re
import unicodedata
from functools import lru_cache

MINUTE = 60
HOUR = 3_600
DAY = 86_400
WEEK = 7 * DAY
MONTH = 30 * DAY
QUARTER = 91 * DAY
YEAR = 365 * DAY

_SPELLINGS = {
    1: "s sec second 秒",
    MINUTE: "m min minute minutely t 分 分钟 分鐘",
    HOUR: "h hr hour hourly 小时 小時",
    DAY: "d dy day daily eod 日 天 每日",
    WEEK: "w wk week weekly 周 週 星期 每周",
    MONTH: "mo mon mn mth month monthly 月 个月 每月",
    QUARTER: "q qtr quarter quarterly 季 季度",
    YEAR: "y yr year yearly annual annually 年",
}
_SECONDS = {word: seconds for seconds, words in _SPELLINGS.items() for word in words.split()}
_DECORATION = re.compile(r"^(?:period|timeframe|kline|k)_|(?<=^w)-[a-z]{3}$|k?[线線图]$|k$|[\s_-]")
_MONTHS_OR_MINUTES = re.compile(r"[mM]|(?:1|2|3|4|6|12) ?(?:M|mn)")


@lru_cache
def seconds_of(timeframe: str) -> int | None:
    """Return the nominal length of a bar, or None if the spelling is unknown or may mean months or minutes."""
    name = _DECORATION.sub("", unicodedata.normalize("NFKC", timeframe).lower())
    match = re.fullmatch(r"(\d{0,6})(\D+?)(\d{0,6})", name)
    if match is None or (match[1] and match[3]) or is_months_or_minutes(timeframe):
        return None
    unit = _SECONDS.get(match[2]) or (_SECONDS.get(match[2].removesuffix("s")) if len(match[2]) > 2 else None)
    if match[2] == "mn" and match[1]:
        unit = MINUTE  # MetaTrader's month is MN1
    return (unit or 0) * int(match[1] or match[3] or 1) or None


def is_months_or_minutes(timeframe: str) -> bool:
    """Return whether a spelling, such as `1M`, means months to some sources and minutes to others."""
    return _MONTHS_OR_MINUTES.fullmatch(timeframe) is not None


def days_between(timeframe: str) -> tuple[int, int] | None:
    """Return the least and most days between the dates of consecutive bars, allowing for weekends and holidays."""
    seconds = seconds_of(timeframe)
    if seconds is None:
        return None
    days = max(1, seconds // DAY)
    return (days, days + 3) if days < 7 else (days - 2 - days // 25, days + 3 + days // 25)
