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
from tiering.stores.bson.batches import ids
from tiering.stores.bson.columns import ID_COLUMN
from tiering.stores.bson.text import id_element, id_text
from tiering.stores.bson.typed import typed
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.superseded import put_superseded
from tiering.stores.parquet import search

log = logging.getLogger(__name__)

IDS_AT_ONCE = 10_000


def hide_in_other_files(work: MoveContext) -> None:
    """Record the other cold units' versions of the unit's hot documents as superseded. Their next merge drops them."""
    records = work.stores.ledger.units(work.dataset.name, fingerprints=False)
    cold = [r for r in records if r.tier is Tier.COLD and r.unit.begin != work.unit.begin]
    wanted = sorted(map(id_text, locations.hot(work.stores, work.dataset).ids(work.unit))) if cold else []
    values = pa.array(wanted, pa.string())
    for record in cold if wanted else ():
        found = [] if readable.is_out_of_lake(record) else _find(work, record, wanted, values)
        for first in range(0, len(found), IDS_AT_ONCE):
            _hide(work, record, [id_element(text) for text in found[first : first + IDS_AT_ONCE]])


@lru_cache(maxsize=16_384)
def _known_bounds(location: str) -> list[tuple[search.Bounds, ...]]:
    """Return the place where a file's bounds are kept once read. A file is named by its content."""
    return []


def _find(work: MoveContext, record: UnitRecord, wanted: Sequence[str], values: pa.Array) -> list[str]:
    objects, key, known = work.stores.objects, work.stores.key(record.location), _known_bounds(record.location)
    try:
        if not known:
            with objects.open(key) as file:
                known.append(search.read_bounds(file, ID_COLUMN))
        if not (groups := search.groups_with(known[0], wanted)):
            return []
        with objects.open(key) as file:
            return search.find_values(file, ID_COLUMN, groups, values)
    except (errors.NotFound, errors.CorruptCopy, errors.InDeepArchive) as exc:  # it must not stop every other move
        log.warning("older versions of documents were not searched for unit=%s cause=%s", record.unit.name, exc.cause)
        return []


def _hide(work: MoveContext, record: UnitRecord, keys: Sequence[bytes]) -> None:
    """Mark those `_id`s that are hot with a time outside the cold unit. Such a document is the newer one."""
    hot, unit = locations.hot(work.stores, work.dataset), record.unit
    if len(batch := hot.documents.find(hot.collection, keys)):
        times = typed(batch, work.dataset)[0].column(work.dataset.time_column).to_pylist()
        newer = [key for key, at in zip(ids(batch), times, strict=True) if not (at and unit.begin <= at < unit.end)]
        with work.stores.warm.transaction("supersede", unit.name) as connection:
            work.stores.ledger.require_lease(connection, work.record)
            put_superseded(connection, unit, newer)
