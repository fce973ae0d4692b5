"""Read and write PostgreSQL protocol messages on a client's socket, with size limits and deadlines.

This is part of the lake service, the server through which PostgreSQL reads the Parquet files on S3.
"""

from __future__ import annotations

import socket
import ssl
import time
from contextlib import suppress

from tiering.lake_service.plan.wire import Refusal, SqlState

_PIECE_BYTES = 1 << 16
_TCP_OPTIONS = {"TCP_NODELAY": 1, "TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 3}


class Channel:
    """A client's socket, with buffered writes and a deadline for all I/O.

    Methods raise OSError if the client has disconnected or the deadline has passed. Reads are not buffered, so no bytes
    are consumed ahead of the TLS handshake.
    """

    def __init__(self, client: socket.socket) -> None:
        self._socket = client
        self._deadline = 0.0
        self._output = bytearray()

    def tune(self) -> None:
        """Enable TCP_NODELAY so that replies are sent at once, and keepalives so that a dead host is detected."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            if hasattr(socket, name):
                self._socket.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def allow_seconds(self, seconds: float) -> None:
        """Set the deadline for all subsequent reads and writes to `seconds` from now."""
        self._deadline = time.monotonic() + seconds

    def start_tls(self, context: ssl.SSLContext) -> None:
        """Perform the TLS handshake, after which all traffic is encrypted."""
        self._socket = context.wrap_socket(self._timed_socket(), server_side=True, do_handshake_on_connect=False)
        self._socket.do_handshake()

    def receive(self, size: int) -> bytes:
        """Read exactly `size` bytes."""
        content = bytearray()
        while len(content) < size:
            if not (piece := self._timed_socket().recv(min(size - len(content), _PIECE_BYTES))):
                raise ConnectionResetError("the client has closed the connection")
            content += piece
        return bytes(content)

    def skip(self, size: int) -> None:
        """Read a number of bytes without keeping them."""
        for offset in range(0, size, _PIECE_BYTES):
            self.receive(min(size - offset, _PIECE_BYTES))

    def receive_size(self, size_max: int) -> int:
        """Read the size of a message's body. Raises Refusal if it is too large."""
        size = int.from_bytes(self.receive(4)) - 4
        if not 0 <= size <= size_max:
            raise Refusal(
                SqlState.LIMIT_EXCEEDED, f"the client sent a message of {size:,} bytes, and the limit is {size_max:,}"
            )
        return size

    def write(self, content: bytes | memoryview) -> None:
        """Buffer complete messages, and send everything if the buffer would exceed _PIECE_BYTES."""
        if len(self._output) + len(content) <= _PIECE_BYTES:
            self._output += content
        else:
            self.flush()
            self._timed_socket().sendall(content)

    def flush(self, content: bytes = b"") -> None:
        """Send the buffered messages, followed by `content`."""
        output = self._output + content
        self._output = bytearray()
        if output:
            self._timed_socket().sendall(output)

    def cut(self) -> None:
        """Shut down the connection. This may be called from any thread."""
        with suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # not SSLSocket's, which would turn TLS off

    def close(self) -> None:
        """Release the socket."""
        self._socket.close()

    def _timed_socket(self) -> socket.socket:
        if (seconds := self._deadline - time.monotonic()) <= 0:
            raise TimeoutError("timed out")
        self._socket.settimeout(seconds)
        return self._socket
