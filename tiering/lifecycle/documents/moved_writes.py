"""Keep the validator of a hot collection in step with what has moved, so that it refuses writes to moved documents."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

from tiering import errors
from tiering.lifecycle.documents.locations import DatasetCollection, hot_collection, warm_collection
from tiering.model import Dataset, State, Tier, Transition
from tiering.model.document_time import Filter
from tiering.policy.obstacles import reject_blocking, unacknowledged
from tiering.policy.spans import merge_ranges
from tiering.stores.advisory_locks import Lock
from tiering.stores.bson.keys import OBJECT_ID
from tiering.stores.mongo import write_records
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.obstacles import find_archive_obstacles, find_move_obstacles, standalone_obstacle
from tiering.stores.mongo.validator import list_refused, refuse_writes, would_refuse_updates
from tiering.stores.mongo.versions import read_greatest_object_id
from tiering.stores.mongo.write_records import ObjectId
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import take_advisory_lock

log = logging.getLogger(__name__)

EXACT_RANGES_MAX = 32
"""Beyond this number of separate moved ranges, the empty periods between them are refused too."""

_Span = tuple[datetime, datetime]


def require_movable(stores: Stores, dataset: Dataset) -> None:
    """Raise SchemaMismatch, listing all causes, if it is unsafe to move documents out of the hot collection."""
    reject_blocking("move documents of", dataset.name, find_move_obstacles(stores.hot_documents, dataset))


def require_archivable(stores: Stores, dataset: Dataset) -> None:
    """Raise SchemaMismatch if deep archive would hide the moved versions of documents that may be written again."""
    obstacles = unacknowledged(find_archive_obstacles(stores.hot_documents, dataset), dataset.acknowledge)
    reject_blocking("archive documents of", dataset.name, obstacles)


def require_transactions(source: DatasetCollection) -> None:
    """Raise SchemaMismatch if a collection's server cannot remove a document and record that in one step."""
    if not source.documents.has_transactions:
        reject_blocking("move documents of", source.collection, [standalone_obstacle(source.documents)])


def record_leaving_ids(stores: Stores, dataset: Dataset, keys: Iterable[bytes]) -> None:
    """Record the greatest ObjectId that is about to leave the hot collection, and whether any other `_id` is."""
    greatest_key = b""
    has_other_ids = False
    for key in keys:
        if key[0] == OBJECT_ID:
            greatest_key = max(greatest_key, key)
        else:
            has_other_ids = True
    if greatest_key and (greatest_id := ObjectId(greatest_key[1:])) > _ensure_greatest_id(stores, dataset):
        write_records.raise_greatest_id(stores.hot_documents, dataset.hot_collection, greatest_id)
    if has_other_ids and not write_records.have_other_ids_moved(stores.hot_documents, dataset.hot_collection):
        _ensure_greatest_id(stores, dataset)
        write_records.note_other_ids(stores.hot_documents, dataset.hot_collection)


def update_validator(stores: Stores, dataset: Dataset, *, keeps_ids: bool = False) -> None:
    """Make the hot collection refuse writes to the documents that have moved, or whose move is about to commit.

    If there are none, or the policy allows such writes, only the owner's validator remains. `keeps_ids` leaves the
    refused ObjectIds as they are. Before a commit, that saves a scan of the documents that are about to leave.

    Raises:
        AccessDenied: Tiering's user may not change the validator.
        CommitConflict: An open transaction has kept the collection locked.
    """
    hot = hot_collection(stores, dataset)
    with stores.warm.transaction("change the validator of", dataset.name) as connection:
        # Without the lock, a validator that was computed earlier could overwrite a newer one.
        take_advisory_lock(connection, Lock.VALIDATOR.format(dataset.name))
        # The moves are read first, so one that commits meanwhile is in at least one of the lists.
        moves = stores.ledger.moves(dataset.name, [State.VERIFIED])
        records = stores.ledger.units(dataset.name, fingerprints=False)
        units = [move.unit for move in moves if move.transition is Transition.HOT_TO_WARM]
        units += [record.unit for record in records if record.tier in (Tier.WARM, Tier.COLD)]
        now = datetime.now(UTC)  # a range that a wrong clock has moved may still be receiving new documents
        spans = merge_ranges((unit.begin, min(unit.end, now)) for unit in units if unit.begin < now)
        refused: list[Filter] = []
        if spans and dataset.late != "replace":
            greatest_id = _ensure_greatest_id(stores, dataset)
            options = hot.documents.collection_options(hot.collection) or {}
            # Moves are then paused, and a write to a moved document becomes a conflict.
            if dataset.late == "refuse" and not would_refuse_updates(dataset, options):
                is_moved = _time_filter(hot, spans)
                if keeps_ids:
                    refused = [is_moved, *list_refused(hot.documents, hot.collection)[1:]]
                else:
                    refused = [is_moved, *_id_filters(hot, greatest_id, is_moved)]
        refuse_writes(hot.documents, hot.collection, refused)


