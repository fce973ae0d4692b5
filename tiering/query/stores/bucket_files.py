"""An fsspec file system that lets DuckDB read Parquet files through Tiering's own client of the store.

It is used if DuckDB's own S3 client, the extension httpfs, is not installed. It is also used with temporary
credentials, because httpfs cannot renew them during a long query, for Azure, and for a lake that a drill has
restored to a directory.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import cache
from typing import Any

from fsspec import AbstractFileSystem

from tiering import errors
from tiering.stores.ports import Bucket


@contextmanager
def _as_connection_error(path: str) -> Iterator[None]:
    """Re-raise a TieringError as a ConnectionError whose message is JSON, which `duck.map_errors` reads.

    DuckDB passes on only the text of an exception.
    """
    try:
        yield
    except errors.TieringError as exc:
        failure = {"kind": type(exc).__name__, "cause": f"HTTP request for '{path}': {exc.cause}", "hint": exc.hint}
        raise ConnectionError(json.dumps(failure)) from exc


class BucketFiles(AbstractFileSystem):  # type: ignore[misc]
    """A read-only fsspec file system for one bucket. Objects never change, so their sizes are cached."""

    cachable = False

    def __init__(self, objects: Bucket) -> None:
        super().__init__()
        self.protocol = objects.location("").partition(":")[0]
        self._objects = objects
        self._stat = cache(objects.stat)

    def glob(self, path: str, **_: Any) -> list[str]:
        """Return `[path]` without expanding wildcards, because queries always list their files explicitly."""
        return [path]

    def info(self, path: str, **_: Any) -> dict[str, Any]:
        """Return an S3 object's size and modification time, in the format that fsspec expects."""
        with _as_connection_error(path):
            stat = self._stat(self._objects.key(path))
        return {"name": path, "type": "file", "size": stat.size, "modified": stat.modified_at}

    def modified(self, path: str) -> datetime:
        """Return when an object was written."""
        modified_at: datetime = self.info(path)["modified"]
        return modified_at

    def open(self, path: str, *_: Any, **__: Any) -> _OpenObject:
        """Open an object for reading."""
        return _OpenObject(self._objects, path, self.info(path)["size"])


class _OpenObject:
    """An S3 object opened for reading, with a separate file position for each thread.

    DuckDB's threads may share a handle, and each seeks before it reads.
    """

    def __init__(self, objects: Bucket, path: str, size: int) -> None:
        self._objects = objects
        self._path = path
        self._size = size
        self._positions: dict[int, int] = {}

    def seek(self, position: int) -> None:
        self._positions[threading.get_ident()] = position

    def tell(self) -> int:
        return self._positions.get(threading.get_ident(), 0)

    def read(self, length: int) -> bytes:
        begin = self.tell()
        with _as_connection_error(self._path):
            data = self._objects.read_range(self._objects.key(self._path), begin, min(begin + length, self._size))
        self.seek(begin + len(data))
        return data

    def close(self) -> None:
        self._positions.clear()
