"""Write behind: a row is acknowledged when it is in the journal on this machine's disk, and reaches its database when
BATCH_ROWS wait or after BATCH_SECONDS, each exactly once.

The database keeps how far the journal is written, in the transaction of the rows: after `kill -9` of this process, of
Redis or of PostgreSQL nothing that was acknowledged is lost or doubled (access/write/flushing.py). When the database
falls behind, writers wait. Order is kept within a journal, so that the last write of a key wins.

What is written in one turn of the event loop becomes one record: a thousand callers with a row each cost little more
than one with a thousand.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from tiering import errors
from tiering.access.codec import decode, encode
from tiering.access.directory import Directory
from tiering.access.metrics import Metrics
from tiering.access.stores.journal.appending import Journal, open_journals
from tiering.access.stores.journal_rows import position_of
from tiering.access.stores.mongo import pack_documents
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.write.flushing import FLUSH_SECONDS, JournalFlusher, Record, patiently
from tiering.model import Dataset, Form
from tiering.stores.postgres.copy.text import encode_rows

log = logging.getLogger(__name__)

BATCH_ROWS = 1000
BATCH_SECONDS = 0.2
BATCH_ROWS_MAX, BATCH_BYTES_MAX = 10_000, 8 << 20
"""What has gathered while the database was busy goes together, up to these."""

WAITING_ROWS_MAX, WAITING_BYTES_MAX = 50_000, 256 << 20
"""Beyond these, writers wait until the database has caught up."""

Row = Mapping[str, Any]


@dataclass(slots=True)
class _Turn:
    """What was written to a dataset in one turn of the event loop: rows, and who waits for which of them."""

    dataset: Dataset
    columns: tuple[str, ...]
    types: tuple[str, ...]
    rows: list[Any] = field(default_factory=list)
    callers: list[tuple[int, asyncio.Future[None]]] = field(default_factory=list)
    """Where each caller's rows begin."""

    def packed(self) -> bytes:
        """The rows as they stand in the journal."""
        return encode_rows(self.rows, self.types) if self.columns else pack_documents(self.rows)

    def by_caller(self) -> list[_Turn]:
        """Split into one part for each caller."""
        ends = [begin for begin, _ in self.callers[1:]] + [len(self.rows)]
        return [
            _Turn(self.dataset, self.columns, self.types, self.rows[begin:end], [(0, caller)])
            for (begin, caller), end in zip(self.callers, ends, strict=True)
        ]


