"""The mirror: replicates a region's buckets to other regions, byte for byte.

It polls the end of the WAL, the oplog and the heartbeats while they grow. Everything else is found by comparing full
listings; `plan/pace.py` says how often. All state is in the target bucket, so the mirror can be killed and restarted.

A deletion in the source is recorded in the target, and applied after an undo window if the object is still missing.
An object that an erasure deleted is never copied, and is deleted in the target as soon as its successor is there.
Compliance records are never deleted. The mirror needs no backup key: encrypted objects stay encrypted.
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
from pathlib import Path
from typing import IO, cast

from tiering.errors import (
    AlreadyExists,
    CommitConflict,
    InDeepArchive,
    NotFound,
    ObjectLocked,
    PermanentError,
    TieringError,
    TransientError,
)
from tiering.lifecycle.compliance.compliance_records import BucketRecords
from tiering.lifecycle.plan import compliance
from tiering.lifecycle.stores import mark_holders
from tiering.policy.spans import subtract
from tiering.regions.buckets import OWN, BucketPair, find_pairs
from tiering.regions.config import RegionConfiguration, read_regions
from tiering.regions.plan import listing_interval
from tiering.regions.stores.witness import PlainRecords
from tiering.settings import Settings
from tiering.stores.limits import fetch_bytes, parse_json
from tiering.stores.objects.client import is_aws
from tiering.stores.objects.directory import BackupDirectory
from tiering.stores.objects.inventory import LANES, Both, MirrorDifference, compare, has, has_same_hash
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.owner.plan import PREFIX as OWNER_PREFIX
from tiering.stores.ports import ObjectStat
from tiering.stores.servers.heartbeat import PREFIX as HEARTBEATS
from tiering.stores.servers.heartbeat import ObjectBeats

log = logging.getLogger(__name__)

_NOTES = f"{OWN}gone-"
_BOOKKEEPING = (compliance.PREFIX, mark_holders.PREFIX, OWNER_PREFIX)
"""Objects that are written again into a bucket that was lost, and so do not show that it is intact."""

_TAIL_KEYS = 32
"""Polls overlap by this many keys, because parallel uploads of WAL appear out of order."""

_DAY_SECONDS = 86_400
_NOTED_AT_ONCE, _NOTES_PER_WINDOW = 1_000, 100
_MEMORY_BYTES = 4 << 20
_PROBLEMS_MAX = 20


@dataclass
class _FolderTail:
    """The end of a growing folder: its last keys in order, when it last grew, and when it is polled next."""

    keys: list[str] = field(default_factory=list)
    active_at: float = 0.0
    due_at: float = 0.0

    def add(self, key: str, at: float) -> None:
        if key not in self.keys and (len(self.keys) < _TAIL_KEYS or key > self.keys[0]):
            self.keys, self.active_at = sorted([*self.keys, key])[-_TAIL_KEYS:], max(self.active_at, at)


@dataclass
class MirrorCounters:
    """What a mirror has done since it started; `archived` objects cannot be copied now. Thread-safe."""

    copied: int = 0
    copied_bytes: int = 0
    deleted: int = 0
    failed: int = 0
    archived: int = 0
    rounds: int = 0
    problems: list[str] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    def add(self, *, copied_bytes: int | None = None, deleted: int = 0, problem: str = "") -> None:
        """Count a copy, deletions or a failure."""
        with self._lock:
            self.copied += copied_bytes is not None
            self.copied_bytes += copied_bytes or 0
            self.deleted += deleted
            self.failed += bool(problem)
        if problem:
            self.note(problem)

    def note(self, problem: str) -> None:
        """Keep the text of a problem."""
        with self._lock:
            self.problems = [*self.problems, problem][-_PROBLEMS_MAX:]


class BucketMirror:
    """Mirrors one bucket.

    Args:
        pair: the source and the target.
        undo_window: how long the target keeps an object that was deleted in the source.
        scratch_dir: where large objects are spooled.
        may_run: takes the time and how old its answer may be; False while another region is the primary.
        interval_seconds: the longest pause between two comparisons.
    """

    def __init__(
        self,
        pair: BucketPair,
        undo_window: timedelta,
        scratch_dir: Path | None,
        may_run: Callable[[float, float], bool] = lambda *_: True,
        interval_seconds: float = listing_interval.FREE_INTERVAL,
    ) -> None:
        self.pair, self.done = pair, MirrorCounters()
        self._undo_window, self._scratch_dir, self._may_run = undo_window, scratch_dir, may_run
        self._records = PlainRecords(pair.target)
        self._noted: set[int] | None = None
        self._interval = interval_seconds
        self._note_at = self._compare_at = self._retry_at = self._stepped_at = 0.0
        self._is_hurried = False
        self._tails: dict[str, _FolderTail] = {}
        self._archived: set[str] = set()
        self._skipped: set[int] = set()  # hashes of the listing entries that get no further request until tomorrow
        # Both buckets: after a failover, only the target may know of an erasure.
        self._erasures = BucketRecords([pair.source, pair.target] if pair.name == "lake" else [])
        self._erased: dict[str, str | None] = {}

    @property
    def delay_max(self) -> timedelta:
        """The age up to which an object may be waiting for the next comparison, or for its turn in it."""
        return timedelta(seconds=2 * self._interval)

    def run(self, stop: threading.Event, on_error: Callable[[str], None]) -> None:
        """Mirror continuously until stopped."""
        while not stop.is_set():
            before, began = self.done.problems, time.time()
            try:
                pause = self.step(began, stop) - max(began, time.time())
            except TieringError as exc:
                on_error(str(exc))
                pause = min(self._interval, listing_interval.MINUTE / 6)
            for problem in sorted({*self.done.problems} - {*before}):
                on_error(problem)
            stop.wait(pause)

    def step(self, now: float, stop: threading.Event | None = None) -> float:
        """Do what is due at a Unix time, and return the time of the next step."""
        soon = min(self._interval, listing_interval.MINUTE)
        may_run = self._may_run(now, soon)
        if not may_run or now < self._stepped_at:  # or the clock was set back
            self._compare_at, self._tails = 0.0, {}
        self._stepped_at = now
        if not may_run:
            return now + soon
        if now >= self._compare_at:
            began = time.monotonic()
            try:
                listed, took = self.catch_up(stop, now), time.monotonic() - began
            except TieringError as exc:
                is_passing = isinstance(exc, TransientError)
                self._compare_at = now + (soon if is_passing else listing_interval.rest_after(0, 0, self._interval))
                raise
            self._compare_at = now + took + listing_interval.rest_after(listed, took, self._interval)
        for folder, tail in self._tails.items():
            if now >= tail.due_at:
                self._follow(folder, tail, now, stop)
        if self._is_hurried:
            self._compare_at, self._is_hurried = min(self._compare_at, now + soon), False
        return min(self._compare_at, now + soon, *(tail.due_at for tail in self._tails.values()))

    def catch_up(self, stop: threading.Event | None = None, now: float | None = None) -> int:
        """Compare the full listings, copy what the target lacks, and apply deletions. Return the objects listed.

        Raises:
            TieringError: a bucket cannot be listed. A failed object is only counted, and retried in the next round.
        """
        now = now or time.time()
        if now >= self._retry_at:
            self._skipped, self._retry_at = set(), now + _DAY_SECONDS
        gone, erased, missing = list[ObjectStat](), list[str](), set[str]()
        count, listed, archived = 0, 0, set(self._archived)
        self._erased = self._erasures.erased_objects()
        for here, there in self._copying_high_water_last(stop):
            listed += bool(here) + bool(there)
            if here:
                count += not here.key.startswith(_BOOKKEEPING)
                missing |= set() if there else {here.key} & archived
                if folder := _growing_folder(self.pair.name, here.key):
                    self._tails.setdefault(folder, _FolderTail()).add(here.key, min(now, here.modified_at.timestamp()))
            elif there and not there.key.startswith(compliance.PREFIX):
                erased += [there.key] if there.key in self._erased else []
                gone += [] if hash(there.key) in self._load_noted() or hash(there) in self._skipped else [there]
        if stop and stop.is_set():
            return listed
        self._archived -= archived - missing
        self.done.archived = len(self._archived)
        for folder, tail in self._tails.items():
            self._schedule(folder, tail, now)
        if count:  # an empty source is more likely misconfigured or lost than emptied on purpose
            self._follow_erasures(erased)
            if gone and now >= self._note_at:
                self._note_gone(gone)
                self._note_at = now + self._undo_window.total_seconds() / _NOTES_PER_WINDOW
            self._follow_deletions(max(now, time.time()))
        self.done.rounds += 1
        return listed

    def _follow(self, folder: str, tail: _FolderTail, now: float, stop: threading.Event | None) -> None:
        """Copy the objects that were appended to a folder."""
        known, last = set(tail.keys), tail.keys[-1]
        new = ((stat, None) for stat in self.pair.source.list(folder, after=tail.keys[0]) if stat.key not in known)
        for here, _ in self._copying(new, stop):
            assert here is not None
            tail.add(here.key, min(now, here.modified_at.timestamp()) if folder == HEARTBEATS else now)
        if last.rpartition("/")[0] != tail.keys[-1].rpartition("/")[0]:
            self._is_hurried = True  # a new timeline, whose history file is in another folder
        self._schedule(folder, tail, now)

    def _schedule(self, folder: str, tail: _FolderTail, now: float) -> None:
        period = ObjectBeats.every.total_seconds() if folder == HEARTBEATS else 0.0
        tail.due_at = now + listing_interval.poll_after(now - tail.active_at, period, self._interval)

    def compare(self, settled_before: datetime, *, read: bool = False) -> Iterator[MirrorDifference | None]:
        """Compare every object; yield None for one that is equal or whose deletion awaits the undo window."""
        return compare(self.pair.source, self.pair.target, self.pair.both(), settled_before, read=read)

    def _copying_high_water_last(self, stop: threading.Event | None) -> Iterator[Both]:
        """Copy a full listing. A high-water mark stands for all earlier objects, so it is copied only after them."""
        failed_before, last = self.done.failed, []

        def others() -> Iterator[Both]:
            for here, there in self.pair.both():
                if here and here.key.startswith(mark_holders.PREFIX):
                    last.append((here, there))
                else:
                    yield here, there

        yield from self._copying(others(), stop)
        yield from self._copying(last, stop) if self.done.failed == failed_before else last

    def _copying(self, both: Iterable[Both], stop: threading.Event | None) -> Iterator[Both]:
        """Yield the pairs, copying in the background what is missing or outdated in the target."""
        free = threading.Semaphore(2 * LANES)
        can_replace = isinstance(self.pair.source, S3Objects)  # a directory's files are written once
        with ThreadPoolExecutor(LANES, "mirror") as lanes:
            for here, there in both:
                if stop and stop.is_set():
                    return
                is_due = here and (not there or (can_replace and _is_outdated(here, there)))
                if here and is_due and here.key not in self._erased and hash(here) not in self._skipped:
                    free.acquire()
                    lanes.submit(self._copy, here, there, free)
                yield here, there

    def _copy(self, here: ObjectStat, there: ObjectStat | None, free: threading.Semaphore) -> None:
        try:
            if there and (not _is_replaced(here, there) or has_same_hash(self.pair.source, self.pair.target, here.key)):
                self._change_class(here)
            else:
                self.done.add(copied_bytes=self._transfer(here.key, there is not None))
                self._archived.discard(here.key)
        except InDeepArchive:
            self._skipped.add(hash(here))
            if here.key not in self._archived:
                self._archived.add(here.key)
                self.done.note(f"{here.key} is in deep archive: restore it, then run `tiering mirror --once`")
        except (AlreadyExists, NotFound) as exc:  # already copied, or deleted since the listing
            log.debug("not copied: %s", exc)
        except TieringError as exc:
            self.done.add(problem=str(exc))
            if isinstance(exc, TransientError):
                self._is_hurried = True
        finally:
            free.release()

    def _change_class(self, here: ObjectStat) -> None:
        """Give an object's copy its storage class, inside the target. Where that fails, the copy is still good."""
        target = self.pair.target
        try:
            if (there := target.stat(here.key)).storage_class != here.storage_class:
                target.change_class(here.key, here.storage_class, there.etag)
        except InDeepArchive:
            target.request_restore(here.key, days=3)
        except (PermanentError, CommitConflict) as exc:
            self.done.note(f"copies cannot be moved to {here.storage_class}: {exc.cause}")
        self._skipped.add(hash(here))

    def _transfer(self, key: str, over: bool) -> int:
        source, target = self.pair.source, self.pair.target
        if isinstance(source, BackupDirectory):
            return target.copy_from(source, key)
        scratch_dir = str(self._scratch_dir) if self._scratch_dir else None
        with tempfile.SpooledTemporaryFile(_MEMORY_BYTES, dir=scratch_dir) as file:
            return source.copy_to(target, key, cast(IO[bytes], file), over=over)

    def _load_noted(self) -> set[int]:
        """Return the keys whose deletion is recorded, as hashes to save memory."""
        if self._noted is None:
            notes = list(self._records.names(_NOTES))
            self._noted = {hash(key) for note in notes for key in self._read(note.key)}
        return self._noted

    def _note_gone(self, stats: list[ObjectStat]) -> None:
        """Record deletions in the source. Objects that the mirror did not copy stay: they may have no other copy."""

        def is_gone(stat: ObjectStat) -> bool:
            with suppress(NotFound):
                if self.pair.target.is_mirrored(stat.key):
                    return not has(self.pair.source, stat.key)
                self._skipped.add(hash(stat))
            return False

        with ThreadPoolExecutor(LANES, "mirror") as lanes:
            keys = [stat.key for stat, gone in zip(stats, lanes.map(is_gone, stats), strict=True) if gone]
        for begin in range(0, len(keys), _NOTED_AT_ONCE):
            some = keys[begin : begin + _NOTED_AT_ONCE]
            self._records.put(f"{_NOTES}{secrets.token_hex(8)}", json.dumps(some).encode())
            self._load_noted().update(map(hash, some))

    def _follow_deletions(self, now: float) -> None:
        """Delete what has been missing in the source for the whole undo window. Locked objects are recorded again."""
        over = datetime.fromtimestamp(now, UTC) - self._undo_window
        for note in [note for note in self._records.names(_NOTES) if note.modified_at <= over]:
            keys = self._read(note.key)
            gone = [key for key in keys if not has(self.pair.source, key)]
            try:
                self.pair.target.delete(gone)
                self.done.add(deleted=len(gone))
            except ObjectLocked as exc:
                log.info("kept: %s", exc)
            self.pair.target.delete([note.key])
            self._load_noted().difference_update(map(hash, keys))

    def _follow_erasures(self, keys: list[str]) -> None:
        """Delete erased objects whose successors have arrived. Without one, the undo window applies as usual."""
        source, target = self.pair.source, self.pair.target
        due = [key for key in keys if not has(source, key) and (not (new := self._erased[key]) or has(target, new))]
        try:
            target.delete(due)
            self.done.add(deleted=len(due))
        except ObjectLocked as exc:
            log.info("kept: %s", exc)

    def _read(self, name: str) -> list[str]:
        return [str(key) for key in parse_json(fetch_bytes(self.pair.target, name), "read", name)]


