"""Read MongoDB documents from the Parquet files on S3, and search those files for `_id`s.

The files have no index on `_id`, so their min/max statistics are used to skip them. This skips nearly every file for
ObjectIds, which grow over time, but no file for random `_id`s.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache, partial

import pyarrow as pa
import pyarrow.compute as pc

from tiering import errors
from tiering.lifecycle.integrity.checked_file import open_checked
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.lake.contents import as_raw_batch
from tiering.lifecycle.lake.readable import require_objects_exist
from tiering.model import Dataset, Unit
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.columns import ID_COLUMN, RAW_COLUMN, document_columns
from tiering.stores.bson.id_texts import comparable_bounds, comparable_texts, is_among
from tiering.stores.bson.keys import id_key
from tiering.stores.bson.text import format_id, parse_id
from tiering.stores.ledger.object_checks import LiveObject
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.parquet import file as parquet
from tiering.stores.parquet import search

log = logging.getLogger(__name__)

_OBJECT_ID = "^[0-9a-f]{24}$"


def read_file_batches(stores: Stores, dataset: Dataset, record: UnitRecord) -> Iterator[RawBatch]:
    """Verify the hash of a Parquet file on S3, and read its documents as raw BSON."""
    columns = tuple(c for c in document_columns(dataset) if c.name == RAW_COLUMN)
    with lake_file.open_lake_file(stores, record) as file:
        for batch in parquet.read_parquet_batches(file, columns):
            yield as_raw_batch(batch.column(RAW_COLUMN))


def search_files(
    stores: Stores,
    records: Sequence[UnitRecord],
    keys: Collection[bytes],
    required: Unit | None = None,
    *,
    skips_damaged: bool = True,
) -> Iterator[tuple[UnitRecord, list[bytes]]]:
    """Search Parquet files for documents by `_id`, and yield each matching file's record with the keys found in it.

    An unreadable file is skipped, so that it does not stop all other moves. If it is the file of the time range
    `required`, the error is raised. Without `skips_damaged`, so is the error for any missing or damaged file.
    """
    if not (records and keys):
        return
    wanted = comparable_texts(pa.array(map(format_id, keys), pa.string())).sort()
    sorted_texts = wanted.to_pylist()
    for record in records:
        try:
            texts = _search_file(stores, record, sorted_texts, wanted)
        except (errors.NotFound, errors.CorruptCopy, errors.InDeepArchive) as exc:
            is_archived = isinstance(exc, errors.InDeepArchive)
            if required and required.begin == record.unit.begin:
                raise
            if not (skips_damaged or is_archived):
                require_objects_exist(stores, [record])
                raise
            level = logging.DEBUG if is_archived else logging.WARNING
            message = "The lake file of %s was not searched for older versions of documents: %s"
            log.log(level, message, record.unit.name, exc.cause)
            continue
        if texts:
            yield record, [id_key(parse_id(text)) for text in texts]


@lru_cache(maxsize=16_384)
def _cached_bounds(location: str) -> list[list[search.Bounds]]:
    """Return the list in which the caller caches the minimum and maximum `_id`s of a Parquet file.

    The cache is never stale, because the file name includes the content hash.
    """
    return []


def _search_file(stores: Stores, record: UnitRecord, sorted_texts: Sequence[str], wanted: pa.Array) -> list[str]:
    bounds = _cached_bounds(record.location)
    with open_checked(stores, LiveObject.of_unit(record)) as file:
        if not bounds:
            bounds.append([span and comparable_bounds(*span) for span in search.read_bounds(file, ID_COLUMN)])
        if not (groups := search.candidate_row_groups(bounds[0], sorted_texts)):
            return []
        return search.find_values(file, ID_COLUMN, groups, partial(is_among, wanted=wanted))


def read_greatest_in_file(stores: Stores, record: UnitRecord) -> str:
    """Return the greatest ObjectId in a Parquet file, in hex, or "" if it has none."""
    greatest_id = ""
    with open_checked(stores, LiveObject.of_unit(record)) as file:
        for group, bounds in enumerate(search.read_bounds(file, ID_COLUMN)):
            if bounds and re.fullmatch(_OBJECT_ID, bounds[1]):
                greatest_id = max(greatest_id, bounds[1])
            else:
                is_object_id = partial(pc.match_substring_regex, pattern=_OBJECT_ID)
                greatest_id = max([greatest_id, *search.find_values(file, ID_COLUMN, [group], is_object_id)])
    return greatest_id
