"""Read documents from the MongoDB server of the application TradingAgents-CN. Nothing is written.

The server is a standalone MongoDB 4.4, and the data may be spread over several databases. A standalone server has no
change streams, so new documents are found by their `_id`, and updated documents by their timestamp fields.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import chain, islice
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import quote_plus, urlsplit

from bson.objectid import ObjectId
from dotenv import dotenv_values
from pydantic import SecretStr
from pymongo import ASCENDING, DESCENDING
from pymongo.collection import Collection
from pymongo.errors import PyMongoError

from tiering import onboarding
from tiering.errors import BadArgument, SettingsError
from tiering.stores.bson import edit
from tiering.stores.bson.encode import encode_document
from tiering.stores.mongo.client import LazyClient, mean_document_bytes
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.remove import iter_raw_batches
from tiering.stores.mongo.server.connection import split_namespace
from tiering.tradingagents.adoption.plan.databases import MAIN_DATABASE as MAIN_DATABASE
from tiering.tradingagents.adoption.plan.databases import DatabaseRoles, assign_roles
from tiering.tradingagents.adoption.plan.routes import CollectionRoute
from tiering.tradingagents.adoption.stores.discovery import find_databases
from tiering.tradingagents.adoption.stores.newest import InsertionMark, RecentChanges, find_recent_changes
from tiering.tradingagents.originals.plan import digest_of
from tiering.tradingagents.originals.stores.documents import CODEC as CODEC
from tiering.tradingagents.originals.stores.documents import identity_of, is_object_id, split_documents
from tiering.tradingagents.originals.stores.server import SourceServer
from tiering.tradingagents.stubs.plan.comparison import MARKERS
from tiering.upgrade.readers.trading_platform import convert_watermark

BATCH = 1000
BATCH_BYTES = 2 << 20
WINDOW = timedelta(hours=9)
"""The most that two timestamps written at the same moment can differ, given that some are in Shanghai time."""

IDS_LISTED_MAX = 50_000
NOTHING: Mapping[str, Any] = {"_id": {"$in": []}}
"""A MongoDB filter that matches no documents. It is used for a collection that has not changed."""

_FIRST = datetime(1970, 1, 1, tzinfo=UTC)
_DATE = {"$type": "date"}


@dataclass(frozen=True, slots=True)
class CollectionStats:
    """A collection's document count and size, as reported by the server."""

    database: str
    name: str
    documents: int
    size_bytes: int


Filters = Mapping[str, Mapping[str, Any]]
"""Maps database names to MongoDB query filters. An empty or absent filter matches all documents."""


@dataclass(frozen=True, slots=True)
class Watermark:
    """How far one MongoDB collection has been copied, so that the next copy reads only later changes.

    Attributes:
        newest: The newest ObjectId seen.
        changed: The latest value seen in each update timestamp field.
        window: How far back the next read starts, to allow for slow writers and clock skew.
        settled: The number of documents that are at least `window` older than `newest`.
        total: The number of documents up to `newest`, including those that the gateway moved out of MongoDB. It is None
            if unknown.
        recent_hash: The sum of the hashes of the documents that `recent_filter` matched, or empty if unknown.
    """

    newest: ObjectId | None
    changed: Mapping[str, datetime | None]
    window: timedelta
    settled: int = 0
    total: int | None = None
    recent_hash: str = ""

    @classmethod
    def from_plain(cls, data: Mapping[str, Any]) -> Watermark:
        """Create a watermark from the JSON-compatible dictionary that `as_plain` returns."""
        data = convert_watermark(data)
        changed = {name: datetime.fromisoformat(at) if at else None for name, at in data["changed"].items()}
        newest = ObjectId(data["newest"]) if data["newest"] else None
        return cls(
            newest,
            changed,
            timedelta(seconds=data["window_seconds"]),
            data["settled"],
            data["total"],
            data["recent_hash"],
        )

    def as_plain(self) -> dict[str, Any]:
        """Serialise to JSON types."""
        changed = {name: at.isoformat() if at else None for name, at in self.changed.items()}
        newest = str(self.newest) if self.newest else None
        seconds = self.window.total_seconds()
        return {
            "newest": newest,
            "changed": changed,
            "window_seconds": seconds,
            "settled": self.settled,
            "total": self.total,
            "recent_hash": self.recent_hash,
        }

    @property
    def settled_filter(self) -> dict[str, Any]:
        """A MongoDB filter for the documents that were created at least `window` before the newest copied document."""
        return {"_id": {"$lt": _id_at(self.newest.generation_time - self.window if self.newest else _FIRST)}}

    @property
    def total_filter(self) -> dict[str, Any]:
        """A MongoDB filter for all documents whose `_id` is not after that of the newest copied document."""
        return {"_id": {"$not": {"$gt": self.newest or _id_at(_FIRST)}}}

    @property
    def recent_filter(self) -> dict[str, Any]:
        """A filter for documents written after the watermark or within `window` before it."""
        if self.newest is None and not any(self.changed.values()):
            return {}
        dates = [{name: {"$gte": at - self.window} if at else _DATE} for name, at in self.changed.items()]
        return {"$or": [{"_id": {"$gte": self.settled_filter["_id"]["$lt"]}}, *dates]}

    @property
    def later_filter(self) -> dict[str, Any]:
        """A filter for documents written after the watermark."""
        dates = [{name: {"$gt": at} if at else _DATE} for name, at in self.changed.items()]
        return {"$or": [self.inserted_filter, *dates]}

    @property
    def inserted_filter(self) -> dict[str, Any]:
        """A filter for documents inserted after the watermark. It needs no scan."""
        return {"_id": {"$gt": self.newest or _id_at(_FIRST)}}