def _is_replaced(here: ObjectStat, there: ObjectStat) -> bool:
    """Return whether an object was overwritten in the source after it was copied."""
    return (here.size, here.etag) != (there.size, there.etag) and here.modified_at > there.modified_at


def _is_outdated(here: ObjectStat, there: ObjectStat) -> bool:
    """Return whether an object or its class has changed. A class that the target's lifecycle rules chose stays."""
    is_ours = there.storage_class == "STANDARD" or here.modified_at >= there.modified_at
    return _is_replaced(here, there) or (here.storage_class != there.storage_class and is_ours)


def _growing_folder(bucket: str, key: str) -> str:
    """Return the folder to poll for an object's successors: the heartbeats, or all timelines of a WAL or oplog."""
    if bucket == "backups" and key.startswith("log/"):
        return "/".join(key.split("/")[:-1][:4]) + "/"
    return HEARTBEATS if bucket == "files" and key.startswith(HEARTBEATS) else ""


def mirrors_of(settings: Settings, source: str, target: str) -> list[BucketMirror]:
    """Open the mirrors of one region's buckets in another region.

    Raises:
        TieringError: a bucket that the target should have cannot be used.
    """
    regions = read_regions(settings)
    if regions is None or source == target or not {source, target} <= regions.places.keys():
        return []
    found = find_pairs(regions, source, target)
    for error in found.problems.values():
        raise error
    return [open_mirror(regions, pair) for pair in found.usable]


def open_mirror(
    regions: RegionConfiguration, pair: BucketPair, may_run: Callable[[float, float], bool] = lambda *_: True
) -> BucketMirror:
    """Open a mirror with the policy's undo window, and by default a long interval if either bucket is on AWS."""
    now, settings = datetime.now(UTC), regions.settings
    is_billed = any(isinstance(one, S3Objects) and is_aws(one.endpoint_url) for one in (pair.source, pair.target))
    interval = settings.mirror_interval_seconds or (
        listing_interval.BILLED_INTERVAL if is_billed else listing_interval.FREE_INTERVAL
    )
    return BucketMirror(
        pair, now - subtract(now, regions.policies.undo_window), settings.scratch_dir, may_run, interval
    )
