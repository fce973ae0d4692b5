"""Decide which backups and which WAL or oplog ranges expire. Everything that is kept has a stated reason.

The guarantees for each source are:

- A backup is kept for the retention period of its kind, even if it is FAILED, so that the failure can be investigated.
- Every target in the PITR window that is recoverable now stays recoverable, from an equally well verified backup. For
  each incarnation this keeps the newest usable and the newest PROVEN backup that ended before the window, and all WAL
  or oplog after them.
- An older backup that is kept also keeps the WAL that it needs to become consistent.
- The parent of a kept backup is kept, and so are the two newest PROVEN full backups, whatever their age.
- Backups of another cluster replace none of the primary's, which keeps its own PROVEN backups and its last state.
- A backup whose key is missing is kept with the WAL or oplog that it may need, because the key may be found.

Nothing expires while no full backup is PROVEN, or while the clock is in doubt (`clock.py`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from tiering.backup.plan.clock import doubt_clock
from tiering.backup.plan.clusters import clusters_by_incarnation
from tiering.backup.plan.timelines import NEVER
from tiering.model.backup import (
    Backup,
    BackupKind,
    BackupState,
    CatalogueEntry,
    LogRange,
    StoreName,
    StoreStrategy,
    encode_position,
)

PROVEN_MIN = 2
"""The number of PROVEN full backups that are kept regardless of age."""

_KEY_MAY_BE_FOUND = "its key is missing; --expire-unreadable deletes it"
_AFTER_ALL = "~"
"""A string that sorts after every encoded position."""

_NEEDS_LOG_TO_START = (StoreName.POSTGRESQL,)
"""Stores whose backups are consistent only after the WAL written during the backup has been replayed."""


@dataclass(frozen=True, slots=True)
class RetentionVerdict:
    """Whether a backup is kept, and why."""

    entry: CatalogueEntry
    is_kept: bool
    reasons: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class LogVerdict:
    """Whether a WAL or oplog range is kept, and why."""

    log: LogRange
    is_kept: bool
    reason: str


@dataclass(frozen=True, slots=True)
class RetentionPlan:
    """The decisions for one source in deletion order: children before their parents, then ranges, oldest first.

    Attributes:
        refused: why nothing may expire at all; empty otherwise.
    """

    store: StoreName
    source: str
    now: datetime
    backups: tuple[RetentionVerdict, ...]
    logs: tuple[LogVerdict, ...]
    refused: str = ""

    @property
    def removed(self) -> tuple[RetentionVerdict, ...]:
        """The backups that expire."""
        return tuple(verdict for verdict in self.backups if not verdict.is_kept)

    @property
    def removed_logs(self) -> tuple[LogVerdict, ...]:
        """The WAL or oplog ranges that expire."""
        return tuple(verdict for verdict in self.logs if not verdict.is_kept)


def plan_retention(
    strategy: StoreStrategy,
    source: str,
    entries: Sequence[CatalogueEntry],
    logs: Sequence[LogRange],
    now: datetime,
    forks: Mapping[tuple[str, int], str] | None = None,
    *,
    expire_unreadable: bool = False,
    primary: str = "",
    last_expiry: datetime = NEVER,
) -> RetentionPlan:
    """Decide which backups and ranges of one source expire.

    `forks` maps (incarnation, timeline) to the position at which that timeline branched off, where known. `primary` is
    the primary's cluster; without it, each cluster is taken to have replaced the previous one. A jump of the clock
    is looked for only after `last_expiry`.
    """
    own_entries = sorted(entries, key=lambda entry: entry.backup.sort_key)
    clusters = clusters_by_incarnation([entry.backup for entry in own_entries])
    foreign = {incarnation for incarnation, cluster in clusters.items() if primary not in ("", cluster)}
    bases = _WindowBases(strategy, own_entries, logs, now, forks or {}, foreign)
    reasons = _reasons(strategy, own_entries, bases, now)
    unreadable = [entry.backup for entry in own_entries if entry.is_key_missing]
    for backup in unreadable:
        reasons[backup.backup_id] = [] if expire_unreadable else [_KEY_MAY_BE_FOUND]
    doubt = doubt_clock(own_entries, logs, now, max(strategy.retention.values()), last_expiry)
    if refused := doubt or _refusal(own_entries, reasons):
        kept = tuple(
            RetentionVerdict(entry, True, tuple(reasons[entry.backup.backup_id]) or (refused,)) for entry in own_entries
        )
        every = tuple(LogVerdict(log, True, refused) for log in logs)
        return RetentionPlan(strategy.store, source, now, kept, every, refused)
    backups = tuple(
        RetentionVerdict(entry, bool(why), tuple(why) or (_removal(strategy, entry),))
        for entry in reversed(own_entries)
        for why in [reasons[entry.backup.backup_id]]
    )
    stays = [verdict.entry.backup for verdict in backups if verdict.is_kept]
    ranges = _plan_ranges(strategy, stays, bases)
    if unreadable and not expire_unreadable:
        ranges = _keep_for_unreadable(ranges, unreadable[-1], own_entries)
    return RetentionPlan(strategy.store, source, now, backups, ranges)


def keep_all(
    store: StoreName, source: str, entries: Sequence[CatalogueEntry], logs: Sequence[LogRange], now: datetime
) -> RetentionPlan:
    """Plan for a store that the strategy does not mention. It gets no new backups, so the old ones are its last."""
    why = f"backup_strategy has no {store}, and so no retention for it"
    kept = tuple(RetentionVerdict(entry, True, (why,)) for entry in entries)
    return RetentionPlan(store, source, now, kept, tuple(LogVerdict(log, True, why) for log in logs), why)


def _keep_for_unreadable(
    ranges: Sequence[LogVerdict], newest: Backup, entries: Sequence[CatalogueEntry]
) -> tuple[LogVerdict, ...]:
    """Keep the ranges that precede, by time or position, the first backup after the newest unreadable one."""
    later = (entry.backup for entry in entries if entry.backup.sort_key > newest.sort_key and entry.backup.begins)
    first = next(later, None)

    def is_older(log: LogRange) -> bool:
        if first is None or log.stored_at <= first.ended_at:
            return True
        return log.incarnation == first.incarnation and encode_position(log.begins) < encode_position(first.begins)

    return tuple(
        LogVerdict(verdict.log, True, "a backup whose key is missing may need it")
        if not verdict.is_kept and is_older(verdict.log)
        else verdict
        for verdict in ranges
    )


def usable(entries: Iterable[CatalogueEntry]) -> list[CatalogueEntry]:
    """Return the restorable backups: those whose chain is complete and has no FAILED member."""
    by_id = {entry.backup.backup_id: entry for entry in entries}
    return [entry for entry in by_id.values() if _is_whole(entry, by_id)]


def _is_whole(entry: CatalogueEntry, by_id: Mapping[str, CatalogueEntry]) -> bool:
    visited: set[str] = set()
    below: CatalogueEntry | None = entry
    while below is not None and below.state is not BackupState.FAILED:
        parent = below.backup.parent_id
        if parent is None:
            return below.backup.kind is not BackupKind.INCREMENTAL
        if parent in visited:
            return False
        visited.add(parent)
        below = by_id.get(parent)
    return False


def _reasons(
    strategy: StoreStrategy, entries: Sequence[CatalogueEntry], bases: _WindowBases, now: datetime
) -> dict[str, list[str]]:
    """Return, for every backup, the reasons to keep it."""
    reasons: dict[str, list[str]] = {entry.backup.backup_id: [] for entry in entries}
    for entry in entries:
        kept_for = strategy.retention.get(entry.backup.kind, strategy.retention[BackupKind.FULL])
        if entry.backup.ended_at >= now - kept_for:
            reasons[entry.backup.backup_id].append(f"{entry.backup.kind} backups are kept for {_days(kept_for)}")
    proven = _last_proven(entries)
    of_primary = _last_proven([entry for entry in entries if entry.backup.incarnation not in bases.foreign])
    proven += [(backup, f"{why} of the primary's cluster") for backup, why in of_primary if (backup, why) not in proven]
    for backup, why in proven + bases.chosen:
        reasons[backup.backup_id].append(why)
    parents = {entry.backup.backup_id: entry.backup.parent_id for entry in entries}
    # Newest first: a parent that is kept for a child's sake keeps its own parent.
    for entry in reversed(entries):
        if reasons[entry.backup.backup_id]:
            _keep_chain(entry.backup.backup_id, parents, reasons)
    return reasons


def _keep_chain(backup_id: str, parents: Mapping[str, str | None], reasons: dict[str, list[str]]) -> None:
    child, parent = backup_id, parents[backup_id]
    while parent in reasons and not any(why.startswith(f"{child} ") for why in reasons[parent]):
        reasons[parent].append(f"{child} depends on it")
        child, parent = parent, parents[parent]


def _last_proven(entries: Sequence[CatalogueEntry]) -> list[tuple[Backup, str]]:
    """Return the newest PROVEN backups of each kind, which are kept regardless of age."""
    sound = [entry for entry in usable(entries) if entry.state is BackupState.PROVEN]
    kept = []
    for kind in (BackupKind.FULL, BackupKind.AOF):
        newest = sorted((e.backup for e in sound if e.backup.kind is kind), key=_by_end)[-PROVEN_MIN:]
        kept += [(backup, f"one of the newest {PROVEN_MIN} proven {kind} backups") for backup in newest]
    return kept


@dataclass(frozen=True, slots=True)
class _ArchivedRange:
    """An archived range with its positions encoded as sortable strings."""

    log: LogRange
    begins: str
    ends: str


class _WindowBases:
    """The base backups from which targets in the PITR window are restored, by incarnation and timeline."""

    def __init__(
        self,
        strategy: StoreStrategy,
        entries: Sequence[CatalogueEntry],
        logs: Sequence[LogRange],
        now: datetime,
        forks: Mapping[tuple[str, int], str],
        foreign: Collection[str],
    ) -> None:
        self.foreign = foreign
        self._forks = {key: encode_position(position) for key, position in forks.items()}
        self.has_window = strategy.log_window is not None
        self.opens = now - (strategy.log_window or timedelta())
        self.logs: dict[str, list[_ArchivedRange]] = defaultdict(list)
        for log in logs:
            self.logs[log.incarnation].append(
                _ArchivedRange(log, encode_position(log.begins), encode_position(log.ends))
            )
        for spans in self.logs.values():
            spans.sort(key=lambda span: span.begins)
        self._activity = [(log.stored_at, log.incarnation, log.timeline) for log in logs]
        self._activity += [
            (entry.backup.ended_at, entry.backup.incarnation, _timeline(entry.backup))
            for entry in entries
            if entry.backup.incarnation
        ]
        self._usable: dict[str, list[CatalogueEntry]] = defaultdict(list)
        for entry in usable(entries) if self.has_window else ():
            self._usable[entry.backup.incarnation].append(entry)
        self.chosen = [pair for history in list(self._usable) for pair in self._choose(history)]

    def floor(self, history: str) -> str | None:
        """Return the position from which an incarnation's archive is needed, or None if it has no base backup."""
        bases = [backup for backup, _ in self.chosen if backup.incarnation == history]
        bases += [entry.backup for entry in self._usable.get(history, ()) if entry.backup.ended_at >= self.opens]
        return min((encode_position(replayed_from(backup)) for backup in bases), default=None)

    def _choose(self, history: str) -> list[tuple[Backup, str]]:
        """For each timeline in the window, select the newest usable and newest PROVEN backup before the window."""
        usable_entries, logs = self._usable[history], self.logs.get(history, [])
        old = [entry for entry in usable_entries if entry.backup.ended_at < self.opens]
        proven = [entry for entry in old if entry.state is BackupState.PROVEN]
        whole, sound = ([entry for entry in some if not entry.backup.may_lack_blocks] for some in (old, proven))
        began = {branch: position for (name, branch), position in self._forks.items() if name == history}
        for span in logs:
            began[span.log.timeline] = min(span.begins, began.get(span.log.timeline, span.begins))
        chosen: dict[str, tuple[Backup, str]] = {}
        for branch in self._active_timelines(history):
            whole_from = self._whole_from(logs, branch)
            for entries, label in (
                (old, "newest backup"), (proven, "newest proven backup"),
                (whole, "newest backup with all blocks"), (sound, "newest proven backup with all blocks"),
            ):  # fmt: skip
                leading = [entry.backup for entry in entries if _first_needed(entry.backup) >= whole_from]
                for backup in _newest_on_branch(leading, began, branch):
                    why = f"the {label} from which the PITR window is replayed"
                    chosen.setdefault(backup.backup_id, (backup, why))
        return list(chosen.values())

    def _active_timelines(self, history: str) -> list[int]:
        """Return the timelines of an incarnation that were current during the window.

        These are the timelines with a backup or range in the window, and that of the last activity before it, because
        an idle server archives nothing more. For a server that was just recovered, only the timeline's start is known.
        """
        shown = {branch for at, name, branch in self._activity if at >= self.opens and name == history}
        activity = [event for event in self._activity if history in self.foreign or event[1] not in self.foreign]
        if activity and max(activity)[1] == history:
            newest = max(branch for _, name, branch in activity if name == history)
            shown |= {branch for name, branch in self._forks if name == history and branch > newest}
        last = max((event for event in activity if event[0] < self.opens), default=None)
        return sorted(shown | ({last[2]} if last and last[1] == history else set()))

    def _whole_from(self, logs: Iterable[_ArchivedRange], branch: int) -> str:
        """Return the position from which a timeline's archive has no gap up to the window.

        All earlier timelines are included: its ancestors are unknown without the history files, and keeping too much is
        the safer error.
        """
        covered, whole_from = "", ""
        for span in logs:
            if span.log.timeline <= branch:
                is_own = span.log.timeline == branch
                if span.begins > covered and is_own and span.log.stored_at < self.opens:
                    whole_from = span.begins
                covered = max(covered, span.ends)
        return whole_from


