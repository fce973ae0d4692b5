"""The MongoDB collections ("trash") that keep old copies of documents for undo, until the cleanup job drops them.

- `trash_<dataset>_<move>` holds the older versions that one move replaced, or the documents that it expired because
  they arrived in an already expired time range.
- `trash_<dataset>_<move>_hot` and `…_warm` hold the documents that moves removed from those tiers. Up to 256
  consecutive moves share one collection, so that moving thousands of time ranges does not create thousands of
  collections.
- `trash_<dataset>_<delete>_deleted` holds the documents that one `tiering delete` removed.

A server-side `$merge` copies the documents into these collections, which slows a move by a tenth. A move from hot to
warm within one database needs no such copy, because that database is restored as a whole.

Rejected alternatives:

- `$out` replaces the whole collection, so repeating it after some documents were removed would lose them.
- One collection per move costs two open files each, and a first run over years of data makes thousands of moves.
- With one collection per dataset, deleting a range costs half as much as copying it, whereas dropping a collection is
  free.
- Documents that stayed in the warm collection would be taken for changes to the data on S3.
"""

from __future__ import annotations

import re
from datetime import timedelta
from typing import TYPE_CHECKING

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.documents.locations import DatasetCollection
from tiering.model import Dataset, Unit
from tiering.model.document_location import DocumentLocation, Side, range_pattern
from tiering.model.document_time import time_field
from tiering.model.trash_name import TRASH_COLLECTION
from tiering.stores.ledger import trash
from tiering.stores.ledger.records import TrashRecord, TrashStore
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.opening import Stores

if TYPE_CHECKING:
    from tiering.lifecycle.move_context import MoveContext

SHARED_MOVES_MAX = 256
SHARED_GAP_MAX = timedelta(hours=1)
"""The longest pause between two moves that may still share one collection for the old copies of their documents."""


def is_trash_collection(collection: str, dataset: str) -> bool:
    """Return whether a collection's name is one that Tiering uses to keep a dataset's old documents for undo."""
    return bool(re.fullmatch(TRASH_COLLECTION.format(dataset=dataset), collection))


def trash_location(place: DatasetCollection, side: Side, unit: Unit | None = None) -> str:
    """Return the location string under which an old copy is recorded: a whole collection, or one time range in it."""
    location = DocumentLocation(side, place.collection)
    return str(location.range_of(unit) if unit else location)


def database_of(stores: Stores, location: DocumentLocation) -> MongoDatabase:
    """Return the MongoDB database, hot or warm, that a location refers to."""
    return stores.hot_documents if location.side is Side.HOT else stores.warm_documents


def record_source(context: MoveContext, connection: Connection, side: Side, size_bytes: int) -> dict[str, str]:
    """Choose the collection that will keep a move's source documents for undo, and record it in the commit's
    transaction.

    Returns:
        A mapping from `side` to the collection's name, to be saved with the move. `retire_source` fills the collection.
    """
    name = context.dataset.name
    move_id = context.record.move_id
    location = DocumentLocation(side, f"trash_{name}_{move_id}_{side}").range_of(context.unit)
    pattern = range_pattern(side, f"(trash_{name}_([0-9]+)_{side})")
    # The lock keeps the sweep from dropping the shared collection before this move's item is committed.
    newest_location = trash.lock_newest_matching(connection, name, pattern, context.now - SHARED_GAP_MAX)
    if match := re.match(pattern, newest_location or ""):
        shared_collection, first_move_id = match.groups()
        shared_location = DocumentLocation(side, shared_collection).range_of(context.unit)
        # Two moves of one unit cannot share a collection, because their documents would be in the same range.
        is_taken = trash.is_in_trash(connection, TrashStore.DOCUMENTS, str(shared_location))
        if abs(move_id - int(first_move_id)) < SHARED_MOVES_MAX and not is_taken:
            location = shared_location
    context.record_trash(connection, TrashStore.DOCUMENTS, str(location), size_bytes)
    return {side.value: location.collection}


def open_trash(stores: Stores, dataset: Dataset, item: TrashRecord) -> DatasetCollection | None:
    """Open a collection of old documents that are kept for undo, so that it can be read by time. Return None if it is
    missing.

    Its time index is only built now, because most such collections are dropped without ever being read.
    """
    location = DocumentLocation.parse(item.location)
    documents = database_of(stores, location)
    if not documents.exists(location.collection):
        return None
    documents.prepare_collection(location.collection, time_field(dataset))
    return DatasetCollection(documents, location.collection, time_field(dataset), stores.scratch_dir)
