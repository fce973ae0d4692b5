"""Decide how a moment of PostgreSQL is brought back: which backup, which log, or why it cannot be.

Positions are numbers here (`at`), half-open ranges `[begins, ends)`. A *path* is the history of one timeline: which
timeline was in force between which positions.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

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
from tiering.policy.instants import EXAMPLE, parse_instant

END = 1 << 64

Spans = Mapping[int, Sequence[tuple[int, int]]]
"""Timeline → where its log is there: in order, and none touches the next."""

_LSN = re.compile(r"[0-9A-Fa-f]{1,8}/[0-9A-Fa-f]{1,8}")


class TargetKind(StrEnum):
    """By what a moment is named."""

    LATEST = "latest"
    TIME = "time"
    LSN = "lsn"
    XID = "xid"
    NAME = "name"


@dataclass(frozen=True, slots=True)
class Target:
    """A moment to bring back.

    Attributes:
        at: of TIME.
        value: position of LSN, number of XID, name of NAME (a restore point).
        inclusive: whether what happened exactly there is in it. By TIME, commits of that very microsecond; by LSN, the
            record that begins there; by XID, that transaction.
        timeline: which branch of history; 0: the newest.
    """

    kind: TargetKind
    at: datetime | None = None
    value: str = ""
    inclusive: bool = True
    timeline: int = 0

    def __str__(self) -> str:
        moment = f"{self.at:%Y-%m-%d %H:%M:%S.%f}Z" if self.at else self.value
        return f"{self.kind} {moment}".strip() + ("" if self.inclusive else " (exclusive)")


@dataclass(frozen=True, slots=True)
class Stretch:
    """A part of a timeline: where it was in force, or where its log is missing."""

    timeline: int
    begins: int
    ends: int


@dataclass(frozen=True, slots=True)
class LogReport:
    """The state of a source's log.

    Attributes:
        ends: up to where the log is there without a hole, from the newest full backup; 0: there is none.
        gaps: holes since the oldest backup that is still to be restored to.
        needs_full: why a new full backup is needed; empty if none is.
    """

    timeline: int
    ends: int
    gaps: tuple[Stretch, ...]
    needs_full: str


def merge_spans(ranges: Sequence[LogRange]) -> Spans:
    """Join stretches of log that touch, once for everything that is then asked of them."""
    by_timeline: dict[int, list[tuple[int, int]]] = {}
    for log in ranges:
        by_timeline.setdefault(log.timeline, []).append((lsn_number(log.begins), lsn_number(log.ends)))
    return {timeline: _joined(sorted(spans)) for timeline, spans in by_timeline.items()}


def parse_target(text: str, *, inclusive: bool = True, timeline: int = 0) -> Target:
    """Read `latest`, an instant with time zone, `0/3000028`, `xid:740` or `name:before_release`.

    Raises:
        BadArgument: it is none of these, or an instant without time zone.
    """
    if text == TargetKind.LATEST:
        return Target(TargetKind.LATEST, timeline=timeline)
    if _LSN.fullmatch(text):
        return Target(TargetKind.LSN, None, text.upper(), inclusive, timeline)
    kind, colon, value = text.partition(":")
    if colon and kind == TargetKind.XID and value.isdigit():
        return Target(TargetKind.XID, None, value, inclusive, timeline)
    if colon and kind == TargetKind.NAME and value:
        return Target(TargetKind.NAME, None, value, inclusive, timeline)
    moment = parse_instant(text, f"Write latest, {EXAMPLE}, 0/3000028, xid:740 or name:before_release.")
    return Target(TargetKind.TIME, moment, "", inclusive, timeline)


def parse_history(timeline: int, text: str) -> tuple[Stretch, ...]:
    """Read a timeline's history file into its path, the oldest stretch first."""
    path, begins = [], 0
    for line in text.splitlines():
        words = line.split("#")[0].split()
        if len(words) >= 2:
            ends = lsn_number(words[1])
            path.append(Stretch(int(words[0]), begins, ends))
            begins = ends
    return (*path, Stretch(timeline, begins, END))


