"""Plan a point-in-time recovery of PostgreSQL: select the backup and the WAL, or explain why a target is unreachable.

LSNs are integers here, and ranges are half-open: `[begins, ends)`. A *path* lists a timeline and its ancestor
timelines, and gives the LSN range during which each of them was current.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from itertools import pairwise

from tiering.backup.plan.timelines import EARLIEST
from tiering.errors import NotFound
from tiering.model.backup import (
    Backup,
    BackupKind,
    BackupState,
    CatalogueEntry,
    LogRange,
    encode_position,
    lsn_number,
    lsn_text,
)
from tiering.model.text import TimeStyle, format_time
from tiering.policy.instants import EXAMPLE, parse_instant
from tiering.policy.spans import merge_ranges

LSN_MAX = 1 << 64

Spans = Mapping[int, Sequence[tuple[int, int]]]
"""The archived LSN ranges of each timeline, sorted and coalesced."""

_LSN = re.compile(r"[0-9A-Fa-f]{1,8}/[0-9A-Fa-f]{1,8}")


class TargetKind(StrEnum):
    """The kinds of recovery target."""

    LATEST = "latest"
    TIME = "time"
    LSN = "lsn"
    XID = "xid"
    NAME = "name"


@dataclass(frozen=True, slots=True)
class RecoveryTarget:
    """A recovery target.

    Attributes:
        at: the timestamp of a TIME target.
        value: the LSN, the transaction id, or the name of a restore point.
        inclusive: whether to include what is exactly at the target: the commits in that microsecond, the record that
            starts at that LSN, or that transaction.
        timeline: the timeline to follow; 0 means the one that the primary was on at the target.
    """

    kind: TargetKind
    at: datetime | None = None
    value: str = ""
    inclusive: bool = True
    timeline: int = 0

    def __str__(self) -> str:
        moment = format_time(self.at, TimeStyle.MICROSECOND) if self.at else self.value
        return f"{self.kind} {moment}".strip() + ("" if self.inclusive else " (exclusive)")


@dataclass(frozen=True, slots=True)
class WalRange:
    """An LSN range on one timeline."""

    timeline: int
    begins: int
    ends: int


@dataclass(frozen=True, slots=True)
class LogReport:
    """Says how far a PostgreSQL server's archived WAL allows a restore, and where the archive has gaps.

    Attributes:
        ends: The last LSN that can be restored from a full backup without a gap, or 0 if there is no full backup.
        gaps: The missing WAL ranges within the point-in-time recovery window.
        needs_full: The reason why a new full backup is needed, or "".
    """

    timeline: int
    ends: int
    gaps: tuple[WalRange, ...]
    needs_full: str


def merge_spans(ranges: Sequence[LogRange]) -> Spans:
    """Coalesce adjacent and overlapping WAL ranges, by timeline."""
    by_timeline: dict[int, list[tuple[int, int]]] = {}
    for log in ranges:
        by_timeline.setdefault(log.timeline, []).append((lsn_number(log.begins), lsn_number(log.ends)))
    return {timeline: merge_ranges(spans) for timeline, spans in by_timeline.items()}


def parse_target(text: str, *, inclusive: bool = True, timeline: int = 0) -> RecoveryTarget:
    """Parse `latest`, a timestamp with time zone, `0/3000028`, `xid:740` or `name:before_release`.

    Raises:
        BadArgument: the text is none of these.
    """
    if text == TargetKind.LATEST:
        return RecoveryTarget(TargetKind.LATEST, timeline=timeline)
    if _LSN.fullmatch(text):
        return RecoveryTarget(TargetKind.LSN, None, text.upper(), inclusive, timeline)
    kind, colon, value = text.partition(":")
    if colon and kind == TargetKind.XID and value.isdigit():
        return RecoveryTarget(TargetKind.XID, None, value, inclusive, timeline)
    if colon and kind == TargetKind.NAME and value:
        return RecoveryTarget(TargetKind.NAME, None, value, inclusive, timeline)
    moment = parse_instant(text, f"Use latest, {EXAMPLE}, 0/3000028, xid:740 or name:before_release.")
    return RecoveryTarget(TargetKind.TIME, moment, "", inclusive, timeline)


def parse_history(timeline: int, text: str) -> tuple[WalRange, ...]:
    """Parse a timeline history file into the LSN range of each ancestor and of `timeline`, oldest first."""
    path = []
    begins = 0
    for line in text.splitlines():
        words = line.split("#")[0].split()
        if len(words) >= 2:
            ends = lsn_number(words[1])
            path.append(WalRange(int(words[0]), begins, ends))
            begins = ends
    return (*path, WalRange(timeline, begins, LSN_MAX))


def with_ancestors(histories: Mapping[int, str]) -> dict[int, str]:
    """Return the timeline history files, with missing ancestors' files rebuilt from their descendants'.

    An ancestor's file is a prefix of its descendant's file.
    """
    ancestors: dict[int, str] = {}
    for text in histories.values():
        lines = [line for line in text.splitlines(keepends=True) if line.partition("#")[0].strip()]
        ancestors |= {int(line.split()[0]): "".join(lines[:count]) for count, line in enumerate(lines) if count}
    return ancestors | dict(histories)


def choose_path(ranges: Sequence[LogRange], histories: Mapping[int, str], timeline: int = 0) -> tuple[WalRange, ...]:
    """Return the LSN ranges of a timeline's ancestors and of the timeline itself, by default the newest.

    Raises:
        NotFound: the archive lacks that timeline or its history file.
    """
    archived_ids = {log.timeline for log in ranges} | set(histories)
    timeline_id = timeline or max(archived_ids, default=1)
    if timeline and archived_ids and timeline not in archived_ids:
        timelines = ", ".join(map(str, sorted(archived_ids)))
        raise NotFound(
            "find",
            f"timeline {timeline}",
            f"the WAL archive contains only the timelines {timelines}",
            "Choose one of those timelines.",
        )
    if timeline_id > 1 and timeline_id not in histories:
        hint = "To archive the history file, run `tiering stream postgresql`."
        raise NotFound(
            "find",
            f"history of timeline {timeline_id}",
            "the timeline's history file is not in the backup repository",
            hint,
        )
    return parse_history(timeline_id, histories.get(timeline_id, ""))


def covered_until(spans: Spans, path: Sequence[WalRange], begins: int) -> int:
    """Return the LSN up to which WAL is archived without a gap from `begins`."""
    position = begins
    # Each timeline counts only up to its fork. Its later WAL was abandoned, and must not fill a gap of its child.
    for wal_range in path:
        if position >= wal_range.ends:
            continue
        own_spans = spans.get(wal_range.timeline, ())
        at = bisect_right(own_spans, position, key=lambda span: span[0]) - 1
        if at >= 0 and position < own_spans[at][1]:
            position = min(own_spans[at][1], wal_range.ends)
        if position < wal_range.ends:
            break
    return position


def resume_lsn(ranges: Sequence[LogRange], wal_range: WalRange, restart: int, segment_bytes: int) -> int:
    """Return the LSN at which to resume streaming a timeline without leaving a gap.

    Args:
        ranges: The WAL ranges that are already archived.
        wal_range: The timeline to stream, and its range of LSNs.
        restart: the slot's restart LSN, from which the server is certain to have WAL.
        segment_bytes: The WAL segment size. Streaming that does not continue an archived range must start at the
            beginning of a segment, because a segment is read from its first page.
    """
    spans = merge_spans(ranges).get(wal_range.timeline, ())
    if not spans:
        begins = wal_range.begins if wal_range.begins else restart
        return begins - begins % segment_bytes
    # Everything before the restart LSN is archived. Ranges after it may have been stored out of order.
    before = [(low, high) for low, high in spans if low <= restart]
    return before[-1][1] if before else restart - restart % segment_bytes


def inherited_gaps(ranges: Sequence[LogRange], path: Sequence[WalRange]) -> list[WalRange]:
    """Return the gaps in the archive that a promoted server continues; empty once its own timeline is archived.

    Ranges are uploaded and mirrored in parallel, so the loss of the former primary can leave gaps before the last one.
    """
    spans = merge_spans(ranges)
    archived = [wal_range for wal_range in path if wal_range.timeline in spans]
    if not archived or archived[-1] is path[-1]:
        return []
    parent = archived[-1]
    return [
        WalRange(parent.timeline, begins, min(ends, parent.ends))
        for (_, begins), (ends, _) in pairwise(spans[parent.timeline])
        if begins < parent.ends
    ]


def find_gaps(spans: Spans, path: Sequence[WalRange], begins: int) -> tuple[WalRange, ...]:
    """Return the gaps after an LSN: missing WAL that is followed by archived WAL."""
    gaps: list[WalRange] = []
    position = begins
    for wal_range in path:
        own_spans = spans.get(wal_range.timeline, ())
        for low, high in [span for span in own_spans if span[1] > position and span[0] < wal_range.ends]:
            if low > position:
                gaps.append(WalRange(wal_range.timeline, position, low))
            position = max(position, min(high, wal_range.ends))
        # Replay reaches the next timeline only through the fork, so an ancestor that ends before it leaves a gap.
        is_last = wal_range is path[-1]
        if not is_last and position < wal_range.ends:
            gaps.append(WalRange(wal_range.timeline, position, wal_range.ends))
            position = wal_range.ends
    return tuple(gaps)


def is_on_path(backup: Backup, path: Sequence[WalRange]) -> bool:
    """Return whether a backup belongs to the history in `path`, which lists a timeline and its ancestors."""
    ends = lsn_number(backup.ends)
    timeline = int(str(backup.facts.get("timeline", 1)))
    return any(wal_range.timeline == timeline and wal_range.begins <= ends <= wal_range.ends for wal_range in path)


def usable_bases(
    entries: Sequence[CatalogueEntry], path: Sequence[WalRange], incarnation: str, named_id: str | None = None
) -> list[Backup]:
    """Return the base backups from which a timeline can be restored, newest first.

    `path` lists the timeline and its ancestors. FAILED backups, and incremental backups without a usable parent, are
    left out. The backup `named_id` and its parent are included even if FAILED, because the cause may have been outside
    the backup, or fixed since. An incremental backup that was never checked for missing blocks is included only if it
    is `named_id`.
    """
    named_links: set[str] = set()
    for entry in entries:
        if entry.backup.backup_id == named_id:
            named_links.update(link.backup_id for link in backup_chain(entry.backup, entries))

    candidates = {}
    for entry in entries:
        backup = entry.backup
        is_eligible = entry.state is not BackupState.FAILED or backup.backup_id in named_links
        if is_eligible and backup.incarnation == incarnation and is_on_path(backup, path):
            candidates[backup.backup_id] = backup

    restorable = []
    for backup in candidates.values():
        is_checked_or_named = not backup.may_lack_blocks or backup.backup_id == named_id
        if backup.parent_id is None or (backup.parent_id in candidates and is_checked_or_named):
            restorable.append(backup)
    return sorted(restorable, key=lambda backup: (lsn_number(backup.ends), backup.sort_key), reverse=True)


def backup_chain(backup: Backup, entries: Sequence[CatalogueEntry]) -> tuple[Backup, ...]:
    """Return a backup's chain, starting with the full backup; raise NotFound if an ancestor is missing."""
    by_id = {entry.backup.backup_id: entry.backup for entry in entries}
    links = [backup]
    while (parent := links[0].parent_id) is not None:
        if parent not in by_id:
            raise NotFound(
                "restore",
                backup.backup_id,
                f"this incremental backup depends on the backup {parent}, which is missing",
                "Choose another backup.",
            )
        links.insert(0, by_id[parent])
    return tuple(links)


