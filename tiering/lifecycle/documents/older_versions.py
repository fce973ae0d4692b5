"""When MongoDB documents are moved, hide their older versions in the Parquet files of other time ranges.

An application can write a document again, with a different time, after the document was moved to S3. The new version
only hides the old one while it is in the hot tier. The old version must therefore be marked as replaced before the new
version is moved.
"""

from __future__ import annotations

from collections.abc import Sequence

from tiering.lifecycle.documents import locations
from tiering.lifecycle.documents.conflicts import KEYS_PER_PASS, ConflictFinder
from tiering.lifecycle.documents.lake_documents import search_files
from tiering.lifecycle.lake import readable
from tiering.lifecycle.move_context import MoveContext
from tiering.model import Tier
from tiering.model.batching import batched
from tiering.stores.bson.batches import document_keys
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.superseded import put_superseded


def hide_in_other_files(context: MoveContext) -> None:
    """Find older versions of the documents being moved in the Parquet files of other time ranges, and mark them as
    replaced.

    The next merge of each of those ranges removes the marked versions from its file.
    """
    stores = context.stores
    dataset = context.dataset
    records = stores.ledger.units(dataset.name, fingerprints=False)
    others = [r for r in records if r.tier is Tier.COLD and r.unit.begin != context.unit.begin]
    others = [record for record in others if not readable.is_deep_archived(record)]
    hot_keys = locations.hot_collection(stores, dataset).read_ids(context.unit) if others else ()
    for chunk in batched(hot_keys, KEYS_PER_PASS):
        for record, found_keys in search_files(stores, others, chunk):
            # A document that was written after the move's copy has not been checked.
            finder = ConflictFinder(stores, dataset, [(record.unit.begin, record.unit.end)], record.unit)
            keys = list(set(found_keys) - finder.conflicting_keys(found_keys))
            _mark_superseded(context, record, keys)


def _mark_superseded(context: MoveContext, record: UnitRecord, keys: Sequence[bytes]) -> None:
    """Mark documents in a Parquet file as replaced if their newer version in the hot tier has a time outside the file's
    range.
    """
    hot = locations.hot_collection(context.stores, context.dataset)
    unit = record.unit
    for batch in hot.documents.find_batches(hot.collection, keys):
        times = to_lake_batch(batch, context.dataset)[0].column(context.dataset.time_column).to_pylist()
        newer_ids = [
            key for key, at in zip(document_keys(batch), times, strict=True) if not (at and unit.begin <= at < unit.end)
        ]
        with context.stores.warm.transaction("supersede", unit.name) as connection:
            context.stores.ledger.require_lease(connection, context.record)
            put_superseded(connection, unit, newer_ids)
