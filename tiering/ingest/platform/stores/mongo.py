"""Read-only access to the database of TradingAgents-CN: a standalone MongoDB 4.4 with data in two databases.

A standalone server has no change streams, so inserts are found by `_id` and updates by timestamp fields.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import quote_plus, urlsplit

from bson.objectid import ObjectId
from dotenv import dotenv_values
from pydantic import SecretStr
from pymongo import ASCENDING, DESCENDING
from pymongo.collection import Collection
from pymongo.errors import PyMongoError

from tiering.errors import BadArgument, SettingsError
from tiering.originals.stores.documents import CODEC as CODEC
from tiering.originals.stores.server import SourceServer
from tiering.stores.bson import edit
from tiering.stores.bson.encode import encode_document
from tiering.stores.mongo.client import LazyClient, mean_document_bytes
from tiering.stores.mongo.errors import mapped
from tiering.stores.mongo.remove import raw

HOME = "tradingagents"
"""The database that holds bars, news and posts, regardless of MONGODB_DATABASE."""

BATCH, BATCH_BYTES = 1000, 2 << 20
WINDOW = timedelta(hours=9)
"""The largest difference between simultaneous timestamps: Shanghai time stored as UTC is eight hours ahead."""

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
"""Database → MongoDB query filter. An empty or absent filter matches all documents."""


@dataclass(frozen=True, slots=True)
class Watermark:
    """How far a collection in one database has been read.

    Attributes:
        newest: the newest ObjectId.
        changed: the latest value of each update timestamp field.
        window: how far back the next read starts, to allow for slow writers and clock skew.
        settled: the number of documents at least `window` older than `newest`.
        total: the number of all documents up to `newest`, trimmed ones too; None in the marks of earlier releases.
    """

    newest: ObjectId | None
    changed: Mapping[str, datetime | None]
    window: timedelta
    settled: int = 0
    total: int | None = None

    @classmethod
    def from_plain(cls, found: Mapping[str, Any]) -> Watermark:
        """Deserialise the result of `as_plain`."""
        changed = {name: datetime.fromisoformat(at) if at else None for name, at in found["changed"].items()}
        newest = ObjectId(found["newest"]) if found["newest"] else None
        return cls(newest, changed, timedelta(seconds=found["window_seconds"]), found["settled"], found.get("total"))

    def as_plain(self) -> dict[str, Any]:
        """Serialise to JSON types."""
        changed = {name: at.isoformat() if at else None for name, at in self.changed.items()}
        newest, seconds = str(self.newest) if self.newest else None, self.window.total_seconds()
        return {
            "newest": newest,
            "changed": changed,
            "window_seconds": seconds,
            "settled": self.settled,
            "total": self.total,
        }

    @property
    def old(self) -> dict[str, Any]:
        """A filter for the documents that `settled` counts."""
        return {"_id": {"$lt": _id_at(self.newest.generation_time - self.window if self.newest else _FIRST)}}

    @property
    def reached(self) -> dict[str, Any]:
        """A filter for the documents that `total` counts."""
        return {"_id": {"$not": {"$gt": self.newest or _id_at(_FIRST)}}}

    @property
    def recent(self) -> dict[str, Any]:
        """A filter for documents written after the watermark or within `window` before it."""
        if self.newest is None and not any(self.changed.values()):
            return {}
        dates = [{name: {"$gte": at - self.window} if at else _DATE} for name, at in self.changed.items()]
        return {"$or": [{"_id": {"$gte": self.old["_id"]["$lt"]}}, *dates]}

    @property
    def later(self) -> dict[str, Any]:
        """A filter for documents written after the watermark."""
        dates = [{name: {"$gt": at} if at else _DATE} for name, at in self.changed.items()]
        return {"$or": [{"_id": {"$gt": self.newest or _id_at(_FIRST)}}, *dates]}


class DocumentSource(Protocol):
    """A source of platform documents: its server, or exported files."""

    @property
    def databases(self) -> Sequence[str]:
        """The database names."""

    def collections(self) -> list[CollectionStats]:
        """List the non-empty collections, sorted by name."""

    def read(
        self, collection: str, fields: Mapping[str, Any] | None = None, filters: Filters | None = None
    ) -> Iterator[dict[str, Any]]:
        """Yield at least those documents of a collection that match `filters`."""


class PlatformServer:
    """The platform's MongoDB server. Connects on first use."""

    def __init__(self, url: SecretStr, databases: Sequence[str]) -> None:
        self.databases = tuple(dict.fromkeys((HOME, *databases)))
        self.address = urlsplit(url.get_secret_value()).netloc.rpartition("@")[2]
        self.server = SourceServer(url, "the platform's MongoDB", self.databases)
        self._kept = LazyClient(url, "the platform's MongoDB", appname="tiering adopt", serverSelectionTimeoutMS=10_000)

    def collections(self) -> list[CollectionStats]:
        """List the non-empty collections, sorted by name."""
        client, found = self._kept.get(), []
        with mapped("list collections", "the platform's MongoDB"):
            for name in self.databases:
                database = client[name]
                for one in database.list_collections(filter={"type": "collection"}):
                    if one["name"].startswith("system.") or one.get("type", "collection") != "collection":
                        continue
                    size = 0
                    with suppress(PyMongoError):  # not every server supports collStats
                        size = int(database.command("collStats", one["name"]).get("size", 0))
                    count = database[one["name"]].estimated_document_count()
                    if count:
                        found.append(CollectionStats(name, one["name"], count, size))
        return sorted(found, key=lambda one: (one.name, one.database))

    def read(
        self, collection: str, fields: Mapping[str, Any] | None = None, filters: Filters | None = None
    ) -> Iterator[dict[str, Any]]:
        """Yield a collection's documents from each database: in `_id` order, or unordered if filtered."""
        with mapped("read", collection):
            for name, place in self._places(collection).items():
                wanted = (filters or {}).get(name)
                cursor = place.find(wanted or {}, fields, batch_size=_batch_size(place))
                # The server would sort a filtered result in memory, which is limited.
                yield from map(with_object_id, cursor if wanted else cursor.sort("_id", ASCENDING))

    def marks(self, collection: str, changed_in: Sequence[str], window: timedelta) -> dict[str, Watermark]:
        """Take a collection's current watermark in each database. `changed_in` lists its update timestamp fields."""
        with mapped("inspect", collection):
            # A future timestamp from a faulty clock would hide all writes until that time.
            latest = self._kept.get().admin.command("hello")["localTime"].replace(tzinfo=UTC) + WINDOW
            found = {name: _mark(place, changed_in, window, latest) for name, place in self._places(collection).items()}
        return {name: replace(mark, total=self._total(name, collection, mark)) for name, mark in found.items()}

    def growth(self, collection: str, marks: Mapping[str, Watermark]) -> int:
        """Return how many old documents a collection has gained since these marks; negative if it has lost any.

        Trims and recalls do not count, except of documents that no round has seen. Nor do slow writers, whose
        documents `Watermark.recent` matches, unless the two cannot be told apart.
        """
        old = self.count(collection, {name: mark.old for name, mark in marks.items()})
        old -= sum(mark.settled for mark in marks.values())
        totals = [self._total(name, collection, m) - m.total for name, m in marks.items() if m.total is not None]
        if not totals:
            return old
        has_stubs = any(self.server.count_trimmed(f"{name}.{collection}") for name in marks)
        return sum(totals) if sum(totals) <= 0 or old or has_stubs else 0

    def _total(self, database: str, collection: str, mark: Watermark) -> int:
        return self.server.count_trimmed(f"{database}.{collection}") + self.count(collection, {database: mark.reached})

    def count(self, collection: str, filters: Filters) -> int:
        """Count the matching documents in the databases that have a filter."""
        with mapped("count", collection):
            places = self._places(collection)
            return sum(places[name].count_documents(wanted) for name, wanted in filters.items() if name in places)

    def digest(self, collection: str) -> str:
        """Hash the raw bytes of a whole collection, to detect any write to it."""
        found = hashlib.blake2b(digest_size=16)
        with mapped("read", collection):
            for place in self._places(collection).values():
                cursor = place.find_raw_batches({}, batch_size=_batch_size(place)).sort("_id", ASCENDING)
                with closing(cursor):
                    for documents in raw(cursor):
                        found.update(documents)
        return found.hexdigest()

    def _places(self, collection: str) -> dict[str, Collection[dict[str, Any]]]:
        client = self._kept.get()
        return {name: client[name].get_collection(collection, codec_options=CODEC) for name in self.databases}

    def close(self) -> None:
        """Close idle connections."""
        self._kept.close()
        self.server.close()


