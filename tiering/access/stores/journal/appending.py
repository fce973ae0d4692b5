"""A durable queue on local disk: records are acknowledged when they are on it, in groups, and read back after a crash.

Why a local log and not a Redis stream: Redis Cluster replicates after it has answered, so a failover loses what was
acknowledged, whatever `appendfsync` says; a log on disk survives `kill -9` of everybody. It does not survive the loss
of its disk: where that matters, `real_time` writes go to the database before they are acknowledged.

A directory of segments (segments.py), each named by the number of its first record. One process owns a
directory at a time (flock); whoever opens the root takes over the directories of dead processes.
Does not: know what is in a record.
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
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tiering import errors
from tiering.access.stores.journal.segments import FORMAT, is_ours, pack_record, read_segment, repair

log = logging.getLogger(__name__)

SEGMENT_BYTES = 64 << 20
SEGMENT_BYTES_MAX = 1 << 30
"""A segment is begun anew behind SEGMENT_BYTES: what goes beyond is one group of records."""
GROUP_MAX = 512
BLOCK_BYTES = 4 << 20
_OURS = re.compile(r"[0-9a-f]{32}")
"""The name of a journal's directory, unlike `lost+found`: the database knows the journal by it, wherever it is."""

Done = Callable[[int, errors.TieringError | None], None]
"""Told, in the event loop, that the record of this number is on disk, or why it is not."""


@dataclass(frozen=True, slots=True)
class _Waiting:
    number: int
    payload: bytes
    done: Done


