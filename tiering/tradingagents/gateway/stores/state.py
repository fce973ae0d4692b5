"""Read and write the gateway's own database, which has a record (a stub) for each group of archived documents.

The database is on the application's MongoDB server, so it is backed up and restored along with the documents. A stub
passes through these states:

- proposed: The documents' saved copies have been verified, and nothing is deleted yet.
- trimming: The gateway is deleting the documents.
- trimmed: The documents are deleted, or only some of them have been copied back.
- recalled: All documents are back, and the stub only records when they were last used.

A stub's field `used_at` has the special value `NEVER` from the moment the gateway accepts the proposal until the
documents are back. A single range of the index therefore finds both the stubs whose documents must be copied back and
the stubs whose last use must be updated. Other processes send requests to the gateway by setting a stub's field `todo`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from bson import ObjectId
from pymongo import IndexModel, WriteConcern
from pymongo.collection import Collection

from tiering.stores.mongo.client import majority_quorum
from tiering.stores.mongo.errors import map_errors
from tiering.tradingagents.gateway.plan.id_runs import entries_for, pack_ids, unpack_ids
from tiering.tradingagents.gateway.plan.stubs import DATE, INTEGER, OBJECT_ID, TEXT, Document, StubSummary
from tiering.tradingagents.gateway.stores.server import UpstreamServer
from tiering.tradingagents.stubs.plan.comparison import PROPOSED as PROPOSED
from tiering.tradingagents.stubs.plan.comparison import RECALLED as RECALLED
from tiering.tradingagents.stubs.plan.comparison import STATE_DATABASE
from tiering.tradingagents.stubs.plan.comparison import TRIMMED as TRIMMED
from tiering.tradingagents.stubs.plan.comparison import TRIMMING as TRIMMING
from tiering.tradingagents.stubs.stores.server import ServerStubs

TRIM = "trim"
RECALL = "recall"
SALVAGE = "salvage"
NEVER = datetime(1970, 1, 1, tzinfo=UTC)
_MAJORITY = WriteConcern("majority", wtimeout=60_000)
_BY_USE = [("ns", 1), ("used_at", 1), ("last", 1), ("count", 1)]
_SUMMARIES = [("summary", 1), ("ns", 1)]

Stub = dict[str, Any]
ANY_DOCUMENT = StubSummary(
    "",
    (),
    {},
    {
        TEXT: ("", "\U0010ffff" * 256),
        DATE: (datetime.min, datetime.max),  # noqa: DTZ901 - commands are decoded without a time zone
        OBJECT_ID: (ObjectId(bytes(12)), ObjectId(b"\xff" * 12)),
        INTEGER: (-(2**63), 2**63),
    },
)
"""A summary of archived documents that every filter matches, for use when the real summary is unknown."""


def ids_of(stub: Stub) -> list[Any]:
    """Return the `_id`s of the archived documents in one group (a stub), in the order in which they are listed."""
    return list(unpack_ids(stub["ids"], ObjectId))


def trimmed_fields(ids: Sequence[Any]) -> Stub:
    """Return the updates to a group's record (a stub) once its documents have been deleted from MongoDB.

    `ids` are the deleted `_id`s. The stub must have a `manifest` field. A value of None removes a field.
    """
    return {"state": TRIMMED, "ids": pack_ids(ids), "count": len(ids), "todo": None, "refs": None, "digest": None}


def id_filter(stubs: Sequence[Document]) -> dict[str, Any]:
    """Return a MongoDB filter that selects the given records by their `_id`."""
    return {"_id": {"$in": [stub["_id"] for stub in stubs]}}


class GatewayState:
    """Reads and writes the gateway's state in MongoDB.

    The collection `stubs` has one record per group of archived documents, and `gateway` has a single status document.
    """

    def __init__(self, server: UpstreamServer) -> None:
        self._server = server

    def install(self) -> None:
        """Create the indexes on the gateway's records of archived documents, unless they exist."""
        indexes = [IndexModel("tokens"), IndexModel("ids"), IndexModel(_BY_USE), IndexModel(_SUMMARIES)]
        indexes.append(IndexModel("todo", sparse=True))
        with self._open("create the indexes of") as stubs:
            stubs.create_indexes(indexes, **majority_quorum(stubs.database))

    def record(self) -> dict[str, Any]:
        """Read the document in which the gateway stores its status. It is empty if no gateway has ever run."""
        with self._open("read", "gateway") as collection:
            return collection.find_one({"_id": "gateway"}) or {}

    def put_record(self, **fields: Any) -> None:
        """Set fields of the document in which the gateway stores its status, creating the document if necessary."""
        with self._open("write", "gateway") as collection:
            collection.update_one({"_id": "gateway"}, {"$set": fields}, upsert=True)

    def find(self, query: Document, *fields: str, limit: int = 0, direction: int = 0) -> Iterator[Stub]:
        """Yield the records of archived documents (stubs) that match `query`, with only the given fields.

        A `direction` of 1 yields the oldest first, and -1 the newest.
        """
        sort_field = "first" if direction > 0 else "last"
        order = [(sort_field, direction)] if direction else None
        with self._open("read") as stubs:
            yield from stubs.find(query, ["_id", *fields], limit=limit, sort=order, batch_size=limit or 100)

    def listed_ids(self, namespace: str, ids: Sequence[Any]) -> set[Any]:
        """Return all `_id`s in the groups of archived documents that may contain any of `ids`."""
        stubs = self.find({"ns": namespace, "ids": {"$in": entries_for(ids)}}, "ids")
        return {key for stub in stubs for key in ids_of(stub)}

    def origin(self, namespace: str) -> dict[str, bytes]:
        """Return the UUIDs of a collection and of the gateway's `stubs` collection, to store when archiving documents.

        If either UUID differs later, that collection has been restored.
        """
        uuids = ServerStubs(self._server).uuids(namespace)
        return {"documents": bytes.fromhex(uuids.documents), "stubs": bytes.fromhex(uuids.stubs)}

    def namespaces(self) -> list[str]:
        """List the collections from which the gateway has recorded groups of archived documents."""
        with self._open("read") as stubs:
            return stubs.distinct("ns")

    def count(self) -> int:
        """Return the number of records of archived documents (stubs), estimated from MongoDB's metadata."""
        with self._open("read") as stubs:
            return stubs.estimated_document_count()

    def summaries(self) -> Iterator[Stub]:
        """Yield the collection (`ns`) and `summary` of every group of archived documents, reading only an index."""
        with self._open("read") as stubs:
            yield from stubs.find({}, {"_id": 0, "ns": 1, "summary": 1}, sort=_SUMMARIES, batch_size=5000)

    def has_stub(self, query: Document) -> bool:
        """Return whether any record of archived documents (a stub) matches `query`."""
        return bool(list(self.find(query, limit=1)))

    def count_documents(self, query: Document) -> int:
        """Return the total number of documents in the archived groups (stubs) that match `query`."""
        with self._open("read") as stubs:
            groups = stubs.aggregate([{"$match": query}, {"$group": {"_id": None, "count": {"$sum": "$count"}}}])
            return sum(group["count"] for group in groups)

    def add(self, new_stubs: Sequence[Stub]) -> None:
        """Insert records of archived documents (stubs). The generated `_id` is added to each dictionary."""
        with self._open("write") as stubs:
            stubs.insert_many(new_stubs)

    def update_stubs(self, query: Document, *, is_durable: bool = False, **fields: Any) -> bool:
        """Update the records of archived documents (stubs) that match `query`, and return whether any matched.

        A value of None removes a field. `is_durable` waits until this and all earlier writes are visible with every
        read concern. Most writes need not wait, because a server that crashes loses only its latest writes.
        """
        update: dict[str, dict[str, Any]] = {}
        for name, value in fields.items():
            update.setdefault("$unset" if value is None else "$set", {})[name] = value
        with self._open("write") as stubs:
            result = stubs.with_options(write_concern=_MAJORITY if is_durable else None).update_many(query, update)
        return result.matched_count > 0

    def delete_stubs(self, query: Document) -> None:
        """Delete the matching archive records (stubs), but only those whose documents are all in MongoDB."""
        with self._open("write") as stubs:
            stubs.delete_many({"$and": [query, {"state": {"$in": [PROPOSED, RECALLED]}}]})

    def discard_stubs(self, namespace: str) -> None:
        """Delete all of a collection's records of archived documents, so that they can be rebuilt."""
        with self._open("write") as stubs:
            stubs.delete_many({"ns": namespace})

    @contextmanager
    def _open(self, operation: str, name: str = "stubs") -> Iterator[Collection[Stub]]:
        with map_errors(operation, f"{STATE_DATABASE}.{name}"):
            yield self._server.client[STATE_DATABASE][name]
