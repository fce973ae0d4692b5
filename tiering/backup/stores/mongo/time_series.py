"""Move a time series collection in or out of its place during a restore.

MongoDB stores its measurements in the collection `system.buckets.NAME`, which is backed up like any other. That
collection cannot be renamed, so a restore stages its documents in an ordinary collection, and copies them from there.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from tiering.errors import FingerprintMismatch
from tiering.stores.bson import edit
from tiering.stores.bson.batches import hash_batches
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server import dump
from tiering.stores.mongo.server.connection import MongoServer, public_namespace

_OPTIONS = ("timeseries", "collation", "storageEngine", "indexOptionDefaults", "expireAfterSeconds")
"""The options that a user can give a time series collection. MongoDB derives the other options of its buckets."""


def describe_series(options: Mapping[str, Any], indexes: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return what is needed to create a time series collection again, given the options and indexes of its buckets."""
    return {"options": {name: options[name] for name in _OPTIONS if name in options}, "indexes": list(indexes)}


def change_granularity(before: Mapping[str, Any], change: Mapping[str, Any]) -> dict[str, Any]:
    """Return the option `timeseries` after a `collMod`, which replaces the sizes of the buckets but no field."""
    return {name: before[name] for name in ("timeField", "metaField") if name in before} | dict(change)


def has_measurements(bucket: bytes, update: edit.Fields) -> bool:
    """Return whether a bucket from a dump already has the measurements that an update in the oplog appends.

    Such an update patches compressed columns, so repeating it would give bytes that MongoDB rejects.
    """
    new_count = _find_element(update, b"diff", b"scontrol", b"u", b"count")
    count = _find_element(edit.split_fields(bucket), b"control", b"count")
    if not (new_count and count and _find_element(update, b"diff", b"sdata", b"b")):
        return False
    return edit.decode_integer(count) >= edit.decode_integer(new_count)


def _find_element(fields: edit.Fields, *path: bytes) -> edit.Element | None:
    element = fields.get(path[0])
    return _find_element(edit.split_fields(element[1:]), *path[1:]) if element and path[1:] else element


def copy_buckets(server: MongoServer, source: str, target: str) -> None:
    """Copy the documents that `target` lacks from `source`."""
    for batch in dump.read_documents(server, source):
        dump.insert_documents(server, target, batch)


def require_same_buckets(server: MongoServer, source: str, target: str) -> None:
    """Raise FingerprintMismatch unless two collections have the same documents."""
    if hash_batches(dump.read_documents(server, source)) != hash_batches(dump.read_documents(server, target)):
        cause = "the copy of this time series collection differs from its source"
        raise FingerprintMismatch("restore", public_namespace(target), cause, "Stop the writers, and try again.")


def finish_series(server: MongoServer, buckets: str, definition: Mapping[str, Any]) -> None:
    """Give a filled time series collection exactly its indexes, and then its TTL."""
    wanted_names = {index["name"] for index in definition["indexes"]}
    with map_errors("drop indexes", buckets):
        collection = server.collection(buckets)
        for name in collection.index_information().keys() - wanted_names - {"_id_"}:  # MongoDB creates one by itself
            collection.drop_index(name)
    dump.create_indexes(server, buckets, definition["indexes"], definition["options"])
    dump.set_late_options(server, buckets, definition["options"])
