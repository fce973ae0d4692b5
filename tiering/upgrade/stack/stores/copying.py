"""Copy everything from an idle SecantusDB server to an empty MongoDB server, and compare the two.

The database `tiering_recovery` is left behind. The new server has a new oplog, so it begins a new backup history.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from pydantic import SecretStr

from tiering.embedded.errors import StackError
from tiering.embedded.mongo import USER
from tiering.errors import TieringError
from tiering.model.text import plural
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server import dump
from tiering.stores.mongo.server.connection import CollectionShape, MongoServer
from tiering.upgrade.readers.secantusdb_oplog import move_id_first

REPORT_SECONDS = 5.0
HINT = (
    "The stack still uses its old data, and the previous release of Tiering can still open it. See docs/upgrading.md."
)
_INDEX_METADATA = ("v", "ns", "entryFormat", "background")
"""Fields of an index description that describe the server, not the index."""


def copy_and_compare(source_url: SecretStr, target_url: SecretStr, report: Callable[[str], None]) -> str:
    """Copy all collections, views, indexes and users to another MongoDB server, verify them, and return a summary.

    Raises:
        StackError: The target server refused a write, or its contents differ from the source's.
    """
    with MongoServer(source_url, "SecantusDB") as source, MongoServer(target_url, "MongoDB") as target:
        try:
            shapes = sorted(source.collection_shapes(), key=lambda shape: shape.kind == "view")
            documents = sum(_copy_collection(source, target, shape, report) for shape in shapes)
            _compare_shapes(shapes, {shape.namespace: shape for shape in target.collection_shapes()})
            _copy_users(source, target, report)
        except StackError:
            raise
        except TieringError as exc:
            raise StackError("migrate", exc.subject, f"{exc.operation}: {exc.cause}", HINT) from exc
    indexes = plural(sum(len(shape.indexes) for shape in shapes), "index", "indexes")
    return f"{plural(documents, 'document')} in {plural(len(shapes), 'collection')} with {indexes}"


def _copy_collection(
    source: MongoServer, target: MongoServer, shape: CollectionShape, report: Callable[[str], None]
) -> int:
    namespace = shape.namespace
    copied_count = 0
    reported_at = time.monotonic()
    dump.create_collection(target, namespace, shape.options)
    if shape.kind == "view":
        return 0
    for batch in dump.read_documents(source, namespace):
        dump.insert_documents(target, namespace, batch)
        copied_count += len(batch)
        if time.monotonic() - reported_at > REPORT_SECONDS:
            report(f"{namespace}: {copied_count:,} documents copied")
            reported_at = time.monotonic()
    # Before the indexes are built: a TTL index starts deleting at once.
    expected = _collection_digest(source, namespace)
    actual = _collection_digest(target, namespace)
    if expected != actual:
        cause = (
            f"the copy differs from the original in count or contents: it has {actual[0]:,} documents, and the "
            f"original has {expected[0]:,}"
        )
        raise StackError("migrate", namespace, cause, HINT)
    dump.create_indexes(target, namespace, shape.indexes, shape.options)
    dump.set_late_options(target, namespace, shape.options)
    return copied_count


def _collection_digest(server: MongoServer, namespace: str) -> tuple[int, int]:
    """Return a collection's document count and an order-independent checksum, the sum of their SHA-256 hashes."""
    count = total = 0
    for document in _normalized_documents(server, namespace):
        count = count + 1
        total = total + int.from_bytes(hashlib.sha256(document).digest())
    return count, total


def _normalized_documents(server: MongoServer, namespace: str) -> Iterator[bytes]:
    """Yield raw documents with `_id` first, where MongoDB always stores it."""
    for batch in dump.read_documents(server, namespace):
        yield from map(move_id_first, batch.documents())


def _compare_shapes(expected: list[CollectionShape], actual: Mapping[str, CollectionShape]) -> None:
    for shape in expected:
        copy = actual.get(shape.namespace)
        if copy is None or copy.kind != shape.kind or not _contains_options(copy.options, shape.options):
            raise StackError(
                "migrate",
                shape.namespace,
                "the copy is missing or has other options than the original collection",
                HINT,
            )
        indexes = {index["name"]: index for index in copy.indexes}
        for index in shape.indexes:
            if not _is_same_index(indexes.get(index["name"]), index):
                raise StackError(
                    "migrate", shape.namespace, f"the copy of index {index['name']} differs from the original", HINT
                )


def _is_same_index(copy: Mapping[str, Any] | None, index: Mapping[str, Any]) -> bool:
    if copy is None:
        return False
    has_same_key = list(copy["key"].items()) == list(index["key"].items())
    options = {name: value for name, value in index.items() if name not in ("key", *_INDEX_METADATA)}
    return has_same_key and _contains_options(copy, options)


def _contains_options(actual: Any, expected: Any) -> bool:
    """Compare options, allowing for the defaults that MongoDB adds (to a collation) or omits (`unique: false`)."""
    if isinstance(expected, Mapping) and isinstance(actual, Mapping):
        return all(_contains_options(actual.get(name, False), value) for name, value in expected.items())
    return bool(actual == expected)


def _copy_users(source: MongoServer, target: MongoServer, report: Callable[[str], None]) -> None:
    """Copy the logins that applications created, with their password hashes and roles."""
    with map_errors("copy", "users"):
        for database in {"admin", *source.databases()}:
            for role in source.database(database).command("rolesInfo", 1, showPrivileges=True)["roles"]:
                definition = {name: role[name] for name in ("role", "db", "privileges", "roles")}
                target.collection("admin.system.roles").insert_one({"_id": f"{database}.{role['role']}", **definition})
            for user in source.database(database).command("usersInfo", 1, showCredentials=True)["users"]:
                if (database, user["user"]) != ("admin", USER):
                    login = {name: user[name] for name in ("user", "db", "credentials", "roles")}
                    target.collection("admin.system.users").insert_one({"_id": f"{database}.{user['user']}", **login})
                    report(f"user {user['user']} of {database} copied")
