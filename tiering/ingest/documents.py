"""Compare incoming MongoDB documents with those stored in any tier, and write the missing or changed ones.

`tiering load` and `tiering adopt` use this. Documents keep their `_id`.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from enum import Enum
from itertools import chain
from typing import Any

import numpy as np

from tiering.access import unpack_documents
from tiering.ingest.cache_invalidation import invalidate_on_exit
from tiering.lifecycle.documents import hot_collection, whole_digest
from tiering.model import Dataset
from tiering.query import quote_identifier
from tiering.query.api import query
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.columns import MD5_COLUMN
from tiering.stores.bson.encode import encode_document
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.ledger.conflicts import put_resolutions
from tiering.stores.mongo.validator import has_own_validator, require_valid
from tiering.stores.opening import Stores

BATCH_DOCUMENTS = 500
BATCH_BYTES = 4 << 20
MEMORY = "128MB"


DocumentSpan = tuple[datetime, datetime]
"""The earliest and latest timestamp of a set of documents."""


class DocumentMatch(Enum):
    """The result of comparing an incoming document with the stored document of the same `_id`: same, different or
    missing.
    """

    SAME = "same"
    DIFFERENT = "different"
    MISSING = "missing"


NOT_SAME = frozenset((DocumentMatch.MISSING, DocumentMatch.DIFFERENT))


def read_digests(stores: Stores, dataset: Dataset, span: DocumentSpan | None = None) -> dict[str, bytes]:
    """Map the `_id` (as text) of each document in any tier to its MD5. Takes about 150 bytes per document.

    `span` restricts the result to a time range.
    """
    time = quote_identifier(dataset.time_column)
    where = f"WHERE {time} >= '{span[0].isoformat()}' AND {time} <= '{span[1].isoformat()}'" if span else ""
    result = query(stores, f"SELECT _id, {MD5_COLUMN} AS digest FROM {dataset.name} {where}", memory_limit=MEMORY)
    digests = map(bytes.fromhex, result.column("digest").to_pylist())
    return dict(zip(result.column("_id").to_pylist(), digests, strict=True))


def write_documents(
    stores: Stores,
    dataset: Dataset,
    documents: Iterable[dict[str, Any]],
    existing: Mapping[str, bytes],
    wanted: frozenset[DocumentMatch],
) -> int:
    """Write documents to the hot collection, and return how many were written.

    `wanted` says which to write: for example, only those that are missing from `existing`, the hashes of the stored
    documents.
    """
    hot = hot_collection(stores, dataset)
    written = 0
    with invalidate_on_exit(stores, dataset) as changed_keys:
        for batch, ids in _encode_batches(dataset, documents):
            if indexes := [
                number for number, match in enumerate(_match_documents(batch, ids, existing)) if match in wanted
            ]:
                _allow_replacement(stores, dataset, [batch.document(row) for row in indexes if ids[row] in existing])
                to_write = batch.take(np.array(indexes))
                changed_keys.add(("_id",), (unpack_documents(bytes(raw))[0] for raw in to_write.documents()))
                if bypasses := has_own_validator(hot.documents, hot.collection):
                    require_valid(hot.documents, hot.collection, to_write)
                hot.documents.put(hot.collection, to_write, bypasses=bypasses)
                written += len(indexes)
    return written


def _allow_replacement(stores: Stores, dataset: Dataset, documents: Sequence[bytes]) -> None:
    """Record that these documents completely replace their older versions in the warm or cold tier.

    Otherwise they would be conflicts.
    """
    if documents and dataset.late != "replace":
        with stores.warm.transaction("replace documents of", dataset.name) as connection:
            put_resolutions(connection, dataset.name, map(whole_digest, documents))


def compare_documents(
    dataset: Dataset, documents: Iterable[dict[str, Any]], existing: Mapping[str, bytes]
) -> Counter[DocumentMatch]:
    """Count the identical, missing and different documents."""
    counts = Counter[DocumentMatch]()
    for batch, ids in _encode_batches(dataset, documents):
        counts.update(_match_documents(batch, ids, existing))
    return counts


def _match_documents(batch: RawBatch, ids: Sequence[str], existing: Mapping[str, bytes]) -> Iterator[DocumentMatch]:
    for document, identity in zip(batch.documents(), ids, strict=True):
        digest = existing.get(identity)
        if digest is None:
            yield DocumentMatch.MISSING
        else:
            is_same = digest == hashlib.md5(document, usedforsecurity=False).digest()
            yield DocumentMatch.SAME if is_same else DocumentMatch.DIFFERENT


def _encode_batches(dataset: Dataset, documents: Iterable[dict[str, Any]]) -> Iterator[tuple[RawBatch, list[str]]]:
    """Encode documents in batches of bounded count and size; yield each batch with its `_id`s as text."""
    part: list[bytes] = []
    size = 0
    for document in chain(documents, [None]):
        if document is not None:
            part.append(encode_document(document))
            size += len(part[-1])
        if part and (document is None or len(part) == BATCH_DOCUMENTS or size >= BATCH_BYTES):
            batch = RawBatch.from_documents(part)
            part = []
            size = 0
            yield batch, to_lake_batch(batch, dataset)[0].column("_id").to_pylist()