def consistent_at(backup: Backup) -> datetime:
    """Return when a backup became consistent, by its server's clock. It contains all earlier commits."""
    server_ended_at = backup.facts.get("server_ended_at")
    return datetime.fromisoformat(str(server_ended_at)) if server_ended_at else backup.ended_at


def bases_before(bases: Sequence[Backup], target: RecoveryTarget) -> list[Backup]:
    """Return the base backups that can be used for a recovery target.

    If the target is a time, backups that ended after it are excluded, because they contain later commits.
    """
    return [base for base in bases if target.at is None or consistent_at(base) <= target.at]


def target_too_late_error(target: RecoveryTarget, ends: int, last_commit: datetime | None) -> NotFound:
    """Build the error for a target after the end of the archive."""
    commit = f", and its last commit is at {format_time(last_commit, TimeStyle.MICROSECOND)}" if last_commit else ""
    cause = f"the recoverable WAL ends at {lsn_text(ends)}{commit}"
    return NotFound(
        "restore", str(target), cause, "Choose an earlier time to restore to, or `latest` for the end of the archive."
    )


def require_no_gaps(gaps: Sequence[WalRange], target: RecoveryTarget) -> None:
    """Raise NotFound if the archive has a gap: `latest` would otherwise silently restore an earlier state."""
    if gaps:
        cause = f"the WAL archive has a gap from {lsn_text(gaps[0].begins)} to {lsn_text(gaps[0].ends)}"
        hint = f"To restore up to the gap, specify a time before it, or `{lsn_text(gaps[0].begins)}` (exclusive)."
        raise NotFound("restore", str(target), cause, hint)


