"""An fsspec file system through which DuckDB reads the lake. It has only the files that were added to it."""

from __future__ import annotations

import json
import threading
from datetime import UTC, datetime
from typing import Any

from fsspec import AbstractFileSystem

from tiering import errors
from tiering.lifecycle.integrity import BlockCache, CheckedFile
from tiering.stores.ledger.object_checks import LiveObject
from tiering.stores.opening import Stores

_WRITTEN_AT = datetime(2000, 1, 1, tzinfo=UTC)


class BucketFiles(AbstractFileSystem):  # type: ignore[misc]
    """A read-only file system of `CheckedFile`s, for the URLs of one scheme."""

    cachable = False

    def __init__(self, protocol: str) -> None:
        super().__init__()
        self.protocol = protocol
        self._files: dict[str, CheckedFile] = {}
        self._cache = BlockCache()

    def add(self, stores: Stores, file: LiveObject) -> None:
        """Make a lake file readable."""
        self._files[file.location] = CheckedFile(stores, file, self._cache)

    def clear(self) -> None:
        """Forget all files, and their cached bytes."""
        self._files = {}
        self._cache = BlockCache()

    def glob(self, path: str, **_: Any) -> list[str]:
        """Return `[path]` without expanding wildcards, because queries always list their files explicitly."""
        return [path]

    def info(self, path: str, **_: Any) -> dict[str, Any]:
        """Return a file's recorded size, in the format that fsspec expects."""
        return {"name": path, "type": "file", "size": self._find(path).size}

    def modified(self, path: str) -> datetime:  # noqa: ARG002
        """Return a fixed time, because a lake file never changes."""
        return _WRITTEN_AT

    def open(self, path: str, *_: Any, **__: Any) -> _OpenObject:
        """Open a file for reading."""
        return _OpenObject(self._find(path), path)

    def _find(self, path: str) -> CheckedFile:
        if path not in self._files:
            raise FileNotFoundError(path)
        return self._files[path]


class _OpenObject:
    """A file opened for reading, with a separate position for each thread.

    DuckDB's threads may share a handle, and each seeks before it reads.
    """

    def __init__(self, file: CheckedFile, path: str) -> None:
        self._file = file
        self._path = path
        self._positions: dict[int, int] = {}

    def seek(self, position: int) -> None:
        self._positions[threading.get_ident()] = position

    def tell(self) -> int:
        return self._positions.get(threading.get_ident(), 0)

    def read(self, length: int) -> bytes:
        begin = self.tell()
        try:
            data = self._file.read(begin, begin + length)
        except errors.TieringError as exc:
            # DuckDB passes on only the text of an exception, from which `duck.map_errors` builds the error again.
            cause = exc.cause if self._path in exc.cause else f"{self._path}: {exc.cause}"
            raise ConnectionError(json.dumps({"kind": type(exc).__name__, "cause": cause, "hint": exc.hint})) from exc
        self.seek(begin + len(data))
        return data

    def close(self) -> None:
        self._positions.clear()
