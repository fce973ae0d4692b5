"""Documents: a unit moved from hot to warm and from warm to cold, beside the lower bound of any copy.

The peer reads the same cursor as raw BSON and discards it, then inserts the same batches into a collection with the
same indexes. That is the server's own cost of one read and one write. A move is complete when its copy is
authoritative; deleting the source comes afterwards and has its own peer.

The move to the warm tier has its target in the CPU seconds of the client and MongoDB together. It cannot reach the
peer, because it also scans the `_id`s twice, validates the documents and reads the copy back.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from datetime import datetime, timedelta

import bson
from bson.raw_bson import RawBSONDocument
from pydantic import SecretStr
from pymongo import MongoClient

from benchmarks.ground import BenchmarkContext, as_values
from benchmarks.moves.cpu_clock import cpu_seconds
from benchmarks.rows import WITH_MONGO, Group, Row, alternate, at_most, higher
from benchmarks.world import NOW, opened_documents
from tiering.lifecycle import install
from tiering.settings import Settings
from tiering.stores.bson.batches import RawBatch, document_ids
from tiering.stores.mongo.remove import ids_filter

NAME = "bench_documents"
BARS_FOR_EACH = 100
"""One document for so many of the bench's bars: documents are larger, and their server is slower."""

RSS_MB_MAX = 400.0
TO_WARM_MIN = 0.6
TO_COLD_MIN = 0.7
PEER = "raw cursor + raw insert"


