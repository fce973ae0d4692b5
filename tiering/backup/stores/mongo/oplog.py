"""Tail a server's oplog: every majority-committed entry since a position, as raw BSON, in order.

A single tailable cursor never misses an entry. Writes commit out of timestamp order, but a forward oplog cursor never
reads past an entry that is still uncommitted (mongodb/mongo, src/mongo/db/storage/README.md, "Oplog Visibility"). If
MongoDB truncates entries that the cursor has not read yet, the cursor fails instead of skipping them.
"""

from __future__ import annotations

import time

from pymongo import CursorType

from tiering.errors import StoreUnavailable, TransientError
from tiering.stores.bson.batches import RawBatch
from tiering.stores.hints import RETRY_HINT
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.remove import iter_raw_batches
from tiering.stores.mongo.server.connection import MongoServer, to_bson_timestamp
from tiering.stores.mongo.server.entries import entry_positions
from tiering.stores.mongo.server.position import OplogPosition

AWAIT_MS = 200

RawEntry = tuple[OplogPosition, bytes]


class OplogCursor:
    """A tailable cursor that reads MongoDB's oplog from a given position. Not thread-safe.

    Attributes:
        through: The position up to which every entry has been returned.
        has_all: Whether the cursor has caught up, meaning that the last request returned no entry.
    """

    def __init__(self, server: MongoServer, since: OplogPosition) -> None:
        self._name = server.name
        query = {"ts": {"$gte": to_bson_timestamp(since)}}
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
        with map_errors("close", self._name):
            self._cursor.close()

    def read_entries(self, seconds: float, bytes_max: int = 16 << 20) -> list[RawEntry]:
        """Return the entries that arrive within `seconds`, making at least one request.

        Raises:
            StoreUnavailable: the server or the cursor is gone; open a new one. Entries received before that are
                returned first, because the server may never come back.
        """
        entries: list[RawEntry] = []
        deadline = time.monotonic() + seconds
        size = 0
        while True:
            try:
                batch = self._next_batch()
            except TransientError:
                if not entries:
                    raise
                self.close()  # the next call raises
                return entries
            self.has_all = batch is None
            if batch is not None:
                entries += zip(entry_positions(batch), batch.documents(), strict=True)
                size += batch.size_bytes
                self.through = entries[-1][0]
            if size >= bytes_max or time.monotonic() >= deadline:
                return entries

    def _next_batch(self) -> RawBatch | None:
        with map_errors("read oplog", self._name):
            data = next(iter_raw_batches(self._cursor), b"")
        if not data and not self._cursor.alive:
            raise StoreUnavailable("read oplog", self._name, "the cursor was closed by the MongoDB server", RETRY_HINT)
        return RawBatch.from_bytes(data) if data else None