def try_update_validator(stores: Stores, dataset: Dataset) -> None:
    """Update the validator, or warn. No document leaves without it, and the other work must not depend on it."""
    try:
        update_validator(stores, dataset)
    except (errors.AccessDenied, errors.TransientError) as exc:
        log.warning("The validator of %s was not updated: %s. %s", dataset.hot_collection, exc.cause, exc.hint)


def _ensure_greatest_id(stores: Stores, dataset: Dataset) -> ObjectId:
    """Return the greatest ObjectId that has moved. If it is not recorded, as after a restore, search the tiers."""
    hot = hot_collection(stores, dataset)
    if greatest_id := write_records.read_greatest_id(hot.documents, hot.collection):
        return greatest_id
    from tiering.lifecycle.documents.lake_documents import read_greatest_in_file  # imports Arrow

    warm = warm_collection(stores, dataset)
    texts = [read_greatest_object_id(warm.documents, warm.collection)]
    for record in stores.ledger.units(dataset.name, fingerprints=False):
        if record.tier is Tier.COLD:
            with suppress(errors.NotFound, errors.CorruptCopy, errors.InDeepArchive):  # as in a search for conflicts
                texts.append(read_greatest_in_file(stores, record))
    greatest_id = ObjectId(max(texts))
    write_records.raise_greatest_id(hot.documents, hot.collection, greatest_id)
    return greatest_id


def _time_filter(hot: DatasetCollection, spans: Sequence[_Span]) -> Filter:
    if len(spans) > EXACT_RANGES_MAX:
        spans = _bridge_empty_gaps(hot, spans)
    whole = hot.time_field.filter(spans[0][0], spans[-1][1])
    if len(spans) == 1:
        return whole
    # A new document fails the first test, and is compared with none of the ranges.
    return {"$and": [whole, {"$or": [hot.time_field.filter(*span) for span in spans]}]}


def _bridge_empty_gaps(hot: DatasetCollection, spans: Sequence[_Span]) -> list[_Span]:
    first_hot_time = partial(hot.documents.first_at_or_after, hot.collection, hot.time_field)
    bridged = [spans[0]]
    next_time = first_hot_time(spans[0][1])
    for begin, end in spans[1:]:
        if next_time and next_time < begin:
            bridged.append((begin, end))
        else:
            bridged[-1] = (bridged[-1][0], end)
        if next_time and next_time < end:
            next_time = first_hot_time(end)
    return bridged


def _id_filters(hot: DatasetCollection, greatest_id: ObjectId, is_moved: Filter) -> list[Filter]:
    """Return filters for the ObjectIds up to `greatest_id`, except the span of those that stay in the collection."""
    if greatest_id == write_records.LEAST_OBJECT_ID:
        return []
    collection = hot.documents.collection(hot.collection)
    stays = {"_id": {"$lte": greatest_id}, "$nor": [is_moved]}
    with map_errors("query", hot.collection):
        server_ms = int(hot.documents.database.command("hello", codec_options=collection.codec_options)["localTime"])
        # An ObjectId from the future is a hash, or comes from a wrong clock. New ones could then be smaller.
        if greatest_id.generation_time > datetime.fromtimestamp(server_ms / 1000, UTC):
            return []
        first, last = (collection.find_one(stays, ["_id"], sort=[("_id", direction)]) for direction in (1, -1))
    if first and last:
        return [{"_id": {"$lt": first["_id"]}}, {"_id": {"$gt": last["_id"], "$lte": greatest_id}}]
    return [{"_id": {"$lte": greatest_id}}]
