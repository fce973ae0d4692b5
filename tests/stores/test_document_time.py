"""The server, Python and the typed columns agree with each other, and with how a value was made, on every time."""

from __future__ import annotations

import math
import random
from collections import Counter
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from zoneinfo import ZoneInfo

import bson
import pytest
from bson.codec_options import CodecOptions, DatetimeConversion
from pymongo import MongoClient

from tests.support.bson_torture import document, element, int32, string
from tests.support.seeds import choose_seed
from tiering.model import Dataset, Policy, Span, TimeFormat
from tiering.model.document_time import instant_of, time_field, time_filter
from tiering.policy.spans import EARLIEST, EPOCH, LATEST
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.indexes import dataset_indexes

TICK = timedelta(microseconds=1)
HOUR = timedelta(hours=1)
CODEC = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_MS, unicode_decode_error_handler="replace")
SCALES = {"epoch_seconds": 10**6, "epoch_millis": 1000, "epoch_micros": 1}
CENTRES = [
    datetime(*parts, tzinfo=UTC)
    for parts in ((2024, 2, 29), (2025, 1, 1), (2025, 3, 9, 7), (2025, 11, 2, 6), (2011, 12, 30, 10), (1969, 12, 28))
]
"""A leap day, a new year, both clock changes in New York, the day that Samoa skipped, and negative numbers."""

NEVER = [
    *(None, True, [], [CENTRES[0]], [[1]], ["2025-01-01T00:00:00Z"], [1735689600, None], {"at": CENTRES[0]}, b"1"),
    *(math.nan, math.inf, -math.inf, 1e300, 2**63 - 1, -(2**63), bson.Decimal128("NaN"), bson.Decimal128("1E+6000")),
    *(bson.Timestamp(1735689600, 1), bson.MinKey(), bson.MaxKey(), bson.Regex("2025")),
    *(bson.DatetimeMS(253_402_300_800_000), bson.DatetimeMS(-62_135_596_800_001), bson.Code("2025-01-01T00:00:00Z")),
    *("", "now", "1735689600", "2025-01-01Z", "2025-01-01T", "2025-1-1T00:00Z", "20250101T000000Z", "2025-01-01 新"),
    *("2025-02-29T00:00Z", "1900-02-29T00:00Z", "2025-04-31T00:00Z", "2025-13-01T00:00Z", "2025-01-00T00:00Z"),
    *("2025-01-01T24:00Z", "2025-01-01T00:60Z", "2025-01-01T23:59:60Z", "2025-01-01T00:00+16:00", "２０２５-01-01"),
    *("2025-01-01T00:00Z\n", " 2025-01-01T00:00Z", "2025-01-01T00:00Z\0", "2025-01-01T00:00:00.Z"),
    *("0001-01-01T00:00:00+08:00", "9999-12-31T23:59:59-08:00"),
]
FORMATS = [
    pytest.param("iso", "America/New_York"),
    pytest.param("epoch_seconds", ""),
    pytest.param("object_id", ""),
    *(pytest.param(name, "", marks=pytest.mark.slow) for name in ("date", "iso", "epoch_millis", "epoch_micros")),
    *(pytest.param("iso", zone, marks=pytest.mark.slow) for zone in ("Pacific/Apia", "Asia/Kathmandu")),
]


def make_dataset(name, zone=""):
    policy = Policy("news_data", None, None, None, None)
    rest = {"time_format": TimeFormat(name), "time_zone": zone}
    return Dataset("news", policy, "mongodb", "mongodb", "t", ("t", "_id"), Span(days=1), **rest)


@pytest.fixture
def store(fresh_settings):
    with closing(MongoDatabase(fresh_settings.hot_mongo_url, "hot MongoDB")) as opened:
        opened.create_indexes("news", dataset_indexes(make_dataset("date")))
        yield opened


@pytest.fixture
def news(fresh_settings):
    with MongoClient(fresh_settings.hot_mongo_url.get_secret_value()) as client:
        yield client.get_default_database(codec_options=CODEC).news


