"""What a read of a collection must know about the application's writes to documents that have moved, or are moving."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import datetime

from tiering import errors
from tiering.lifecycle.documents.locations import hot_collection
from tiering.model import Dataset, Unit
from tiering.model.conflicts import conflict_cause, conflict_hint
from tiering.model.document_time import Filter
from tiering.stores.ledger.conflicts import put_conflict_count
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.move_journal import id_hash, list_journaled_units, read_unsettled
from tiering.stores.mongo.write_records import may_have_moved, read_greatest_id
from tiering.stores.opening import Stores


def find_departed(stores: Stores, dataset: Dataset, units: Sequence[Unit]) -> dict[Unit, set[bytes]]:
    """Return the hashed `_id`s of the documents that the application has deleted or redated during their move.

    Call this before reading the copies, because a move withdraws them before it deletes its journal.
    """
    hot = hot_collection(stores, dataset)
    names = list_journaled_units(hot.documents, hot.collection) if units else set()
    departed = {}
    for unit in units:
        if unit.name in names and (hashes := read_unsettled(hot.documents, hot.collection, unit)):
            hashes.difference_update(map(id_hash, hot.read_ids(unit)))
            # The move itself may have removed these since the journal was read.
            if hashes and (hashes := hashes & read_unsettled(hot.documents, hot.collection, unit)):
                departed[unit] = hashes
    return departed


def require_no_conflict(stores: Stores, dataset: Dataset, where: Filter) -> None:
    """Raise DocumentConflict if a hot document that matches a filter conflicts with a version in any other tier.

    This costs one index lookup if all hot `_id`s are ObjectIds that are newer than the moved ones.
    """
    hot = hot_collection(stores, dataset)
    where = {"$and": [may_have_moved(read_greatest_id(hot.documents, hot.collection)), where]}
    with map_errors("read", hot.collection):
        if hot.documents.collection(hot.collection).find_one(where, ["_id"]) is None:
            return
    from tiering.lifecycle.documents.conflicts import ConflictFinder  # deferred, as this is rarely needed

    finder = ConflictFinder(stores, dataset, skips_damaged=False)
    _refuse_read(stores, dataset, finder.confirm([p.key for p in finder.find_all_pairs(where) if finder.is_open(p)]))


def require_no_conflict_among(
    stores: Stores, dataset: Dataset, keys: Collection[bytes], ranges: Sequence[tuple[datetime, datetime]]
) -> None:
    """Raise DocumentConflict if one of these hot documents conflicts with a warm version, or a cold one in `ranges`."""
    from tiering.lifecycle.documents.conflicts import ConflictFinder  # deferred, as this is rarely needed

    _refuse_read(stores, dataset, ConflictFinder(stores, dataset, ranges).conflicting_keys(keys))


def _refuse_read(stores: Stores, dataset: Dataset, keys: Collection[bytes]) -> None:
    if not keys:
        return
    # The count makes the alert fire. If the reader's role may not write it, the next check does.
    with suppress(errors.TieringError), stores.warm.transaction("count conflicts of", dataset.name) as connection:
        put_conflict_count(connection, dataset.name, len(keys), is_partial=True)
    raise errors.DocumentConflict("read", dataset.name, conflict_cause(len(keys)), conflict_hint(dataset.name))