def with_object_id(document: dict[str, Any]) -> dict[str, Any]:
    """Normalise an ObjectId that an old version stored as a string, because exports cannot distinguish the two."""
    if isinstance(document["_id"], str) and ObjectId.is_valid(document["_id"]):
        document["_id"] = ObjectId(document["_id"])
    return document


def id_key(document: Mapping[str, Any]) -> bytes:
    """Return a document's raw `_id`."""
    return edit.split(encode_document({"_id": document["_id"]}))[b"_id"]


def _batch_size(place: Collection[dict[str, Any]]) -> int:
    return min(BATCH, 1 + BATCH_BYTES // (mean_document_bytes(place) or 1))


def _mark(
    place: Collection[dict[str, Any]], changed_in: Sequence[str], window: timedelta, latest: datetime
) -> Watermark:
    changed: dict[str, datetime | None] = {}
    for name in changed_in:
        found = place.find_one({name: _DATE | {"$lte": latest}}, {name: 1}, sort=[(name, DESCENDING)])
        changed[name] = found[name] if found and isinstance(found[name], datetime) else None
    newest = place.find_one({"_id": {"$lte": _id_at(latest)}}, {"_id": 1}, sort=[("_id", DESCENDING)])
    mark = Watermark(newest["_id"] if newest else None, changed, window)
    return replace(mark, settled=place.count_documents(mark.old))


def _id_at(instant: datetime) -> ObjectId:
    """Return the lowest ObjectId of a second."""
    return ObjectId.from_datetime(max(instant, _FIRST))


def platform_of(source: str) -> PlatformServer:
    """Locate the platform's database from the path of its `.env` file, or from a URL without a password.

    Raises:
        BadArgument: `source` is neither.
        SettingsError: the URL contains a password, which other users could read in the process list.
    """
    if source.startswith(("mongodb://", "mongodb+srv://")):
        if urlsplit(source).password:
            hint = "Put the URL in a file as MONGODB_CONNECTION_STRING=…, and pass that file."
            raise SettingsError("read", "the platform's URL", "its password is visible in the process list", hint)
        return platform_at(SecretStr(source))
    file = Path(source)
    if not file.is_file():
        hint = "Pass the `.env` file of TradingAgents-CN, or a URL such as mongodb://host:27017."
        raise BadArgument("find the platform", source, "no such file", hint)
    return _from_env_file(file)


def platform_at(url: SecretStr | None) -> PlatformServer:
    """Locate the platform's database from a URL whose path is MONGODB_DATABASE. Raises SettingsError if unset."""
    if url is None or not url.get_secret_value():
        hint = "Set TIERING_PLATFORM_URL: mongodb://user:password@host:27017/tradingagents?authSource=admin."
        raise SettingsError("find", "the platform's MongoDB", "no URL is configured", hint)
    return PlatformServer(url, [urlsplit(url.get_secret_value()).path.strip("/") or HOME])


def _from_env_file(file: Path) -> PlatformServer:
    given = {name: value for name, value in dotenv_values(file, encoding="utf-8-sig").items() if value}
    database = given.get("MONGODB_DATABASE") or given.get("MONGODB_DATABASE_NAME") or HOME
    if url := given.get("MONGODB_CONNECTION_STRING") or given.get("MONGODB_URL") or given.get("MONGO_URI"):
        return PlatformServer(SecretStr(url), [database])
    if "MONGODB_HOST" not in given:
        hint = "The file must set MONGODB_HOST or MONGODB_CONNECTION_STRING."
        raise BadArgument("read", str(file), "the address of the platform's MongoDB is missing", hint)
    login = ""
    if user := given.get("MONGODB_USERNAME"):
        login = f"{quote_plus(user)}:{quote_plus(given.get('MONGODB_PASSWORD', ''))}@"
    place = f"{given['MONGODB_HOST']}:{given.get('MONGODB_PORT', '27017')}"
    authority = f"?authSource={quote_plus(given.get('MONGODB_AUTH_SOURCE', 'admin'))}" if login else ""
    return PlatformServer(SecretStr(f"mongodb://{login}{place}/{authority}"), [database])
