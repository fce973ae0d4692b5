"""Read and write the records of archived documents on the application's MongoDB server.

The gateway's database has one *stub* for each group of archived documents. In the application's database, the
collection `tiering_trimmed` has two kinds of documents:

- One *marker* per stub: `{_id, collection, count, manifest}`, with the stub's `_id` and the name of its document list.
  It is written before any document is deleted, and removed after the documents are copied back.
- One *header* per collection with archived documents: `{_id, uuids, token, rebuilding}`, with the collection's name as
  its `_id`. It *binds* the collection to its markers and stubs by recording all three collections' UUIDs.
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
"""A MongoDB filter for the archive records (stubs) whose documents may have been deleted from their collection."""
_CODEC: CodecOptions[dict[str, Any]] = CodecOptions(tz_aware=True)


class HasClient(Protocol):
    """Any object that exposes a PyMongo client as its attribute `client`."""

    @property
    def client(self) -> MongoClient[dict[str, Any]]:
        """The PyMongo client."""


@contextmanager
def open_stubs(url: SecretStr) -> Iterator[ServerStubs]:
    """Connect to a MongoDB server, and yield an object for accessing its records of archived documents."""
    with closing(MongoServer(url)) as server:
        yield ServerStubs(server)


def count_trimmed(server: MongoServer) -> Counter[str]:
    """Count the documents that the gateway has moved out of this MongoDB server, per database."""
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
    """Return a new ObjectId for a record of archived documents. ObjectIds sort by creation time, to the second."""
    return ObjectId()


def marker_of(stub_id: ObjectId, manifest: Manifest) -> Document:
    """Build the small document (a marker) that records a group of archived documents in the application's database."""
    return {"_id": stub_id, "count": len(manifest.members), "manifest": manifest.name}


