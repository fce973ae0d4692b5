"""A size-limited cache of encrypted backup objects, so that verifying a backup need not download an object twice."""

from __future__ import annotations

import threading
from collections.abc import Callable

CACHE_BYTES = 32 << 20


class ObjectCache:
    """Caches the backup objects that are downloaded first, until the cache is full. Thread-safe.

    Nothing is evicted, because a verification rereads mainly the objects that it began with, such as a backup's table
    of contents.
    """

    def __init__(self, size_bytes_max: int = CACHE_BYTES) -> None:
        self._free_bytes = size_bytes_max
        self._bodies: dict[str, bytes] = {}
        self._loading: set[str] = set()
        self._changed = threading.Condition()

    def load(self, name: str, download: Callable[[], bytes]) -> bytes:
        """Return an object, which is downloaded unless it is cached."""
        with self._changed:
            # The read-ahead of a stream that was closed may still be loading it.
            self._changed.wait_for(lambda: name not in self._loading)
            if name in self._bodies:
                return self._bodies[name]
            self._loading.add(name)
        body = b""
        try:
            body = download()
            return body
        finally:
            with self._changed:
                if 0 < len(body) <= self._free_bytes:
                    self._bodies[name] = body
                    self._free_bytes -= len(body)
                self._loading.remove(name)
                self._changed.notify_all()
