"""Changes to a tiered collection and to its twin, a plain collection in the hot database."""

from __future__ import annotations

from random import Random

from bson import ObjectId
from pymongo import ReplaceOne
from pymongo.errors import WriteError

from tests.suites.history.model import require
from tests.suites.history.world import time_of
from tests.suites.twin import fields
from tests.suites.twin.columns import TYPES
from tests.suites.twin.fields import TIME
from tests.suites.twin.operations import DAYS
from tests.suites.twin.pair import REFUSED, Pair, place_of

WRITES = {"upsert": 6, "redate": 2, "undate": 1, "update": 1, "real_time": 3, "analytical": 2, "archival": 0.2}
WRITES |= {"operators": 4, "driver": 6, "driver in a move": 2}
"""The ways to write, with their weights. The first four use the driver on the hot collection.

`redate` gives a document of another unit a time in this one, and `undate` takes its time away. The last three are
in conflicts.py.
"""


class Documents(Pair):
    """The dataset is named as the cache keys of news need it.

    Attributes:
        strayed: the `_id`s of the documents that were ever outside their own unit.
    """

    name = "news"
    time = TIME
    key = ("_id",)
    columns = fields.COLUMNS

    def create(self):
        database = self.world.mongo("hot")
        self.hot, self.twin, self.strayed = database[self.setup.name or self.name], database["twin"], []
        entry = {"hot": "mongodb", "warm": "mongodb", "time_column": TIME, "key": [TIME, "_id"]}
        entry |= {"fields": fields.FIELDS, "time_format": self.setup.time_format}
        entry |= {"collection": self.setup.name} if self.setup.name else {}
        entry |= {"late": self.setup.late}
        entry |= {"move_when": {"is_open": {"$ne": True}}} if self.setup.has_move_when else {}
        for collection in (self.hot, self.twin) if self.setup.strength else ():
            database.create_collection(collection.name, collation={"locale": "en", "strength": self.setup.strength})
        self.world.install(self.name, entry | {"overrides": {"compression": "never"}}, time_of(0))
        self.world.execute(f"CREATE TABLE typed ({', '.join(f'{c} {TYPES[t].sql}' for c, t in self.columns.items())})")

    def typed_twin(self):
        rows = [
            (*(fields.as_columns(one, self.setup.time_format) | {"_id": fields.sortable_id(one["_id"])}).values(),)
            for one in self.twin.find()
        ]
        self.world.execute("DELETE FROM typed")
        self.world.call(self.world.postgres["hot"].copy_records_to_table, "typed", records=rows)
        # asyncpg writes the first instant of the year 1 as -infinity.
        self.world.execute("UPDATE typed SET seen = '0001-01-01Z' WHERE seen = '-infinity'")
        return "typed"

    def read_both(self):
        return [list(collection.find()) for collection in (self.hot, self.twin)]

    def make_wait(self, day, random):
        """Write up to three documents of a day again with the field `is_open`, and return their `_id`s."""
        found = self.find(time_of(day), time_of(day + 1), {})
        documents = [document | {"is_open": True} for document in random.sample(found, min(3, len(found)))]
        return [document["_id"] for document in documents if self.rewrite(document)]

    def rewrite(self, document):
        return self.drive("replace_one", {"_id": document["_id"]}, document, upsert=True)

    def drive(self, method, query, *arguments, **options):
        """Write to both with the driver, or to neither if the hot collection refuses. Return whether it accepted."""
        try:
            getattr(self.hot, method)(query, *arguments, **options)
        except WriteError as exc:
            (written,) = arguments
            at = self.time_in(query | written | written.get("$setOnInsert", {}))
            is_old = at and self.tier((at - time_of(0)).days) != "hot"
            is_allowed = self.setup.late == "refuse" and (is_old or isinstance(query.get("_id"), ObjectId))
            require(is_allowed and "late: accept" in str(exc), "an ordinary write is refused", (query, written, exc))
            self.counts["conflicts: a write is refused"] += 1
            return False
        getattr(self.twin, method)(query, *arguments, **options)
        return True

    def delete_waiting(self, key):
        for collection in (self.hot, self.twin):
            collection.delete_one({"_id": key})

    def read_waiting(self):
        return [list(collection.find({"is_open": True})) for collection in (self.hot, self.twin)]

    def has_late_rows(self, day):
        return any(at and time_of(day) <= at < time_of(day + 1) for at in map(self.time_in, self.hot.find()))

    def in_iceberg(self, day):
        """A file keeps a document whose newer version is in another unit, until that unit has moved too."""
        strayed = {fields.id_text(spelling) for value in self.strayed for spelling in fields.spellings_of(value)}
        return self.columns, lambda row: row["_id"] not in strayed

    def write(self, way, day, slots, seed, is_partial):
        documents = [self._choose(way, day, slot, Random(f"{seed} {slot}"), is_partial) for slot in slots]
        if way in ("redate", "undate"):
            self.strayed += [document["_id"] for document in documents]
        writes = [ReplaceOne({"_id": document["_id"]}, document, upsert=True) for document in documents]
        if way == "update":  # it reaches the documents of the hot collection
            found = {"_id": {"$in": self.hot.distinct("_id", {"_id": {"$in": [one["_id"] for one in documents]}})}}
            for collection in (self.hot, self.twin):
                collection.update_many(found, {"$set": {"symbol": "BB", "content": f"update {seed}"}})
        elif way in list(WRITES)[:3]:
            for document in documents:
                self.rewrite(document)
        else:
            span = time_of(day), time_of(day + 1)
            before = filter(None, map(self.time_in, self.twin.find({"_id": {"$in": [d["_id"] for d in documents]}})))
            leaves_lake = any(self.tier(old) == "cold" for old in {(at - time_of(0)).days for at in before} - {day})
            if self.attempt(lambda: self.write_with_client(documents, way), way, *span) is not REFUSED:
                self.twin.bulk_write(writes)
            if not leaves_lake:  # otherwise the key of its old day stays cached (docs/optional/client.md)
                return
        self.world.clear_cache()

    def _choose(self, way, day, slot, random, is_partial):
        symbol, at = place_of(day, slot)
        document = {
            "_id": self.choose_id(random.choice(DAYS) if way == "redate" else day, slot, random),
            "symbol": symbol,
        }
        if way == "undate":
            document |= fields.choose_undated(random, at, self.setup.time_format)
        else:
            document[TIME] = fields.write_time(random, at, self.setup.time_format)
        return document | fields.choose_fields(random, is_partial)

    def choose_id(self, day, slot, random):
        """Choose a spelling of a slot's `_id`. Under a collation it is not text, with which a unit would not move."""
        value = fields.id_of(day, slot)
        if self.setup.strength and isinstance(value, str):
            value = day * 100 + slot
        return random.choice(fields.spellings_of(value))

    def time_in(self, document):
        return fields.time_in(document, self.setup.time_format)

    def find(self, begin, end, where):
        """Return the twin's documents of a range that match a filter, by time and then by `_id`."""
        query = {fields.path_of(name): {"$in": values} for name, values in where.items()}
        found = [(self.time_in(document), document) for document in self.twin.find(query).sort("_id")]
        return sorted((document for at, document in found if at and begin <= at < end), key=self.time_in)

    def choose_filter(self, random, *, is_for_sql=False):
        """Choose field → accepted values."""
        names = ["symbol"] if random.random() < 0.4 else []
        if random.random() < 0.4 and not is_for_sql:
            names.append(random.choice(list(fields.FILTERS)))
        choices = {name: fields.FILTERS[name] + [None] * (not is_for_sql) for name in names}
        if self.setup.strength and not is_for_sql:
            choices = {
                name: [v.swapcase() if type(v) is str else v for v in values] for name, values in choices.items()
            }
        return {name: random.sample(values, random.randint(1, 2)) for name, values in choices.items()}

    def as_values(self, where):
        """Convert a filter for the client. An embedded document is in a list, or it would be taken for operators."""
        return {name: v[0] if len(v) == 1 and not isinstance(v[0], dict) else v for name, v in where.items()}

    def as_sql(self, begin, end, where):
        collate = ' COLLATE "C"' if self.setup.strength else ""
        tests = [f"{name}{collate} IN ({', '.join(map(repr, values))})" for name, values in where.items()]
        return " AND ".join([f"{TIME} >= '{begin}' AND {TIME} < '{end}'", *tests])

    def delete_from_twin(self, begin, end, where, *, is_for_sql):
        documents = self.find(begin, end, where)
        self.twin.delete_many({"_id": {"$in": [document["_id"] for document in documents]}})
        return documents

    def restore_to_twin(self, rows):
        self.twin.insert_many(rows)
