"""Write-behind: rows are acknowledged once they are in the local journal, and flushed to their database in batches.

A batch is flushed at BATCH_ROWS rows or after BATCH_SECONDS. The database stores the journal's position in the same
transaction as the rows, so no acknowledged row is lost or duplicated after `kill -9` of this process, Redis or
PostgreSQL (flushing.py). If the database falls behind, writers wait. Order is preserved within a journal, so the last
write of a key wins.

All writes of one event loop iteration become one record, so 1,000 single-row calls cost little more than one large one.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from tiering import errors
from tiering.access.codec import decode, encode
from tiering.access.directory import DatasetDirectory, missing_key_error
from tiering.access.metrics import ClientMetrics
from tiering.access.stores.journal.appending import WriteJournal, open_journals
from tiering.access.stores.journal_rows import position_of
from tiering.access.stores.mongo import pack_documents
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.write.flushing import FLUSH_SECONDS, JournalFlusher, JournalRecord, with_retries
from tiering.access.write.rows import group_by_columns
from tiering.model import Dataset, Form
from tiering.model.text import plural
from tiering.stores.postgres.copy_text import encode_rows

log = logging.getLogger(__name__)

BATCH_ROWS = 1000
BATCH_SECONDS = 0.2
BATCH_ROWS_MAX, BATCH_BYTES_MAX = 10_000, 8 << 20
"""The limits of one batch, when a backlog has built up."""

WAITING_ROWS_MAX, WAITING_BYTES_MAX = 50_000, 256 << 20
"""The backpressure limits. Above them, writers wait until the database catches up."""

Row = Mapping[str, Any]


@dataclass(slots=True)
class _WriteBatch:
    """The rows written to a dataset in one event loop iteration, and the callers that wait for them."""

    dataset: Dataset
    columns: tuple[str, ...]
    types: tuple[str, ...]
    rows: list[Any] = field(default_factory=list)
    callers: list[tuple[int, asyncio.Future[None]]] = field(default_factory=list)
    """The index of each caller's first row, and its future."""

    is_complete: bool = False
    """The columns are all that the table has, so its unit's tier does not matter to a row."""

    def join(self, values: Sequence[Any], caller: asyncio.Future[None]) -> asyncio.Future[None]:
        """Add a caller's rows, and return its future."""
        self.callers.append((len(self.rows), caller))
        self.rows += values
        return caller

    def encode_body(self) -> bytes:
        """Encode the rows for the journal."""
        return encode_rows(self.rows, self.types, self.columns) if self.columns else pack_documents(self.rows)

    def split_by_caller(self) -> list[_WriteBatch]:
        """Split into one part for each caller."""
        ends = [begin for begin, _ in self.callers[1:]] + [len(self.rows)]
        return [
            _WriteBatch(self.dataset, self.columns, self.types, self.rows[begin:end], [(0, caller)])
            for (begin, caller), end in zip(self.callers, ends, strict=True)
        ]


