"""Find the last point in time before data was corrupted, by a binary search over test restores.

The caller supplies a function, `check`, that detects the corruption in a restored copy. The candidate times are those
of Tiering's heartbeat records, which are written once a second. Corrupt data is assumed to stay corrupt, so n
candidates need at most log2(n) + 1 restores. Replicas cannot be used instead of backups, because they contain the
corruption too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise

from tiering import errors
from tiering.backup import RestoredStore, StoreBackups
from tiering.backup.plan import validate_chain
from tiering.model.recovery import Beat, Window
from tiering.model.text import plural
from tiering.recovery.plan.drill import find_hole, last_good_index, next_candidate, seeded_index

Check = Callable[[RestoredStore], bool]
"""Returns whether the data of a restored store is good."""

CANDIDATES_MAX = 4096


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of searching for the last point in time before a data corruption.

    Attributes:
        at: The time to recover to, or None if the data is corrupt at every time that can be restored.
        corrupted_at: The first time, to the second, at which the data is corrupt, or None if no corruption was found.
        text: A summary of the search, for the report.
    """

    at: datetime | None
    corrupted_at: datetime | None
    text: str


def find_last_good(
    backups: StoreBackups, window: Window, latest: datetime, site: Mapping[str, str], seed: int, check: Check | None
) -> SearchResult:
    """Find the last time at which a database's data was not corrupt, by restoring it to different times.

    `check` says whether a restore's data is good. Without `check`, a corruption is simulated at a pseudo-random time
    that `seed` determines.

    Raises:
        TieringError: The latest recoverable time cannot be restored.
    """
    if window.moments:
        return _search_snapshots(backups, window, latest, check)

    with backups.restore_to_scratch(latest) as restored:
        beats = backups.heartbeats(restored, site) or []
        in_window = [beat for beat in beats if window.begins <= beat.at <= latest][-CANDIDATES_MAX:]
        in_window = [beat for beat in in_window if not find_hole([window], beat.at)]
        if not in_window:
            cause = "there is no heartbeat in the recovery window"
            raise errors.NotFound(
                "search",
                "last good point",
                cause,
                "The search needs the timestamps that `tiering heartbeat` writes every second. Check that this "
                "service is running.",
            )
        first_bad = None if check else _choose_first_bad(in_window, seed)
        verdicts = {len(in_window) - 1: _is_data_good(backups, restored, site, check, first_bad)}

    while (index := next_candidate(len(in_window), verdicts)) is not None:
        with backups.restore_to_scratch(_time_before_next_beat(in_window, index, window)) as restored:
            verdicts[index] = _is_data_good(backups, restored, site, check, first_bad)

    good_index = last_good_index(verdicts)
    if good_index == len(in_window) - 1:
        return SearchResult(latest, None, "the latest recovery point is good: the data is not corrupt")
    candidates = plural(len(in_window), "candidate")
    if good_index is None:
        return SearchResult(None, in_window[0].at, f"no good recovery point among {candidates}")
    restore_count = plural(len(verdicts), "restore")
    text = f"last good heartbeat {in_window[good_index].seq} among {candidates}, found with {restore_count}"
    if first_bad is not None:
        text += f"; corruption was assumed from heartbeat {first_bad.seq} on"
    return SearchResult(_time_before_next_beat(in_window, good_index, window), in_window[good_index + 1].at, text)


def _choose_first_bad(beats: list[Beat], seed: int) -> Beat:
    """Choose the heartbeat record, and so the second, at which a recovery test's simulated corruption begins.

    It must directly follow another heartbeat, or an earlier recovery's downtime would count as lost data.
    """
    followers = [beat for good, beat in pairwise(beats) if (beat.chain, beat.seq) == (good.chain, good.seq + 1)]
    return followers[seeded_index(seed, "corruption", len(followers))] if followers else beats[-1]


def _search_snapshots(backups: StoreBackups, window: Window, latest: datetime, check: Check | None) -> SearchResult:
    """Binary-search the backups of a store without PITR for the last backup whose data is good.

    The time of the corruption between two backups remains unknown.
    """
    if check is None:
        return SearchResult(latest, None, f"corruption was assumed after the newest backup of {backups.subject}")
    times = sorted({max(moment, window.begins) for moment in window.moments if moment <= latest})
    verdicts: dict[int, bool] = {}
    while (index := next_candidate(len(times), verdicts)) is not None:
        with backups.restore_to_scratch(times[index]) as restored:
            verdicts[index] = check(restored)

    good_index = last_good_index(verdicts)
    candidates = plural(len(times), "backup")
    if good_index is None:
        return SearchResult(None, times[0], f"no good recovery point among {candidates}")
    if good_index == len(times) - 1:
        return SearchResult(latest, None, "the latest recovery point is good: the data is not corrupt")
    text = f"last good backup {good_index + 1} among {candidates}, found with {plural(len(verdicts), 'restore')}"
    return SearchResult(times[good_index], times[good_index + 1], text)


def _is_data_good(
    backups: StoreBackups, restored: RestoredStore, site: Mapping[str, str], check: Check | None, first_bad: Beat | None
) -> bool:
    if check is not None:
        return check(restored)
    beats = backups.heartbeats(restored, site) or []
    return not validate_chain(backups.store, beats).problem and first_bad is not None and beats[-1].at < first_bad.at


def _time_before_next_beat(beats: list[Beat], index: int, window: Window) -> datetime:
    """Return the last restorable time between the heartbeat record at `index` and the next heartbeat."""
    if index + 1 == len(beats):
        return beats[index].at
    at = beats[index].at
    later_holes = [begins for begins, _ in window.holes if begins >= at]
    return max(at, min([beats[index + 1].at - timedelta(milliseconds=1), *later_holes]))