def target_too_early_error(bases: Sequence[Backup], target: RecoveryTarget) -> NotFound:
    """Build the error for a target before the recovery window."""
    if not bases:
        return NotFound(
            "restore",
            str(target),
            "there is no usable backup",
            "Check that the backup location is set correctly. So that you can restore in the future, take a "
            "backup with `tiering backup postgresql`.",
        )
    if target.kind in (TargetKind.XID, TargetKind.NAME):
        cause = "this transaction or restore point is not in the WAL that was archived since the oldest backup"
        return NotFound(
            "restore", str(target), cause, "Check the values of --to and --source, or specify a time instead."
        )
    oldest = min(bases, key=lambda base: lsn_number(base.ends))
    ends = f"{oldest.ends} ({consistent_at(oldest):%F %T.%f}Z)"
    cause = f"the target is before the oldest backup {oldest.backup_id}, which ends at {ends}"
    return NotFound("restore", str(target), cause, "Choose a time at or after the end of that backup.")


def bases_of_window(bases: Sequence[Backup], window_start: datetime) -> list[Backup]:
    """Return the base backups in the PITR window, plus the last backup before it. `bases` is newest first.

    Older base backups are omitted, because retention deletes the WAL between them.
    """
    kept = []
    for base in bases:
        kept.append(base)
        if base.ended_at < window_start:
            break
    return kept


