"""Units, time zones and stock codes are converted to what the vendors meant, or set aside."""

from __future__ import annotations

import csv
import random
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest

from tests.ingest.files.parsing import read
from tests.support.seeds import choose_seed
from tests.support.setups.platform_database import AGGREGATED, HOURS, identity
from tiering import errors
from tiering.ingest.files.plan.bar_units import decide_batches
from tiering.tradingagents.adoption.plan import records, users
from tiering.tradingagents.adoption.plan.bars import bars_in, convert_bar
from tiering.tradingagents.adoption.plan.values import Unusable

AT = datetime(2026, 3, 2, 9, tzinfo=UTC)
WRITERS = (
    ("baostock", 1, 1, "baostock"),
    ("akshare", 100, 1, "akshare"),
    ("tushare", 1, 1, "tushare"),
    ("tushare", 100, 1000, "tushare-unadjusted"),
    ("tushare", 100, 1, "tushare-unadjusted"),
)
"""What the platform's versions write: vendor, shares per unit of volume, yuan per unit of amount, expected source."""


def quote(vendor, age_days, close, volume, amount, symbol="600901", written=AT):
    return {
        "symbol": symbol, "code": symbol, "full_symbol": f"{symbol}.SH", "market": "CN", "period": "daily",
        "trade_date": f"{written - timedelta(days=age_days):%Y-%m-%d}", "data_source": vendor, "updated_at": written,
        "open": close, "high": round(close * 1.05, 4), "low": round(close * 0.95, 4), "close": close,
        "volume": volume, "amount": amount,
    }  # fmt: skip


