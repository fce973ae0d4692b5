"""A proxy on loopback that delays each HTTP request, and counts requests and bytes. It buffers no body."""

from __future__ import annotations

import re
import socket
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from tests.support.servers.faulty_proxy import FaultyProxy

_CHUNK_BYTES = 256 << 10
_REQUEST_LINE = re.compile(rb"(GET|HEAD|PUT|POST|DELETE) /\S* HTTP/1\.1\r\n")
"""S3 clients do not pipeline, so a request always begins a chunk."""


class DistantProxy(FaultyProxy):
    def __init__(self, target_url: str, delay_seconds: float) -> None:
        self._delay_seconds = delay_seconds
        self._counts: Counter[str] = Counter()
        self._cut_until = 0.0
        self.on_request: Callable[[bytes], str] = lambda _: ""  # may name a counter for the request's bytes
        super().__init__(target_url)

    def counts(self) -> Counter[str]:
        """Return the number of `requests` so far, and the bytes that went `up` and `down`."""
        with self._lock:
            return self._counts.copy()

    def cut_for(self, seconds: float) -> None:
        """Break all connections, and each new one for this long."""
        self._cut_until = time.monotonic() + seconds
        self._cut_all()

    def _pump(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        counter = ""
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Nagle's algorithm would add its own delay
            while data := source.recv(_CHUNK_BYTES):
                if time.monotonic() < self._cut_until:
                    break
                is_request = direction == "up" and _REQUEST_LINE.match(data) is not None
                if is_request:
                    counter = self.on_request(data)
                with self._lock:
                    self._counts.update({direction: len(data), "requests": int(is_request)})
                    if counter:
                        self._counts[counter] += len(data)
                if is_request:
                    time.sleep(self._delay_seconds)
                sink.sendall(data)
        self._disconnect(source, sink)
