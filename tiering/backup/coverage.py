"""Find out which parts of a server's WAL or oplog are archived, without listing the whole archive each time.

A periodic check remembers each long sequence of archived objects that has no gap, and skips to its end. Gaps are listed
each time, because an archiver or a backup may still fill them. An object that is deleted from the middle of a
remembered sequence goes unnoticed until the whole archive is listed again.

In this module, a position is the beginning of an object name, `<archive>/<timeline>/<position>`, so positions sort in
the order of an S3 listing.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import datetime

from tiering.backup.vault.encrypted import Vault
from tiering.model.backup import decode_position, encode_position

RELIST_SECONDS = 3600.0
LONG_RUN_RANGES = 200
"""How many consecutive WAL or oplog objects make it worthwhile to skip them when listing the archive.

Each skip costs an extra request.
"""

Rewind = Callable[[str], str]
"""A function that returns where to resume listing after a contiguous run of archived ranges.

Given the LSN or timestamp of the run's end, it returns the earliest start of a range that could extend the run.
"""


@dataclass(slots=True)
class RangeRun:
    """A sequence of archived WAL or oplog objects without a gap. `stored_at` is the time of the latest upload."""

    begins: str
    ends: str
    stored_at: datetime
    count: int = 0


class ArchiveCoverage:
    """Lists the gap-free ranges of a WAL or oplog archive, and caches the long ranges between calls.

    Thread-safe, because a cached stretch is never changed.
    """

    def __init__(self, prefix: str, rewind: Rewind = str, relist_seconds: float = RELIST_SECONDS) -> None:
        self._prefix = prefix
        self._rewind = rewind
        self._relist_seconds = relist_seconds
        self._long_runs: dict[str, RangeRun] = {}
        self._relist_at = -math.inf

    def list_runs(self, vault: Vault, since: str = "") -> list[RangeRun]:
        """Return the gap-free ranges of archived WAL or oplog in order.

        Stretches that end before the position `since` may be left out.
        """
        if time.monotonic() >= self._relist_at:
            self._relist_at = time.monotonic() + self._relist_seconds
            self._long_runs = {}

        known_runs = dict(self._long_runs)
        runs = []
        after = ""
        if first := max((begins for begins in known_runs if begins <= since), default=""):
            runs.append(replace(known_runs.pop(first)))
            after = self._tail_of(runs[0])

        listing = vault.list_objects(self._prefix, after=after)
        while stat := next(listing, None):
            begins, _, end_position = stat.key.rpartition("-")
            ends = begins[: begins.rindex("/") + 1] + end_position
            if not runs or begins > runs[-1].ends:
                runs.append(RangeRun(begins, ends, stat.modified_at))
            _extend_run(runs[-1], ends, stat.modified_at, 1)
            if known_run := known_runs.pop(begins, None):
                _extend_run(runs[-1], known_run.ends, known_run.stored_at, known_run.count)
                # The listing resumes before the run's end: a merge may have replaced the newer ranges by an object that
                # begins inside the run.
                listing = vault.list_objects(self._prefix, after=max(stat.key, self._tail_of(known_run)))
        self._long_runs = {run.begins: run for run in runs if run.count >= LONG_RUN_RANGES}
        return runs

    def _tail_of(self, run: RangeRun) -> str:
        folder, _, position = run.ends.rpartition("/")
        return f"{folder}/{encode_position(self._rewind(decode_position(position)))}"


def _extend_run(run: RangeRun, ends: str, stored_at: datetime, count: int) -> None:
    run.ends = max(run.ends, ends)
    run.stored_at = max(run.stored_at, stored_at)
    run.count += count
