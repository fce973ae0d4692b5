"""Read a time range of a MongoDB collection from all storage tiers, for the application client.

The tiers are read in the order hot, warm, cold. If an `_id` occurs in several tiers, the document from the hottest tier
is returned. The read starts again if data has moved between tiers in the meantime. MongoDB evaluates the filter for
every tier, so documents from the Parquet files are sent to MongoDB to be filtered.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from tiering import errors
from tiering.access import extras
from tiering.access.blocking import StoreThreads, Wait
from tiering.access.directory import DatasetDirectory, UnitLocation, unit_at
from tiering.access.read.fields import Document, path_of, top_fields, value_at
from tiering.access.read.ranges import ATTEMPTS_MAX, GROWTH, RangeQuery, cold_unit_error, kept_changing_error
from tiering.access.stores.bson_values import sort_key
from tiering.access.stores.mongo import AsyncMongoDatabase, Collation, pack_documents, unpack_documents
from tiering.model import Dataset, Kind, Tier, TimeFormat
from tiering.model.batching import batched_within
from tiering.model.conflicts import conflict_cause, conflict_hint
from tiering.model.document_time import instant_of, time_field, time_filter
from tiering.policy.spans import EARLIEST, LATEST, merge_ranges

if TYPE_CHECKING:
    from tiering import corrections, query
    from tiering.lifecycle import documents as lifecycle_documents
    from tiering.stores.mongo import move_journal, write_records
    from tiering.stores.opening import Stores
else:
    move_journal = extras.DOCUMENTS.module("tiering.stores.mongo.move_journal")
    write_records = extras.DOCUMENTS.module("tiering.stores.mongo.write_records")
    corrections = extras.COLD.module("tiering.corrections", "raw_id")
    lifecycle_documents = extras.COLD.module("tiering.lifecycle.documents", "require_no_conflict")
    query = extras.COLD.module("tiering.query", "read_lake_documents")


IDS_AT_ONCE = 20_000
BYTES_AT_ONCE = 4 << 20
"""The most document bytes that are sent in one MongoDB command, to stay below its 16 MiB limit."""

LATE_IDS_MAX = 1000
"""The maximum number of `_id`s that a read fetches per query when looking for conflicts.

This applies with `late: accept`, which leaves any further conflicts to the daily check.
"""

_OBJECT_ID = re.compile(r"[0-9a-f]{24}")


def conditions_of(dataset: Dataset, request: RangeQuery) -> list[dict[str, Any]]:
    """Build one MongoDB filter for each item of `request.where`.

    A single value is passed unchanged, so it tests equality unless it contains query operators.
    """
    conditions: list[dict[str, Any]] = []
    for name, values in request.where:
        if name in ("$and", "$or", "$nor"):
            conditions.append({name: list(values)})
        elif len(values) == 1:
            conditions.append({path_of(dataset, name): values[0]})
        else:
            conditions.append({path_of(dataset, name): {"$in": list(values)}})
    return conditions


def documents_where(dataset: Dataset, request: RangeQuery) -> dict[str, Any]:
    """Build the MongoDB filter of a request."""
    return {"$and": [time_filter(dataset, request.begin, request.end), *conditions_of(dataset, request)]}


@dataclass
class _DocumentRead:
    """The state of one attempt to read a time range of a MongoDB collection.

    Attributes:
        found: The matching documents, by the sort key of their `_id`.
        replaced: The `_id`s of matching warm or cold documents that have a newer hot version which this read has not
            found.
        corrected: The `_id`s of hot documents that hide, or may hide, a moved document in the range, by their sort key.
        collation: The hot collection's default collation, which the other tiers do not have.
        unsettled: The hashed `_id`s of the documents that are still moving, by the time range of their copies.
    """

    dataset: Dataset
    request: RangeQuery
    seconds: float
    found: dict[Any, Document] = field(default_factory=dict)
    replaced: list[Any] = field(default_factory=list)
    corrected: dict[Any, Any] = field(default_factory=dict)
    collation: Collation = None
    unsettled: dict[tuple[datetime, datetime], set[bytes]] = field(default_factory=dict)

    def is_unsettled(self, document: Document) -> bool:
        """Return whether a warm or cold document is a copy that the application may have deleted or changed since."""
        for (begin, end), hashes in self.unsettled.items():
            if begin <= self.time_of(document) < end:
                packed = pack_documents([{"": document["_id"]}])
                return move_journal.id_hash(packed[4:5] + packed[6:-1]) in hashes
        return False

    def time_of(self, document: Document) -> datetime:
        """Return a document's timestamp, or EARLIEST if it has none."""
        return instant_of(self.dataset, value_at(document, time_field(self.dataset).name)) or EARLIEST

    def add(self, documents: Sequence[Document]) -> None:
        """Add the documents whose `_id` is new. With a limit, keep only those that can be in the result."""
        for document in documents:
            self.found.setdefault(sort_key(document["_id"]), document)
        if 0 < 2 * self.request.limit < len(self.found):
            self.found = {key: self.found[key] for key in self.sorted_keys()}

    def sorted_keys(self) -> list[Any]:
        """Return the keys of the result, by time and then by `_id`."""
        keys = sorted(((self.time_of(doc), key) for key, doc in self.found.items()), reverse=self.request.newest_first)
        return [key for _, key in keys[: self.request.limit or None]]


