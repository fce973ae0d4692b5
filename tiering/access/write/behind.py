"""Buffer the client's writes in a journal on local disk, and flush them to the database in batches (write-behind).

A write is acknowledged as soon as it is in the journal. A batch is flushed at BATCH_ROWS rows or after BATCH_SECONDS.
The database stores the journal's position in the same transaction as the rows, so no acknowledged row is lost or
duplicated after `kill -9` of this process, Redis or PostgreSQL (flushing.py). If the database falls behind, writers
wait. The writes in one journal keep their order. An unbuffered write first waits until any buffered rows with the same
keys have been flushed, and a read waits for those that can change its result. The journals of dead processes are
replayed at the start and every minute (replay.py).

Concurrent writes are combined into one journal record, so 1,000 single-row calls cost little more than one call with
1,000 rows.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from tiering import errors
from tiering.access.directory import DatasetDirectory, missing_key_error
from tiering.access.metrics import ClientMetrics
from tiering.access.plan.replay import WriteOrigin
from tiering.access.stores.journal.appending import WriteJournal, create_journal, open_abandoned_journals, open_journals
from tiering.access.stores.journal_rows import is_constraint_violation
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.write.batches import WriteBatch
from tiering.access.write.flushing import FLUSH_SECONDS, FlushSource, JournalFlusher, with_retries
from tiering.access.write.records import BATCH_ROWS_MAX, JournalRecord, encode_record, first_batch
from tiering.access.write.replay import replay_journals
from tiering.access.write.rows import group_by_columns
from tiering.model import Dataset, Form
from tiering.model.text import plural

log = logging.getLogger(__name__)

BATCH_ROWS = 1000
BATCH_SECONDS = 0.2
TAKEOVER_SECONDS = 60.0

WAITING_ROWS_MAX = 50_000
WAITING_BYTES_MAX = 256 << 20
"""The size of unflushed rows above which buffered writes wait for the database to catch up.