def choose_path(ranges: Sequence[LogRange], histories: Mapping[int, str], timeline: int = 0) -> tuple[Stretch, ...]:
    """Choose the branch of history: the one asked for, else the newest.

    Raises:
        NotFound: the log has no such timeline, or its history is missing.
    """
    known = {log.timeline for log in ranges} | set(histories)
    wanted = timeline or max(known, default=1)
    if timeline and known and timeline not in known:
        timelines = ", ".join(map(str, sorted(known)))
        raise NotFound("find", f"timeline {timeline}", f"the log has {timelines}", "Choose one of them.")
    if wanted > 1 and wanted not in histories:
        raise NotFound("find", f"history of timeline {wanted}", "it is not in the bucket", "Let the log stream run.")
    return parse_history(wanted, histories.get(wanted, ""))


def covered_until(spans: Spans, path: Sequence[Stretch], begins: int) -> int:
    """Follow the log from a position without a hole; return where it ends."""
    position = begins
    for stretch in path:
        if position >= stretch.ends:
            continue
        there = spans.get(stretch.timeline, ())
        at = bisect_right(there, position, key=lambda span: span[0]) - 1
        if at >= 0 and position < there[at][1]:
            position = min(there[at][1], stretch.ends)
        if position < stretch.ends:
            break
    return position


def resume_at(ranges: Sequence[LogRange], stretch: Stretch, restart: int, segment_bytes: int) -> int:
    """Say from where to stream a timeline again, so that no hole is left.

    Args:
        ranges: what is stored.
        stretch: the timeline.
        restart: from where the server certainly has its log.
        segment_bytes: a segment is read from its first page on, so a beginning is that of a segment.
    """
    spans = merge_spans(ranges).get(stretch.timeline, ())
    if not spans:
        begins = stretch.begins if stretch.begins else restart
        return begins - begins % segment_bytes
    # What the server keeps for us begins where all is stored; behind it may be pieces that arrived out of order.
    before = [(low, high) for low, high in spans if low <= restart]
    return before[-1][1] if before else restart - restart % segment_bytes


def find_gaps(spans: Spans, path: Sequence[Stretch], begins: int) -> tuple[Stretch, ...]:
    """Find the holes after a position: log is missing, and there is log behind it."""
    gaps: list[Stretch] = []
    position = begins
    for stretch in path:
        there = spans.get(stretch.timeline, ())
        for low, high in [span for span in there if span[1] > position and span[0] < stretch.ends]:
            if low > position:
                gaps.append(Stretch(stretch.timeline, position, low))
            position = max(position, min(high, stretch.ends))
        is_last = stretch is path[-1]
        if not is_last and position < stretch.ends:
            gaps.append(Stretch(stretch.timeline, position, stretch.ends))
            position = stretch.ends
    return tuple(gaps)


def is_on(backup: Backup, path: Sequence[Stretch]) -> bool:
    """Say whether a backup ended on this branch of history."""
    ends = lsn_number(backup.ends)
    timeline = int(str(backup.facts.get("timeline", 1)))
    return any(stretch.timeline == timeline and stretch.begins <= ends <= stretch.ends for stretch in path)


def usable_bases(
    entries: Sequence[CatalogueEntry], path: Sequence[Stretch], incarnation: str, named: str | None = None
) -> list[Backup]:
    """Return the backups to restore from, the newest first: not failed, on the branch, with all their links usable.

    One that is named may have failed, and so may its links: a failure may have been of the programs, or mended since.
    Increments that nobody has checked for missing blocks are left out unless they are named.
    """
    named_links = {
        link.backup_id for e in entries if e.backup.backup_id == named for link in links_of(e.backup, entries)
    }
    good = {
        entry.backup.backup_id: entry.backup
        for entry in entries
        if (entry.state is not BackupState.FAILED or entry.backup.backup_id in named_links)
        and entry.backup.incarnation == incarnation
        and is_on(entry.backup, path)
    }
    whole = [
        backup
        for backup in good.values()
        if backup.parent_id is None
        or (backup.parent_id in good and (not backup.may_lack_blocks or backup.backup_id == named))
    ]
    return sorted(whole, key=lambda backup: (lsn_number(backup.ends), backup.backup_id), reverse=True)


