"""Read the stubs on the application's server, and read and write their markers.

The collection `tiering_trimmed` of a database has two kinds of documents:

- One *marker* per stub: `{_id, collection, count, manifest}`, with the stub's `_id` and the name of its manifest. It is
  written before the trim deletes any document, and removed after the recall.
- One *header* per trimmed collection: `{_id, uuids, token, rebuilding}`, with the collection's name as its `_id`. It
  *binds* the collection to its markers and stubs by recording the UUIDs of all three collections.
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, Protocol

from bson import ObjectId
from bson.codec_options import CodecOptions
from pydantic import SecretStr
from pymongo import MongoClient, ReplaceOne
from pymongo.collection import Collection

from tiering import errors
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.connection import MongoServer, split_namespace
from tiering.tradingagents.stubs.plan.comparison import (
    MARKERS,
    PROPOSED,
    RECALLED,
    STATE_DATABASE,
    TRIMMED,
    CollectionEvidence,
    CollectionUuids,
    Document,
    uuid_text,
)
from tiering.tradingagents.stubs.plan.manifest import Manifest, manifest_of

STUBS = f"{STATE_DATABASE}.stubs"
ABSENT = {"state": {"$nin": [PROPOSED, RECALLED]}}
"""A filter for the stubs whose documents may have been deleted from their collection."""
_CODEC: CodecOptions[dict[str, Any]] = CodecOptions(tz_aware=True)


class HasClient(Protocol):
    """Any adapter of a MongoDB server."""

    @property
    def client(self) -> MongoClient[dict[str, Any]]:
        """The driver's client."""


@contextmanager
def open_stubs(url: SecretStr) -> Iterator[ServerStubs]:
    """Open the stubs of a server."""
    with closing(MongoServer(url)) as server:
        yield ServerStubs(server)


def count_trimmed(server: MongoServer) -> Counter[str]:
    """Count the trimmed documents by database."""
    pipeline: list[dict[str, Any]] = [
        {"$match": {"state": TRIMMED}},
        {"$group": {"_id": "$ns", "count": {"$sum": "$count"}}},
    ]
    totals = Counter[str]()
    with map_errors("count", STATE_DATABASE):
        for group in server.database(STATE_DATABASE)["stubs"].aggregate(pipeline):
            totals[str(group["_id"]).partition(".")[0]] += group["count"]
    return totals


def new_stub_id() -> ObjectId:
    """Return a new `_id` for a stub. ObjectIds sort by their creation time, to the second."""
    return ObjectId()


def marker_of(stub_id: ObjectId, manifest: Manifest) -> Document:
    """Return a marker for `put_markers`."""
    return {"_id": stub_id, "count": len(manifest.members), "manifest": manifest.name}


