"""The mirror: what a region's buckets hold is copied into another region's, as it is, and kept equal.

New objects of folders whose names ascend, such as logs, are found behind a mark, twice a second; everything else by
comparing both listings, which costs a tenth of the time at most. The mirror's own bucket is all its memory: killed and
started again, it goes on.

What is deleted at home is noted there, and goes after an undo window of the mirror's own, if home still lacks it then.

Does not: need a key; sealed objects stay sealed. Run in a region that is not the primary: `may_run` says so.
"""

from __future__ import annotations

import json
import logging
import secrets
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from heapq import nlargest
from pathlib import Path
from typing import IO, cast

from tiering.errors import AlreadyExists, NotFound, ObjectLocked, TieringError
from tiering.regions.stores.witness import PlainRecords
from tiering.stores.limits import fetch_bytes, parse_json
from tiering.stores.objects.inventory import LANES, Both, Difference, compare, has, paired
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import ObjectStat

log = logging.getLogger(__name__)

OWN = ".tiering-mirror/"
"""Below this the mirror keeps its notes, in its own bucket. It is never copied."""

LOOK_SECONDS, REST_SECONDS, REST_TIMES = 0.5, 2.0, 10
_FOLDERS_MAX = 64
_NOTED_AT_ONCE, _NOTES_PER_WINDOW = 1_000, 100
_MEMORY_BYTES = 4 << 20
_PROBLEMS_MAX = 20


@dataclass(frozen=True, slots=True)
class Pair:
    """A bucket and its mirror.

    Attributes:
        name: of what it holds: lake, files or backups.
        region: where the mirror is.
        left_out: beginnings of keys that are not copied.
    """

    name: str
    region: str
    source: S3Objects
    target: S3Objects
    left_out: tuple[str, ...] = ()

    def both(self) -> Iterator[Both]:
        """List both buckets, side by side."""
        return paired(self._listed(self.source), self._listed(self.target))

    def _listed(self, objects: S3Objects) -> Iterator[ObjectStat]:
        return (stat for stat in objects.list() if not stat.key.startswith((OWN, *self.left_out)))


@dataclass
class Done:
    """What a mirror has done since it began. Threads add to it."""

    copied: int = 0
    copied_bytes: int = 0
    deleted: int = 0
    failed: int = 0
    rounds: int = 0
    problems: list[str] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    def add(self, *, copied_bytes: int | None = None, deleted: int = 0, problem: str = "") -> None:
        """Count."""
        with self._lock:
            self.copied += copied_bytes is not None
            self.copied_bytes += copied_bytes or 0
            self.deleted += deleted
            self.failed += bool(problem)
            if problem:
                self.problems = [*self.problems, problem][-_PROBLEMS_MAX:]