def _newest_on_branch(leading: Sequence[Backup], began: Mapping[int, str], branch: int) -> list[Backup]:
    """Return a timeline's newest backup or, if it has none, that of each earlier timeline before each fork.

    Several are kept because the timeline's ancestors are unknown without the history files.
    """
    if own := [backup for backup in leading if _timeline(backup) == branch]:
        return [max(own, key=_by_end)]
    newest = []
    for earlier in {_timeline(backup) for backup in leading if _timeline(backup) < branch}:
        forks = [began[later] for later in began if earlier < later <= branch]
        for fork in forks or [_AFTER_ALL]:
            fitting = [
                backup for backup in leading if _timeline(backup) == earlier and encode_position(backup.ends) <= fork
            ]
            newest += [max(fitting, key=_by_end)] if fitting else []
    return newest


def _first_needed(backup: Backup) -> str:
    """Return the first position that the archive must contain for a backup."""
    position = encode_position(replayed_from(backup))
    if backup.store in _NEEDS_LOG_TO_START:
        return position
    head, dot, tail = position.rpartition(".")
    return f"{head}{dot}{int(tail) + 1:0{len(tail)}d}"


def replayed_from(backup: Backup) -> str:
    """Return the position at which a restore of this backup starts to replay."""
    return backup.begins if backup.store in _NEEDS_LOG_TO_START else backup.ends


