"""Create, rename and drop MongoDB collections during a restore.

These helpers work around MongoDB's restrictions on database name case, capped collections and `system.js`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from tiering.errors import AlreadyExists, PermanentError, StoreUnavailable
from tiering.process.waiting import wait_while
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server import dump
from tiering.stores.mongo.server.connection import (
    ADMIN_DATABASE,
    FUNCTIONS,
    UNSAVED_DATABASES,
    MongoServer,
    split_namespace,
)
from tiering.stores.mongo.server.inventory import list_collections

_OTHER_CASE = re.compile(r"different case already have: \[(.+?)\] trying")
_RENAME_SECONDS = 60
_POLL_SECONDS = 0.05


class DatabaseCaseTaken(AlreadyExists):
    """Raised when a database cannot be created because a non-empty database has its name in another letter case."""


def collection_exists(server: MongoServer, namespace: str) -> bool:
    """Return whether a collection or view exists."""
    database, name = split_namespace(namespace)
    with map_errors("list collections", database):
        return bool(server.database(database).list_collection_names(filter={"name": name}))


def drop_if_exists(server: MongoServer, namespace: str) -> None:
    """Drop a collection or view if it exists. Safe even if the database exists only in another letter case."""
    if collection_exists(server, namespace):
        dump.drop(server, namespace)


def drop_database_if_empty(server: MongoServer, database: str) -> bool:
    """Drop a user database that has no collection or view, which frees its name. Return whether it was dropped."""
    if database in (ADMIN_DATABASE, *UNSAVED_DATABASES):
        return False
    if list_collections(server, database).keys() - {"system.views", "system.profile"}:
        return False
    dump.drop_database(server, database)
    return True


def create_collection(server: MongoServer, namespace: str, options: Mapping[str, Any]) -> None:
    """Create a collection or view; raise DatabaseCaseTaken if its database name clashes by letter case."""
    _despite_empty_database(server, lambda: dump.create_collection(server, namespace, options))


def move_collection(server: MongoServer, source: str, target: str, caps: Mapping[str, int]) -> None:
    """Rename a MongoDB collection, replacing any existing `target`. The source is kept until the target is complete.

    Within a database, this is an atomic rename. Across databases, the server copies the documents, so the size limits
    of a capped collection (`caps`) are lifted during the copy. `system.js` cannot be renamed, and is copied instead.
    """
    (source_database, source_name), (target_database, target_name) = map(split_namespace, (source, target))
    if FUNCTIONS in (source_name, target_name):
        drop_if_exists(server, target)
        create_collection(server, target, {})
        for batch in dump.read_documents(server, source):
            dump.insert_documents(server, target, batch)
        dump.drop(server, source)
        return
    is_copy_of_capped = bool(caps) and source_database != target_database
    if is_copy_of_capped:
        dump.set_caps(server, source, {limit: dump.LIFTED_CAPS[limit] for limit in caps})
    _despite_empty_database(server, lambda: dump.rename_collection(server, source, target))
    if is_copy_of_capped:
        dump.set_caps(server, target, caps)


def await_renames(server: MongoServer, name_part: str) -> None:
    """Wait until the server has finished renaming collections whose names contain `name_part`.

    The server completes a rename even if its client was killed.
    """
    pattern = {"$regex": re.escape(name_part)}
    is_rename = {"$or": [{"command.renameCollection": pattern}, {"command.to": pattern}]}
    pipeline: list[dict[str, object]] = [{"$currentOp": {}}, {"$match": is_rename}]
    with map_errors("list operations of", server.name):
        if wait_while(lambda: list(server.client.admin.aggregate(pipeline)), _RENAME_SECONDS, _POLL_SECONDS):
            raise StoreUnavailable(
                "wait for",
                server.name,
                "the MongoDB server is still renaming a collection",
                "Try again when the rename has finished.",
            )


def read_free_bytes(server: MongoServer) -> int | None:
    """Return the free space on the server's disk; None if the server does not report it."""
    try:
        with map_errors("query", server.name):
            stats = server.client.admin.command("dbStats")
    except PermanentError:
        return None
    return int(stats["fsTotalSize"] - stats["fsUsedSize"]) if stats.get("fsTotalSize", 0) > 0 else None


def _despite_empty_database(server: MongoServer, create: Callable[[], None]) -> None:
    """Run a command that may create a database, dropping an empty database that blocks the name.

    MongoDB does not list an empty database, but still refuses a name that differs from it only in case.
    """
    try:
        create()
    except PermanentError as exc:
        if not (other := _OTHER_CASE.search(exc.cause)):
            raise
        if not drop_database_if_empty(server, other[1]):
            cause = (
                f"the existing database {other[1]} has the same name except for upper and lower case, which MongoDB "
                "does not allow"
            )
            raise DatabaseCaseTaken(
                exc.operation,
                exc.subject,
                cause,
                "Move the collections of the existing database to a database with a different name.",
            ) from exc
        create()
