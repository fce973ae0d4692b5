"""List the collections and views that a MongoDB backup includes, and the collections that it skips."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from tiering.errors import AccessDenied, NotFound
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.connection import (
    ADMIN_DATABASE,
    BUCKETS_PREFIX,
    CollectionShape,
    MongoServer,
    is_backed_up,
    public_namespace,
)


@dataclass(frozen=True, slots=True)
class ServerInventory:
    """The user collections and views on a MongoDB server, as seen by a backup.

    Attributes:
        shapes: The definitions of the collections and views. Indexes that are still being built are left out. A
            time series collection is represented by its buckets.
        time_series: The time series collections that are not in `shapes`, because their buckets cannot be read.
        has_admin: Whether the user may list the database `admin`, so that its collections are included.
    """

    shapes: tuple[CollectionShape, ...]
    time_series: tuple[str, ...]
    has_admin: bool

    @property
    def namespaces(self) -> list[str]:
        """The namespaces of all collections and views."""
        return sorted([*(public_namespace(shape.namespace) for shape in self.shapes), *self.time_series])


def read_inventory(server: MongoServer) -> ServerInventory:
    """List the collections and views of the user databases and of `admin`."""
    listings = {database: list_collections(server, database) for database in server.databases()}
    with suppress(AccessDenied):
        listings[ADMIN_DATABASE] = list_collections(server, ADMIN_DATABASE)
    shapes = []
    time_series = []
    for database, collections in listings.items():
        for name in sorted(filter(is_backed_up, collections)):
            kind = collections[name]["type"]
            if kind == "timeseries":
                if not _has_readable_buckets(server, database, BUCKETS_PREFIX + name, collections):
                    time_series.append(f"{database}.{name}")
            elif not name.startswith(BUCKETS_PREFIX) or _has_readable_buckets(server, database, name, collections):
                indexes = _finished_indexes(server, database, name) if kind == "collection" else ()
                shapes.append(CollectionShape.from_listing(database, collections[name], indexes))
    return ServerInventory(tuple(shapes), tuple(time_series), ADMIN_DATABASE in listings)


def list_collections(server: MongoServer, database: str) -> dict[str, Mapping[str, Any]]:
    """Return everything that `listCollections` reports, by name."""
    with map_errors("list collections", database):
        return {listing["name"]: listing for listing in server.database(database).list_collections()}


def _has_readable_buckets(server: MongoServer, database: str, name: str, collections: Mapping[str, object]) -> bool:
    # From MongoDB 9 on, a time series collection has no such collection.
    if name in collections:
        with suppress(AccessDenied), map_errors("read", f"{database}.{name}"):
            server.database(database)[name].find_one({}, {"_id": 1})
            return True
    return False


def _finished_indexes(server: MongoServer, database: str, name: str) -> tuple[Mapping[str, Any], ...]:
    """List a collection's indexes, excluding the `_id` index and any that are still being built.

    A running build may still fail. If it succeeds, its commit is in the oplog.
    """
    handle = server.database(database)
    with suppress(NotFound), map_errors("list indexes", f"{database}.{name}"):
        reply = handle.command("listIndexes", name, includeBuildUUIDs=True, codec_options=handle.codec_options)
        indexes = reply["cursor"]["firstBatch"]  # a collection has at most 64
        return tuple(index for index in indexes if "buildUUID" not in index and index["name"] != "_id_")
    return ()
