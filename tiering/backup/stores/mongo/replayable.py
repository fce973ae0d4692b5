"""Decide whether a restore would be able to replay a MongoDB oplog entry, by looking only at the entry.

The oplog archiver, backups and restores all use this check.
"""

from __future__ import annotations

from collections.abc import Iterator

from tiering.stores.mongo.server.connection import STAGING_PREFIX, UNSAVED_DATABASES, is_staging_name, split_namespace
from tiering.stores.mongo.server.entries import OplogEntry, nested_operations, parse_entry

TRANSACTION_COMMANDS = ("applyOps", "commitTransaction", "abortTransaction")
IGNORED_COMMANDS = ("dbCheck", "importCollection", "setMultikeyMetadata", "upgradeDowngradeViewlessTimeseries")
"""The last two change only an index's internal metadata, and the format of a time series collection."""

COLLECTION_COMMANDS = (
    "create", "drop", "collMod", "createIndexes", "startIndexBuild", "commitIndexBuild", "abortIndexBuild",
    "dropIndexes", "deleteIndexes",
)  # fmt: skip
"""The MongoDB commands in the oplog whose first field names a collection, as in `{"drop": "orders"}`."""

_KNOWN_COMMANDS = (*TRANSACTION_COMMANDS, *IGNORED_COMMANDS, *COLLECTION_COMMANDS, "dropDatabase", "renameCollection")
_KNOWN_KINDS = ("i", "u", "d", "n")
_KIND_FIELD = b"\x02op\0"
_COMMAND_NAMESPACE = b".$cmd\0"
_KNOWN_KIND_VALUES = tuple(b"\2\0\0\0%s\0" % kind.encode() for kind in _KNOWN_KINDS)


def command_name(entry: OplogEntry) -> str:
    """Return the name of the command, such as `create` or `drop`, that an oplog entry records."""
    return next(iter(entry.change), b"").decode()


def find_replay_obstacle(raw: bytes) -> str | None:
    """Return why a restore could not replay a raw oplog entry, or None if it could.

    Entries that write a single document are accepted without being parsed.
    """
    if raw.startswith(_KNOWN_KIND_VALUES, raw.find(_KIND_FIELD) + len(_KIND_FIELD)) and _COMMAND_NAMESPACE not in raw:
        return None
    return next(filter(None, map(describe_unknown, operations_of(parse_entry(raw)))), None)


def describe_unknown(entry: OplogEntry) -> str | None:
    """Describe an operation that replay does not support; return None if it is supported or affects no user data."""
    if entry.kind in _KNOWN_KINDS or entry.database in UNSAVED_DATABASES:
        return None
    if entry.kind != "c":
        return f"an entry of the type {entry.kind!r} on {entry.namespace} cannot be replayed"
    if command_name(entry) in _KNOWN_COMMANDS or entry.namespace == "admin.$cmd":
        return None
    return f"the command {command_name(entry)} on {entry.database} cannot be replayed"


def is_staging_write(raw: bytes) -> bool:
    """Return whether a raw oplog entry writes only to the staging collections of a restore."""
    if STAGING_PREFIX.encode() not in raw:
        return False
    namespaces = {operation.namespace for operation in operations_of(parse_entry(raw))}
    return all(is_staging_name(split_namespace(namespace)[1]) for namespace in namespaces)


def operations_of(entry: OplogEntry) -> Iterator[OplogEntry]:
    """Yield the operations of an `applyOps`, or else the entry itself."""
    if entry.kind == "c" and command_name(entry) == "applyOps":
        for operation in nested_operations(entry, entry.change[b"applyOps"]):
            yield from operations_of(operation)
    else:
        yield entry
