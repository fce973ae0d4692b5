"""`tiering load` stores the values that a file means, or refuses it and names the remedy."""

from __future__ import annotations

from datetime import date
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tiering.context import reuse_stores

OHLCV = "open,high,low,close,volume"


@pytest.fixture(scope="module")
def installation(module_settings, tmp_path_factory):
    return FewDatasets.on(without_mongo(module_settings), tmp_path_factory.mktemp("site"), "index_bars")


@pytest.fixture
def load(installation):
    """Load lines into index_bars, and return the selected columns of the new rows, or the error."""

    def loaded(lines, constants, select, *options):
        if lines:
            (installation.directory / "bars").write_text("\n".join(lines) + "\n", encoding="utf-8")
        installation.sql("TRUNCATE hot.index_bars")
        settings = [word for pair in constants.split() for word in ("--set", pair)]
        ran = installation.tiering("load", "bars", "--dataset", "index_bars", *settings, *options)
        if ran.code:
            return " ".join(ran.err.split())
        rows = installation.sql(f"SELECT {select} FROM hot.index_bars ORDER BY ts")
        return [row[0] if len(row) == 1 else row for row in rows]

    with reuse_stores():
        yield loaded


def utc(form):
    return f"to_char(ts AT TIME ZONE 'UTC', '{form}')"


def test_volume_and_amount_are_converted_from_the_units_in_the_header(load):
    stock = [
        "日期,开盘,收盘,最低,最高,成交量(手),成交金额(万)",
        "2024-03-04,10.00,10.20,9.90,10.30,50000,5050.00",
        "2024-03-05,10.20,10.10,10.00,10.40,40000,4080.00",
    ]
    found = load(stock, "symbol=600998 market=CN timeframe=1d source=mine", "volume, amount")
    assert found == [(5_000_000, 50_500_000), (4_000_000, 40_800_000)]
    future = [
        "ts_code,trade_date,pre_close,open,high,low,close,vol,amount",
        "RB2405.SHF,20240304,3790,3780,3800,3740,3760,1200000,4524000.00",
        "RB2405.SHF,20240305,3760,3760,3770,3700,3720,1000000,3735000.00",
    ]
    assert "--map 'vol=volume*N' --map 'amount=amount*N'" in load(future, "timeframe=1d", "amount")
    maps = ("--map", "vol=volume*1", "--map", "amount=amount*10000")
    assert load(future, "timeframe=1d", "volume, amount", *maps)[0] == (1_200_000, 45_240_000_000)


@pytest.mark.slow
def test_a_bar_is_stored_on_the_right_day(load):
    german = [f"Date,{OHLCV}", *(f"2024-03-0{day} 23:00:00+00:00,50.1,50.9,49.8,50.5,1000" for day in (3, 4, 5))]
    found = load(german, "symbol=DEMO market=DE timeframe=1d source=mine", utc("MM-DD HH24"))
    assert found == ["03-04 00", "03-05 00", "03-06 00"]
    assert "--zone Europe/Berlin" in load(german, "symbol=DEMO market=XETRA timeframe=1d source=mine", "ts")
    monthly = [f"date,{OHLCV}", *(f"2024-{day},10.1,10.3,10.0,10.2,200" for day in ("01-31", "02-29", "04-01"))]
    for timeframe in ("1M", "D1", "MN1"):
        found = load(monthly, f"symbol=600998 market=CN timeframe={timeframe} source=mine", utc("MM-DD HH24"))
        assert found == ["01-31 00", "02-29 00", "04-01 00"]


@pytest.mark.slow
def test_a_two_digit_year_is_read_in_the_right_century(load):
    days = ["27-Dec-68", "30-Dec-68", "31-Dec-68", "2-Jan-69", "3-Jan-69"]
    lines = ["Date,Open,High,Low,Close", *(f"{day},104.2,105.0,103.9,104.7" for day in days)]
    found = load(lines, "symbol=OLD market=US timeframe=1d source=mine", utc("YYYY-MM-DD"))
    assert found == ["1968-12-27", "1968-12-30", "1968-12-31", "1969-01-02", "1969-01-03"]


@pytest.mark.slow
def test_a_time_written_as_a_number_is_read(load):
    def times(*cells):
        lines = [f"date,time,{OHLCV}", *(f"{cell},70010,70030,70000,70020,12" for cell in cells)]
        return load(lines, "symbol=cu2405 market=CN timeframe=1m source=mine", utc("DD HH24:MI"))

    night = times("20240305,235800", "20240305,235900", "20240306,100", "20240306,200", "20240306,1500")
    assert night == ["05 15:58", "05 15:59", "05 16:01", "05 16:02", "05 16:15"]
    assert times("20240306,93100", "20240306,93200", "20240306,100000") == ["06 01:31", "06 01:32", "06 02:00"]


@pytest.mark.slow
def test_times_at_a_daylight_saving_change_are_converted_or_refused(load):
    def times(day, *clock):
        lines = [f"datetime,{OHLCV}", *(f"2024-{day} {one},10,11,9,10.{n},{n}" for n, one in enumerate(clock, 1))]
        constants = "symbol=DST market=US timeframe=30m source=mine"
        return load(lines, constants, f"{utc('HH24:MI')}, volume", "--zone", "America/New_York")

    expected = [(one, n) for n, one in enumerate(["04:30", "05:00", "05:30", "06:00", "06:30", "07:00"], 1)]
    assert times("11-03", "00:30", "01:00", "01:30") == expected[:3]
    assert times("11-03", "00:30", "01:00", "01:30", "01:00", "01:30", "02:00") == expected
    assert "line 3: ts '2024-03-10 02:30' does not exist" in times("03-10", "01:00", "02:30", "04:00")


@pytest.mark.slow
def test_no_digit_of_a_price_is_cut_off(load):
    lines = [
        f"date,{OHLCV}",
        "2024-03-04,102.00390625,102.01171875,101.99609375,102.00781250,1500",
        "2024-03-05,NaN,NaN,NaN,NaN,0",
        "2024-03-06,102.01171875,102.05078125,102.00390625,102.04296875,1700",
    ]
    found = load(lines, "symbol=ZT market=US timeframe=1d source=mine", "open")
    assert found == [Decimal("102.00390625"), None, Decimal("102.01171875")]


@pytest.mark.slow
def test_parquet_text_that_is_stored_as_bytes_is_decoded(load, installation):
    columns = {"symbol": [b"ACME"] * 2, "date": [date(2024, 3, 4), date(2024, 3, 5)], "close": [10.5, 10.75]}
    pq.write_table(pa.table(columns), installation.directory / "bars", store_schema=False)
    assert load(None, "market=US timeframe=1d source=mine", "symbol") == ["ACME", "ACME"]


@pytest.mark.slow
def test_json_array_on_one_line_is_loaded_beside_existing_rows(load, installation):
    constants = "symbol=A market=US timeframe=1d source=mine"
    rows = ['{"date": "2024-03-04", "close": 1}', '{"date": "2024-03-05", "close": 2}']
    assert load([f"[{rows[0]}]"], constants, "close") == [1]
    (installation.directory / "bars").write_text(f"[{', '.join(rows)}]")
    settings = [word for pair in constants.split() for word in ("--set", pair)]
    loaded = installation.ok("load", "bars", "--dataset", "index_bars", *settings, "--json").json
    assert (loaded["inserted"], loaded["unchanged"]) == (1, 1)
