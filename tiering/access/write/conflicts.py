"""Find the buffered writes of a crashed process whose rows have been changed since the writes were acknowledged.

Replaying such a write from the process's journal would overwrite the newer change.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from tiering import errors
from tiering.access.invalidation import Row
from tiering.access.plan.replay import ABSENT, DELETED, MOVED, find_conflict, is_xid_before
from tiering.access.stores.later_changes import removals_since
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.write.records import JournalRecord
from tiering.access.write.versions import RowVersions
from tiering.model import Dataset
from tiering.model.document_time import instant_of, time_field
from tiering.model.table_time import time_axis, time_of

log = logging.getLogger(__name__)

LOOKUP_SECONDS = 30.0


@dataclass(slots=True)
class OwnVersions:
    """The row versions that journaled writes produced, and that a replay therefore does not treat as conflicts.

    Attributes:
        transactions: The IDs of the transactions that flushed this journal.
        horizon: The ID of the last transaction of the process that wrote the journal, or 0 if there was none.
        replayed: The versions that the current replay has written, from any journal.
        documents: For each version of a MongoDB document, the number of the last journal record that contains it.
    """

    transactions: set[int]
    horizon: int
    replayed: set[int]
    documents: dict[int, int] = field(default_factory=dict)


class ConflictFinder:
    """Finds journaled rows that were changed, moved or deleted after their write. Bound to one event loop."""

    def __init__(self, versions: RowVersions, ledger: AsyncPostgres) -> None:
        self._versions = versions
        self._ledger = ledger

    async def require_ledger(self) -> None:
        """Raise PermanentError if the client's role may not read Tiering's records of erasures, moves and deletes."""
        tables = "tiering.erasure, tiering.move, tiering.trash"
        try:
            await self._ledger.fetch(f"SELECT FROM {tables} LIMIT 0", seconds=LOOKUP_SECONDS, subject="ledger")
        except errors.AccessDenied as exc:
            raise errors.PermanentError("replay", "journal", exc.cause, f"Grant SELECT on {tables}.") from exc

    async def find(
        self, dataset: Dataset, record: JournalRecord, versions: Sequence[int], own: OwnVersions
    ) -> dict[int, str]:
        """Return the problem of each conflicting row, by its index. `versions` are the rows' current versions."""
        problems = {}
        for place, (origin, version) in enumerate(zip(record.origins, versions, strict=True)):
            is_own = version in own.transactions or own.documents.get(version, 0) > origin.flushed
            is_old = bool(record.columns) and is_xid_before(version, own.horizon)
            if problem := find_conflict(origin, version, is_own=is_own or version in own.replayed, is_old=is_old):
                problems[place] = problem
        if problems:
            await self._accept_successors(record, versions, problems)
        new_places = [place for place, version in enumerate(versions) if version == ABSENT and place not in problems]
        if new_places and dataset.is_tiered:
            removed = await self._find_removed(dataset, record.select(new_places))
            problems |= {new_places[place]: problem for place, problem in removed.items()}
        return problems

    async def _accept_successors(
        self, record: JournalRecord, versions: Sequence[int], problems: dict[int, str]
    ) -> None:
        """Clear the conflict of a buffered write if an earlier write to the same stored row has no conflict.

        Both writes must be in `record`. The later write may only seem to conflict, because it recorded a row version
        from a flush that the database has since lost. Cleared writes are removed from `problems`.
        """
        accepted: set[object] = set()
        for place, identity in enumerate(await self._versions.identify(record, LOOKUP_SECONDS)):
            if (identity, versions[place]) in accepted:
                problems.pop(place, None)
            elif place not in problems and identity is not None and versions[place] != ABSENT:
                accepted.add((identity, versions[place]))

    async def _find_removed(self, dataset: Dataset, record: JournalRecord) -> dict[int, str]:
        """Find conflicts of rows that are absent from the hot tier, both now and when they were written.

        Comparing row versions cannot detect these conflicts, because a newer row may have been written meanwhile, and
        then moved or deleted.
        """
        since = min(origin.written_at for origin in record.origins)
        times = list(_row_times(dataset, record))
        problems: dict[int, str] = {}
        for removal in await removals_since(self._ledger, dataset.name, since, LOOKUP_SECONDS):
            in_trash = await self._read_trash(record, removal.trash) if removal.trash else None
            for place, (origin, at) in enumerate(zip(record.origins, times, strict=True)):
                if origin.written_at > removal.at:
                    continue
                # The trash shows exactly which keys were deleted. Without it, every row of the unit is in doubt.
                if in_trash and in_trash[place]:
                    problems[place] = DELETED
                elif not in_trash and (at is None or removal.begin <= at < removal.end):
                    problems.setdefault(place, MOVED)
        return problems

    async def _read_trash(self, record: JournalRecord, trash: str) -> list[int] | None:
        try:
            return await self._versions.read(record, LOOKUP_SECONDS, trash)
        except (errors.NotFound, errors.AccessDenied, errors.SchemaMismatch) as exc:
            log.info("the rows of a delete are unknown: %s", exc)
            return None


def _row_times(dataset: Dataset, record: JournalRecord) -> Iterator[datetime | None]:
    for row in record.rows():
        yield _table_time(dataset, row) if record.columns else instant_of(dataset, time_field(dataset).value_in(row))


def _table_time(dataset: Dataset, row: Row) -> datetime | None:
    text = row.get(dataset.time_column) or ""
    try:
        return time_of(dataset, time_axis(dataset).parse(text))
    except ValueError, ArithmeticError:
        return None
