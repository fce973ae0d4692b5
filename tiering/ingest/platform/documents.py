"""Compare migrated documents with a document dataset and write the differences. Documents keep their `_id`."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from enum import Enum
from itertools import chain
from typing import Any

import numpy as np

from tiering.access.stores.mongo import unpack_documents
from tiering.ingest.cache_invalidation import invalidating
from tiering.ingest.platform.plan.values import without_secrets
from tiering.lifecycle.documents import locations
from tiering.model import Dataset
from tiering.query.api import query
from tiering.query.engine import quoted
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.columns import MD5_COLUMN
from tiering.stores.bson.encode import encode_document, encode_documents
from tiering.stores.bson.typed import typed
from tiering.stores.opening import Stores

BATCH_DOCUMENTS, BATCH_BYTES = 500, 4 << 20
MEMORY = "128MB"
ASIDE = "adopt_set_aside"
"""The collection that stores unusable source documents, each with the reason."""


Span = tuple[datetime, datetime]
"""The earliest and latest timestamp of a set of documents."""


class DocumentMatch(Enum):
    """How a source document compares with the stored one."""

    SAME = "same"
    DIFFERENT = "different"
    MISSING = "missing"


NOT_SAME = frozenset((DocumentMatch.MISSING, DocumentMatch.DIFFERENT))


def read_digests(stores: Stores, dataset: Dataset, span: Span | None = None) -> dict[str, bytes]:
    """Map the `_id` (as text) of each document in any tier to its MD5. Takes about 150 bytes per document.

    `span` restricts the result to a time range.
    """
    time = quoted(dataset.time_column)
    within = f"WHERE {time} >= '{span[0].isoformat()}' AND {time} <= '{span[1].isoformat()}'" if span else ""
    found = query(stores, f"SELECT _id, {MD5_COLUMN} AS digest FROM {dataset.name} {within}", memory_limit=MEMORY)
    digests = map(bytes.fromhex, found.column("digest").to_pylist())
    return dict(zip(found.column("_id").to_pylist(), digests, strict=True))


def write(
    stores: Stores,
    dataset: Dataset,
    documents: Iterable[dict[str, Any]],
    existing: Mapping[str, bytes],
    wanted: frozenset[DocumentMatch],
) -> int:
    """Write the documents whose comparison result is in `wanted`, and return their number."""
    place, written = locations.hot(stores, dataset), 0
    with invalidating(stores, dataset) as changed:
        for batch, ids in _encoded(dataset, documents):
            if chosen := [number for number, found in enumerate(_states(batch, ids, existing)) if found in wanted]:
                taken = batch.take(np.array(chosen))
                changed.add(("_id",), (unpack_documents(bytes(one))[0] for one in taken.documents()))
                place.documents.put(place.collection, taken)
                written += len(chosen)
    return written


def compare(
    dataset: Dataset, documents: Iterable[dict[str, Any]], existing: Mapping[str, bytes]
) -> Counter[DocumentMatch]:
    """Count the identical, missing and different documents."""
    counts = Counter[DocumentMatch]()
    for batch, ids in _encoded(dataset, documents):
        counts.update(_states(batch, ids, existing))
    return counts


def _states(batch: RawBatch, ids: Sequence[str], existing: Mapping[str, bytes]) -> Iterator[DocumentMatch]:
    for document, identity in zip(batch.documents(), ids, strict=True):
        digest = existing.get(identity)
        if digest is None:
            yield DocumentMatch.MISSING
        else:
            is_same = digest == hashlib.md5(document, usedforsecurity=False).digest()
            yield DocumentMatch.SAME if is_same else DocumentMatch.DIFFERENT


def _encoded(dataset: Dataset, documents: Iterable[dict[str, Any]]) -> Iterator[tuple[RawBatch, list[str]]]:
    """Encode documents in batches of bounded count and size; yield each batch with its `_id`s as text."""
    part: list[bytes] = []
    size = 0
    for document in chain(documents, [None]):
        if document is not None:
            part.append(encode_document(document))
            size += len(part[-1])
        if part and (document is None or len(part) == BATCH_DOCUMENTS or size >= BATCH_BYTES):
            batch = RawBatch.from_documents(part)
            part, size = [], 0
            yield batch, typed(batch, dataset)[0].column("_id").to_pylist()


class SetAside:
    """A buffered writer for unusable documents, so that the migration drops no history."""

    def __init__(self, stores: Stores) -> None:
        self._stores = stores
        self._queue: list[dict[str, Any]] = []

    def add(self, collection: str, document: dict[str, Any], reason: str) -> None:
        """Queue a document. One that is already stored is left unchanged."""
        identity = {"collection": collection, "_id": document["_id"]}
        self._queue.append({"_id": identity, "reason": reason, "document": without_secrets(document)})
        if len(self._queue) >= BATCH_DOCUMENTS:
            self.flush()

    def flush(self) -> None:
        """Write the queued documents."""
        if self._queue:
            self._stores.hot_documents.insert_missing(ASIDE, encode_documents(self._queue))
            self._queue = []
