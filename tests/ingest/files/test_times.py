"""The day of daily bars, two-digit years, times as numbers and changes of clocks. A failure prints its seed."""

from __future__ import annotations

import random
from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.ingest.files.parsing import prepared, read
from tests.support.seeds import choose_seed
from tiering import errors
from tiering.ingest.files import text
from tiering.ingest.files.plan import clocks, dates, timeframes
from tiering.ingest.files.plan.names import ParseError
from tiering.ingest.files.plan.values import parse_notation

NEW_YORK = ZoneInfo("America/New_York")


@pytest.fixture
def chance():
    return random.Random(choose_seed())


@pytest.fixture
def times(tmp_path):
    """Load a column of times, and return them as UTC text."""

    def load(cells, timeframe, market="US", header="date", **options):
        path = tmp_path / "bars.csv"
        path.write_text(f"{header},close\n" + "".join(f"{cell},1.5\n" for cell in cells))
        rows = read(path, "symbol=A", f"market={market}", f"timeframe={timeframe}", "source=x", **options)
        return [f"{row['ts']:%Y-%m-%d %H:%M:%S.%f}".removesuffix(".000000").removesuffix(" 00:00:00") for row in rows]

    return load


def notation(zone=None, is_rounded=False, **options):
    return parse_notation("", "", zone, is_rounded, **options)


@pytest.mark.parametrize(
    ("spellings", "seconds"),
    [
        ("1d D D1 1D day Daily 1day 1-day EOD 日线 日K 日K线 PERIOD_D1 K_DAY", 86_400),
        ("1W W1 w 1wk weekly W-FRI 周线 週線 7d", 7 * 86_400),
        ("MN1 MN 1mo 1Mon monthly 月线", 30 * 86_400),
        ("1m M1 1min 1T 1分钟 60s", 60),
        ("15M M15 15mins 15mn", 900),
        ("H4 4h 4hours 240m", 14_400),
        ("1M M m 3M 60 tick ms", None),
    ],
)
def test_spellings_of_timeframes(spellings, seconds):
    assert {name: timeframes.seconds_of(name) for name in spellings.split()} == dict.fromkeys(
        spellings.split(), seconds
    )


@pytest.mark.parametrize("timeframe", ["1M", "D1", "MN1", "W1", "1Q", "101", "每个交易日"])
def test_dates_stay_dates_in_every_timeframe(times, timeframe):
    assert times(["2024-01-31", "2024-04-01 00:00:00"], timeframe, "CN") == ["2024-01-31", "2024-04-01"]


def test_times_decide_whether_1m_in_upper_case_is_minutes(times):
    cells = ["2024-01-31 09:31", "2024-01-31 09:32"]
    assert times(cells, "1M", "CN") == times(cells, "1m", "CN") == ["2024-01-31 01:31:00", "2024-01-31 01:32:00"]
    assert times(["2024-01-31 15:00", "2024-02-29 15:00"], "1M", "CN") == ["2024-01-31", "2024-02-29"]
    late = [f"{date(2020, 1, 1) + timedelta(days)}" for days in range(300)] + ["2024-01-31 09:31"]
    assert times(late, "tick", "CN")[-1] == "2024-01-31 01:31:00"


def test_daily_bars_keep_their_day_in_any_zone(times, chance):
    exchanges = {"CN": "Asia/Shanghai", "US": "America/New_York", "DE": "Europe/Berlin", "AU": "Australia/Sydney"}
    for market, name in exchanges.items():
        days = [date(2001, 10, 1) + timedelta(chance.randrange(9000)) for _ in range(30)]
        local = [datetime.combine(day, chance.choice([time(), time(10), time(15)]), ZoneInfo(name)) for day in days]
        forms = [lambda one: one, lambda one: one.astimezone(UTC), lambda one: int(one.timestamp())]
        assert times([chance.choice(forms)(one) for one in local], "1d", market) == [*map(str, days)]


def test_day_that_depends_on_an_unknown_zone_is_refused(times):
    with pytest.raises(errors.SchemaMismatch, match="line 2.*exchange's time zone.*--zone"):
        times(["2024-03-03 23:00:00+00:00"], "1d", "XETRA")
    assert times(["2024-03-03 23:00:00+00:00"], "1d", "XETRA", zone="Europe/Berlin") == ["2024-03-04"]
    with pytest.raises(errors.SchemaMismatch, match="Sunday, 2024-03-03, or in UTC that of 2024-03-04.*--zone UTC"):
        times(["2024-03-03 16:00:00"], "1d", "CN")
    assert times(["2024-03-03 16:00:00"], "1d", "CN", zone="UTC") == ["2024-03-04"]
    assert times(["2024-03-03 16:00:00"], "1d", "CN", zone="Asia/Shanghai") == ["2024-03-03"]


