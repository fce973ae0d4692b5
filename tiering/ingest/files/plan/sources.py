"""The column names and units of known data sources. To support a new source, add an entry to `SOURCES`.

Names are in the normalised form of `normalise_header`: lower case, without spaces, punctuation or a unit in brackets.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

DATES = (
    *("date", "tradedate", "tradingdate", "tradingday", "day", "日期", "交易日期", "交易日"),
    *("datetime", "timestamp", "candlebegintime", "windowstart", "opentime", "unix", "unixtime"),
    *("gmttime", "localtime", "日期时间", "日期時間", "時間"),
    *("时间", "交易时间", "t"),
)
"""The header names of the time column, best first. The first eight can be combined with a separate time-of-day
column.
"""

TIMES = ("time", "tradetime", "hhmm", "hhmmss", "时间", "交易时间", "時間")

INDEX_NAMES = ("", "index", "indexlevel0", "unnamed:0")
"""The header names that pandas writes for an index without a name."""

PRICES = ("open", "high", "low", "close")
TRADED = ("volume", "amount")

LAST_PRICES = ("last", "lastprice", "最新价", "price")
"""Column names that are taken as the closing price if the file has no explicit close column."""

ALIASES: Mapping[str, tuple[str, ...]] = {
    "ts": (*DATES, "time", "tradetime"),
    "symbol": (
        *("ticker", "tscode", "code", "stockcode", "stocksymbol", "instrument", "secucode", "thscode", "fullsymbol"),
        "stock",
        *("股票代码", "证券代码", "代码", "合约代码"),
    ),
    "market": ("市场",),
    "timeframe": ("period", "interval", "freq", "frequency", "per", "周期"),
    "source": ("datasource", "数据来源", "数据源"),
    "open": ("openprice", "开盘", "开盘价", "開盤", "開盤價", "今开", "o"),
    "high": ("highprice", "最高", "最高价", "最高價", "高", "h"),
    "low": ("lowprice", "最低", "最低价", "最低價", "低", "l"),
    "close": ("closeprice", "closelast", "收盘", "收盘价", "收盤", "收盤價", "c", *LAST_PRICES),
    "volume": ("vol", "tradevolume", "sharestraded", "成交量", "交易量", "总手", "v"),
    "amount": ("成交额", "成交金额", "成交額", "成交金額", "金额", "amt", "money", "quotevolume", "quoteassetvolume"),
}
"""Maps each table column to other header names that mean the same, best first."""

SIMILAR: Mapping[str, str] = {
    "ts": r"time|hour|minute|^(?:min|hm|hms)$|时间|时刻|分钟",
    "volume": r"vol(?!at)|qty|quantity|shares|量$|股数|股數|手数",
    "amount": r"amo?u?n?t|turnover|notional|^value$|trade.*value|成交.*[额額]|交易.*[额額]",
}
"""Maps each table column to a pattern for unrecognized header names that might be meant for that column."""

INDICATOR = (
    r"(?<![a-z])(?:[sew]?ma|mavg|avg|rsi|macd|dif|dea|kdj|atr|adx|cci|obv|mfi|roc|sar|bb|boll|bollinger|stoch|signal"
    r"|std|ratio|rate|ret|returns?|volatility|pct)(?![a-z])|均线|均量|量比|率|%"
)
"""A pattern for the names of columns that are computed from bars."""

CHINESE_WORDS = (
    *("日期", "时间", "代码", "名称", "开盘", "收盘", "最高", "最低"),
    *("成交", "数据", "来源", "股票", "证券", "市场"),
)
"""A Chinese market data file contains at least one of these words."""

EXTRAS = frozenset(
    (
        *("adjclose", "adjustedclose"),
        *("dividends", "dividendamount", "stocksplits", "splitcoefficient", "capitalgains"),
        *("preclose", "prevclose", "previousclose", "change"),
        *("change%", "changepercent", "pctchg", "pctchange", "changepct"),
        *("turn", "turnover", "turnoverrate"),
        *("outstandingshare", "amplitude", "transactions", "trades", "numberoftrades"),
        *("count", "n", "vw", "vwap", "tradestatus", "isst", "adjustflag", "pettm"),
        *("pbmrq", "psttm", "pcfncfttm"),
        *("tickvol", "spread", "openint", "openinterest", "closetime", "takerbuybaseassetvolume", "ignore"),
        *("takerbuyquoteassetvolume", "takerbuyvolume", "takerbuyquotevolume", "name", "fullsymbol", "createdat"),
        *("updatedat", "version", "id", "", "index", "unnamed:0", "indexlevel0", "currency"),
        *("振幅", "涨跌幅", "涨跌额", "涨幅", "涨跌", "换手率", "换手", "换手%", "换手率%"),
        *("成交次数", "成交笔数", "前收盘", "前收盘价"),
        *("昨收", "名称", "简称", "股票名称", "证券名称", "证券简称", "均价", "总市值", "流通市值", "序号", "复权状态"),
    )
)
"""Header names that are recognized, but that no dataset stores. Such columns are skipped with a notice."""


@dataclass(frozen=True, slots=True)
class SourceFormat:
    """Describes the files of one market data vendor, so that `tiering load` can recognize and read them.

    Attributes:
        name: the value for `--source-kind`, and the default for the `source` column.
        signature: the set of columns that identifies this source.
        columns: aliases that apply only to this source.
        volume, amount: the multipliers to shares and yuan. They apply only in market CN.
        units_hold_for: the kinds of price bars for which these multipliers are certain. For other bars, the units must
            be inferred from the prices or given by the user.
        market: the only market that the source covers; empty if it covers several.
        positions: the column names of files without a header.
        begins: a regular expression for the first value of a file without a header.
        abbreviates: whether the vendor abbreviates volumes, as in 211.71K, whatever their unit.
    """

    name: str
    signature: tuple[str, ...] = ()
    columns: Mapping[str, str] = field(default_factory=dict)
    volume: int = 1
    amount: int = 1
    units_hold_for: Literal["all", "daily", "stocks", "none"] = "all"
    market: str = ""
    positions: tuple[str, ...] = ()
    begins: str = ""
    abbreviates: bool = False


SOURCES = (
    SourceFormat("akshare", ("日期", "股票代码", "成交量", "振幅", "换手率"), volume=100, market="CN"),
    SourceFormat("akshare", ("日期", "成交量", "振幅", "涨跌额", "换手率"), volume=100),  # also used for HK and US
    # Tushare documents lots and thousands for weekly and monthly indices too, but its files have shares and yuan.
    SourceFormat(
        "tushare", ("tscode", "tradedate", "vol"), volume=100, amount=1_000, units_hold_for="daily", market="CN"
    ),
    SourceFormat("baostock", ("code", "adjustflag"), market="CN"),
    SourceFormat("sina", ("outstandingshare", "turnover"), market="CN"),
    SourceFormat("eastmoney", ("总手", "金额"), units_hold_for="none", market="CN"),  # 总手 is shares in some programs
    SourceFormat("tdx", units_hold_for="stocks", market="CN"),
    SourceFormat("netease", ("日期", "前收盘", "成交金额"), units_hold_for="stocks", market="CN"),
    SourceFormat("wind", ("代码", "简称", "日期"), market="CN"),
    SourceFormat("yahoo", ("adjclose",), units_hold_for="stocks"),
    SourceFormat("yahoo", ("dividends", "stocksplits"), units_hold_for="stocks"),
    SourceFormat(
        "investing", ("date", "price", "change%"), {"price": "close"}, units_hold_for="stocks", abbreviates=True
    ),
    SourceFormat("investing", ("日期", "收盘", "交易量", "涨跌幅"), units_hold_for="stocks", abbreviates=True),
    SourceFormat("polygon", ("windowstart", "transactions")),
    SourceFormat("stooq", ("ticker", "per", "openint")),
    SourceFormat("metatrader", ("tickvol", "spread")),
    SourceFormat(
        "binance",
        ("opentime", "closetime"),
        market="CRYPTO",
        begins=r"\d{13}|\d{16}",
        positions=(
            *("opentime", "open", "high", "low", "close", "volume", "closetime", "quoteassetvolume", "trades"),
            *("takerbuyvolume", "takerbuyquotevolume", "ignore"),
        ),
    ),
    SourceFormat("platform", ("fullsymbol", "tradedate", "datasource"), market="CN"),
    SourceFormat("plain"),
)
"""The known vendors' file formats. The first whose columns match is used. `plain` applies no units or constants."""

KINDS = tuple(dict.fromkeys(source.name for source in SOURCES))