def _plan_ranges(strategy: StoreStrategy, kept: Sequence[Backup], bases: _WindowBases) -> tuple[LogVerdict, ...]:
    """Decide on every archived range, and return the decisions oldest first."""
    own = [_own_log(backup) for backup in kept if strategy.store in _NEEDS_LOG_TO_START and backup.begins]
    verdicts = []
    for history, logs in bases.logs.items():
        floor = bases.floor(history)
        needed_logs = [needed for needed in own if needed[1] == history]
        for span in logs:
            why = _why_kept(span, floor, needed_logs, bases.opens if bases.has_window else None)
            verdicts.append(LogVerdict(span.log, bool(why), why or "no target in the PITR window needs it"))
    return tuple(sorted(verdicts, key=lambda verdict: verdict.log.stored_at))


def _why_kept(
    span: _ArchivedRange, floor: str | None, own: Sequence[tuple[str, str, str, str]], opens: datetime | None
) -> str:
    if opens is not None and span.log.stored_at >= opens:
        return "inside the PITR window"
    if floor is not None and span.ends > floor:
        return "needed to reach the PITR window"
    users = (backup_id for backup_id, _, first, last in own if span.begins < last and span.ends > first)
    backup_id = next(users, None)
    return f"{backup_id} needs it to become consistent" if backup_id else ""


