"""Append the client's buffered writes to the journal, a durable queue on local disk with group commit.

The journal is not a Redis stream, because Redis Cluster replicates asynchronously and a failover loses acknowledged
writes regardless of `appendfsync`. The journal survives `kill -9` of every process, but not the loss of its disk. If
that matters, use `real_time` writes, which reach the database before they are acknowledged.

A journal is a directory of segment files (segments.py), each named after its first record number. One process holds a
directory at a time (flock). A process that opens the journals' parent directory takes over the journals of crashed
processes. A forked child closes its copies of the descriptors, so that it neither writes to its parent's journal nor
keeps it locked.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import logging
import os
import queue
import re
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tiering import errors
from tiering.access.stores.journal.notes import FlushNotes
from tiering.access.stores.journal.segments import FORMAT, has_known_format, pack_record, read_segment, repair
from tiering.process.files import sync_directory, try_lock

log = logging.getLogger(__name__)

SEGMENT_BYTES = 64 << 20
SEGMENT_BYTES_MAX = 1 << 30
"""A new segment starts after SEGMENT_BYTES, so a segment exceeds that size by at most one group of records."""
LOCK_SECONDS = 10.0
GROUP_MAX = 512
BLOCK_BYTES = 4 << 20
_JOURNAL_NAME = re.compile(r"[0-9a-f]{32}")
"""Matches the names of journal directories, so that others such as `lost+found` are skipped.

The name identifies the journal in the database, even if the directory is moved.
"""

AppendCallback = Callable[[int, errors.TieringError | None], None]
"""Called in the event loop with a record's number, and None once it is on disk or else the error."""


@dataclass(frozen=True, slots=True)
class _PendingAppend:
    number: int
    payload: bytes
    done: AppendCallback


