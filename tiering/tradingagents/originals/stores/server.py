"""Read collection definitions, raw documents and archive records from the MongoDB server that Tiering copies.

The server may be standalone.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict
from typing import Any

import bson
from pydantic import SecretStr
from pymongo.errors import OperationFailure

from tiering.errors import AccessDenied, PermanentError
from tiering.stores.mongo.client import mean_document_bytes
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.remove import iter_raw_batches
from tiering.stores.mongo.server.connection import CODEC, RECOVERY_DATABASE, CollectionShape, MongoServer
from tiering.tradingagents.originals.plan import IdRange
from tiering.tradingagents.originals.stores.documents import identity_of, split_documents
from tiering.tradingagents.stubs.plan.comparison import MARKERS
from tiering.tradingagents.stubs.plan.manifest import Manifest
from tiering.tradingagents.stubs.stores.server import STUBS, ServerStubs

log = logging.getLogger(__name__)

RESTORES = f"{RECOVERY_DATABASE}.originals"
BATCH_BYTES = 2 << 20
_UNAUTHORIZED = 13


class SourceServer(MongoServer):
    """A client for selected databases of the MongoDB server whose documents Tiering copies.

    Even if it connects through the gateway, its reads never cause archived documents to be restored.
    """

    def __init__(self, url: SecretStr, name: str, databases: Sequence[str]) -> None:
        super().__init__(url, name, connect_seconds=10)
        self.names = list(databases)
        self.stubs = ServerStubs(self)

    def databases(self) -> list[str]:
        """List the databases that this client was configured to read."""
        return self.names

    def _read_collection_shape(self, database: str, listed: Mapping[str, Any]) -> CollectionShape | None:
        if listed["name"] == MARKERS:
            return None
        if listed.get("type") == "timeseries":
            log.warning("%s.%s is a time series collection, whose originals are not kept", database, listed["name"])
            return None
        return None if listed["name"].startswith("system.buckets") else super()._read_collection_shape(database, listed)

    def documents(self, namespace: str, query: Mapping[str, Any] | None = None) -> Iterator[bytes]:
        """Yield the raw documents that are on the server and match a filter."""
        with map_errors("read", namespace):
            collection = self.collection(namespace)
            count = 2 + BATCH_BYTES // (mean_document_bytes(collection) or BATCH_BYTES // 100)
            with closing(collection.find_raw_batches(query or {}, batch_size=count)) as cursor:
                for data in iter_raw_batches(cursor):
                    yield from split_documents(data)

    def documents_in(self, namespace: str, ids: IdRange) -> Iterator[bytes]:
        """Yield the raw documents in a range of `_id`s."""
        # MongoDB compares only values of the same type. A negated comparison also matches the `_id`s that are not
        # ObjectIds, and those are then filtered by their text.
        outside = (("$lt", ids.begin), ("$gte", ids.end))
        tests = [{"_id": {"$not": {operator: bson.ObjectId(bound)}}} for operator, bound in outside if bound]
        documents = self.documents(namespace, {"$and": tests} if tests else None)
        return (document for document in documents if ids.includes(identity_of(document)))

    def manifests_around(self, namespace: str, ids: IdRange) -> Iterator[Manifest]:
        """Yield the document list (manifest) of each archived group that may have a document in the `_id` range."""
        if self.has_stubs(namespace):
            bounds = {"$gte": bson.ObjectId(ids.begin or "0" * 24), "$lte": bson.ObjectId(ids.end or "f" * 24)}
            other_types = [{f"summary.ids.{kind}": {"$exists": True}} for kind in ("text", "date", "integer")]
            # The field is the array [lowest, highest]. Each bound may be met by a different element, so the filter
            # matches the stubs whose range overlaps.
            yield from self.stubs.manifests(namespace, {"$or": [{"summary.ids.objectId": bounds}, *other_types]})

    def find_later_id(self, namespace: str, after: str, count: int) -> str:
        """Return the ObjectId that comes `count` documents after the ID `after`, or "" if there are fewer documents."""
        with map_errors("read", namespace):
            query = {"_id": {"$gt": bson.ObjectId(after or "0" * 24)}}
            document = self.collection(namespace).find_one(query, ["_id"], sort=[("_id", 1)], skip=count - 1)
        return str(document["_id"]) if document else ""

    def has_stubs(self, namespace: str) -> bool:
        """Return whether a collection has records of archived documents that this MongoDB user may read."""
        with suppress(AccessDenied), map_errors("read", STUBS):
            return self.collection(STUBS).count_documents({"ns": namespace}, limit=1) > 0
        return False

    def count_trimmed(self, namespace: str) -> int:
        """Count the documents that the gateway has moved out of this collection."""
        if not self.has_stubs(namespace):
            return 0
        query = {"ns": namespace, "state": {"$in": ["trimming", "trimmed"]}}
        return sum(stub["count"] for stub in self._find_internal(STUBS, query, ["count"]))

    def require_stubs_readable(self) -> None:
        """Raise PermanentError if this MongoDB user may not read the gateway's records of archived documents.

        Without those records, archived documents would appear to be deleted.
        """
        if not self._may_read(STUBS):
            hint = "Grant the login the role `read` on that database, which records the documents that were moved."
            raise PermanentError("read", STUBS, "Tiering's MongoDB login is not authorized", hint)

    def last_restore(self) -> tuple[bool, set[str]]:
        """Return the state of the last restore into this server: (is unfinished, UUIDs of its collections).

        The set of UUIDs is empty unless a restore has finished.
        """
        for record in self._find_internal(RESTORES, {}, ["uuids"]):
            return record["uuids"] is None, set(record["uuids"] or ())
        return False, set()

    def record_restore(self, uuids: Iterable[str] | None) -> None:
        """Record on the server that a restore has started or, if `uuids` is given, that it has finished."""
        with map_errors("write", RESTORES):
            record = {"uuids": None if uuids is None else sorted(uuids)}
            self.collection(RESTORES).replace_one({"_id": "restore"}, record, upsert=True)

    def _find_internal(self, namespace: str, query: Mapping[str, Any], fields: list[str]) -> Iterator[dict[str, Any]]:
        """Query one of Tiering's own MongoDB collections. Nothing is yielded if this user may not read it."""
        if self._may_read(namespace):
            with map_errors("read", namespace):
                # `_id` never changes. In another index, a concurrent update could move a stub past the cursor.
                yield from self.collection(namespace).find(query, fields, batch_size=100).hint("_id_")

    def _may_read(self, namespace: str) -> bool:
        with map_errors("read", namespace):
            try:
                self.collection(namespace).find_one({}, ["_id"])
            except OperationFailure as exc:
                if exc.code != _UNAUTHORIZED:
                    raise
                return False
        return True


def encode_shape(shape: CollectionShape) -> bytes:
    """Encode a collection's definition as a document."""
    # The definition is nested as bytes. Otherwise a validator with a field such as `password` would make the document
    # confidential.
    return bson.encode({"_id": shape.namespace, "shape": bson.encode(asdict(shape), codec_options=CODEC)})


def decode_shape(document: bytes) -> CollectionShape:
    """Decode the result of `encode_shape`."""
    values = bson.decode(bson.decode(document)["shape"], CODEC)
    values["indexes"] = tuple(values["indexes"])
    return CollectionShape(**values)
