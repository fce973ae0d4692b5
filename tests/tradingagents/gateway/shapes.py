"""Invented documents, and random calls, in the shapes that TradingAgents-CN uses.

No call depends on what MongoDB leaves open: every sort ends with `_id`, and a write to one document names it.
"""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta
from typing import Any

from bson import ObjectId
from pymongo import ReplaceOne

from tests.support.setups.gateway import BARS, NEWS, POSTS, REPORTS, Call, Db

Document = dict[str, Any]
TIMES = {BARS: "trade_date", NEWS: "publish_time", POSTS: "publish_time", REPORTS: "created_at"}
UNIQUE = {
    BARS: ("symbol", "trade_date", "data_source", "period"),
    NEWS: ("url", "title", "publish_time"),
    POSTS: ("message_id", "platform"),
    REPORTS: ("analysis_id",),
}
SOURCES = ("tushare", "akshare")
WORDS = ("profit", "merger", "dividend", "业绩")
STEPS = 30
"""Documents per share and collection, fifty days apart, from 2021 to the end of 2024."""


def symbol_of(share: int) -> str:
    return f"{600_000 + share}"


def time_of(name: str, step: int) -> Any:
    at = datetime(2021, 1, 1, tzinfo=UTC) + timedelta(days=50 * step)
    return at.date().isoformat() if name == BARS else at


def document_of(name: str, share: int, step: int, score: int = 0) -> Document:
    symbol = symbol_of(share)
    label = f"{share}-{step}"
    word = WORDS[(share + step) % len(WORDS)]
    fields = {
        BARS: {
            "symbol": symbol,
            "code": symbol,
            "period": "daily",
            "data_source": SOURCES[step % 2],
            "close": step / 7,
        },
        NEWS: {
            "symbol": symbol,
            "symbols": [symbol, symbol_of(share + 1)],
            "url": f"/{label}",
            "title": f"{word} {label}",
        },
        POSTS: {"symbol": symbol, "message_id": label, "platform": "forum", "author": {"user_id": f"user-{share:04}"}},
        REPORTS: {"stock_symbol": symbol, "analysis_id": f"a{label}", "task_id": f"t{label}", "summary": word},
    }[name]
    return {"_id": ObjectId(f"{step:08x}{share:016x}"), TIMES[name]: time_of(name, step), **fields, "score": score}


def create_indexes(database: Db, names: tuple[str, ...] = tuple(TIMES)) -> None:
    """Create indexes, as the platform does at every start."""
    for name in names:
        database[name].create_index(list(UNIQUE[name]), unique=True, background=True)
        database[name].create_index([("symbol", 1), (TIMES[name], -1)], background=True)
    if NEWS in names:
        database[NEWS].create_index([("title", "text")])


def fill(database: Db, shares: int, names: tuple[str, ...] = tuple(TIMES)) -> None:
    create_indexes(database, names)
    for name in names:
        database[name].insert_many(document_of(name, s, step, step % 5) for s in range(shares) for step in range(STEPS))


