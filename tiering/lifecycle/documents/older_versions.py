"""Hide the cold versions that documents have in other units, before those documents leave the hot collection.

A document that is written again with a time in another unit hides its old version only while it is hot. The lake has
no index on `_id`, so each file's statistics decide whether its `_id` column is read. ObjectIds grow with time and rule
out nearly every file; random `_id`s rule out none.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import lru_cache

import pyarrow as pa

from tiering import errors
from tiering.lifecycle.documents import locations
from tiering.lifecycle.lake import readable
from tiering.lifecycle.move_context import MoveContext
from tiering.model import Tier
from tiering.stores.bson.batches import document_ids
from tiering.stores.bson.columns import ID_COLUMN
from tiering.stores.bson.text import format_id, parse_id
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.superseded import put_superseded
from tiering.stores.parquet import search

log = logging.getLogger(__name__)

IDS_AT_ONCE = 10_000


def hide_in_other_files(context: MoveContext) -> None:
    """Record the other cold units' versions of the unit's hot documents as superseded. Their next merge drops them."""
    records = context.stores.ledger.units(context.dataset.name, fingerprints=False)
    cold_records = [r for r in records if r.tier is Tier.COLD and r.unit.begin != context.unit.begin]
    hot_ids = (
        sorted(map(format_id, locations.hot_collection(context.stores, context.dataset).read_ids(context.unit)))
        if cold_records
        else []
    )
    values = pa.array(hot_ids, pa.string())
    for record in cold_records if hot_ids else ():
        found_ids = [] if readable.is_deep_archived(record) else _find_ids_in_file(context, record, hot_ids, values)
        for start in range(0, len(found_ids), IDS_AT_ONCE):
            _mark_superseded(context, record, [parse_id(text) for text in found_ids[start : start + IDS_AT_ONCE]])


@lru_cache(maxsize=16_384)
def _cached_bounds(location: str) -> list[tuple[search.Bounds, ...]]:
    """Return the place where a file's bounds are kept once read. A file is named by its content."""
    return []


def _find_ids_in_file(context: MoveContext, record: UnitRecord, hot_ids: Sequence[str], values: pa.Array) -> list[str]:
    objects, key, bounds = context.stores.objects, context.stores.key(record.location), _cached_bounds(record.location)
    try:
        if not bounds:
            with objects.open(key) as file:
                bounds.append(search.read_bounds(file, ID_COLUMN))
        if not (groups := search.candidate_row_groups(bounds[0], hot_ids)):
            return []
        with objects.open(key) as file:
            return search.find_values(file, ID_COLUMN, groups, values)
    except (errors.NotFound, errors.CorruptCopy, errors.InDeepArchive) as exc:  # it must not stop every other move
        log.warning("older versions of documents were not searched for unit=%s cause=%s", record.unit.name, exc.cause)
        return []


def _mark_superseded(context: MoveContext, record: UnitRecord, keys: Sequence[bytes]) -> None:
    """Mark those `_id`s that are hot with a time outside the cold unit. Such a document is the newer one."""
    hot, unit = locations.hot_collection(context.stores, context.dataset), record.unit
    if len(batch := hot.documents.find(hot.collection, keys)):
        times = to_lake_batch(batch, context.dataset)[0].column(context.dataset.time_column).to_pylist()
        newer_ids = [
            key for key, at in zip(document_ids(batch), times, strict=True) if not (at and unit.begin <= at < unit.end)
        ]
        with context.stores.warm.transaction("supersede", unit.name) as connection:
            context.stores.ledger.require_lease(connection, context.record)
            put_superseded(connection, unit, newer_ids)
