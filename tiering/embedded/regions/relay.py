"""The line between two regions, as a program of its own: `relay.py FILE`. It needs nothing but Python.

The file says which ports lead where, how long a byte takes, and whether the line is cut: then it neither passes
anything on nor hangs up, as a broken cable does. It is read again whenever it changes.

A MongoDB primary is known to its replica set by a port of the link. On such a port only connections of other members
are delayed and cut. The primary also connects to it, to find itself in the configuration, and so do drivers that
discover the set: neither crosses from one region to the other.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from functools import partial
from typing import Any

LOOK_SECONDS = 0.05
MEMBER_HANDSHAKE = b"internalClient"
"""A field of the first message that one replica set member sends to another."""


class Relay:
    """Passes bytes on between pairs of ports on loopback."""

    def __init__(self, file: str) -> None:
        self._file, self._seen = file, 0
        self._delay_seconds = 0.0
        self._whole = asyncio.Event()
        self._servers: dict[int, Any] = {}
        self._targets: dict[int, int] = {}
        self._mongo_ports: list[int] = []

    async def run(self) -> None:
        """Listen, and follow the file."""
        while True:
            if (changed := os.stat(self._file).st_mtime_ns) != self._seen:
                self._seen = changed
                with open(self._file) as file:
                    await self._obey(json.load(file))
            await asyncio.sleep(LOOK_SECONDS)

    async def _obey(self, words: dict[str, Any]) -> None:
        self._delay_seconds = words["delay_ms"] / 1000
        (self._whole.clear if words["is_cut"] else self._whole.set)()
        self._mongo_ports = words.get("mongo_ports", [])
        for port, target in words["ports"]:
            self._targets[port] = target
            if port not in self._servers:
                self._servers[port] = await asyncio.start_server(partial(self._serve, port=port), "127.0.0.1", port)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
        try:
            first = await _read_mongo_message(reader) if port in self._mongo_ports else b""
            is_remote = not first or MEMBER_HANDSHAKE in first
            if is_remote:
                await self._whole.wait()
            back, forth = await asyncio.open_connection("127.0.0.1", self._targets[port])
        except (OSError, EOFError):
            writer.close()
            return
        forth.write(first)
        directions = self._pass(reader, forth, is_remote), self._pass(back, writer, is_remote)
        await asyncio.gather(*directions, return_exceptions=True)

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_remote: bool) -> None:
        """Deliver each piece when it is due, in order; an end is delivered as well."""
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(64)

        async def deliver() -> None:
            while True:
                due, data = await under_way.get()
                if is_remote:
                    if (pause := due - time.monotonic()) > 0:
                        await asyncio.sleep(pause)
                    await self._whole.wait()
                if not data:
                    writer.close()
                    return
                writer.write(data)
                await writer.drain()

        delivery = asyncio.create_task(deliver())
        try:
            while data := await reader.read(1 << 16):
                await under_way.put((time.monotonic() + self._delay_seconds, data))
        except OSError:
            pass  # the other side is gone: that is its end
        await under_way.put((time.monotonic() + self._delay_seconds, b""))
        await delivery


async def _read_mongo_message(reader: asyncio.StreamReader) -> bytes:
    """Read one message of MongoDB's wire protocol, which begins with its length; of a long one, the first 64 KiB."""
    length = await reader.readexactly(4)
    return length + await reader.readexactly(min(max(int.from_bytes(length, "little") - 4, 0), 1 << 16))


if __name__ == "__main__":
    asyncio.run(Relay(sys.argv[1]).run())