def links_of(backup: Backup, entries: Sequence[CatalogueEntry]) -> tuple[Backup, ...]:
    """Return a backup with everything it rests on, the full one first; NotFound where a link is missing."""
    by_id = {entry.backup.backup_id: entry.backup for entry in entries}
    links = [backup]
    while (parent := links[0].parent_id) is not None:
        if parent not in by_id:
            raise NotFound("restore", backup.backup_id, f"it rests on {parent}, which is gone", "Choose another.")
        links.insert(0, by_id[parent])
    return tuple(links)


def ended_at(backup: Backup) -> datetime:
    """Return when a backup was whole, by its server's clock: what was committed before is in it."""
    server_ended_at = backup.facts.get("server_ended_at")
    return datetime.fromisoformat(str(server_ended_at)) if server_ended_at else backup.ended_at


def bases_before(bases: Sequence[Backup], target: Target) -> list[Backup]:
    """Leave out the bases that were not whole yet at an instant: they hold commits of after it."""
    return [base for base in bases if target.at is None or ended_at(base) <= target.at]


def refuse_late(target: Target, ends: int, last_commit: datetime | None) -> NotFound:
    """Make the refusal of a moment past the end of the log."""
    of = f", its last commit is of {last_commit:%Y-%m-%d %H:%M:%S.%f}Z" if last_commit else ""
    cause = f"the log that can be restored ends at {lsn_text(ends)}{of}"
    return NotFound("restore", str(target), cause, "Choose an earlier moment, or `latest` for all there is.")


def refuse_holes(gaps: Sequence[Stretch], target: Target) -> None:
    """Refuse the latest moment where the log has a hole before it: it would be an earlier one in silence.

    Raises:
        NotFound: names the first hole.
    """
    if gaps:
        cause = f"the log has a hole from {lsn_text(gaps[0].begins)} to {lsn_text(gaps[0].ends)}, and goes on behind it"
        hint = f"Up to the hole it can be restored: name a moment, or `{lsn_text(gaps[0].begins)}` (exclusive)."
        raise NotFound("restore", str(target), cause, hint)


def refuse_early(bases: Sequence[Backup], target: Target) -> NotFound:
    """Make the refusal of a moment before everything that can be restored."""
    if not bases:
        return NotFound("restore", str(target), "there is no usable backup", "Take one: `tiering backup postgresql`.")
    if target.kind in (TargetKind.XID, TargetKind.NAME):
        cause = "the log since the oldest backup knows nothing of it"
        return NotFound("restore", str(target), cause, "Is it the right source? A moment by time always works.")
    oldest = min(bases, key=lambda base: lsn_number(base.ends))
    cause = (
        f"it is before the oldest backup {oldest.backup_id}, which ends at {oldest.ends} ({ended_at(oldest):%F %T.%f}Z)"
    )
    return NotFound("restore", str(target), cause, "A backup can only be restored to its end or later.")


def judge_log(
    entries: Sequence[CatalogueEntry], ranges: Sequence[LogRange], histories: Mapping[int, str], incarnation: str
) -> LogReport:
    """Look for holes in the log of one history, and say whether only a new full backup helps.

    Gaps before the newest full backup are reported as long as an older backup is kept: no moment in them, or between
    them and that full backup's end, can be brought back.
    """
    logs = [log for log in ranges if log.incarnation == incarnation]
    path = choose_path(logs, histories)
    bases = usable_bases(entries, path, incarnation)
    timeline = path[-1].timeline
    if not bases:
        return LogReport(timeline, 0, (), "there is no full backup of this history")
    spans = merge_spans(logs)
    gaps = find_gaps(spans, path, lsn_number(bases[-1].begins))
    fulls = [base for base in bases if base.kind is BackupKind.FULL]
    ends = max((covered_until(spans, path, lsn_number(base.begins)) for base in fulls), default=0)
    newest = spans[timeline][-1][1] if timeline in spans else 0
    if not fulls:
        return LogReport(timeline, ends, gaps, "there is no full backup of this history")
    if ends < newest:
        why = f"the log has a hole at {lsn_text(ends)}: what came after cannot be restored from any backup"
        return LogReport(timeline, ends, gaps, why)
    return LogReport(timeline, ends, gaps, "")


