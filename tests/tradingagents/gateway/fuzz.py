"""Damaged messages and commands are refused or analysed, never a crash. Run this module with `COUNT SEED`."""

from __future__ import annotations

import random
import sys
from collections import Counter
from datetime import UTC, datetime
from typing import Any

import bson
from bson import Code, DBRef, Decimal128, Int64, MinKey, ObjectId, Regex

from tiering.tradingagents.gateway.plan import wire
from tiering.tradingagents.gateway.plan.commands import StubCatalog, reach_of
from tiering.tradingagents.gateway.plan.filters import stub_query
from tiering.tradingagents.gateway.plan.pages import parse_page
from tiering.tradingagents.gateway.plan.shapes import shape_of
from tiering.tradingagents.gateway.plan.stubs import StubSummary
from tiering.tradingagents.gateway.plan.totals import parse_total
from tiering.tradingagents.gateway.stores import codec

SUMMARY = StubSummary("t", ["k"], {"text": ["2020", "2022"]}, {"integer": [0, 9]})
INDEXES = [{"name": "_id_", "key": {"_id": 1}}, {"name": "u", "key": {"k": 1, "t": 1}, "unique": True}]
CATALOG = StubCatalog({"d.c": SUMMARY}, {"d.c": INDEXES}, {"d.v": {"viewOn": "c"}})
QUERY = {"$or": [{"k": {"$in": ["a", 1]}}, {"_id": 3}], "t": {"$gte": "2021"}}
STUB = {"count": 2, "first": "2021", "last": "2022", "census": {"count": 2, "shared": {"k": "a"}}}
GROUP = {"_id": {"k": "$k"}, "n": {"$sum": 1}, "last": {"$max": "$t"}}
COMMANDS: list[dict[str, Any]] = [
    {"aggregate": "c", "pipeline": [{"$match": QUERY}, {"$group": GROUP}], "cursor": {}},
    {"aggregate": "c", "pipeline": [{"$sort": {"t": 1}}, {"$limit": 1}, {"$project": {"t": 1}}], "cursor": {}},
    {"distinct": "c", "key": "k", "query": QUERY},
    {"find": "c", "filter": QUERY, "sort": {"t": -1}, "limit": 1, "projection": {"_id": 0}, "singleBatch": True},
    {"aggregate": "v", "pipeline": [{"$match": QUERY}, {"$lookup": {"from": "c", "pipeline": [{"$unionWith": "c"}]}}]},
    {"update": "c", "updates": [{"q": QUERY, "u": {"$set": {"k": "b"}}, "upsert": True}]},
    {"insert": "c", "documents": [{"_id": 1, "k": "a", "t": "2021"}, {"k": [1]}]},
    {"createIndexes": "c", "indexes": [{"name": "n", "key": {"k": 1}}]},
    {"explain": {"findAndModify": "c", "query": QUERY, "update": {"k": 1}}},
    {"hello": 1, "compression": ["zlib"], "client": {"application": {"name": "a"}}},
]
ODD = (
    *(None, True, 1, 1.0, 2.5, float("nan"), Int64(2), Decimal128("2.0"), "", "a", "A", "1", "2021", "\ufffd", b"a"),
    *(MinKey(), Regex("^a"), Code("a"), DBRef("c", 1, b="a"), ObjectId(b"a" * 12), datetime(2021, 1, 1, tzinfo=UTC)),
    *([], {}, ["a", 1], [["a"]], {"b": "a"}, [{"b": [1, "A"]}, {"b": 2}]),
)


def damaged(chance: random.Random) -> bytes:
    """Return a request with odd values, damaged bytes, or both."""
    command = {name: _odd(value, chance) for name, value in (chance.choice(COMMANDS) | {"$db": "d"}).items()}
    sequences = {}
    for name in ("updates", "documents"):
        if isinstance(command.get(name), list) and chance.random() < 0.7:
            sequences[name] = b"".join(bson.encode(one) for one in command.pop(name) if isinstance(one, dict))
    opcode, preamble = (wire.OP_QUERY, b"admin.$cmd\0" + bytes(8)) if chance.random() < 0.1 else (wire.OP_MSG, b"")
    data = bytearray(wire.build(wire.WireMessage(1, 0, opcode, 0, preamble, bson.encode(command), sequences)))
    for _ in range(chance.choice([0, 1, 1, 2, 5])):
        at = chance.randrange(len(data))
        size = chance.choice([1, 1, 4])
        data[at : at + size] = chance.choice([chance.randbytes(size), bytes(size), b"\xff" * size, b""])
    if chance.random() < 0.9:
        data[:4] = len(data).to_bytes(4, "little")
    return bytes(data)


def _odd(value: Any, chance: random.Random) -> Any:
    if chance.random() < 0.05:
        return chance.choice(ODD)
    if isinstance(value, dict):
        return {name: _odd(item, chance) for name, item in value.items()}
    return [_odd(item, chance) for item in value] if isinstance(value, list) else value


def fuzz(count: int, seed: int) -> dict[str, int]:
    """Take messages through every step that reads a client's bytes, and count the outcomes."""
    chance = random.Random(seed)
    counts = Counter[str]()
    for _ in range(count):
        try:
            message = wire.parse(damaged(chance))
            command = codec.command_of(message)
            wire.parse(codec.edit_message(message, without=["compression"]))
        except wire.Malformed:
            counts["refused"] += 1
            continue
        parse_page(command, CATALOG)
        shape_of(command)
        if (total := parse_total(command, CATALOG)) and (subtotals := total.subtotals(STUB)):
            total.pipeline_with(total.merge(subtotals * 2))
        for namespace, reach in reach_of(command, CATALOG).items():
            bson.encode(stub_query(namespace, reach))
        counts["analysed"] += 1
    return dict(counts)


if __name__ == "__main__":
    print(fuzz(int(sys.argv[1]), int(sys.argv[2])))