def _own_log(backup: Backup) -> tuple[str, str, str, str]:
    return backup.backup_id, backup.incarnation, encode_position(backup.begins), encode_position(backup.ends)


def _refusal(entries: Sequence[CatalogueEntry], reasons: Mapping[str, Sequence[str]]) -> str:
    """Return the reason why nothing may expire, or ""."""
    if not entries:
        return "there is no backup"
    proven = [
        e for e in usable(entries) if e.state is BackupState.PROVEN and e.backup.kind is not BackupKind.INCREMENTAL
    ]
    if not any(reasons[entry.backup.backup_id] for entry in proven):
        return "no full backup is proven"
    return ""


def _removal(strategy: StoreStrategy, entry: CatalogueEntry) -> str:
    if entry.is_key_missing:
        return "its key is missing"
    kept_for = strategy.retention.get(entry.backup.kind, strategy.retention[BackupKind.FULL])
    return f"older than {_days(kept_for)}, and nothing depends on it"


def _days(length: timedelta) -> str:
    days, seconds = length.days, length.seconds
    return f"{days} d" if not seconds else f"{length.total_seconds() / 3600:g} h"


def _timeline(backup: Backup) -> int:
    return int(str(backup.facts.get("timeline", 1 if backup.store is StoreName.POSTGRESQL else 0)))


def _by_end(backup: Backup) -> tuple[datetime, str]:
    return backup.ended_at, backup.backup_id
