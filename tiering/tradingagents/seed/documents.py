"""Write sample documents to MongoDB and sample files to S3 for `tiering seed`, as an application would.

The same random seed gives the same bytes and `_id`s, so a second run completes an interrupted run without creating
duplicates.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from io import BytesIO
from itertools import islice
from random import Random

from tiering import errors
from tiering.lifecycle.documents import hot_collection
from tiering.model import Dataset, Unit
from tiering.stores.bson.encode import encode_documents
from tiering.stores.ledger.objects import ObjectRecord, put_objects
from tiering.stores.opening import Stores
from tiering.tradingagents.seed.samples import SHAPES, Document, DocumentSampler

FILES = {
    "chart_images": ("png", 2, 30_000),
    "report_exports": ("pdf", 2, 60_000),
    "model_artifacts": ("bin", 1, 200_000),
    "training_sets": ("bin", 1, 200_000),
}
"""Maps each dataset of sample files to its file extension, files per time range, and maximum file size in bytes."""

BATCH_DOCUMENTS = 1000
MS = timedelta(milliseconds=1)


def load_documents(
    stores: Stores, dataset: Dataset, unit: Unit, now: datetime, counts: tuple[int, int], seed: int
) -> int:
    """Insert the missing sample documents of one time range, and return their number.

    No document is dated after `now`. `counts` is the number of stock symbols and the number of users.
    """
    hot = hot_collection(stores, dataset)
    remaining_documents = make_documents(dataset, unit, now, counts, seed)
    inserted = 0
    while documents := list(islice(remaining_documents, BATCH_DOCUMENTS)):
        inserted += hot.documents.insert_missing(hot.collection, encode_documents(documents))
    return inserted


def make_documents(
    dataset: Dataset, unit: Unit, now: datetime, counts: tuple[int, int], seed: int
) -> Iterator[Document]:
    """Generate the sample MongoDB documents for one time range of a dataset."""
    for number in range(max(1, round(SHAPES[dataset.name][1] * counts[0]))):
        yield make_document(dataset, unit, number, now, counts, seed)


def make_document(
    dataset: Dataset, unit: Unit, number: int, now: datetime, counts: tuple[int, int], seed: int
) -> Document:
    """Generate one sample document, whose random values depend only on the seed, the time range and `number`."""
    name = f"{seed} {unit.name} {number}"
    rng = Random(name)
    end = min(unit.end, now + MS)
    at = end - MS if number == 0 else unit.begin + rng.randrange(max(1, (end - unit.begin) // MS)) * MS
    generate, _ = SHAPES[dataset.name]
    return {"_id": hashlib.sha256(name.encode()).digest()[:12]} | generate(DocumentSampler(rng, at, number, *counts))


def make_files(dataset: Dataset, unit: Unit, now: datetime, seed: int) -> Iterator[tuple[str, datetime, bytes]]:
    """Yield (S3 key, date, contents) for each sample file in one time range of a dataset."""
    kind, count, size_max = FILES[dataset.name]
    for number in range(count):
        rng = Random(f"{seed} {unit.name} {number}")
        at = min(unit.begin + (unit.end - unit.begin) * rng.random(), now).replace(microsecond=0)
        key = f"{dataset.prefix}S{rng.randrange(10**5):05d}/{at:%Y%m%d}-{number}.{kind}"
        yield key, at, rng.randbytes(rng.randrange(size_max // 2, size_max))


def load_files(stores: Stores, dataset: Dataset, unit: Unit, now: datetime, seed: int) -> int:
    """Upload the sample files of one time range, and record their backdated times in Tiering's metadata database.

    The dates must be recorded there, because S3 dates an object by its upload, and resets that date when the storage
    class changes.
    """
    records = []
    for key, at, data in make_files(dataset, unit, now, seed):
        # If it exists, an earlier run uploaded it and died before recording its date.
        with suppress(errors.AlreadyExists):
            stores.files.put_new(key, BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
        stat = stores.files.stat(key)
        if stat.sha256 != hashlib.sha256(data).hexdigest():
            continue  # a user's file would expire by the sample's date
        records.append(
            ObjectRecord(
                stores.files.bucket, key, dataset.name, unit.begin, stat.etag, stat.size, at, stat.storage_class
            )
        )
    if records:
        with stores.warm.transaction("seed", str(unit)) as connection:
            put_objects(connection, records)
    return len(records)
