"""Write PostgreSQL's WAL to the backup repository.

`WalReceiver` uses streaming replication, and `push_wal_file` serves `archive_command`.

A WAL range is stored as `log/postgresql/<source>/<system id>/<timeline>/<begins>-<ends>` and never crosses a segment
boundary. A timeline history file is stored as `history/postgresql/<source>/<system id>/<timeline>`. Ranges may overlap,
because the bytes at one LSN of one timeline are always the same.

The receiver confirms WAL to the server only after the bucket has stored it. After a crash on either side, streaming
resumes at the end of the archive. With the receiver in synchronous_standby_names, no acknowledged commit is lost.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.plan import wal
from tiering.backup.plan.idle_wal import IdleWriters, classify_wal, context_start
from tiering.backup.postgres.wal.admit import admit_server
from tiering.backup.postgres.wal.archive import IN_FLIGHT_BYTES_MAX, STORE, LogArchive, store_history
from tiering.backup.postgres.wal.feedback import ServerFeedback
from tiering.backup.postgres.wal.members import describe_left_slot
from tiering.backup.recent_ranges import RecentRanges
from tiering.backup.stores.postgres.idle import read_idle_writers
from tiering.backup.stores.postgres.wal import HISTORY_NAME, SEGMENT_NAME, WalServer, read_segment_file, read_system_id
from tiering.backup.stores.postgres.wal_stream import ServerPosition, WalStream
from tiering.backup.upload_pace import UploadPace
from tiering.errors import AlreadyExists, KeyMissing, NotFound, PermanentError, TieringError, TransientError
from tiering.model.backup import UPLOAD_SECONDS, LogRange, lsn_text
from tiering.process.service import Reporter
from tiering.stores.postgres.urls import member_urls

log = logging.getLogger(__name__)

SLOT = "tiering"
APPLICATION_NAME = "tiering"
BATCH_BYTES = 1 << 20
BATCH_SECONDS = UPLOAD_SECONDS[STORE]
MARK_SECONDS = 30.0
_UPLOAD_THREADS = 4
_WAITING_MAX = IN_FLIGHT_BYTES_MAX // BATCH_BYTES
_RETRY_SECONDS = 0.5


@dataclass
class ReceiverProgress:
    """The WAL archiver's progress: how far the server has written, and how much was received and uploaded."""

    timeline: int = 0
    received: int = 0
    stored: int = 0
    server: int = 0
    objects: int = 0
    problem: str = ""

    @property
    def behind_bytes(self) -> int:
        """The number of bytes that the server has written and the bucket has not stored."""
        return max(0, self.server - self.stored)

    @property
    def stored_lsn(self) -> str:
        """The end of the archived WAL, in PostgreSQL's notation."""
        return lsn_text(self.stored)

    def __str__(self) -> str:
        line = f"stored {self.stored_lsn} on timeline {self.timeline}, {self.behind_bytes} bytes behind"
        return f"{line}; {self.problem}" if self.problem else line


