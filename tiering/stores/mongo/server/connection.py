"""A client for a whole MongoDB server, which reads its databases, collection definitions and cluster time.

The client also reads and records the server's incarnation, an ID for one branch of the server's history. Every restore
starts a new incarnation.

Documents are read and written in bulk by `dump.py`.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from typing import Any, TypedDict
from urllib.parse import urlsplit, urlunsplit
from uuid import UUID

from bson import Timestamp
from bson.codec_options import CodecOptions, DatetimeConversion
from pydantic import SecretStr
from pymongo import MongoClient, ReadPreference, WriteConcern
from pymongo.collection import Collection
from pymongo.database import Database
from pymongo.read_concern import ReadConcern

from tiering.errors import AccessDenied, PermanentError, StoreUnavailable
from tiering.stores.mongo.client import LazyClient
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.position import OplogPosition

ADMIN_DATABASE = "admin"
RECOVERY_DATABASE = "tiering_recovery"
"""The MongoDB database that stores the ID of the server's history since its last restore. It is never backed up."""
UNSAVED_DATABASES = ("local", "config", RECOVERY_DATABASE)

ROUTER_MESSAGE = "isdbgrid"
"""How a `mongos` identifies itself in its reply to `hello`."""

FUNCTIONS = "system.js"
BUCKETS_PREFIX = "system.buckets."
"""The name prefix of the collections in which MongoDB stores the measurements of time series collections."""
STAGING_PREFIX = "tiering_restore."
_STAGING_NAME = re.compile(re.escape(STAGING_PREFIX) + r"[0-9a-f]{16}\.(new|old)\.\d+")

DEFAULT_PORT = 27017
_PORT = re.compile(r":\d+$")

CODEC: CodecOptions[dict[str, Any]] = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_MS)
_MAJORITY_SECONDS = 60
_POLL_SECONDS = 0.05
MAJORITY = WriteConcern("majority", wtimeout=_MAJORITY_SECONDS * 1000)


@dataclass(frozen=True, slots=True)
class CollectionShape:
    """The definition of a MongoDB collection or view.

    Attributes:
        kind: Either "collection" or "view".
        options: The options with which MongoDB's `create` command recreates the collection or view.
        indexes: The definitions of all indexes except the index on `_id`.
        uuid: The collection's UUID, or an empty string if the server does not report it.
    """

    database: str
    name: str
    kind: str = "collection"
    options: Mapping[str, Any] = field(default_factory=dict)
    indexes: tuple[Mapping[str, Any], ...] = ()
    uuid: str = ""

    @classmethod
    def from_listing(
        cls, database: str, listing: Mapping[str, Any], indexes: tuple[Mapping[str, Any], ...]
    ) -> CollectionShape:
        """Build a definition from a result of `listCollections`."""
        name = str(listing["name"])
        kind = str(listing.get("type", "collection"))
        options = dict(listing.get("options", {}))
        uuid = listing.get("info", {}).get("uuid")
        return cls(database, name, kind, options, indexes, UUID(bytes=bytes(uuid)).hex if uuid else "")

    @property
    def namespace(self) -> str:
        """The collection's full name, in the form `database.collection`."""
        return f"{self.database}.{self.name}"


class SuspendedTtl(TypedDict):
    """The TTL that an index of a restored copy has in the backup. `index` is empty for a clustered collection."""

    namespace: str
    index: str
    seconds: float


@dataclass(frozen=True, slots=True)
class OplogHistoryId:
    """Identifies one branch of a MongoDB server's history. Each restore starts a new branch with new oplog positions.

    Attributes:
        is_side_copy: Whether the server was restored to run beside production instead of replacing it.
        fork: Where this branch left the previous one: the `parent` branch, the oplog `position`, and that entry's time
            `at`.
        suspended_ttls: The TTLs that a side copy gets back if it replaces production.
    """

    name: str
    is_restoring: bool = False
    is_side_copy: bool = False
    fork: Mapping[str, str] = field(default_factory=dict)
    suspended_ttls: list[SuspendedTtl] = field(default_factory=list)