class ServerStubs:
    """Accesses one MongoDB server's records of archived documents. It is thread-safe.

    The records are the stubs in the gateway's database, and the markers in the application's databases. The methods'
    argument `only` is a MongoDB filter.
    """

    def __init__(self, server: HasClient) -> None:
        self._server = server

    def namespaces(self, databases: Sequence[str] | None = None) -> set[str]:
        """List the collections with records of archived documents, in `databases` or in all readable databases."""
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
        """Yield a collection's records of archived documents (stubs) that match the filter `only`, in `_id` order."""
        with self._open("read", STUBS) as stubs:
            # `_id` never changes. In another index, a concurrent update could move a stub past the cursor.
            yield from stubs.find({"ns": namespace, **only}, ["_id", *fields], batch_size=500).hint("_id_")

    def manifests(self, namespace: str, only: Document | None = None) -> Iterator[Manifest]:
        """Yield the document list of each matching group that has been moved out of MongoDB, or is about to be."""
        return map(manifest_of, self.find(namespace, {"state": {"$ne": RECALLED}, **(only or {})}, "manifest", "refs"))

    def evidence(self, namespace: str) -> CollectionEvidence:
        """Read a collection's UUIDs and all records of its archived documents. The reads are not one snapshot."""
        database, name = split_namespace(namespace)
        stubs = list(self.find(namespace, {}, "state", "count", "origin", "recalled_at"))
        with self._open("read", f"{database}.{MARKERS}") as collection:
            header = collection.find_one({"_id": name}) or {}
            markers = list(collection.find({"collection": name}))
        bound = CollectionUuids(*header["uuids"]) if header else None
        return CollectionEvidence(self.uuids(namespace), bound, header.get("rebuilding", ""), stubs, markers)

    def uuids(self, namespace: str) -> CollectionUuids:
        """Read the UUIDs of a collection and of the two collections that record its archived documents."""
        database, name = split_namespace(namespace)
        return CollectionUuids(*self.read_uuids(database, [name, MARKERS]), *self.read_uuids(STATE_DATABASE, ["stubs"]))

    def read_uuids(self, database: str, names: Sequence[str]) -> list[str]:
        """Read the UUIDs of some collections."""
        with map_errors("list the collections of", database):
            answer = self._server.client[database].command("listCollections", filter={"name": {"$in": names}})
        uuids = {info["name"]: info["info"].get("uuid") for info in answer["cursor"]["firstBatch"]}
        return [uuid_text(uuids.get(name)) for name in names]

    def headers(self, database: str) -> list[dict[str, Any]]:
        """Read the header documents in which the gateway records the UUIDs of a database's archived collections."""
        with self._open("read", f"{database}.{MARKERS}") as markers:
            # MongoDB compares only values of the same type, so this matches string `_id`s and skips the markers.
            return list(markers.find({"_id": {"$gte": ""}}))

    def count(self, namespace: str) -> int:
        """Estimate the number of documents in one of the gateway's bookkeeping collections, from MongoDB's metadata."""
        with self._open("count", namespace) as collection:
            return collection.estimated_document_count()

    def is_bound(self, namespace: str) -> bool:
        """Return whether the gateway has recorded a collection's current UUIDs, and no rebuild is pending."""
        database, name = split_namespace(namespace)
        with self._open("read", f"{database}.{MARKERS}") as markers:
            return bool(markers.find_one({"_id": name, "uuids": list(self.uuids(namespace)), "rebuilding": ""}))

    def bind(self, namespace: str, rebuilding: str = "") -> None:
        """Record the current UUIDs of a collection and of its archive records, so that a later restore is detected.

        `rebuilding` is the phase of a rebuild in progress, if any.
        """
        database, name = split_namespace(namespace)
        with self._open("write", f"{database}.{MARKERS}") as markers:
            markers.create_index("_id")  # creates the collection, whose UUID is needed

            # The random token makes every binding a change of the header, which `StubGuard.check` detects.
            header = {"uuids": list(self.uuids(namespace)), "token": secrets.token_hex(8), "rebuilding": rebuilding}
            markers.replace_one({"_id": name}, header, upsert=True)

    def unbind(self, namespace: str) -> None:
        """Remove a collection's archive records from the application's database, once all its documents are back.

        The collection `tiering_trimmed`, which holds those records, is dropped if it is then empty.
        """
        database, name = split_namespace(namespace)
        self.remove_markers(namespace, {})
        with self._open("write", f"{database}.{MARKERS}") as markers:
            markers.delete_one({"_id": name})
            if not markers.find_one():
                markers.drop()

    def put_markers(self, namespace: str, new_markers: Iterable[Document]) -> int:
        """Write records of archived documents (markers) to the application's database, and return how many are new."""
        database, name = split_namespace(namespace)
        writes = [ReplaceOne({"_id": new["_id"]}, {**new, "collection": name}, upsert=True) for new in new_markers]
        with self._open("write", f"{database}.{MARKERS}") as markers:
            return markers.bulk_write(writes).upserted_count if writes else 0

    def set_recalled(self, namespace: str, only: Document, is_recalled: bool) -> None:
        """Set or clear the flag on archive records (markers) that says that their documents are back in MongoDB.

        While a dump is running, markers are flagged in this way instead of being removed.
        """
        database, name = split_namespace(namespace)
        with self._open("write", f"{database}.{MARKERS}") as markers:
            markers.update_many({"collection": name, **only}, {"$set": {"recalled": is_recalled}})

    def remove_markers(self, namespace: str, only: Document) -> int:
        """Delete a collection's matching archive records (markers), and return how many were deleted."""
        database, name = split_namespace(namespace)
        with self._open("write", f"{database}.{MARKERS}") as markers:
            return markers.delete_many({"collection": name, **only}).deleted_count

    @contextmanager
    def _open(self, operation: str, namespace: str) -> Iterator[Collection[dict[str, Any]]]:
        database, name = split_namespace(namespace)
        with map_errors(operation, namespace):
            yield self._server.client[database].get_collection(name, _CODEC)
