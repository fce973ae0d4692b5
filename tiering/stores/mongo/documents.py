"""Read, write and delete the documents of a MongoDB database as raw BSON, without decoding them.

This requires MongoDB 4.4 or later. On a replica set, documents are deleted in transactions.

The modules that handle batches of documents are imported only when needed. They load NumPy and Numba, which takes 0.5
s, and many callers only query statistics.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from bson.codec_options import CodecOptions, DatetimeConversion
from bson.datetime_ms import DatetimeMS
from bson.raw_bson import RawBSONDocument
from pydantic import SecretStr
from pymongo import ASCENDING, DESCENDING, ReadPreference, ReplaceOne, WriteConcern, timeout
from pymongo.collection import Collection
from pymongo.database import Database
from pymongo.errors import BulkWriteError, DuplicateKeyError, PyMongoError

from tiering.errors import AccessDenied, PermanentError
from tiering.model import TimeFormat
from tiering.model.document_time import Filter, TimeField
from tiering.model.space import OPLOG_ENTRY_BYTES
from tiering.model.trash_name import TRASH_COLLECTION
from tiering.policy.spans import EARLIEST, LATEST
from tiering.stores.mongo.client import LazyClient, majority_quorum, mean_document_bytes
from tiering.stores.mongo.errors import bad_url_error, is_duplicate_id, map_errors
from tiering.stores.mongo.indexes import (
    INDEXES_MAX,
    MARKER_INDEX,
    Index,
    find_missing,
    find_uncopied,
    is_omission_marker,
    list_copyable,
    lookup_copy,
    omission_marker,
    time_index,
)
from tiering.stores.mongo.unfit_documents import UNFIT_CODES, describe_code, find_refusal
from tiering.stores.ports import BeforeWrite
from tiering.upgrade.readers.mongo_indexes import find_ambiguous

if TYPE_CHECKING:
    from tiering.stores.bson.batches import RawBatch
    from tiering.stores.mongo.pacer import OplogPacer
    from tiering.stores.mongo.remove import RemovalJournal

log = logging.getLogger(__name__)

_Document = Mapping[str, Any]
Projection = Sequence[str] | Mapping[str, str]
"""The fields to read from MongoDB: a list of names, or a map of names to expressions. Empty means whole documents."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
_HOUR = timedelta(hours=1)
_TICK = timedelta(microseconds=1)

_BATCH_BYTES = 9 << 19
_ASSUMED_BYTES = 1536
"""Document size assumed until one is read, if the server reports none. A batch never exceeds 16 MiB anyway."""
_INSERT_DOCUMENTS = 4000
_INSERT_BYTES = 8 << 20
_CODEC: CodecOptions[dict[str, Any]] = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_MS)
_INDEX_CONFLICTS = (85, 86)
"""The error codes for an index that exists with another name or other options."""
_ID_INDEX = {"_id": 1}
_INDEX_NOT_FOUND = 27
_CANNOT_CREATE_INDEX = 67
_NAMESPACE_EXISTS = 48
_ANY_TRASH = re.compile(TRASH_COLLECTION.format(dataset=r"\w+"))
_WRITE_CONCERN = WriteConcern("majority", wtimeout=60_000)