class MongoServer:
    """One server or replica set with all its databases. Connects on first use; thread-safe.

    `timeout_seconds` is for callers whose commands are all short. Without it, a command runs while it makes progress.
    """

    def __init__(
        self, url: SecretStr, name: str = "mongodb", connect_seconds: float = 5.0, timeout_seconds: int = 0
    ) -> None:
        self.name = name
        connect_ms = int(connect_seconds * 1000)
        self._client = LazyClient(
            url,
            name,
            appname="tiering backup",
            serverSelectionTimeoutMS=connect_ms,
            connectTimeoutMS=connect_ms,
            socketTimeoutMS=timeout_seconds * 1000,
            is_watched=not timeout_seconds,
        )

    def __repr__(self) -> str:
        return f"MongoServer({self.name})"

    def __enter__(self) -> MongoServer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def client(self) -> MongoClient[dict[str, Any]]:
        """The driver's client."""
        return self._client.get()

    def close(self) -> None:
        """Close idle connections."""
        self._client.close()

    def database(self, name: str) -> Database[dict[str, Any]]:
        """Return the driver's handle for a database, with majority write concern."""
        return self.client.get_database(
            name, codec_options=CODEC, read_preference=ReadPreference.PRIMARY, write_concern=MAJORITY
        )

    def collection(self, namespace: str) -> Collection[dict[str, Any]]:
        """Return the driver's handle for a collection."""
        database, name = split_namespace(namespace)
        return self.database(database)[name]

    def read_server_info(self) -> dict[str, object]:
        """Return the server's version and replica set name, for restores."""
        with map_errors("query", self.name):
            build_info = self.client.admin.command("buildInfo")
            hello = self.client.admin.command("hello")
        return {"version": build_info["version"], "replica_set": str(hello.get("setName", ""))}

    def is_standalone(self) -> bool:
        """Return whether the server is a `mongod` that runs without a replica set, and so has no oplog.

        Raises:
            PermanentError: it is a `mongos`, which neither method of backup supports.
        """
        hello = self._greet_mongod()
        return not ("setName" in hello or hello.get("isreplicaset"))

    def can_be_archived(self) -> bool:
        """Return whether Tiering can archive this server's oplog.

        The server must have an oplog. Tiering's user must be allowed to read the oplog, and to write to the database
        `tiering_recovery`.
        """
        if not self.read_server_info()["replica_set"]:
            return False
        try:
            self.oldest_position()
            self.oldest_transaction()
            with map_errors("query", self.name):
                self._incarnation_collection().update_many({"_id": {"$in": []}}, {"$unset": {"unused": True}})
        except AccessDenied:
            return False
        return True

    def has_run_standalone(self, after: OplogPosition) -> bool:
        """Return whether the server was started in standalone mode after the given oplog position.

        Writes made in that mode are missing from the oplog.
        """
        options = {f"cmdLine.replication.{name}": {"$exists": False} for name in ("replSet", "replSetName")}
        query = {"startTime": {"$gte": datetime.fromtimestamp(after.seconds, UTC)}, **options}
        with suppress(PermanentError), map_errors("query", self.name):  # hosted services show only the oplog
            return self.database("local")["startup_log"].find_one(query) is not None
        return False

    def _greet_mongod(self) -> Mapping[str, Any]:
        with map_errors("query", self.name):
            hello = self.client.admin.command("hello")
        if hello.get("msg") == ROUTER_MESSAGE:
            cause = (
                "the server is the mongos of a sharded cluster, which provides neither an oplog nor a consistent "
                "dump of its shards"
            )
            hint = (
                "Back up the cluster with Percona Backup for MongoDB, Ops Manager or Atlas. In the policy file, "
                "remove `mongodb` from backup_strategy and from the recovery groups."
            )
            raise PermanentError("back up", self.name, cause, hint)
        return hello

    def clock(self) -> datetime:
        """Return the time by the server's clock."""
        with map_errors("query", self.name):
            local_time: datetime = self.client.admin.command("hello")["localTime"]
        return local_time.replace(tzinfo=UTC)

    def committed_position(self) -> OplogPosition:
        """Return the newest majority-committed oplog position, which no election can roll back.

        Raises:
            PermanentError: the server is not in a replica set, and so has no oplog.
            StoreUnavailable: it has just started, and has no majority commit point yet.
        """
        hello = self._greet_mongod()
        newest = hello.get("lastWrite", {}).get("majorityOpTime", {}).get("ts")
        if newest is None and ("setName" in hello or hello.get("isreplicaset")):
            raise StoreUnavailable(
                "query",
                self.name,
                "the replica set has no majority-committed entry yet",
                "Wait until the replica set has elected a primary, and try again.",
            )
        if newest is None:
            hint = "Start mongod with --replSet (one member is enough): a standalone server has no oplog."
            raise PermanentError("back up", self.name, "the server is not in a replica set", hint)
        return to_oplog_position(newest)

    def await_majority(self) -> OplogPosition:
        """Wait until the primary's writes so far are majority-committed; return a position at or after them.

        Raises:
            StoreUnavailable: the other members make no progress.
        """
        last_position = self.committed_position()
        advanced_at = time.monotonic()
        with map_errors("query", self.name):
            last_write = to_oplog_position(self.client.admin.command("hello")["lastWrite"]["opTime"]["ts"])
        while (newest := self.committed_position()) < last_write:
            if newest > last_position:
                last_position = newest
                advanced_at = time.monotonic()
            elif time.monotonic() - advanced_at > _MAJORITY_SECONDS:
                cause = f"replication to a majority made no progress for {_MAJORITY_SECONDS} s"
                raise StoreUnavailable(
                    "wait for", self.name, cause, "To see which members are lagging, run `rs.status()`."
                )
            time.sleep(_POLL_SECONDS)
        return newest

    def oldest_position(self) -> OplogPosition:
        """Return the oldest position still in the oplog."""
        with map_errors("query", self.name):
            entry = self.oplog().find_one({}, {"ts": 1}, sort=[("$natural", 1)])
        return to_oplog_position(entry["ts"]) if entry else self.committed_position()

    def oldest_transaction(self) -> OplogPosition | None:
        """Return the oplog position where the oldest open transaction starts; None if there is none."""
        with map_errors("query", self.name):
            transaction = self.database("config")["transactions"].find_one(
                {"state": {"$in": ["prepared", "inProgress"]}, "startOpTime": {"$exists": True}},
                sort=[("startOpTime.ts", 1)],
            )
        return to_oplog_position(transaction["startOpTime"]["ts"]) if transaction else None

    def databases(self) -> list[str]:
        """List the user databases."""
        with map_errors("list databases", self.name):
            names = self.client.list_database_names()
        return sorted(name for name in names if name not in (ADMIN_DATABASE, *UNSAVED_DATABASES))

    def collection_shapes(self) -> Iterator[CollectionShape]:
        """List the user collections and views, with their options and indexes. Backups use `inventory.py`.

        Raises:
            PermanentError: there is a time series collection, which cannot be copied.
        """
        for database in self.databases():
            with map_errors("list collections", database):
                listings = list(self.database(database).list_collections())
            for listing in sorted(listings, key=lambda listing: str(listing["name"])):
                if (shape := self._read_collection_shape(database, listing)) is not None:
                    yield shape

    def _read_collection_shape(self, database: str, listing: Mapping[str, Any]) -> CollectionShape | None:
        name = str(listing["name"])
        kind = str(listing.get("type", "collection"))
        if not is_user_collection(name):
            return None
        if kind == "timeseries":
            hint = "Keep the series in an ordinary collection."
            raise PermanentError("copy", f"{database}.{name}", "time series collections are not supported", hint)
        indexes: tuple[Mapping[str, Any], ...] = ()
        if kind == "collection":
            with map_errors("list indexes", f"{database}.{name}"):
                all_indexes = [dict(index) for index in self.database(database)[name].list_indexes()]
            indexes = tuple(index for index in all_indexes if index["name"] != "_id_")
        return CollectionShape.from_listing(database, listing, indexes)

    def incarnation(self) -> OplogHistoryId | None:
        """Return the id of the server's current history (its incarnation), or None if no id has been recorded."""
        with map_errors("query", self.name):
            document = self._incarnation_collection().find_one({"_id": "current"})
        if document is None:
            return None
        flags = bool(document.get("is_restoring")), bool(document.get("is_side_copy"))
        return OplogHistoryId(
            str(document["name"]), *flags, document.get("fork", {}), document.get("suspended_ttls", [])
        )

    def record_incarnation(self, incarnation: OplogHistoryId, *, note: str, now: datetime) -> None:
        """Store the ID of the server's current history (its incarnation), which changes with every restore."""
        document = {"_id": "current", **asdict(incarnation), "note": note, "at": now}
        with map_errors("name", self.name):
            self._incarnation_collection().replace_one({"_id": "current"}, document, upsert=True)

    def forget_incarnation(self) -> None:
        """Delete the stored ID of the server's current history (its incarnation)."""
        with map_errors("name", self.name):
            self._incarnation_collection().delete_one({"_id": "current"})

    def ensure_incarnation(self, name: str, now: datetime) -> OplogHistoryId:
        """Return the id of the server's current history (its incarnation). If there is none, record `name` first."""
        document = {"name": name, "is_restoring": False, "note": "first backup", "at": now}
        with map_errors("name", self.name):
            self._incarnation_collection().update_one({"_id": "current"}, {"$setOnInsert": document}, upsert=True)
        incarnation = self.incarnation()
        assert incarnation is not None
        return incarnation

    def _incarnation_collection(self) -> Collection[dict[str, Any]]:
        return self.database(RECOVERY_DATABASE)["incarnation"]

    def oplog(self) -> Collection[dict[str, Any]]:
        """Return the driver's handle for the oplog, with majority read concern."""
        return self.client.get_database("local", codec_options=CODEC)["oplog.rs"].with_options(
            read_concern=ReadConcern("majority"),
            # Overrides the URL: a secondary may be behind the position that the primary reported.
            read_preference=ReadPreference.PRIMARY,
        )