@dataclass
class WalReceiver:
    """Streams a PostgreSQL server's WAL to the backup repository over a replication connection.

    The user must be allowed to replicate and to read pg_replication_slots. The slot is created if it is missing. If
    Tiering writes no heartbeat rows, an empty commit every `MARK_SECONDS` advances the latest recoverable time.

    `application_name` identifies the receiver in synchronous_standby_names. `report` is called for gaps and
    reconnections. `require_owner` is called whenever the URL leads to a different cluster, and must raise if that
    cluster may not write to the repository.
    """

    catalogue: Catalogue
    url: SecretStr
    source: str
    slot: str = SLOT
    application_name: str = APPLICATION_NAME
    report: Reporter = log.warning
    pace: UploadPace = field(default_factory=UploadPace)
    require_owner: Callable[[], None] = field(default=lambda: None, kw_only=True)
    progress: ReceiverProgress = field(default_factory=ReceiverProgress, init=False)
    incarnation: str = field(default="", init=False)
    recent: RecentRanges = field(default_factory=RecentRanges, init=False)
    is_streaming: bool = field(default=False, init=False)
    _is_gap_accepted: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        self._server = WalServer(self.url)

    def run(self, stop: threading.Event) -> None:
        """Stream until `stop` is set, then store the WAL already received and return.

        Reconnects indefinitely. A gap that the server cannot fill is reported, and streaming continues after it.

        Raises:
            PermanentError: the server is refused by `admit_server`, or the credentials are rejected.
        """
        while not stop.is_set():
            try:
                self._stream(stop)
            except TransientError as exc:
                self.progress.problem = str(exc)
                self.report(f"{self.source}: WAL streaming was interrupted and will be retried: {exc}")
                stop.wait(_RETRY_SECONDS)
            except NotFound as exc:
                self.progress.problem = str(exc)
                self.report(f"{self.source}: GAP in the WAL; a new full backup is needed: {exc}")
                # Resuming at the archive's end would fail forever, so the next attempt starts at the slot.
                self._is_gap_accepted = True
                stop.wait(_RETRY_SECONDS)

    def _stream(self, stop: threading.Event) -> None:
        stream = WalStream(self.url, self.application_name)
        try:
            if stream.identify().system_id != self.incarnation:
                self.require_owner()
            position, history = admit_server(self.catalogue, self.url, self.source, stream)
            self.incarnation = position.system_id
            ranges = self.catalogue.covered_ranges(STORE, self.source, position.system_id)
            stream_ranges = self._plan_ranges(position, history, ranges)
            for gap in wal.inherited_gaps(ranges, wal.parse_history(position.timeline, history)):
                self._fill_gap(gap, stop)
            for timeline, begins, ends in stream_ranges:
                stream.start(self.slot, begins, timeline)
                self.progress.timeline = timeline
                self.progress.problem = ""
                self.is_streaming = True
                self._receive_range(stream, timeline, begins, ends, stop)
                if stop.is_set():
                    return
                # The end of a timeline ends the connection's copy mode, so the next one needs a new connection.
                stream.close()
                stream = WalStream(self.url, self.application_name)
        finally:
            self.is_streaming = False
            stream.close()

    def _fill_gap(self, gap: wal.WalRange, stop: threading.Event) -> None:
        """Archive WAL that the former primary's archive lacks. If this server lacks it too, the gap stays."""
        with closing(WalStream(self.url, "tiering fill")) as stream, suppress(NotFound):
            stream.start(None, gap.begins, gap.timeline)
            store = partial(self._store_range, gap.timeline, stop)
            with _WalUploader(store, gap.begins, self._server.segment_bytes(), self.pace) as uploader:
                is_finished = False
                while not is_finished:
                    if uploader.has_capacity:
                        uploader.add(stream.read(0.05))
                    is_finished = stop.is_set() or uploader.received >= gap.ends
                    uploader.collect_stored(is_finished, False)

    def _plan_ranges(
        self, position: ServerPosition, history: str, ranges: list[LogRange]
    ) -> list[tuple[int, int, int | None]]:
        """Return the ranges to stream as (timeline, start, end). The end is None for the current timeline."""
        path = wal.parse_history(position.timeline, history)
        archived = {span.timeline for span in ranges}
        if (highest := max(archived, default=0)) > position.timeline:
            timelines = f"the server is on timeline {position.timeline}, and the archive also has timeline {highest}"
            self.report(f"{self.source}: {timelines}; `tiering backups` shows which one is current")

        # Only the server's own timeline and its ancestors can be continued. Others belong to another branch.
        newest = max(archived & {wal_range.timeline for wal_range in path}, default=0)
        segment_bytes = self._server.segment_bytes()
        if 0 < newest < position.timeline and len(member_urls(self.url)) == 1:
            self.report(
                f"{self.source}: the timeline has changed; {describe_left_slot(self.slot, 'the former primary')}"
            )
        restart = self._ensure_slot(is_expected=bool(ranges))
        if 0 < newest < position.timeline:
            self._write_empty_commit(self._server)  # a new timeline becomes `latest` with its first archived commit
        if not newest or self._is_gap_accepted:
            self._is_gap_accepted = False
            return [(position.timeline, restart - restart % segment_bytes, None)]

        # After a failover, the rest of each ancestor is streamed first, because replay needs it up to the fork.
        stream_ranges: list[tuple[int, int, int | None]] = []
        for wal_range in path:
            if wal_range.timeline < newest:
                continue
            is_last = wal_range is path[-1]
            begins = wal.resume_lsn(ranges, wal_range, restart, segment_bytes)
            if is_last or begins < wal_range.ends:
                stream_ranges.append((wal_range.timeline, begins, None if is_last else wal_range.ends))
        return stream_ranges

    def _ensure_slot(self, *, is_expected: bool) -> int:
        """Create the replication slot if it is missing or invalidated, and return its restart LSN."""
        slot = self._server.slot(self.slot)
        if slot is None and is_expected:
            log.warning(
                "%s: replication slot %s is missing, so no WAL was retained for it. This is normal when archiving "
                "first starts, and after a recovery. To check for gaps in the archive, run `tiering backups`.",
                self.source,
                self.slot,
            )
        if slot is not None and slot.is_lost:
            self.report(f"{self.source}: the server invalidated replication slot {self.slot}; recreating it")
            self._server.drop_slot(self.slot)
            slot = None
        return (slot or self._server.create_slot(self.slot)).restart

    def _receive_range(
        self, stream: WalStream, timeline: int, begins: int, ends: int | None, stop: threading.Event
    ) -> None:
        """Upload incoming WAL in parallel batches, and confirm it to the server in order."""
        progress = self.progress
        progress.received = begins
        progress.stored = begins
        marked_at = time.monotonic()
        server = WalServer(stream.member_url)
        segment_bytes = server.segment_bytes()
        with (
            _WalUploader(partial(self._store_range, timeline, stop), begins, segment_bytes, self.pace) as uploader,
            closing(ServerFeedback(stream, self.slot, segment_bytes)) as feedback,
        ):
            uploader.writers = _find_idle_writers(server)
            while True:
                is_finished = stop.is_set() or (ends is not None and progress.received >= ends)
                # While the bucket is slow or unreachable, the WAL stays on the server instead of filling memory.
                if not is_finished and uploader.has_capacity:
                    # Poll more often during uploads, if commits are waiting for the confirmation.
                    uploader.add(stream.read(0.003 if feedback.is_synchronous and uploader.is_busy else 0.05))
                stored = uploader.collect_stored(is_finished, feedback.is_synchronous)
                feedback.report(stored)
                progress.received = uploader.received
                progress.stored = stored
                progress.objects = uploader.count
                progress.server = max(stream.server_end, stored)
                if is_finished:
                    return
                if time.monotonic() - marked_at > MARK_SECONDS:
                    marked_at = time.monotonic()
                    if not self.pace.has_heartbeats:
                        self._write_empty_commit(server)
                        uploader.writers = _find_idle_writers(server)  # the table may be new or rewritten

    def _write_empty_commit(self, server: WalServer) -> None:
        try:
            server.write_empty_commit()
        except TieringError as exc:
            self.report(f"{self.source}: the periodic empty commit failed: {exc}")

    def _store_range(self, timeline: int, stop: threading.Event, begins: int, data: bytes) -> None:
        """Store a range, retrying through a bucket outage. The server retains the WAL until it is confirmed."""
        range_key = (self.source, self.incarnation, timeline, lsn_text(begins), lsn_text(begins + len(data)))
        while True:
            try:
                name = self.catalogue.put_log(STORE, *range_key, data)
                self.recent.add(name, data)
                return
            except TransientError as exc:
                self.progress.problem = str(exc)
                if stop.wait(_RETRY_SECONDS):
                    raise
            except AlreadyExists as exc:
                # `put_log` accepts a repeated upload, so the stored range has different bytes.
                hint = (
                    "Two servers are writing the same timeline. Stop one server, or archive it under its own source "
                    "name."
                )
                raise PermanentError("stream WAL", self.source, str(exc), hint) from exc


