"""Sample files in the formats of twenty sources and spreadsheets, with invented numbers, all give the same bars."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import pytest

from tests.ingest.files.parsing import PRICES, TARGET, read
from tiering import errors
from tiering.ingest.files.api import validate_file, validate_files
from tiering.ingest.files.plan.columns import ColumnOptions
from tiering.ingest.files.plan.values import Notation, parse_notation

SAMPLES = Path(__file__).parent / "samples"

BARS = [
    ("10.11", "10.45", "10.02", "10.32", 1234500, "12740123.45"),
    ("10.30", "10.41", "10.05", "10.10", 998700, "10186740.00"),
    ("10.08", "10.20", "9.88", "9.95", 1500200, "15001999.80"),
    ("9.95", "10.33", "9.91", "10.28", 2100000, "21420000.50"),
    ("10.25", "10.25", "9.70", "9.77", 1890300, "18751776.00"),
]
DAYS = [datetime(2024, 1, day, tzinfo=UTC) for day in (2, 3, 4, 5, 8)]
MINUTES = [datetime(2024, 1, 5, 1, 31 + n, tzinfo=UTC) for n in range(5)]
FIVES = [datetime(2024, 1, 5, 1, 35 + 5 * n, tzinfo=UTC) for n in range(3)]
HOURS = [datetime(2025, 1, 1, n, tzinfo=UTC) for n in range(3)]

CN = ("market=CN", "timeframe=1d")
CN_SOURCE = {"market": "CN", "timeframe": "1d", "source": "x"}
US = ("market=US", "timeframe=1d", "symbol=ACME")
CRYPTO = ("market=CRYPTO", "timeframe=1h", "symbol=ABCUSDT")


def assert_bars(name: str, options: tuple[str, ...], times: list[datetime], zone: str = "", step: str = "0.01") -> None:
    """Assert that a file contains the expected bars. `step` is the precision of its amounts."""
    rows = sorted(read(SAMPLES / name, *options, zone=zone), key=lambda row: row["ts"])
    if name == "history_k_data.csv":
        suspended = rows.pop()
        assert (suspended["close"], suspended["volume"], suspended["amount"]) == (Decimal("9.77"), None, None)
    assert [row["ts"] for row in rows] == times
    for row, (*prices, volume, amount) in zip(rows, BARS, strict=False):
        assert [row[column] for column in PRICES] == list(map(Decimal, prices))
        assert row.get("volume") in (volume, None)
        assert row.get("amount") is None or abs(row["amount"] - Decimal(amount)) < Decimal(step)
    assert [row["volume"] for row in rows[1:]] == [bar[4] for bar in BARS[1 : len(rows)]]
    assert {row["symbol"] for row in rows} <= {"600999", "000002", "ACME", "ABCUSDT"}


@pytest.mark.parametrize(
    "name",
    [
        *("d_mon.csv", "d_us2.csv", "d_uk2.csv", "d_us.csv", "own_cn_date.csv", "d_serial.csv"),
        *("own_utf16.txt", "own.xlsx", "own_blank_end.csv", "own_blank_commas.csv", "own_semicolon.csv"),
        *("own_floatvol.csv", "own_thousands.csv", "own_nan.csv", "own_zeros_lost.csv", "stock_daily_quotes.csv"),
    ],
)
def test_native_columns_in_any_notation(name: str) -> None:
    assert_bars(name, (), DAYS)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, CN) for name in ("SH#600999.txt", "600999.SH.xlsx", "600999_akshare.csv", "600999_idx.csv")),
        *((name, CN) for name in ("ak_renamed.csv", "bs_renamed.csv", "history_k_data.csv")),
        ("sh600999.csv", (*CN, "symbol=600999")),
        *((name, US) for name in ("ACME.csv", "ACME_history.csv", "yf_renamed.csv", "ACME.parquet")),
        ("ACME_download.csv", US[:2]),
        ("ACME_renamed.parquet", US),
        ("2024-01-05.csv", US[:2]),
        ("2024-01-05.csv.gz", US[:2]),
    ],
)
def test_sources_are_recognised_by_their_columns(name: str, options: tuple[str, ...]) -> None:
    assert_bars(name, (*options, "source=x"), DAYS)


@pytest.mark.parametrize("name", ["600999.SH.csv", "tushare_renamed.csv", "600999.xls"])
def test_lots_and_thousands_are_converted(name: str) -> None:
    options = (*CN, "source=x", *(["symbol=600999"] if name == "600999.xls" else []))
    assert_bars(name, options, DAYS, step="1")


def test_unknown_column_beside_complete_prices_is_skipped(tmp_path: Path) -> None:
    header, *lines = (SAMPLES / "ACME.csv").read_text().splitlines()

    def with_column(cell: str) -> Path:
        (tmp_path / "ACME.csv").write_text(
            "\n".join([f"{header},Mine", *(f"{line},{cell}" for line in (*lines, "Source: Yahoo,,,,,,"))])
        )
        return tmp_path / "ACME.csv"

    for cell in ("checked on day 2", "除权", "-1.5", "USD 3", "09:30", ""):
        assert read(with_column(cell), *US, "source=x") == read(SAMPLES / "ACME.csv", *US, "source=x")


def test_worksheet_of_notes_is_skipped_and_reported() -> None:
    assert_bars("with_notes.xlsx", (*CN, "source=x"), DAYS)
    (table,) = validate_file(SAMPLES / "with_notes.xlsx", TARGET, ColumnOptions(CN_SOURCE), Notation())
    assert table.reader.sheet.notes == ("Read me",)


def test_magnitude_suffixes_of_volumes_are_expanded() -> None:
    rows = read(SAMPLES / "ACME Historical Data.csv", *US)
    assert sorted((row["ts"], row["volume"]) for row in rows) == list(
        zip(DAYS, (1230000, 1000000, 1500000, 2100000, 1890000), strict=True)
    )
    assert {row["source"] for row in rows} == {"investing"}


@pytest.mark.parametrize(
    ("name", "zone"), [("own_time_utc8.csv", "UTC+8"), ("own_time_0800.csv", "+08:00"), ("z_utc08.csv", "UTC+08:00")]
)
def test_offsets_have_the_iso_8601_sign(name: str, zone: str) -> None:
    assert_bars(name, (), MINUTES, zone=zone)
    assert_bars(name, (), MINUTES)  # market CN defaults to Beijing time


def test_cst_is_rejected_without_a_zone_option() -> None:
    with pytest.raises(errors.SchemaMismatch) as refused:
        read(SAMPLES / "own_cst.csv")
    assert "China Standard Time (+08:00) or Central Standard Time of North America (-06:00)" in refused.value.cause
    assert "--zone +08:00 or --zone -06:00" in refused.value.hint
    assert_bars("own_cst.csv", (), MINUTES, zone="+08:00")
    rows = read(SAMPLES / "own_cst.csv", zone="America/Chicago")
    assert rows[0]["ts"] == MINUTES[0] + timedelta(hours=14)


def test_bars_of_minutes_and_hours() -> None:
    assert_bars("history_5m.csv", ("market=CN", "timeframe=5m", "source=x"), FIVES)
    assert_bars("binance_renamed.csv", (*CRYPTO, "source=x"), HOURS)


def test_fractional_volume_is_refused_unless_it_is_rounded() -> None:

    for name, begin in (("ABCUSDT-1h-2024-12.csv", HOURS[0] - timedelta(days=1)), ("ABCUSDT-1h-2025-01.csv", HOURS[0])):
        with pytest.raises(errors.SchemaMismatch, match="volume '1234.50000000' is not a valid bigint.*whole.*--map"):
            read(SAMPLES / name, *CRYPTO)
        rows = read(SAMPLES / name, *CRYPTO, notation=parse_notation("", "", None, True))
        assert [(row["ts"], row["volume"]) for row in rows][0] == (begin, 1235)
        assert rows[0]["amount"] == Decimal("12740123.45")


def test_negative_adjusted_prices_are_reported(tmp_path: Path) -> None:

    (table,) = validate_file(SAMPLES / "qfq.csv", TARGET, ColumnOptions({}), Notation())
    assert table.summary.rows == 12
    assert table.summary.violations == {"open, high, low and close are above zero and finite": (6, [2, 4, 6, 8, 10])}


FIRST = (Decimal("10.11"), Decimal("10.45"), Decimal("10.02"), Decimal("10.32"))


@pytest.mark.parametrize(
    ("options", "text", "volume"),
    [
        (US, "Date,Open,High,Low,Close,Volume\n2024-01-02,10.11,10.45,10.02,10.32,1234500\n", 1234500),  # Stooq
        (
            ("market=US",),
            "<TICKER>,<PER>,<DATE>,<TIME>,<OPEN>,<HIGH>,<LOW>,<CLOSE>,<VOL>,<OPENINT>\n"
            "ACME.US,D,20240102,000000,10.11,10.45,10.02,10.32,1234500,0\n",
            1234500,
        ),
        (US, "timestamp,open,high,low,close,volume\n2024-01-02,10.1100,10.4500,10.0200,10.3200,1234500\n", 1234500),
        (
            US,  # MetaTrader
            "<DATE>\t<OPEN>\t<HIGH>\t<LOW>\t<CLOSE>\t<TICKVOL>\t<VOL>\t<SPREAD>\n"
            "2024.01.02\t10.11\t10.45\t10.02\t10.32\t5120\t1234500\t2\n",
            1234500,
        ),
        (US, "time,open,high,low,close,Volume\n1704153600,10.11,10.45,10.02,10.32,1234500\n", 1234500),  # TradingView
        (
            US,
            '\ufeff"日期","收盘","开盘","高","低","交易量","涨跌幅"\n'
            '"2024年1月2日","10.32","10.11","10.45","10.02","1.23M","1.07%"\n',
            1230000,
        ),
        (
            CN,  # NetEase
            "日期,股票代码,名称,收盘价,最高价,最低价,开盘价,前收盘,涨跌额,涨跌幅,换手率,成交量,成交金额,总市值,流通市值,成交笔数\n"
            "2024-01-02,'600999,招商证券,10.32,10.45,10.02,10.11,10,0.32,3.2,0.1,1234500,12740123.45,1,1,None\n",
            1234500,
        ),
    ],
    ids=["Stooq", "Stooq ASCII", "Alpha Vantage", "MetaTrader", "TradingView", "Investing.com", "NetEase"],
)
def test_sources_without_a_sample(tmp_path: Path, options: tuple[str, ...], text: str, volume: int) -> None:
    path = tmp_path / "bars.csv"
    path.write_text(text, encoding="utf-8")
    (row,) = read(path, *options, "source=x")
    assert (row["ts"], row["volume"]) == (DAYS[0], volume)
    assert tuple(row[column] for column in PRICES) == FIRST
    assert row["symbol"] in ("ACME", "600999")


def test_minutes_of_other_sources(tmp_path: Path) -> None:
    path = tmp_path / "bars.csv"
    path.write_text("<DATE>\t<TIME>\t<CLOSE>\n2024.01.05\t09:31:00\t10.32\n")
    options = ("symbol=600999", "market=CN", "timeframe=1m", "source=x")
    assert read(path, *options)[0]["ts"] == MINUTES[0]
    path.write_text(
        "时间,开盘,收盘,最高,最低,涨跌幅,涨跌额,成交量,成交额,振幅,换手率\n2024-01-05 09:31:00,1,1,1,1,0,0,5,500,0,0\n"
    )
    (row,) = read(path, *options)
    assert (row["ts"], row["volume"], row["amount"]) == (MINUTES[0], 500, 500)
    path.write_text("Datetime,Close\n2024-01-05 09:31:00-05:00,10.32\n")
    assert read(path, *options)[0]["ts"] == MINUTES[0] + timedelta(hours=13)


def test_ambiguous_volume_unit_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "600999.csv"
    path.write_text("日期,开盘,收盘,最高,最低,成交量\n2024-01-02,10.11,10.32,10.45,10.02,12345\n")
    with pytest.raises(errors.SchemaMismatch, match=r"成交量 could be in shares or in lots.*成交量=volume\*100"):
        read(path, *CN, "source=x")
    (tables,) = validate_files([path], TARGET, ColumnOptions(CN_SOURCE, {"成交量": "volume*100"}), Notation())
    assert tables[0].summary.preview[0]["volume"] == "1234500"


def test_lots_apply_only_in_market_cn(tmp_path: Path) -> None:
    path = tmp_path / "bars.csv"
    head = "日期,开盘,收盘,最高,最低,成交量,成交额,振幅,涨跌幅,涨跌额,换手率"
    path.write_text(f"{head}\n2024-01-05,300,301,302,299,1000,300500,0,0,0,0\n")
    (row,) = read(path, "market=HK", "symbol=700", "timeframe=1d")
    assert (row["symbol"], row["volume"]) == ("00700", 1000)
    with pytest.raises(errors.SchemaMismatch, match="missing column: market"):
        read(path, "symbol=700", "timeframe=1d")
    path.write_text("ts_code,trade_date,open,high,low,close,vol,amount\n00700.HK,20240105,1,1,1,1,5,5\n")
    with pytest.raises(errors.SchemaMismatch, match=r"symbol.*00700\.HK.*expected a six-digit code"):
        read(path, "timeframe=1d")
