"""Find mismatches between MongoDB's contents and Tiering's metadata, for `tiering fsck`.

Such mismatches can arise when MongoDB or the metadata database is restored from a backup.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from datetime import datetime

from tiering.lifecycle.documents import locations
from tiering.lifecycle.documents.ownership import read_ownership
from tiering.lifecycle.documents.trash import is_trash_collection
from tiering.lifecycle.plan.fsck import FindingCode, FsckFinding
from tiering.model import Dataset, State, Tier, Unit
from tiering.model.document_location import DocumentLocation
from tiering.model.text import plural
from tiering.policy.spans import merge_ranges, unit_bounds
from tiering.stores.ledger.records import OPEN_STATES, TrashStore, UnitRecord
from tiering.stores.opening import Stores


def find_unknown_documents(stores: Stores, dataset: Dataset) -> Iterator[FsckFinding]:
    """Report the warm documents, and the collections of old copies, that Tiering's metadata has no record of."""
    # A move is open, then committed, then only a unit, so reading in this order misses none.
    moves = stores.ledger.moves(dataset.name, (*OPEN_STATES, State.COMMITTED))
    records = stores.ledger.units(dataset.name, fingerprints=False)
    items = (item for item in stores.ledger.trash(dataset.name) if item.store == TrashStore.DOCUMENTS)
    trash = [DocumentLocation.parse(item.location) for item in items]
    warm = locations.warm_collection(stores, dataset)
    units = [*(move.unit for move in moves), *(record.unit for record in records if record.tier is not Tier.EXPIRED)]
    spans = [location.span for location in trash if location.span and location.collection == warm.collection]
    yield from _find_outside_units(warm, dataset, merge_ranges([*spans, *((unit.begin, unit.end) for unit in units)]))

    known_names = {
        *(location.collection for location in trash),
        *(f"trash_{dataset.name}_{move.move_id}" for move in moves),
    }
    for name in sorted({name for _, name in read_ownership(stores, dataset).own} - known_names):
        if is_trash_collection(name, dataset.name):
            yield FsckFinding(
                FindingCode.UNKNOWN_TRASH,
                name,
                "this collection is named like an old copy from a move, but Tiering has no record of it",
            )


def find_emptied_units(stores: Stores, dataset: Dataset, records: Sequence[UnitRecord]) -> Iterator[FsckFinding]:
    """Report the time ranges that are recorded as warm but have no documents left, for example after a collection was
    dropped.
    """
    warm = locations.warm_collection(stores, dataset)
    for record in records:
        if record.tier is not Tier.WARM or not record.row_count:
            continue
        unit = record.unit
        first_at = warm.documents.first_at_or_after(warm.collection, warm.time_field, unit.begin)
        is_empty = first_at is None or first_at >= unit.end
        # An open delete removes documents before it commits the new count.
        if is_empty and not stores.ledger.moves(dataset.name, OPEN_STATES, unit.begin):
            yield FsckFinding(
                FindingCode.WRONG_ROWS, str(unit), f"the copy has 0 rows, but Tiering recorded {record.row_count:,}"
            )


def _find_outside_units(
    place: locations.DatasetCollection, dataset: Dataset, spans: list[tuple[datetime, datetime]]
) -> Iterator[FsckFinding]:
    """Report the documents that lie outside all known time ranges (`spans`), using the index to skip each known
    range.
    """
    at = place.documents.first_at_or_after(place.collection, place.time_field, None)
    while at is not None:
        position = bisect_right(spans, at, key=lambda span: span[0])
        if position and at < spans[position - 1][1]:
            end = spans[position - 1][1]
        else:
            unit = Unit(dataset.name, *unit_bounds(at, dataset.unit))
            end = min([unit.end, *(begin for begin, _ in spans[position : position + 1])])
            count = place.documents.count(place.collection, place.time_field, at, end)
            text = (
                f"{place.collection} has {plural(count, 'document')} outside every time range that Tiering has recorded"
            )
            yield FsckFinding(FindingCode.UNKNOWN_DOCUMENTS, unit.name, text)
        at = place.documents.first_at_or_after(place.collection, place.time_field, end)
