"""Random values in common notations are parsed correctly or rejected. A failure prints its seed."""

from __future__ import annotations

import random
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest

from tests.support.seeds import choose_seed
from tiering import errors
from tiering.ingest.files.plan import dates, names, numbers
from tiering.ingest.files.plan.values import Notation, ParseProblems, read_numbers
from tiering.ingest.files.plan.zones import parse_zone, require_zone

ROUNDS = 300

DATE_FORMS: dict[str, Callable[[date], str]] = {
    "ymd": lambda d: form_of(d, f"{d:%Y-%m-%d}", f"{d:%Y/%m/%d}", f"{d.year}/{d.month}/{d.day}", f"{d:%Y%m%d}"),
    "chinese": lambda d: f"{d.year}年{d.month}月{d.day}日",
    "month by name": lambda d: form_of(d, f"{d.day}-{d:%b}-{d:%y}", f"{d:%b} {d.day}, {d.year}", f"{d:%d%b%Y}"),
    "excel": lambda d: str((d - date(1899, 12, 30)).days),
    "dmy": lambda d: form_of(d, f"{d.day}/{d.month}/{d.year}", f"{d:%d.%m.%y}", f"{d:%d-%m-%Y}"),
    "mdy": lambda d: form_of(d, f"{d.month}/{d.day}/{d.year}", f"{d:%m/%d/%y}"),
}


def form_of(day: date, *forms: str) -> str:
    """Choose one format per year, because a file uses a single format."""
    return forms[day.year % len(forms)]


@pytest.fixture
def chance() -> random.Random:
    return random.Random(choose_seed())


@pytest.mark.slow
@pytest.mark.parametrize("form", DATE_FORMS)
def test_dates_of_daily_bars_round_trip(form: str, chance: random.Random) -> None:
    for _ in range(ROUNDS):
        first = date(2000, 1, 1) + timedelta(days=chance.randrange(9000))
        days = [day for n in range(chance.randrange(8, 60)) if (day := first + timedelta(days=n)).weekday() < 5]
        days = [day for day in days if day.year == first.year] or [first]
        texts = [DATE_FORMS[form](day) for day in days]
        evidence = dates.DateOrderEvidence()
        evidence.add(texts)
        if len(days) < 8:
            continue  # too few dates may be ambiguous
        order = evidence.choose({"1d"})
        assert [dates.parse_timestamp(text, order).local.date() for text in texts] == days, texts


def test_date_order_is_not_guessed_from_one_date(chance: random.Random) -> None:
    for _ in range(ROUNDS):
        day = chance.randrange(1, 13)
        month = chance.randrange(1, 13)
        evidence = dates.DateOrderEvidence()
        evidence.add([f"{day:02}/{month:02}/2024"])
        if day == month:
            assert dates.parse_timestamp(f"{day}/{month}/2024", evidence.choose({"1d"})).local.month == month
            continue
        with pytest.raises(names.ParseError, match=r"day/month/year.* or .*month/day/year"):
            evidence.choose({"1d"})


def test_timestamps_with_any_offset_round_trip(chance: random.Random) -> None:
    for _ in range(ROUNDS):
        instant = datetime(2001, 9, 10, tzinfo=UTC) + timedelta(seconds=chance.randrange(800_000_000))
        minutes = chance.choice([0, 60, 330, 480, -300, -570])
        local = instant.astimezone(timezone(timedelta(minutes=minutes)))
        sign = "+-"[minutes < 0]
        hours = abs(minutes) // 60
        rest = abs(minutes) % 60
        offset = chance.choice(
            [f"{sign}{hours:02}:{rest:02}", f"{sign}{hours:02}{rest:02}", f" UTC{sign}{hours}:{rest:02}"]
        )
        clock = chance.choice(["%Y-%m-%d %H:%M:%S", "%Y/%m/%d %H:%M:%S", "%d %b %Y %I:%M:%S %p ", "%Y-%m-%dT%H:%M:%S"])
        text = f"{local:{clock}}{offset}"
        read = dates.parse_timestamp(text)
        assert read.local.replace(tzinfo=read.zone) == instant, text
        seconds = int(instant.timestamp())
        for count in (seconds, seconds * 1000, seconds * 10**6, seconds * 10**9):
            assert dates.parse_timestamp(str(count)).local.replace(tzinfo=UTC) == instant