WAITING_ROWS_MAX is the same limit as a number of rows.
"""

Row = Mapping[str, Any]
type Writer[Result] = Callable[[Dataset, Sequence[Row], float], Awaitable[Result]]


class WriteBehind:
    """Implements `analytical` writes: appends rows to a local journal and flushes them in the background.

    Bound to one event loop.
    """

    def __init__(
        self,
        root: Path,
        directory: DatasetDirectory,
        hot: AsyncPostgres,
        flushing: JournalFlusher,
        metrics: ClientMetrics,
    ) -> None:
        self._root = root
        self._directory = directory
        self._hot = hot
        self._flushing = flushing
        self._metrics = metrics
        self._loop = asyncio.get_running_loop()
        self._source: FlushSource | None = None
        self._held: list[WriteJournal] = []
        self._turns: dict[tuple[str, tuple[str, ...]], WriteBatch] = {}
        self._waiting: deque[JournalRecord] = deque()
        self._last_batch: Sequence[JournalRecord] = ()
        self._waiting_rows = self._waiting_bytes = 0
        self._wake = asyncio.Event()
        self._has_capacity = asyncio.Event()
        self._has_capacity.set()
        self._progress = asyncio.Event()
        self._flushed = self._reported_count = self._unreplayed_count = 0
        self._replay_problem: errors.TieringError | None = None
        self._is_open = self._is_closing = False
        self._draining = 0
        self._ready = asyncio.Event()
        self._starting = asyncio.Lock()
        self._tasks: list[asyncio.Task[None]] = []
        self._appending: asyncio.Task[None] | None = None
        self._replaying: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Open the journal, and start flushing what earlier processes left. Safe to call concurrently.

        Raises:
            StoreUnavailable: the journal directory cannot be used.
        """
        async with self._starting:
            if not self._tasks:
                journals = await asyncio.to_thread(open_journals, self._root)
                self._held += journals
                self._tasks = [self._loop.create_task(self._flush_all(journals)), self._loop.create_task(self._watch())]

    # -- accepting rows ------------------------------------------------------------------------------------

    def write(self, dataset: Dataset, rows: Sequence[Row], seconds: float) -> Awaitable[None]:
        """Append rows to the journal, and return an awaitable that completes once they are on disk.

        After any of the errors below, no row was accepted.

        Raises:
            PermanentError: a row lacks its key, or a value does not fit its column.
            Throttled: the backlog did not shrink enough within `seconds`.
            StoreFull: the journal's disk is full.
        """
        if len(rows) == 1 and self._is_open and self._has_capacity.is_set():
            # A row that joins an open batch needs no checks and no coroutine, which cost a third of a call.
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
            groups = group_by_columns(dataset, await self._directory.shape(dataset, seconds), rows)
        if len(rows) > BATCH_ROWS_MAX or len(groups) > 1:
            await self._write_many(dataset, groups, seconds)
            return
        columns, values = _as_values(dataset, rows)
        batch = self._turns.get((dataset.name, columns)) or await self._begin_batch(dataset, columns, seconds)
        await batch.join(values, self._loop.create_future())

    async def _write_many(self, dataset: Dataset, groups: Sequence[Sequence[Row]], seconds: float) -> None:
        """Append a large or mixed-column write to the journal as records of at most BATCH_ROWS rows.

        Splitting it lets other writers run, and keeps each COPY short.
        """
        caller = self._loop.create_future()
        batches: list[tuple[WriteBatch, JournalRecord]] = []
        payloads: list[bytes] = []
        for rows in groups:
            for first in range(0, len(rows), BATCH_ROWS):
                columns, values = _as_values(dataset, rows[first : first + BATCH_ROWS])
                batch = WriteBatch(dataset, columns, await self._types_of(dataset, columns, seconds), seconds, values)
                record, payload = await self._make_record(batch)
                batches.append((batch, record))
                payloads.append(payload)
                await asyncio.sleep(0)

        # Nothing is appended until every record is encoded, so one invalid value rejects the whole call. The records of
        # one append share their outcome, so the caller waits only for the last.
        batches[-1][0].callers.append((0, caller))
        acknowledged = iter(batches)
        assert self._source is not None
        self._source.journal.append(payloads, lambda *outcome: self._on_written(*next(acknowledged), *outcome))
        await caller

    async def _make_ready(self, subject: str, seconds: float) -> None:
        """Open the journal, and wait until the backlog allows more rows."""
        if self._is_closing:
            raise errors.StoreUnavailable("write", "journal", "the client is closed", "Open a new client.")
        await self.start()
        try:
            async with asyncio.timeout(seconds):
                await self._ready.wait()
                await self._has_capacity.wait()
        except TimeoutError:
            if not self._ready.is_set():
                hint = (
                    "The client must reach the database once before it can buffer writes. Try again when the "
                    "database is up."
                )
                cause = "the database has not responded yet"
                raise errors.StoreUnavailable("write", "journal", cause, hint) from None
            hint = "Reduce the write rate, or find out why the database is slow."
            raise errors.Throttled(
                "write",
                subject,
                "too many buffered rows are waiting for the database: the backlog is "
                f"{plural(self._waiting_rows, 'row')}",
                hint,
            ) from None

    async def _begin_batch(self, dataset: Dataset, columns: tuple[str, ...], seconds: float) -> WriteBatch:
        """Open a batch. It collects rows until the next loop iteration, or until earlier batches are appended."""
        types = await self._types_of(dataset, columns, seconds)
        is_complete = bool(types) and len(columns) == len((await self._directory.shape(dataset, seconds)).names)
        if self._appending is None or self._appending.done():
            self._appending = self._loop.create_task(self._append_batches())
        # Another caller may have opened the same batch during the awaits above.
        return self._turns.setdefault(
            (dataset.name, columns), WriteBatch(dataset, columns, types, seconds, is_complete=is_complete)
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

    async def _append_batches(self) -> None:
        await asyncio.sleep(0)  # an eager task would start before its batch has rows
        while self._turns:
            await self._append(self._turns.pop(next(iter(self._turns))))

    async def _append(self, batch: WriteBatch) -> None:
        assert self._source is not None
        try:
            record, payload = await self._make_record(batch)
            self._source.journal.append([payload], partial(self._on_written, batch, record))
        except errors.TieringError as exc:
            if len(batch.callers) == 1:
                batch.resolve_callers(exc)
                return
            for part in batch.split_by_caller():  # one caller's invalid rows must not fail the others
                await self._append(part)

    async def _make_record(self, batch: WriteBatch) -> tuple[JournalRecord, bytes]:
        """Return a batch's journal record and its encoded bytes.

        The bytes include the rows' current database versions, with which a replay detects later changes.
        """
        origins = [WriteOrigin(time.time(), self._flushed)] * len(batch.rows)
        record = JournalRecord(batch.dataset.name, batch.columns, batch.encode_body(), origins)
        versions = await self._flushing.versions.try_read(record, batch.lookup_seconds(time.monotonic()))
        return record, encode_record(record, versions)

    def _on_written(
        self, batch: WriteBatch, record: JournalRecord, number: int, problem: errors.TieringError | None
    ) -> None:
        """Acknowledge a record and queue it for flushing, in journal order, even if its writer was cancelled."""
        if problem is None:
            record.number = number
            record.arrived_at = time.monotonic()
            self._enqueue_record(record)
            self._metrics.writes.labels(record.dataset, "analytical").inc(record.count)
        batch.resolve_callers(problem)

    def _enqueue_record(self, record: JournalRecord) -> None:
        self._waiting.append(record)
        self._waiting_rows += record.count
        self._waiting_bytes += len(record.body)
        if self._waiting_rows > WAITING_ROWS_MAX or self._waiting_bytes > WAITING_BYTES_MAX:
            self._has_capacity.clear()
        if self._waiting_rows >= BATCH_ROWS or len(self._waiting) == 1:
            self._wake.set()

    # -- flushing ------------------------------------------------------------------------------------------

    async def _flush_all(self, journals: list[WriteJournal]) -> None:
        # A journal is reused only after a complete replay. Otherwise new flushes would advance its position past
        # records that were never written.
        if await self._replay(journals):
            journal = journals.pop(0)
        else:
            journal = await with_retries(lambda: asyncio.to_thread(create_journal, self._root))
            self._held.append(journal)
        self._release(journals)
        self._source = FlushSource(journal)
        self._flushed = journal.last_number
        await self._learn_shapes()
        self._is_open = not self._is_closing
        self._ready.set()

        while True:
            while not self._waiting:
                self._wake.clear()
                await self._wake.wait()
            if self._waiting_rows < BATCH_ROWS and not self._is_closing and not self._draining:
                await self._wait_for_batch()
            await self._flush_batch(self._source)

    async def _wait_for_batch(self) -> None:
        """Wait for a full batch, until the oldest row is BATCH_SECONDS old."""
        self._wake.clear()
        seconds_left = BATCH_SECONDS - (time.monotonic() - self._waiting[0].arrived_at)
        if seconds_left > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds_left):
                    await self._wake.wait()

    async def _learn_shapes(self) -> None:
        """Load every table's columns and key now, so that rows can be accepted during a database outage."""
        for dataset in self._directory.policies.datasets:
            if dataset.form is Form.TABLE:
                with suppress(errors.TieringError):  # not installed; a write to it reports the error
                    await self._directory.shape(dataset, FLUSH_SECONDS)

    async def _flush_batch(self, source: FlushSource) -> None:
        """Flush one batch from the backlog."""
        records = first_batch(self._waiting)
        self._update_metrics()
        await self._flushing.put(source, records)
        self._last_batch = records
        for record in records:
            self._waiting.popleft()
            self._waiting_rows -= record.count
            self._waiting_bytes -= len(record.body)
        self._flushed = records[-1].number
        self._progress.set()
        # Writers resume at half of the limits, so that the next write does not block them again.
        if self._waiting_rows <= WAITING_ROWS_MAX // 2 and self._waiting_bytes <= WAITING_BYTES_MAX // 2:
            self._has_capacity.set()
        self._update_metrics()
        # Keep the records that were still unflushed when this one was accepted. A replay needs them to distinguish the
        # journal's own writes from later changes.
        if source.journal.is_long:
            try:
                await asyncio.to_thread(source.journal.release, records[-1].origins[0].flushed)
            except OSError as exc:
                # The flush must go on, and the next batch tries again.
                log.warning("flushed segments of the journal cannot be deleted: %s", exc)

    def _update_metrics(self) -> None:
        self._metrics.journal_rows.set(self._waiting_rows)
        age = time.monotonic() - self._waiting[0].arrived_at if self._waiting else 0.0
        self._metrics.journal_seconds.set(age)

    # -- waiting for the flush -----------------------------------------------------------------------------

    async def _wait_until_flushed(self, number: int) -> None:
        self._draining += 1  # flush partial batches immediately
        self._wake.set()
        try:
            while self._flushed < number:
                self._progress.clear()
                await self._progress.wait()
        finally:
            self._draining -= 1

    async def drain(self, seconds: float) -> bool:
        """Wait up to `seconds` until the rows acknowledged so far are flushed, and return whether they are."""
        try:
            async with asyncio.timeout(seconds):
                if self._tasks:
                    await self._ready.wait()
                if self._waiting:
                    await self._wait_until_flushed(self._waiting[-1].number)
                await self._flushing.wait_for_cache()
        except TimeoutError:
            return False
        return True

    async def flush(self, seconds: float) -> bool:
        """Like `drain`, but also return False if rows were rejected since the last call that completed."""
        reported_count = self._reported_count
        if not await self.drain(seconds):
            return False
        self._reported_count = self._source.rejected_count if self._source else 0
        return self._reported_count == reported_count

    @property
    def has_backlog(self) -> bool:
        """Whether a read could miss a row that was acknowledged."""
        return bool(self._waiting) or self._flushing.is_invalidating

    async def wait_until_readable(self, dataset: str, seconds: float, cache_keys: Collection[str] = ()) -> None:
        """Flush the acknowledged rows of a dataset. With `cache_keys`, wait only for the rows that affect those keys.

        Raises:
            TimedOut: they were not flushed within `seconds`.
        """
        uninvalidated = self._last_batch if cache_keys and self._flushing.is_invalidating else ()
        for record in reversed([*uninvalidated, *self._waiting]):
            if record.dataset == dataset and (not cache_keys or await self._affects(record, cache_keys)):
                break
        else:
            return
        try:
            async with asyncio.timeout(seconds):
                await self._wait_until_flushed(record.number)
                if cache_keys:
                    await self._flushing.wait_for_cache()
        except TimeoutError:
            cause = f"this client's earlier analytical writes did not reach the database within {seconds:g} s"
            hint = "Check that the database is up, and repeat the read. To wait longer, pass a larger `budget`."
            raise errors.TimedOut("read", dataset, cause, hint) from None

    async def _affects(self, record: JournalRecord, cache_keys: Collection[str]) -> bool:
        if record.cache_keys is None:
            affected = await self._flushing.affected_keys(record)
            record.cache_keys = frozenset([None] if affected is None else affected)
        return not record.cache_keys.isdisjoint((None, *cache_keys))

    async def write_after_backlog[Result](
        self, write: Writer[Result], dataset: Dataset, rows: Sequence[Row], seconds: float
    ) -> Result:
        """Run an unbuffered write, after waiting for the buffered writes that it depends on.

        Raises:
            TimedOut: those were not flushed within `seconds`. Nothing was written.
        """
        last_number = self._waiting[-1].number if self._waiting else 0
        # A buffered write of the same key would otherwise be flushed later, and overwrite this newer one.
        if last_number and (number := await self._last_record_of(dataset, rows, seconds)):
            await self._require_flushed(dataset, number, seconds)
        was_flushed = self._flushed >= last_number
        try:
            return await write(dataset, rows, seconds)
        except errors.PermanentError as exc:
            if was_flushed or not is_constraint_violation(exc):
                raise
        # The violated constraint may depend on a buffered row, such as the parent of a foreign key.
        await self._require_flushed(dataset, last_number, seconds)
        return await write(dataset, rows, seconds)

    async def _last_record_of(self, dataset: Dataset, rows: Sequence[Row], seconds: float) -> int:
        """Return the number of the last buffered record that may share a primary key with `rows`, or 0 if none does."""
        records = [record for record in self._waiting if record.dataset == dataset.name]
        if not records:
            return 0
        identities = await self._flushing.versions.identify_rows(dataset, rows, seconds)
        for record in reversed(records):
            if record.identities is None:
                record.identities = frozenset(await self._flushing.versions.identify(record, seconds))
            if None in identities or None in record.identities or not identities.isdisjoint(record.identities):
                return record.number
        return 0

    async def _require_flushed(self, dataset: Dataset, number: int, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._wait_until_flushed(number)
        except TimeoutError:
            cause = (
                "this write depends on earlier analytical writes, which were not flushed to the database within "
                f"{seconds:g} s"
            )
            raise errors.TimedOut(
                "write",
                dataset.name,
                cause,
                "Nothing was written. Writes with mode='analytical' are buffered in the client, and must reach "
                "the database first. Check that the database is up, and repeat this write.",
            ) from None

    # -- the journals of dead processes --------------------------------------------------------------------

    async def recover(self, seconds: float) -> bool:
        """Replay the journals of dead processes, and flush this client's rows. See `Access.recover`."""
        await self.start()
        try:
            async with asyncio.timeout(seconds):
                await self._ready.wait()
                await self._take_over()
                is_flushed = await self.flush(seconds)
        except TimeoutError:
            return False
        if self._replay_problem is not None:
            raise self._replay_problem
        unreplayed_count = self._unreplayed_count
        self._unreplayed_count = 0
        return is_flushed and not unreplayed_count

    async def _watch(self) -> None:
        await self._ready.wait()
        while True:
            await asyncio.sleep(TAKEOVER_SECONDS)
            with suppress(errors.StoreUnavailable):  # the next write reports a directory that cannot be used
                await self._take_over()

    async def _take_over(self) -> None:
        """Replay the journals of the processes that are dead now. It continues if the caller is cancelled."""

        async def take_over() -> None:
            journals = await asyncio.to_thread(open_abandoned_journals, self._root)
            self._held += journals
            await self._replay(journals)
            self._release(journals)

        # A replay that is already running does not cover the processes that have died since it began.
        while self._replaying is not None and not self._replaying.done():
            await asyncio.wait([self._replaying])
        self._replaying = self._loop.create_task(take_over())
        await asyncio.shield(self._replaying)

    async def _replay(self, journals: Sequence[WriteJournal]) -> bool:
        try:
            await self._flushing.rejected.scrub()
        except errors.TieringError as exc:
            log.warning("rejected rows were not checked for erased people: %s", exc)
        try:
            unreplayed_count = await replay_journals(journals, self._hot, self._flushing)
        except errors.TieringError as exc:
            log.error("the buffered rows of dead processes could not be written, and stay in their journals: %s", exc)
            self._replay_problem = exc
            return False
        self._unreplayed_count += unreplayed_count
        self._replay_problem = None
        return True

    def _release(self, journals: Sequence[WriteJournal]) -> None:
        for journal in journals:
            journal.close()
            self._held.remove(journal)

    async def close(self, seconds: float) -> None:
        """Stop accepting rows and flush for up to `seconds`. The next client to open the journal flushes the rest."""
        self._is_open = False
        self._is_closing = True
        if self._appending is not None:
            await asyncio.wait([self._appending], timeout=seconds)
        # A record that is acknowledged after this line has a higher number, so the journal is then not cleared.
        last_number = self._waiting[-1].number if self._waiting else self._flushed
        if not (is_drained := await self.drain(seconds)):
            log.warning("the journal keeps %s until a client opens it again", plural(self._waiting_rows, "row"))
        for task in filter(None, (*self._tasks, self._replaying)):
            task.cancel()
        self._flushing.close()
        for journal in list(self._held):
            is_own = self._source is not None and journal is self._source.journal
            await asyncio.to_thread(journal.close, last_number if is_own and is_drained else None)


def _as_values(dataset: Dataset, rows: Sequence[Row]) -> tuple[tuple[str, ...], list[Any]]:
    """Return the rows' column names, and each row as a tuple in that order.

    All rows must have the same columns. Documents are returned unchanged, with no column names.
    """
    if dataset.form is Form.DOCUMENTS:
        if any(row.get("_id") is None for row in rows):
            raise errors.PermanentError("write", "documents", "a document has no _id", "Give each document an _id.")
        return (), list(rows)
    columns = tuple(rows[0])
    if len(rows) == 1:
        return columns, [tuple(rows[0].values())]
    if [*map(tuple, rows)].count(columns) == len(rows):
        return columns, [tuple(row.values()) for row in rows]
    return columns, [tuple(map(row.get, columns)) for row in rows]
