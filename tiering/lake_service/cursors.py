"""Manage the cursors that postgres_fdw opens in one session with the lake service, which reads Parquet files on S3.

Only a limited number of sessions may read from S3 at once, so a session must acquire a reader slot before it reads.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import pyarrow as pa

from tiering.lake_service.engines import EnginePool
from tiering.lake_service.limits import POLL_SECONDS, Cancellation, ServiceUsage, out_of_memory
from tiering.lake_service.plan import wire
from tiering.lake_service.plan.rows import encode_rows, joined_bytes
from tiering.lake_service.plan.statements import Declare, SetDepth, apply_probes
from tiering.lake_service.plan.wire import Refusal, SqlState
from tiering.lake_service.slices import Batches, SliceReader
from tiering.stores.opening import Stores

_ITEM_BYTES = 256
_STREAM_BYTES = 1 << 18
"""Memory estimates for each file, hint or column of a cursor, and for an open result outside DuckDB's limit."""


@dataclass(slots=True)
class _Cursor:
    declaration: Declare
    depth: int
    is_exhausted: bool = False
    batches: Batches | None = None
    pending_rows: pa.BinaryArray | None = None
    declaration_bytes: int = 0
    pending_bytes: int = 0


class SessionCursors:
    """One session's open cursors, by name. Methods raise Refusal for an unknown cursor or an exceeded limit."""

    def __init__(
        self, current_stores: Callable[[], Stores], usage: ServiceUsage, engines: EnginePool, cancellation: Cancellation
    ) -> None:
        self._current_stores = current_stores
        self._usage = usage
        self._engines = engines
        self._cancellation = cancellation
        self._cursors: dict[str, _Cursor] = {}
        self._reader: SliceReader | None = None
        self._role = ""
        self._held_bytes = 0
        self.depth = 0

    @property
    def is_lingering(self) -> bool:
        """Whether the session holds a reader slot although none of its cursors is in the middle of a read."""
        return self._reader is not None and not any(cursor.batches for cursor in self._cursors.values())

    def admit(self) -> SliceReader:
        """Wait until the session may read from S3, and return its reader. Raises Refusal if no slot becomes free in
        time.
        """
        if self._reader is None:
            stores = self._current_stores()
            deadline = time.monotonic() + self._usage.limits.wait_seconds
            while not self._usage.readers.acquire(self._role, POLL_SECONDS):
                self._cancellation.check()
                if time.monotonic() > deadline:
                    hint = "Retry, or raise TIERING_LAKE_SERVICE_READERS."
                    raise Refusal(SqlState.TOO_MANY_CONNECTIONS, "too many queries are reading cold rows", hint)
            self._reader = SliceReader(stores, self._usage, self._engines, self._cancellation)
        return self._reader

    def give_way(self) -> None:
        """Release the session's reader slot, unless a cursor is in the middle of a read. The cursors stay open."""
        if self._reader and self.is_lingering:
            self._reader.close(partial(self._usage.readers.release, self._role))
            self._reader = None

    def release(self) -> None:
        """Close all cursors, and release the session's reader slot."""
        for name in list(self._cursors):
            self.close(name)
        self.give_way()

    def set_depth(self, statement: SetDepth) -> None:
        """Track the client's transaction and savepoint depth, closing cursors on a rollback or at transaction end."""
        self.depth = statement.depth
        for name, cursor in list(self._cursors.items()):
            if cursor.depth > self.depth and statement.closes_cursors:
                self.close(name)
            cursor.depth = min(cursor.depth, self.depth)
        if not self.depth:
            self.release()

    def declare(self, declaration: Declare) -> None:
        """Open a cursor. Nothing is read until the first fetch."""
        self.close(declaration.cursor)
        if declaration.role != self._role:
            self.give_way()
        if self._reader is None:
            self._role = declaration.role
        size = _ITEM_BYTES * declaration.width + len(declaration.scan_id)
        if scan := declaration.scan:
            size += len(scan.dataset) + sum(_ITEM_BYTES + len(file.location) for file in scan.files)
        for hint in declaration.probe.hints if declaration.probe else ():
            size += _ITEM_BYTES + sum(map(sys.getsizeof, hint.texts))
        self._reserve(size)
        declaration = apply_probes(declaration, (cursor.declaration for cursor in self._cursors.values()))
        self._cursors[declaration.cursor] = _Cursor(declaration, self.depth, declaration_bytes=size)

    def rewind(self, name: str) -> None:
        """Return a cursor to its start."""
        cursor = self._find(name)
        self._forget_rows(cursor)
        if cursor.batches:
            cursor.batches.close()
        cursor.batches = None
        cursor.is_exhausted = False

    def close(self, name: str) -> None:
        """Close a cursor, if it is open."""
        if name in self._cursors:
            self.rewind(name)
            self._held_bytes -= self._cursors.pop(name).declaration_bytes

    def fetch(self, name: str, count: int) -> Iterator[bytes | memoryview]:
        """Yield the protocol messages for a cursor's next `count` rows. Fewer rows mean that the cursor has ended."""
        cursor = self._find(name)
        yield wire.row_description(cursor.declaration.width)
        try:
            while count and (rows := self._next_rows(cursor)) is not None:
                sent_rows = rows[:count]
                cursor.pending_rows = rows[count:]
                count -= len(sent_rows)
                self._usage.count(rows=len(sent_rows))
                yield joined_bytes(sent_rows)
        except BaseException:
            self.close(name)  # its next fetch would look like the end
            raise

    def _next_rows(self, cursor: _Cursor) -> pa.BinaryArray | None:
        if cursor.batches is None:
            if cursor.declaration.scan is None or cursor.is_exhausted:
                return None
            cursor.batches = self.admit().read(cursor.declaration.scan)
        while not cursor.pending_rows:
            self._forget_rows(cursor)
            if (batch := next(cursor.batches, None)) is None:
                cursor.batches = None
                cursor.is_exhausted = True
                return None
            size = 2 * batch.nbytes + _STREAM_BYTES  # the batch and its messages
            if batch.nbytes <= self._usage.limits.reader_bytes:
                # A row cannot be split, so one cursor at a time may hold a long one.
                size = min(size, self._usage.limits.reader_bytes // 6)
            self._reserve(size)
            cursor.pending_bytes = size
            cursor.pending_rows = encode_rows(batch)
        return cursor.pending_rows

    def _reserve(self, size: int) -> None:
        if self._held_bytes + size > self._usage.limits.reader_bytes // 4:
            raise out_of_memory("the rows of the open cursors need more memory than one session may use")
        self._held_bytes += size

    def _forget_rows(self, cursor: _Cursor) -> None:
        self._held_bytes -= cursor.pending_bytes
        cursor.pending_rows = None
        cursor.pending_bytes = 0

    def _find(self, name: str) -> _Cursor:
        if name not in self._cursors:
            raise Refusal(SqlState.INVALID_CURSOR, f"cursor {name} does not exist")
        return self._cursors[name]
