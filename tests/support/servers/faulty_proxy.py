"""A TCP proxy on loopback that breaks connections, or responds in place of the server, on demand."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from urllib.parse import urlsplit

_CHUNK_BYTES = 16 << 10


@dataclass
class Fault:
    """Cut the stream `up` to or `down` from the server after some bytes, or send a canned response."""

    direction: str = "up"
    after_bytes: int = 0
    answer: bytes = b""
    times: int = 1_000_000
    struck: int = 0


class FaultyProxy:
    """Forwards to one server. Clients connect to `url`."""

    def __init__(self, target_url: str) -> None:
        self.lead_to(target_url)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self.held_up: dict[bytes, float] = {}  # data containing these bytes is delayed by this many seconds
        self.before: dict[bytes, Callable[[], object]] = {}  # called once, before data containing these bytes passes
        self.sent: list[bytes] | None = None  # if a list, it collects what clients send
        self._fault: Fault | None = None
        self._passed = {"up": 0, "down": 0}
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def lead_to(self, target_url: str) -> None:
        """Send new connections to another server, like a DNS change. Open connections stay."""
        address = urlsplit(target_url)
        self._target = (address.hostname or "", address.port or 80)

    @contextmanager
    def fault(self, fault: Fault) -> Iterator[Fault]:
        """Inject the fault while the body runs. Existing connections are closed first."""
        self._cut_all()
        with self._lock:
            self._fault = fault
            self._passed = {"up": 0, "down": 0}
        try:
            yield fault
        finally:
            with self._lock:
                self._fault = None
            self._cut_all()

    def close(self) -> None:
        self._listener.close()
        self._cut_all()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            server = socket.create_connection(self._target)
            with self._lock:
                self._open |= {client, server}
            for source, sink, direction in ((client, server, "up"), (server, client, "down")):
                threading.Thread(target=self._pump, args=(source, sink, direction), daemon=True).start()

    def _pump(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(_CHUNK_BYTES):
                if self.sent is not None and direction == "up":
                    self.sent.append(data)
                for words, seconds in self.held_up.items():
                    threading.Event().wait(seconds if words in data else 0)
                for words in list(self.before):
                    if words in data and (action := self.before.pop(words, None)):  # another connection may be first
                        action()
                if (passing := self._passing(direction, len(data))) < len(data):
                    answer = self._fault.answer if self._fault else b""
                    if answer:
                        source.sendall(answer)
                    else:
                        sink.sendall(data[:passing])
                    break
                sink.sendall(data)
        self._disconnect(source, sink)

    def _disconnect(self, *ends: socket.socket) -> None:
        for end in ends:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()
            with self._lock:
                self._open.discard(end)

    def _passing(self, direction: str, count: int) -> int:
        """Return how many of the next bytes may pass."""
        with self._lock:
            fault = self._fault
            if fault is None or fault.direction != direction or fault.struck >= fault.times:
                return count
            left = fault.after_bytes - self._passed[direction]
            self._passed[direction] += count
            if count <= left:
                return count
            self._passed[direction] = 0
            fault.struck += 1
            return left

    def _cut_all(self) -> None:
        with self._lock:
            ends = list(self._open)
        for end in ends:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


class CountingProxy(FaultyProxy):
    """Counts the bytes that the server sends, and injects no `Fault`."""

    downloaded_bytes = 0

    def _passing(self, direction: str, count: int) -> int:
        if direction == "down":
            with self._lock:
                self.downloaded_bytes += count
        return count


def http_answer(status: str, code: str = "", message: str = "") -> bytes:
    """Build an S3 error response."""
    body = f"<?xml version='1.0'?><Error><Code>{code}</Code><Message>{message}</Message></Error>" if code else ""
    head = f"HTTP/1.1 {status}\r\nContent-Type: application/xml\r\nContent-Length: {len(body)}\r\n"
    return f"{head}Connection: close\r\n\r\n{body}".encode()