def find_holes(
    bases: Sequence[Backup], spans: Spans, path: Sequence[WalRange]
) -> tuple[tuple[datetime, datetime], ...]:
    """Return the intervals between consecutive backups for which WAL is missing. `bases` is newest first."""
    holes = []
    for newer, older in pairwise(bases):
        if covered_until(spans, path, lsn_number(older.begins)) < lsn_number(newer.ends):
            holes.append((consistent_at(older), consistent_at(newer)))
    return tuple(holes)


def evaluate_archive(
    entries: Sequence[CatalogueEntry],
    ranges: Sequence[LogRange],
    path: Sequence[WalRange],
    incarnation: str,
    window_start: datetime = EARLIEST,
) -> LogReport:
    """Find the gaps in one system's WAL archive, and determine whether a new full backup is needed.

    A gap before the newest full backup is reported as long as it is in the PITR window, because no target between the
    gap's start and the end of that full backup is recoverable.
    """
    logs = [log for log in ranges if log.incarnation == incarnation]
    bases = bases_of_window(usable_bases(entries, path, incarnation), window_start)
    timeline = path[-1].timeline
    if not bases:
        return LogReport(timeline, 0, (), "there is no full backup of this history")

    spans = merge_spans(logs)
    gaps = find_gaps(spans, path, lsn_number(bases[-1].begins))
    # An incremental backup that opens the window stands for its full backup, whose WAL has expired.
    fulls = [base for base in bases if base.kind is BackupKind.FULL or base.ended_at < window_start]
    ends = max((covered_until(spans, path, lsn_number(base.begins)) for base in fulls), default=0)
    newest = spans[timeline][-1][1] if timeline in spans else 0
    if not fulls:
        return LogReport(timeline, ends, gaps, "there is no full backup of this history")
    if ends < newest:
        reason = f"the WAL archive has a gap at {lsn_text(ends)}, and no backup can restore what follows it"
        return LogReport(timeline, ends, gaps, reason)
    return LogReport(timeline, ends, gaps, "")