@pytest.mark.parametrize("word", ["now", "today", "yesterday", "tomorrow"])
def test_words_for_the_present_are_refused(times, word):
    with pytest.raises(errors.SchemaMismatch, match="not a valid timestamp"):
        times([word], "1d")


def test_two_digit_years_are_read_right_or_refused(chance):
    read_right = 0
    for _ in range(60):
        first = date(1935, 1, 1) + timedelta(chance.randrange(33_000))
        days = [first + timedelta(n) for n in range(0, chance.choice([60, 600, 20_000]), chance.choice([1, 11]) ** 2)]
        days = [day for day in days[:200] if day.weekday() < 5 and day.year < 2030]
        texts = [f"{day.day}-{day:%b-%y}" for day in days]
        try:
            first_year = dates.choose_first_year(texts, "")
        except ParseError:
            assert days[-1].year < 1969
            continue
        assert [dates.parse_timestamp(text, first_year=first_year).local.date() for text in texts] == days
        read_right += 1
    assert read_right > 40


def test_century_is_decided_by_the_whole_file(times):
    days = [date(2024, 1, 2) - timedelta(days=91 * n) for n in range(300)]
    assert times([f"{day:%d-%b-%y}" for day in days], "1d") == [*map(str, days)]
    with pytest.raises(errors.SchemaMismatch, match="4-Jan-55 could be in 1955 or 2055.*--first-year 1955"):
        times(["4-Jan-55"], "1d")
    assert times(["4-Jan-55"], "1d", notation=notation(first_year=1955)) == ["1955-01-04"]


def test_times_as_numbers_are_read_right_or_refused(chance):
    read_right = 0
    for _ in range(300):
        width = chance.choice([4, 6, 9])
        step = chance.choice([1, 5, 30, 60])
        first = chance.choice([0, chance.randrange(0, 1440, step)])
        minutes = [(first + n * step) % 1440 for n in range(chance.randrange(2, 30))]
        numbers = [str(int(f"{minute // 60:02}{minute % 60:02}00000"[:width])) for minute in minutes]
        try:
            chosen = clocks.choose_width(numbers, step * 60)
        except ParseError:
            assert max(minutes) < 60 or step == 60
            continue
        assert [clocks.parse_clock_number(one, chosen) for one in numbers] == [
            timedelta(minutes=one) for one in minutes
        ]
        read_right += 1
    assert read_right > 200


def test_times_as_numbers(times):
    def load(*numbers, **options):
        found = times([f"20240306,{one}" for one in numbers], "1m", header="date,time", zone="UTC", **options)
        return [one[11:] for one in found]

    assert load(931, 932) == load("93100.0", "93200.0") == load(93100000, 93200000) == ["09:31:00", "09:32:00"]
    assert load("95.900", "100.000") == ["09:59:00", "10:00:00"]
    assert load(*[100] * 300, 93100)[0] == "00:01:00"
    for day in ("20240306", "6 Mar 2024", "45357", "2024年3月6日"):
        assert times([f"{day} 93100"], "1m", zone="UTC") == ["2024-03-06 09:31:00"]
    with pytest.raises(errors.SchemaMismatch, match=r"15:00:00 \(HHMM\) or 0:15:00 \(HHMMSS\).*--time-format hhmmss"):
        load(100, 200, 1500)
    assert load(100, 1500, notation=notation(UTC, time_format="hhmmss")) == ["00:01:00", "00:15:00"]
    with pytest.raises(errors.SchemaMismatch, match="line 3.*expected a time of day as HHMMSS"):
        load(34200, 34260)


@pytest.mark.parametrize("first", [2403060931, 240306093100, 2024030609, 2024030693100])
def test_calendar_digits_are_not_taken_for_unix_times(times, first):
    with pytest.raises(errors.SchemaMismatch, match="could be 2024-03-06 09.* or the Unix time.*--time-format unix"):
        times([first, first + 1], "1m")
    assert len(times([first, first + 1], "1m", notation=notation(time_format="unix"))) == 2


def test_nanoseconds_are_not_cut_in_silence(times, tmp_path):
    for cell in ("2024-03-06 09:31:00.1234567", "1709717460123456700"):
        with pytest.raises(errors.SchemaMismatch, match="line 2.*would be rounded to microseconds.*--round"):
            times([cell], "tick", zone="UTC")
        assert times([cell], "tick", notation=notation(UTC, is_rounded=True)) == ["2024-03-06 09:31:00.123457"]