def market(dice, shares):
    """Return documents in random order, each with its true volume, amount and source. Each share has three syncs."""
    found = []
    for number in range(shares * 3):
        vendor, lot, money, source = dice.choice(WRITERS)
        symbol = f"{600000 + number // 3}"
        written = AT + timedelta(days=number % 3)
        growth = dice.choice((1, 1.05, 1.25)) if source == vendor else 1  # up to a factor of 650
        for step in range(dice.choice((1, 4, 30))):
            volume = dice.randrange(10_000, 10**7)
            price = dice.uniform(5, 500)
            amount = round(volume * price * dice.uniform(0.96, 1.04))
            close = round(price / growth**step, 4)
            stored = volume / 100 * (100 // lot), amount / 1000 * (1000 // money)  # with the noise of floats
            found.append((quote(vendor, 90 * step, close, *stored, symbol, written), (volume, amount, source)))
    dice.shuffle(found)
    return [document for document, _ in found], [truth for _, truth in found]


def converted(documents):
    """Return the volume, amount and source of each bar, or None if it is set aside."""
    batches = decide_batches(lambda: bars_in(documents))
    found = []
    for document in documents:
        try:
            row = convert_bar(document, batches).values
            found.append((row["volume"], row["amount"] and Decimal(row["amount"]), row["source"]))
        except Unusable:
            found.append(None)
    return found


def write_csv(path, documents):
    with path.open("w", encoding="utf-8-sig") as file:
        writer = csv.DictWriter(file, ["_id", *documents[0], "_collection"])
        writer.writeheader()
        writer.writerows(one | {"_id": identity(AT, 1), "_collection": "stock_daily_quotes"} for one in documents)
    return path


def test_bars_of_any_version_get_their_true_units():
    documents, truths = market(random.Random(choose_seed()), 60)
    assert converted(documents) == truths


def test_part_of_a_batch_is_converted_correctly_or_set_aside():
    documents, truths = market(random.Random(choose_seed()), 60)
    found = converted(documents[::8])
    assert all(one in (truth, None) for one, truth in zip(found, truths[::8], strict=True))
    assert found.count(None) < len(found) / 2


def test_csv_export_with_several_vendors_loads_in_true_units(tmp_path):
    documents, truths = market(random.Random(choose_seed()), 10)
    rows = read(write_csv(tmp_path / "export.csv", documents))
    assert [(row["volume"], row["amount"], row["source"]) for row in rows] == truths


@pytest.mark.parametrize(
    "document",
    [
        quote("tushare", 5000, 0.2, 1e6, 2e7),  # lots, or adjusted by a factor of 100
        quote("tushare", 1, 20.0, 1e6, None),
        quote("baostock", 1, 20.0, 1e4, 2e7),  # never scaled, but these are not shares
        quote("akshare", 1, 20.0, 1e4, 2e6),
        quote("other", 1, 20.0, 1e4, None),
    ],
)
def test_uncertain_units_are_not_guessed(document, tmp_path):
    ordinary = quote(document["data_source"], 1, 20.0, 1e6, 2e7, "600902")
    assert converted([ordinary, document]) == [(10**6, 2 * 10**7, document["data_source"]), None]
    with pytest.raises(errors.SchemaMismatch, match="line 3: volume and amount in uncertain units"):
        read(write_csv(tmp_path / "export.csv", [ordinary, document]))


def test_noisy_amount_is_not_shortened_like_a_float32(tmp_path):
    documents = [quote("akshare", 1, 17.74, 50016.0, 88728383.99999999)]
    assert read(write_csv(tmp_path / "export.csv", documents))[0]["amount"] == 88728384


def test_bar_without_an_amount_has_the_units_of_its_batch():
    documents = [quote("tushare", 1, 20.0, 1e4, None), quote("tushare", 2, 20.0, 1e4, 2e4)]
    assert converted(documents)[0] == (10**6, None, "tushare-unadjusted")


def test_daily_syncs_leave_no_batch_decisions_to_remember():
    documents = [quote("akshare", 0, 20.0, 1e4, 2e7, written=AT + timedelta(days=day)) for day in range(50)]
    assert decide_batches(lambda: bars_in(documents)) == {}


def saved(**fields):
    names = {"title": "t", "url": "https://news.example/1", "message_id": "m", "platform": "weibo", "user_id": "u"}
    return {"_id": identity(AT, 1), "created_at": AT, "updated_at": AT} | names | fields


@pytest.mark.parametrize("age_hours", [0.1, 3, 30])
@pytest.mark.parametrize(
    ("convert", "fields", "is_local"),
    [
        (records.convert_article, {"data_source": "akshare"}, True),
        (records.convert_article, AGGREGATED | {"summary": ""}, True),  # AKShare's, saved by the news sync
        (records.convert_article, AGGREGATED | {"url": ""}, True),  # Tushare's
        (records.convert_article, AGGREGATED, False),
        (records.convert_article, AGGREGATED | {"content": "文" * 300, "summary": "文" * 200 + "..."}, False),
        (records.convert_article, {"data_source": "market_news"}, False),
        (records.convert_post, {"data_source": "api", "crawler_version": "1.0"}, False),
        (records.convert_post, {"data_source": "crawler_weibo", "crawler_version": "1.0"}, True),
    ],
)
def test_every_path_gives_the_same_time(convert, fields, is_local, age_hours):
    at = AT - timedelta(hours=age_hours)
    assert convert(saved(**fields, publish_time=at + HOURS * is_local)).values["publish_time"] == at


def test_clock_time_in_place_of_a_missing_one_is_utc():
    at = AT - timedelta(milliseconds=250)
    assert records.convert_article(saved(data_source="akshare", publish_time=at)).values["publish_time"] == at


def test_article_of_unknown_origin_is_set_aside():
    with pytest.raises(Unusable, match="uncertain time zone"):
        records.convert_article(saved(data_source="multi_source", publish_time=AT - HOURS))


@pytest.mark.parametrize("label", [{}, {"market": "CN"}, {"market_type": "A股"}])
@pytest.mark.parametrize(
    ("code", "symbol"),
    [
        ("00700", "00700"),
        ("0700.HK", "00700"),
        ("0700", "00700"),
        ("9988", "09988"),
        ("000700", "000700"),
        (700, "000700"),
    ],
)
def test_hong_kong_codes_are_kept_in_every_collection(code, symbol, label):
    document = saved(**label, symbol=code, publish_time=AT, report_period="20251231", quantity=1, avg_cost=1)
    converters = (
        records.convert_article,
        records.convert_post,
        records.convert_task,
        records.convert_report,
        records.convert_statement,
    )
    assert {
        convert(document).values["symbol"] for convert in (*converters, users.convert_position, users.convert_order)
    } == {symbol}
    listed = saved(favorites=[label | {"stock_code": code}])
    assert users.convert_favourites(listed).values["settings"]["watchlist"] == [symbol]
    row = convert_bar(quote("akshare", 1, 20.0, 1e6, 2e7, code), {}).values
    assert (row["symbol"], row["market"]) == (symbol, "HK" if len(symbol) == 5 else "CN")


def test_fields_are_kept_or_reported():
    (tag,) = users.convert_tag(saved(name="长期")).values["settings"]["tags"]
    assert (tag["_id"], tag["created_at"]) == (str(identity(AT, 1)), "2026-03-02T09:00:00Z")
    assert (
        "available_qty" in users.convert_position(saved(code="600901", quantity=1, avg_cost=1, available_qty=0)).omitted
    )
    assert convert_bar(quote("baostock", 1, 20.0, 1e6, 2e7) | {"isST": 0.0}, {}).omitted == ("isST",)


@pytest.mark.parametrize("status", ["success", "failed", "missed", "running"])
def test_only_a_completed_job_is_a_success(status):
    assert records.convert_job(saved(status=status, timestamp=AT)).values["success"] is (status == "success")
