"""A wrapper that opens a MongoDB client on first use, and reopens the client when necessary.

The client is reopened when its password is rotated, or when all replica set members have changed address.
"""

from __future__ import annotations

import threading
import weakref
from contextlib import suppress
from typing import Any

import pymongo
from pydantic import SecretStr
from pymongo import MongoClient
from pymongo.collection import Collection
from pymongo.database import Database
from pymongo.errors import OperationFailure, PyMongoError

from tiering.model.secret import LiveSecret
from tiering.stores.login import log_in
from tiering.stores.mongo.commands import CommandWatcher
from tiering.stores.mongo.errors import (
    bad_url_error,
    has_lost_replica_set,
    is_login_refused,
    known_members,
    missing_url_error,
)

LOGIN_SECONDS = 1.0


def mean_document_bytes(collection: Collection[Any]) -> int:
    """Return a collection's mean document size in bytes, or 0 if it is empty or its statistics cannot be read.

    Callers use the size to choose how many documents a cursor fetches at once. That matters because a 16 MiB batch
    takes about 100 MB of memory in the driver.
    """
    with suppress(OperationFailure):
        return int(collection.database.command("collStats", collection.name).get("avgObjSize", 0))
    return 0


def majority_quorum(database: Database[Any]) -> dict[str, Any]:
    """Return the option with which `createIndexes` waits for a majority, and not for every voting member.

    A standalone server rejects the option.
    """
    hello = database.command("hello")
    return {"commitQuorum": "majority"} if "setName" in hello or hello.get("msg") == "isdbgrid" else {}


class LazyClient:
    """Creates a MongoDB client on first use, and recreates it when its password or its replica set changes.
    Thread-safe.

    `name` identifies the server in error messages, and `options` are passed to pymongo. With `is_watched`, commands
    that make no progress are stopped.
    """

    def __init__(self, url: SecretStr, name: str, *, is_watched: bool = False, **options: Any) -> None:
        self._is_watched = is_watched
        self._url = url
        self._name = name
        self._options = options
        self._lock = threading.Lock()
        self._opened: tuple[str, MongoClient[dict[str, Any]]] | None = None
        self._seeds: frozenset[object] = frozenset()

    def get(self) -> MongoClient[dict[str, Any]]:
        """Return the MongoDB client, creating it if necessary. Clients that were returned before a password change stay
        usable.

        Raises:
            SettingsError: the URL is missing or malformed.
        """
        with self._lock:
            url = self._url.get_secret_value()
            if not url:
                raise missing_url_error(self._name)
            if self._opened is None or self._opened[0] != url or has_lost_replica_set(self._opened[1], self._seeds):
                self._opened = self._open()
            return self._opened[1]

    def close(self) -> None:
        """Close idle connections; the next use opens it again."""
        with self._lock:
            if self._opened is not None:
                self._opened[1].close()
                self._opened = None

    def _open(self) -> tuple[str, MongoClient[dict[str, Any]]]:
        if isinstance(self._url, LiveSecret):
            with suppress(OperationFailure):  # raised again on first use
                return log_in(self._url, self._log_in, is_login_refused)
        return self._create_client()

    def _log_in(self) -> tuple[str, MongoClient[dict[str, Any]]]:
        url, client = self._create_client()
        try:
            with pymongo.timeout(LOGIN_SECONDS):
                client.admin.command("ping")
        except OperationFailure:
            client.close()
            raise
        except PyMongoError:
            pass  # the server is unreachable; raised again on first use
        return url, client

    def _create_client(self) -> tuple[str, MongoClient[dict[str, Any]]]:
        url = self._url.get_secret_value()
        watchers = [CommandWatcher()] if self._is_watched else []
        try:
            client = MongoClient[dict[str, Any]](url, connect=False, event_listeners=watchers, **self._options)
        except PyMongoError, ValueError:
            raise bad_url_error(self._name) from None
        self._seeds = known_members(client)
        for watcher in watchers:
            watcher.client = weakref.ref(client)
        return url, client