class Draw:
    """One random call. All choices are made before it runs, so that it can run on several databases."""

    READS = {
        "find": 14,
        "page": 14,
        "by_id": 6,
        "count": 8,
        "distinct": 4,
        "group": 8,
        "text": 3,
        "lookup": 3,
        "view": 2,
    }
    WRITES = {"update": 8, "upsert": 12, "insert": 5, "rekey": 3, "modify": 3, "delete": 4, "indexes": 1}

    def __init__(self, chance: random.Random, shares: int) -> None:
        self._chance, self._shares, kinds = chance, shares, self.READS | self.WRITES
        (self.kind,) = chance.choices(list(kinds), list(kinds.values()))
        self.name = {"text": NEWS, "view": BARS}.get(self.kind) or chance.choice([BARS, *TIMES])
        self._time = TIMES[self.name]
        self._share = chance.randrange(shares)
        self._document = self._any_document()
        self.query = self._query()
        self.call: Call = getattr(self, f"_{self.kind}")()

    def _any_document(self) -> Document:
        return document_of(self.name, self._share, self._chance.randrange(STEPS), self._chance.randrange(5))

    def _key_of(self, document: Document) -> Document:
        return {field: document[field] for field in UNIQUE[self.name]}

    def _query(self) -> Document:
        pick = self._chance.choice
        symbol = symbol_of(self._share)
        other = symbol_of(self._chance.randrange(self._shares))
        key = pick(
            {BARS: ["symbol", "code"], NEWS: ["symbol", "symbols"], POSTS: ["symbol"], REPORTS: ["stock_symbol"]}[
                self.name
            ]
        )
        whose = pick([{key: symbol}] * 3 + [{key: {"$in": [symbol, other]}}, {"$or": [{key: symbol}, {key: other}]}])
        if self._chance.random() < 0.02:
            whose = pick([{}, {key: {"$regex": f"{symbol[-1]}$"}}, {key: {"$ne": symbol}}])
        low, high = sorted(time_of(self.name, self._chance.randrange(STEPS)) for _ in range(2))
        when = pick(
            [
                None,
                None,
                low,
                {"$gte": high},
                {"$gt": low},
                {"$lt": low},
                {"$gte": low, "$lte": high},
                {"$gte": "20220101"},
            ]
        )
        other_fields = {
            BARS: {"period": "daily", "data_source": pick(SOURCES)},
            NEWS: {"score": {"$gte": 2}},
            POSTS: {"author.user_id": f"user-{self._share:04}"},
            REPORTS: {"summary": {"$regex": "^M", "$options": "i"}},
        }[self.name]
        return whose | ({self._time: when} if when else {}) | pick([{}, other_fields])

    def _find(self) -> Call:
        order = [(self._time, self._chance.choice([1, -1])), ("_id", 1)]
        size = self._chance.choice([0, 7])
        return lambda db: list(db[self.name].find(self.query, {"_id": 0}, sort=order, batch_size=size))

    def _page(self) -> Call:
        pick = self._chance.choice
        order = [(pick([self._time] * 5 + ["score"]), pick([-1, -1, 1])), ("_id", 1)]
        skip = pick([0, 0, 5])
        limit = pick([1, 1, 5, 20, 200])
        fields = pick([None, {"_id": 0}, {"score": 1}])
        return lambda db: list(db[self.name].find(self.query, fields, sort=order, skip=skip, limit=limit))

    def _by_id(self) -> Call:
        self.query = {"$or": [{"_id": self._any_document()["_id"]}, self._key_of(self._document)]}
        return lambda db: db[self.name].find_one(self.query, sort=[("_id", 1)])

    def _count(self) -> Call:
        if self._chance.random() < 0.02:
            return lambda db: db[self.name].estimated_document_count()
        return lambda db: db[self.name].count_documents(self.query)

    def _distinct(self) -> Call:
        return lambda db: sorted(db[self.name].distinct(self._time, self.query))

    def _group(self) -> Call:
        group = {"_id": "$score", "count": {"$sum": 1}, "oldest": {"$min": f"${self._time}"}}
        return lambda db: list(
            db[self.name].aggregate([{"$match": self.query}, {"$group": group}, {"$sort": {"_id": 1}}])
        )

    def _text(self) -> Call:
        query = self.query | {"$text": {"$search": self._chance.choice(WORDS)}}
        return lambda db: list(db[NEWS].find(query, {"rank": {"$meta": "textScore"}}, sort=[("_id", 1)]))

    def _lookup(self) -> Call:
        inner = [{"$match": self.query}]
        stage = self._chance.choice(
            [{"$lookup": {"from": self.name, "pipeline": inner, "as": "found"}}] * 5
            + [{"$unionWith": {"coll": self.name, "pipeline": [*inner, {"$project": {"found": "$$ROOT"}}]}}] * 3
            + [{"$lookup": {"from": self.name, "localField": "symbol", "foreignField": "symbol", "as": "found"}}]
        )
        stages = [
            {"$match": {"symbol": symbol_of(self._share)}},
            stage,
            {"$unwind": "$found"},
            {"$sort": {"found._id": 1}},
        ]
        return lambda db: list(db.stock_basic_info.aggregate(stages))

    def _view(self) -> Call:
        return lambda db: list(db.daily_bars.find(self.query, sort=[("_id", 1)]))

    def _update(self) -> Call:
        change = self._chance.choice([{"$inc": {"score": 1}}, {"$set": {"score": 0}}, {"$push": {"notes": "read"}}])
        return lambda db: db[self.name].update_many(self.query, change).modified_count

    def _upsert(self) -> Call:
        documents = [self._any_document() for _ in range(self._chance.choice([1, 3, 12]))]
        writes = [ReplaceOne(self._key_of(one), one, upsert=True) for one in documents]
        return lambda db: db[self.name].bulk_write(writes, ordered=False).bulk_api_result

    def _insert(self) -> Call:
        """Collide by `_id` alone, by the unique key alone, or by both, unless the document was deleted."""
        fresh = ObjectId(self._chance.randbytes(12))
        document = self._document | self._chance.choice([{}, {"_id": fresh}, {UNIQUE[self.name][0]: str(fresh)}])
        return lambda db: db[self.name].insert_one(document).inserted_id

    def _rekey(self) -> Call:
        """Give a hot document the key of another, which may be trimmed."""
        hot = document_of(self.name, self._share, STEPS - 1)["_id"]
        key = self._key_of(self._document)
        return lambda db: db[self.name].update_one({"_id": hot}, {"$set": key}).modified_count

    def _modify(self) -> Call:
        key = self._key_of(self._document)
        change = {"$inc": {"score": 1}, "$setOnInsert": {"_id": self._document["_id"]}}
        if self._time not in key:
            change["$setOnInsert"][self._time] = self._document[self._time]

        def call(db: Db) -> object:
            if found := db[self.name].find_one_and_update(key, change, upsert=True):
                return found
            # MongoDB copies a filter's fields into a new document in an order that differs between connections.
            inserted = dict(sorted(db[self.name].find_one(key).items()))
            return db[self.name].replace_one(key, inserted).matched_count

        return call

    def _delete(self) -> Call:
        if self._chance.random() < 0.5:
            return lambda db: db[self.name].delete_one({"_id": self._document["_id"]}).deleted_count
        return lambda db: db[self.name].delete_many(self.query | {"score": self._document["score"]}).deleted_count

    def _indexes(self) -> Call:
        return create_indexes
