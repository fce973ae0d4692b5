"""Documents of the platform into our collections, under the `_id`s that they have there."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from enum import Enum
from itertools import chain
from typing import Any

import numpy as np

from tiering.ingest.platform.plan.values import without_secrets
from tiering.lifecycle.documents import places
from tiering.model import Dataset
from tiering.query.api import query
from tiering.query.engine import quoted
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.columns import MD5_COLUMN
from tiering.stores.bson.encode import encode_document, encode_documents
from tiering.stores.bson.typed import typed
from tiering.stores.opening import Stores

AT_ONCE, BYTES_AT_ONCE = 500, 4 << 20
MEMORY = "128MB"
ASIDE = "adopt_set_aside"
"""The collection of documents that no rule settled, with the reason beside each."""


Span = tuple[datetime, datetime]
"""The first and the last of some documents' times."""


class Found(Enum):
    """How a document of the platform stands in our collection."""

    SAME = "same"
    DIFFERENT = "different"
    MISSING = "missing"


NOT_SAME = frozenset((Found.MISSING, Found.DIFFERENT))


def known(stores: Stores, dataset: Dataset, span: Span | None = None) -> dict[str, bytes]:
    """Read the `_id`s of a dataset's documents in every tier, as text, and a digest of each: some 150 bytes a document.

    `span` leaves out documents of other times.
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
    there: Mapping[str, bytes],
    wanted: frozenset[Found],
) -> int:
    """Write the documents that are `wanted`, by how they stand in our collection; return how many."""
    place, written = places.hot(stores, dataset), 0
    for batch, ids in _encoded(dataset, documents):
        chosen = [number for number, found in enumerate(_states(batch, ids, there)) if found in wanted]
        if chosen:
            place.documents.put(place.collection, batch.take(np.array(chosen)))
            written += len(chosen)
    return written


def compare(dataset: Dataset, documents: Iterable[dict[str, Any]], there: Mapping[str, bytes]) -> Counter[Found]:
    """Count the documents that are there, that are missing, and that have other values there."""
    counts = Counter[Found]()
    for batch, ids in _encoded(dataset, documents):
        counts.update(_states(batch, ids, there))
    return counts


def _states(batch: RawBatch, ids: Sequence[str], there: Mapping[str, bytes]) -> Iterator[Found]:
    for document, identity in zip(batch.documents(), ids, strict=True):
        digest = there.get(identity)
        if digest is None:
            yield Found.MISSING
        else:
            is_same = digest == hashlib.md5(document, usedforsecurity=False).digest()
            yield Found.SAME if is_same else Found.DIFFERENT


def _encoded(dataset: Dataset, documents: Iterable[dict[str, Any]]) -> Iterator[tuple[RawBatch, list[str]]]:
    """Encode documents, some at a time or a few that are long, with their `_id`s as text."""
    part: list[bytes] = []
    size = 0
    for document in chain(documents, [None]):
        if document is not None:
            part.append(encode_document(document))
            size += len(part[-1])
        if part and (document is None or len(part) == AT_ONCE or size >= BYTES_AT_ONCE):
            batch = RawBatch.from_documents(part)
            part, size = [], 0
            yield batch, typed(batch, dataset)[0].column("_id").to_pylist()


class Aside:
    """Keeps what no rule settled: nothing of the platform's histories is dropped."""

    def __init__(self, stores: Stores) -> None:
        self._stores = stores
        self._waiting: list[dict[str, Any]] = []

    def take(self, collection: str, document: dict[str, Any], reason: str) -> None:
        """Keep a document; taken again, it stays as it is."""
        identity = {"collection": collection, "_id": document["_id"]}
        self._waiting.append({"_id": identity, "reason": reason, "document": without_secrets(document)})
        if len(self._waiting) >= AT_ONCE:
            self.write()

    def write(self) -> None:
        """Write those that wait."""
        if self._waiting:
            self._stores.hot_documents.insert_missing(ASIDE, encode_documents(self._waiting))
            self._waiting = []