class ServerStubs:
    """The stubs and markers of one server. Thread-safe. The methods' argument `only` is a MongoDB filter."""

    def __init__(self, server: HasClient) -> None:
        self._server = server

    def namespaces(self, databases: Sequence[str] | None = None) -> set[str]:
        """List the collections that have stubs or a header, in these databases or in all that the login may read."""
        if databases is None:
            with map_errors("list the databases beside", STUBS):
                names = set(self._server.client.list_database_names()) - {"admin", "config", "local", STATE_DATABASE}
        else:
            names = set(databases)
        namespaces = set[str]()
        with suppress(errors.AccessDenied), self._open("read", STUBS) as stubs:
            namespaces.update(ns for ns in stubs.distinct("ns") if not databases or split_namespace(ns)[0] in names)
        for name in names:
            with suppress(errors.AccessDenied):
                namespaces.update(f"{name}.{header['_id']}" for header in self.headers(name))
        return namespaces

    def find(self, namespace: str, only: Document, *fields: str) -> Iterator[dict[str, Any]]:
        """Yield the stubs that match a filter, in the order of `_id`."""
        with self._open("read", STUBS) as stubs:
            # `_id` never changes. In another index, a concurrent update could move a stub past the cursor.
            yield from stubs.find({"ns": namespace, **only}, ["_id", *fields], batch_size=500).hint("_id_")

    def manifests(self, namespace: str, only: Document | None = None) -> Iterator[Manifest]:
        """Yield the manifests of the stubs that match a filter, and whose documents are trimmed or about to be."""
        return map(manifest_of, self.find(namespace, {"state": {"$ne": RECALLED}, **(only or {})}, "manifest", "refs"))

    def evidence(self, namespace: str) -> CollectionEvidence:
        """Read a collection's stubs, markers, header and UUIDs. The reads are not one snapshot."""
        database, name = split_namespace(namespace)
        stubs = list(self.find(namespace, {}, "state", "count", "origin", "recalled_at"))
        with self._open("read", f"{database}.{MARKERS}") as collection:
            header = collection.find_one({"_id": name}) or {}
            markers = list(collection.find({"collection": name}))
        bound = CollectionUuids(*header["uuids"]) if header else None
        return CollectionEvidence(self.uuids(namespace), bound, header.get("rebuilding", ""), stubs, markers)

    def uuids(self, namespace: str) -> CollectionUuids:
        """Read the current UUIDs of a collection, of its markers' collection and of the stubs' collection."""
        database, name = split_namespace(namespace)
        return CollectionUuids(*self.read_uuids(database, [name, MARKERS]), *self.read_uuids(STATE_DATABASE, ["stubs"]))

    def read_uuids(self, database: str, names: Sequence[str]) -> list[str]:
        """Read the UUIDs of some collections."""
        with map_errors("list the collections of", database):
            answer = self._server.client[database].command("listCollections", filter={"name": {"$in": names}})
        uuids = {info["name"]: info["info"].get("uuid") for info in answer["cursor"]["firstBatch"]}
        return [uuid_text(uuids.get(name)) for name in names]

    def headers(self, database: str) -> list[dict[str, Any]]:
        """Read the headers of a database's collections."""
        with self._open("read", f"{database}.{MARKERS}") as markers:
            # MongoDB compares only values of the same type, so this matches string `_id`s and skips the markers.
            return list(markers.find({"_id": {"$gte": ""}}))

    def count(self, namespace: str) -> int:
        """Estimate the number of documents in `namespace`, which is `STUBS` or a database's collection of markers."""
        with self._open("count", namespace) as collection:
            return collection.estimated_document_count()

    def is_bound(self, namespace: str) -> bool:
        """Return whether the header has the current UUIDs, and no rebuild is unfinished."""
        database, name = split_namespace(namespace)
        with self._open("read", f"{database}.{MARKERS}") as markers:
            return bool(markers.find_one({"_id": name, "uuids": list(self.uuids(namespace)), "rebuilding": ""}))

    def bind(self, namespace: str, rebuilding: str = "") -> None:
        """Write the current UUIDs to a collection's header. `rebuilding` is the phase of a rebuild in progress."""
        database, name = split_namespace(namespace)
        with self._open("write", f"{database}.{MARKERS}") as markers:
            markers.create_index("_id")  # creates the collection, whose UUID is needed

            # The random token makes every binding a change of the header, which `StubGuard.check` detects.
            header = {"uuids": list(self.uuids(namespace)), "token": secrets.token_hex(8), "rebuilding": rebuilding}
            markers.replace_one({"_id": name}, header, upsert=True)

    def unbind(self, namespace: str) -> None:
        """Remove the markers and header of a fully recalled collection, and drop `tiering_trimmed` if it is empty."""
        database, name = split_namespace(namespace)
        self.remove_markers(namespace, {})
        with self._open("write", f"{database}.{MARKERS}") as markers:
            markers.delete_one({"_id": name})
            if not markers.find_one():
                markers.drop()

    def put_markers(self, namespace: str, new_markers: Iterable[Document]) -> int:
        """Insert or replace markers, and count the inserted ones."""
        database, name = split_namespace(namespace)
        writes = [ReplaceOne({"_id": new["_id"]}, {**new, "collection": name}, upsert=True) for new in new_markers]
        with self._open("write", f"{database}.{MARKERS}") as markers:
            return markers.bulk_write(writes).upserted_count if writes else 0

    def set_recalled(self, namespace: str, only: Document, is_recalled: bool) -> None:
        """Set or clear the markers' `recalled` flag. During a dump, a recall flags markers instead of removing them."""
        database, name = split_namespace(namespace)
        with self._open("write", f"{database}.{MARKERS}") as markers:
            markers.update_many({"collection": name, **only}, {"$set": {"recalled": is_recalled}})

    def remove_markers(self, namespace: str, only: Document) -> int:
        """Remove a collection's markers that match a filter, and count them."""
        database, name = split_namespace(namespace)
        with self._open("write", f"{database}.{MARKERS}") as markers:
            return markers.delete_many({"collection": name, **only}).deleted_count

    @contextmanager
    def _open(self, operation: str, namespace: str) -> Iterator[Collection[dict[str, Any]]]:
        database, name = split_namespace(namespace)
        with map_errors(operation, namespace):
            yield self._server.client[database].get_collection(name, _CODEC)