def is_staging_name(name: str) -> bool:
    """Return whether a name is that of a temporary collection used during a restore."""
    return bool(_STAGING_NAME.fullmatch(name))


def is_user_collection(name: str) -> bool:
    """Return False for system collections (except `system.js`) and for a restore's temporary collections."""
    return name == FUNCTIONS or not (name.startswith("system.") or is_staging_name(name))


def is_backed_up(name: str) -> bool:
    """Return whether backups include a collection: it is a user's, or has the data of a time series collection."""
    return is_user_collection(name) or name.startswith(BUCKETS_PREFIX)


def is_buckets(namespace: str) -> bool:
    """Return whether a collection has the data of a time series collection."""
    return split_namespace(namespace)[1].startswith(BUCKETS_PREFIX)


def public_namespace(namespace: str) -> str:
    """Return the name that users know: for the buckets of a time series collection, that of the collection."""
    database, name = split_namespace(namespace)
    return f"{database}.{name.removeprefix(BUCKETS_PREFIX)}"


def split_namespace(namespace: str) -> tuple[str, str]:
    """Split a namespace into database and collection; the collection name may contain dots."""
    database, _, name = namespace.partition(".")
    return database, name


def url_addresses(url: SecretStr) -> frozenset[str]:
    """Return the `host:port` addresses in a URL, filling in the default port."""
    hosts = urlsplit(url.get_secret_value()).netloc.rpartition("@")[2].lower().split(",")
    return frozenset(host if _PORT.search(host) else f"{host}:{DEFAULT_PORT}" for host in hosts)


def with_database(url: SecretStr, database: str) -> SecretStr:
    """Return a server's URL with the database set."""
    parts = urlsplit(url.get_secret_value())
    return SecretStr(urlunsplit(parts._replace(path=f"/{database}")))


def to_oplog_position(timestamp: Timestamp) -> OplogPosition:
    """Convert the driver's timestamp to a position."""
    return OplogPosition(timestamp.time, timestamp.inc)


def to_bson_timestamp(position: OplogPosition) -> Timestamp:
    """Convert a position to the driver's timestamp."""
    return Timestamp(position.seconds, position.increment)
