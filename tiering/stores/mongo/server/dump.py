"""Dump and load whole collections as raw BSON, and create, rename and drop them, for backups and restores."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

from bson.raw_bson import DEFAULT_RAW_BSON_OPTIONS, RawBSONDocument
from pymongo import DeleteOne, InsertOne, ReplaceOne, UpdateOne
from pymongo.errors import BulkWriteError, OperationFailure
from pymongo.read_concern import ReadConcern

from tiering.stores.bson import edit
from tiering.stores.bson.batches import RawBatch, document_ids
from tiering.stores.bson.edit import Element
from tiering.stores.mongo.client import majority_quorum
from tiering.stores.mongo.errors import DUPLICATE_KEY, map_errors
from tiering.stores.mongo.remove import Replacement, id_filter, id_groups, ids_filter, iter_raw_batches
from tiering.stores.mongo.server.connection import (
    MAJORITY,
    MongoServer,
    public_namespace,
    split_namespace,
    to_bson_timestamp,
)
from tiering.stores.mongo.server.position import OplogPosition
from tiering.upgrade.readers.secantusdb_oplog import FOREIGN_INDEX_FIELDS

BATCH_DOCUMENTS = 2000
_WRITE_DOCUMENTS = 1000
_WRITE_BYTES = 16 << 20
_DROPPED_CODES = (26, 43, 175, 237)
"""Error codes of a cursor whose collection was dropped: namespace or cursor not found, cursor or query plan killed."""

LATE_OPTIONS = (
    "validator",
    "validationLevel",
    "validationAction",
    "expireAfterSeconds",
    "changeStreamPreAndPostImages",
)
"""Options that would reject, expire or copy documents during a load, and are therefore set afterwards."""
_READ_ONLY_OPTIONS = ("uuid", "autoIndexId", "temp", "recordIdsReplicated")
"""Collection options that the server reports but `create` does not accept."""
_READ_ONLY_INDEX_FIELDS = ("ns", "background", *FOREIGN_INDEX_FIELDS)
"""Index fields that the server reports but `createIndexes` does not accept."""

CAP_OPTIONS = {"cappedSize": "size", "cappedMax": "max"}
"""Maps the `collMod` names of a capped collection's limits to their `create` names."""
LIFTED_CAPS = {"size": 2**49, "max": 2**31 - 1}
"""Size and count limits so high that a capped collection never evicts a document."""

_EMPTY_TIMESTAMP = bytes([edit.TIMESTAMP]) + bytes(8)
"""On insert or replace, MongoDB overwrites a field that has this value with the current time."""
_MAYBE_EMPTY_TIMESTAMP = re.compile(rb"\x11[^\0\x11]*\0{9}")


class CollectionDropped(Exception):
    """Raised when a MongoDB cursor ends early, which may mean that its collection was dropped.

    A killed cursor causes the same errors, so the caller must check whether the collection still exists.
    """


def read_documents(
    server: MongoServer, namespace: str, *, by_id: bool = False, after: OplogPosition | None = None
) -> Iterator[RawBatch]:
    """Read a MongoDB collection in batches, in natural order or in `_id` order, with majority read concern.

    The result is not a consistent snapshot. If the oplog position `after` is given, the URL's read preference chooses
    the replica set member to read from. That member answers only after it has replicated up to that position.

    Raises:
        CollectionDropped: The cursor was lost. The caller must check whether the collection was really dropped.
    """
    source = server.collection(namespace).with_options(read_concern=ReadConcern("majority"))
    hint = "_id_" if by_id else None
    with map_errors("dump", namespace), server.client.start_session(causal_consistency=True) as session:
        if after is not None:
            source = source.with_options(read_preference=server.client.read_preference)
            session.advance_operation_time(to_bson_timestamp(after))
        try:
            with closing(source.find_raw_batches(batch_size=BATCH_DOCUMENTS, hint=hint, session=session)) as cursor:
                for data in iter_raw_batches(cursor):
                    yield RawBatch.from_bytes(data)
        except OperationFailure as exc:
            if exc.code in _DROPPED_CODES:
                raise CollectionDropped(namespace) from None
            raise


def insert_documents(server: MongoServer, namespace: str, batch: RawBatch) -> list[Element]:
    """Insert documents in order; return the `_id`s that already existed, whose documents are left unchanged.

    Raises:
        PermanentError: the server rejects a document.
    """
    existing_ids: list[Element] = []
    target = server.collection(namespace).with_options(codec_options=DEFAULT_RAW_BSON_OPTIONS)
    for piece in batch.parts(_WRITE_DOCUMENTS, _WRITE_BYTES):
        part = piece.documents()
        with map_errors("load", namespace):
            try:
                requests = [InsertOne(RawBSONDocument(document)) for document in part]
                target.bulk_write(requests, ordered=False, bypass_document_validation=True)
            except BulkWriteError as exc:
                existing_ids += _duplicate_ids(exc, part)
        rewrites = {edit.split_fields(document)[b"_id"]: document for document in filter(_has_empty_timestamp, part)}
        write_changes(
            server, namespace, {key: document for key, document in rewrites.items() if key not in existing_ids}, ()
        )
    return existing_ids


def write_changes(
    server: MongoServer, namespace: str, puts: Mapping[Element, bytes], removed: Sequence[Element]
) -> None:
    """Upsert the documents in `puts` and delete those in `removed`."""
    target = server.collection(namespace).with_options(codec_options=DEFAULT_RAW_BSON_OPTIONS)
    removals: list[Any] = [DeleteOne(id_filter(identity)) for identity in removed]
    requests = removals + [_upsert_request(identity, document) for identity, document in puts.items()]
    with map_errors("replay", namespace):
        for i in range(0, len(requests), _WRITE_DOCUMENTS):
            target.bulk_write(requests[i : i + _WRITE_DOCUMENTS], ordered=False, bypass_document_validation=True)


