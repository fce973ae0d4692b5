"""Tail a server's oplog: every majority-committed entry since a position, as raw BSON, in order.

One tailable cursor is enough. Writes commit out of timestamp order, but a forward oplog cursor never reads past an
entry that is still uncommitted (mongodb/mongo, src/mongo/db/storage/README.md, "Oplog Visibility"), and a cursor that
the oplog's truncation overtakes fails instead of skipping entries.
"""

from __future__ import annotations

import time

from pymongo import CursorType

from tiering.errors import StoreUnavailable, TransientError
from tiering.stores.bson.batches import RawBatch
from tiering.stores.mongo.errors import mapped
from tiering.stores.mongo.remove import raw
from tiering.stores.mongo.server.connection import MongoServer, timestamp_of
from tiering.stores.mongo.server.entries import OplogPosition, positions

AWAIT_MS = 100

RawEntry = tuple[OplogPosition, bytes]


class OplogCursor:
    """A tailable cursor on the oplog, from a position on; for one thread.

    Attributes:
        through: every entry up to this position has been returned.
        has_all: the last request returned no further entry.
    """

    def __init__(self, server: MongoServer, since: OplogPosition) -> None:
        self._name = server.name
        query = {"ts": {"$gte": timestamp_of(since)}}
        self._cursor = server.oplog().find_raw_batches(query, cursor_type=CursorType.TAILABLE_AWAIT)
        self._cursor.max_await_time_ms(AWAIT_MS)
        self.through = since.preceding
        self.has_all = False

    def __enter__(self) -> OplogCursor:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the cursor."""
        with mapped("close", self._name):
            self._cursor.close()

    def take(self, seconds: float, bytes_max: int = 16 << 20) -> list[RawEntry]:
        """Return the entries that arrive within `seconds`, making at least one request.

        Raises:
            StoreUnavailable: the server or the cursor is gone; open a new one. Entries received before that are
                returned first, because the server may never come back.
        """
        entries: list[RawEntry] = []
        deadline, size = time.monotonic() + seconds, 0
        while True:
            try:
                batch = self._next()
            except TransientError:
                if not entries:
                    raise
                self.close()  # the next call raises
                return entries
            self.has_all = batch is None
            if batch is not None:
                entries += zip(positions(batch), batch.documents(), strict=True)
                size += batch.size_bytes
                self.through = entries[-1][0]
            if size >= bytes_max or time.monotonic() >= deadline:
                return entries

    def _next(self) -> RawBatch | None:
        with mapped("read oplog", self._name):
            data = next(raw(self._cursor), b"")
        if not data and not self._cursor.alive:
            raise StoreUnavailable("read oplog", self._name, "the cursor was closed")
        return RawBatch.from_bytes(data) if data else None
