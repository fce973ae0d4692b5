"""Continuously copy MongoDB's oplog to the backup repository, for point-in-time recovery.

Majority-committed entries are uploaded within a second or two. Each uploaded object covers a half-open range of oplog
positions, `[begins, ends)`, and the ranges are contiguous. Object names include the ID of the server's oplog history
(its incarnation), which changes with every restore and forced failover, so two histories never share an archive.

When archiving resumes, the last archived entry must still be in the server's oplog, byte for byte. Otherwise the oplog
has rolled over or been replaced. The gap is then reported, archiving continues after the gap, and the caller has to
take a full backup. An entry that cannot be replayed becomes a gap too, so that every archived range can be restored.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import astuple, dataclass, field
from datetime import datetime, timedelta
from itertools import pairwise, takewhile

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo.mixed import find_mixture
from tiering.backup.mongo.promotions import Promotion, backups_on, record_promotion
from tiering.backup.mongo.ranges import MERGE_SECONDS, merge_horizon, read_range
from tiering.backup.mongo.restore import contiguous_end
from tiering.backup.mongo.take import ensure_incarnation
from tiering.backup.mongo.window import read_dump_oplog
from tiering.backup.past.merges import record_merge
from tiering.backup.plan.wal import choose_merge_run
from tiering.backup.recent_ranges import RecentRanges
from tiering.backup.stores.mongo.oplog import OplogCursor, RawEntry
from tiering.backup.stores.mongo.replayable import find_replay_obstacle, is_staging_write
from tiering.backup.upload_pace import UploadPace
from tiering.errors import AlreadyExists, CommitConflict, CorruptCopy, KeyMissing, StoreUnavailable, TransientError
from tiering.model.backup import UPLOAD_SECONDS, Backup, LogRange, StoreName
from tiering.stores.limits import LOG_RATIO_MAX
from tiering.stores.mongo.oplog_readers import ARCHIVER_COLLECTION, record_archiver_position
from tiering.stores.mongo.server.connection import RECOVERY_DATABASE, MongoServer
from tiering.stores.mongo.server.entries import join_entries, merge_entries, parse_entry, raw_wall_time
from tiering.stores.mongo.server.position import OplogPosition
from tiering.stores.servers.heartbeat import COLLECTION as HEARTBEAT_COLLECTION

REPLY_SECONDS = 600
BATCH_SECONDS = UPLOAD_SECONDS[StoreName.MONGODB]
QUIET_SECONDS = 5.0
MERGED_BYTES_MAX = 8 << 20
SMALL_COUNT = 120
"""How many small oplog objects may accumulate in the archive before they are merged into one object.

Without merging, restoring one day of oplog would take 100,000 requests.
"""

RECORD_BYTES = 64 << 10
"""How many bytes of oplog the archiver uploads before it records its progress in MongoDB.

Jobs that write in bulk read that progress. It is not recorded more often because each update is itself an oplog entry
to archive.
"""

RETRY_SECONDS = 0.5
TIMEOUT_SECONDS = 1.0
_NOOP_BYTES_MAX = 300
_IDLE_ENTRY_BYTES_MAX = 2000
_RENEWALS_MAX = 20
_READERS = 8
LAST_ROUNDS = 6
"""How many more batches the oplog archiver reads, at most, to catch up after it is asked to stop."""

Clock = Callable[[], datetime]


@dataclass(frozen=True, slots=True)
class OplogGap:
    """A range of the oplog that is missing from the archive.

    Attributes:
        after: the last position archived before the gap.
        resumes: the position at which the archive continues.
    """

    source: str
    incarnation: str
    after: str
    resumes: str
    reason: str


@dataclass(frozen=True, slots=True)
class OplogProgress:
    """How far the oplog archiver has got. It reports this after every upload.

    Attributes:
        through: The oplog position up to which entries are archived.
        written_at: When the last archived entry was written, by the server's clock.
        stored_at: When that entry was uploaded to the backup repository.
    """

    source: str
    incarnation: str
    through: str
    entries: int
    written_at: datetime | None
    stored_at: datetime

    @property
    def lag(self) -> timedelta:
        """The time between MongoDB writing the last archived oplog entry and that entry's upload."""
        return self.stored_at - self.written_at if self.written_at else timedelta(0)


@dataclass(frozen=True, slots=True)
class _ArchiveEnd:
    """The position at which an oplog archive ends, and its last entries, from which archiving resumes."""

    at: OplogPosition
    ends: OplogPosition
    last: list[bytes]