def _find_idle_writers(server: WalServer) -> IdleWriters:
    with suppress(TieringError), server.open_connection("inspect") as connection:
        return read_idle_writers(connection)
    return IdleWriters()


class _WalUploader:
    """Batches received WAL, uploads the batches in parallel, and tracks the contiguous range that is stored."""

    def __init__(self, store: Callable[[int, bytes], None], begins: int, segment_bytes: int, pace: UploadPace) -> None:
        self.writers = IdleWriters()
        self._pace = pace
        self._context = b""
        self._classified = begins
        self._store = store
        self._segment_bytes = segment_bytes
        self._batch = bytearray()
        self._since = 0.0
        self._waiting: deque[tuple[int, Future[None]]] = deque()
        self._pool = ThreadPoolExecutor(_UPLOAD_THREADS, "log")
        self._stored = begins
        self.received = begins
        self.count = 0

    def __enter__(self) -> _WalUploader:
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.shutdown(cancel_futures=True)

    @property
    def has_capacity(self) -> bool:
        return len(self._waiting) < _WAITING_MAX

    @property
    def is_busy(self) -> bool:
        return bool(self._waiting)

    def add(self, data: bytes) -> None:
        """Append received WAL to the batch. A batch never crosses a segment boundary."""
        while data:
            capacity = min(self._segment_bytes - self.received % self._segment_bytes, BATCH_BYTES - len(self._batch))
            if not self._batch:
                self._since = time.monotonic()
            self._batch += data[:capacity]
            self.received += len(data[:capacity])
            data = data[capacity:]
            if len(self._batch) >= BATCH_BYTES or self.received % self._segment_bytes == 0:
                self._classify_batch()
                self._submit()

    def collect_stored(self, flush: bool, is_synchronous: bool) -> int:
        """Start uploading the batch if it is due, and return the LSN up to which all WAL has been stored.

        Errors from earlier uploads are raised here.
        """
        if self._batch and (flush or self._is_due(is_synchronous)):
            self._submit()

        # Uploads finish in any order, but only the oldest one advances the LSN. Confirming a later one would let the
        # server remove WAL that is not stored yet.
        while self._waiting and (flush or not self.has_capacity or self._waiting[0][1].done()):
            ends, future = self._waiting[0]
            try:
                # The timeout lets the caller send status updates to the server during an outage of the bucket.
                future.result(None if flush else 1.0)
            except FutureTimeout:
                break
            self._waiting.popleft()
            self._stored = ends
        return self._stored

    def _is_due(self, is_synchronous: bool) -> bool:
        waited_seconds = time.monotonic() - self._since
        if is_synchronous:
            # Commits wait for a synchronous receiver, so its batch is sent as soon as no upload is running.
            self._pace.record_activity(is_urgent=True, has_heartbeat=False)
            return not self._waiting or waited_seconds >= BATCH_SECONDS
        if waited_seconds < (self._pace.interval_seconds or BATCH_SECONDS):
            return False
        self._classify_batch()
        return not self._pace.may_defer(waited_seconds)

    def _classify_batch(self) -> None:
        if self._classified == self.received:
            return
        data = self._context + self._batch
        begins = max(self.received - len(data), context_start(self._classified))
        activity = classify_wal(data[begins - self.received :], begins, self._classified, self.writers)
        self._pace.record_activity(is_urgent=activity.is_urgent, has_heartbeat=activity.heartbeat_at is not None)
        self._classified = self.received

    def _submit(self) -> None:
        data = bytes(self._batch)
        # The end of the previous segment is no context, because a switch leaves it without page headers.
        context_bytes = min(self.received - context_start(self.received), self.received % self._segment_bytes)
        self._context = (self._context + data[-context_bytes:])[-context_bytes:] if context_bytes else b""
        self._classified = self.received
        self._batch.clear()
        self._waiting.append((self.received, self._pool.submit(self._store, self.received - len(data), data)))
        self.count += 1


