"""Refuse an HTTP answer whose headers were cut off.

Python's client takes the end of a connection for the end of the headers. S3 says much by leaving things out: such an
answer would describe an object without its class, lock or metadata, or an empty listing.
"""

from __future__ import annotations

from http.client import HTTPResponse, RemoteDisconnected
from typing import IO, Any

from botocore import awsrequest
from typing_extensions import override


def demand_whole_headers(client: Any) -> None:
    """Let a botocore client treat such an answer as a lost connection, which it tries again."""
    client._endpoint.http_session._pool_classes_by_scheme.update(http=_Pool, https=_TlsPool)


class _WholeLines:
    def __init__(self, source: IO[bytes]) -> None:
        self._source, self.close = source, source.close

    def readline(self, limit: int = -1) -> bytes:
        line = self._source.readline(limit)
        if not line.endswith(b"\n"):
            raise RemoteDisconnected("the answer ends within its headers")
        return line


class _Answer(HTTPResponse):
    fp: Any

    @override
    def begin(self) -> None:
        source, self.fp = self.fp, _WholeLines(self.fp)
        try:
            super().begin()
        finally:
            self.fp = self.fp and source  # None: it was closed meanwhile


class _Pool(awsrequest.AWSHTTPConnectionPool):  # type: ignore[misc]
    class ConnectionCls(awsrequest.AWSHTTPConnection):  # type: ignore[misc]
        response_class = _Answer


class _TlsPool(awsrequest.AWSHTTPSConnectionPool):  # type: ignore[misc]
    class ConnectionCls(awsrequest.AWSHTTPSConnection):  # type: ignore[misc]
        response_class = _Answer
