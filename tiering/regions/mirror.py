"""Replicate a region's S3 buckets to other regions, byte for byte.

The mirror finds new objects in two ways. It polls the folders of the WAL, the oplog and the heartbeat records for as
long as those folders keep growing. It finds all other changes by comparing full listings of both buckets, at intervals
that `plan/listing_interval.py` chooses. All state is in the target bucket, so the mirror can be killed and restarted.

When an object is deleted in the source bucket, the mirror records the deletion in the target bucket. The copy is
deleted only after the period allowed for undo, and only if the source object is still missing.

An object that was deleted to erase personal data is never copied. An existing copy of such an object is deleted as soon
as the object's rewritten replacement is in the target bucket. Compliance records are never deleted. The mirror needs no
backup key, because encrypted objects stay encrypted.
"""

from __future__ import annotations

import json
import logging
import secrets
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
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
from tiering.lifecycle import MARKS_PREFIX
from tiering.lifecycle.compliance import BucketRecords
from tiering.lifecycle.plan import COMPLIANCE_PREFIX
from tiering.policy.spans import subtract_span
from tiering.regions.buckets import MIRROR_PREFIX, BucketPair, find_pairs
from tiering.regions.config import RegionConfiguration, read_regions
from tiering.regions.plan import listing_interval
from tiering.regions.stores.witness import PlainRecords
from tiering.settings import Settings
from tiering.stores.limits import fetch_bytes, parse_json
from tiering.stores.objects.client import is_aws
from tiering.stores.objects.directory import BackupDirectory
from tiering.stores.objects.inventory import (
    LANES,
    MirrorDifference,
    StatPair,
    compare_objects,
    has_same_hash,
    object_exists,
)
from tiering.stores.owner.plan import PREFIX as OWNER_PREFIX
from tiering.stores.ports import Bucket, ObjectStat
from tiering.stores.servers.heartbeat import PREFIX as HEARTBEAT_PREFIX
from tiering.stores.servers.heartbeat import ObjectBeats

log = logging.getLogger(__name__)

_DELETIONS_PREFIX = f"{MIRROR_PREFIX}gone-"
_BOOKKEEPING = (COMPLIANCE_PREFIX, MARKS_PREFIX, OWNER_PREFIX)
"""Key prefixes that are ignored when deciding whether the source bucket still has its data.

These objects are written again even into a bucket whose contents were lost.
"""

_TAIL_KEYS = 32
"""How many of a folder's last keys are listed again in each poll. Parallel WAL uploads appear out of order."""

_PRIMARY_AGE_SECONDS = 2.0
"""How old the answer that this region is the primary may be when it writes. A failover takes longer."""

_DAY_SECONDS = 86_400
_KEYS_PER_RECORD = 1_000
_NOTES_PER_WINDOW = 100
_MEMORY_BYTES = 4 << 20
_PROBLEMS_MAX = 20


@dataclass
class _FolderTail:
    """The polling state of a folder that keeps growing: its last keys, when it last grew, and its next poll."""

    keys: list[str] = field(default_factory=list)
    active_at: float = 0.0
    due_at: float = 0.0

    def add(self, key: str, at: float) -> None:
        if key not in self.keys and (len(self.keys) < _TAIL_KEYS or key > self.keys[0]):
            self.keys = sorted([*self.keys, key])[-_TAIL_KEYS:]
            self.active_at = max(self.active_at, at)


@dataclass
class MirrorCounters:
    """Counts of what a bucket mirror has done since it started. Thread-safe.

    `archived` is the number of objects that cannot be copied now, because they are in S3 Glacier Deep Archive.
    """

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
            if copied_bytes is not None:
                self.copied += 1
                self.copied_bytes += copied_bytes
            self.deleted += deleted
            if problem:
                self.failed += 1
        if problem:
            self.record_problem(problem)

    def record_problem(self, problem: str) -> None:
        """Add a message to `problems`, which keeps only the latest ones, without counting a failure."""
        with self._lock:
            self.problems = [*self.problems, problem][-_PROBLEMS_MAX:]