def test_numbers_round_trip_without_losing_digits(chance: random.Random) -> None:
    for _ in range(ROUNDS):
        number = Decimal(chance.randrange(-(10**9), 10**12)).scaleb(-chance.randrange(0, 9))
        decimal, grouping = chance.choice([(".", ","), (",", "."), (",", "\u202f"), (",", " "), (".", "'")])
        whole, _, part = f"{number:,f}".partition(".")
        text = whole.replace(",", chance.choice([grouping, ""])) + (decimal + part if part else "")
        read = numbers.parse_number(text, decimal)
        assert read is not None
        assert Decimal(read) == number, text


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("1.2345E+06", "1234500"),
        ("1.23M", "1230000"),
        ("12.3万", "123000"),
        ("3.2亿", "320000000"),
        ("(1.86)", "-1.86"),
        ("１２．５", "12.5"),
        ("¥1,234.50", "1234.50"),
        *((text, None) for text in ("--", "nan", "N/A", "#N/A", "null", "")),
    ],
)
def test_common_number_notations(text: str, number: str | None) -> None:
    assert numbers.parse_number(text, ".") == number


@pytest.mark.parametrize("text", ["1.2.3", "12,34.5", "lots", "1e999999999", "0x10", "1 2x", "+-1", "1,23"])
def test_invalid_numbers_are_rejected(text: str) -> None:
    with pytest.raises(names.ParseError):
        numbers.parse_number(text, ".")


def test_decimal_separator_is_inferred_or_reported_as_ambiguous() -> None:
    def choose(*texts: str, separator: str = ",") -> str:
        evidence = numbers.DecimalEvidence()
        evidence.add(texts)
        return evidence.choose(separator)

    assert choose("1,234", "10.5") == "."
    assert choose("1.234", "10,5") == ","
    assert choose("1.234.567") == ","
    for unclear in (("1,234",), ("1,5", "1.5")):
        with pytest.raises(names.ParseError):
            choose(*unclear)
    with pytest.raises(names.ParseError, match=r"1\.234 could be 1234 or 1\.234"):
        choose("1.234", separator=";")


def test_float32_noise_is_removed(chance: random.Random) -> None:
    for _ in range(ROUNDS):
        prices = [f"{chance.randrange(100, 10**7) / 100:.2f}" for _ in range(5)] + ["10.11"]
        texts = pa.array([repr(float(np.float32(price))) for price in prices] + ["nan", None])
        read = read_numbers(texts, pa.array(range(8)), "close", "numeric(18,8)", Notation("."), 1, ParseProblems())
        assert [text and Decimal(text) for text in read.to_pylist()] == [*map(Decimal, prices), None, None]


def test_common_time_zone_notations() -> None:
    noon = datetime(2024, 1, 5, 12)
    for text in ("UTC+8", "GMT+8", "UTC+08:00", "+08:00", "+0800", "8", "Asia/Shanghai", "PRC", "北京时间"):
        zone = parse_zone(text)
        assert zone is not None, text
        assert zone.utcoffset(noon) == timedelta(hours=8), text
    for text in ("CST", "IST", "Asia", "Asia/Beijing", "UTC+99", "../etc/passwd"):
        with pytest.raises(errors.BadArgument):
            require_zone(text)


@pytest.mark.parametrize(
    ("market", "text", "symbol"),
    [
        *(
            ("CN", text, "600999")
            for text in ("600999", "sh.600999", "SH600999", "600999.SH", "600999.XSHG", "６００９９９")
        ),
        *(("CN", text, "000002") for text in ("2", "000002", "2.0", "sz.000002", "'000002", " 000002 ")),
        ("CN", "000001.SH", "000001.SH"),
        ("HK", "700", "00700"),
        ("HK", "0700.HK", "00700"),
        ("US", "aapl", "AAPL"),
        ("US", "BRK.B", "BRK.B"),
    ],
)
def test_symbols_are_normalised_per_market(market: str, text: str, symbol: str) -> None:
    assert names.symbol_of(text, market) == symbol


@pytest.mark.parametrize("text", ["12345678", "600,999", "-"])
def test_invalid_stock_codes_are_rejected(text: str) -> None:
    with pytest.raises(names.ParseError):
        names.symbol_of(text, "CN")
