"""Flush journal records to their databases, each row exactly once, and invalidate the affected cache keys.

Table rows are copied in the transaction that advances the journal's position. Documents are upserted by `_id` before
the position advances. Rows that a database permanently rejects are isolated by bisection and saved next to the journal,
and the rest are written.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from tiering import errors
from tiering.access.directory import DatasetDirectory
from tiering.access.invalidation import affected_key_texts, affected_keys, row_key
from tiering.access.metrics import ClientMetrics
from tiering.access.stores.cache.client import CacheClient
from tiering.access.stores.journal.appending import WriteJournal
from tiering.access.stores.journal_rows import CopyLines, put_lines
from tiering.access.stores.mongo import AsyncMongoDatabase, pack_documents, unpack_documents
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.write.replaced import ReplacedDocuments
from tiering.model import Form
from tiering.stores.postgres.copy_text import decode_columns, split_lines

log = logging.getLogger(__name__)

FLUSH_SECONDS = 30.0
RETRY_SECONDS, RETRY_SECONDS_MAX = 0.1, 3.0
MERGE_BATCHES = 20
"""After a duplicate key, this many batches of the table go straight to the upsert."""

RETRYABLE = (errors.TransientError, errors.StoreFull, errors.AccessDenied)
"""Errors that are not caused by the rows. The write is retried."""

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class JournalRecord:
    """A journal record: rows of one dataset with the same columns.

    Attributes:
        columns: empty for documents.
        body: COPY text, or BSON for documents.
        arrived_at: a monotonic time.
    """

    number: int
    dataset: str
    columns: tuple[str, ...]
    count: int
    body: bytes
    arrived_at: float


async def with_retries(attempt: Callable[[], Awaitable[Result]]) -> Result:
    """Retry with exponential backoff for as long as the error is retryable."""
    wait = RETRY_SECONDS
    while True:
        try:
            return await attempt()
        except RETRYABLE as exc:
            level = logging.INFO if isinstance(exc, errors.TransientError) else logging.ERROR
            log.log(level, "retrying the journal flush: %s", exc)
            await asyncio.sleep(wait)
            wait = min(wait * 2, RETRY_SECONDS_MAX)


class JournalFlusher:
    """Writes journal records to the databases. Bound to one event loop."""

    def __init__(
        self,
        directory: DatasetDirectory,
        hot: AsyncPostgres,
        documents: AsyncMongoDatabase,
        replaced: ReplacedDocuments,
        cache: CacheClient,
        metrics: ClientMetrics,
    ) -> None:
        self._directory, self._hot, self._documents = directory, hot, documents
        self._replaced, self._cache, self._metrics = replaced, cache, metrics
        self._outdated: set[str] = set()
        """The keys of the documents that the current batch has replaced."""
        self._merging: dict[str, int] = {}
        self._forgetting: asyncio.Task[None] | None = None

    async def put(self, journal: WriteJournal, records: Sequence[JournalRecord]) -> None:
        """Write records in order, and return once every row is stored or saved as rejected.

        Cache invalidation overlaps with the next batch. `wait_for_cache` waits for it.
        """
        position, parts = records[-1].number, _merge_records(records)
        try:
            await with_retries(lambda: self._store(parts, journal.name, position))
        except errors.TieringError:
            # After a crash in this loop, the rows already written are upserted again.
            for part in parts:
                await self._store_or_reject(journal, part)
            await with_retries(lambda: self._store([], journal.name, position))
        await self.wait_for_cache()
        outdated, self._outdated = self._outdated, set()
        self._forgetting = asyncio.get_running_loop().create_task(self._invalidate_cache(parts, outdated))

    async def wait_for_cache(self) -> None:
        """Wait until the cache keys of all written rows are invalidated."""
        if self._forgetting is not None:
            await self._forgetting
            self._forgetting = None

    async def _invalidate_cache(self, parts: Sequence[JournalRecord], outdated: set[str]) -> None:
        try:
            affected = {text for part in parts for text in await self._affected_keys(part)}
            await self._cache.forget_many(list(affected | outdated))
        except errors.TieringError as exc:
            log.info("cache invalidation failed, so the entries stay until their TTL: %s", exc)

    async def _store(self, parts: Iterable[JournalRecord], journal: str, position: int | None) -> None:
        tables = []
        for part in parts:
            dataset = self._directory.dataset(part.dataset)
            if dataset.form is Form.DOCUMENTS:
                documents = unpack_documents(part.body)
                self._outdated |= {key.text for key in await self._replaced.keys_of(dataset, documents, FLUSH_SECONDS)}
                await self._documents.put(dataset.hot_collection, documents, seconds=FLUSH_SECONDS, may_exist=False)
            else:
                shape = await self._directory.shape(dataset, FLUSH_SECONDS)
                schema, table = dataset.hot_table.split(".")
                tables.append(CopyLines(schema, table, part.columns, shape.key, part.body))
        merge = any(self._merging.get(lines.table, 0) > 0 for lines in tables)
        for lines in tables:
            self._merging[lines.table] = max(0, self._merging.get(lines.table, 0) - 1)
        if not await put_lines(self._hot, tables, journal, position, merge=merge, seconds=FLUSH_SECONDS):
            self._merging.update((lines.table, MERGE_BATCHES) for lines in tables)
            await put_lines(self._hot, tables, journal, position, merge=True, seconds=FLUSH_SECONDS)

    async def _store_or_reject(self, journal: WriteJournal, part: JournalRecord) -> None:
        """Write the rows that the database accepts, and save the others next to the journal."""
        try:
            await with_retries(lambda: self._store([part], journal.name, None))
        except errors.TieringError as exc:
            if part.count > 1 and not isinstance(exc, errors.NotFound | errors.SchemaMismatch):
                for half in _split_record(part):
                    await self._store_or_reject(journal, half)
                return
            log.error("rows of %s were rejected and saved in %s/rejected.jsonl: %s", part.dataset, journal.name, exc)
            lines = [
                json.dumps({"dataset": part.dataset, "problem": exc.cause, "row": row}, default=str)
                for row in _decode_rows(part)
            ]
            await asyncio.to_thread(journal.keep_rejected, "\n".join(lines))
            self._metrics.rejected.inc(part.count)

    async def _affected_keys(self, part: JournalRecord) -> Iterable[str]:
        """Return the cache keys that the rows invalidate."""
        dataset = self._directory.dataset(part.dataset)
        if dataset.form is Form.DOCUMENTS:
            documents = unpack_documents(part.body)
            return [
                key.text
                for document in documents
                for key in (row_key(part.dataset, ("_id",), document), *affected_keys(dataset, document))
            ]
        shape = await self._directory.shape(dataset, FLUSH_SECONDS)
        return affected_key_texts(dataset, shape.key, list(map(shape.type_of, shape.key)), part.columns, part.body)


def _merge_records(records: Sequence[JournalRecord]) -> list[JournalRecord]:
    """Concatenate records that one COPY can write, preserving the order within each dataset."""
    runs: list[list[JournalRecord]] = []
    latest: dict[str, list[JournalRecord]] = {}
    for record in records:
        run = latest.get(record.dataset)
        if run is None or run[0].columns != record.columns:
            run = latest[record.dataset] = []
            runs.append(run)
        run.append(record)
    return [
        run[0]
        if len(run) == 1
        else replace(run[0], count=sum(record.count for record in run), body=b"".join([record.body for record in run]))
        for run in runs
    ]


def _split_record(part: JournalRecord) -> tuple[JournalRecord, JournalRecord]:
    middle = part.count // 2
    if part.columns:
        bodies = split_lines(part.body, middle)
    else:
        documents = unpack_documents(part.body)
        bodies = pack_documents(documents[:middle]), pack_documents(documents[middle:])
    return replace(part, count=middle, body=bodies[0]), replace(part, count=part.count - middle, body=bodies[1])


def _decode_rows(part: JournalRecord) -> list[dict[str, Any]]:
    if not part.columns:
        return unpack_documents(part.body)
    return [dict(zip(part.columns, row, strict=True)) for row in zip(*decode_columns(part.body), strict=True)]