class BucketMirror:
    """Copies one S3 bucket to a bucket in another region, and keeps the copy up to date.

    Args:
        pair: The source bucket and the target bucket.
        undo_window: How long the target keeps an object that was deleted in the source.
        scratch_dir: The directory in which large objects are stored temporarily while they are copied.
        may_run: A function that returns False while another region is the primary. It receives the current Unix time,
            and the maximum age in seconds of a cached answer.
        interval_seconds: The longest pause between two comparisons of the full bucket listings.
    """

    def __init__(
        self,
        pair: BucketPair,
        undo_window: timedelta,
        scratch_dir: Path | None,
        may_run: Callable[[float, float], bool] = lambda *_: True,
        interval_seconds: float = listing_interval.FREE_INTERVAL,
    ) -> None:
        self.pair = pair
        self.done = MirrorCounters()
        self._undo_window = undo_window
        self._scratch_dir = scratch_dir
        self._may_run = may_run
        self._records = PlainRecords(pair.target)
        self._noted: set[int] | None = None
        self._interval = interval_seconds
        self._note_at = self._compare_at = self._retry_at = self._stepped_at = 0.0
        self._is_hurried = False
        self._clock_offset = 0.0
        self._tails: dict[str, _FolderTail] = {}
        self._archived: set[str] = set()

        # The hashes of the listing entries that get no further request until the daily retry.
        self._skipped: set[int] = set()
        # Erasure records are read from both buckets: after a failover, only the target may know of an erasure.
        self._erasures = BucketRecords([pair.source, pair.target] if pair.name == "lake" else [])
        self._erased: dict[str, str | None] = {}

    @property
    def delay_max(self) -> timedelta:
        """The longest time that a new object may normally wait before the mirror finds and copies it."""
        return timedelta(seconds=2 * self._interval)

    def run(self, stop: threading.Event, on_error: Callable[[str], None]) -> None:
        """Mirror continuously until stopped."""
        while not stop.is_set():
            old_problems = self.done.problems
            started_at = time.time()
            try:
                pause = self.step(started_at, stop) - max(started_at, time.time())
            except TieringError as exc:
                on_error(str(exc))
                pause = min(self._interval, listing_interval.MINUTE / 6)
            for problem in sorted({*self.done.problems} - {*old_problems}):
                on_error(problem)
            stop.wait(pause)

    def step(self, now: float, stop: threading.Event | None = None) -> float:
        """Run the comparisons and polls that are due at the Unix time `now`, and return when to call again."""
        short_delay = min(self._interval, listing_interval.MINUTE)
        self._clock_offset = now - time.time()
        may_run = self._may_run(now, short_delay)

        # Start again with a full comparison after another region was the primary, or the clock was set back.
        if not may_run or now < self._stepped_at:
            self._compare_at = 0.0
            self._tails = {}
        self._stepped_at = now
        if not may_run:
            return now + short_delay

        if now >= self._compare_at:
            started_at = time.monotonic()
            try:
                object_count = self.catch_up(stop, now)
                duration = time.monotonic() - started_at
            except TieringError as exc:
                if isinstance(exc, TransientError):
                    self._compare_at = now + short_delay
                else:
                    self._compare_at = now + listing_interval.comparison_pause(0, 0, self._interval)
                raise
            self._compare_at = (
                now + duration + listing_interval.comparison_pause(object_count, duration, self._interval)
            )

        for folder, tail in self._tails.items():
            if now >= tail.due_at:
                self._copy_appended(folder, tail, now, stop)
        if self._is_hurried:
            self._compare_at = min(self._compare_at, now + short_delay)
            self._is_hurried = False
        return min(self._compare_at, now + short_delay, *(tail.due_at for tail in self._tails.values()))

    def catch_up(self, stop: threading.Event | None = None, now: float | None = None) -> int:
        """Compare the full bucket listings, copy what the target lacks, and apply deletions that are due.

        Return the number of objects that were listed in both buckets together.

        Raises:
            TieringError: A bucket cannot be listed. A failure to copy one object is only counted, and the object is
                retried in the next round.
        """
        now = now or time.time()
        if now >= self._retry_at:
            self._skipped = set()
            self._retry_at = now + _DAY_SECONDS

        deletions = list[ObjectStat]()
        erased_keys = list[str]()
        missing_keys = set[str]()
        source_data_count = 0
        object_count = 0
        archived_keys = set(self._archived)
        self._erased = self._erasures.erased_objects()
        for origin, copy in self._copy_marks_last(stop):
            if copy:
                object_count += 1
            if origin:
                object_count += 1
                if not origin.key.startswith(_BOOKKEEPING):
                    source_data_count += 1
                if not copy and origin.key in archived_keys:
                    missing_keys.add(origin.key)
                if folder := _growing_folder(self.pair.name, origin.key):
                    self._tails.setdefault(folder, _FolderTail()).add(
                        origin.key, min(now, origin.modified_at.timestamp())
                    )
            elif copy and not copy.key.startswith(COMPLIANCE_PREFIX):
                if copy.key in self._erased:
                    erased_keys.append(copy.key)
                if hash(copy.key) not in self._load_recorded_deletions() and hash(copy) not in self._skipped:
                    deletions.append(copy)

        # A stop cuts the listing short, so nothing may be concluded from it.
        if stop and stop.is_set():
            return object_count

        self._archived -= archived_keys - missing_keys
        self.done.archived = len(self._archived)
        for folder, tail in self._tails.items():
            self._schedule_poll(folder, tail, now)

        # An empty source is more likely misconfigured or lost than emptied on purpose, so nothing is deleted then.
        if source_data_count and self._is_still_primary():
            self._apply_erasures(erased_keys)
            if deletions and now >= self._note_at:
                self._record_deletions(deletions)
                self._note_at = now + self._undo_window.total_seconds() / _NOTES_PER_WINDOW
            self._apply_deletions(max(now, time.time()))
        self.done.rounds += 1
        return object_count

    def _is_still_primary(self) -> bool:
        """Ask again before a write, because a network partition can hold up a round until after a failover."""
        return self._may_run(time.time() + self._clock_offset, _PRIMARY_AGE_SECONDS)

    def _copy_appended(self, folder: str, tail: _FolderTail, now: float, stop: threading.Event | None) -> None:
        """Copy the objects that were appended to a folder."""
        known_keys = set(tail.keys)
        last_key = tail.keys[-1]
        new_pairs = (
            (stat, None) for stat in self.pair.source.list(folder, after=tail.keys[0]) if stat.key not in known_keys
        )
        for origin, _ in self._copy_outdated(new_pairs, stop):
            assert origin is not None
            tail.add(origin.key, min(now, origin.modified_at.timestamp()) if folder == HEARTBEAT_PREFIX else now)
        if last_key.rpartition("/")[0] != tail.keys[-1].rpartition("/")[0]:
            self._is_hurried = True  # a new timeline, whose history file is in another folder
        self._schedule_poll(folder, tail, now)

    def _schedule_poll(self, folder: str, tail: _FolderTail, now: float) -> None:
        period = ObjectBeats.every.total_seconds() if folder == HEARTBEAT_PREFIX else 0.0
        tail.due_at = now + listing_interval.poll_pause(now - tail.active_at, period, self._interval)

    def compare(self, settled_before: datetime, *, read: bool = False) -> Iterator[MirrorDifference | None]:
        """Compare each source object with its copy, and yield the difference, or None if there is none.

        None is also yielded for an object that was deleted in the source and is kept in the target for the undo window.
        """
        return compare_objects(
            self.pair.source, self.pair.target, self.pair.list_paired_objects(), settled_before, read=read
        )

    def _copy_marks_last(self, stop: threading.Event | None) -> Iterator[StatPair]:
        """Copy every missing or outdated object, and yield each (source, copy) pair of the listing.

        The high-water marks are copied last. A mark states that all earlier objects are present, so it must not arrive
        before them.
        """
        failed_before = self.done.failed
        marks = []

        def other_pairs() -> Iterator[StatPair]:
            for origin, copy in self.pair.list_paired_objects():
                if origin and origin.key.startswith(MARKS_PREFIX):
                    marks.append((origin, copy))
                else:
                    yield origin, copy

        yield from self._copy_outdated(other_pairs(), stop)
        if self.done.failed == failed_before:
            yield from self._copy_outdated(marks, stop)
        else:
            yield from marks

    def _copy_outdated(self, pairs: Iterable[StatPair], stop: threading.Event | None) -> Iterator[StatPair]:
        """Yield each (source object, copy) pair, and start a background copy if the copy is missing or outdated."""
        # The pool's queue is unbounded, so the semaphore keeps a large listing from piling up in memory.
        slots = threading.Semaphore(2 * LANES)
        can_replace = not isinstance(self.pair.source, BackupDirectory)  # a directory's files are written once
        with ThreadPoolExecutor(LANES, "mirror") as pool:
            for origin, copy in pairs:
                if stop and stop.is_set():
                    return
                is_due = origin and (not copy or (can_replace and _is_outdated(origin, copy)))
                if origin and is_due and origin.key not in self._erased and hash(origin) not in self._skipped:
                    slots.acquire()
                    pool.submit(self._copy, origin, copy, slots).add_done_callback(self._count_unexpected_error)
                yield origin, copy

    def _count_unexpected_error(self, copying: Future[None]) -> None:
        """Count an unexpected error in a background copy, such as a full scratch disk, as a failed copy."""
        if error := copying.exception():
            self.done.add(problem=f"an object was not copied: {type(error).__name__}: {error}")

    def _copy(self, origin: ObjectStat, copy: ObjectStat | None, slots: threading.Semaphore) -> None:
        try:
            if not self._is_still_primary():
                self._is_hurried = True
                self.done.add(problem="an object was not copied, because this region may no longer be the primary")
            elif copy and (
                not _is_replaced(origin, copy) or has_same_hash(self.pair.source, self.pair.target, origin.key)
            ):
                self._change_class(origin)
            else:
                self.done.add(copied_bytes=self._transfer(origin.key, copy is not None))
                self._archived.discard(origin.key)
        except InDeepArchive:
            self._skipped.add(hash(origin))
            if origin.key not in self._archived:
                self._archived.add(origin.key)
                self.done.record_problem(
                    f"{origin.key} is in deep archive: restore it, then run `tiering mirror --once`"
                )
        except (AlreadyExists, NotFound) as exc:  # already copied, or deleted since the listing
            log.debug("not copied: %s", exc)
        except TieringError as exc:
            self.done.add(problem=str(exc))
            if isinstance(exc, TransientError):
                self._is_hurried = True
        finally:
            slots.release()

    def _change_class(self, origin: ObjectStat) -> None:
        """Give an object's copy the same storage class as its source, without transferring it again.

        If this fails, the copy stays valid in its old storage class.
        """
        target = self.pair.target
        try:
            if (copy := target.stat(origin.key)).storage_class != origin.storage_class:
                target.change_class(origin.key, origin.storage_class, copy.etag)
        except InDeepArchive:
            target.request_restore(origin.key, days=3)
        except (PermanentError, CommitConflict) as exc:
            self.done.record_problem(f"copies cannot be moved to {origin.storage_class}: {exc.cause}")
        self._skipped.add(hash(origin))

    def _transfer(self, key: str, over: bool) -> int:
        source = self.pair.source
        target = self.pair.target
        if isinstance(source, BackupDirectory):
            return target.copy_from(source, key)
        scratch_dir = str(self._scratch_dir) if self._scratch_dir else None
        with tempfile.SpooledTemporaryFile(_MEMORY_BYTES, dir=scratch_dir) as file:
            return source.copy_to(target, key, cast(IO[bytes], file), over=over)

    def _load_recorded_deletions(self) -> set[int]:
        """Return the keys that the target records as deleted in the source, as hashes to save memory."""
        if self._noted is None:
            notes = list(self._records.list_objects(_DELETIONS_PREFIX))
            self._noted = {hash(key) for note in notes for key in self._read_deletion_record(note.key)}
        return self._noted

    def _record_deletions(self, stats: list[ObjectStat]) -> None:
        """Record in the target that these objects were deleted in the source.

        Objects that the mirror did not copy itself are kept, because they may exist nowhere else.
        """

        def was_deleted(stat: ObjectStat) -> bool:
            with suppress(NotFound):
                if self.pair.target.is_mirrored(stat.key):
                    return not object_exists(self.pair.source, stat.key)
                self._skipped.add(hash(stat))
            return False

        with ThreadPoolExecutor(LANES, "mirror") as pool:
            keys = [
                stat.key for stat, is_deleted in zip(stats, pool.map(was_deleted, stats), strict=True) if is_deleted
            ]
        for begin in range(0, len(keys), _KEYS_PER_RECORD):
            batch = keys[begin : begin + _KEYS_PER_RECORD]
            self._records.put(f"{_DELETIONS_PREFIX}{secrets.token_hex(8)}", json.dumps(batch).encode())
            self._load_recorded_deletions().update(map(hash, batch))

    def _apply_deletions(self, now: float) -> None:
        """Delete the copies of objects that have been missing in the source for the whole undo window.

        A copy that is under Object Lock stays, and a later comparison records its deletion again.
        """
        cutoff = datetime.fromtimestamp(now, UTC) - self._undo_window
        for note in [note for note in self._records.list_objects(_DELETIONS_PREFIX) if note.modified_at <= cutoff]:
            keys = self._read_deletion_record(note.key)

            # An object may have been restored in the source since its deletion was recorded.
            deleted_keys = [key for key in keys if not object_exists(self.pair.source, key)]
            try:
                self.pair.target.delete(deleted_keys)
                self.done.add(deleted=len(deleted_keys))
            except ObjectLocked as exc:
                log.info("kept: %s", exc)

            # The record goes last, so that a crash repeats the deletions without starting a new undo window.
            self.pair.target.delete([note.key])
            self._load_recorded_deletions().difference_update(map(hash, keys))

    def _apply_erasures(self, keys: list[str]) -> None:
        """Delete the copies of objects that were erased for privacy, without waiting for the undo window.

        A copy is kept for as long as the rewritten object that replaces it has not arrived in the target.
        """
        source = self.pair.source
        target = self.pair.target
        due_keys = []
        for key in keys:
            if object_exists(source, key):
                continue
            # Until the successor arrives, the erased object is the target's only copy of the other people's rows.
            successor = self._erased[key]
            if not successor or object_exists(target, successor):
                due_keys.append(key)
        try:
            target.delete(due_keys)
            self.done.add(deleted=len(due_keys))
        except ObjectLocked as exc:
            log.info("kept: %s", exc)

    def _read_deletion_record(self, name: str) -> list[str]:
        return [str(key) for key in parse_json(fetch_bytes(self.pair.target, name), "read", name)]