class MongoDatabase:
    """One MongoDB database. Connects on first use; thread-safe."""

    def __init__(self, url: SecretStr, name: str) -> None:
        self.name = name
        self.url = url
        self.guard: BeforeWrite | None = None
        self.pacer: OplogPacer | None = None
        self._mean_bytes: dict[str, int] = {}
        self._client = LazyClient(
            url,
            name,
            appname="tiering",
            readPreference="primary",  # overrides the URL, because transactions inherit it
            serverSelectionTimeoutMS=5000,
            connectTimeoutMS=5000,
            socketTimeoutMS=None,  # overrides the URL
            is_watched=True,
        )

    @property
    def is_configured(self) -> bool:
        """Whether a server is configured."""
        return bool(self.url.get_secret_value())

    def __repr__(self) -> str:
        return f"MongoDatabase({self.name})"

    @property
    def database(self) -> Database[dict[str, Any]]:
        """The underlying pymongo `Database`, for code that needs to use the driver directly."""
        client = self._client.get()
        try:
            return client.get_default_database(
                codec_options=_CODEC, read_preference=ReadPreference.PRIMARY, write_concern=_WRITE_CONCERN
            )
        except PyMongoError:
            raise bad_url_error(self.name) from None

    def collection(self, collection: str) -> Collection[dict[str, Any]]:
        """Return the pymongo collection for reading. To change data, use `writable_collection`, which checks
        permission.
        """
        return self.database[collection]

    def writable_collection(self, collection: str, *, is_deletion: bool = False) -> Collection[dict[str, Any]]:
        """Return the pymongo collection for writing, after running the `guard` callback, which may refuse the write."""
        if self.guard:
            self.guard(is_deletion)
        return self.collection(collection)

    def pace(self, collection: str, count: int, size_bytes: int = 0) -> None:
        """Wait until the replica set has caught up enough for a write of `count` documents. Omit `size_bytes` for a
        delete.
        """
        if self.pacer:
            self.pacer.wait(collection, count * OPLOG_ENTRY_BYTES + size_bytes)

    @contextmanager
    def open_collection(
        self, collection: str, operation: str, seconds: float | None
    ) -> Iterator[Collection[dict[str, Any]]]:
        """Yield the pymongo collection, with one timeout for the whole block and pymongo's errors translated to
        Tiering's.
        """
        handle = self.collection(collection)
        with map_errors(operation, self.name), timeout(seconds):
            yield handle

    @cached_property
    def _hello(self) -> _Document:
        with map_errors("query", self.name):
            return self._client.get().admin.command("hello")

    @property
    def is_router(self) -> bool:
        """Whether the server is the `mongos` of a sharded cluster."""
        return self._hello.get("msg") == "isdbgrid"

    @cached_property
    def has_transactions(self) -> bool:
        """Whether the server is a replica set or a sharded cluster."""
        return "setName" in self._hello or self.is_router

    def close(self) -> None:
        """Close idle connections; the object stays usable."""
        self._client.close()

    def ping(self) -> None:
        """Check that the server accepts an authenticated request.

        Raises:
            StoreUnavailable, AccessDenied: the server is unreachable, or rejects the credentials.
        """
        with map_errors("ping", self.name):
            self.database.list_collection_names(filter={"name": ""})

    def collections(self) -> list[str]:
        """List the user collections, excluding views and system collections."""
        with map_errors("list collections", self.name):
            names = self.database.list_collection_names(filter={"type": {"$ne": "view"}})
        return sorted(name for name in names if not name.startswith("system."))

    def exists(self, collection: str) -> bool:
        """Return whether the collection exists."""
        with map_errors("query", collection):
            return bool(self.database.list_collection_names(filter={"name": collection}))

    def collection_uuid(self, collection: str) -> str:
        """Return a collection's UUID, which a rename keeps; empty if there is no such collection."""
        with map_errors("query", collection):
            listing = next(self.database.list_collections(filter={"name": collection}), {})
        return str(listing.get("info", {}).get("uuid", b"").hex())

    def match_collections(self, pattern: str) -> list[tuple[str, str]]:
        """List the name and the type of each collection or view whose whole name matches a regular expression."""
        with map_errors("list collections", self.name):
            listing = self.database.list_collections(filter={"name": {"$regex": f"^({pattern})$"}}, nameOnly=True)
            return sorted((entry["name"], entry["type"]) for entry in listing)

    def collection_options(self, collection: str) -> dict[str, Any] | None:
        """Return the options of a collection or view; None if it does not exist."""
        with map_errors("query", collection):
            return next(self.database.list_collections(filter={"name": collection}), {}).get("options")

    def mark_as_own(self, collection: str) -> None:
        """Mark a collection as created by Tiering, by adding the marker index.

        If the collection does not exist, the same operation creates it.
        """
        with map_errors("prepare", collection):
            self._build_indexes(collection, [MARKER_INDEX])

    def _insert_target(self, collection: str) -> Collection[dict[str, Any]]:
        """Return a collection to insert into.

        If it is a collection for keeping old documents for undo and does not exist yet, create it and mark it as
        Tiering's.
        """
        if _ANY_TRASH.fullmatch(collection) and not self.exists(collection):
            self.mark_as_own(collection)
        return self.writable_collection(collection)

    def bypasses_validator(self, collection: str) -> bool:
        """Return whether a collection has a validator and Tiering's MongoDB user may bypass it.

        The role `readWrite` does not include that privilege.
        """
        return bool((self.collection_options(collection) or {}).get("validator")) and self.may_bypass(collection)

    def may_bypass(self, collection: str) -> bool:
        """Return whether Tiering's MongoDB user has the privilege `bypassDocumentValidation` on a collection."""
        with suppress(AccessDenied), map_errors("query", collection):
            self.collection(collection).replace_one({"_id": {"$in": []}}, {}, bypass_document_validation=True)
            return True
        return False

    def create_view(self, view: str, collection: str) -> None:
        """Create a view that shows all documents of a collection, and accepts no writes."""
        with map_errors("create", view):
            self.writable_collection(view).database.command("create", view, viewOn=collection, pipeline=[])

    def prepare_collection(self, collection: str, time_field: TimeField) -> None:
        """Create the index on a collection's time field, which reads by time range need, if it does not exist."""
        self.create_indexes(collection, [time_index(time_field)])

    def create_indexes(self, collection: str, wanted: Sequence[Index]) -> str:
        """Create a collection and the `wanted` indexes if they are missing, and return the new indexes' names as one
        string.

        An index of Tiering is replaced if its key could be confused with that of an application's index.
        """
        with map_errors("prepare", collection):
            database = self.writable_collection(collection).database
            if not (existing := self.indexes(collection)):  # first, because its `_id` index may be the time index
                database.command("create", collection, allowable_errors=[_NAMESPACE_EXISTS])
                existing = self.indexes(collection)
            if missing := find_missing(wanted, existing):
                self._build_indexes(collection, missing)
            for index in find_ambiguous(existing):
                self._drop_index(collection, index["name"])
        return ", ".join(index["name"] for index in missing)

    def _drop_index(self, collection: str, name: str) -> None:
        database = self.writable_collection(collection).database
        database.command("dropIndexes", collection, index=name, allowable_errors=[_INDEX_NOT_FOUND])

    def indexes(self, collection: str) -> list[dict[str, Any]]:
        """List the specifications of a collection's indexes."""
        with map_errors("list indexes of", collection):
            return [dict(index) for index in self.collection(collection).list_indexes()]

    def copy_indexes(self, collection: str, indexes: Sequence[Index], reserved_count: int = 0) -> None:
        """Create copies of another collection's indexes, without their unique and TTL options, unless they already
        exist.

        An index that cannot be built is skipped with a warning. Room is left for `reserved_count` more indexes under
        MongoDB's limit.
        """
        with map_errors("prepare", collection):
            marker_names = {omission_marker(index)["name"] for index in indexes}
            for marker in filter(is_omission_marker, self.indexes(collection)):
                if marker["name"] not in marker_names:  # the application has dropped or changed its index
                    self._drop_index(collection, marker["name"])
            existing = self.indexes(collection)
            existing_names = {index["name"] for index in existing}
            for index in find_uncopied(list_copyable(indexes), existing):
                if omission_marker(index)["name"] in existing_names:
                    continue
                if reason := self._copy_index(collection, index, reserved_count):
                    log.warning("the collection %s will not have the index %s: %s", collection, index["name"], reason)

    def _copy_index(self, collection: str, index: Index, reserved_count: int) -> str:
        """Build a copy of an index without its unique and TTL options. Return "" on success, or the reason for the
        failure.
        """
        if len(self.indexes(collection)) + reserved_count >= INDEXES_MAX:
            return f"a collection can have only {INDEXES_MAX} indexes"
        ignored_codes = (*_INDEX_CONFLICTS, _CANNOT_CREATE_INDEX, *UNFIT_CODES)
        code = self._build_indexes(collection, [lookup_copy(index)], ignored_codes)
        if code in UNFIT_CODES:
            self._build_indexes(collection, [omission_marker(index)])
            return f"in some of its documents, {describe_code(code)}"
        if code:
            return "MongoDB does not allow this index together with the collection's other indexes"
        return ""

    def _build_indexes(self, collection: str, indexes: Sequence[Index], ignored_codes: Sequence[int] = ()) -> int:
        """Build indexes. Return 0 on success, or the error code if the build fails with one of `ignored_codes`."""
        database = self.writable_collection(collection).database
        command = {"createIndexes": collection, "indexes": indexes, **majority_quorum(database)}
        return int(database.command(command, allowable_errors=ignored_codes).get("code", 0))

    def newest_time(self, collection: str, time_field: TimeField) -> datetime | None:
        """Return the latest timestamp in a collection's time field, ignoring documents without a valid timestamp."""
        return self._boundary_time(collection, time_field, EARLIEST, DESCENDING)

    def first_at_or_after(self, collection: str, time_field: TimeField, instant: datetime | None) -> datetime | None:
        """Return the earliest document timestamp at or after `instant`. If `instant` is None, search the whole
        collection.
        """
        return self._boundary_time(collection, time_field, instant or EARLIEST, ASCENDING)

    def _boundary_time(
        self, collection: str, time_field: TimeField, begin: datetime, direction: int
    ) -> datetime | None:
        filters = time_field.filters(begin, LATEST)
        values = [self.first_value(collection, time_field, query, direction) for query in filters]
        times = [at for at in map(time_field.instant, values) if at]
        if time_field.format is TimeFormat.ISO and (at := time_field.instant(values[-1])):
            # Text with another offset can sort after this one and still be earlier, or the reverse.
            outer_range = (begin, at) if direction == ASCENDING else (at + _TICK, LATEST)
            times += (
                _EPOCH + n * _TICK
                for n in self._read_times(collection, time_field, time_field.filters(*outer_range)[-1])
            )
        return (min if direction == ASCENDING else max)(times, default=None)

    def first_value(self, collection: str, time_field: TimeField, query: Filter, direction: int = ASCENDING) -> Any:
        """Return the first value of the time field, in the server's sort order, that matches a filter; else None."""
        fields = time_field.projection
        order = [(time_field.name, direction)]
        with map_errors("query", collection):
            document = self.collection(collection).find_one(query, fields, sort=order)
        return time_field.value_in(document)

    def _read_times(self, collection: str, time_field: TimeField, query: Filter) -> Iterator[int]:
        """Read the times of the matching documents, in microseconds since 1970."""
        fields = time_field.projection
        with map_errors("query", collection), closing(self.collection(collection).find(query, fields)) as cursor:
            for document in cursor:
                if (micros := time_field.micros(time_field.value_in(document))) is not None:
                    yield micros

    def count(self, collection: str, time_field: TimeField, begin: datetime, end: datetime) -> int:
        """Count the documents whose time is at or after `begin` and before `end`."""
        return self.count_matching(collection, time_field.filter(begin, end))

    def count_matching(self, collection: str, query: _Document) -> int:
        """Count the documents that match a filter."""
        with map_errors("count", collection):
            return self.collection(collection).count_documents(query)

    def estimated_count(self, collection: str) -> int:
        """Return the number of documents according to the collection's metadata, without a scan."""
        with map_errors("count", collection):
            return self.collection(collection).estimated_document_count()

    def count_by_hour(
        self, collection: str, time_field: TimeField, begin: datetime, end: datetime
    ) -> dict[datetime, int]:
        """Count the documents of `[begin, end)` per hour, omitting empty hours."""
        dates, *other_filters = time_field.filters(begin, end)
        since_1970 = {"$subtract": [f"${time_field.name}", DatetimeMS(0)]}
        pipeline: list[_Document] = [
            {"$match": dates},
            {"$group": {"_id": {"$floor": {"$divide": [since_1970, _HOUR // _MS]}}, "count": {"$sum": 1}}},
        ]
        with map_errors("count", collection):
            hours = Counter({int(h["_id"]): h["count"] for h in self.collection(collection).aggregate(pipeline)})
        length = _HOUR // _TICK
        for query in other_filters:
            hours.update(micros // length for micros in self._read_times(collection, time_field, query))
        return {_EPOCH + hour * _HOUR: count for hour, count in hours.items()}

    def count_undated(self, collection: str, time_field: TimeField) -> int:
        """Count the documents whose time field is missing or cannot be read as a time. Such documents are never
        moved.
        """
        with map_errors("count", collection):
            return self.collection(collection).count_documents(time_field.undated_filter())

    def read(
        self, collection: str, time_field: TimeField, begin: datetime, end: datetime, *, batch_bytes: int = _BATCH_BYTES
    ) -> Iterator[RawBatch]:
        """Read the documents of `[begin, end)` in batches of about `batch_bytes`, in the order of the time index.

        This is not a snapshot: a document whose time changes during the read may appear twice or not at all.
        """
        return self.read_matching(collection, time_field.filter(begin, end), time_field.name, batch_bytes=batch_bytes)

    def read_ids(self, collection: str, time_field: TimeField, begin: datetime, end: datetime) -> Iterator[list[bytes]]:
        """Yield the normalized `_id` values of the documents in the time range `[begin, end)`, in batches."""
        from tiering.stores.bson.batches import document_keys

        query = time_field.filter(begin, end)
        fields = list(time_field.projection)
        return map(document_keys, self.read_matching(collection, query, time_field.name, fields))

    def read_matching(
        self,
        collection: str,
        query: _Document,
        order: str = "",
        fields: Projection = (),
        *,
        batch_bytes: int = _BATCH_BYTES,
    ) -> Iterator[RawBatch]:
        """Read the documents that match a filter: sorted by the field `order`, and only with `fields`, if given."""
        from tiering.stores.bson.batches import RawBatch
        from tiering.stores.mongo.remove import iter_raw_batches

        with map_errors("read", collection):
            if collection not in self._mean_bytes:
                self._mean_bytes[collection] = mean_document_bytes(self.collection(collection)) or _ASSUMED_BYTES
            size = batch_bytes // self._mean_bytes[collection]
            cursor = self.collection(collection).find_raw_batches(
                query,
                fields or None,
                sort=[(order, ASCENDING)] if order else None,
                batch_size=min(max(size, 16), 10_000),
            )
            with closing(cursor):
                for data in iter_raw_batches(cursor):
                    batch = RawBatch.from_bytes(data)
                    if len(batch):
                        if not fields:
                            self._mean_bytes[collection] = max(64, batch.size_bytes // len(batch))
                        yield batch

    def find(self, collection: str, ids: Sequence[bytes]) -> RawBatch:
        """Return the documents with these `_id`s in a single batch. Use `find_batches` if their size is unknown."""
        from tiering.stores.bson.batches import RawBatch

        return RawBatch.from_bytes(b"".join(batch.data for batch in self.find_batches(collection, ids)))

    def find_keys(self, collection: str, ids: Sequence[bytes]) -> set[bytes]:
        """Return the subset of `ids` that exist in the collection, normalized as by `document_keys`."""
        from tiering.stores.bson.batches import document_keys

        return {key for batch in self.find_batches(collection, ids, ["_id"]) for key in document_keys(batch)}

    def find_batches(self, collection: str, ids: Sequence[bytes], fields: Projection = ()) -> Iterator[RawBatch]:
        """Read the documents with these `_id`s, whatever their date, 16 MiB at a time. Missing ones are skipped."""
        from tiering.stores.bson.batches import RawBatch
        from tiering.stores.mongo.remove import id_groups, ids_filter, iter_raw_batches

        with map_errors("read", collection):
            source = self.collection(collection)
            for group in id_groups(ids):
                cursor = source.find_raw_batches(ids_filter(group), fields or None, batch_size=len(group) + 1)
                with closing(cursor):
                    yield from filter(len, map(RawBatch.from_bytes, iter_raw_batches(cursor)))

    def insert_missing(self, collection: str, batch: RawBatch) -> int:
        """Insert the documents whose `_id` does not exist yet, never overwriting; return how many.

        The count is a lower bound: after a broken connection or a dropped index, a retry finds the earlier inserts.

        Raises:
            AlreadyExists: another unique index rejects a document.
        """
        inserted = 0
        with map_errors("insert", collection):
            target = self._insert_target(collection)
            bypasses = self.bypasses_validator(collection)
            for part in batch.parts(_INSERT_DOCUMENTS, _INSERT_BYTES):
                self.pace(collection, len(part), part.size_bytes)
                try:
                    documents = list(map(RawBSONDocument, part.documents()))
                    insert = partial(target.insert_many, documents, ordered=False, bypass_document_validation=bypasses)
                    self._write_despite_copied_indexes(collection, insert)
                    inserted += len(part)
                except BulkWriteError as exc:
                    inserted += _inserted_count(exc)
        return inserted

    def put(self, collection: str, batch: RawBatch, *, bypasses: bool = False) -> None:
        """Upsert the documents by `_id`. With `bypasses`, no validator applies.

        Raises:
            AlreadyExists: another unique index rejects a document.
        """
        from tiering.stores.bson.batches import document_ids
        from tiering.stores.mongo.remove import Replacement, id_filter

        with map_errors("write", collection):
            target = self._insert_target(collection)
            for part in batch.parts(_INSERT_DOCUMENTS, _INSERT_BYTES):
                self.pace(collection, len(part), part.size_bytes)
                pairs = zip(map(id_filter, document_ids(part)), map(Replacement, part.documents()), strict=True)
                requests: list[Any] = [ReplaceOne(key, body, upsert=True) for key, body in pairs]
                write = partial(target.bulk_write, requests, ordered=False, bypass_document_validation=bypasses)
                self._write_despite_copied_indexes(collection, write)

    def _write_despite_copied_indexes(self, collection: str, write: Callable[[], object]) -> None:
        """Run an idempotent bulk write. If an index on one of Tiering's collections rejects a document, drop it and
        retry.

        The next installation rebuilds the dropped index, provided that the application still has the original and the
        documents can be indexed.

        Raises:
            PermanentError: An index on the application's own collection rejects a document.
        """
        has_retried = False
        for _ in range(INDEXES_MAX):
            try:
                write()
                return
            except BulkWriteError as exc:
                unfit = [error for error in exc.details["writeErrors"] if error["code"] in UNFIT_CODES]
                if not unfit:
                    raise
                existing = self.indexes(collection)
                refusal = find_refusal(unfit[0], existing)
                if refusal is None:
                    if has_retried:
                        raise
                    has_retried = True  # a concurrent move may have dropped the index
                    continue
                if all(index["key"] != MARKER_INDEX["key"] for index in existing):
                    hint = "Drop or change that index, and run the command again."
                    raise PermanentError("write to", collection, f"a document is refused by {refusal}", hint) from None
                log.warning("a document for %s is refused by %s, so that index is dropped there", collection, refusal)
                for name in refusal.index_names:
                    self._drop_index(collection, name)
        write()

    def copy_documents(self, collection: str, into: str, batch: RawBatch, condition: Filter) -> None:
        """Copy the documents with a batch's `_id` values to the collection `into` on the server, if they match
        `condition`.

        The documents are first inserted, which is four times faster than replacing. If an `_id` already exists in the
        target, the copy is repeated with replacement, but only for documents that still equal those in the batch.
        """
        from tiering.stores.bson.batches import document_ids
        from tiering.stores.mongo.remove import id_groups, ids_filter

        source = self.writable_collection(collection)

        def merge(ids: Sequence[bytes], when_matched: str) -> None:
            match = {"$match": {"$and": [ids_filter(ids), condition]}}
            source.aggregate([match, {"$merge": {"into": into, "whenMatched": when_matched}}], hint=_ID_INDEX)

        with map_errors("copy", collection):
            self._insert_target(into)
            for group in id_groups(document_ids(batch)):
                self.pace(collection, len(group), batch.size_bytes * len(group) // len(batch))
                try:
                    merge(group, "fail")
                except DuplicateKeyError:
                    # An earlier try may have moved a document, of which an upsert has since made a mere fragment.
                    expected = set(batch.documents())
                    for present in self.find_batches(collection, group):
                        documents = zip(document_ids(present), present.documents(), strict=True)
                        merge([key for key, document in documents if document in expected], "replace")

    def remove_unchanged(
        self,
        collection: str,
        batch: RawBatch,
        time_field: TimeField | None = None,
        journal: RemovalJournal | None = None,
    ) -> int:
        """Delete the documents whose stored bytes still equal those in the batch; return how many.

        A document that is modified concurrently stays, because the transactions conflict with every other writer. With
        a `time_field`, documents are found through the time index, which is faster than by `_id`.

        A standalone server has no transactions, so a filter compares the documents and their sizes. That is less exact:
        to a filter, an integer, a double and a decimal of the same value are equal. It keeps no journal.
        """
        from tiering.stores.mongo.remove import ConditionalRemoval

        self.pace(collection, len(batch))
        with map_errors("remove", collection):
            removal = ConditionalRemoval(
                self._client.get(),
                self.writable_collection(collection, is_deletion=True),
                time_field.name if time_field else None,
                journal,
            )
            return removal.delete_in_transactions(batch) if self.has_transactions else removal.delete_by_filter(batch)

    def remove_range(self, collection: str, time_field: TimeField, begin: datetime, end: datetime) -> int:
        """Delete every document in the time range `[begin, end)`, and return how many were deleted.

        This is used to remove the leftovers of interrupted moves, and by the cleanup job.
        """
        from tiering.stores.mongo.remove import id_groups, ids_filter

        target = self.writable_collection(collection, is_deletion=True)
        count = 0
        for keys in self.read_ids(collection, time_field, begin, end):
            for group in id_groups(keys):
                self.pace(collection, len(group))
                in_range = {"$and": [ids_filter(group), time_field.filter(begin, end)]}
                with map_errors("remove", collection):
                    count += target.delete_many(in_range, hint=list(_ID_INDEX.items())).deleted_count
        return count

    def size_bytes(self, collection: str, count: int | None = None) -> int:
        """Estimate the uncompressed size of `count` documents (None: all) from their mean size."""
        with map_errors("measure", collection):
            source = self.collection(collection)
            if count is None:
                count = source.estimated_document_count()
            return count * (mean_document_bytes(source) or _ASSUMED_BYTES) if count else 0

    def rename(self, old: str, new: str) -> None:
        """Rename a collection; NotFound if it does not exist, AlreadyExists if the new name is taken."""
        with map_errors("rename", old):
            self.writable_collection(old, is_deletion=True).rename(new)

    def drop(self, collection: str) -> None:
        """Drop a collection and its indexes, if it exists."""
        with map_errors("drop", collection):
            self.writable_collection(collection, is_deletion=True).drop()


def _inserted_count(exc: BulkWriteError) -> int:
    """Return how many documents a bulk insert wrote if all its errors are duplicate `_id`s; otherwise re-raise."""
    details: dict[str, Any] = dict(exc.details or {})
    if details.get("writeConcernErrors") or not all(is_duplicate_id(e) for e in details.get("writeErrors", [])):
        raise exc
    return int(details.get("nInserted", 0))
