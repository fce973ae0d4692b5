"""Read the database of TradingAgents-CN: a MongoDB 4.4 by itself, with documents under two database names.

It has no change streams. What is new is found by `_id`, what was changed by the dates that the platform writes beside.
Does not: write there, or know what a collection means (plan/adopt/).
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

from bson.codec_options import CodecOptions, DatetimeConversion
from bson.objectid import ObjectId
from dotenv import dotenv_values
from pydantic import SecretStr
from pymongo import ASCENDING, DESCENDING
from pymongo.collection import Collection
from pymongo.errors import PyMongoError

from tiering.errors import BadArgument, SettingsError
from tiering.stores.mongo.client import KeptClient, ask_mean_bytes
from tiering.stores.mongo.errors import mapped
from tiering.stores.mongo.remove import raw

HOME = "tradingagents"
"""Where bars, news and posts are, whatever MONGODB_DATABASE says."""

BATCH, BATCH_BYTES = 1000, 2 << 20
WINDOW = timedelta(hours=9)
"""How far dates of one moment may be apart: Shanghai's time, stored as UTC beside UTC, is eight hours ahead."""

_FIRST = datetime(1970, 1, 1, tzinfo=UTC)
_DATE = {"$type": "date"}
CODEC: CodecOptions[dict[str, Any]] = CodecOptions(
    tz_aware=True, tzinfo=UTC, datetime_conversion=DatetimeConversion.DATETIME_AUTO,
    unicode_decode_error_handler="replace",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Collected:
    """A collection as its server counts it."""

    database: str
    name: str
    documents: int
    size_bytes: int


Filters = Mapping[str, Mapping[str, Any]]
"""Database → which documents of a collection, as MongoDB's filters have it; an empty one, or none: all."""


@dataclass(frozen=True, slots=True)
class Mark:
    """How far a collection of one database was read.

    Attributes:
        newest: the newest `_id` that MongoDB made.
        changed: of each field that says when a document was changed, the newest date.
        window: how far before the newest is looked again: writers take a while, and some clocks differ.
        settled: how many documents were older than `newest` by `window`; fewer later: some were deleted.
    """

    newest: ObjectId | None
    changed: Mapping[str, datetime | None]
    window: timedelta
    settled: int = 0

    @classmethod
    def from_plain(cls, found: Mapping[str, Any]) -> Mark:
        """Read what `as_plain` wrote."""
        changed = {name: datetime.fromisoformat(at) if at else None for name, at in found["changed"].items()}
        newest = ObjectId(found["newest"]) if found["newest"] else None
        return cls(newest, changed, timedelta(seconds=found["window_seconds"]), found["settled"])

    def as_plain(self) -> dict[str, Any]:
        """Write it as JSON has it."""
        changed = {name: at.isoformat() if at else None for name, at in self.changed.items()}
        newest, seconds = str(self.newest) if self.newest else None, self.window.total_seconds()
        return {"newest": newest, "changed": changed, "window_seconds": seconds, "settled": self.settled}

    @property
    def old(self) -> dict[str, Any]:
        """Filter the documents that `settled` counts."""
        return {"_id": {"$lt": _id_at(self.newest.generation_time - self.window if self.newest else _FIRST)}}

    @property
    def recent(self) -> dict[str, Any]:
        """Filter what was written since, and shortly before."""
        if self.newest is None and not any(self.changed.values()):
            return {}
        dates = [{name: {"$gte": at - self.window} if at else _DATE} for name, at in self.changed.items()]
        return {"$or": [{"_id": {"$gte": self.old["_id"]["$lt"]}}, *dates]}

    @property
    def later(self) -> dict[str, Any]:
        """Filter what was written since."""
        dates = [{name: {"$gt": at} if at else _DATE} for name, at in self.changed.items()]
        return {"$or": [{"_id": {"$gt": self.newest or _id_at(_FIRST)}}, *dates]}


class Readable(Protocol):
    """What the platform's documents can be read from: its server, or files that it exported."""

    @property
    def databases(self) -> Sequence[str]:
        """Name the databases."""

    def collections(self) -> list[Collected]:
        """List the collections that hold documents, by name."""

    def read(
        self, collection: str, fields: Mapping[str, Any] | None = None, filters: Filters | None = None
    ) -> Iterator[dict[str, Any]]:
        """Yield the documents of a collection, at least those that `filters` let pass."""


class Platform:
    """The platform's server. Safe to make: nothing is reached until something is asked."""

    def __init__(self, url: SecretStr, databases: Sequence[str]) -> None:
        self.databases = tuple(dict.fromkeys((HOME, *databases)))
        self.address = urlsplit(url.get_secret_value()).netloc.rpartition("@")[2]
        self._kept = KeptClient(url, "the platform's MongoDB", appname="tiering adopt", serverSelectionTimeoutMS=10_000)

    def collections(self) -> list[Collected]:
        """List the collections that hold documents, by name."""
        client, found = self._kept.get(), []
        with mapped("list collections", "the platform's MongoDB"):
            for name in self.databases:
                database = client[name]
                for one in database.list_collections(filter={"type": "collection"}):
                    if one["name"].startswith("system.") or one.get("type", "collection") != "collection":
                        continue
                    size = 0
                    with suppress(PyMongoError):  # not every server tells it
                        size = int(database.command("collStats", one["name"]).get("size", 0))
                    count = database[one["name"]].estimated_document_count()
                    if count:
                        found.append(Collected(name, one["name"], count, size))
        return sorted(found, key=lambda one: (one.name, one.database))

    def read(
        self,
        collection: str,
        fields: Mapping[str, Any] | None = None,
        filters: Filters | None = None,
    ) -> Iterator[dict[str, Any]]:
        """Yield the documents of a collection, of each database that has it, in the order of their `_id`s.

        Those that `filters` let pass come in no order.
        """
        with mapped("read", collection):
            for name, place in self._places(collection).items():
                wanted = (filters or {}).get(name)
                cursor = place.find(wanted or {}, fields, batch_size=_batch_size(place))
                # A server sorts what a filter found in memory, and has little for it.
                for document in cursor if wanted else cursor.sort("_id", ASCENDING):
                    # An old writer stored identities as text. An export cannot tell the two apart, so neither do we.
                    if isinstance(document["_id"], str) and ObjectId.is_valid(document["_id"]):
                        document["_id"] = ObjectId(document["_id"])
                    yield document

    def marks(self, collection: str, changed_in: Sequence[str], window: timedelta) -> dict[str, Mark]:
        """Look how far a collection goes now, in each database.

        `changed_in` names the fields with the date of a change.
        """
        with mapped("look at", collection):
            # A date in the future, of a broken clock, would hide all that is written until then.
            latest = self._kept.get().admin.command("hello")["localTime"].replace(tzinfo=UTC) + WINDOW
            return {name: _mark(place, changed_in, window, latest) for name, place in self._places(collection).items()}

    def count(self, collection: str, filters: Filters) -> int:
        """Count the documents that filters let pass, in the databases that have one."""
        with mapped("count", collection):
            places = self._places(collection)
            return sum(places[name].count_documents(wanted) for name, wanted in filters.items() if name in places)

    def digest(self, collection: str) -> str:
        """Read a collection whole, and make a number of its bytes: the same one as long as nobody writes there."""
        found = hashlib.blake2b(digest_size=16)
        with mapped("read", collection):
            for place in self._places(collection).values():
                with closing(
                    place.find_raw_batches({}, batch_size=_batch_size(place)).sort("_id", ASCENDING)
                ) as cursor:
                    for documents in raw(cursor):
                        found.update(documents)
        return found.hexdigest()

    def _places(self, collection: str) -> dict[str, Collection[dict[str, Any]]]:
        client = self._kept.get()
        return {name: client[name].get_collection(collection, codec_options=CODEC) for name in self.databases}

    def close(self) -> None:
        """Close idle connections."""
        self._kept.close()


def _batch_size(place: Collection[dict[str, Any]]) -> int:
    return min(BATCH, 1 + BATCH_BYTES // (ask_mean_bytes(place) or 1))


def _mark(place: Collection[dict[str, Any]], changed_in: Sequence[str], window: timedelta, latest: datetime) -> Mark:
    changed: dict[str, datetime | None] = {}
    for name in changed_in:
        found = place.find_one({name: _DATE | {"$lte": latest}}, {name: 1}, sort=[(name, DESCENDING)])
        changed[name] = found[name] if found and isinstance(found[name], datetime) else None
    newest = place.find_one({"_id": {"$lte": _id_at(latest)}}, {"_id": 1}, sort=[("_id", DESCENDING)])
    mark = Mark(newest["_id"] if newest else None, changed, window)
    return replace(mark, settled=place.count_documents(mark.old))


def _id_at(instant: datetime) -> ObjectId:
    """Make the first `_id` of a second."""
    return ObjectId.from_datetime(max(instant, _FIRST))


def platform_of(source: str) -> Platform:
    """Find the platform's database by what a person has: the platform's `.env`, or a URL without a password.

    Raises:
        BadArgument: it is neither.
        SettingsError: the URL holds a password, which everybody on the machine could read in the list of processes.
    """
    if source.startswith(("mongodb://", "mongodb+srv://")):
        if urlsplit(source).password:
            hint = "Write the URL into a file as MONGODB_CONNECTION_STRING=…, and name the file."
            raise SettingsError("read", "the platform's URL", "everybody on this machine sees its password", hint)
        return platform_at(SecretStr(source))
    file = Path(source)
    if not file.is_file():
        hint = "Name the `.env` of TradingAgents-CN, or mongodb://host:27017."
        raise BadArgument("find the platform", source, "there is no such file", hint)
    return _of_settings(file)


def platform_at(url: SecretStr | None) -> Platform:
    """Find the platform's database by its URL, whose path is MONGODB_DATABASE; SettingsError without one."""
    if url is None or not url.get_secret_value():
        hint = "Set TIERING_PLATFORM_URL: mongodb://user:password@host:27017/tradingagents?authSource=admin."
        raise SettingsError("find", "the platform's MongoDB", "no server is named", hint)
    return Platform(url, [urlsplit(url.get_secret_value()).path.strip("/") or HOME])


def _of_settings(file: Path) -> Platform:
    given = {name: value for name, value in dotenv_values(file, encoding="utf-8-sig").items() if value}
    database = given.get("MONGODB_DATABASE") or given.get("MONGODB_DATABASE_NAME") or HOME
    if url := given.get("MONGODB_CONNECTION_STRING") or given.get("MONGODB_URL") or given.get("MONGO_URI"):
        return Platform(SecretStr(url), [database])
    if "MONGODB_HOST" not in given:
        hint = "It has MONGODB_HOST, or MONGODB_CONNECTION_STRING."
        raise BadArgument("read", str(file), "it does not say where the platform's MongoDB is", hint)
    login = ""
    if user := given.get("MONGODB_USERNAME"):
        login = f"{quote_plus(user)}:{quote_plus(given.get('MONGODB_PASSWORD', ''))}@"
    place = f"{given['MONGODB_HOST']}:{given.get('MONGODB_PORT', '27017')}"
    authority = f"?authSource={quote_plus(given.get('MONGODB_AUTH_SOURCE', 'admin'))}" if login else ""
    return Platform(SecretStr(f"mongodb://{login}{place}/{authority}"), [database])
