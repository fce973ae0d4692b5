"""Apply the buffered writes that crashed processes have left in their on-disk journals.

The journals are merged, so that the writes are applied in the order in which they were accepted.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby

from tiering import errors
from tiering.access.plan.replay import ABSENT, OWN_ROW, is_xid_before
from tiering.access.stores.journal.appending import WriteJournal
from tiering.access.stores.journal_rows import position_of
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.write.conflicts import OwnVersions
from tiering.access.write.flushing import FLUSH_SECONDS, FlushSource, JournalFlusher, with_retries
from tiering.access.write.records import BATCH_ROWS_MAX, JournalRecord, decode_record, first_batch, merge_records
from tiering.access.write.versions import RowVersions, document_version


async def replay_journals(journals: Sequence[WriteJournal], hot: AsyncPostgres, flusher: JournalFlusher) -> int:
    """Write the journals' unflushed rows to their databases, and then empty the journals.

    Rows that cannot be written are recorded as rejected. Return their number.

    Raises:
        PermanentError: this client lacks a privilege or an extra. Nothing was written.
    """
    replayed: set[int] = set()
    sources = []
    backlogs = []
    for journal in journals:
        position, last_xid = await with_retries(partial(position_of, hot, journal.name, FLUSH_SECONDS))
        flushed, pending = await asyncio.to_thread(_read_records, journal, position)
        # The process may have died between a commit and the invalidation of its keys.
        await flusher.invalidate(merge_records(flushed))
        if not pending:
            continue
        await with_retries(flusher.conflicts.require_ledger)
        # Only the first replay records the horizon. Afterwards, `last_xid` may be a transaction of that replay.
        if not journal.notes.values("horizon"):
            journal.notes.add("horizon", last_xid)
        horizon = journal.notes.values("horizon")[0]
        # A restore or failover loses the later flushes, and PostgreSQL gives their IDs to other transactions.
        flushes = [xid for xid in journal.notes.values("flush") if is_xid_before(xid, horizon)]
        own = OwnVersions({*flushes, *journal.notes.values("transaction")}, horizon, replayed)
        for record in (*flushed, *pending):
            if not record.columns:
                own.documents |= dict.fromkeys(map(document_version, record.rows()), record.number)
        await _expect_own_rows(flusher.versions, flushed, pending)
        sources.append(FlushSource(journal, own, journals))
        backlogs.append([(sources[-1], record) for record in pending])

    in_order = heapq.merge(*backlogs, key=lambda pair: pair[1].origins[0].written_at)
    for source, pairs in groupby(in_order, key=lambda pair: pair[0]):
        backlog = deque(record for _, record in pairs)
        while backlog:
            await flusher.put(source, [backlog.popleft() for _ in first_batch(backlog)])

    # The journals are the only record of which keys are stale, so they are cleared after the invalidation.
    await flusher.wait_for_cache()
    for journal in journals:
        await asyncio.to_thread(journal.clear)
    return sum(source.rejected_count for source in sources)


def _read_records(journal: WriteJournal, position: int) -> tuple[list[JournalRecord], list[JournalRecord]]:
    """Read a journal, and return its recently flushed records and its unflushed records.

    The flushed records are those still needed to invalidate the cache and to recognize the journal's own writes.
    """
    modified_at = journal.modified_at()
    payloads = list(journal.recover())
    journal.advance_to(position)
    documents_position = max(journal.notes.values("documents"), default=0)
    flushed = []
    pending = []
    needed_after = position
    flushed_rows = 0
    for number, payload in reversed(payloads):
        if number <= needed_after and flushed_rows >= 2 * BATCH_ROWS_MAX:  # invalidation lags by up to two batches
            break
        record = decode_record(number, payload, modified_at, position)
        if number > position and (record.columns or number > documents_position):
            pending.append(record)
            needed_after = min(needed_after, record.origins[0].flushed)
        else:
            flushed.append(record)
            flushed_rows += record.count
    return flushed[::-1], pending[::-1]


async def _expect_own_rows(
    versions: RowVersions, flushed: Sequence[JournalRecord], pending: Sequence[JournalRecord]
) -> None:
    """Mark the unflushed rows that an earlier record of the same journal has written, by expecting the version OWN_ROW.

    When they were journaled, such rows were absent only because that record had not been flushed yet.
    """
    if not flushed:
        return
    last_numbers: dict[tuple[str, object], int] = {}
    for record in flushed:
        last_numbers |= dict.fromkeys(await _identify(versions, record), record.number)
    for record in pending:
        for place, identity in enumerate(await _identify(versions, record)):
            origin = record.origins[place]
            if origin.version in (ABSENT, None) and last_numbers.get(identity, 0) > origin.flushed:
                record.origins[place] = replace(origin, version=OWN_ROW)


async def _identify(versions: RowVersions, record: JournalRecord) -> list[tuple[str, object]]:
    try:
        identities = await with_retries(lambda: versions.identify(record, FLUSH_SECONDS))
    except errors.PermanentError:  # its table or dataset is gone, which the flush reports
        return []
    return [(record.dataset, identity) for identity in identities]
