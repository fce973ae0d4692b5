"""Whatever MongoDB matches with a filter is in a stub that the gateway would recall for it."""

from __future__ import annotations

import operator
import random
from datetime import UTC, datetime
from functools import reduce
from typing import Any

import bson
import pytest
from pymongo import MongoClient
from pymongo.errors import OperationFailure

from tests.support.seeds import choose_seed
from tests.tradingagents.gateway.fuzz import ODD
from tiering.policy.gateway import parse_gateway
from tiering.settings import Settings
from tiering.tradingagents.gateway.plan.census import take_census, tally_matches
from tiering.tradingagents.gateway.plan.filters import reach_of_filter, stub_query
from tiering.tradingagents.gateway.plan.stubs import StubSummary
from tiering.tradingagents.gateway.trim_proposals import stub_of
from tiering.tradingagents.originals.plan import CollectionLayout, Original, locate_document

(WINDOW,) = parse_gateway("hot_windows: {d.c: {time: t, window: 1y}}", "policies.yaml")
FILTERS = 500
TIMES = ("2020", "2021", "2021-06", "2022", *(datetime(year, 1, 1, tzinfo=UTC) for year in (2020, 2021, 2022)))
USUAL = {"t": TIMES, "_id": (0, 1, 2, 59, "a", "A"), "k": ("a", "A", 1, 2), "k.b": ("a", "A", 1, 2)}


def draw_filter(chance: random.Random, depth: int = 0) -> dict[str, Any]:
    if depth < 2 and chance.random() < 0.4:
        name = chance.choice(["$or", "$or", "$and", "$nor"])
        return {name: [draw_filter(chance, depth + 1) for _ in range(chance.choice([1, 2, 2, 12]))]}
    query = {}
    for field in chance.sample(list(USUAL), chance.choice([1, 2])):
        one, other = (chance.choice(USUAL[field] if chance.random() < 0.85 else ODD) for _ in range(2))
        tests = {"$eq": one, "$in": [other, other], "$gt": one, "$gte": one, "$lt": other, "$lte": other, "$ne": one}
        query[field] = chance.choice([one, {"$in": [one, other]}, dict(chance.sample(list(tests.items()), 2))])
    return query


def test_no_matching_document_is_ruled_out(fresh_settings: Settings) -> None:
    chance = random.Random(choose_seed())
    ruled_out = 0
    ids = [*range(60), "a", bson.ObjectId(b"a" * 12)]
    documents = [{"_id": key, "t": chance.choice(TIMES), "k": ODD[n % len(ODD)]} for n, key in enumerate(ids)]
    originals = [Original(locate_document(CollectionLayout(), "", {}, raw), raw) for raw in map(bson.encode, documents)]
    stubs = [stub_of(WINDOW, ["k", "k.b"], [one]) for one in originals]
    summary = reduce(operator.or_, (StubSummary(**stub["summary"]) for stub in stubs))
    with MongoClient[dict[str, Any]](fresh_settings.hot_mongo_url.get_secret_value()) as client:
        database = client.get_default_database()
        database.documents.insert_many(documents)
        database.stubs.insert_many(stubs)
        for _ in range(FILTERS):
            query = draw_filter(chance)
            collation = chance.choice([None] * 4 + [{"locale": "en", "strength": 1}])
            try:
                matched = {one["_id"] for one in database.documents.find(query, collation=collation)}
            except OperationFailure:
                continue
            reach = reach_of_filter(bson.decode(bson.encode(query)), summary, collation is not None)
            recalled = set(database.stubs.distinct("ids", stub_query("d.c", reach)) if reach else ())
            assert matched <= recalled, (query, collation)
            ruled_out += 0 < len(matched) <= len(recalled) < len(ids)
    assert ruled_out > FILTERS / 10


@pytest.mark.slow
def test_a_census_counts_what_mongodb_matches(fresh_settings: Settings) -> None:
    chance = random.Random(choose_seed())
    stubs = []
    outcomes = set()
    with MongoClient[dict[str, Any]](fresh_settings.hot_mongo_url.get_secret_value()) as client:
        collection = client.get_default_database().documents
        for number, value in enumerate([*ODD, *USUAL["k"] * 4]):
            times = chance.choices(chance.choice([TIMES[:4], TIMES[4:]]), k=4)
            values = [value if chance.random() < 0.9 else chance.choice(ODD) for _ in times]
            collection.insert_many({"stub": number, "t": at, "k": k} for at, k in zip(times, values, strict=True))
            documents = list(collection.find({"stub": number}).sort("t"))
            census = take_census(documents, "t", ["k", "k.b"])
            stubs.append({"count": 4, "first": documents[0]["t"], "last": documents[-1]["t"], "census": census})
        for _ in range(FILTERS):
            query = bson.decode(bson.encode(draw_filter(chance)))
            try:
                matched = [document["stub"] for document in collection.find(query, ["stub"])]
            except OperationFailure:
                continue
            for number, stub in enumerate(stubs):
                if (tallies := tally_matches(query, stub, "t")) is not None:
                    assert sum(tally.documents for tally in tallies) == matched.count(number), (query, stub)
                    outcomes.add(matched.count(number))
    assert outcomes > {0, 4}
