"""Write buffered rows from the client's journal to their databases exactly once, and invalidate their cache keys.

The database records the journal's position, which says how much of the journal has been written. Table rows are copied
in the transaction that advances this position. Documents are upserted by `_id` before the position advances. A batch is
grouped by dataset. If the database refuses a batch, the batch is split, and its halves are written one after the other.
Splitting restores the original order, which foreign keys need, and isolates the rows that are invalid (rejected.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from tiering import errors
from tiering.access.directory import DatasetDirectory
from tiering.access.invalidation import affected_key_texts, affected_keys
from tiering.access.metrics import ClientMetrics
from tiering.access.plan.replay import ERASED, ErasedPeople
from tiering.access.stores.journal.appending import WriteJournal
from tiering.access.stores.journal_rows import CopyLines, put_lines
from tiering.access.stores.mongo import AsyncMongoDatabase
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.write.conflicts import ConflictFinder, OwnVersions
from tiering.access.write.forgetting import CacheInvalidator
from tiering.access.write.records import JournalRecord, merge_records
from tiering.access.write.rejected import RejectedRows, subject_names
from tiering.access.write.replaced import ReplacedDocuments
from tiering.access.write.versions import RowVersions, document_identity, document_version
from tiering.model import Dataset

log = logging.getLogger(__name__)

FLUSH_SECONDS = 30.0
RETRY_SECONDS = 0.1
RETRY_SECONDS_MAX = 3.0
MERGE_BATCHES = 20
"""After a duplicate key error, this many of the table's next batches are upserted without trying COPY first."""

RETRYABLE = (errors.TransientError, errors.StoreFull, errors.AccessDenied)
"""Errors that are not caused by the rows. The write is retried."""


@dataclass(eq=False, slots=True)
class FlushSource:
    """A journal of buffered writes that is being flushed to the database, and the state of that flush.

    Attributes:
        own: The row versions that the journal's own writes produced. It is set only when a dead process's journal is
            replayed.
        peers: The journals that are replayed together with this one.
        outdated: The cache keys of the documents that the current batch has replaced.
        listed: The current batch's rows that are already in `rejected.jsonl`, so that a retry does not list them again.
        documents_position: The number of the last record whose documents are stored, so that a retry does not write
            them again.
    """

    journal: WriteJournal
    own: OwnVersions | None = None
    peers: Sequence[WriteJournal] = ()
    rejected_count: int = 0
    outdated: set[str] = field(default_factory=set)
    listed: set[tuple[float, str]] = field(default_factory=set)
    documents_position: int = 0

    def note_transaction(self, xid: int, *, is_partial: bool) -> None:
        """Remember that the rows of a transaction come from this journal."""
        # Journals that are replayed together all get the note. After an interrupted replay, one journal's rows would
        # otherwise be conflicts for the others.
        for journal in self.peers or [self.journal]:
            journal.notes.add("flush" if self.own is None and not is_partial else "transaction", xid)
        if self.own is not None:
            self.own.replayed.add(xid)