class DocumentSource(Protocol):
    """The interface for reading TradingAgents-CN documents, either from its MongoDB server or from export files."""

    @property
    def databases(self) -> Sequence[str]:
        """The names of the databases that this source reads from."""

    def collections(self) -> list[CollectionStats]:
        """List the non-empty collections, sorted by name."""

    def read(
        self, collection: str, fields: Mapping[str, Any] | None = None, filters: Filters | None = None
    ) -> Iterator[dict[str, Any]]:
        """Yield at least those documents of a collection that match `filters`."""


class PlatformServer:
    """A read-only client for TradingAgents-CN's MongoDB server, which connects on first use.

    Until `discover` is called, it reads only the main database and the databases passed to the constructor.
    """

    def __init__(self, url: SecretStr, databases: Sequence[str]) -> None:
        self.named = tuple(databases)
        self.roles = DatabaseRoles.of_names(databases)
        self.address = urlsplit(url.get_secret_value()).netloc.rpartition("@")[2]
        self.server = SourceServer(url, "the platform's MongoDB", self.databases)
        self._kept = LazyClient(url, "the platform's MongoDB", appname="tiering adopt", serverSelectionTimeoutMS=10_000)

    @property
    def databases(self) -> Sequence[str]:
        """The TradingAgents-CN databases whose documents Tiering copies."""
        return self.roles.kept

    def discover(self, previous: DatabaseRoles | None = None, choice: str = "") -> None:
        """Find the TradingAgents-CN databases on the server, and read from those databases from now on.

        The errors are the same as for `assign_roles`.
        """
        previous = previous or DatabaseRoles()
        found = find_databases(self._kept.get(), {*self.named, *previous.kept, choice})
        self.roles = assign_roles(found, self.named, previous, choice)
        self.server.names = list(self.databases)

    def user_ids(self, database: str) -> dict[str, str]:
        """Return a map from each user's name to the user's ID. Each ID also maps to itself."""
        with map_errors("read", "users"):
            users = self._by_database("users")[database].find({}, ["username"]).sort("_id", ASCENDING)
            names = {str(user["_id"]): str(user.get("username")) for user in users}
        return {name: user for user, name in names.items()} | {user: user for user in names}

    def collections(self) -> list[CollectionStats]:
        """List the non-empty collections, sorted by name."""
        client = self._kept.get()
        stats = []
        with map_errors("list collections", "the platform's MongoDB"):
            for name in self.databases:
                database = client[name]
                for info in database.list_collections(filter={"type": "collection", "name": {"$ne": MARKERS}}):
                    if info["name"].startswith("system.") or info.get("type", "collection") != "collection":
                        continue
                    size = 0
                    with suppress(PyMongoError):  # not every server supports collStats
                        size = int(database.command("collStats", info["name"]).get("size", 0))
                    count = database[info["name"]].estimated_document_count()
                    if count:
                        stats.append(CollectionStats(name, info["name"], count, size))
        return sorted(stats, key=lambda info: (info.name, info.database))

    def read(
        self, collection: str, fields: Mapping[str, Any] | None = None, filters: Filters | None = None
    ) -> Iterator[dict[str, Any]]:
        """Yield a collection's documents from each database that supplies it, skipping duplicate `_id`s.

        A database's documents come in `_id` order, unless a filter applies.
        """
        with map_errors("read", collection):
            preferred: list[Collection[dict[str, Any]]] = []
            for name in self.roles.sources_of(collection):
                coll = self._by_database(collection)[name]
                where = (filters or {}).get(name)
                cursor = coll.find(where or {}, fields, batch_size=_batch_size(coll))
                # The server would sort a filtered result in memory, which is limited.
                documents: Iterator[dict[str, Any]] = cursor if where else cursor.sort("_id", ASCENDING)
                for other in preferred:
                    documents = _without_copies(documents, other)
                yield from map(with_object_id, documents)
                if coll.estimated_document_count():
                    preferred.append(coll)

    def poll(self, route: CollectionRoute, previous: Mapping[str, Watermark]) -> tuple[dict[str, Watermark], Filters]:
        """Return a collection's new watermarks, and filters for the documents possibly changed since `previous`.

        Both results are keyed by database.
        """
        marks = {}
        filters = {}
        with map_errors("inspect", route.collection):
            # A future timestamp from a faulty clock would hide all writes until that time.
            latest = self._kept.get().admin.command("hello")["localTime"].replace(tzinfo=UTC) + WINDOW
            for name, collection in self._by_database(route.collection).items():
                start = previous.get(name) or Watermark(None, {}, route.window)
                mark, filters[name] = _advance_watermark(collection, route, start, latest)
                marks[name] = replace(mark, total=self._count_total(name, route.collection, mark))
        return marks, filters

    def poll_recent(self, database: str, collection: str, previous: InsertionMark | None) -> RecentChanges:
        """Find the recent changes in a collection by insertion order, without relying on `_id`s or timestamps."""
        with map_errors("inspect", collection):
            return find_recent_changes(self._by_database(collection)[database], previous)

    def infer_time(self, namespace: str, stated_name: str = "") -> onboarding.TimeColumn | None:
        """Guess which field holds the creation time of a collection's documents, from a sample."""
        database, name = split_namespace(namespace)
        return onboarding.infer_time_field(self._by_database(name)[database], stated_name)

    def has_field(self, namespace: str, field: str) -> bool:
        """Return whether any of a collection's 1,000 last documents has a field."""
        database, name = split_namespace(namespace)
        pipeline: list[dict[str, Any]] = [{"$sort": {"_id": -1}}, {"$limit": 1000}]
        pipeline += [{"$match": {field: {"$exists": True}}}, {"$count": "n"}]
        with map_errors("inspect", namespace):
            return bool(list(self._by_database(name)[database].aggregate(pipeline)))

    def is_behind_main(self, database: str, collection: str) -> bool:
        """Return whether this collection's newest `_id` in the main database is at least as new as in `database`."""
        newest_ids = []
        with map_errors("inspect", collection):
            for name in (database, MAIN_DATABASE):
                newest = self._by_database(collection)[name].find_one({}, ["_id"], sort=[("_id", DESCENDING)])
                newest_ids.append(str(newest["_id"]) if newest else "")
        return newest_ids[0] <= newest_ids[1]

    def list_time_series(self) -> list[str]:
        """List the time series collections, which Tiering does not copy."""
        names = []
        with map_errors("list collections", "the platform's MongoDB"):
            for database in self.databases:
                listed = self._kept.get()[database].list_collections(filter={"type": "timeseries"})
                names += [f"{database}.{info['name']}" for info in listed]
        return sorted(names)

    def growth(self, collection: str, marks: Mapping[str, Watermark]) -> int:
        """Return how many old documents a collection has gained since `marks`, or a negative number if it has lost any.

        Documents that the gateway removed or put back do not count, unless no copy had seen them yet. Late inserts that
        `Watermark.recent_filter` matches do not count either, unless they cannot be told apart from old documents.
        """
        old_growth = self.count(collection, {name: mark.settled_filter for name, mark in marks.items()})
        old_growth -= sum(mark.settled for mark in marks.values())
        totals = [self._count_total(name, collection, m) - m.total for name, m in marks.items() if m.total is not None]
        if not totals:
            return old_growth
        return sum(totals) if sum(totals) <= 0 or old_growth or self.has_stubs(collection) else 0

    def has_stubs(self, collection: str) -> bool:
        """Return whether the gateway has moved any of this collection's documents out of MongoDB."""
        return any(self.server.has_stubs(f"{name}.{collection}") for name in self.databases)

    def _count_total(self, database: str, collection: str, mark: Watermark) -> int:
        return self.server.count_trimmed(f"{database}.{collection}") + self.count(
            collection, {database: mark.total_filter}
        )

    def count(self, collection: str, filters: Filters) -> int:
        """Count the matching documents in the databases that have a filter."""
        with map_errors("count", collection):
            colls = self._by_database(collection)
            return sum(colls[name].count_documents(where) for name, where in filters.items() if name in colls)

    def digest(self, collection: str) -> str:
        """Hash the raw bytes of a whole collection, to detect any write to it."""
        hasher = hashlib.blake2b(digest_size=16)
        with map_errors("read", collection):
            for coll in self._by_database(collection).values():
                cursor = coll.find_raw_batches({}, batch_size=_batch_size(coll)).sort("_id", ASCENDING)
                with closing(cursor):
                    for documents in iter_raw_batches(cursor):
                        hasher.update(documents)
        return hasher.hexdigest()

    def _by_database(self, collection: str) -> dict[str, Collection[dict[str, Any]]]:
        client = self._kept.get()
        return {name: client[name].get_collection(collection, codec_options=CODEC) for name in self.databases}

    def close(self) -> None:
        """Close idle connections."""
        self._kept.close()
        self.server.close()


