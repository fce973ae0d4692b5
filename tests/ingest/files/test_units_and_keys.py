"""Units in names, the comparison of amounts with prices, six-digit dates, and dates as JSON keys."""

import json
import random
import re
import shlex
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

from tests.ingest.files.parsing import prepared, read
from tests.support.seeds import choose_seed
from tiering.errors import SchemaMismatch
from tiering.ingest.files.plan.columns import ColumnOptions, match_columns
from tiering.ingest.files.plan.units import HeaderUnit, parse_unit, trailing_unit
from tiering.ingest.files.plan.values import Notation

DAILY = ("timeframe=1d", "source=x")
US = ("symbol=A", "market=US", *DAILY)


@pytest.fixture
def write(tmp_path):
    def written(*lines):
        (tmp_path / "bars").write_text("\n".join(lines) + "\n")
        return tmp_path / "bars"

    return written


def test_a_unit_that_is_stated_twice_must_agree():
    for text in ("万手; M Shares", "百万元; RMB mn", "百万元 RMB mn", "USD; millions", "mn; millions"):
        assert parse_unit(text) == HeaderUnit(10**6), text
    assert parse_unit("万; 手") == parse_unit("万手; 10k lots") == HeaderUnit(10**4, is_lots=True)
    assert not any(map(parse_unit, ("万元; RMB mn", "万手; 10k shares", "手; M shares")))


@pytest.mark.parametrize(("other", "unit"), [("close", "CR"), ("balance", "")])
def test_cr_means_crores_only_in_bars(other, unit):
    table = [(name, "numeric", False) for name in ("amount", other)]
    mapping = match_columns(["AMOUNT_CR", other], table, ColumnOptions({}, {"AMOUNT_CR": "amount"}), "file", "table")
    assert mapping.input_for("amount").unit == unit


def test_units_that_end_a_name():
    factors = {"TURNOVER_LACS": 10**5, "Value in Rs. Cr": 10**7, "turnoverCrore": 10**7, "总额百万元": 10**6}
    for name, factor in (factors | {"value_mn_usd": 10**6, "qty_000s": 1000}).items():
        assert parse_unit(trailing_unit(name, is_traded=True)) == HeaderUnit(factor), name
    for name in ("vol_1m", "class_b", "top_1000", "总手", "column", "value_usd", "lilacs"):
        assert not trailing_unit(name, is_traded=True), name
    for name in ("width_mm", "balance_cr", "parts_per_million", "重量千克"):
        assert not trailing_unit(name, is_traded=False), name


@pytest.mark.parametrize(
    ("symbol", "market", "price", "average"),
    [
        ("^NDX", "US", 18_000, 18),
        ("399001.SZ", "CN", 10_000, 13),
        ("NVDA", "US", 50, 500),  # adjusted for a split
        ("600999", "CN", 5, 185),
        ("CL", "US", 80, 80_000),  # 1,000 barrels a contract
        ("au2406", "CN", 500, 500_000),
        ("BTCUSDT", "CRYPTO", 60_000, 60),  # a thousandth of a coin
        ("VOD", "UK", 700, 7),  # pence
    ],
)
def test_right_files_with_another_average_price_are_loaded_with_a_note(write, symbol, market, price, average):
    path = write("date,low,high,close,volume,amount", f"2024-03-04,{price - 1},{price + 1},{price},10,{average * 10}")
    (table,) = prepared(path, f"symbol={symbol}", f"market={market}", *DAILY)
    assert [(row["volume"], row["amount"]) for row in table.summary.preview] == [("10", str(average * 10))]
    assert "amount ÷ volume" in str(table.reader.inferred)