async def with_retries[Result](attempt: Callable[[], Awaitable[Result]]) -> Result:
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
    """Writes journal records to the hot databases. Bound to one event loop.

    `postgres` is a pair: the hot database, and the database that holds Tiering's metadata.
    """

    def __init__(
        self,
        directory: DatasetDirectory,
        postgres: tuple[AsyncPostgres, AsyncPostgres],
        documents: AsyncMongoDatabase,
        replaced: ReplacedDocuments,
        invalidator: CacheInvalidator,
        rejected: RejectedRows,
        metrics: ClientMetrics,
    ) -> None:
        self._directory = directory
        self._hot = postgres[0]
        self._documents = documents
        self._replaced = replaced
        self._invalidator = invalidator
        self._metrics = metrics
        self.versions = RowVersions(directory, self._hot, documents)
        self.rejected = rejected
        self.conflicts = ConflictFinder(self.versions, postgres[1])
        self._personal = {dataset.name for dataset in directory.policies.datasets if dataset.subject}
        self._merging: dict[str, int] = {}
        self._forgetting: set[asyncio.Task[None]] = set()

    async def put(self, source: FlushSource, records: Sequence[JournalRecord]) -> None:
        """Write records in order, and return once every row is stored or listed as rejected.

        Cache invalidation overlaps with the next batch. `wait_for_cache` waits for it.
        """
        await self._store_or_split(source, records, records[-1].number)
        # Waiting for the previous invalidation bounds how many flushed records a replay must invalidate again.
        await self.wait_for_cache()
        task = asyncio.create_task(self.invalidate(merge_records(records), list(source.outdated)))
        self._forgetting.add(task)
        task.add_done_callback(self._forgetting.discard)
        source.outdated.clear()
        source.listed.clear()

    @property
    def is_invalidating(self) -> bool:
        """Whether the cache may still have old values of the last batch that was written."""
        return bool(self._forgetting)

    async def wait_for_cache(self) -> None:
        """Wait until the cache keys of the rows that have been written are invalidated."""
        if self._forgetting:
            await asyncio.wait(self._forgetting)

    def close(self) -> None:
        """Cancel pending invalidations. The journal's replay repeats them."""
        for task in self._forgetting:
            task.cancel()

    async def invalidate(self, parts: Sequence[JournalRecord], outdated: Sequence[str] = ()) -> None:
        """Invalidate the cache keys that these rows affect, and the `outdated` keys. Outages are retried."""

        async def attempt() -> None:
            affected: list[set[str] | None] = [set(outdated)]
            for part in parts:
                with suppress(errors.NotFound, errors.MissingExtra):
                    affected.append(await self.affected_keys(part))
            # None means that a record's keys are unknown, so the whole cache is invalidated.
            if None in affected:
                await self._invalidator.forget(None)
            else:
                await self._invalidator.forget(set().union(*filter(None, affected)))

        await with_retries(attempt)

    async def affected_keys(self, part: JournalRecord) -> set[str] | None:
        """Return the cache keys that a record's rows invalidate, or None if they are unknown."""
        dataset = self._directory.dataset(part.dataset)
        if not part.columns:
            return {key.text for document in part.rows() for key in affected_keys(dataset, document)}
        shape = await self._directory.shape(dataset, FLUSH_SECONDS)
        return affected_key_texts(dataset, shape.row_keys, part.columns, part.body)

    async def _store_or_split(
        self, source: FlushSource, records: Sequence[JournalRecord], position: int | None
    ) -> None:
        """Write records, splitting them in half on failure until the invalid rows are isolated.

        Invalid rows are recorded as rejected. `position` is as for `put_lines`.
        """
        try:
            return await with_retries(lambda: self._store(source, records, position))
        except errors.TieringError as exc:
            problem = exc

        record = records[0]
        if middle := len(records) // 2:
            await self._store_or_split(source, records[:middle], records[middle - 1].number)
            await self._store_or_split(source, records[middle:], position)
        elif (middle := record.count // 2) and not isinstance(problem, errors.NotFound | errors.SchemaMismatch):
            # After a crash in between, the first half is upserted again.
            await self._store_or_split(source, [record.select(range(middle))], None)
            await self._store_or_split(source, [record.select(range(middle, record.count))], position)
        else:
            # The rows are listed before the position passes them, so that a crash in between cannot lose them.
            await with_retries(lambda: self._sift(source, record, dict.fromkeys(range(record.count), problem.cause)))
            await with_retries(lambda: self._store(source, [], position))
        return None

    async def _store(self, source: FlushSource, records: Sequence[JournalRecord], position: int | None) -> None:
        parts = merge_records([r for r in records if r.columns or r.number > source.documents_position])
        # MongoDB is not part of the transaction that advances the position, so documents are written first.
        if document_parts := [part for part in parts if not part.columns]:
            for part in document_parts:
                await self._store_documents(source, self._directory.dataset(part.dataset), part)
            if position is not None:
                source.documents_position = position
                source.journal.notes.add("documents", position)

        tables = []
        for part in parts:
            if part.columns and (lines := await self._prepare_lines(source, part)):
                tables.append(lines)
        merge = any(self._merging.get(lines.table, 0) > 0 for lines in tables)
        for lines in tables:
            self._merging[lines.table] = max(0, self._merging.get(lines.table, 0) - 1)
        note_transaction = partial(source.note_transaction, is_partial=position is None)
        arguments = self._hot, tables, source.journal.name, position, note_transaction
        if not await put_lines(*arguments, merge=merge, seconds=FLUSH_SECONDS):
            self._merging.update((lines.table, MERGE_BATCHES) for lines in tables)
            await put_lines(*arguments, merge=True, seconds=FLUSH_SECONDS)

    async def _prepare_lines(self, source: FlushSource, part: JournalRecord) -> CopyLines | None:
        """Build the COPY data for a record, or return None if no rows are left to write.

        Rows that conflict with a later change or belong to an erased person are recorded as rejected instead.
        """
        dataset = self._directory.dataset(part.dataset)
        versions = []
        problems = {}
        shape = await self._directory.shape(dataset, FLUSH_SECONDS)
        if source.own is not None:
            versions = await self.versions.read(part, FLUSH_SECONDS)
            problems = await self.conflicts.find(dataset, part, versions, source.own)
        places = await self._sift(source, part, problems)
        if not places:
            return None
        kept = part.select(places)
        schema, table = dataset.hot_table.split(".")
        lines = CopyLines(schema, table, part.columns, shape.key, kept.body)
        if source.own is None:
            return lines
        # A row can change after the check above, so the writing transaction compares the versions again under lock.
        lookup = await self.versions.key_lookup(kept, FLUSH_SECONDS)
        return replace(lines, expected=(lookup, [versions[place] for place in places]))

    async def _store_documents(self, source: FlushSource, dataset: Dataset, part: JournalRecord) -> None:
        documents = part.rows()
        collection = dataset.hot_collection
        source.outdated |= {key.text for key in await self._replaced.keys_of(dataset, documents, FLUSH_SECONDS)}
        await self._replaced.announce(dataset, documents, FLUSH_SECONDS)
        if source.own is None:
            if kept := [documents[place] for place in await self._sift(source, part, {})]:
                await self._documents.put(collection, kept, seconds=FLUSH_SECONDS, may_exist=False)
            return

        # A replay is a compare-and-swap on the stored document, so only the last write of each `_id` is sent.
        stored = await self.versions.stored_documents(part, FLUSH_SECONDS)
        problems = await self.conflicts.find(dataset, part, list(map(document_version, stored)), source.own)
        last_places = {document_identity(documents[place]): place for place in await self._sift(source, part, problems)}
        if swaps := [(stored[place], documents[place]) for place in last_places.values()]:
            source.own.replayed.update(document_version(document) for _, document in swaps)
            await self._documents.swap(collection, swaps, seconds=FLUSH_SECONDS)

    async def _sift(self, source: FlushSource, part: JournalRecord, problems: dict[int, str]) -> Sequence[int]:
        """Reject the rows that are in `problems` or belong to an erased person. Return the other rows' indexes."""
        erased = ErasedPeople([])
        if part.dataset in self._personal:
            since = min(origin.written_at for origin in part.origins)
            erased = await self.rejected.erased_since(since)
        if not problems and erased.last_at < 0:
            return range(part.count)

        unlisted = {}
        identities = set()
        for place, (row, origin) in enumerate(zip(part.rows(), part.origins, strict=True)):
            names = subject_names(self._directory.dataset(part.dataset), row) if erased.last_at > 0 else ()
            if erased.covers(names, origin.written_at):
                problems[place] = ERASED
            if place in problems and (identity := (origin.written_at, repr(row))) not in source.listed:
                unlisted[place] = problems[place]
                identities.add(identity)

        if unlisted:
            await self.rejected.keep(source.journal.directory, part, unlisted, erased)
            source.listed |= identities
            source.rejected_count += len(unlisted)
            self._metrics.rejected.inc(len(unlisted))
        return [place for place in range(part.count) if place not in problems]