class WriteJournal:
    """A journal of buffered writes: a directory on local disk that this process has locked.

    It is bound to one event loop, and a background thread does the writing.

    Attributes:
        name: The journal's permanent ID, under which the database records how far it has been flushed.
        is_long: Whether there are several segment files, so that `release` may be able to delete some.
    """

    def __init__(self, directory: Path, lock: int) -> None:
        self.directory = directory
        self.name = directory.name
        self._lock: int | None = lock
        self._is_closed = False
        self._file: int | None = None
        self._file_bytes = 0
        self._next = 1
        self.is_long = False
        self._queue: queue.SimpleQueue[list[_PendingAppend] | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self.notes = FlushNotes(directory / "notes")
        _held_journals.add(self)

    def __repr__(self) -> str:
        return f"Journal({self.name})"

    # -- writing -------------------------------------------------------------------------------------------

    def append(self, payloads: Sequence[bytes], on_written: AppendCallback) -> None:
        """Queue records. Once all are on disk, `on_written` is called for each, in order.

        If the disk write fails, `on_written` gets StoreFull or StoreUnavailable. None of the records is then
        acknowledged, although they may still be recovered after a crash.

        Raises:
            StoreUnavailable: the journal is closed.
        """
        if self._is_closed:
            raise errors.StoreUnavailable(
                "journal", self.name, "the client's local journal of buffered writes is closed", "Open a new client."
            )
        self._loop = self._loop or asyncio.get_running_loop()
        first = self._next
        self._next += len(payloads)
        if self._thread is None:
            self._thread = threading.Thread(target=self._write_loop, name="journal", daemon=True)
            self._thread.start()
        self._queue.put([_PendingAppend(number, payload, on_written) for number, payload in enumerate(payloads, first)])

    def _write_loop(self) -> None:
        while True:
            # Group commit: the appends that arrived during the last write share the next one. None means close.
            group = [self._queue.get()]
            with contextlib.suppress(queue.Empty):
                while len(group) < GROUP_MAX:
                    group.append(self._queue.get_nowait())
            records = [record for batch in group if batch is not None for record in batch]
            problem: errors.TieringError | None = None
            if records:
                try:
                    self._write_records(records)
                except OSError as exc:
                    problem = self._translate_error(exc)
                assert self._loop is not None
                with contextlib.suppress(RuntimeError):  # the loop is closed, so there are no waiters
                    self._loop.call_soon_threadsafe(_acknowledge, records, problem)
            if None in group:
                return

    def _write_records(self, records: list[_PendingAppend]) -> None:
        begin = self._file_bytes
        head = b""
        try:
            if self._file is None or self._file_bytes > SEGMENT_BYTES:
                begin = 0
                self._begin_segment(records[0].number)
                head = FORMAT
            assert self._file is not None
            for block in _pack_blocks(head, records):
                unwritten = memoryview(block)
                while unwritten:
                    unwritten = unwritten[os.write(self._file, unwritten) :]  # durable on return (O_DSYNC)
                self._file_bytes += len(block)
        except OSError:
            if self._file is not None:
                with contextlib.suppress(OSError):
                    os.ftruncate(self._file, begin)  # or recovery would replay a rejected write
                # The truncation may have failed too, so later records go to a new segment.
                self._close_segment()
            raise

    def _close_segment(self) -> None:
        descriptor = self._file
        self._file = None  # before closing, or a forked child could close a number that is reused
        if descriptor is not None:
            os.close(descriptor)

    def _begin_segment(self, number: int) -> None:
        self._close_segment()
        path = self.directory / f"{number:020d}.log"
        # An existing file of this name is empty: its only record was torn or rejected.
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_DSYNC, 0o600)
        self._file_bytes = 0
        self.is_long = len(self._segments()) > 1
        # O_DSYNC makes the file's data durable, but not its directory entry.
        sync_directory(self.directory)

    def _translate_error(self, exc: OSError) -> errors.TieringError:
        if exc.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            return errors.StoreFull(
                "journal", self.name, "the disk is full", "Free space on the disk of TIERING_JOURNAL_DIR."
            )
        return errors.StoreUnavailable(
            "journal",
            self.directory.name,
            exc.strerror or str(exc),
            "Check the disk and the permissions of TIERING_JOURNAL_DIR.",
        )

    # -- recovery ------------------------------------------------------------------------------------------

    def recover(self) -> Iterator[tuple[int, bytes]]:
        """Read all records in order, and continue numbering after the last. Call it once, before any append.

        A torn last record was never acknowledged and is truncated. Other damage is logged as an error, the original
        file is kept next to the journal, and the records before and after the damage are read.
        """
        segments = self._segments()
        self.is_long = len(segments) > 1
        for path in segments:
            segment = read_segment(path.read_bytes())
            if segment.damaged:
                backup_path = repair(path, segment.records)
                log.error(
                    "journal %s is damaged at byte %s of %s: acknowledged rows may be missing; the file is kept as %s",
                    self.name, ", ".join(map(str, segment.damaged)), path.name, backup_path.name,
                )  # fmt: skip
            elif segment.torn_at is not None:
                # The modification time dates the records of format 2, so the truncation must preserve it.
                modified_at = path.stat().st_mtime
                with path.open("r+b") as file:
                    file.truncate(segment.torn_at)
                    os.utime(path, (modified_at, modified_at))
                    os.fsync(file.fileno())
            # After `clear`, only the name of an empty segment has the next number.
            self._next = max(self._next, int(path.stem))
            for number, payload in segment.records:
                self._next = number + 1
                yield number, payload

    def advance_to(self, position: int) -> None:
        """Skip the record numbers that the database has already applied."""
        self._next = max(self._next, position + 1)

    def release(self, position: int) -> None:
        """Delete the segment files that contain only records up to `position`, which are already in their database."""
        segments = self._segments()
        # A segment ends where the next begins. The last one is never deleted, because it may be open for appends.
        for path, next_path in zip(segments, segments[1:], strict=False):
            if int(next_path.stem) <= position + 1:
                path.unlink(missing_ok=True)
        self.is_long = len(self._segments()) > 1

    def modified_at(self) -> float:
        """Return the time of the last append, in seconds since 1970."""
        return max((path.stat().st_mtime for path in self._segments()), default=0.0)

    @property
    def last_number(self) -> int:
        """The number of the last record."""
        return self._next - 1

    def clear(self) -> None:
        """Delete all records, which must already be in their database.

        An empty segment file remains, whose name preserves the next record number.
        """
        if segments := self._segments():
            # The empty segment is created first, so that a kill cannot restart the numbering. The database ignores
            # records at or below its position.
            next_path = self.directory / f"{self._next:020d}.log"
            os.close(os.open(next_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600))
            for path in set(segments) - {next_path}:
                path.unlink()
        self.notes.clear()
        self.is_long = False

    def _segments(self) -> list[Path]:
        return sorted(self.directory.glob("*.log"))

    def close(self, flushed: int | None = None) -> None:
        """Write the queued records to disk, and unlock the directory.

        If `flushed` is the number of the last record, delete all records too.
        """
        self._is_closed = True  # first, because a record queued after the sentinel would wait forever
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()
        if self._lock is not None and flushed == self.last_number:
            with contextlib.suppress(OSError):  # the next client deletes them
                self.clear()
        self.drop_descriptors()

    def drop_descriptors(self) -> None:
        """Close the files. In a forked child, that leaves the parent's lock in place."""
        descriptors = self._file, self._lock
        self._is_closed = True
        self._thread = None
        self._file = None
        self._lock = None
        for descriptor in descriptors:
            if descriptor is not None:
                os.close(descriptor)