def choose_merges(ranges: Sequence[LogRange], segment_bytes: int, small_count_max: int) -> list[tuple[LogRange, ...]]:
    """Choose stretches of log to be made one object each: whole segments, and many small ones of the newest.

    In the newest segment only more than `small_count_max` are merged; no object crosses a segment.
    """
    groups: dict[tuple[int, int], list[LogRange]] = {}
    for log in ranges:
        groups.setdefault((log.timeline, lsn_number(log.begins) // segment_bytes), []).append(log)
    newest = max(groups, default=None)
    chosen = []
    for key, group in groups.items():
        run = _chain(group)
        if len(run) < 2:
            continue
        is_whole = lsn_number(run[0].begins) % segment_bytes == 0 and lsn_number(run[-1].ends) % segment_bytes == 0
        if (is_whole and key != newest) or len(run) > small_count_max:
            chosen.append(tuple(run))
    return chosen


def choose_run(ranges: Sequence[LogRange], count: int, bytes_max: int) -> tuple[LogRange, ...]:
    """Choose small stretches of one history that follow one another, to be made one object of `bytes_max` at most.

    Only names are known here: a stretch within another may hold what came late, so all of them belong to the run.

    Returns: the first run of `count` stretches or more; empty if there is none.
    """
    small = [log for log in ranges if log.stored.stored_bytes < bytes_max // 2]
    run, reach, size_bytes = list[LogRange](), "", 0
    for log in sorted(small, key=lambda log: (encode_position(log.begins), encode_position(log.ends))):
        size_bytes += log.stored.stored_bytes
        if encode_position(log.begins) > reach or size_bytes > bytes_max:
            if len(run) >= count:
                break
            run, reach, size_bytes = [], "", log.stored.stored_bytes
        run.append(log)
        reach = max(reach, encode_position(log.ends))
    return tuple(run) if len(run) >= count else ()


def superseded(ranges: Sequence[LogRange]) -> list[LogRange]:
    """Return the stretches that lie wholly within one other stretch of the same timeline: nothing needs them."""
    contained: list[LogRange] = []
    groups: dict[tuple[str, int], list[LogRange]] = {}
    for log in ranges:
        groups.setdefault((log.incarnation, log.timeline), []).append(log)
    for group in groups.values():
        reach = -1
        # Of several with the same begin the longest comes first; one that ends within reach lies in an earlier one.
        for log in sorted(group, key=lambda log: (lsn_number(log.begins), -lsn_number(log.ends))):
            if lsn_number(log.ends) <= reach:
                contained.append(log)
            reach = max(reach, lsn_number(log.ends))
    return contained


def _chain(group: Sequence[LogRange]) -> list[LogRange]:
    """Pick the ranges of a segment that follow each other without a hole, from the first on."""
    run: list[LogRange] = []
    for log in sorted(group, key=lambda log: (lsn_number(log.begins), -lsn_number(log.ends))):
        if not run or lsn_number(run[-1].begins) < lsn_number(log.begins) <= lsn_number(run[-1].ends) < lsn_number(
            log.ends
        ):
            run.append(log)
        elif lsn_number(log.begins) > lsn_number(run[-1].ends):
            break
    return run


def _joined(spans: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    joined: list[tuple[int, int]] = []
    for low, high in spans:
        if joined and low <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(high, joined[-1][1]))
        else:
            joined.append((low, high))
    return joined
