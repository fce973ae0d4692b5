"""Delete MongoDB documents after they have been copied, but only if they have not changed since.

This is the step that keeps a move from losing a concurrent write.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any, Protocol

import numpy as np
from bson.datetime_ms import DatetimeMS
from bson.raw_bson import RawBSONDocument
from pymongo import DeleteMany, DeleteOne, MongoClient
from pymongo.client_session import ClientSession
from pymongo.collection import Collection
from pymongo.errors import ConnectionFailure, PyMongoError
from pymongo.read_concern import ReadConcern

from tiering.errors import CommitConflict
from tiering.model.batching import batched_within
from tiering.stores.bson import edit
from tiering.stores.bson.batches import RawBatch, document_ids, locate_values
from tiering.stores.bson.keys import has_text
from tiering.stores.hints import RETRY_HINT

_DOCUMENTS_MAX = 500
_BYTES_MAX = 8 << 20
_IDS_MAX = 1000
_IDS_BYTES_MAX = 4 << 20
"""Limits per query. A command is one BSON document of at most 16 MiB, and a single `_id` may be almost that long."""
_TRIES = 5


class Replacement(RawBSONDocument):
    """A raw document that can be passed to `ReplaceOne` without being decoded.

    The driver tests the document's truth value. That would normally decode it, and fail on values that Python cannot
    represent.
    """

    def __bool__(self) -> bool:
        return True


class RemovalJournal(Protocol):
    """The interface for recording which MongoDB documents a move has deleted. `move_journal.py` implements it."""

    def record_removed(self, session: ClientSession, ids: Sequence[bytes]) -> None:
        """Record the documents with these `_id`s as removed, inside the transaction that removes them."""


class ConditionalRemoval:
    """Deletes documents from one collection only if they still equal their copies.

    If a `journal` is given, it records exactly the documents that were deleted.
    """

    def __init__(
        self,
        client: MongoClient[dict[str, Any]],
        collection: Collection[dict[str, Any]],
        time_field: str | None,
        journal: RemovalJournal | None = None,
    ) -> None:
        self._client = client
        self._collection = collection
        self._time_field = time_field
        self._journal = journal

    def delete_in_transactions(self, batch: RawBatch) -> int:
        """Delete the unchanged documents of a batch, a few hundred per transaction, and return how many were deleted.

        After a write conflict, the documents are split in half repeatedly to isolate the changed document.
        """
        sorted_batch, times = self._sort_by_time(batch)
        removed = 0
        for part in sorted_batch.parts(_DOCUMENTS_MAX, _BYTES_MAX):
            removed += self._delete_or_bisect(part, times[: len(part)])
            times = times[len(part) :]
        return removed

    def _sort_by_time(self, batch: RawBatch) -> tuple[RawBatch, list[int]]:
        """Sort by time, so that each transaction covers a short range. Skipped unless every document has a date."""
        from tiering.stores.bson import kernels

        if self._time_field is None or not len(batch):
            return batch, []
        cells = locate_values(batch, [self._time_field])
        if not (cells.kinds[0] == kernels.DATE).all():
            return batch, []
        times = np.empty(len(batch), np.int64)
        states = np.empty(len(batch), np.uint8)
        kernels.to_timestamp(batch.bytes_view, cells.kinds[0], cells.starts[0], times, states)
        if not (states == kernels.FOUND).all():
            return batch, []
        order = np.argsort(times, kind="stable")
        is_sorted = bool((order[1:] > order[:-1]).all())
        return (batch if is_sorted else batch.take(order)), (times[order] // 1000).tolist()

    def _delete_or_bisect(self, part: RawBatch, times: list[int], tries: int = _TRIES) -> int:
        try:
            return self._compare_and_delete(part, times)
        except (PyMongoError, CommitConflict) as exc:
            is_conflict = isinstance(exc, CommitConflict) or exc.has_error_label("TransientTransactionError")
            # The driver also labels network errors as transient. Bisecting would take an outage for changed documents.
            if not is_conflict or isinstance(exc, ConnectionFailure):
                raise
        if len(part) > 1:
            half = len(part) // 2
            first = self._delete_or_bisect(part.part(0, half), times[:half])
            return first + self._delete_or_bisect(part.part(half, len(part)), times[half:])
        # Persistent conflicts mean that the document is being modified, so it stays like any changed document.
        return self._delete_or_bisect(part, times, tries - 1) if tries > 1 else 0

    def _compare_and_delete(self, part: RawBatch, times: list[int]) -> int:
        """Read, compare and delete in one transaction.

        No changed document is deleted: the delete runs on the snapshot that was compared, and the server rejects it (or
        the commit) if one of the documents was written after that snapshot.
        """
        expected = dict(zip(document_ids(part), part.documents(), strict=True))
        with (
            self._client.start_session() as session,
            session.start_transaction(
                read_concern=ReadConcern("snapshot"), write_concern=self._collection.write_concern
            ),
        ):
            removed_ids = self._delete_by_range(session, expected, times) if times else None
            if removed_ids is None:
                removed_ids = self._delete_by_ids(session, expected)
            if not removed_ids:
                session.abort_transaction()
            elif self._journal:
                self._journal.record_removed(session, removed_ids)
            return len(removed_ids)

    def _delete_by_range(
        self, session: ClientSession, expected: dict[bytes, bytes], times: list[int]
    ) -> list[bytes] | None:
        """Delete the unchanged documents with one time-range filter that excludes all other documents, and return their
        IDs.

        Return None without deleting if the range contains too many other documents. One scan of the time index takes
        about half the CPU time of a lookup per `_id`.
        """
        assert self._time_field is not None
        time_filter = {self._time_field: {"$gte": DatetimeMS(times[0]), "$lte": DatetimeMS(times[-1])}}
        unchanged: list[bytes] = []
        other_ids: list[bytes] = []
        with closing(
            self._collection.find_raw_batches(time_filter, session=session, batch_size=2 * len(expected))
        ) as cursor:
            for data in iter_raw_batches(cursor):
                batch = RawBatch.from_bytes(data)
                for key, document in zip(document_ids(batch), batch.documents(), strict=True):
                    if expected.get(key) == document:
                        unchanged.append(key)
                    else:
                        other_ids.append(key)
                if len(other_ids) > len(expected) or sum(map(len, other_ids)) > _IDS_BYTES_MAX:
                    return None
        if not unchanged:
            return []
        # The delete uses the snapshot of the scan, so it cannot match a document that has entered the range since.
        exclusion = ids_filter(other_ids, "$nin")
        filters = {"$and": [time_filter, exclusion]} if other_ids else time_filter
        self._check_deleted_count(self._collection.delete_many(filters, session=session).deleted_count, unchanged)
        return unchanged

    def _find_unchanged(self, session: ClientSession, expected: dict[bytes, bytes]) -> list[bytes]:
        unchanged = []
        for group in id_groups(list(expected)):
            with closing(self._collection.find_raw_batches(ids_filter(group), session=session)) as cursor:
                for batch in map(RawBatch.from_bytes, iter_raw_batches(cursor)):
                    pairs = zip(document_ids(batch), batch.documents(), strict=True)
                    unchanged += [key for key, document in pairs if expected.get(key) == document]
        return unchanged

    def _delete_by_ids(self, session: ClientSession, expected: dict[bytes, bytes]) -> list[bytes]:
        unchanged = self._find_unchanged(session, expected)
        if not unchanged:
            return []
        deletes = [DeleteMany(ids_filter(group)) for group in id_groups(unchanged)]
        result = self._collection.bulk_write(deletes, ordered=False, session=session)
        self._check_deleted_count(result.deleted_count, unchanged)
        return unchanged

    def _check_deleted_count(self, deleted: int, unchanged: list[bytes]) -> None:
        """Raise CommitConflict, which rolls back the transaction, if the number of deleted documents is not as
        expected.
        """
        if deleted != len(unchanged):
            raise CommitConflict(
                "remove",
                self._collection.name,
                f"a safety check failed: {deleted} documents would be deleted instead of the {len(unchanged)} that "
                "were verified",
                f"The transaction was rolled back. {RETRY_HINT}",
            )

    def delete_by_filter(self, batch: RawBatch) -> int:
        """Delete one by one with filters that compare the whole document, for servers without transactions."""
        removed = 0
        for part in batch.parts(_DOCUMENTS_MAX, _BYTES_MAX):
            deletes = [
                DeleteOne(same_document_filter(key, document), collation=binary_collation(key))
                for key, document in zip(document_ids(part), part.documents(), strict=True)
            ]
            removed += self._collection.bulk_write(deletes, ordered=False).deleted_count
        return removed


def iter_raw_batches(cursor: Any) -> Iterator[bytes]:
    """Iterate over a raw cursor's batches as bytes; pymongo's annotations call them documents."""
    batches: Iterator[bytes] = iter(cursor)
    return batches


def ids_filter(keys: Sequence[bytes], operator: str = "$in") -> RawBSONDocument:
    """Return a filter on raw `_id`s, so that no type is lost by decoding them in Python."""
    condition = edit.join_fields({operator.encode(): edit.build_array(keys)})
    return RawBSONDocument(edit.join_fields({b"_id": bytes([edit.DOCUMENT]) + condition}))


def id_filter(key: bytes) -> RawBSONDocument:
    """Return a filter on one `_id`. Without $eq, an `_id` that is a regular expression would act as a pattern."""
    return RawBSONDocument(edit.join_fields({b"_id": bytes([edit.DOCUMENT]) + edit.join_fields({b"$eq": key})}))


def id_groups(keys: Sequence[bytes]) -> Iterator[list[bytes]]:
    """Split `_id`s into groups that each fit into one query."""
    return batched_within(keys, _IDS_BYTES_MAX, _IDS_MAX)


def binary_collation(key: bytes) -> dict[str, str] | None:
    """Return the binary collation, so that comparing a document detects a change of letter case.

    Return None if the `_id` contains text, because the `_id` index then needs the collection's default collation.
    """
    return None if has_text(key) else {"locale": "simple"}


def same_document_filter(key: bytes, document: bytes) -> dict[str, Any]:
    """Return a filter that matches a document only while it has these values and this size."""
    # $eq compares numbers by value. The size reveals a change to a type of another width, as from int to long.
    same_size = {"$eq": [{"$bsonSize": "$$ROOT"}, len(document)]}
    same_value = {"$eq": ["$$ROOT", {"$literal": RawBSONDocument(document)}]}
    return {"$and": [ids_filter([key]), {"$expr": {"$and": [same_size, same_value]}}]}