def _is_replaced(origin: ObjectStat, copy: ObjectStat) -> bool:
    """Return whether an object was overwritten in the source after it was copied."""
    return (origin.size, origin.etag) != (copy.size, copy.etag) and origin.modified_at > copy.modified_at


def _is_outdated(origin: ObjectStat, copy: ObjectStat) -> bool:
    """Return whether the source object's content or storage class has changed since it was copied.

    A storage class set by the target's own lifecycle rules does not count as a change.
    """
    may_change_class = copy.storage_class == "STANDARD" or origin.modified_at >= copy.modified_at
    return _is_replaced(origin, copy) or (origin.storage_class != copy.storage_class and may_change_class)


def _growing_folder(bucket: str, key: str) -> str:
    """Return the folder to poll for new objects if `key` is a heartbeat, WAL or oplog file; otherwise empty.

    For a WAL or an oplog, the folder covers all timelines.
    """
    if bucket == "backups" and key.startswith("log/"):
        return "/".join(key.split("/")[:-1][:4]) + "/"
    return HEARTBEAT_PREFIX if bucket == "files" and key.startswith(HEARTBEAT_PREFIX) else ""


def open_mirrors(settings: Settings, source: str, target: str) -> list[BucketMirror]:
    """Open the mirrors of one region's buckets in another region.

    Raises:
        TieringError: a bucket that the target should have cannot be used.
    """
    regions = read_regions(settings)
    if regions is None or source == target or not {source, target} <= regions.places.keys():
        return []
    pairs = find_pairs(regions, source, target)
    for error in pairs.problems.values():
        raise error
    return [open_mirror(regions, pair) for pair in pairs.usable]


def open_mirror(
    regions: RegionConfiguration, pair: BucketPair, may_run: Callable[[float, float], bool] = lambda *_: True
) -> BucketMirror:
    """Create the mirror for a pair of buckets, with the policy's undo window.

    If either bucket is on AWS, which charges for listings, the buckets are by default compared much less often.
    """
    now = datetime.now(UTC)
    settings = regions.settings
    is_billed = any(isinstance(bucket, Bucket) and is_aws(bucket.endpoint_url) for bucket in (pair.source, pair.target))
    default_interval = listing_interval.BILLED_INTERVAL if is_billed else listing_interval.FREE_INTERVAL
    interval = settings.mirror_interval_seconds or default_interval
    undo_window = now - subtract_span(now, regions.policies.undo_window)
    return BucketMirror(pair, undo_window, settings.scratch_dir, may_run, interval)
