"""Tell the MongoDB collections that Tiering created apart from application collections with similar names.

Tiering labels its collections with a special marker index. A restore may omit indexes. Such collections are recognized
from Tiering's metadata, and get the marker at the next install. See docs/internals/architecture.md#ownership.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tiering.lifecycle.plan.definitions import refuse_taken_names
from tiering.model import Dataset
from tiering.model.trash_name import TRASH_COLLECTION
from tiering.policy.obstacles import reject_blocking
from tiering.stores.ledger.definitions import has_been_installed, list_recorded_collections
from tiering.stores.mongo.indexes import MARKER_INDEX, Index, is_own
from tiering.stores.opening import Stores
from tiering.upgrade.readers.mongo_indexes import is_unmarked_index

if TYPE_CHECKING:
    from tiering.stores.mongo.documents import MongoDatabase

BOOKKEEPING_COLLECTIONS = ("tiering_heartbeat", "tiering_untier", "tiering_marks", "tiering_moves", "tiering_writes")


@dataclass
class CollectionOwnership:
    """The existing MongoDB collections with names that Tiering would use, divided into Tiering's and the application's.

    Attributes:
        is_installed: Whether the dataset has been installed before.
        needs_markers: Whether Tiering created the warm collection, but has not given it the marker index yet.
    """

    is_installed: bool
    needs_markers: bool = False
    own: list[tuple[MongoDatabase, str]] = field(default_factory=list)
    foreign: list[tuple[MongoDatabase, str]] = field(default_factory=list)


def read_ownership(stores: Stores, dataset: Dataset) -> CollectionOwnership:
    """Determine which collections named after a dataset belong to Tiering and which to the application. Read-only."""
    with stores.warm.transaction("list the collections of", dataset.name, read_only=True) as connection:
        is_installed = has_been_installed(connection, dataset.name)
        recorded_names = list_recorded_collections(connection, dataset.name) if is_installed else set()
    return survey_collections(stores.hot_documents, stores.warm_documents, dataset, recorded_names, is_installed)


def survey_collections(
    hot: MongoDatabase, warm: MongoDatabase, dataset: Dataset, recorded_names: Collection[str], is_installed: bool
) -> CollectionOwnership:
    """Divide the collections named after a dataset into Tiering's and the application's.

    `recorded_names` are the collection names that appear in Tiering's metadata tables.
    """
    ownership = CollectionOwnership(is_installed)
    warm_name = f"warm_{dataset.name}"
    trash_pattern = TRASH_COLLECTION.format(dataset=dataset.name)
    warm_pattern = rf"{warm_name}|{trash_pattern}|(stage_)?rehydrated_{dataset.name}_\d{{8}}(t\d\d)?_g\d+"
    patterns = {hot: warm_pattern} if hot.url == warm.url else {hot: trash_pattern, warm: warm_pattern}
    listing = [(server, *entry) for server, pattern in patterns.items() for entry in server.match_collections(pattern)]

    # The warm collection comes first, because it sets `needs_markers`, which decides for the other unmarked ones.
    for server, name, kind in sorted(listing, key=lambda entry: entry[1] != warm_name):
        if kind == "view" and name.startswith("rehydrated_"):
            is_ours = (server.collection_options(name) or {}).get("viewOn", f"stage_{name}") == f"stage_{name}"
        elif kind != "collection" or (server.url, name) == (hot.url, dataset.hot_collection):
            is_ours = False
        elif name in recorded_names and name != warm_name:
            is_ours = True
        elif not (indexes := server.indexes(name)):
            continue  # it has been dropped since the listing
        elif _has_marker(indexes):
            is_ours = True
        elif name == warm_name:
            is_recorded = name in recorded_names or (is_installed and not server.estimated_count(name))
            is_ours = is_recorded or any(map(is_unmarked_index, indexes))
            ownership.needs_markers = is_ours
        else:  # trash without its marker can be unknown to a restored ledger
            is_ours = ownership.needs_markers and all(is_own(index) or index["name"] == "_id_" for index in indexes)
        if is_ours:
            ownership.own.append((server, name))
        else:
            ownership.foreign.append((server, name))
    if ownership.own:
        ownership.is_installed = True
    return ownership


def require_tierable_collection(stores: Stores, dataset: Dataset) -> CollectionOwnership:
    """Check that Tiering can move a collection's documents, and return which related collections belong to Tiering.

    Raise PolicyError if the application uses a name that Tiering needs, or SchemaMismatch if the collection is
    unsuitable.
    """
    from tiering.stores.mongo.obstacles import find_obstacles  # an installation of tables does not need the driver

    ownership = read_ownership(stores, dataset)
    if ownership.foreign:
        raise refuse_taken_names(dataset.name, [name for _, name in ownership.foreign])
    obstacles = find_obstacles(stores.hot_documents, dataset, is_installed=ownership.is_installed)
    reject_blocking("install", dataset.name, obstacles)
    return ownership


def mark_collections(stores: Stores, dataset: Dataset, ownership: CollectionOwnership) -> None:
    """Create the dataset's warm collection, or add the index that labels Tiering's collections wherever it is
    missing.
    """
    if ownership.needs_markers:
        # The warm collection is marked last, so `needs_markers` is still set after a killed run.
        for server, name in reversed(ownership.own):
            if "viewOn" not in (server.collection_options(name) or {}):
                server.mark_as_own(name)
    elif all(name != f"warm_{dataset.name}" for _, name in ownership.own):
        stores.warm_documents.mark_as_own(f"warm_{dataset.name}")


def looks_like_ours(server: MongoDatabase, name: str) -> bool:
    """Guess from a MongoDB collection's name and indexes whether an installation of Tiering created it."""
    if name in BOOKKEEPING_COLLECTIONS:
        return True
    if not re.match(r"(warm|trash|rehydrated|stage_rehydrated)_", name):
        return False
    indexes = server.indexes(name)
    return _has_marker(indexes) or any(map(is_unmarked_index, indexes))


def _has_marker(indexes: list[Index]) -> bool:
    return any(index["key"] == MARKER_INDEX["key"] for index in indexes)