def find_documents(server: MongoServer, namespace: str, wanted_ids: Sequence[Element]) -> dict[Element, bytes]:
    """Read the documents with these `_id`s. Missing ones are skipped."""
    by_id: dict[Element, bytes] = {}
    source = server.collection(namespace)
    with map_errors("read", namespace):
        for part in id_groups(wanted_ids):
            query = id_filter(part[0]) if len(part) == 1 else ids_filter(part)
            with closing(source.find_raw_batches(query)) as cursor:
                for data in iter_raw_batches(cursor):
                    batch = RawBatch.from_bytes(data)
                    by_id.update(zip(document_ids(batch), batch.documents(), strict=True))
    return by_id


def create_collection(
    server: MongoServer, namespace: str, options: Mapping[str, Any], late_options: Sequence[str] = LATE_OPTIONS
) -> None:
    """Create a collection or view, without the `late_options` options, which the caller sets after the load."""
    database, name = split_namespace(public_namespace(namespace))
    create_options = {key: value for key, value in options.items() if key not in (*late_options, *_READ_ONLY_OPTIONS)}
    with map_errors("create", namespace):
        server.database(database).command("create", name, **create_options)


def drop(server: MongoServer, namespace: str) -> None:
    """Drop a collection and its indexes, if it exists."""
    with map_errors("drop", namespace):
        server.collection(public_namespace(namespace)).drop()


def drop_database(server: MongoServer, name: str) -> None:
    """Drop a database, if it exists."""
    with map_errors("drop", name):
        server.client.drop_database(name)


def rename_collection(server: MongoServer, old: str, new: str) -> None:
    """Rename a collection, possibly into another database, replacing any collection with the new name."""
    with map_errors("rename", old):
        server.client.admin.command("renameCollection", old, to=new, dropTarget=True, writeConcern=MAJORITY.document)


def create_indexes(
    server: MongoServer, namespace: str, indexes: Sequence[Mapping[str, Any]], options: Mapping[str, Any]
) -> None:
    """Build indexes, given as the server lists them, on a collection with these options."""
    if indexes:
        database, name = split_namespace(namespace)
        specs = []
        for index in indexes:
            specs.append({key: value for key, value in index.items() if key not in _READ_ONLY_INDEX_FIELDS})
        if "collation" in options:  # listed without one, an index is binary; created without, it inherits one
            specs = [{"collation": {"locale": "simple"}} | spec for spec in specs]
        # The server's error does not say which of the indexes has failed.
        names = ", ".join(str(spec["name"]) for spec in specs)
        with map_errors("build indexes", f"{namespace} ({names})"):
            handle = server.database(database)
            handle.command("createIndexes", name, indexes=specs, **majority_quorum(handle))


def set_late_options(server: MongoServer, namespace: str, options: Mapping[str, Any]) -> None:
    """Set the collection options that were postponed until after loading the documents, such as the validator."""
    if late_options := {key: options[key] for key in LATE_OPTIONS if key in options}:
        modify_collection(server, namespace, late_options)


def caps_of(options: Mapping[str, Any]) -> dict[str, int]:
    """Return the `size` and `max` limits from a collection's options, or an empty dict if it is not capped."""
    return {limit: options[limit] for limit in LIFTED_CAPS if options.get("capped") and options.get(limit)}


def set_caps(server: MongoServer, namespace: str, caps: Mapping[str, int]) -> None:
    """Set a capped collection's limits. The server evicts nothing until the next insert."""
    modify_collection(server, namespace, {name: caps[limit] for name, limit in CAP_OPTIONS.items() if limit in caps})


def modify_collection(server: MongoServer, namespace: str, options: Mapping[str, Any]) -> None:
    """Change a collection's options."""
    database, name = split_namespace(public_namespace(namespace))
    with map_errors("set options", namespace):
        server.database(database).command("collMod", name, **options)


def _upsert_request(identity: Element, document: bytes) -> ReplaceOne[RawBSONDocument] | UpdateOne:
    """Build the bulk operation that inserts or replaces a document.

    A document with a field name that starts with `$`, or with an empty timestamp, needs the slower pipeline update.
    """
    has_dollar = b"$" in document and any(name.startswith(b"$") for name in edit.split_fields(document))
    if has_dollar or _has_empty_timestamp(document):
        return UpdateOne(id_filter(identity), [{"$replaceWith": {"$literal": RawBSONDocument(document)}}], upsert=True)
    return ReplaceOne(id_filter(identity), Replacement(document), upsert=True)


def _has_empty_timestamp(document: bytes) -> bool:
    return bool(_MAYBE_EMPTY_TIMESTAMP.search(document)) and _EMPTY_TIMESTAMP in edit.split_fields(document).values()


def _duplicate_ids(exc: BulkWriteError, part: Sequence[bytes]) -> list[Element]:
    details: dict[str, Any] = dict(exc.details or {})
    failures = details.get("writeErrors") or []
    if details.get("writeConcernErrors") or any(error.get("code") != DUPLICATE_KEY for error in failures):
        raise exc  # an election or a full disk must not be reported as a bad backup
    return document_ids(RawBatch.from_documents([part[int(error["index"])] for error in failures]))