class Mirror:
    """Keeps one pair of buckets equal.

    Args:
        pair: the buckets.
        undo_window: how long the mirror keeps what is deleted at home.
        scratch_dir: for large objects on their way.
        may_run: asked before each comparison; False: another region is the primary, and this one copies nothing.
    """

    def __init__(
        self, pair: Pair, undo_window: timedelta, scratch_dir: Path | None, may_run: Callable[[], bool] = lambda: True
    ) -> None:
        self.pair, self.done = pair, Done()
        self._undo_window, self._scratch_dir, self._may_run = undo_window, scratch_dir, may_run
        self._records = PlainRecords(pair.target)
        self._noted: set[int] | None = None
        self._note_at = 0.0
        self._marks: dict[str, ObjectStat] = {}

    def run(self, stop: threading.Event, on_trouble: Callable[[str], None]) -> None:
        """Follow until told to end."""
        next_at = 0.0
        while not stop.is_set():
            try:
                if time.monotonic() >= next_at:
                    began = time.monotonic()
                    if self._may_run():
                        self.catch_up(stop)
                    else:
                        self._marks = {}
                    took = time.monotonic() - began
                    next_at = time.monotonic() + max(REST_SECONDS, REST_TIMES * took)
                self.follow(stop)
            except TieringError as exc:
                on_trouble(str(exc))
                stop.wait(REST_SECONDS)
            stop.wait(LOOK_SECONDS)

    def catch_up(self, stop: threading.Event | None = None) -> None:
        """Compare the two listings, copy what the mirror lacks, and follow deletions.

        Raises:
            TieringError: a bucket cannot be listed. A single object's trouble is counted instead; it is tried again.
        """
        gone: list[str] = []
        marks: dict[str, ObjectStat] = {}
        count = 0
        for here, there in self._copying(self.pair.both(), stop):
            if here:
                count += 1
                folder = here.key.rpartition("/")[0]
                marks[folder] = max(marks.get(folder, here), here, key=lambda stat: stat.key)
                if len(marks) > _FOLDERS_MAX * 16:
                    marks = _newest(marks)
            elif there and self._is_news(there.key):
                gone.append(there.key)
        if stop and stop.is_set():
            return
        self._marks = _newest(marks)
        if count:  # an empty bucket is more likely a wrong or a lost one
            if gone and time.monotonic() >= self._note_at:
                self._note_gone(gone)
                self._note_at = time.monotonic() + self._undo_window.total_seconds() / _NOTES_PER_WINDOW
            self._follow_deletions()
        self.done.rounds += 1

    def follow(self, stop: threading.Event | None = None) -> None:
        """Copy what is new behind the marks of the folders that grew last."""
        for folder, mark in list(self._marks.items()):
            new = self.pair.source.list(f"{folder}/" if folder else "", after=mark.key)
            for here, _ in self._copying(((stat, None) for stat in new), stop):
                if here and not here.key.startswith((OWN, *self.pair.left_out)):
                    self._marks[folder] = here

    def compare(self, settled_before: datetime, *, read: bool = False) -> Iterator[Difference | None]:
        """Judge every object: None where it is equal, or waits for its undo window."""
        return compare(self.pair.source, self.pair.target, self.pair.both(), settled_before, read=read)

    def _copying(self, both: Iterable[Both], stop: threading.Event | None) -> Iterator[Both]:
        """Hand the pairs through, copying on the way what the mirror lacks or has of an older day."""
        free = threading.Semaphore(2 * LANES)
        with ThreadPoolExecutor(LANES, "mirror") as lanes:
            for here, there in both:
                if stop and stop.is_set():
                    return
                if here and (there is None or _is_replaced(here, there)):
                    free.acquire()
                    lanes.submit(self._copy, here, there is not None, free)
                yield here, there

    def _copy(self, stat: ObjectStat, over: bool, free: threading.Semaphore) -> None:
        try:
            with tempfile.SpooledTemporaryFile(
                _MEMORY_BYTES, dir=str(self._scratch_dir) if self._scratch_dir else None
            ) as file:
                size = self.pair.source.copy_to(self.pair.target, stat.key, cast(IO[bytes], file), over=over)
            self.done.add(copied_bytes=size)
        except (AlreadyExists, NotFound) as exc:  # copied before, or deleted meanwhile
            log.debug("not copied: %s", exc)
        except TieringError as exc:
            self.done.add(problem=str(exc))
        finally:
            free.release()

    def _is_news(self, key: str) -> bool:
        return hash(key) not in self._load_noted()

    def _load_noted(self) -> set[int]:
        """Return what is noted as gone at home: hashes, for there may be many."""
        if self._noted is None:
            notes = list(self._records.names(OWN))
            self._noted = {hash(key) for note in notes for key in self._read(note.key)}
        return self._noted

    def _note_gone(self, keys: list[str]) -> None:
        """Note what was deleted at home. What was never copied from there stays: it may be the only one of its kind."""

        def is_gone(key: str) -> bool:
            with suppress(NotFound):
                return self.pair.target.is_mirrored(key) and not has(self.pair.source, key)
            return False

        with ThreadPoolExecutor(LANES, "mirror") as lanes:
            keys = [key for key, gone in zip(keys, lanes.map(is_gone, keys), strict=True) if gone]
        for begin in range(0, len(keys), _NOTED_AT_ONCE):
            some = keys[begin : begin + _NOTED_AT_ONCE]
            self._records.put(f"{OWN}gone-{secrets.token_hex(8)}", json.dumps(some).encode())
            self._load_noted().update(map(hash, some))

    def _follow_deletions(self) -> None:
        """Delete what has been gone at home for the whole undo window; what is locked is noted again."""
        over = datetime.now(UTC) - self._undo_window
        for note in [note for note in self._records.names(OWN) if note.modified_at <= over]:
            keys = self._read(note.key)
            gone = [key for key in keys if not has(self.pair.source, key)]
            try:
                self.pair.target.delete(gone)
                self.done.add(deleted=len(gone))
            except ObjectLocked as exc:
                log.info("kept: %s", exc)
            self.pair.target.delete([note.key])
            self._load_noted().difference_update(map(hash, keys))

    def _read(self, name: str) -> list[str]:
        return [str(key) for key in parse_json(fetch_bytes(self.pair.target, name), "read", name)]


def _is_replaced(here: ObjectStat, there: ObjectStat) -> bool:
    """Tell whether somebody wrote over an object at home after it was copied."""
    return (here.size, here.etag) != (there.size, there.etag) and here.modified_at > there.modified_at


def _newest(marks: dict[str, ObjectStat]) -> dict[str, ObjectStat]:
    return dict(nlargest(_FOLDERS_MAX, marks.items(), key=lambda item: item[1].modified_at))
