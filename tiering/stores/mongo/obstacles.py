"""Find problems that prevent moving a MongoDB collection's documents, or that users should know about first.

This module only reads from MongoDB.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from tiering import errors
from tiering.model import Dataset, StorageClass
from tiering.model.document_time import time_field
from tiering.policy.obstacles import (
    CHANGE_STREAMS,
    DEEP_ARCHIVE,
    SHARDING,
    TTL_INDEX,
    UNIQUE_INDEX,
    Obstacle,
    unacknowledged,
)
from tiering.policy.spans import is_never_longer
from tiering.stores.mongo import indexes
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.move_when import find_filter_obstacles
from tiering.stores.mongo.ttl import list_ttl_indexes, retention_of
from tiering.stores.mongo.validator import is_enforced, split_validator, would_refuse_updates
from tiering.stores.mongo.write_records import ObjectId, have_other_ids_moved

VALIDATED_MAX = 2000


def find_obstacles(server: MongoDatabase, dataset: Dataset, *, is_installed: bool) -> list[Obstacle]:
    """List the problems that make it unsafe to move a collection's documents, blocking problems first.

    A problem that the policy can acknowledge blocks only a dataset that is not yet installed, so that upgrading Tiering
    does not stop moves.
    """
    options = server.collection_options(dataset.hot_collection)
    if options is None:
        return []
    if obstacles := list(find_type_obstacles(server, dataset.hot_collection, options)):
        return obstacles
    obstacles += _index_obstacles(server, dataset)
    obstacles += find_filter_obstacles(server, dataset)
    obstacles += _sharding_obstacles(server, dataset.hot_collection, is_installed)
    if dataset.collection and server.has_transactions:  # a standalone server has no change streams
        obstacles.append(_change_stream_obstacle(server, dataset.collection, options, is_installed))
    return unacknowledged(obstacles, dataset.acknowledge)


def find_type_obstacles(server: MongoDatabase, name: str, options: dict[str, Any]) -> Iterator[Obstacle]:
    """Report a problem if documents can never be moved out of a collection: a time series, capped, view or GridFS
    type.
    """
    remedy = "Replace the collection with an ordinary collection that has the same name and documents."
    if "timeseries" in options:
        yield Obstacle(f"documents cannot be moved out of {name}, a time series collection", remedy)
    elif options.get("capped"):
        yield Obstacle(f"documents cannot be moved out of {name}, a capped collection", remedy)
    elif "viewOn" in options:
        yield Obstacle(
            f"{name} is a view of {options['viewOn']}",
            "In the policy file, specify the collection that stores the documents.",
        )
    elif _is_gridfs(server, name):
        cause = f"{name} belongs to a GridFS bucket, whose files cannot be read once their documents have moved"
        remedy = (
            "If documents have already moved, first run `tiering untier DATASET`. "
            "Then remove the collection from the policy file."
        )
        yield Obstacle(cause, remedy)


def find_validator_obstacles(server: MongoDatabase, dataset: Dataset) -> Iterator[Obstacle]:
    """Report a problem if a collection's validator would reject its existing documents when they are moved back.

    Only the first documents by `_id` and a random sample are checked. Unlike `find_obstacles`, this is not meant to be
    called on every run.
    """
    name = dataset.hot_collection
    options = server.collection_options(name) or {}
    _, validator = split_validator(options)
    if not (validator and is_enforced(options)):
        return
    samples: list[list[Any]] = [
        [{"$sort": {"_id": 1}}, {"$limit": VALIDATED_MAX}],
        [{"$sample": {"size": VALIDATED_MAX}}],
    ]
    count_invalid: list[Any] = [{"$match": {"$nor": [validator]}}, {"$count": "count"}]
    with map_errors("check the validator of", name):
        cursors = (server.database[name].aggregate([*sample, *count_invalid], allowDiskUse=True) for sample in samples)
        count = max(next(cursor, {}).get("count", 0) for cursor in cursors)
    if count:
        cause = (
            f"the validator of {name} rejects at least {count:,} of its documents, so they could not be brought back "
            "after a move"
        )
        remedy = (
            "Correct those documents before they move. Alternatively, grant Tiering's MongoDB user "
            "`bypassDocumentValidation`, so that `untier` and `undo` can bring them back."
        )
        yield Obstacle(cause, remedy, False)


def _is_gridfs(server: MongoDatabase, name: str) -> bool:
    bucket, _, suffix = name.rpartition(".")
    return suffix in ("files", "chunks") and server.exists(f"{bucket}.files") and server.exists(f"{bucket}.chunks")


def _index_obstacles(server: MongoDatabase, dataset: Dataset) -> Iterator[Obstacle]:
    name = dataset.hot_collection
    existing = server.indexes(dataset.hot_collection)
    missing_names = {index["name"] for index in indexes.find_missing(indexes.dataset_indexes(dataset), existing)}
    for index in existing:
        if index["name"] in missing_names:
            yield Obstacle(
                f"the index {index['name']} of {name} already exists and was not created by Tiering",
                "Give your index another name, because Tiering needs this name.",
            )


def find_move_obstacles(server: MongoDatabase, dataset: Dataset) -> list[Obstacle]:
    """List the problems that keep documents from leaving a collection. Those that have left can still come back."""
    options = server.collection_options(dataset.hot_collection)
    if options is None or "viewOn" in options or "timeseries" in options:  # see `find_type_obstacles`
        return []
    obstacles = [
        *_ttl_obstacles(server, dataset),
        *_unique_obstacles(server, dataset),
        *find_archive_obstacles(server, dataset),
    ]
    if not server.has_transactions:
        obstacles.append(standalone_obstacle(server))
    if dataset.late == "refuse":
        obstacles += _refusal_obstacles(server, dataset, options)
    return unacknowledged(obstacles, dataset.acknowledge)


def standalone_obstacle(server: MongoDatabase) -> Obstacle:
    """Return the reason why no document moves out of a server without transactions."""
    return Obstacle(
        f"the {server.name} is a standalone server, on which a crash during a move could lose a later change",
        "Make it a replica set of one member: restart it with `--replSet rs0`, and with `--keyFile` if it has users. "
        "Then run `rs.initiate()` in mongosh.",
    )


def _ttl_obstacles(server: MongoDatabase, dataset: Dataset) -> Iterator[Obstacle]:
    for index in list_ttl_indexes(server, dataset.hot_collection):
        ttl = retention_of(index, dataset)
        if ttl and dataset.policy.retention and is_never_longer(dataset.policy.retention, ttl):
            continue
        name = f"{TTL_INDEX}{index['name']}"
        cause = f"the TTL index {index['name']} of {dataset.hot_collection} would not delete documents that have moved"
        remedy = f"If moved documents may outlive it, {_describe_acknowledgement(name)}"
        if ttl:
            remedy = f"Give the dataset `overrides: {{retention: {ttl}}}`. {remedy}"
        yield Obstacle(cause, remedy, True, name)


def _unique_obstacles(server: MongoDatabase, dataset: Dataset) -> Iterator[Obstacle]:
    for index in indexes.list_copyable(server.indexes(dataset.hot_collection)):
        # A duplicate of a moved document would have its time or its `_id`.
        is_covered = "_id" in index["key"] or (dataset.late == "refuse" and time_field(dataset).name in index["key"])
        if index.get("unique") and not is_covered:
            name = f"{UNIQUE_INDEX}{index['name']}"
            cause = (
                f"the unique index {index['name']} of {dataset.hot_collection} would not cover documents that have "
                "moved, so an insert or upsert could duplicate one"
            )
            remedy = f"If your application never writes an old value again, {_describe_acknowledgement(name)}"
            yield Obstacle(cause, remedy, True, name)


def find_archive_obstacles(server: MongoDatabase, dataset: Dataset) -> Iterator[Obstacle]:
    """Report a problem if conflicts would have to be searched for in deep archive, which cannot be read."""
    if dataset.late == "replace" or StorageClass.DEEP_ARCHIVE not in dict(dataset.storage):
        return
    name = dataset.hot_collection
    if dataset.late == "refuse" and not have_other_ids_moved(server, name):  # the validator refuses moved ObjectIds
        with map_errors("inspect", name):  # the index sorts `_id`s by their type
            ends = [server.collection(name).find_one({}, ["_id"], sort=[("_id", way)]) for way in (1, -1)]
        if all(isinstance(document["_id"], ObjectId) for document in ends if document):
            return
    cause = f"a write to {name} with the `_id` of a document in deep archive could be neither refused nor noticed"
    remedy = (
        "Remove DEEP_ARCHIVE from the dataset's `storage`. If your application never writes such an `_id` again, "
        f"{_describe_acknowledgement(DEEP_ARCHIVE)}"
    )
    yield Obstacle(cause, remedy, True, DEEP_ARCHIVE)


def _describe_acknowledgement(name: str) -> str:
    return f"add `acknowledge: [{json.dumps(name, ensure_ascii=False)}]` to the dataset."


def _refusal_obstacles(server: MongoDatabase, dataset: Dataset, options: dict[str, Any]) -> Iterator[Obstacle]:
    """Report why a validator cannot refuse the writes to moved documents without harming other writes."""
    name = dataset.hot_collection
    has_validator = bool(split_validator(options)[1])
    otherwise = "To do without Tiering's validator, set `late: accept` in the policy file."
    if has_validator and not is_enforced(options):
        cause = f"the validator of {name} refuses nothing, so Tiering cannot make it refuse writes to moved documents"
        yield Obstacle(cause, f"Enforce or remove your validator. {otherwise}")
    elif would_refuse_updates(dataset, options):
        cause = f"the validation of {name} is strict, so it would refuse updates of documents that wait for `move_when`"
        command = f'db.runCommand({{collMod: {json.dumps(name)}, validationLevel: "moderate"}})'
        yield Obstacle(cause, f"In mongosh, run `{command}`. {otherwise}")
    if not server.may_bypass(name):
        cause = f"Tiering's user may not set and bypass a validator on {name}, which refuses writes to moved documents"
        yield Obstacle(cause, f"Grant the user the role `dbAdmin` on the database. {otherwise}", is_of_role=True)


def _sharding_obstacles(server: MongoDatabase, name: str, is_installed: bool) -> Iterator[Obstacle]:
    with map_errors("inspect", name):
        is_sharded = server.is_router and server.database.command("collStats", name).get("sharded")
    if is_sharded:
        cause = f"{name} is sharded, so two of its documents can have the same _id, and a move would keep only one"
        remedy = f"If every _id is unique across the shards, add `acknowledge: [{SHARDING}]` to the dataset."
        remedy += (
            " Tiering's collections for warm documents and for old copies are not sharded, so one shard needs the "
            "disk space for them."
        )
        yield Obstacle(cause, remedy, not is_installed, SHARDING)


def _change_stream_obstacle(server: MongoDatabase, name: str, options: dict[str, Any], is_installed: bool) -> Obstacle:
    """Return the warning that MongoDB change streams see moved documents as deletes.

    MongoDB keeps no list of stream consumers, so this is reported even if there is no sign of a consumer.
    """
    has_images = bool(options.get("changeStreamPreAndPostImages", {}).get("enabled"))
    is_blocking = not is_installed and (has_images or _has_open_stream(server, name))
    subject = f"the change streams on {name} will" if is_blocking else f"a change stream on {name} would"
    cause = f"{subject} see moved documents as deletes, and documents that are brought back as inserts"
    remedy = f"If no consumer is harmed by that, add `acknowledge: [{CHANGE_STREAMS}]` to the dataset."
    return Obstacle(cause, remedy, is_blocking, CHANGE_STREAMS)


def _has_open_stream(server: MongoDatabase, name: str) -> bool:
    """Return whether a change stream that covers the collection is open on the primary.

    With the privilege `inprog`, the cursors of all users are searched. Otherwise only those of Tiering's user are.
    """
    database = server.database
    is_stream = {
        "ns": {"$in": [f"{database.name}.{name}", f"{database.name}.$cmd.aggregate", "admin.$cmd.aggregate"]},
        "cursor.tailable": True,  # on a collection that is not capped, only a change stream is
    }
    for all_users in (True, False):
        cursors = {"$currentOp": {"allUsers": all_users, "idleCursors": True}}
        pipeline: list[Any] = [cursors, {"$match": is_stream}, {"$limit": 1}]
        with suppress(errors.PermanentError), map_errors("list the change streams of", name):
            return bool(list(database.client.admin.aggregate(pipeline)))
    return False