def with_object_id(document: dict[str, Any]) -> dict[str, Any]:
    """Convert a document's `_id` to an ObjectId if it is an ObjectId's hex string, and return the document.

    Old versions of TradingAgents-CN stored such strings, and exports cannot distinguish the two forms.
    """
    if isinstance(document["_id"], str) and ObjectId.is_valid(document["_id"]):
        document["_id"] = ObjectId(document["_id"])
    return document


def id_key(document: Mapping[str, Any]) -> bytes:
    """Return a document's `_id` encoded as BSON bytes."""
    return edit.split_fields(encode_document({"_id": document["_id"]}))[b"_id"]


def _without_copies(
    documents: Iterator[dict[str, Any]], preferred: Collection[dict[str, Any]]
) -> Iterator[dict[str, Any]]:
    """Yield the documents whose `_id` does not exist in the `preferred` collection."""
    size = _batch_size(preferred)
    while batch := list(islice(documents, size)):
        ids = [document["_id"] for document in batch]
        copied = set(map(id_key, preferred.find({"_id": {"$in": ids}}, ["_id"])))
        yield from (document for document in batch if id_key(document) not in copied)


def _batch_size(collection: Collection[dict[str, Any]]) -> int:
    return min(BATCH, 1 + BATCH_BYTES // (mean_document_bytes(collection) or 1))


def _advance_watermark(
    collection: Collection[dict[str, Any]], route: CollectionRoute, previous: Watermark, latest: datetime
) -> tuple[Watermark, Mapping[str, Any]]:
    """Return a collection's new read position, and a filter for the documents changed since `previous`.

    TradingAgents-CN has no index on its timestamps. One scan therefore finds the recent documents, and later queries
    select them by `_id`.
    """
    newest = collection.find_one({"_id": {"$lte": _id_at(latest)}}, {"_id": 1}, sort=[("_id", DESCENDING)])
    changed = {name: previous.changed.get(name) for name in route.changed_in or ()}
    recent_hash, recent = _scan_documents(collection, previous.recent_filter) if previous.recent_filter else (None, {})
    is_idle = recent_hash == previous.recent_hash
    for name in () if is_idle else changed:
        document = collection.find_one({**recent, name: _DATE | {"$lte": latest}}, [name], sort=[(name, DESCENDING)])
        if document and isinstance(document[name], datetime):
            changed[name] = document[name]
    mark = Watermark(newest["_id"] if newest else previous.newest, changed, route.window)
    mark = replace(mark, settled=collection.count_documents(mark.settled_filter))
    if is_idle:
        return replace(mark, recent_hash=previous.recent_hash), NOTHING
    recent_hash, _ = _scan_documents(collection, {**recent, "$and": [mark.recent_filter]})
    return replace(mark, recent_hash=recent_hash), recent


def _scan_documents(collection: Collection[dict[str, Any]], query: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]]:
    """Return an order-independent hash of the matching documents, and a filter that selects them.

    If there are few documents, the filter lists their `_id`s.
    """
    total = 0
    ids = list[ObjectId]()
    are_listed = True
    with closing(collection.find_raw_batches(query, batch_size=_batch_size(collection) + 1)) as cursor:
        for document in chain.from_iterable(map(split_documents, iter_raw_batches(cursor))):
            total += int(digest_of(document), 16)
            if are_listed and len(ids) < IDS_LISTED_MAX and is_object_id(identity := identity_of(document)):
                ids.append(ObjectId(identity))
            else:
                are_listed = False
    return f"{total:x}", {"_id": {"$in": ids}} if are_listed else query