class DocumentReader:
    """Reads a time range of a MongoDB collection and merges the tiers by `_id`. Bound to one event loop."""

    def __init__(
        self, directory: DatasetDirectory, hot: AsyncMongoDatabase, warm: AsyncMongoDatabase, threads: StoreThreads
    ) -> None:
        self._directory = directory
        self._hot = hot
        self._warm = warm
        self._threads = threads

    async def read(self, dataset: Dataset, request: RangeQuery, seconds: float, *, may_be_cold: bool) -> list[Document]:
        """Return the matching documents in order, with at least the requested fields.

        Raises:
            NotFound: Part of the time range is in the cold tier, and `may_be_cold` is false.
            InDeepArchive: Some documents must first be restored from S3 Glacier Deep Archive. The restore was
                requested.
            UnfinishedChange: A delete or an undo of moved documents in the range has not finished.
            DocumentConflict: A document that the read needs has two versions.
            TimedOut, StoreUnavailable: A database or S3 does not respond.
        """
        span = request.begin, request.end
        for _ in range(ATTEMPTS_MAX):
            read = _DocumentRead(dataset, request, seconds)
            position = await self._directory.audit_position(seconds)
            units = await self._directory.locations(dataset.name, *span, seconds)
            is_cold = any(unit.tier is Tier.COLD for unit in units)
            if is_cold and not may_be_cold:
                raise cold_unit_error(dataset.name)
            where = documents_where(dataset, request)
            read.add(await self._find(read, Tier.HOT, where))
            if units and request.where:
                read.collation = await self._hot.collation(dataset.hot_collection, seconds=seconds)
            if units:
                await self._read_unsettled(read)
            # The warm collection also has documents of a cold unit if they changed while the unit was exported.
            for begin, end in merge_ranges((unit.begin, unit.end) for unit in units):
                read.add(await self._find(read, Tier.WARM, {"$and": [where, time_filter(dataset, begin, end)]}))
            if is_cold:
                await self._threads.read(partial(self._add_cold, read))
            # A document that was updated after the hot tier was read hides its old version, and must take its place.
            for ids in _batch_ids(read.replaced):
                read.add(await self._find(read, Tier.HOT, {"$and": [where, {"_id": {"$in": ids}}]}))
            if await self._directory.is_range_unchanged(
                dataset.name, span, units, position, seconds, must_be_finished=not request.is_for_delete
            ):
                if dataset.late != "replace" and not request.is_for_delete:  # a delete has its own check
                    await self._require_no_conflict(read, units)
                return [read.found[key] for key in read.sorted_keys()]
        raise kept_changing_error(dataset.name)

    async def _read_unsettled(self, read: _DocumentRead) -> None:
        """Read the journals of unfinished moves. A move withdraws outdated copies before it deletes its journal."""
        where = move_journal.entries_filter(read.dataset.hot_collection, read.request.begin, read.request.end)
        find = partial(self._hot.find, move_journal.COLLECTION, seconds=read.seconds)
        if not await find(where | {"kind": "copied"}, limit=1, fields=["_id"]):
            return
        entries_by_span: dict[tuple[datetime, datetime], list[Document]] = {}
        for kind in move_journal.READING_ORDER:
            for entry in await find(where | {"kind": kind}):
                entries_by_span.setdefault((entry["begin"], entry["end"]), []).append(entry)
        read.unsettled = {span: move_journal.list_unsettled(entries) for span, entries in entries_by_span.items()}

    async def _require_no_conflict(self, read: _DocumentRead, units: Sequence[UnitLocation]) -> None:
        """Raise DocumentConflict if a document that could be in the result has conflicting versions."""
        dataset = read.dataset
        if not await self._directory.locations(dataset.name, EARLIEST, LATEST, read.seconds):
            return
        searches_all = dataset.late == "refuse" and self._threads.can_open_stores
        count = 0 if searches_all else await self._directory.conflict_count(dataset.name, read.seconds)
        if count and not self._threads.can_open_stores:  # it cannot tell which documents are affected
            raise errors.DocumentConflict("read", dataset.name, conflict_cause(count), conflict_hint(dataset.name))
        if count or dataset.late == "refuse":
            await self._search_all_tiers(read, units)
        elif units:
            await self._add_late_ids(read, units)
            await self._search_read_tiers(read, units)

    async def _search_all_tiers(self, read: _DocumentRead, units: Sequence[UnitLocation]) -> None:
        """Search for conflicts of each hot document whose combination with a moved version could be in the result."""
        dataset = read.dataset
        request = read.request
        id_conditions = [condition for condition in conditions_of(dataset, request) if "_id" in condition]
        conditions = [*id_conditions, {} if units else time_filter(dataset, request.begin, request.end)]
        find = partial(self._hot.find, seconds=read.seconds)
        records = await find(write_records.COLLECTION, write_records.greatest_id_filter(dataset.hot_collection))
        may_have_moved = write_records.may_have_moved(records[0]["value"] if records else None)
        find_ids = partial(find, dataset.hot_collection, {"$and": [may_have_moved, *conditions]}, fields=["_id"])
        if not await find_ids(limit=1):
            return
        if self._threads.can_open_stores:
            where = {"$and": conditions}
            await self._threads.read(lambda stores, _: lifecycle_documents.require_no_conflict(stores, dataset, where))
            return
        if any(
            u.tier is Tier.COLD for u in await self._directory.locations(dataset.name, EARLIEST, LATEST, read.seconds)
        ):
            cause = "these documents can have older versions in the lake, which this client cannot read"
            hint = (
                "Install the extra `cold`, and give the client the lake's settings. If your application never "
                "upserts or rewrites an old document, you can set `late: accept` instead."
            )
            raise errors.SettingsError("read", dataset.name, cause, hint)
        read.corrected |= {sort_key(doc["_id"]): doc["_id"] for doc in await find_ids()}
        await self._search_read_tiers(read, units)

    async def _search_read_tiers(self, read: _DocumentRead, units: Sequence[UnitLocation]) -> None:
        """Search the time ranges of a read for conflicts of the hot documents that it has come across."""
        if not read.corrected:
            return
        is_cold = any(unit.tier is Tier.COLD for unit in units)
        count = 0 if is_cold else await self._count_warm_conflicts(read)
        if is_cold or (count and self._threads.can_open_stores):  # only the ledger knows the resolved conflicts
            await self._threads.read(lambda stores, _: _require_no_open_conflict(stores, read))
        elif count:
            name = read.dataset.name
            raise errors.DocumentConflict("read", name, conflict_cause(count), conflict_hint(name))

    async def _add_late_ids(self, read: _DocumentRead, units: Sequence[UnitLocation]) -> None:
        """Add hot documents that have no time, or a time in a moved range, to the candidates for conflicts.

        A filter might match the combination of such a document and its moved version, but neither version alone.
        """
        dataset = read.dataset
        spans = merge_ranges((unit.begin, unit.end) for unit in units)
        filters = [time_filter(dataset, *span) for span in spans]
        if read.request.where and dataset.time_format is not TimeFormat.ISO:  # no index finds undated text
            filters.append(time_field(dataset).undated_filter())
        for where in filters:
            documents = await self._hot.find(
                dataset.hot_collection, where, seconds=read.seconds, limit=LATE_IDS_MAX, fields=["_id"]
            )
            read.corrected |= {sort_key(doc["_id"]): doc["_id"] for doc in documents}

    async def _count_warm_conflicts(self, read: _DocumentRead) -> int:
        """Count conflicts by comparing the hot and warm versions of documents.

        This runs in the event loop, so that an ordinary correction does not make a read wait for a thread.
        """
        count = 0
        for ids in _batch_ids(list(read.corrected.values())):
            versions = []
            for store, collection in (self._collection_for(read.dataset, tier) for tier in (Tier.WARM, Tier.HOT)):
                documents = await store.find(collection, {"_id": {"$in": ids}}, seconds=read.seconds)
                versions.append({sort_key(doc["_id"]): doc for doc in documents})
            warm, hot = versions
            record_ids = []
            for key in hot.keys() & warm.keys():
                packed = pack_documents([hot[key]])
                if packed != pack_documents([warm[key]]) and not read.is_unsettled(warm[key]):
                    record_ids.append(write_records.replacement_id(read.dataset.hot_collection, packed))
            if record_ids:
                where = {"_id": {"$in": record_ids}}
                replacements = await self._hot.find(write_records.COLLECTION, where, seconds=read.seconds)
                count += len(record_ids) - len(replacements)
        return count

    async def _find(self, read: _DocumentRead, tier: Tier, where: dict[str, Any]) -> list[Document]:
        """Fetch a tier's matching documents, except warm documents that a hot version replaces.

        With a limit, fetch enough documents to include every tie at the last timestamp.

        The server sorts by time alone, which its indexes provide. That sort is possible only if all times are BSON
        dates.
        """
        dataset = read.dataset
        request = read.request
        store, collection = self._collection_for(dataset, tier)
        size = request.limit + 1 if request.limit and dataset.time_format is TimeFormat.DATE else 0
        options: dict[str, Any] = {"seconds": read.seconds, "fields": top_fields(dataset, request.columns)}
        direction = -1 if request.newest_first else 1
        options["sort"] = [(time_field(dataset).name, direction)] if size else ()
        while True:
            documents = await store.find(collection, where, limit=size, collation=read.collation, **options)
            visible = documents if tier is Tier.HOT else await self._drop_if_in_hot(read, documents)
            if not size or len(documents) < size:
                return visible
            last_time = read.time_of(documents[-1])
            if sum(read.time_of(doc) != last_time for doc in visible) >= request.limit:
                return visible
            size *= GROWTH

    def _collection_for(self, dataset: Dataset, tier: Tier) -> tuple[AsyncMongoDatabase, str]:
        return (self._hot, dataset.hot_collection) if tier is Tier.HOT else (self._warm, f"warm_{dataset.name}")

    async def _find_versions(self, read: _DocumentRead, tier: Tier, documents: Sequence[Document]) -> list[Document]:
        """Return the `_id` and time of a tier's versions of these documents."""
        store, collection = self._collection_for(read.dataset, tier)
        fields = top_fields(read.dataset, ["_id"])
        versions = []
        for ids in _batch_ids([document["_id"] for document in documents]):
            versions += await store.find(collection, {"_id": {"$in": ids}}, seconds=read.seconds, fields=fields)
        return versions

    async def _drop_if_in_hot(self, read: _DocumentRead, documents: Sequence[Document]) -> list[Document]:
        """Drop the documents that have a hot version, whether or not that version matches the query."""
        newer_ids = {sort_key(doc["_id"]): doc["_id"] for doc in await self._find_versions(read, Tier.HOT, documents)}
        read.corrected |= newer_ids
        read.replaced += [doc_id for key, doc_id in newer_ids.items() if key not in read.found]
        if read.unsettled:
            documents = [doc for doc in documents if not read.is_unsettled(doc)]
        return [doc for doc in documents if sort_key(doc["_id"]) not in newer_ids] if newer_ids else list(documents)

    async def _drop_if_in_warm(self, read: _DocumentRead, documents: Sequence[Document]) -> list[Document]:
        """Drop the documents that have a version in the warm collection, in any time range that was moved."""
        versions = await self._find_versions(read, Tier.WARM, documents)
        if not versions:
            return list(documents)
        units = await self._directory.locations(read.dataset.name, EARLIEST, LATEST, read.seconds)
        newer_ids = {sort_key(doc["_id"]) for doc in versions if unit_at(units, read.time_of(doc))}
        return [doc for doc in documents if sort_key(doc["_id"]) not in newer_ids]

    def _add_cold(self, read: _DocumentRead, stores: Stores, wait: Wait) -> None:
        """Add the matching documents from the Parquet files on S3, batch by batch. Runs in a thread."""
        dataset = read.dataset
        request = read.request
        texts = {} if read.collation else _declared_texts(dataset, request)
        conditions = conditions_of(dataset, request)
        match = partial(self._hot.match, dataset.name, seconds=read.seconds, collation=read.collation)
        fields = top_fields(dataset, request.columns)
        span = (request.begin, request.end)
        stores = request.adapt_stores(stores, dataset)
        with closing(query.read_lake_documents(stores, dataset, span, texts, datetime.now(UTC))) as batches:
            for equal, unknown in batches:
                is_decided = len(texts) == len(conditions)
                documents = unpack_documents(b"".join(equal)) if is_decided else []
                for part in batched_within(unknown if is_decided else equal + unknown, BYTES_AT_ONCE):
                    documents += wait(match(part, {"$and": conditions}))
                if fields:
                    documents = [_keep_fields(document, fields) for document in documents]
                if documents:
                    read.add(wait(self._drop_if_in_warm(read, wait(self._drop_if_in_hot(read, documents)))))


def _require_no_open_conflict(stores: Stores, read: _DocumentRead) -> None:
    keys = list(map(corrections.raw_id, read.corrected.values()))
    lifecycle_documents.require_no_conflict_among(stores, read.dataset, keys, [(read.request.begin, read.request.end)])


def _declared_texts(dataset: Dataset, request: RangeQuery) -> dict[str, list[str]]:
    """Return the filters that can be evaluated on the Parquet files' text columns, as values by column.

    Filters with values that look like an ObjectId are excluded, because the files store ObjectIds as hexadecimal text.
    """
    names = {field.path: field.name for field in dataset.fields if field.kind is Kind.TEXT}
    texts = {}
    for name, values in request.where:
        path = path_of(dataset, name)
        if path in names and all(type(value) is str and not _OBJECT_ID.fullmatch(value) for value in values):
            texts[names[path]] = list(values)
    return texts


def _batch_ids(ids: list[Any]) -> Iterator[list[Any]]:
    return (ids[first : first + IDS_AT_ONCE] for first in range(0, len(ids), IDS_AT_ONCE))


def _keep_fields(document: Document, fields: Sequence[str]) -> Document:
    return {name: document[name] for name in fields if name in document}
