"""An HTTP response that fails if its headers are truncated.

`http.client` treats the end of the connection as the end of the headers. In an object store an absent header has
meaning, so such a response would describe an object without its storage class, lock or metadata, or an empty listing.
"""

from __future__ import annotations

from http.client import HTTPResponse, RemoteDisconnected
from typing import IO, Any, override


class _CompleteLines:
    def __init__(self, source: IO[bytes]) -> None:
        self._source = source
        self.close = source.close

    def readline(self, limit: int = -1) -> bytes:
        line = self._source.readline(limit)
        if not line.endswith(b"\n"):
            raise RemoteDisconnected("the response ends within its headers")
        return line


class StrictResponse(HTTPResponse):
    """Treats truncated headers as a lost connection."""

    fp: Any

    @override
    def begin(self) -> None:
        source = self.fp
        self.fp = _CompleteLines(self.fp)
        try:
            super().begin()
        finally:
            self.fp = self.fp and source  # None if it was closed in the meantime
