"""A TCP proxy that simulates the link between two regions: `relay.py FILE`. Uses only the standard library.

FILE is a control file, which is reloaded when it changes. It specifies the routes, the latency, and whether the link is
cut. A cut link neither forwards data nor closes connections, like a broken cable.

A MongoDB replica set knows its primary by one of this proxy's ports. On such a port, only connections from other
members of the set are delayed or cut. The primary also connects to that port, to recognize itself in the configuration,
and so do drivers that discover the set. Those connections are left alone, because they do not cross between regions.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from functools import partial
from typing import Any

POLL_SECONDS = 0.05
MEMBER_HANDSHAKE = b"internalClient"
"""A field of the first message that one replica set member sends to another."""


class PortRelay:
    """Forwards traffic between pairs of loopback ports."""

    def __init__(self, file: str) -> None:
        self._file = file
        self._seen = 0
        self._delay_seconds = 0.0
        self._connected = asyncio.Event()
        self._servers: dict[int, Any] = {}
        self._targets: dict[int, int] = {}
        self._mongo_ports: list[int] = []

    async def run(self) -> None:
        """Serve, and reload the control file whenever it changes."""
        while True:
            if (modified_ns := os.stat(self._file).st_mtime_ns) != self._seen:
                self._seen = modified_ns
                with open(self._file) as file:
                    await self._configure(json.load(file))
            await asyncio.sleep(POLL_SECONDS)

    async def _configure(self, control: dict[str, Any]) -> None:
        self._delay_seconds = control["delay_ms"] / 1000
        (self._connected.clear if control["is_cut"] else self._connected.set)()
        self._mongo_ports = control.get("mongo_ports", [])
        for port, target in control["ports"]:
            self._targets[port] = target
            if port not in self._servers:
                self._servers[port] = await asyncio.start_server(partial(self._serve, port=port), "127.0.0.1", port)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
        try:
            handshake = await _read_mongo_message(reader) if port in self._mongo_ports else b""
            is_remote = not handshake or MEMBER_HANDSHAKE in handshake
            if is_remote:
                await self._connected.wait()
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", self._targets[port])
        except OSError, EOFError:
            writer.close()
            return
        target_writer.write(handshake)
        directions = self._forward(reader, target_writer, is_remote), self._forward(target_reader, writer, is_remote)
        await asyncio.gather(*directions, return_exceptions=True)

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_remote: bool) -> None:
        """Forward each chunk, and finally the EOF, in order and after the delay."""
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(64)

        async def deliver() -> None:
            while True:
                due_at, data = await in_flight.get()
                if is_remote:
                    if (pause := due_at - time.monotonic()) > 0:
                        await asyncio.sleep(pause)
                    await self._connected.wait()
                if not data:
                    writer.close()
                    return
                writer.write(data)
                await writer.drain()

        delivery = asyncio.create_task(deliver())
        try:
            while data := await reader.read(1 << 16):
                await in_flight.put((time.monotonic() + self._delay_seconds, data))
        except OSError:
            pass  # a reset connection is forwarded as EOF
        await in_flight.put((time.monotonic() + self._delay_seconds, b""))
        await delivery


async def _read_mongo_message(reader: asyncio.StreamReader) -> bytes:
    """Read one length-prefixed message of MongoDB's wire protocol, or the first 64 KiB of a longer one."""
    length = await reader.readexactly(4)
    return length + await reader.readexactly(min(max(int.from_bytes(length, "little") - 4, 0), 1 << 16))


if __name__ == "__main__":
    asyncio.run(PortRelay(sys.argv[1]).run())