class Journal:
    """One directory of records, held by this process. Belongs to one event loop; a thread of its own writes.

    Attributes:
        name: unique and lasting: under it the database keeps how far the records are written.
        is_long: there is more than one segment; `release` may have something to do.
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
        self._queue: queue.SimpleQueue[list[_Waiting] | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    def __repr__(self) -> str:
        return f"Journal({self.name})"

    # -- writing -------------------------------------------------------------------------------------------

    def append(self, payloads: Sequence[bytes], done: Done) -> None:
        """Queue records; `done` is called for each when all are on disk, in the order of the records.

        It is given StoreFull or StoreUnavailable where the disk refuses: none of them was then acknowledged, though
        they may be found after a crash.

        Raises:
            StoreUnavailable: the journal is closed.
        """
        if self._is_closed:
            raise errors.StoreUnavailable("journal", self.name, "it is closed")
        self._loop = self._loop or asyncio.get_running_loop()
        first, self._next = self._next, self._next + len(payloads)
        if self._thread is None:
            self._thread = threading.Thread(target=self._write, name="journal", daemon=True)
            self._thread.start()
        self._queue.put([_Waiting(number, payload, done) for number, payload in enumerate(payloads, first)])

    def _write(self) -> None:
        while True:
            group = [self._queue.get()]
            with contextlib.suppress(queue.Empty):
                while len(group) < GROUP_MAX:
                    group.append(self._queue.get_nowait())
            records = [record for together in group if together is not None for record in together]
            problem: errors.TieringError | None = None
            if records:
                try:
                    self._put(records)
                except OSError as exc:
                    problem = self._mapped(exc)
                assert self._loop is not None
                with contextlib.suppress(RuntimeError):  # the loop is gone, and nobody waits
                    self._loop.call_soon_threadsafe(_tell, records, problem)
            if None in group:
                return

    def _put(self, records: list[_Waiting]) -> None:
        begin, head = self._file_bytes, b""
        try:
            if self._file is None or self._file_bytes > SEGMENT_BYTES:
                begin = 0
                self._begin_segment(records[0].number)
                head = FORMAT
            assert self._file is not None
            for block in _blocks(head, records):
                rest = memoryview(block)
                while rest:
                    rest = rest[os.write(self._file, rest) :]  # on disk when it returns: O_DSYNC
                self._file_bytes += len(block)
        except OSError:
            if self._file is not None:
                with contextlib.suppress(OSError):
                    os.ftruncate(self._file, begin)  # else it would be found, though it was refused
                os.close(self._file)
                self._file = None
            raise

    def _begin_segment(self, number: int) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None
        path = self.directory / f"{number:020d}.log"
        # A file of that name holds nothing: its only record was cut off, or refused.
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_DSYNC, 0o600)
        self._file_bytes = 0
        self.is_long = len(self._segments()) > 1
        _sync_directory(self.directory)

    def _mapped(self, exc: OSError) -> errors.TieringError:
        if exc.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            return errors.StoreFull("journal", str(self.directory.name), "no room", "Free space on the journal's disk.")
        return errors.StoreUnavailable("journal", self.directory.name, exc.strerror or str(exc))

    # -- reading back --------------------------------------------------------------------------------------

    def recover(self) -> Iterator[tuple[int, bytes]]:
        """Read every record that is there, in order; go on numbering after the last. Once, before any append.

        What a crash left half written at the end was never acknowledged, and is cut off. Other damage is logged as an
        error, and the file as it was is kept beside the journal; the records before and after it are read.
        """
        segments = self._segments()
        self.is_long = len(segments) > 1
        for path in segments:
            segment = read_segment(path.read_bytes())
            if segment.damaged:
                kept = repair(path, segment.records)
                log.error(
                    "journal %s is damaged at byte %s of %s: acknowledged rows may be missing; the file is kept as %s",
                    self.name, ", ".join(map(str, segment.damaged)), path.name, kept.name,
                )  # fmt: skip
            elif segment.torn_at is not None:
                with path.open("r+b") as file:
                    file.truncate(segment.torn_at)
                    os.fsync(file.fileno())
            self._next = max(self._next, int(path.stem))
            for number, payload in segment.records:
                self._next = number + 1
                yield number, payload

    def advance_to(self, position: int) -> None:
        """Never give a number again that the database says is written."""
        self._next = max(self._next, position + 1)

    def release(self, position: int) -> None:
        """Remove segments all of whose records are written to their database."""
        segments = self._segments()
        for path, following in zip(segments, segments[1:], strict=False):
            if int(following.stem) <= position + 1:
                path.unlink(missing_ok=True)
        self.is_long = len(self._segments()) > 1

    def keep_rejected(self, text: str) -> None:
        """Keep rows that their database refuses, for a person to look at: a line of JSON each."""
        descriptor = os.open(self.directory / "rejected.jsonl", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            os.write(descriptor, text.encode() + b"\n")
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def _segments(self) -> list[Path]:
        return sorted(self.directory.glob("*.log"))

    def close(self) -> None:
        """Write what is queued, and let go of the directory."""
        self._is_closed = True  # first: what came behind the end of the queue would wait for ever
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()
            self._thread = None
        if self._file is not None:
            os.close(self._file)
            self._file = None
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


def _blocks(head: bytes, records: Sequence[_Waiting]) -> Iterator[bytes]:
    """The records as they stand on disk, in blocks of some megabytes."""
    block, size = [head], 0
    for record in records:
        block.append(pack_record(record.number, record.payload))
        size += len(block[-1])
        if size > BLOCK_BYTES:
            yield b"".join(block)
            block, size = [], 0
    if block:
        yield b"".join(block)


def _tell(records: list[_Waiting], problem: errors.TieringError | None) -> None:
    for record in records:
        record.done(record.number, problem)


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def open_journals(root: Path) -> list[Journal]:
    """Take over every journal under `root` that nobody holds, or make one; the first is to be written to.

    One that a newer version of this library wrote stays as it is, for a client that can read it.

    Raises:
        StoreUnavailable: the directory cannot be made or read.
    """
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        journals = [
            journal for path in sorted(root.iterdir()) if _OURS.fullmatch(path.name) and (journal := _take(path))
        ]
        while not journals:  # again where somebody who opens the root at this moment takes it over at once
            directory = root / uuid.uuid4().hex
            directory.mkdir(mode=0o700)
            _sync_directory(root)
            journals = [taken] if (taken := _take(directory)) else []
    except OSError as exc:
        raise errors.StoreUnavailable(
            "open", "journal", exc.strerror or str(exc), "Set TIERING_JOURNAL_DIR to a directory of yours."
        ) from exc
    return journals


def _take(directory: Path) -> Journal | None:
    """Lock a directory; None where a living process has it, or its format is another."""
    descriptor = os.open(directory / "lock", os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    for path in directory.glob("*.log"):
        if not is_ours(path):
            problem = f"another version of this library wrote {path.name}; acknowledged rows wait in it"
        elif path.stat().st_size > SEGMENT_BYTES_MAX:
            problem = f"{path.name} has more than {SEGMENT_BYTES_MAX} bytes, which no segment has"
        else:
            continue
        log.error("journal %s is left alone: %s", directory.name, problem)
        os.close(descriptor)
        return None
    return Journal(directory, descriptor)