def draw_time(rng):
    step = rng.choice([TICK, 1000 * TICK, timedelta(seconds=1), HOUR / 4, HOUR, 3 * HOUR])
    return rng.choice(CENTRES) + rng.randint(-20, 20) * step


def draw_text(rng, dataset):
    """Write a time as ISO text; return the text and the time that the standard library reads from it."""
    offset = rng.choice([None, None, 0, 480, -300, 345, 840, -720, 959, -959])
    local = draw_time(rng).astimezone(timezone(timedelta(minutes=-270 if offset is None else offset)))
    text = local.isoformat(rng.choice("T "), rng.choice(["minutes", "seconds", "milliseconds", "microseconds"]))
    wall = text[:-6]
    zone = text[-6:]
    wall += rng.choice(["", "999"]) if len(wall) == 26 else ""
    if offset is None:
        text = rng.choice([wall, wall, wall[:10]])
        at = datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(dataset.time_zone)) if dataset.time_zone else None
    else:
        text = wall + rng.choice([zone, zone.replace(":", ""), zone.removesuffix(":00"), "Z" if offset == 0 else zone])
        at = datetime.fromisoformat(text)
    return text, at.astimezone(UTC) if at and dataset.time_format == "iso" else None


def draw_number(rng, dataset):
    """Write a time as a number of any type; return the number and the nearest microsecond."""
    scale = SCALES.get(dataset.time_format, 1000)
    exact = Decimal((draw_time(rng) - EPOCH) // TICK) / scale
    near = math.nextafter(float(exact), rng.choice([0, math.inf]))
    number = rng.choice([int(exact), bson.Int64(exact), float(exact), near, exact])
    at = EPOCH + math.floor(Decimal(number) * scale + Decimal("0.5")) * TICK
    return bson.Decimal128(number) if number is exact else number, at if dataset.time_format in SCALES else None


def draw_object_id(rng, dataset):
    """Return an ObjectId and the time that the driver reads from it. Times before 1970 wrap around to 2106."""
    seconds = int(draw_time(rng).timestamp()) % 2**32
    value = bson.ObjectId(seconds.to_bytes(4) + rng.choice([bytes(8), b"\xff" * 8, rng.randbytes(8)]))
    return value, value.generation_time if dataset.time_format == "object_id" else None


def draw_documents(rng, dataset):
    """Return raw documents, whose `_id` is their index, and the time of each."""
    dates = [at.replace(microsecond=at.microsecond // 1000 * 1000) for at in (draw_time(rng) for _ in range(30))]
    made = [(at, at) for at in dates] + [(value, None) for value in NEVER]
    made += [draw(rng, dataset) for draw in (draw_text, draw_number, draw_object_id) for _ in range(150)]
    if dataset.time_format in ("epoch_millis", "epoch_micros"):  # seconds are not taken for January 1970
        made += [(1_735_689_600, None), (0, EPOCH)]
    fields = [(bson.encode({"t": value})[4:-1], at) for value, at in made]
    fields += [(b"", None), (element(6, "t"), None), (element(2, "t", string(b"2025-01-01T00:00\xff")), None)]
    fields += [(element(14, "t", string(b"2025-01-01T00:00Z")), CENTRES[1] if dataset.time_format == "iso" else None)]
    raw = [document(element(16, "_id", int32(index)), field) for index, (field, _) in enumerate(fields)]
    return RawBatch.from_documents(raw), [at for _, at in fields]


@pytest.mark.parametrize(("name", "zone"), FORMATS)
def test_the_server_and_python_agree_on_every_value(store, news, name, zone):
    rng = random.Random(choose_seed())
    dataset = make_dataset(name, zone)
    field = time_field(dataset)
    (batch, times) = draw_documents(rng, dataset)
    store.insert_missing("news", batch)
    assert [instant_of(dataset, one.get("t")) for one in news.find().sort("_id")] == times
    assert to_lake_batch(batch, dataset)[0].column("t").to_pylist() == times
    undated = [index for index, at in enumerate(times) if at is None]
    assert sorted(one["_id"] for one in news.find(field.undated_filter())) == undated

    dated = [at for at in times if at]
    assert store.newest_time("news", field) == max(dated)
    hours = Counter(at.replace(minute=0, second=0, microsecond=0) for at in dated)
    assert store.count_by_hour("news", field, EARLIEST, LATEST) == hours
    bounds = [at + shift for at in rng.sample(dated, 20) for shift in (0 * TICK, TICK)]
    ranges = [(EARLIEST, LATEST), (LATEST, LATEST), *((at, at + TICK) for at in bounds[:10])]
    for begin, end in ranges + [sorted((at, rng.choice([draw_time(rng), *bounds]))) for at in bounds]:
        expected = [index for index, at in enumerate(times) if at and begin <= at < end]
        assert sorted(one["_id"] for one in news.find(time_filter(dataset, begin, end))) == expected, (begin, end)
    for begin in bounds[:12]:
        assert store.first_at_or_after("news", field, begin) == min((at for at in dated if at >= begin), default=None)


def test_local_times_at_a_clock_change_take_the_offset_from_before_it(news):
    dataset = make_dataset("iso", "America/New_York")
    times = {
        "2025-03-09T01:59:59": datetime(2025, 3, 9, 6, 59, 59, tzinfo=UTC),
        "2025-03-09T02:30": datetime(2025, 3, 9, 7, 30, tzinfo=UTC),
        "2025-03-09T03:00": datetime(2025, 3, 9, 7, tzinfo=UTC),
        "2025-11-02T01:59:59": datetime(2025, 11, 2, 5, 59, 59, tzinfo=UTC),
        "2025-11-02T02:00": datetime(2025, 11, 2, 7, tzinfo=UTC),
    }
    news.insert_many({"t": text} for text in times)
    for text, at in times.items():
        assert instant_of(dataset, text) == at
        assert [one["t"] for one in news.find(time_filter(dataset, at, at + TICK))] == [text]


@pytest.mark.parametrize("name", ["date", "epoch_millis", "iso"])
def test_ranges_and_undated_documents_are_found_through_indexes(store, news, name):
    dataset = make_dataset(name)
    times = [CENTRES[1] + 24 * day * HOUR for day in range(500)]
    write = {"date": lambda at: at, "epoch_millis": lambda at: int(at.timestamp() * 1000), "iso": datetime.isoformat}
    news.insert_many({"t": write[name](at)} for at in times)

    def fetched(matching):
        return news.find(matching).explain()["executionStats"]["totalDocsExamined"]

    assert fetched(time_filter(dataset, times[200], times[201])) < 10
    news.insert_many([{}, {"t": "soon"}])
    news.insert_many({"t": at} for at in times)
    texts = len(times) if name == "iso" else 0  # no range tells valid text from invalid
    assert fetched(time_field(dataset).undated_filter()) < 10 + texts


@pytest.mark.parametrize("path", ["_id", "meta.at"])
def test_a_nested_time_and_an_object_id_are_found_through_indexes(store, news, path):
    dataset = replace(make_dataset("object_id"), time_path=path)
    store.create_indexes("news", dataset_indexes(dataset))
    times = [CENTRES[1] + hour * HOUR for hour in range(200)]
    news.insert_many({"_id": bson.ObjectId.from_datetime(at), "meta": {"at": at}} for at in times)
    undated = [None, 1, {}, [], [{"at": times[5]}], {"at": [times[5]]}]
    news.insert_many({"_id": n, "meta": meta} for n, meta in enumerate(undated))
    for query in (time_filter(dataset, times[3], times[9]), time_field(dataset).undated_filter()):
        stats = news.find(query).explain()["executionStats"]
        assert (stats["nReturned"], stats["totalDocsExamined"] < 30) == (6, True)