def push_wal_file(catalogue: Catalogue, source: str, path: Path) -> str:
    """Archive a completed file from pg_wal on behalf of `archive_command`, and return what was done.

    Ranges that are already archived are compared with the file and never replaced.

    Raises:
        AlreadyExists: the vault has different bytes for the file, so two servers are writing the same timeline.
        CorruptCopy: the file's contents do not match its name.
    """
    if history := HISTORY_NAME.fullmatch(path.name):
        system_id = read_system_id(path.parent.parent)
        store_history(catalogue, source, system_id, int(history[1], 16), path.read_text())
        return "stored"
    if not SEGMENT_NAME.fullmatch(path.name):
        # A .backup file is informational, and a .partial file repeats the next timeline's first segment.
        return "not needed"

    header, data = read_segment_file(path)
    # The name gives the timeline. After a promotion, the first segment's header has that of the parent.
    timeline = int(path.name[:8], 16)
    archive = LogArchive(catalogue, source, header.system_id, header.segment_bytes, timeline, header.begins)
    ends = header.begins + len(data)
    with suppress(KeyMissing):
        for begins, stored in archive.read_pieces(timeline, header.begins):
            if stored != data[begins - header.begins :][: len(stored)]:
                hint = "Nothing was replaced. Two servers are archiving as the same source. Stop one of them."
                raise AlreadyExists(
                    "push",
                    path.name,
                    "the WAL archive already contains different bytes for this segment, starting at "
                    f"{lsn_text(begins)}",
                    hint,
                )
    if archive.is_segment_complete(timeline, header.begins):
        return "stored already"
    range_key = (source, header.system_id, timeline, lsn_text(header.begins), lsn_text(ends))
    catalogue.put_log(STORE, *range_key, data)
    return "stored"
