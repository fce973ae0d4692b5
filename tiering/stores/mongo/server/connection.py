"""Reach a whole MongoDB server: its databases, collections and their shapes, cluster time, and whose history it is.

Does not: read or write many documents (`dump.py`) or follow the oplog (`oplog.py`).
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any
from urllib.parse import urlsplit, urlunsplit
from uuid import UUID

from bson import Timestamp
from bson.codec_options import CodecOptions, DatetimeConversion
from pydantic import SecretStr
from pymongo import MongoClient, ReadPreference, WriteConcern
from pymongo.collection import Collection
from pymongo.database import Database
from pymongo.read_concern import ReadConcern

from tiering.errors import PermanentError, StoreUnavailable
from tiering.stores.mongo.client import KeptClient
from tiering.stores.mongo.errors import mapped
from tiering.stores.mongo.server.entries import Position

INTERNAL = ("admin", "local", "config")
RECOVERY = "tiering_recovery"
"""The database that says whose history a server has; never in a backup."""

DEFAULT_PORT = 27017
_PORT = re.compile(r":\d+$")

CODEC: CodecOptions[dict[str, Any]] = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_MS)
_MAJORITY_SECONDS, _AGAIN_SECONDS = 60, 0.05
MAJORITY = WriteConcern("majority", wtimeout=_MAJORITY_SECONDS * 1000)


@dataclass(frozen=True, slots=True)
class Shape:
    """What a collection is, apart from its documents.

    Attributes:
        kind: "collection" or "view".
        options: as `create` takes them.
        indexes: without the one on `_id`.
        uuid: MongoDB's own name of it; empty if not told.
    """

    database: str
    name: str
    kind: str = "collection"
    options: Mapping[str, Any] = field(default_factory=dict)
    indexes: tuple[Mapping[str, Any], ...] = ()
    uuid: str = ""

    @property
    def namespace(self) -> str:
        """Return database and collection."""
        return f"{self.database}.{self.name}"


@dataclass(frozen=True, slots=True)
class Incarnation:
    """Whose history a server has: another one after every restore, since its positions are others."""

    name: str
    is_restoring: bool = False


class MongoServer:
    """One server or replica set, all of its databases. Reaches nothing until asked; safe to share between threads."""

    def __init__(
        self, url: SecretStr, name: str = "mongodb", patience_seconds: float = 5.0, answer_seconds: int = 600
    ) -> None:
        self.name = name
        patience_ms = int(patience_seconds * 1000)
        self._kept = KeptClient(
            url,
            name,
            appname="tiering backup",
            serverSelectionTimeoutMS=patience_ms,
            connectTimeoutMS=patience_ms,
            socketTimeoutMS=answer_seconds * 1000,
        )

    def __repr__(self) -> str:
        return f"MongoServer({self.name})"

    def __enter__(self) -> MongoServer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def client(self) -> MongoClient[dict[str, Any]]:
        """Return the driver's client."""
        return self._kept.get()

    def close(self) -> None:
        """Close idle connections."""
        self._kept.close()

    def database(self, name: str) -> Database[dict[str, Any]]:
        """Return the driver's handle of a database; its writes wait for the majority."""
        return self.client.get_database(
            name, codec_options=CODEC, read_preference=ReadPreference.PRIMARY, write_concern=MAJORITY
        )

    def collection(self, namespace: str) -> Collection[dict[str, Any]]:
        """Return the driver's handle of a collection."""
        database, name = split_namespace(namespace)
        return self.database(database)[name]

    def facts(self) -> dict[str, object]:
        """Return what a restore wants to know of the server: its version and its replica set."""
        with mapped("ask", self.name):
            built = self.client.admin.command("buildInfo")
            hello = self.client.admin.command("hello")
        return {"version": built["version"], "replica_set": str(hello.get("setName", ""))}

    def now(self) -> Position:
        """Return the newest position that a majority has, so that no election takes it back.

        Raises:
            PermanentError: the server is no replica set, and so has no oplog.
        """
        with mapped("ask", self.name):
            hello = self.client.admin.command("hello")
        newest = hello.get("lastWrite", {}).get("majorityOpTime", {}).get("ts")
        if newest is None:
            hint = "Start mongod with --replSet, a set of one is enough: a lone server keeps no oplog to recover from."
            raise PermanentError("back up", self.name, "the server is no replica set", hint)
        return position_of(newest)

    def await_majority(self) -> Position:
        """Wait until a majority has all that the primary has by now; return a position behind whatever was read there.

        Raises:
            StoreUnavailable: the other members do not get on.
        """
        reached, since = self.now(), time.monotonic()
        with mapped("ask", self.name):
            written = position_of(self.client.admin.command("hello")["lastWrite"]["opTime"]["ts"])
        while (newest := self.now()) < written:
            if newest > reached:
                reached, since = newest, time.monotonic()
            elif time.monotonic() - since > _MAJORITY_SECONDS:
                cause = f"the majority of its members got nothing new for {_MAJORITY_SECONDS} s"
                raise StoreUnavailable("wait for", self.name, cause, "`rs.status()` shows which are behind.")
            time.sleep(_AGAIN_SECONDS)
        return newest

    def oldest(self) -> Position:
        """Return the first position that the oplog still has."""
        with mapped("ask", self.name):
            first = self.oplog().find_one({}, {"ts": 1}, sort=[("$natural", 1)])
        return position_of(first["ts"]) if first else self.now()

    def oldest_transaction(self) -> Position | None:
        """Return where the oldest transaction that is still open began to be logged; None if there is none."""
        with mapped("ask", self.name):
            transaction = self.client.get_database("config")["transactions"].find_one(
                {"state": {"$in": ["prepared", "inProgress"]}, "startOpTime": {"$exists": True}},
                sort=[("startOpTime.ts", 1)],
            )
        return position_of(transaction["startOpTime"]["ts"]) if transaction else None

    def databases(self) -> list[str]:
        """List the users' databases."""
        with mapped("list databases", self.name):
            names = self.client.list_database_names()
        return sorted(name for name in names if name not in (*INTERNAL, RECOVERY))

    def shapes(self) -> Iterator[Shape]:
        """List the users' collections and views, with their options and indexes.

        Raises:
            PermanentError: one is a time series in buckets, which is not backed up.
        """
        for database in self.databases():
            with mapped("list collections", database):
                listed = list(self.database(database).list_collections())
            for listing in sorted(listed, key=lambda listing: str(listing["name"])):
                if (shape := self._shape(database, listing)) is not None:
                    yield shape

    def _shape(self, database: str, listed: Mapping[str, Any]) -> Shape | None:
        name, kind = str(listed["name"]), str(listed.get("type", "collection"))
        if name.startswith("system.") and not name.startswith(("system.js", "system.buckets")):
            return None
        if kind == "timeseries" or name.startswith("system.buckets"):
            hint = "Keep the series in an ordinary collection, or back the server up with its vendor's tool."
            raise PermanentError("back up", f"{database}.{name}", "a time series in buckets is not supported", hint)
        uuid = listed.get("info", {}).get("uuid")
        indexes: tuple[Mapping[str, Any], ...] = ()
        if kind == "collection":
            with mapped("list indexes", f"{database}.{name}"):
                all_indexes = [dict(index) for index in self.database(database)[name].list_indexes()]
            indexes = tuple(index for index in all_indexes if index["name"] != "_id_")
        options = dict(listed.get("options", {}))
        return Shape(database, name, kind, options, indexes, UUID(bytes=bytes(uuid)).hex if uuid else "")

    def incarnation(self) -> Incarnation | None:
        """Return whose history the server has; None if nobody has asked yet."""
        with mapped("ask", self.name):
            document = self._recovery().find_one({"_id": "current"})
        return Incarnation(str(document["name"]), bool(document.get("is_restoring"))) if document else None

    def name_incarnation(self, name: str, *, is_restoring: bool, note: str, now: datetime) -> None:
        """Write down whose history the server has from now on."""
        document = {"_id": "current", "name": name, "is_restoring": is_restoring, "note": note, "at": now}
        with mapped("name", self.name):
            self._recovery().replace_one({"_id": "current"}, document, upsert=True)

    def first_incarnation(self, name: str, now: datetime) -> Incarnation:
        """Return whose history the server has; the first who asks names it."""
        document = {"name": name, "is_restoring": False, "note": "first backup", "at": now}
        with mapped("name", self.name):
            self._recovery().update_one({"_id": "current"}, {"$setOnInsert": document}, upsert=True)
        incarnation = self.incarnation()
        assert incarnation is not None
        return incarnation

    def _recovery(self) -> Collection[dict[str, Any]]:
        return self.database(RECOVERY)["incarnation"]

    def oplog(self) -> Collection[dict[str, Any]]:
        """Return the driver's handle of the oplog, as a majority has it."""
        return self.client.get_database("local", codec_options=CODEC)["oplog.rs"].with_options(
            read_concern=ReadConcern("majority"),
            # Whatever the URL prefers: a secondary may be behind the position that the primary told.
            read_preference=ReadPreference.PRIMARY,
        )


def split_namespace(namespace: str) -> tuple[str, str]:
    """Split a namespace into database and collection, whose name may hold dots."""
    database, _, name = namespace.partition(".")
    return database, name


def places_of(url: SecretStr) -> frozenset[str]:
    """Name the hosts and ports that a URL leads to; a port that is not written is MongoDB's own."""
    hosts = urlsplit(url.get_secret_value()).netloc.rpartition("@")[2].lower().split(",")
    return frozenset(host if _PORT.search(host) else f"{host}:{DEFAULT_PORT}" for host in hosts)


def with_database(url: SecretStr, database: str) -> SecretStr:
    """Put a database's name into a server's URL."""
    parts = urlsplit(url.get_secret_value())
    return SecretStr(urlunsplit(parts._replace(path=f"/{database}")))


def position_of(moment: Timestamp) -> Position:
    """Turn the driver's timestamp into a position."""
    return Position(moment.time, moment.inc)


def timestamp_of(position: Position) -> Timestamp:
    """Turn a position into the driver's timestamp."""
    return Timestamp(position.seconds, position.increment)