def _id_at(instant: datetime) -> ObjectId:
    """Return the lowest ObjectId that could have been generated at the given time."""
    return ObjectId.from_datetime(max(instant, _FIRST))


def platform_of(source: str) -> PlatformServer:
    """Create a client for the TradingAgents-CN database from the path of its `.env` file, or from a MongoDB URL.

    Raises:
        BadArgument: `source` is neither a file nor a MongoDB URL.
        SettingsError: The URL contains a password, which other users could read in the process list.
    """
    if source.startswith(("mongodb://", "mongodb+srv://")):
        if urlsplit(source).password:
            hint = "Put the URL in a file as MONGODB_CONNECTION_STRING=…, and pass that file."
            raise SettingsError(
                "read",
                "the platform's URL",
                "the URL contains a password, which other users can see in the process list",
                hint,
            )
        return platform_at(SecretStr(source))
    file = Path(source)
    if not file.is_file():
        hint = "Pass the `.env` file of TradingAgents-CN, or a URL such as mongodb://host:27017."
        raise BadArgument("find the platform", source, "there is no such file", hint)
    return _from_env_file(file)


def platform_at(url: SecretStr | None) -> PlatformServer:
    """Create a client for the TradingAgents-CN server at a MongoDB URL, whose path may name a database.

    Raises:
        SettingsError: The URL is not set.
    """
    if url is None or not url.get_secret_value():
        hint = "Set TIERING_PLATFORM_URL: mongodb://user:password@host:27017/tradingagents?authSource=admin."
        raise SettingsError("find", "the platform's MongoDB", "no URL is configured", hint)
    return PlatformServer(url, [urlsplit(url.get_secret_value()).path.strip("/") or MAIN_DATABASE])


def _from_env_file(file: Path) -> PlatformServer:
    env = {name: value for name, value in dotenv_values(file, encoding="utf-8-sig").items() if value}
    database = env.get("MONGODB_DATABASE") or env.get("MONGODB_DATABASE_NAME") or MAIN_DATABASE
    if url := env.get("MONGODB_CONNECTION_STRING") or env.get("MONGODB_URL") or env.get("MONGO_URI"):
        return PlatformServer(SecretStr(url), [database])
    if "MONGODB_HOST" not in env:
        hint = "The file must set MONGODB_HOST or MONGODB_CONNECTION_STRING."
        raise BadArgument("read", str(file), "the file does not contain the MongoDB address of TradingAgents-CN", hint)
    login = ""
    if user := env.get("MONGODB_USERNAME"):
        login = f"{quote_plus(user)}:{quote_plus(env.get('MONGODB_PASSWORD', ''))}@"
    address = f"{env['MONGODB_HOST']}:{env.get('MONGODB_PORT', '27017')}"
    authority = f"?authSource={quote_plus(env.get('MONGODB_AUTH_SOURCE', 'admin'))}" if login else ""
    return PlatformServer(SecretStr(f"mongodb://{login}{address}/{authority}"), [database])
