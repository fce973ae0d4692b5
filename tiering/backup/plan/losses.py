"""Detect that a server or directory has suddenly lost most of its data, by comparing its backups' sizes.

A backup of an emptied server passes every check, and would in time replace the last backup that has the data. Databases
are measured in rows and documents rather than bytes, which VACUUM FULL and compression change. Redis is not checked,
because a cache may be empty.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from tiering.backup.plan.source_inventory import Content, read_summary
from tiering.model.backup import Backup, BackupState, CatalogueEntry, StoreName
from tiering.model.text import TimeStyle, format_time, plural
from tiering.model.trash_name import TRASH_COLLECTION

BASELINES = 3
"""How many earlier backups each backup is compared with in order to detect a data loss.

One is not enough, because a deletion, or its effect on the table statistics, can be spread over several backups.
"""


class ContentUnit(NamedTuple):
    """The unit in which a system's data is counted, such as rows, and the smallest amount that is checked for loss."""

    noun: str
    amount_min: int


UNITS = {
    StoreName.POSTGRESQL: ContentUnit("row", 1000),
    StoreName.MONGODB: ContentUnit("document", 1000),
    StoreName.LAKE: ContentUnit("byte", 1_000_000),
    StoreName.APPLICATION_DATA: ContentUnit("file", 10),
    StoreName.CONFIGURATION: ContentUnit("file", 10),
}

_ROW_BYTES_MIN = 28
_OWN_COLLECTION = re.compile(TRASH_COLLECTION.format(dataset=".+") + r"|(stage_)?rehydrated_.+_g\d+|tiering_.*")


class TableStatistics(NamedTuple):
    """PostgreSQL's size and row statistics for one table.

    `size_bytes` is None while the table is locked, and `analyzed_rows` is -1 if the table was never analyzed.
    """

    size_bytes: int | None
    analyzed_bytes: int
    analyzed_rows: int
    live_rows: int
    dead_rows: int


@dataclass(frozen=True, slots=True)
class ContentLoss:
    """A sudden loss of most of a source's data between two backups. The later backup began at `noticed_at`."""

    store: StoreName
    source: str
    good_backup_id: str
    noticed_at: datetime
    amount_before: int
    amount_after: int

    def __str__(self) -> str:
        amounts = f"from about {plural(self.amount_before, UNITS[self.store].noun)} to {self.amount_after:,}"
        noticed_at = format_time(self.noticed_at, TimeStyle.SECOND_UTC)
        return f"the source shrank {amounts} between backup {self.good_backup_id} and {noticed_at}"


def is_content_table(table: str) -> bool:
    """Return whether a table holds application data, rather than Tiering's records or old copies kept for undo."""
    return not table.startswith(("tiering.", "tier_trash."))


def is_content_collection(name: str) -> bool:
    """Return whether a MongoDB collection holds application data, rather than Tiering's own records or copies."""
    return not _OWN_COLLECTION.fullmatch(name)


def estimate_rows(tables: Iterable[TableStatistics]) -> tuple[int, int]:
    """Return a low and a high estimate of the total number of rows in PostgreSQL tables, from their statistics.

    Statistics that are stale or were reset only widen the range.
    """
    low = 0
    high = 0
    for table in tables:
        size_bytes = table.analyzed_bytes if table.size_bytes is None else table.size_bytes
        capacity = size_bytes // _ROW_BYTES_MIN
        if table.analyzed_rows < 0 or not table.analyzed_bytes:
            low += min(capacity, table.live_rows)
            high += capacity
        else:
            grown_rows = table.analyzed_rows * size_bytes // table.analyzed_bytes
            low += min(capacity, max(0, table.analyzed_rows - table.dead_rows))
            high += min(capacity, max(table.analyzed_rows, grown_rows, table.live_rows))
    return low, high


def find_losses(
    entries: Sequence[CatalogueEntry], main_parts: Collection[str], moved_since: Callable[[datetime], int]
) -> list[ContentLoss]:
    """Find the pairs of backups between which a server or directory lost more than half of its data.

    `entries` are the backups, oldest first. `main_parts` names databases or buckets that are also checked on their own,
    so that another, larger database or bucket cannot hide their loss. `moved_since` returns how much Tiering's own
    moves and cleanups may have removed since a time.
    """
    losses: dict[str, ContentLoss] = {}
    baselines: list[Backup] = []
    for entry in entries:
        if "content" not in read_summary(entry.backup):
            continue
        for baseline in reversed(baselines[-BASELINES:]):
            if loss := _compare_content(baseline, entry.backup, main_parts, moved_since):
                losses.setdefault(loss.good_backup_id, loss)
                break
        if entry.state is not BackupState.FAILED:
            baselines.append(entry.backup)
    return list(losses.values())


def _compare_content(
    earlier: Backup, later: Backup, main_parts: Collection[str], moved_since: Callable[[datetime], int]
) -> ContentLoss | None:
    before: Content = read_summary(earlier)["content"]
    after: Content = read_summary(later)["content"]
    groups = [main_parts]
    if earlier.is_logical == later.is_logical:  # a dump does not cover the other databases
        groups.append({*before, *after})
    for parts in groups:
        low_before, high_after = _sum_estimates(before, after, parts)
        if low_before < UNITS[later.store].amount_min or 2 * high_after >= low_before:
            continue
        if 2 * (high_after + moved_since(earlier.began_at)) < low_before:
            return ContentLoss(later.store, later.source, earlier.backup_id, later.began_at, low_before, high_after)
    return None


def _sum_estimates(before: Content, after: Content, parts: Collection[str]) -> tuple[int, int]:
    """Return the sum of the low estimates in `before`, and the sum of the high estimates in `after`.

    A database or bucket is skipped if either backup could not read it.
    """
    low_before = 0
    high_after = 0
    for part in parts:
        first = before.get(part, (0, 0))
        last = after.get(part, (0, 0))
        if first and last:
            low_before += first[0]
            high_after += last[1]
    return low_before, high_after