class WriteBehind:
    """The write-behind path. Belongs to one event loop."""

    def __init__(
        self, root: Path, directory: Directory, hot: AsyncPostgres, flushing: JournalFlusher, metrics: Metrics
    ) -> None:
        self._root, self._directory, self._hot = root, directory, hot
        self._flushing, self._metrics = flushing, metrics
        self._loop = asyncio.get_running_loop()
        self._journal: Journal | None = None
        self._old: list[Journal] = []
        self._turns: dict[tuple[str, tuple[str, ...]], _Turn] = {}
        self._waiting: deque[Record] = deque()
        self._waiting_rows = self._waiting_bytes = 0
        self._wake = asyncio.Event()
        self._room = asyncio.Event()
        self._room.set()
        self._empty = asyncio.Event()
        self._is_open = self._is_closing = False
        self._draining = 0
        self._ready = asyncio.Event()
        self._starting = asyncio.Lock()
        self._flusher: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Take over what earlier processes left, and begin to flush it; those who come together wait for one opening.

        Raises:
            StoreUnavailable: the journal's directory cannot be used.
        """
        async with self._starting:
            if self._journal is None:
                self._journal, *self._old = await asyncio.to_thread(open_journals, self._root)
                self._flusher = self._loop.create_task(self._flush_all())

    # -- taking --------------------------------------------------------------------------------------------

    async def write(self, dataset: Dataset, rows: Sequence[Row], seconds: float) -> int:
        """Take rows; return when they are on disk.

        Raises:
            PermanentError: rows without their key, or with what no column of theirs takes; nothing was taken.
            Throttled: the database is so far behind that there was no room within `seconds`; nothing was taken.
            StoreFull: the journal's disk is full; nothing was taken.
        """
        if not self._is_open or not self._room.is_set():
            await self._make_ready(dataset.name, seconds)
        await self._directory.demand_whole(dataset, rows, seconds)
        if len(rows) > BATCH_ROWS_MAX:
            await self._write_many(dataset, rows, seconds)
            return len(rows)
        columns, values = ((), _as_documents(rows)) if dataset.form is Form.DOCUMENTS else _as_tuples(rows)
        turn = self._turns.get((dataset.name, columns)) or await self._begin_turn(dataset, columns, seconds)
        caller: asyncio.Future[None] = self._loop.create_future()
        turn.callers.append((len(turn.rows), caller))
        turn.rows += values
        await caller
        return len(rows)

    async def _write_many(self, dataset: Dataset, rows: Sequence[Row], seconds: float) -> None:
        """Take many rows as one record per batch: other writers get their turn, and no COPY takes too long."""
        pieces = [rows[first : first + BATCH_ROWS] for first in range(0, len(rows), BATCH_ROWS)]
        names: dict[str, None] = {}
        if dataset.form is not Form.DOCUMENTS:
            for piece in pieces:
                names.update(dict.fromkeys(chain.from_iterable(piece)))
                await asyncio.sleep(0)
        columns, caller = tuple(names), self._loop.create_future()
        types = await self._types_of(dataset, columns, seconds)
        taken: list[tuple[_Turn, bytes]] = []
        payloads: list[bytes] = []
        for piece in pieces:
            values = [tuple(map(row.get, columns)) for row in piece] if columns else _as_documents(piece)
            turn = _Turn(dataset, columns, types, values)
            taken.append((turn, turn.packed()))
            payloads.append(_payload(*taken[-1]))
            await asyncio.sleep(0)
        taken[-1][0].callers.append((0, caller))
        acknowledged = iter(taken)
        assert self._journal is not None
        self._journal.append(payloads, lambda *outcome: self._written(*next(acknowledged), *outcome))
        await caller

    async def _make_ready(self, subject: str, seconds: float) -> None:
        """Open the journal, and wait until there is room in it."""
        if self._is_closing:
            raise errors.StoreUnavailable("write", "journal", "the client is closed")
        await self.start()
        try:
            async with asyncio.timeout(seconds):
                await self._ready.wait()
                await self._room.wait()
        except TimeoutError:
            if not self._ready.is_set():
                hint = "What an earlier process left must be numbered after what the database has."
                cause = "its database does not answer yet"
                raise errors.StoreUnavailable("write", "journal", cause, hint) from None
            hint = "Write more slowly, or see why the database is slow."
            raise errors.Throttled("write", subject, f"{self._waiting_rows:,} rows wait for it", hint) from None

    async def _begin_turn(self, dataset: Dataset, columns: tuple[str, ...], seconds: float) -> _Turn:
        """Begin to gather rows; what is there at the end of this turn of the loop becomes a record."""
        types = await self._types_of(dataset, columns, seconds)
        if not self._turns:
            self._loop.call_soon(self._end_turn)
        return self._turns.setdefault((dataset.name, columns), _Turn(dataset, columns, types))

    async def _types_of(self, dataset: Dataset, columns: tuple[str, ...], seconds: float) -> tuple[str, ...]:
        """Look up the columns' types; of documents: none."""
        if dataset.form is Form.FILES:
            raise errors.PermanentError("write", dataset.name, "its units are files")
        if dataset.form is not Form.TABLE:
            return ()
        shape = await self._directory.shape(dataset, seconds)
        if not set(columns) <= set(shape.names):
            self._directory.forget_shape(dataset.name)  # there may be a new column
            shape = await self._directory.shape(dataset, seconds)
        types = tuple(map(shape.type_of, columns))
        if missing := [name for name in shape.key if name not in columns]:
            raise errors.PermanentError("write", dataset.name, f"a row without {', '.join(missing)}", "Its key.")
        return types

    def _end_turn(self) -> None:
        turns, self._turns = self._turns, {}
        for turn in turns.values():
            try:
                self._append(turn)
            except errors.TieringError as exc:
                if len(turn.callers) == 1:
                    _answer(turn, exc)
                    continue
                for part in turn.by_caller():  # what one of them cannot write, the others can
                    try:
                        self._append(part)
                    except errors.TieringError as problem:
                        _answer(part, problem)

    def _append(self, turn: _Turn) -> None:
        assert self._journal is not None
        body = turn.packed()
        self._journal.append([_payload(turn, body)], partial(self._written, turn, body))

    def _written(self, turn: _Turn, body: bytes, number: int, problem: errors.TieringError | None) -> None:
        """Acknowledge in the order of the journal, also where a writer was cancelled."""
        if problem is None:
            name, count = turn.dataset.name, len(turn.rows)
            self._take(Record(number, name, turn.columns, count, body, time.monotonic()))
            self._metrics.writes.labels(name, "analytical").inc(count)
        _answer(turn, problem)

    def _take(self, record: Record) -> None:
        self._waiting.append(record)
        self._waiting_rows += record.count
        self._waiting_bytes += len(record.body)
        self._empty.clear()
        if self._waiting_rows > WAITING_ROWS_MAX or self._waiting_bytes > WAITING_BYTES_MAX:
            self._room.clear()
        if self._waiting_rows >= BATCH_ROWS or len(self._waiting) == 1:
            self._wake.set()

    # -- flushing ------------------------------------------------------------------------------------------

    async def _flush_all(self) -> None:
        assert self._journal is not None
        for journal in (*self._old, self._journal):
            await self._recover(journal)
            while self._waiting and journal is not self._journal:
                await self._flush_some(journal)
            if journal is not self._journal:
                await asyncio.to_thread(journal.close)
        self._old.clear()
        await self._learn_shapes()
        self._is_open = not self._is_closing
        self._ready.set()
        while True:
            while not self._waiting:
                self._empty.set()
                self._wake.clear()
                await self._wake.wait()
            if self._waiting_rows < BATCH_ROWS and not self._is_closing and not self._draining:
                await self._gather()
            await self._flush_some(self._journal)

    async def _gather(self) -> None:
        """Wait for a whole batch, as long as its oldest row may wait."""
        self._wake.clear()
        left = BATCH_SECONDS - (time.monotonic() - self._waiting[0].arrived_at)
        if left > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(left):
                    await self._wake.wait()

    async def _recover(self, journal: Journal) -> None:
        position = await patiently(lambda: position_of(self._hot, journal.name, FLUSH_SECONDS))
        for number, payload in await asyncio.to_thread(lambda: list(journal.recover())):
            if number > position:
                dataset, columns, count, body = decode(payload)
                self._take(Record(number, dataset, tuple(columns), count, body, time.monotonic()))
        journal.advance_to(position)

    async def _learn_shapes(self) -> None:
        """Ask for the columns of every table now: rows are taken also while the database is away."""
        for dataset in self._directory.policies.datasets:
            if dataset.form is Form.TABLE:
                with suppress(errors.TieringError):  # not installed; whoever writes to it is told
                    await self._directory.shape(dataset, FLUSH_SECONDS)

    async def _flush_some(self, journal: Journal) -> None:
        """Write what waits, as much as goes together."""
        records: list[Record] = []
        rows = size = 0
        for record in self._waiting:
            if records and (rows + record.count > BATCH_ROWS_MAX or size + len(record.body) > BATCH_BYTES_MAX):
                break
            records.append(record)
            rows, size = rows + record.count, size + len(record.body)
        self._note()
        await self._flushing.put(journal, records)
        if len(records) == len(self._waiting):
            await self._flushing.wait_for_cache()
        for _ in records:
            self._waiting.popleft()
        self._waiting_rows -= rows
        self._waiting_bytes -= size
        if self._waiting_rows <= WAITING_ROWS_MAX // 2 and self._waiting_bytes <= WAITING_BYTES_MAX // 2:
            self._room.set()
        if journal.is_long:
            await asyncio.to_thread(journal.release, records[-1].number)
        self._note()

    def _note(self) -> None:
        self._metrics.journal_rows.set(self._waiting_rows)
        age = time.monotonic() - self._waiting[0].arrived_at if self._waiting else 0.0
        self._metrics.journal_seconds.set(age)

    async def drain(self, seconds: float) -> bool:
        """Wait until every acknowledged row is in its database, at most so long; tell whether that is so."""
        if self._flusher is None or (not self._waiting and self._ready.is_set()):
            return True
        self._draining += 1  # the last rows then go at once, and wait for no more to come
        self._wake.set()
        try:
            async with asyncio.timeout(seconds):
                while self._waiting or not self._ready.is_set():
                    self._empty.clear()
                    await self._empty.wait()
        except TimeoutError:
            return False
        finally:
            self._draining -= 1
        return True

    async def close(self, seconds: float) -> None:
        """Take no more, flush what is there for so long at most, and leave the rest to whoever opens next."""
        self._is_open, self._is_closing = False, True
        self._wake.set()
        if not await self.drain(seconds):
            log.warning("%d rows stay in the journal until a client opens it again", self._waiting_rows)
        if self._flusher is not None:
            self._flusher.cancel()
        for journal in (*self._old, *([self._journal] if self._journal else [])):
            await asyncio.to_thread(journal.close)


def _payload(turn: _Turn, body: bytes) -> bytes:
    """A record as it stands in the journal."""
    return encode([turn.dataset.name, turn.columns, len(turn.rows), body])


def _as_tuples(rows: Sequence[Row]) -> tuple[tuple[str, ...], list[Any]]:
    """The columns of all rows, and their values in that order; None where a row does not say."""
    columns = tuple(rows[0])
    if len(rows) == 1:
        return columns, [tuple(rows[0].values())]
    if [*map(tuple, rows)].count(columns) == len(rows):
        return columns, [tuple(row.values()) for row in rows]
    columns = tuple(dict.fromkeys(name for row in rows for name in row))
    return columns, [tuple(map(row.get, columns)) for row in rows]


def _as_documents(rows: Sequence[Row]) -> list[Any]:
    if any(row.get("_id") is None for row in rows):
        raise errors.PermanentError("write", "documents", "one without _id", "Its key.")
    return list(rows)


def _answer(turn: _Turn, problem: errors.TieringError | None) -> None:
    for _, caller in turn.callers:
        if not caller.done():  # else it was cancelled
            if problem is None:
                caller.set_result(None)
            else:
                caller.set_exception(problem)