def stream_oplog(
    catalogue: Catalogue,
    url: SecretStr,
    source: str,
    *,
    clock: Clock,
    stop: threading.Event,
    on_archived: Callable[[OplogProgress], None] = lambda _: None,
    on_gap: Callable[[OplogGap], None] = lambda _: None,
    on_error: Callable[[TransientError], None] = lambda _: None,
    pace: UploadPace | None = None,
) -> None:
    """Upload a MongoDB server's oplog continuously until `stop` is set, then upload what was already read.

    `on_gap` is called when entries are missing from the archive; it should alert and take a full backup. `on_error`
    is called when the server, the bucket or the lease is unavailable, and archiving is then retried.
    """
    owner = f"archiver {threading.get_native_id()}"
    while not stop.is_set():
        try:
            with (
                MongoServer(url, source, TIMEOUT_SECONDS, REPLY_SECONDS) as server,
                # The archiver has a lease of its own, so that backups and retention can run beside it.
                catalogue.lease(StoreName.MONGODB, f"{source}.oplog", owner, clock(), _RENEWALS_MAX),
            ):
                _OplogArchiver(catalogue, server, source, clock, on_archived, on_gap, pace or UploadPace()).run(stop)
        except TransientError as exc:
            on_error(exc)
            stop.wait(RETRY_SECONDS)


def needs_backup(catalogue: Catalogue, progress: OplogProgress) -> bool:
    """Return whether a new full backup is needed, because the newly archived oplog cannot be restored otherwise.

    This is the case if no usable backup is followed by gap-free oplog of one history up to the position in `progress`.
    """
    backups = catalogue.backups(StoreName.MONGODB, progress.source)
    logs = catalogue.covered_ranges(StoreName.MONGODB, progress.source, progress.incarnation)
    on_timeline = [backup for backup in reversed(backups) if backup.incarnation == progress.incarnation]
    if not any(contiguous_end(backup, logs) >= OplogPosition.parse(progress.through) for backup in on_timeline):
        return True
    ranges = catalogue.logs(StoreName.MONGODB, progress.source, progress.incarnation)
    return find_mixture(catalogue, ranges, on_timeline[0]) is not None


def merge_small_ranges(
    catalogue: Catalogue, source: str, incarnation: str, count: int = SMALL_COUNT, recent: RecentRanges | None = None,
    since: str = "0,0",
) -> int:  # fmt: skip
    """Merge many small objects of the oplog archive into one object, and return how many were replaced.

    At least `count` consecutive objects, starting at the position `since` or later, are needed. The new object is read
    back before the small objects are deleted. A crash in between leaves harmless duplicates. The newest object is never
    merged, because readers use it to find the end of the archive.

    Raises:
        CorruptCopy: A small object or the merged object is damaged. Nothing was deleted.
    """
    recent = recent or RecentRanges()
    ranges = _after_last_overlap(catalogue.logs_from(StoreName.MONGODB, source, incarnation, 0, since))
    try:
        return _merge_run(catalogue, ranges[:-1], count, recent)
    except KeyMissing:
        # Some ranges have a lost key. Those after a readable backup were stored after the key was replaced.
        backups = catalogue.backups(StoreName.MONGODB, source)
        on_timeline = [backup for backup in backups if backup.incarnation == incarnation]
        later_ranges = []
        if on_timeline:
            backup_end = OplogPosition.parse(on_timeline[-1].ends)
            later_ranges = [span for span in ranges[:-1] if OplogPosition.parse(span.begins) > backup_end]
        with suppress(KeyMissing):
            return _merge_run(catalogue, later_ranges, count, recent)
        return 0


def _after_last_overlap(ranges: list[LogRange]) -> list[LogRange]:
    """Return the archived oplog ranges that follow the last overlapping pair, so that none is merged twice.

    Ranges overlap if they were merged but not deleted, for example under Object Lock. They remain until they expire.
    """
    ranges = sorted(ranges, key=lambda span: OplogPosition.parse(span.ends))
    first = 0
    for index, (earlier, later) in enumerate(pairwise(ranges)):
        if OplogPosition.parse(later.begins) < OplogPosition.parse(earlier.ends):
            first = index + 2
    return ranges[first:]