def make(day: datetime, count: int, seed: int) -> RawBatch:
    """Make a day of articles of about 1.5 KB, as the platform stores news."""
    dice = random.Random(f"{seed} {day}")
    words = "".join(chr(0x4E00 + dice.randrange(2000)) for _ in range(4000))
    found = []
    for _ in range(count):
        at = dice.randrange(3000)
        article = {
            "_id": bson.ObjectId(dice.randbytes(12)),
            "publish_time": day + timedelta(milliseconds=dice.randrange(86_400_000)),
            "symbol": f"{dice.randrange(5000):06d}",
            "title": words[at : at + 20],
            "content": words[at : at + 350],
            "source": "akshare",
            "category": "company_announcement",
            "sentiment": dice.choice(["positive", "neutral", "negative"]),
            "sentiment_score": dice.uniform(-1, 1),
            "keywords": [words[at : at + 2], words[at + 3 : at + 5]],
        }
        found.append(bson.encode(article))
    return RawBatch.from_documents(found)


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Move one unit after the other, each the same size, and the peer's copy of one between them."""
    count = max(2000, ground.rows // BARS_FOR_EACH)
    settings = _settings(ground)
    spare = NOW.replace(hour=0)
    with opened_documents(settings) as (stores, dataset):
        install.install_schemas(stores)
        install.install_dataset(stores, dataset)
    _fill(settings, spare, count, ground.seed)
    ground.say(f"{count:,} documents hot to warm, then to cold, against a raw cursor and raw inserts")
    values = as_values(settings)
    mongo = ground.stack.state.processes()["mongo"].pid
    moved = []
    peer_cpu_seconds = []

    def ours() -> None:
        _fill(settings, spare - timedelta(days=300 + len(moved)), count, ground.seed)
        moved.append(ground.child("documents", values=values, mongo=mongo))

    def peer() -> tuple[float, float, float]:
        times, used_seconds = copy_raw(settings, spare, spare + timedelta(days=1), mongo)
        peer_cpu_seconds.append(used_seconds)
        return times

    pairs = alternate(ours, peer, ground.repeats, warm_up=ground.is_full)
    moves = [(found, times) for found, (_, times) in zip(moved[-len(pairs) :], pairs, strict=True)]
    note = f"{count:,} documents of 1.5 KB; "
    until = note + "sealed, copied and validated, read back in full, compared and committed"
    used = zip(moved[-len(pairs) :], peer_cpu_seconds[-len(pairs) :], strict=True)
    rates = [(count / found["warm"]["cpu_seconds"], count / seconds) for found, seconds in used]
    told = f"{until}; per CPU second of the client and MongoDB"
    yield higher("documents.hot_to_warm_per_cpu_s", "documents/s", rates, PEER, TO_WARM_MIN, told)
    for way, name, target in (("warm", "hot_to_warm", None), ("cold", "warm_to_cold", TO_COLD_MIN)):
        rates = [(count / found[way]["committed"], count / (read + insert)) for found, (read, insert, _) in moves]
        yield higher(f"documents.{name}_per_s", "documents/s", rates, PEER, target, until)
    told = note + "after the commit: the copy read again, and of the source what is still the same removed"
    rates = [(count / found["warm"]["settled"], count / delete) for found, (_, _, delete) in moves]
    yield higher("documents.settled_per_s", "documents/s", rates, "raw delete_many by _id", None, told)
    told = note + "planned, moved and the source emptied"
    for way, name in (("warm", "hot_to_warm"), ("cold", "warm_to_cold")):
        rates = [(count / found[way]["whole"], count / sum(times)) for found, times in moves]
        yield higher(f"documents.{name}_emptied_per_s", "documents/s", rates, f"{PEER} + raw delete", None, told)
    for part in range(3):
        # Of the next day, in parts: the seed makes their `_id`s.
        _fill(settings, spare + timedelta(days=1), count, ground.seed + 1 + part)
    told = "a process that copies a unit into a collection and into a lake file"
    for days, name in enumerate(("copy_peak_rss_mb", "copy_peak_rss_mb_3x")):
        copied = ground.child("documents_copy", values=values, days=days)
        assert copied["rows"] == count * (3 if days else 1), copied
        size = f"{told}: {copied['rows']:,} documents"
        yield at_most(f"documents.{name}", "MB", copied["rss_mb"], RSS_MB_MAX, size, None, "")
    rss = max(found["rss_mb"] for found in moved)
    told = "a whole process that moves both ways, Great Expectations in it"
    yield at_most("documents.move_peak_rss_mb", "MB", rss, RSS_MB_MAX, told, None, "")
    _drop(ground, settings)


def _fill(settings: Settings, day: datetime, count: int, seed: int) -> None:
    with opened_documents(settings) as (stores, _):
        stores.hot_documents.insert_missing("news", make(day, count, seed))


def copy_raw(
    settings: Settings, begin: datetime, end: datetime, mongo: int
) -> tuple[tuple[float, float, float], float]:
    """Do the peer's work: read raw and throw away, insert the same batches, delete them again.

    Return the seconds of each step, and the CPU seconds of the first two in this process and the process `mongo`.
    """
    assert settings.hot_mongo_url
    url = settings.hot_mongo_url.get_secret_value()
    with MongoClient[RawBSONDocument](url, document_class=RawBSONDocument) as client:
        database = client.get_default_database()
        database["peer"].drop()
        for name, index in database["warm_news"].index_information().items():
            partial = {key: index[key] for key in index.keys() & {"partialFilterExpression", "sparse"}}
            database["peer"].create_index(index["key"], name=name, **partial)
        used_before = cpu_seconds(mongo)
        began = time.perf_counter()
        between = {"publish_time": {"$gte": begin, "$lt": end}}
        batches = [RawBatch.from_bytes(data) for data in database["news"].find_raw_batches(between)]
        read = time.perf_counter()
        for batch in batches:
            rows = [RawBSONDocument(document) for document in batch.documents()]
            database["peer"].insert_many(rows, ordered=False)
        inserted = time.perf_counter()
        used_seconds = cpu_seconds(mongo) - used_before
        for batch in batches:
            database["peer"].delete_many(ids_filter(document_ids(batch)))
        return (read - began, inserted - read, time.perf_counter() - inserted), used_seconds


def _settings(ground: BenchmarkContext) -> Settings:
    url = SecretStr(ground.stack.mongo.url(NAME))
    return ground.create(NAME).model_copy(update={"hot_mongo_url": url, "warm_mongo_url": url})


def _drop(ground: BenchmarkContext, settings: Settings) -> None:
    assert settings.hot_mongo_url
    with MongoClient[dict[str, object]](settings.hot_mongo_url.get_secret_value()) as client:
        client.drop_database(NAME)
    ground.drop(NAME)


NAMES = (
    "hot_to_warm_per_cpu_s",
    "hot_to_warm_per_s",
    "warm_to_cold_per_s",
    "settled_per_s",
    "hot_to_warm_emptied_per_s",
    "warm_to_cold_emptied_per_s",
    "copy_peak_rss_mb",
    "copy_peak_rss_mb_3x",
    "move_peak_rss_mb",
)
ROWS = tuple(f"documents.{name}" for name in NAMES)
GROUPS = (Group(ROWS, run, full_only=ROWS, services=WITH_MONGO),)
