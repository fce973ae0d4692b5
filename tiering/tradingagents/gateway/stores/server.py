"""Access the MongoDB server behind the gateway: inspect it, and read, delete and reinsert documents."""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from functools import cached_property
from typing import Any

from bson.raw_bson import RawBSONDocument
from pydantic import SecretStr
from pymongo import DeleteMany, MongoClient
from pymongo.collection import Collection
from pymongo.errors import BulkWriteError, OperationFailure
from pymongo.uri_parser import parse_uri

from tiering import errors
from tiering.policy.gateway import HotWindow
from tiering.stores.mongo.client import LazyClient
from tiering.stores.mongo.errors import DUPLICATE_KEY, map_errors
from tiering.stores.mongo.remove import iter_raw_batches
from tiering.tradingagents.gateway.plan.stubs import Document
from tiering.tradingagents.gateway.stores import codec

NAME = "the MongoDB behind the gateway"
KEEPER = "tiering gateway "
"""The prefix of the application name with which a gateway connects to MongoDB, so that others can detect it."""
OWN_SCAN = "tiering: documents to trim"
"""The comment that marks Tiering's own scan for documents to archive.

Documents that other open cursors may need are not archived, but this scan's cursor is ignored.
"""
CONNECT_SECONDS = 5
_COMPARED_AT_ONCE = 25
_IDS_AT_ONCE = 1000
_NOT_SUPPORTED_ON_VIEW = 166
_ISO_DAY = r"^\d{4}-\d\d-\d\d"


