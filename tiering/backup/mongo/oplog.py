"""Archive MongoDB's oplog continuously: what a majority has is in the vault within a second or two.

Ranges follow one another without a hole, each `[begins, ends)`; the name of a range says which history (incarnation) it
is of, so that a server that was restored never writes over what was archived before. Whenever archiving begins again,
the last entry archived must still be in the server's oplog, byte for byte: if it is not, the oplog has rolled over or
is another one, and there is a gap. The gap is reported, the archive goes on behind it, and a new full backup is due.

Does not: take that backup, or say when the archive is stale; whoever calls does.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import takewhile

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo.restore import reach_of, read_range
from tiering.backup.mongo.take import ensure_incarnation
from tiering.backup.mongo.window import read_window
from tiering.backup.plan.wal import choose_run
from tiering.backup.stores.mongo.oplog import Following, RawEntry
from tiering.errors import AlreadyExists, CommitConflict, CorruptCopy, StoreUnavailable, TransientError
from tiering.model.backup import BackupState, StoreName
from tiering.stores.mongo.server.connection import RECOVERY, MongoServer
from tiering.stores.mongo.server.entries import Position, joined, merged, parse, wall_of_raw

BATCH_SECONDS = 0.5
QUIET_SECONDS = 5.0
SMALL_COUNT, MERGED_BYTES_MAX = 120, 8 << 20
"""After so many ranges the small ones are merged: a day of them would be a hundred thousand requests of a restore."""

RETRY_SECONDS, PATIENCE_SECONDS = 0.5, 1.0
_SIGN_OF_LIFE_BYTES = 300
_READERS = 8
LAST_ROUNDS = 6
"""When it is stopped, the archiver reads at most this many more batches to catch up with the server."""

Clock = Callable[[], datetime]


@dataclass(frozen=True, slots=True)
class Gap:
    """A stretch of the oplog that no archive has.

    Attributes:
        after: the last position archived before it.
        resumes: where the archive goes on.
        reason: what was found.
    """

    source: str
    incarnation: str
    after: str
    resumes: str
    reason: str


@dataclass(frozen=True, slots=True)
class Archived:
    """How far the archive is, told after every range.

    Attributes:
        incarnation: the history that is being archived.
        through: the last position in the vault.
        written_at: when the last entry was written, by the server's clock.
        stored_at: when the vault had it.
    """

    source: str
    incarnation: str
    through: str
    entries: int
    written_at: datetime | None
    stored_at: datetime

    @property
    def behind(self) -> timedelta:
        """Say how long the last entry took from the server to the vault."""
        return self.stored_at - self.written_at if self.written_at else timedelta(0)


@dataclass(frozen=True, slots=True)
class _Archive:
    """How far the archive of one history is, and its last entries."""

    at: Position
    ends: Position
    last: list[bytes]


def stream(
    catalogue: Catalogue,
    url: SecretStr,
    source: str,
    *,
    clock: Clock,
    stop: threading.Event,
    on_archived: Callable[[Archived], None] = lambda _: None,
    on_gap: Callable[[Gap], None] = lambda _: None,
    on_trouble: Callable[[TransientError], None] = lambda _: None,
) -> None:
    """Archive until told to stop; servers that are away are waited for.

    `stop` ends it, with everything archived that was taken. `on_gap` is told when entries are lost to the archive:
    alarm, and take a full backup. `on_trouble` is told when server, bucket or lease are not to be had; it is tried
    again.
    """
    while not stop.is_set():
        try:
            with (
                MongoServer(url, source, PATIENCE_SECONDS) as server,
                catalogue.lease(StoreName.MONGODB, f"{source}.oplog", f"archiver {threading.get_native_id()}", clock()),
            ):
                _Archiver(catalogue, server, source, clock, on_archived, on_gap).run(stop)
        except TransientError as exc:
            on_trouble(exc)
            stop.wait(RETRY_SECONDS)


def needs_backup(catalogue: Catalogue, archived: Archived) -> bool:
    """Return whether no usable backup reaches this point of the archive without a gap."""
    entries = catalogue.entries(StoreName.MONGODB, archived.source)
    logs = catalogue.logs(StoreName.MONGODB, archived.source, archived.incarnation)
    return not any(
        reach_of(entry.backup, logs) >= Position.parse(archived.through)
        for entry in reversed(entries)
        if entry.backup.incarnation == archived.incarnation and entry.state is not BackupState.FAILED
    )


def merge(catalogue: Catalogue, source: str, incarnation: str, count: int = SMALL_COUNT) -> int:
    """Make one object of `count` or more small ranges that follow one another; return how many are gone.

    It is read back before they are discarded. A crash in between leaves both, which is the same log twice. The newest
    range is left alone: by it others see how far the archive is.

    Raises:
        CorruptCopy: a range, or what was made of them, is not what was stored; nothing was discarded.
    """
    ranges = sorted(catalogue.logs(StoreName.MONGODB, source, incarnation), key=lambda span: Position.parse(span.ends))
    run = choose_run(ranges[:-1], count, MERGED_BYTES_MAX)
    if not run:
        return 0
    with ThreadPoolExecutor(_READERS, "oplog") as pool:
        entries = merged(pool.map(lambda span: read_range(catalogue, span), run))
    ends = max((span.ends for span in run), key=Position.parse)
    if any((span.begins, span.ends) == (run[0].begins, ends) for span in run):
        return 0  # the others lie within it (archives of SecantusDB), and its name is taken
    data = joined(entries)
    made = catalogue.put_log(StoreName.MONGODB, source, incarnation, 0, run[0].begins, ends, data)
    if read_range(catalogue, made) != data:
        raise CorruptCopy("merge", made.stored.name, "it is not what was stored", "Nothing was discarded.")
    catalogue.vault.discard([span.stored.name for span in run if span.stored.name != made.stored.name])
    return len(run)


@dataclass(slots=True)
class _Archiver:
    """One connection's archiving."""

    catalogue: Catalogue
    server: MongoServer
    source: str
    clock: Clock
    on_archived: Callable[[Archived], None]
    on_gap: Callable[[Gap], None]
    stored: int = 0

    def run(self, stop: threading.Event) -> None:
        """Archive until told to stop.

        Raises:
            TransientError: server or bucket went away, or the server begins another history: begin anew.
        """
        incarnation = ensure_incarnation(self.server, self.clock()).name
        archived = self._resume(incarnation)
        ends = self.server.now()
        if archived is not None and ends < archived.at:
            self.server.await_majority()  # a new primary may have the entry and not yet know that a majority does
        with Following(self.server, archived.at if archived else ends) as following:
            waiting: list[RawEntry] = []
            if archived is not None:
                waiting, ends = self._overlapping(following, archived, incarnation)
            elif self.catalogue.logs(StoreName.MONGODB, self.source):
                reason = "the server has another history than what is archived: it was restored, or is a new one"
                self.on_gap(Gap(self.source, incarnation, "", str(ends), reason))
            stored_at, rounds = time.monotonic(), LAST_ROUNDS
            while True:
                is_stopping = stop.is_set()
                try:
                    waiting += following.take(BATCH_SECONDS)
                except TransientError:
                    # The server may be gone for good: store what it gave last.
                    if waiting:
                        self._store(incarnation, ends, waiting)
                    raise
                is_quiet = all(_is_sign_of_life(raw) for _, raw in waiting)
                if waiting and (is_stopping or not is_quiet or time.monotonic() - stored_at > QUIET_SECONDS):
                    ends = self._store(incarnation, ends, waiting)
                    waiting, stored_at = [], time.monotonic()
                if self.stored >= SMALL_COUNT:
                    merge(self.catalogue, self.source, incarnation)
                    self.stored = 0
                if is_stopping:
                    rounds -= 1
                    if following.has_all or not rounds:
                        return

    def _resume(self, incarnation: str) -> _Archive | None:
        """Find how far this history is archived, by ranges or else by the newest backup, and the last entries."""
        ranges = self.catalogue.logs(StoreName.MONGODB, self.source, incarnation)
        if not ranges:
            return self._resume_backup(incarnation)
        newest = max(ranges, key=lambda span: Position.parse(span.ends))
        entries = merged([read_range(self.catalogue, newest)])
        if not entries:
            raise CorruptCopy("read", newest.stored.name, "the last range of the archive is empty")
        at = entries[-1][0]
        return _Archive(at, Position.parse(newest.ends), [raw for position, raw in entries if position == at])

    def _resume_backup(self, incarnation: str) -> _Archive | None:
        entries = self.catalogue.entries(StoreName.MONGODB, self.source)
        usable = [
            e.backup for e in entries if e.backup.incarnation == incarnation and e.state is not BackupState.FAILED
        ]
        if not usable:
            return None
        ends = Position.parse(usable[-1].ends)
        last: list[RawEntry] = []
        for part in read_window(self.catalogue.vault, usable[-1]):
            last = [entry for entry in (*last, *part) if entry[0] == part[-1][0]]
        return _Archive(last[0][0] if last else ends, ends.following, [raw for _, raw in last])

    def _overlapping(
        self, following: Following, archived: _Archive, incarnation: str
    ) -> tuple[list[RawEntry], Position]:
        """Demand that the last entry archived is still there; return what follows it, and from where."""
        entries: list[RawEntry] = []
        while not entries and not following.has_all:
            entries = following.take(0)
        at_last = [raw for position, raw in entries if position == archived.at]
        if at_last == archived.last and (at_last or self.server.oldest() <= archived.at):
            return [entry for entry in entries if entry[0] > archived.at], archived.ends
        resumes = entries[0][0] if entries else self.server.now()
        has_last = bool(entries) and entries[0][0] == archived.at
        reason = "the oplog has another entry there" if has_last else "the oplog no longer reaches back to it"
        self.on_gap(Gap(self.source, incarnation, str(archived.at), str(resumes), reason))
        # The next range must not touch the last one, or a restore would replay across the gap.
        return entries, max(resumes, archived.ends.following)

    def _store(self, incarnation: str, ends: Position, entries: list[RawEntry]) -> Position:
        """Put entries into the vault; return where the archive ends then."""
        entries = [entry for entry in entries if entry[0] >= ends]
        if not entries:
            return ends
        kept = list(takewhile(lambda entry: not self._is_other_history(entry[1], incarnation), entries))
        if kept:
            ends = self._put(incarnation, ends, kept[-1][0].following, kept)
        if len(kept) < len(entries):
            raise StoreUnavailable("archive", self.source, "the server is being restored", "Its new history follows.")
        return ends

    def _is_other_history(self, raw: bytes, incarnation: str) -> bool:
        if RECOVERY.encode() not in raw or parse(raw).database != RECOVERY:
            return False
        current = self.server.incarnation()
        return current is None or current.is_restoring or current.name != incarnation

    def _put(self, incarnation: str, begins: Position, ends: Position, entries: list[RawEntry]) -> Position:
        data = joined(entries)
        try:
            self.catalogue.put_log(StoreName.MONGODB, self.source, incarnation, 0, str(begins), str(ends), data)
        except AlreadyExists as exc:
            hint = "Two archivers of one server? Only one holds the lease."
            raise CommitConflict("archive", self.source, f"range {begins} is there already", hint) from exc
        self.stored += 1
        wall = wall_of_raw(entries[-1][1])
        self.on_archived(Archived(self.source, incarnation, str(ends), len(entries), wall, self.clock()))
        return ends


def _is_sign_of_life(raw: bytes) -> bool:
    """Say whether an entry is a mere sign of life, which can wait."""
    return len(raw) < _SIGN_OF_LIFE_BYTES and parse(raw).kind == "n"