class WriteBehind:
    """The write-behind path. Bound to one event loop."""

    def __init__(
        self,
        root: Path,
        directory: DatasetDirectory,
        hot: AsyncPostgres,
        flushing: JournalFlusher,
        metrics: ClientMetrics,
    ) -> None:
        self._root, self._directory, self._hot = root, directory, hot
        self._flushing, self._metrics = flushing, metrics
        self._loop = asyncio.get_running_loop()
        self._journal: WriteJournal | None = None
        self._old: list[WriteJournal] = []
        self._turns: dict[tuple[str, tuple[str, ...]], _WriteBatch] = {}
        self._waiting: deque[JournalRecord] = deque()
        self._waiting_rows = self._waiting_bytes = 0
        self._wake = asyncio.Event()
        self._has_capacity = asyncio.Event()
        self._has_capacity.set()
        self._empty = asyncio.Event()
        self._is_open = self._is_closing = False
        self._draining = 0
        self._ready = asyncio.Event()
        self._starting = asyncio.Lock()
        self._flusher: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Open the journal, and start flushing what earlier processes left. Safe to call concurrently.

        Raises:
            StoreUnavailable: the journal directory cannot be used.
        """
        async with self._starting:
            if self._journal is None:
                self._journal, *self._old = await asyncio.to_thread(open_journals, self._root)
                self._flusher = self._loop.create_task(self._flush_all())

    # -- accepting rows ------------------------------------------------------------------------------------

    def write(self, dataset: Dataset, rows: Sequence[Row], seconds: float) -> Awaitable[None]:
        """Accept rows. The result completes once they are on disk. After any of these errors, no row was accepted.

        Raises:
            PermanentError: a row lacks its key, or a value does not fit its column.
            Throttled: the backlog did not shrink enough within `seconds`.
            StoreFull: the journal's disk is full.
        """
        if len(rows) == 1 and self._is_open and self._has_capacity.is_set():
            # One more row like those of this iteration needs no checks and no coroutine, which cost a third of a call.
            batch = self._turns.get((dataset.name, tuple(rows[0])))
            if batch is not None and batch.is_complete:
                return batch.join([tuple(rows[0].values())], self._loop.create_future())
        return self._write(dataset, rows, seconds)

    async def _write(self, dataset: Dataset, rows: Sequence[Row], seconds: float) -> None:
        if not self._is_open or not self._has_capacity.is_set():
            await self._make_ready(dataset.name, seconds)
        await self._directory.require_complete_rows(dataset, rows, seconds)
        groups = [rows]
        if len(rows) > 1 and dataset.form is Form.TABLE:
            groups = group_by_columns(dataset, (await self._directory.shape(dataset, seconds)).key, rows)
        if len(rows) > BATCH_ROWS_MAX or len(groups) > 1:
            await self._write_many(dataset, groups, seconds)
            return
        columns, values = _as_values(dataset, rows)
        batch = self._turns.get((dataset.name, columns)) or await self._begin_batch(dataset, columns, seconds)
        await batch.join(values, self._loop.create_future())

    async def _write_many(self, dataset: Dataset, groups: Sequence[Sequence[Row]], seconds: float) -> None:
        """Write one record per batch of each group, so that other writers can run and each COPY stays short."""
        caller = self._loop.create_future()
        batches: list[tuple[_WriteBatch, bytes]] = []
        payloads: list[bytes] = []
        for rows in groups:
            for first in range(0, len(rows), BATCH_ROWS):
                columns, values = _as_values(dataset, rows[first : first + BATCH_ROWS])
                batch = _WriteBatch(dataset, columns, await self._types_of(dataset, columns, seconds), values)
                batches.append((batch, batch.encode_body()))
                payloads.append(_encode_record(*batches[-1]))
                await asyncio.sleep(0)
        batches[-1][0].callers.append((0, caller))
        acknowledged = iter(batches)
        assert self._journal is not None
        self._journal.append(payloads, lambda *outcome: self._on_written(*next(acknowledged), *outcome))
        await caller

    async def _make_ready(self, subject: str, seconds: float) -> None:
        """Open the journal, and wait until the backlog allows more rows."""
        if self._is_closing:
            raise errors.StoreUnavailable("write", "journal", "the client is closed")
        await self.start()
        try:
            async with asyncio.timeout(seconds):
                await self._ready.wait()
                await self._has_capacity.wait()
        except TimeoutError:
            if not self._ready.is_set():
                hint = "Retry when it is up: the journal needs its last flushed position before it can accept rows."
                cause = "its database has not responded yet"
                raise errors.StoreUnavailable("write", "journal", cause, hint) from None
            hint = "Reduce the write rate, or find out why the database is slow."
            raise errors.Throttled(
                "write", subject, f"the backlog is {plural(self._waiting_rows, 'row')}", hint
            ) from None

    async def _begin_batch(self, dataset: Dataset, columns: tuple[str, ...], seconds: float) -> _WriteBatch:
        """Start collecting rows. They become one record at the end of this event loop iteration."""
        types = await self._types_of(dataset, columns, seconds)
        is_complete = bool(types) and len(columns) == len((await self._directory.shape(dataset, seconds)).names)
        if not self._turns:
            self._loop.call_soon(self._append_batches)
        return self._turns.setdefault(
            (dataset.name, columns), _WriteBatch(dataset, columns, types, is_complete=is_complete)
        )

    async def _types_of(self, dataset: Dataset, columns: tuple[str, ...], seconds: float) -> tuple[str, ...]:
        """Look up the column types. Documents have none."""
        shape = await self._directory.shape_for_write(dataset, columns, seconds)
        if shape is None:
            return ()
        types = tuple(map(shape.type_of, columns))
        if missing := [name for name in shape.key if name not in columns]:
            raise missing_key_error(dataset, missing)
        return types

    def _append_batches(self) -> None:
        batches, self._turns = self._turns, {}
        for batch in batches.values():
            try:
                self._append(batch)
            except errors.TieringError as exc:
                if len(batch.callers) == 1:
                    _resolve_callers(batch, exc)
                    continue
                for part in batch.split_by_caller():  # one caller's invalid rows must not fail the others
                    try:
                        self._append(part)
                    except errors.TieringError as problem:
                        _resolve_callers(part, problem)

    def _append(self, batch: _WriteBatch) -> None:
        assert self._journal is not None
        body = batch.encode_body()
        self._journal.append([_encode_record(batch, body)], partial(self._on_written, batch, body))

    def _on_written(self, batch: _WriteBatch, body: bytes, number: int, problem: errors.TieringError | None) -> None:
        """Acknowledge a record and queue it for flushing, in journal order, even if its writer was cancelled."""
        if problem is None:
            name, count = batch.dataset.name, len(batch.rows)
            self._enqueue_record(JournalRecord(number, name, batch.columns, count, body, time.monotonic()))
            self._metrics.writes.labels(name, "analytical").inc(count)
        _resolve_callers(batch, problem)

    def _enqueue_record(self, record: JournalRecord) -> None:
        self._waiting.append(record)
        self._waiting_rows += record.count
        self._waiting_bytes += len(record.body)
        self._empty.clear()
        if self._waiting_rows > WAITING_ROWS_MAX or self._waiting_bytes > WAITING_BYTES_MAX:
            self._has_capacity.clear()
        if self._waiting_rows >= BATCH_ROWS or len(self._waiting) == 1:
            self._wake.set()

    # -- flushing ------------------------------------------------------------------------------------------

    async def _flush_all(self) -> None:
        assert self._journal is not None
        for journal in (*self._old, self._journal):
            await self._recover(journal)
            while self._waiting and journal is not self._journal:
                await self._flush_batch(journal)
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
                await self._wait_for_batch()
            await self._flush_batch(self._journal)

    async def _wait_for_batch(self) -> None:
        """Wait for a full batch, until the oldest row is BATCH_SECONDS old."""
        self._wake.clear()
        seconds_left = BATCH_SECONDS - (time.monotonic() - self._waiting[0].arrived_at)
        if seconds_left > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds_left):
                    await self._wake.wait()

    async def _recover(self, journal: WriteJournal) -> None:
        position = await with_retries(lambda: position_of(self._hot, journal.name, FLUSH_SECONDS))
        for number, payload in await asyncio.to_thread(lambda: list(journal.recover())):
            if number > position:
                dataset, columns, count, body = decode(payload)
                self._enqueue_record(JournalRecord(number, dataset, tuple(columns), count, body, time.monotonic()))
        journal.advance_to(position)

    async def _learn_shapes(self) -> None:
        """Load every table's shape now, so that rows can be accepted during a database outage."""
        for dataset in self._directory.policies.datasets:
            if dataset.form is Form.TABLE:
                with suppress(errors.TieringError):  # not installed; a write to it reports the error
                    await self._directory.shape(dataset, FLUSH_SECONDS)

    async def _flush_batch(self, journal: WriteJournal) -> None:
        """Flush one batch from the backlog."""
        records: list[JournalRecord] = []
        rows = size = 0
        for record in self._waiting:
            if records and (rows + record.count > BATCH_ROWS_MAX or size + len(record.body) > BATCH_BYTES_MAX):
                break
            records.append(record)
            rows, size = rows + record.count, size + len(record.body)
        self._update_metrics()
        await self._flushing.put(journal, records)
        if len(records) == len(self._waiting):
            await self._flushing.wait_for_cache()
        for _ in records:
            self._waiting.popleft()
        self._waiting_rows -= rows
        self._waiting_bytes -= size
        if self._waiting_rows <= WAITING_ROWS_MAX // 2 and self._waiting_bytes <= WAITING_BYTES_MAX // 2:
            self._has_capacity.set()
        if journal.is_long:
            await asyncio.to_thread(journal.release, records[-1].number)
        self._update_metrics()

    def _update_metrics(self) -> None:
        self._metrics.journal_rows.set(self._waiting_rows)
        age = time.monotonic() - self._waiting[0].arrived_at if self._waiting else 0.0
        self._metrics.journal_seconds.set(age)

    async def drain(self, seconds: float) -> bool:
        """Wait up to `seconds` until all acknowledged rows are in their database, and return whether they are."""
        if self._flusher is None or (not self._waiting and self._ready.is_set()):
            return True
        self._draining += 1  # flush partial batches immediately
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
        """Stop accepting rows and flush for up to `seconds`. The next client to open the journal flushes the rest."""
        self._is_open, self._is_closing = False, True
        self._wake.set()
        if not await self.drain(seconds):
            log.warning("the journal keeps %s until a client opens it again", plural(self._waiting_rows, "row"))
        if self._flusher is not None:
            self._flusher.cancel()
        for journal in (*self._old, *([self._journal] if self._journal else [])):
            await asyncio.to_thread(journal.close)


def _encode_record(batch: _WriteBatch, body: bytes) -> bytes:
    """Encode a journal record."""
    return encode([batch.dataset.name, batch.columns, len(batch.rows), body])


def _as_values(dataset: Dataset, rows: Sequence[Row]) -> tuple[tuple[str, ...], list[Any]]:
    """Return the columns that all rows name, and each row's values in that order. Documents have no columns."""
    if dataset.form is Form.DOCUMENTS:
        if any(row.get("_id") is None for row in rows):
            raise errors.PermanentError("write", "documents", "a document has no _id", "Pass an _id for each.")
        return (), list(rows)
    columns = tuple(rows[0])
    if len(rows) == 1:
        return columns, [tuple(rows[0].values())]
    if [*map(tuple, rows)].count(columns) == len(rows):
        return columns, [tuple(row.values()) for row in rows]
    return columns, [tuple(map(row.get, columns)) for row in rows]


def _resolve_callers(batch: _WriteBatch, problem: errors.TieringError | None) -> None:
    for _, caller in batch.callers:
        if not caller.done():  # otherwise it was cancelled
            if problem is None:
                caller.set_result(None)
            else:
                caller.set_exception(problem)