_held_journals: weakref.WeakSet[WriteJournal] = weakref.WeakSet()
_opening = threading.Lock()
"""Held while a journal's lock file is open but not yet in `_held_journals`. A fork waits for this lock."""


def _drop_parents_journals() -> None:
    _opening.release()
    for journal in _held_journals:
        journal.drop_descriptors()


os.register_at_fork(before=_opening.acquire, after_in_parent=_opening.release, after_in_child=_drop_parents_journals)


def _pack_blocks(head: bytes, records: Sequence[_PendingAppend]) -> Iterator[bytes]:
    """Serialize records into blocks of about BLOCK_BYTES."""
    block = [head]
    size = 0
    for record in records:
        block.append(pack_record(record.number, record.payload))
        size += len(block[-1])
        if size > BLOCK_BYTES:
            yield b"".join(block)
            block = []
            size = 0
    if block:
        yield b"".join(block)


def _acknowledge(records: list[_PendingAppend], problem: errors.TieringError | None) -> None:
    for record in records:
        record.done(record.number, problem)


def open_journals(root: Path) -> list[WriteJournal]:
    """Take over every unlocked journal under `root`, or create one. New records go to the first.

    A journal written by a newer version of this library is left for a client that can read it.

    Raises:
        StoreUnavailable: the directory cannot be created or read.
    """
    with _lock_root(root):
        journals = [journal for path in _journal_directories(root) if (journal := _lock_journal(path))]
    return journals or [create_journal(root)]


def open_abandoned_journals(root: Path) -> list[WriteJournal]:
    """Take over the unlocked journals that have records. Raises like `open_journals`."""
    with _lock_root(root):
        journals = [journal for path in _journal_directories(root) if (journal := _lock_journal(path))]
        abandoned = [journal for journal in journals if _has_records(journal)]
        for journal in set(journals) - set(abandoned):
            journal.close()
    return abandoned


def create_journal(root: Path) -> WriteJournal:
    """Create an empty journal. Raises like `open_journals`."""
    with _lock_root(root):
        directory = root / uuid.uuid4().hex
        directory.mkdir(mode=0o700)
        sync_directory(root)
        journal = _lock_journal(directory)
        assert journal is not None  # other processes lock the root before they take a journal over
        return journal


def _journal_directories(root: Path) -> list[Path]:
    return [path for path in sorted(root.iterdir()) if _JOURNAL_NAME.fullmatch(path.name)]


@contextlib.contextmanager
def _lock_root(root: Path) -> Iterator[None]:
    """Lock the root, so that one process takes over all abandoned journals and can replay them in order."""
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        with _opening, lock_directory(root):
            yield
    except OSError as exc:
        hint = "Set TIERING_JOURNAL_DIR to a writable directory."
        raise errors.StoreUnavailable("open", "journal", exc.strerror or str(exc), hint) from exc


@contextlib.contextmanager
def lock_directory(directory: Path) -> Iterator[int]:
    """Hold an exclusive lock on a directory, and yield its descriptor. Meant for short operations.

    Raises OSError on failure, including when the lock is not free within LOCK_SECONDS.
    """
    descriptor = os.open(directory, os.O_RDONLY)
    deadline = time.monotonic() + LOCK_SECONDS
    try:
        while True:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.005)
        yield descriptor
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # a forked child may have a copy of the descriptor
        os.close(descriptor)


def _lock_journal(directory: Path) -> WriteJournal | None:
    """Lock a journal directory. Return None if a running process holds it or its format is unknown."""
    descriptor = os.open(directory / "lock", os.O_RDWR | os.O_CREAT, 0o600)
    if not try_lock(descriptor):
        os.close(descriptor)
        return None
    for path in directory.glob("*.log"):
        if not has_known_format(path):
            problem = f"another version of this library wrote {path.name}, which holds acknowledged rows"
        elif path.stat().st_size > SEGMENT_BYTES_MAX:
            problem = f"{path.name} exceeds the segment limit of {SEGMENT_BYTES_MAX} bytes"
        else:
            continue
        log.error("journal %s is skipped: %s", directory.name, problem)
        os.close(descriptor)
        return None
    return WriteJournal(directory, descriptor)


def _has_records(journal: WriteJournal) -> bool:
    return any(path.stat().st_size for path in journal.directory.glob("*.log"))