@pytest.mark.parametrize(
    ("symbol", "market", "header", "cells", "cause"),
    [
        ("A", "US", "volume,amount", "2000,100", "amount is probably in thousands"),
        ("2330", "TW", "volume,amount", "2,100000", "volume is probably in thousands"),
        ("A", "US", "Volume ('000),amount", "2000,100000", "volume is probably not in thousands"),
        ("600999", "CN", "成交量(股),成交额(元)", "20,100000", "volume is probably in lots"),
    ],
)
def test_a_wrong_factor_is_refused_and_both_options_work(write, symbol, market, header, cells, cause):
    path = write(f"date,close,{header}", f"2024-03-04,50.5,{cells}")
    constants = (f"symbol={symbol}", f"market={market}", *DAILY)
    with pytest.raises(SchemaMismatch, match=cause) as refusal:
        read(path, *constants)
    options = re.match(r"Use --map (.*), or --map (.*) if", refusal.value.hint).groups()
    (fixed,), (kept,) = (read(path, *constants, maps=dict([shlex.split(text)[0].split("=")])) for text in options)
    assert (fixed["volume"], fixed["amount"]) == (2000, 100_000) != (kept["volume"], kept["amount"])


@pytest.mark.parametrize(("order", "form"), [("ymd", "%y%m%d"), ("dmy", "%d%m%y"), ("mdy", "%m%d%y")])
def test_six_digit_dates(write, order, form):
    chance = random.Random(choose_seed())
    for _ in range(5):
        first = datetime(1990, 1, 1, tzinfo=UTC) + timedelta(days=chance.randrange(13_000))
        days = [first + timedelta(days=n) for n in range(70)]
        path = write("date,close", *(f"{day:{form}},1" for day in days))
        assert [row["ts"] for row in read(path, *US, notation=Notation(order=order))] == days
        with suppress(SchemaMismatch):  # some ranges fit two orders
            assert [row["ts"] for row in read(path, *US)] == days


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        (["date,close", *(f"2011{month:02},1" for month in range(1, 13))], "a year and a month"),
        (["date,close", "30223,1", "130223,1"], "lost a leading zero"),
        (['{"2024-03-04": {"close": 1}, "2024-03-04": {"close": 2}}'], "is repeated"),
        (["2024-03-04,1", "date,close", "2024-03-05,2"], "no header"),
    ],
)
def test_doubtful_files_are_refused(write, lines, cause):
    with pytest.raises(SchemaMismatch, match=cause):
        read(write(*lines), *US)


def test_json_with_dates_as_keys_as_pandas_writes_it(write):
    expected = read(write("date,open,close", "2024-03-04,1.5,2.5", "2024-03-05,,3.5"), *US)
    by_row = {"2024-03-04T00:00:00.000": {"open": 1.5, "close": 2.5}, "2024-03-05T00:00:00.000": {"close": 3.5}}
    by_column = {"open": {"1709510400000": 1.5}, "close": {"1709510400000": 2.5, "1709596800000": 3.5}}
    for document in (by_row, by_column):
        assert read(write(json.dumps(document)), *US) == expected


@pytest.mark.parametrize("header", ["日期,收盘,开盘,高,低,交易量,涨跌幅", "Date,Price,Open,High,Low,Vol.,Change %"])
def test_the_unit_of_an_index_from_investing_is_asked_for(write, header):
    path = write(header, "2021-01-04,5260,5210,5280,5190,211.71K,1.08%")
    index = ("symbol=000300.SH", "market=CN", "timeframe=1d")
    with pytest.raises(SchemaMismatch, match="<multiplier>"):
        read(path, *index)
    assert read(path, *index, maps={header.split(",")[5]: "volume*100000"})[0]["volume"] == 21_171_000_000
    assert read(path, "symbol=600519", *index[1:])[0]["volume"] == 211_710


@pytest.mark.parametrize(
    "lines",
    [
        ("date,code,low,high,close,volume,amount,adjustflag", "2024-03-04,sh.600999,99,103,101,2000,20000,1"),
        ("日期,股票代码,最低,最高,收盘,成交量,成交额,振幅,换手率", "2024-03-04,600999,985,1025,1005,20,20000,4,1"),
    ],
    ids=["BaoStock, adjusted by 10.1", "AKShare, adjusted by 100.5"],
)
def test_adjusted_prices_do_not_override_a_sources_units(write, lines):
    with pytest.raises(SchemaMismatch, match="as adjusted prices can") as refusal:
        read(write(*lines), "timeframe=1d")
    options = shlex.split(re.search(r"Use (.*) for adjusted", refusal.value.hint)[1])
    (row,) = read(write(*lines), "timeframe=1d", maps=dict(option.split("=") for option in options[1::2]))
    assert (row["volume"], row["amount"]) == (2000, 20_000)