class UpstreamServer:
    """The gateway's own client for the MongoDB server behind it, which logs in with TIERING_PLATFORM_URL.

    The class is thread-safe.

    Raises:
        SettingsError: No URL is configured.
    """

    def __init__(self, url: SecretStr | None, application: str) -> None:
        if url is None:
            hint = (
                "Set TIERING_PLATFORM_URL to the server itself: mongodb://user:password@host:27017/?authSource=admin."
            )
            raise errors.SettingsError("find", NAME, "no URL is configured", hint)
        self._url = url
        self.application = application
        self._lock = threading.Lock()
        self._is_closed = False
        # A write is not retried: the first attempt could still take effect later.
        self._client = LazyClient(
            url, NAME, appname=application, retryWrites=False, w=1, readPreference="primary", readConcernLevel="local",
            serverSelectionTimeoutMS=1000 * CONNECT_SECONDS, tz_aware=False, datetime_conversion="DATETIME_AUTO",
            unicode_decode_error_handler="replace",
        )  # fmt: skip

    @property
    def client(self) -> MongoClient[dict[str, Any]]:
        """The PyMongo client. Accessing it after `close` raises StoreUnavailable."""
        with self._lock:
            if self._is_closed:
                raise errors.StoreUnavailable(
                    "use",
                    NAME,
                    "the gateway has closed its connections",
                    "The gateway is stopping or reconnecting. Try again when `tiering gateway status` shows that "
                    "it is running.",
                )
            return self._client.get()

    def close(self) -> None:
        """Close the connections to MongoDB permanently.

        If a thread could reopen them, the next gateway would assume that this one is still running, and would wait.
        """
        with self._lock:
            self._is_closed = True
            self._client.close()

    def address(self) -> tuple[str, int]:
        """Return the address of the server, or of a replica set's primary. Raises Unsupported for a sharded cluster."""
        with map_errors("find", NAME):
            if self.client.is_mongos:
                raise errors.Unsupported(
                    "use",
                    NAME,
                    "the gateway does not support a sharded cluster",
                    "Use a single server or a replica set.",
                )
            if (address := self.client.address) is None:
                raise errors.StoreUnavailable(
                    "find",
                    NAME,
                    "the replica set has no primary",
                    "Try again when the replica set has elected a primary.",
                )
            return address

    def connect(self, address: tuple[str, int]) -> socket.socket:
        """Open an unauthenticated socket to MongoDB, over which a client's commands are relayed. Raises OSError."""
        tcp = socket.create_connection(address, CONNECT_SECONDS)
        connection = self._tls.wrap_socket(tcp, server_hostname=address[0]) if self._tls else tcp
        connection.settimeout(None)
        return connection

    @cached_property
    def _tls(self) -> ssl.SSLContext | None:
        """The TLS context for clients' connections, from the URL's options.

        It omits the client certificate, with which any client could log in as the gateway.
        """
        options = {name.lower(): value for name, value in parse_uri(self._url.get_secret_value())["options"].items()}
        if not options.get("tls", options.get("ssl", "tlscafile" in options)):
            return None
        context = ssl.create_default_context(cafile=options.get("tlscafile"))
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # like PyMongo, accept a CA without a key usage
        is_unverified = options.get("tlsinsecure") or options.get("tlsallowinvalidcertificates")
        context.check_hostname = not (is_unverified or options.get("tlsallowinvalidhostnames"))
        context.verify_mode = ssl.CERT_NONE if is_unverified else ssl.CERT_REQUIRED
        return context

    def operations(self) -> list[dict[str, Any]]:
        """List the connections, operations, cursors and transactions of all other applications."""
        options = dict.fromkeys(("allUsers", "idleConnections", "idleCursors", "idleSessions"), True)
        fields = ("type", "active", "ns", "appName", "client", "connectionId", "cursor", "clientMetadata.driver.name")
        stages: list[Document] = [
            {"$currentOp": options},
            {"$match": {"appName": {"$ne": self.application}}},
            {"$project": dict.fromkeys((*fields, "transaction.parameters.autocommit"), 1)},
        ]
        try:
            with map_errors("list the operations of", NAME):
                return list(self.client.admin.aggregate(stages))
        except errors.AccessDenied as exc:
            hint = (
                "Check the login in TIERING_PLATFORM_URL. It needs the roles listed in docs/tradingagents/gateway.md."
            )
            raise errors.AccessDenied(exc.operation, exc.subject, exc.cause, hint) from exc

    def gateways(self) -> list[str]:
        """List the hosts from which other gateways are connected to this MongoDB server."""
        keeper_ops = [op for op in self.operations() if op["type"] == "op" and op.get("appName", "").startswith(KEEPER)]
        return [op.get("client", "").rpartition(":")[0] for op in keeper_ops]

    def options(self, namespaces: Iterable[str]) -> dict[str, Document]:
        """Return the options of all collections and views in the databases of these namespaces."""
        options = {}
        with map_errors("list the collections of", NAME):
            for database in {namespace.partition(".")[0] for namespace in namespaces}:
                for info in self.client[database].list_collections():
                    options[f"{database}.{info['name']}"] = info["options"]
        return options

    def indexes(self, namespace: str) -> list[Document]:
        """List a collection's indexes. There are none if it was dropped, or a view has taken its name."""
        with map_errors("list the indexes of", namespace):
            try:
                return list(self._collection(namespace).list_indexes())
            except OperationFailure as exc:
                if exc.code != _NOT_SUPPORTED_ON_VIEW:
                    raise
                return []

    def count(self, namespace: str) -> int:
        """Return how many documents a collection has on the server, from its metadata."""
        with map_errors("count", namespace):
            return self._collection(namespace).estimated_document_count()

    def databases(self) -> list[str]:
        """List the applications' databases whose collections the gateway's user may list."""
        names = []
        with map_errors("list the databases of", NAME):
            for name in set(self.client.list_database_names()) - {"admin", "config", "local"}:
                if self.client[name].command("listCollections", filter={"name": "-"}, check=False)["ok"]:
                    names.append(name)
        return names

    def unusable_time_type(self, window: HotWindow) -> str | None:
        """Return None if the collection is empty or has a usable timestamp, or else the time field's BSON type.

        The type is that of the first document. A usable timestamp is a BSON date, or a string that begins with an ISO
        date.
        """
        collection = self._collection(window.namespace)
        is_usable = {"$or": [{window.time: {"$type": "date"}}, {window.time: {"$regex": _ISO_DAY}}]}
        stages: list[Document] = [{"$limit": 1}, {"$project": {"type": {"$type": f"${window.time}"}}}]
        with map_errors("read", window.namespace):
            if collection.find_one(is_usable, ["_id"]) is not None:
                return None
            return next((document["type"] for document in collection.aggregate(stages)), None)

    def find_older(self, window: HotWindow, before: datetime) -> Iterator[dict[str, Any]]:
        """Yield the `_id`, size and series of each document older than `before`, sorted by series and newest first.

        A series is a group of documents with the same values in the fields `window.series`, such as one stock's prices.
        """
        text = {"$lt": before.date().isoformat(), "$regex": _ISO_DAY}
        series = {"values": [f"${field}" for field in window.series], "type": {"$type": f"${window.time}"}}
        stages: list[Document] = [
            {"$match": {"$or": [{window.time: {"$lt": before}}, {window.time: text}]}},
            {
                "$replaceWith": {
                    "_id": "$_id",
                    "series": series,
                    "at": f"${window.time}",
                    "size": {"$bsonSize": "$$ROOT"},
                }
            },
            {"$sort": {"series": 1, "at": -1, "_id": -1}},
        ]
        collection = self._collection(window.namespace)
        with (
            map_errors("read", window.namespace),
            collection.aggregate(stages, allowDiskUse=True, batchSize=5000, comment=OWN_SCAN) as cursor,
        ):
            yield from cursor

    def read(self, namespace: str, ids: Sequence[Any]) -> list[bytes]:
        """Read the documents with the given `_id`s as raw BSON, sorted by `_id`."""
        with map_errors("read", namespace):
            cursor = self._collection(namespace).find_raw_batches({"_id": {"$in": ids}}, batch_size=len(ids) + 1)
            return [document for batch in iter_raw_batches(cursor.sort("_id")) for document in codec.split(batch)]

    def existing_ids(self, namespace: str, ids: Sequence[Any]) -> set[Any]:
        """Return the given `_id`s that exist in the collection."""
        collection = self._collection(namespace)
        starts = range(0, len(ids), _IDS_AT_ONCE)
        with map_errors("read", namespace):
            queries = ({"_id": {"$in": ids[at : at + _IDS_AT_ONCE]}} for at in starts)
            return {document["_id"] for query in queries for document in collection.find(query, {"_id": 1})}

    def remove_unchanged(self, namespace: str, ids: Sequence[Any], documents: Sequence[bytes]) -> int:
        """Delete each document only if it still equals the given copy, and return the number deleted.

        This needs no transaction.
        """
        deletes = []
        for at in range(0, len(ids), _COMPARED_AT_ONCE):
            copies = [RawBSONDocument(document) for document in documents[at : at + _COMPARED_AT_ONCE]]
            is_unchanged = {"$in": ["$$ROOT", {"$literal": copies}]}
            deletes.append(DeleteMany({"_id": {"$in": ids[at : at + _COMPARED_AT_ONCE]}, "$expr": is_unchanged}))
        with map_errors("trim", namespace):
            return self._collection(namespace).bulk_write(deletes).deleted_count

    def reinsert(self, namespace: str, documents: Sequence[bytes]) -> list[Any]:
        """Insert documents unless their `_id` exists. Return the `_id`s that another unique index has refused."""
        with map_errors("recall into", namespace):
            try:
                copies = [RawBSONDocument(document) for document in documents]
                self._collection(namespace).insert_many(copies, ordered=False, bypass_document_validation=True)
            except BulkWriteError as exc:
                write_errors = exc.details["writeErrors"]
                if not write_errors or any(error["code"] != DUPLICATE_KEY for error in write_errors):
                    raise

                # A duplicate `_id` is harmless: an interrupted recall or a direct client has written the document.
                ids = [codec.decode(documents[error["index"]])["_id"] for error in write_errors]
                return list(set(ids) - self.existing_ids(namespace, ids))
        return []

    def _collection(self, namespace: str) -> Collection[dict[str, Any]]:
        database, _, name = namespace.partition(".")
        return self.client[database][name]
