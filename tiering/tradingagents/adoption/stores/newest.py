"""Find a collection's new and changed documents without relying on its `_id`s, timestamps or indexes.

MongoDB can read a collection in reverse order of insertion, at a cost that does not depend on the collection's size.
Reading the newest documents in this way finds all inserts, and the updates of recent documents.

For the older documents, only the count and the total size are tracked, using the server's statistics. If either figure
changes, an older document was deleted or updated. An update that does not change an older document's size is found only
by the periodic full comparison.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

from pymongo.collection import Collection
from pymongo.errors import OperationFailure

from tiering.stores.mongo.client import mean_document_bytes
from tiering.stores.mongo.remove import iter_raw_batches
from tiering.tradingagents.originals.plan import digest_of
from tiering.tradingagents.originals.stores.documents import split_documents, try_decode
from tiering.tradingagents.originals.stores.server import BATCH_BYTES

RECENT_DOCUMENTS = 100
"""The number of newest documents that every incremental copy rereads, because they may still be updated."""

CHANGES_MAX = 20_000
ATTEMPTS = 3
_POSITION = "$recordId"
_POSITION_BYTES = 19
"""The size of the field in which the server appends a document's position: its type, its name and a 64-bit integer."""


@dataclass(frozen=True, slots=True)
class InsertionMark:
    """A summary of a MongoDB collection at one moment, against which later changes are detected.

    Attributes:
        first, last: The record IDs of the oldest and the newest of the most recently inserted documents.
        digests: Short hashes of those recent documents.
        older_count, older_bytes: The number and total size of all other documents.
    """

    first: int
    last: int
    digests: list[str]
    older_count: int
    older_bytes: int

    @property
    def count(self) -> int:
        """The total number of documents that the collection had."""
        return self.older_count + len(self.digests)


@dataclass(frozen=True, slots=True)
class RecentChanges:
    """The changes found among a collection's most recently inserted documents since the previous check.

    Attributes:
        ids: The `_id`s of the recent documents that are new or have changed.
        is_complete: Whether all older documents appear to be unchanged.
        size_bytes: The size of the whole collection.
    """

    mark: InsertionMark
    ids: list[Any]
    is_complete: bool
    size_bytes: int


class _SeenDocument(NamedTuple):
    position: int
    id: Any
    digest: str
    size: int


def find_recent_changes(collection: Collection[dict[str, Any]], previous: InsertionMark | None) -> RecentChanges:
    """Find the documents that were inserted or changed since the collection's summary `previous` was taken.

    The result includes a new summary (`mark`) for the next call. If `previous` is None, only that summary is useful.
    """
    # A write during the scan makes the totals disagree with it, which would cause a needless full comparison.
    for _ in range(ATTEMPTS):
        totals = _read_totals(collection)
        changes = _scan_backwards(collection, previous, *totals)
        if _read_totals(collection) == totals:
            break
    return changes


def _scan_backwards(
    collection: Collection[dict[str, Any]], previous: InsertionMark | None, count: int, size_bytes: int
) -> RecentChanges:
    seen: list[_SeenDocument] = []
    for document in _read_backwards(collection):
        values = try_decode(document) or {}
        position = values.get(_POSITION)
        # A clustered collection is ordered by `_id`, and has no such numbers.
        if not isinstance(position, int) or len(seen) == CHANGES_MAX:
            previous = None
            break
        if len(seen) >= RECENT_DOCUMENTS and (previous is None or position < previous.first):
            break
        size = len(document) - _POSITION_BYTES
        seen.append(_SeenDocument(int(position), values.get("_id"), digest_of(document)[:12], size))

    recent = seen[:RECENT_DOCUMENTS]
    first, last = (recent[-1].position, recent[0].position) if recent else (0, 0)
    older_bytes = size_bytes - sum(item.size for item in recent)
    mark = InsertionMark(first, last, [item.digest for item in recent], count - len(recent), older_bytes)
    if previous is None:
        return RecentChanges(mark, [], False, size_bytes)

    since_mark = [item for item in seen if item.position >= previous.first]
    older_totals = (count - len(since_mark), size_bytes - sum(item.size for item in since_mark))
    has_all_recent = sum(item.position <= previous.last for item in since_mark) == len(previous.digests)
    is_complete = has_all_recent and older_totals == (previous.older_count, previous.older_bytes)
    ids = [item.id for item in since_mark if item.digest not in previous.digests]
    return RecentChanges(mark, ids, is_complete, size_bytes)


def _read_backwards(collection: Collection[dict[str, Any]]) -> Iterator[bytes]:
    """Yield a collection's raw BSON documents in reverse insertion order, each with its `$recordId` field."""
    batch_size = min(RECENT_DOCUMENTS + 1, 2 + BATCH_BYTES // (mean_document_bytes(collection) or 1))
    cursor = collection.find_raw_batches(sort=[("$natural", -1)], show_record_id=True, batch_size=batch_size)
    with closing(cursor):
        yield from chain.from_iterable(map(split_documents, iter_raw_batches(cursor)))


def _read_totals(collection: Collection[dict[str, Any]]) -> tuple[int, int]:
    """Return the number of documents and their bytes, which the server knows without reading them."""
    with suppress(OperationFailure):  # the collection does not exist
        stats = collection.database.command("collStats", collection.name)
        return int(stats.get("count", 0)), int(stats.get("size", 0))
    return 0, 0
