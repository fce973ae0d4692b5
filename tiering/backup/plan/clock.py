"""Detect a wrong system clock from the timestamps of backups and of archived WAL or oplog.

With a wrong clock, backup retention could delete backups that have not expired yet.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import pairwise

from tiering.backup.plan import wal
from tiering.model.backup import CLOCK_AHEAD_MAX, CatalogueEntry, LogRange
from tiering.model.text import format_time

SILENCE_MAX = timedelta(days=3)
"""The longest normal time without a backup on a daily schedule. A longer gap may be a clock jump."""

REGULAR_SILENCE_MAX = timedelta(days=35)
"""The longest gap between backups that is not treated as a clock jump if it recurs.

Manual backups may be weekly or monthly.
"""


def detect_clock_jump(
    entries: Sequence[CatalogueEntry],
    logs: Sequence[LogRange],
    now: datetime,
    max_retention: timedelta,
    since: datetime,
    scheduled_gap: timedelta = timedelta(),
) -> str | None:
    """Return a reason to suspect that the clock has jumped ahead, or None if it seems right.

    Retention uses this to avoid deleting backups that only seem old. One sign of a jump is a period longer than
    `SILENCE_MAX` in which nothing was uploaded. Such periods are ignored if they ended before `since`, because deleting
    old backups creates them too. `max_retention` is the longest retention period. `scheduled_gap` is the longest time
    between two scheduled backups, and raises the limits if it exceeds a day.
    """
    if not entries:
        return None
    times = sorted(stored_times(entries, logs))
    allowance = max(timedelta(), scheduled_gap - timedelta(days=1))
    if now - times[-1] > CLOCK_AHEAD_MAX + allowance:
        return (
            f"the newest backup is from {format_time(times[-1])}: either no backup was taken since, or the clock is "
            "wrong"
        )

    newest = max((entry.backup for entry in entries), key=lambda backup: backup.ended_at)
    if newest.ended_at - wal.consistent_at(newest) > CLOCK_AHEAD_MAX:
        database_time = format_time(wal.consistent_at(newest))
        return f"the clock is wrong: the database's clock showed {database_time} when {newest.backup_id} ended"

    # A backup that was taken after the jump agrees with the wrong clock, but leaves a silence before it.
    for before, after in reversed(_irregular_gaps(times, SILENCE_MAX + allowance)):
        resumes_at = after + min(after - before, max_retention)
        if since < after and now < resumes_at:
            silence = f"nothing was stored from {format_time(before)} to {format_time(after)}"
            return f"{silence}, so the clock may have jumped; retention resumes on {format_time(resumes_at)}"
    return None


def _irregular_gaps(times: Sequence[datetime], silence_max: timedelta) -> list[tuple[datetime, datetime]]:
    """List the gaps longer than `silence_max` between `times`, except gaps that recur regularly.

    A gap is regular if it lasts at most 1.5 times as long as the previous long gap, up to `REGULAR_SILENCE_MAX`.
    """
    silences = []
    previous = timedelta()
    for before, after in pairwise(times):
        if (length := after - before) > silence_max:
            if length > min(1.5 * previous, REGULAR_SILENCE_MAX):
                silences.append((before, after))
            previous = length
    return silences


def stored_times(entries: Sequence[CatalogueEntry], logs: Sequence[LogRange]) -> list[datetime]:
    """Return when each backup ended and when each piece of WAL or oplog was uploaded."""
    return [entry.backup.ended_at for entry in entries] + [log.stored_at for log in logs]


def clamp_future_dates(
    entries: Sequence[CatalogueEntry], logs: Sequence[LogRange], now: datetime, noticed: Mapping[datetime, datetime]
) -> tuple[list[CatalogueEntry], list[LogRange]]:
    """Correct the backups and WAL or oplog ranges that a wrong clock has dated in the future.

    Each future date is replaced by the time when it was first noticed, because the object cannot have been stored later
    than that. `noticed` maps the latest date that each earlier retention run saw to the time of that run.
    """

    def clamp(at: datetime) -> datetime:
        if at - now <= CLOCK_AHEAD_MAX:
            return at
        return min([now, *(noticed_at for furthest, noticed_at in noticed.items() if at <= furthest)])

    return (
        [replace(entry, backup=replace(entry.backup, ended_at=clamp(entry.backup.ended_at))) for entry in entries],
        [replace(log, stored_at=clamp(log.stored_at)) for log in logs],
    )