def _merge_run(catalogue: Catalogue, ranges: list[LogRange], count: int, recent: RecentRanges) -> int:
    run = choose_merge_run(ranges, count, MERGED_BYTES_MAX)
    if not run:
        return 0
    with ThreadPoolExecutor(_READERS, "oplog") as pool:
        entries = merge_entries(pool.map(lambda span: recent.pop(span.stored.name) or read_range(catalogue, span), run))
    ends = run[-1].ends
    data = join_entries(entries)
    merged_name = catalogue.put_log(StoreName.MONGODB, run[0].source, run[0].incarnation, 0, run[0].begins, ends, data)
    if catalogue.vault.read(merged_name, ratio=LOG_RATIO_MAX) != data:
        raise CorruptCopy(
            "merge",
            merged_name,
            "Tiering read the merged oplog object back, and it differs from what was written",
            "Nothing was deleted. Check the disk or object store that holds the backups.",
        )
    record_merge(catalogue.vault, run)
    catalogue.vault.discard([span.stored.name for span in run if span.stored.name != merged_name])
    return len(run)


@dataclass(slots=True)
class _OplogArchiver:
    """Reads the oplog over one MongoDB connection, and uploads it to the backup repository in batches."""

    catalogue: Catalogue
    server: MongoServer
    source: str
    clock: Clock
    on_archived: Callable[[OplogProgress], None]
    on_gap: Callable[[OplogGap], None]
    pace: UploadPace = field(default_factory=UploadPace)
    stored: int = 0
    merged_at: float = field(default_factory=time.monotonic)
    recent: RecentRanges = field(default_factory=lambda: RecentRanges(2 * MERGED_BYTES_MAX))

    def run(self, stop: threading.Event) -> None:
        """Read and upload oplog entries until `stop` is set.

        Raises:
            TransientError: The server or the bucket is unavailable, or the server is being restored. The caller should
                reconnect.
        """
        history = ensure_incarnation(self.catalogue, self.server, self.source, self.clock())
        incarnation = history.name
        archive_end = self._find_resume_point(incarnation, record_promotion(self.catalogue, self.source, history))
        ends = self.server.committed_position()
        if archive_end is not None and ends < archive_end.at:
            # A new primary may have the last archived entry without knowing yet that it is majority-committed. The
            # cursor would then miss the entry, which would be reported as a gap.
            self.server.await_majority()
        with OplogCursor(self.server, archive_end.at if archive_end else ends) as cursor:
            pending: list[RawEntry] = []
            if archive_end is not None:
                pending, ends = self._check_overlap(cursor, archive_end, incarnation)
            elif self.catalogue.incarnations(StoreName.MONGODB, self.source):
                reason = "the archive cannot be continued: the server was restored or replaced, or the key is lost"
                self.on_gap(OplogGap(self.source, incarnation, "", str(ends), reason))

            stored_at = time.monotonic()
            self.pace.record_activity(is_urgent=True, has_heartbeat=False)  # `pending` may have anything
            rounds = LAST_ROUNDS
            unrecorded_bytes = RECORD_BYTES
            while True:
                # The flag is read first, so that at least one read follows the request to stop.
                is_stopping = stop.is_set()
                try:
                    entries = cursor.read_entries(min(BATCH_SECONDS, self.pace.interval_seconds or BATCH_SECONDS))
                except TransientError:
                    # The server may never come back, so store the entries that it has sent.
                    if pending:
                        self._store_entries(incarnation, ends, pending)
                    raise
                pending += entries
                self._record_activity(entries)
                if pending and (is_stopping or self._is_due(pending, time.monotonic() - stored_at)):
                    ends = self._store_entries(incarnation, ends, pending)
                    unrecorded_bytes += sum(len(raw) for _, raw in pending)
                    pending = []
                    stored_at = time.monotonic()
                if unrecorded_bytes >= RECORD_BYTES and not is_stopping:
                    record_archiver_position(self.server.client, *astuple(ends))
                    unrecorded_bytes = 0
                self._merge_if_due(incarnation, ends)
                if is_stopping:
                    rounds -= 1
                    if cursor.has_all or not rounds:
                        return

    def _record_activity(self, entries: list[RawEntry]) -> None:
        for _, raw in entries:
            namespace = parse_entry(raw).namespace if len(raw) < _IDLE_ENTRY_BYTES_MAX else ""
            is_heartbeat = namespace.partition(".")[2] == HEARTBEAT_COLLECTION
            is_idle = is_heartbeat or namespace == f"{RECOVERY_DATABASE}.{ARCHIVER_COLLECTION}" or _is_noop(raw)
            self.pace.record_activity(is_urgent=not is_idle, has_heartbeat=is_heartbeat)
            if not is_idle:
                return

    def _is_due(self, pending: list[RawEntry], waited_seconds: float) -> bool:
        if sum(len(raw) for _, raw in pending) >= MERGED_BYTES_MAX:
            return True
        if waited_seconds < (self.pace.interval_seconds or 0) or self.pace.may_defer(waited_seconds):
            return False
        return waited_seconds > QUIET_SECONDS or not all(_is_noop(raw) for _, raw in pending)

    def _merge_if_due(self, incarnation: str, ends: OplogPosition) -> None:
        # An idle server's ranges would pass the merge horizon before there are SMALL_COUNT of them.
        is_aging = time.monotonic() - self.merged_at > MERGE_SECONDS * 0.75
        count = SMALL_COUNT // 4 if is_aging else SMALL_COUNT
        if self.stored > count:
            merge_small_ranges(self.catalogue, self.source, incarnation, count, self.recent, merge_horizon(str(ends)))
            self.stored = 0
            self.merged_at = time.monotonic()

    def _find_resume_point(self, incarnation: str, promotion: Promotion | None) -> _ArchiveEnd | None:
        """Find the oplog position at which archiving should resume, or None if there is nothing to continue.

        This is the end of the archive for the oplog history `incarnation`. Without an archive, it is the end of that
        history's newest backup, unless the history continues another one through a `promotion`.
        """
        ranges = self.catalogue.iter_logs(StoreName.MONGODB, self.source, incarnation)
        newest = max(ranges, key=lambda span: OplogPosition.parse(span.ends), default=None)
        if newest is None:
            return (self._find_parent_end(promotion) if promotion else None) or self._find_backup_end(incarnation)
        try:
            entries = merge_entries([read_range(self.catalogue, newest)])
        except KeyMissing:
            return self._find_backup_end(incarnation)
        if not entries:
            raise CorruptCopy(
                "read",
                newest.stored.name,
                "the newest object of the oplog archive is empty",
                "The oplog archive is damaged. "
                "To check the newest backup, run `tiering backups verify --store mongodb`.",
            )
        at = entries[-1][0]
        # A forced failover can lose entries that a backup has and the archive lacks. The new oplog must not be replayed
        # onto that backup. Resuming at the backup's end makes `_check_overlap` report a gap.
        if (backup_end := self._find_backup_end(incarnation, at)) and not self._oplog_contains(backup_end):
            return backup_end
        return _ArchiveEnd(at, OplogPosition.parse(newest.ends), [raw for position, raw in entries if position == at])

    def _find_parent_end(self, promotion: Promotion) -> _ArchiveEnd | None:
        """Find the last archived entry that a timeline shares with its parent, and that a backup can reach.

        Ranges are mirrored in parallel, so the loss of the former primary can leave gaps before the last one.
        """
        backups = self.catalogue.backups(StoreName.MONGODB, self.source)
        usable = backups_on(backups, "", {promotion.parent: promotion.position})
        last = promotion.position
        if usable:
            covered = self.catalogue.covered_ranges(StoreName.MONGODB, self.source, promotion.parent)
            last = min(last, contiguous_end(usable[-1], covered))
        ranges = self.catalogue.iter_logs(StoreName.MONGODB, self.source, promotion.parent)
        shared = (span for span in ranges if OplogPosition.parse(span.begins) <= last)
        newest = max(shared, key=lambda span: OplogPosition.parse(span.ends), default=None)
        with suppress(KeyMissing):
            entries = merge_entries([read_range(self.catalogue, newest)]) if newest else []
            if entries := [entry for entry in entries if entry[0] <= promotion.position]:
                at = entries[-1][0]
                return _ArchiveEnd(at, at.following, [raw for position, raw in entries if position == at])
        return self._read_backup_end(usable[-1]) if usable else None

    def _oplog_contains(self, archive_end: _ArchiveEnd) -> bool:
        """Return whether the server's oplog still contains the last archived entries, unchanged."""
        self.server.await_majority()
        with OplogCursor(self.server, archive_end.at) as cursor:
            return [raw for position, raw in _first_entries(cursor) if position == archive_end.at] == archive_end.last

    def _find_backup_end(self, incarnation: str, after: OplogPosition | None = None) -> _ArchiveEnd | None:
        backups = self.catalogue.backups(StoreName.MONGODB, self.source)
        usable = [backup for backup in backups if backup.incarnation == incarnation]
        if not usable or (after is not None and OplogPosition.parse(usable[-1].ends) <= after):
            return None
        return self._read_backup_end(usable[-1])

    def _read_backup_end(self, backup: Backup) -> _ArchiveEnd:
        ends = OplogPosition.parse(backup.ends)
        last: list[RawEntry] = []
        for part in read_dump_oplog(self.catalogue.vault, backup):
            last = [entry for entry in (*last, *part) if entry[0] == part[-1][0]]
        return _ArchiveEnd(last[0][0] if last else ends, ends.following, [raw for _, raw in last])

    def _check_overlap(
        self, cursor: OplogCursor, archive_end: _ArchiveEnd, incarnation: str
    ) -> tuple[list[RawEntry], OplogPosition]:
        """Check that the server's oplog still contains the last archived entry, and report a gap otherwise.

        Return the entries read that are still to be archived, and the start of the next range.
        """
        entries = _first_entries(cursor)
        if self.server.has_run_standalone(after=archive_end.at):
            # The gap reaches to the present, because it is unknown between which entries those writes belong.
            resumes = max(self.server.await_majority(), archive_end.ends.following)
            reason = "the server has run without its replica set, and so without an oplog"
            self.on_gap(OplogGap(self.source, incarnation, str(archive_end.at), str(resumes), reason))
            return entries, resumes

        at_last = [raw for position, raw in entries if position == archive_end.at]
        if at_last == archive_end.last and (at_last or self.server.oldest_position() <= archive_end.at):
            return [entry for entry in entries if entry[0] > archive_end.at], archive_end.ends

        resumes = entries[0][0] if entries else self.server.committed_position()
        has_last = bool(entries) and entries[0][0] == archive_end.at
        reason = (
            "the oplog has a different entry at the last archived position"
            if has_last
            else "the oplog no longer reaches back to the last archived entry"
        )
        self.on_gap(OplogGap(self.source, incarnation, str(archive_end.at), str(resumes), reason))
        # The next range must not touch the last one, or a restore would replay across the gap.
        return entries, max(resumes, archive_end.ends.following)

    def _store_entries(self, incarnation: str, ends: OplogPosition, entries: list[RawEntry]) -> OplogPosition:
        """Upload oplog entries to the backup repository, and return the position at which the archive now ends."""
        entries = [entry for entry in entries if entry[0] >= ends]
        if not entries:
            return ends

        # A restore records a new incarnation before it swaps collections. This incarnation's archive ends at that
        # entry, so that no replay passes through the swap.
        own_entries = list(takewhile(lambda entry: not self._is_other_history(entry[1], incarnation), entries))
        replayable: list[RawEntry] = []
        for position, raw in own_entries:
            if reason := find_replay_obstacle(raw):
                # The next range begins after this entry, which leaves a gap that no restore crosses.
                archived_end = self._put_range(incarnation, ends, replayable)
                ends = position.following
                replayable = []
                self.on_gap(OplogGap(self.source, incarnation, str(archived_end.preceding), str(ends), reason))
            else:
                replayable.append((position, raw))
        ends = self._put_range(incarnation, ends, replayable)
        if len(own_entries) < len(entries):
            hint = "Archiving resumes automatically when that has finished."
            raise StoreUnavailable("archive", self.source, "the server is being restored or has failed over", hint)
        return ends

    def _is_other_history(self, raw: bytes, incarnation: str) -> bool:
        # The byte search avoids parsing every entry.
        if RECOVERY_DATABASE.encode() not in raw or parse_entry(raw).database != RECOVERY_DATABASE:
            return False
        current = self.server.incarnation()
        return current is None or current.is_restoring or current.name != incarnation

    def _put_range(self, incarnation: str, begins: OplogPosition, entries: list[RawEntry]) -> OplogPosition:
        if not entries:
            return begins
        ends = entries[-1][0].following
        # A restore's writes to its staging collections are omitted, because they would double the archive. The last
        # entry always stays, because archiving resumes from it.
        data = join_entries([*(entry for entry in entries[:-1] if not is_staging_write(entry[1])), entries[-1]])
        try:
            name = self.catalogue.put_log(StoreName.MONGODB, self.source, incarnation, 0, str(begins), str(ends), data)
        except AlreadyExists as exc:
            hint = (
                "Check whether a second `tiering stream mongodb` runs for this server. Only one archiver may run at "
                "a time."
            )
            raise CommitConflict(
                "archive", self.source, f"the oplog range that starts at {begins} already exists in the archive", hint
            ) from exc
        self.recent.add(name, data)
        self.stored += 1
        written_at = raw_wall_time(entries[-1][1])
        self.on_archived(OplogProgress(self.source, incarnation, str(ends), len(entries), written_at, self.clock()))
        return ends


def _first_entries(cursor: OplogCursor) -> list[RawEntry]:
    entries: list[RawEntry] = []
    while not entries and not cursor.has_all:
        entries = cursor.read_entries(0)
    return entries


def _is_noop(raw: bytes) -> bool:
    """Return whether an entry is a periodic no-op, which need not be archived promptly."""
    return len(raw) < _NOOP_BYTES_MAX and parse_entry(raw).kind == "n"