def choose_merges(ranges: Sequence[LogRange], segment_bytes: int, small_count_max: int) -> list[tuple[LogRange, ...]]:
    """Choose groups of small, consecutive WAL objects in the archive to merge into one object each.

    No group crosses a WAL segment boundary. A group is merged if it covers a whole segment, or has more than
    `small_count_max` objects.
    """
    groups: dict[tuple[int, int], list[LogRange]] = {}
    for log in ranges:
        groups.setdefault((log.timeline, lsn_number(log.begins) // segment_bytes), []).append(log)
    runs = []
    for group in groups.values():
        run = _contiguous_run(group)
        if len(run) < 2:
            continue
        is_whole = lsn_number(run[0].begins) % segment_bytes == 0 and lsn_number(run[-1].ends) % segment_bytes == 0
        if is_whole or len(run) > small_count_max:
            runs.append(tuple(run))
    return runs


def choose_merge_run(ranges: Sequence[LogRange], count: int, bytes_max: int) -> tuple[LogRange, ...]:
    """Choose consecutive small objects of the oplog archive to merge, or return an empty tuple.

    The result is the first sequence of at least `count` objects that total at most `bytes_max`. An object whose range
    lies inside another object's range is included, because it may hold entries that arrived late.
    """
    small_ranges = [log for log in ranges if log.stored.stored_bytes < bytes_max // 2]
    run = list[LogRange]()
    reach = ""
    size_bytes = 0
    for log in sorted(small_ranges, key=lambda log: (encode_position(log.begins), encode_position(log.ends))):
        size_bytes += log.stored.stored_bytes
        if encode_position(log.begins) > reach or size_bytes > bytes_max:
            if len(run) >= count:
                break
            run = []
            reach = ""
            size_bytes = log.stored.stored_bytes
        run.append(log)
        reach = max(reach, encode_position(log.ends))
    return tuple(run) if len(run) >= count else ()


def superseded_ranges(ranges: Sequence[LogRange]) -> list[LogRange]:
    """Return the redundant ranges: those contained in one other range of the same timeline."""
    contained: list[LogRange] = []
    groups: dict[tuple[str, int], list[LogRange]] = {}
    for log in ranges:
        groups.setdefault((log.incarnation, log.timeline), []).append(log)
    for group in groups.values():
        reach = -1
        # For equal starts the longest sorts first, so a range that ends within reach is inside an earlier one.
        for log in sorted(group, key=lambda log: (lsn_number(log.begins), -lsn_number(log.ends))):
            if lsn_number(log.ends) <= reach:
                contained.append(log)
            reach = max(reach, lsn_number(log.ends))
    return contained


def _contiguous_run(group: Sequence[LogRange]) -> list[LogRange]:
    """Return the archived pieces of one WAL segment that follow its first piece without a gap."""
    run: list[LogRange] = []
    for log in sorted(group, key=lambda log: (lsn_number(log.begins), -lsn_number(log.ends))):
        begins = lsn_number(log.begins)
        ends = lsn_number(log.ends)
        if not run or lsn_number(run[-1].begins) < begins <= lsn_number(run[-1].ends) < ends:
            run.append(log)
        elif begins > lsn_number(run[-1].ends):
            break
    return run
