"""Create the indexes of a MongoDB dataset's hot and warm collections, and report missing indexes.

The application's indexes are copied to the warm collection only to make lookups fast. If the moved documents are
incompatible with an index, that index is left out, and moves continue.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator

from tiering.lifecycle.documents import locations
from tiering.model import Dataset
from tiering.policy.obstacles import Obstacle
from tiering.stores.mongo import indexes
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)


def install_indexes(stores: Stores, dataset: Dataset) -> None:
    """Create Tiering's indexes on both collections, and copy the application's indexes to the warm collection."""
    hot = locations.hot_collection(stores, dataset)
    warm = locations.warm_collection(stores, dataset)
    own_indexes = indexes.dataset_indexes(dataset)
    if dataset.collection:
        originals = indexes.list_copyable(hot.documents.indexes(hot.collection))
        warm.documents.copy_indexes(warm.collection, originals, reserved_count=len(own_indexes))
    for place in (hot, warm):
        built_names = place.documents.create_indexes(place.collection, own_indexes)
        if built_names and stores.ledger.has_moves(dataset.name):
            log.warning("%s lacked indexes that moves need, so they were built: %s", place.collection, built_names)


def find_index_problems(stores: Stores, dataset: Dataset) -> Iterator[Obstacle]:
    """Report hidden or dropped Tiering indexes, and application indexes missing from the warm tier. Read-only."""
    hot = locations.hot_collection(stores, dataset)
    warm = locations.warm_collection(stores, dataset)
    hot_indexes = hot.documents.indexes(hot.collection)
    warm_indexes = warm.documents.indexes(warm.collection)
    for place, existing in ((hot, hot_indexes), (warm, warm_indexes)):
        if existing:  # other checks report a collection that is missing
            yield from _check_own_indexes(dataset, place.collection, existing)
    if dataset.collection and warm_indexes:
        for index in indexes.find_uncopied(indexes.list_copyable(hot_indexes), warm_indexes):
            yield _describe_uncopied(index, hot.collection, warm.collection, warm_indexes)


def _check_own_indexes(dataset: Dataset, collection: str, existing: list[indexes.Index]) -> Iterator[Obstacle]:
    wanted = indexes.dataset_indexes(dataset)
    effect = "so moves and queries may scan the whole collection"
    for index in indexes.find_missing(wanted, existing):
        cause = f"Tiering's index {index['name']} of {collection} was dropped or has not been built yet, {effect}"
        remedy = "Run `tiering install`. If the application drops indexes that it does not know, make it keep this one."
        yield Obstacle(cause, remedy)
    for index in indexes.find_hidden(wanted, existing):
        command = f"db.getCollection({json.dumps(collection)}).unhideIndex({json.dumps(index['name'])})"
        cause = f"Tiering's index {index['name']} of {collection} is hidden, {effect}"
        yield Obstacle(cause, f"In mongosh, run `{command}` in the database of that collection.")


def _describe_uncopied(index: indexes.Index, hot: str, warm: str, warm_indexes: list[indexes.Index]) -> Obstacle:
    cause = f"{warm} lacks the index {index['name']} of {hot}"
    marker_name = indexes.omission_marker(index)["name"]
    if all(other["name"] != marker_name for other in warm_indexes):
        remedy = (
            "Run `tiering install`, which copies the index or says why it cannot. Moves continue without the index."
        )
        return Obstacle(cause, remedy, False)
    cause += ", because some moved documents do not fit it; `tiering untier` will withhold those documents"
    command = f"db.getCollection({json.dumps(warm)}).dropIndex({json.dumps(marker_name)})"
    remedy = (
        "Moves continue, and only lookups of warm documents by this index are slower. If you change the index, "
        f"the next run tries again. To try again when those documents are no longer warm, run `{command}` in "
        "mongosh, and then `tiering install`."
    )
    return Obstacle(cause, remedy, False)