def test_separate_date_and_time_columns_of_parquet(tmp_path):
    pq.write_table(pa.table({"date": [datetime(2024, 3, 6)], "time": [time(9, 31)], "close": [1]}), tmp_path / "a.pq")
    (row,) = read(tmp_path / "a.pq", "symbol=A", "market=US", "timeframe=1m", "source=x", zone="UTC")
    assert row["ts"] == datetime(2024, 3, 6, 9, 31, tzinfo=UTC)


@pytest.mark.parametrize("rounds", [3, pytest.param(60, marks=pytest.mark.slow)])
def test_repeated_hour_follows_the_order_of_each_series(tmp_path, chance, rounds):
    changes = {
        "America/New_York": datetime(2024, 11, 3, 6, tzinfo=UTC),
        "Europe/Berlin": datetime(2041, 10, 27, 1, tzinfo=UTC),
        "Australia/Lord_Howe": datetime(2024, 4, 6, 15, tzinfo=UTC),  # by half an hour
    }
    for _ in range(rounds):
        (zone, change) = chance.choice(list(changes.items()))
        step = chance.choice([5, 15, 30])
        bars = [
            (symbol, change + timedelta(minutes=minute))
            for symbol in "ABC"
            for minute in range(-60 * chance.randrange(2, 9), 60 * chance.randrange(2, 9), step)
        ]
        bars.sort(key=chance.choice([lambda bar: bar, lambda bar: bar[::-1]]), reverse=chance.random() < 0.5)
        form = chance.choice(["%Y-%m-%d %H:%M", "%d %b %Y %I:%M %p"])
        lines = [f"{symbol},{instant.astimezone(ZoneInfo(zone)):{form}},1.5\n" for symbol, instant in bars]
        (tmp_path / "bars.csv").write_text("symbol,ts,close\n" + "".join(lines))
        rows = read(tmp_path / "bars.csv", "market=X", f"timeframe={step}m", "source=x", zone=zone)
        assert [(row["symbol"], row["ts"]) for row in rows] == bars


@pytest.mark.slow
def test_repeated_hour_that_spans_two_blocks(tmp_path):
    instants = [datetime(2024, 11, 3, 4, tzinfo=UTC) + timedelta(minutes=minute) for minute in range(240)]
    padding = "x" * (text.BLOCK_BYTES // 120)
    lines = [f"{instant.astimezone(NEW_YORK):%Y-%m-%d %H:%M},1.5,{padding}\n" for instant in instants]
    (tmp_path / "bars.csv").write_text("ts,close,remark\n" + "".join(lines))
    rows = read(tmp_path / "bars.csv", "symbol=A", "market=US", "timeframe=1m", "source=x", zone=NEW_YORK.key)
    assert [row["ts"] for row in rows] == instants


def test_one_pass_of_a_repeated_hour(times):
    def load(*clock, timeframe="30m", **options):
        found = times([f"2024-11-03 {one}" for one in clock], timeframe, notation=notation(NEW_YORK, **options))
        return [one[11:16] for one in found]

    assert load("00:30", "01:00", "01:30") == ["04:30", "05:00", "05:30"]
    assert load("02:00", "01:30", "01:00") == ["07:00", "06:30", "06:00"]
    assert load("00:00", "01:00", "01:00", timeframe="1h") == ["04:00", "05:00", "06:00"]
    for unclear in (("01:30",), ("00:30", "01:00", "01:30", "02:00"), ("00:30", "01:00", "01:00", "01:30", "02:00")):
        with pytest.raises(errors.SchemaMismatch, match="occurs twice in America/New_York.*--repeated-hour"):
            load(*unclear)
    assert (load("01:30", repeated_hour="first"), load("01:30", repeated_hour="second")) == (["05:30"], ["06:30"])


@pytest.mark.parametrize("cell", ["2024-03-10 02:30", "10 Mar 2024 2:30 am"])
def test_skipped_hour_is_refused(times, cell):
    with pytest.raises(errors.SchemaMismatch, match="line 2.*does not exist in America/New_York.*--zone"):
        times([cell], "30m", zone="America/New_York")
    assert times([cell], "30m", zone="-05:00") == ["2024-03-10 07:30:00"]


def test_findings_are_reported(tmp_path):
    (tmp_path / "bars.csv").write_text("date,time,close\n6-Mar-24,93100,1.5\n")
    (table,) = prepared(tmp_path / "bars.csv", "symbol=600999", "market=CN", "timeframe=1m", "source=x")
    assert table.reader.inferred == {
        "ts": "time of day read as HHMMSS, two-digit years read as 2024 or later, time zone Asia/Shanghai assumed"
    }
