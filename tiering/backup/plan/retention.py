"""Decide which backups and which archived WAL or oplog can be deleted, and give a reason for everything kept.

A PROVEN backup is a backup that has passed a test restore. The guarantees for each server or directory are:

- A backup is kept for the retention period of its kind, even if it is FAILED, so that the failure can be investigated.
- Every time in the PITR window that is recoverable now stays recoverable, from an equally well verified backup. For
  each history of the server, this keeps the newest usable and the newest PROVEN backup that ended before the window,
  and all WAL or oplog after them.
- An older backup that is kept also keeps the WAL that it needs to become consistent.
- Weekly, monthly and yearly backups are kept, with what is needed to restore the other systems to the same times
  (`generations.py`).
- The parent of a kept backup is kept, and so are the two newest PROVEN full backups, whatever their age.
- An incomplete backup never replaces the two newest complete ones.
- Backups of another cluster never replace the production cluster's PROVEN backups or its last state.
- If a server has lost most of its data, the last backup and the last PROVEN backup from before the loss are kept until
  an operator accepts the loss.
- A backup whose encryption key is missing is kept with the WAL or oplog that it may need, because the key may be found.
- A backup whose test restore failed replaces no other backup. If the test server may have been at fault, the backup is
  also kept for as long as if it had passed (`doubts.py`).

Nothing is deleted while no full backup is PROVEN, or while the clock may be wrong (`clock.py`). If nothing was uploaded
for over three days, the clock may have jumped, so retention pauses for the same length of time. Comparing with the
bucket's clock would not be enough, because a backup directory uses this machine's clock.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from tiering.backup.plan.clock import detect_clock_jump
from tiering.backup.plan.clusters import clusters_by_incarnation
from tiering.backup.plan.doubts import assume_bad, assume_good
from tiering.backup.plan.generations import CompanionBackup, choose_companions, choose_long_term
from tiering.backup.plan.timelines import NEVER
from tiering.model.backup import (
    WAL_ENDS,
    Backup,
    BackupKind,
    BackupState,
    CatalogueEntry,
    LogRange,
    StoreName,
    StoreStrategy,
    encode_position,
    lsn_number,
    lsn_text,
)
from tiering.policy.backups import longest_backup_gap

PROVEN_MIN = 2
"""How many full backups that have passed a test restore are kept regardless of their age."""

_KEY_MAY_BE_FOUND = "its key is missing, so it cannot be decrypted; to delete it, pass --expire-unreadable"
_PRECEDES_LOSS = (
    "the source has lost most of its content since this backup; to let the backup expire, run `tiering backups "
    "accept-loss {} --source {}`"
)
_MAY_BE_INTACT = "it is needed if a test restore failed only because of a problem with the temporary test server"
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
    """Says which backups and which archived WAL or oplog of one server to keep or delete.

    The decisions are in the order of deletion: incremental backups before their parents, then WAL or oplog, oldest
    first.

    Attributes:
        refused: The reason why nothing may be deleted at all, or "".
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
    good_backup_ids: Collection[str] = (),
    ledger_backups: Sequence[Backup] = (),
    reached_ids: Sequence[Collection[str]] = (),
) -> RetentionPlan:
    """Decide which backups and which archived WAL or oplog of one server or directory can be deleted.

    - `forks` maps (server history ID, timeline) to the position at which that timeline branched off, where known.
    - `primary` is the ID of the production cluster. Without it, each cluster is assumed to have replaced the previous
      cluster.
    - `last_expiry` is when retention last deleted something. Only later times are checked for a clock jump.
    - `good_backup_ids` are the last backups from before data losses that no operator has accepted yet.
    - `ledger_backups` are the long-term backups of the PostgreSQL server with Tiering's metadata. This source must stay
      restorable to their times.
    - `reached_ids` is passed instead when planning for that PostgreSQL server itself; see `choose_long_term`.
    """

    def plan_for(assumed_entries: Sequence[CatalogueEntry]) -> RetentionPlan:
        return _plan_by_states(
            strategy, source, assumed_entries, logs, now, forks or {}, expire_unreadable=expire_unreadable,
            primary=primary, last_expiry=last_expiry, good_backup_ids=good_backup_ids, ledger_backups=ledger_backups,
            reached_ids=reached_ids,
        )  # fmt: skip

    if assume_bad(entries) == list(entries):
        return plan_for(entries)
    return _keep_for_both(plan_for(assume_bad(entries)), plan_for(assume_good(entries)), entries)


def _keep_for_both(if_bad: RetentionPlan, if_good: RetentionPlan, entries: Sequence[CatalogueEntry]) -> RetentionPlan:
    """Merge two retention plans, keeping everything that either plan keeps.

    One plan assumes that the doubtful backups are bad, and the other that they are good.
    """
    by_id = {entry.backup.backup_id: entry for entry in entries}
    needed_ids = {verdict.entry.backup.backup_id for verdict in if_good.backups if verdict.is_kept}
    backups = []
    for verdict in if_bad.backups:
        entry = by_id[verdict.entry.backup.backup_id]
        if not verdict.is_kept and entry.backup.backup_id in needed_ids:
            backups.append(RetentionVerdict(entry, True, (_MAY_BE_INTACT,)))
        else:
            backups.append(replace(verdict, entry=entry))
    needed_logs = {verdict.log.stored.name: verdict for verdict in if_good.logs if verdict.is_kept}
    logs = [
        verdict if verdict.is_kept else needed_logs.get(verdict.log.stored.name, verdict) for verdict in if_bad.logs
    ]
    return replace(if_bad, backups=tuple(backups), logs=tuple(logs))


def _plan_by_states(
    strategy: StoreStrategy,
    source: str,
    entries: Sequence[CatalogueEntry],
    logs: Sequence[LogRange],
    now: datetime,
    forks: Mapping[tuple[str, int], str],
    *,
    expire_unreadable: bool,
    primary: str,
    last_expiry: datetime,
    good_backup_ids: Collection[str],
    ledger_backups: Sequence[Backup],
    reached_ids: Sequence[Collection[str]],
) -> RetentionPlan:
    """Decide which backups and which WAL or oplog can be deleted, assuming that each backup's `state` is right.

    `plan_retention` calls this twice if a failed test restore leaves it unclear whether some backups are good.
    """
    own_entries = sorted(entries, key=lambda entry: entry.backup.sort_key)
    clusters = clusters_by_incarnation([entry.backup for entry in own_entries])
    foreign = {incarnation for incarnation, cluster in clusters.items() if primary not in ("", cluster)}
    bases = _WindowBases(strategy, own_entries, logs, now, forks, foreign)
    reasons = _reasons_to_keep(strategy, own_entries, bases, now, good_backup_ids, reached_ids)
    companions = choose_companions(own_entries, ledger_backups)
    if foreign:  # a stray backup must not take the place of the primary's
        of_primary = [entry for entry in own_entries if entry.backup.incarnation not in foreign]
        companions += choose_companions(of_primary, ledger_backups)
    for backup_id, reason in dict.fromkeys((kept.backup.backup_id, kept.reason) for kept in companions):
        reasons[backup_id].append(reason)
    unreadable = [entry.backup for entry in own_entries if entry.is_key_missing]
    for backup in unreadable:
        reasons[backup.backup_id] = [] if expire_unreadable else [_KEY_MAY_BE_FOUND]

    # An archive is written all the time, however rare the backups are.
    scheduled_gap = timedelta() if strategy.log_window and logs else longest_backup_gap(strategy)
    clock_problem = detect_clock_jump(
        own_entries, logs, now, max(strategy.retention.values()), last_expiry, scheduled_gap
    )
    if refusal := clock_problem or _reason_to_keep_all(own_entries, reasons):
        verdicts = tuple(
            RetentionVerdict(entry, True, tuple(reasons[entry.backup.backup_id]) or (refusal,)) for entry in own_entries
        )
        log_verdicts = tuple(LogVerdict(log, True, refusal) for log in logs)
        return RetentionPlan(strategy.store, source, now, verdicts, log_verdicts, refusal)

    # The newest backup comes first, so that an incremental backup is deleted before its parent.
    backups = []
    for entry in reversed(own_entries):
        if keep_reasons := reasons[entry.backup.backup_id]:
            backups.append(RetentionVerdict(entry, True, tuple(keep_reasons)))
        else:
            backups.append(RetentionVerdict(entry, False, (_expiry_reason(strategy, entry),)))
    kept_backups = [verdict.entry.backup for verdict in backups if verdict.is_kept]
    ranges = _plan_ranges(strategy, kept_backups, bases, companions)
    if unreadable and not expire_unreadable:
        ranges = _keep_for_unreadable(ranges, unreadable[-1], own_entries)
    return RetentionPlan(strategy.store, source, now, tuple(backups), ranges)


def plan_keep_all(
    store: StoreName, source: str, entries: Sequence[CatalogueEntry], logs: Sequence[LogRange], now: datetime
) -> RetentionPlan:
    """Return a plan that keeps everything, for a store that is absent from `backup_strategy`.

    Such a store gets no new backups, so nothing would replace the old backups.
    """
    reason = f"backup_strategy has no {store} in the policy file, so no retention period applies"
    verdicts = tuple(RetentionVerdict(entry, True, (reason,)) for entry in entries)
    return RetentionPlan(store, source, now, verdicts, tuple(LogVerdict(log, True, reason) for log in logs), reason)


def _keep_for_unreadable(
    ranges: Sequence[LogVerdict], newest: Backup, entries: Sequence[CatalogueEntry]
) -> tuple[LogVerdict, ...]:
    """Change the retention decisions so that WAL or oplog is kept if a backup with a missing key may need it.

    `newest` is the newest backup whose encryption key is missing. Everything that precedes the next readable backup, by
    time or by position, is kept.
    """
    # The positions of an unreadable backup are unknown, so the next readable backup provides the bound.
    later = (entry.backup for entry in entries if entry.backup.sort_key > newest.sort_key and entry.backup.begins)
    first = next(later, None)

    def is_older(log: LogRange) -> bool:
        if first is None or log.stored_at <= first.ended_at:
            return True
        return log.incarnation == first.incarnation and encode_position(log.begins) < encode_position(first.begins)

    verdicts = []
    for verdict in ranges:
        if not verdict.is_kept and is_older(verdict.log):
            verdicts.append(LogVerdict(verdict.log, True, "a backup whose key is missing may need it"))
        else:
            verdicts.append(verdict)
    return tuple(verdicts)


def restorable_entries(entries: Iterable[CatalogueEntry]) -> list[CatalogueEntry]:
    """Return the backups that can be restored, because neither they nor their parents are missing or FAILED."""
    by_id = {entry.backup.backup_id: entry for entry in entries}
    return [entry for entry in by_id.values() if _is_chain_complete(entry, by_id)]


def _is_chain_complete(entry: CatalogueEntry, by_id: Mapping[str, CatalogueEntry]) -> bool:
    visited: set[str] = set()
    link: CatalogueEntry | None = entry
    while link is not None and link.state is not BackupState.FAILED:
        parent = link.backup.parent_id
        if parent is None:
            return link.backup.kind is not BackupKind.INCREMENTAL
        if parent in visited:
            return False
        visited.add(parent)
        link = by_id.get(parent)
    return False


def _reasons_to_keep(
    strategy: StoreStrategy,
    entries: Sequence[CatalogueEntry],
    bases: _WindowBases,
    now: datetime,
    good_backup_ids: Collection[str],
    reached_ids: Sequence[Collection[str]],
) -> dict[str, list[str]]:
    """Return, for every backup, the reasons to keep it."""
    reasons: dict[str, list[str]] = {entry.backup.backup_id: [] for entry in entries}
    for entry in entries:
        period = strategy.retention.get(entry.backup.kind, strategy.retention[BackupKind.FULL])
        if _is_in_repository(strategy, entry.backup):
            reasons[entry.backup.backup_id].append("only pgBackRest expires it")
        elif entry.backup.ended_at >= now - period:
            reasons[entry.backup.backup_id].append(f"{entry.backup.kind} backups are kept for {_format_period(period)}")

    # The primary's cluster is also counted alone. Otherwise two PROVEN backups of a staging server or an empty stack
    # would let the primary's last ones expire.
    proven = _newest_proven_backups(entries)
    of_primary = _newest_proven_backups([entry for entry in entries if entry.backup.incarnation not in bases.foreign])
    for backup, reason in of_primary:
        if (backup, reason) not in proven:
            proven.append((backup, f"{reason} of the primary's cluster"))
    if any(entry.gaps for entry in entries):
        for backup, reason in _newest_proven_backups(entries, must_be_complete=True):
            proven.append((backup, f"{reason} that are complete"))
    for backup, reason in proven + bases.chosen + choose_long_term(entries, strategy.long_term, now, reached_ids):
        reasons[backup.backup_id].append(reason)
    for backup_id in _backups_before_losses(entries, good_backup_ids):
        reasons[backup_id].append(_PRECEDES_LOSS.format(strategy.store, entries[0].backup.source))

    parents = {entry.backup.backup_id: entry.backup.parent_id for entry in entries}
    linked_ids: set[str] = set()
    # Newest first: a parent that is kept for a child's sake keeps its own parent.
    for entry in reversed(entries):
        if reasons[entry.backup.backup_id]:
            _keep_chain(entry.backup.backup_id, parents, reasons, linked_ids)
    return reasons


def _backups_before_losses(entries: Sequence[CatalogueEntry], good_backup_ids: Collection[str]) -> set[str]:
    """Return the IDs of the backups that must be kept because they precede a large data loss.

    The last backup before each loss may still fail a check, so the newest backup up to that point that has passed a
    test restore is included too.
    """
    kept_ids = set()
    for index, entry in enumerate(entries):
        if entry.backup.backup_id in good_backup_ids:
            proven = [older for older in restorable_entries(entries[: index + 1]) if older.state is BackupState.PROVEN]
            kept_ids |= {kept.backup.backup_id for kept in (entry, *proven[-1:])}
    return kept_ids


def _is_in_repository(strategy: StoreStrategy, backup: Backup) -> bool:
    """Return whether a backup belongs to the pgBackRest stanza that the policy currently specifies.

    For a backup of a former stanza, retention deletes only Tiering's record.
    """
    rules = strategy.pgbackrest
    if rules is None or not backup.is_pgbackrest:
        return False
    return (backup.facts.get("stanza"), backup.facts.get("repo")) == (rules.stanzas.get(backup.source), rules.repo)


def _keep_chain(
    backup_id: str, parents: Mapping[str, str | None], reasons: dict[str, list[str]], linked_ids: set[str]
) -> None:
    child = backup_id
    parent = parents[backup_id]
    # The walk ends at a link that is already recorded, which also ends it if the parents form a cycle.
    while parent in reasons and child not in linked_ids:
        linked_ids.add(child)
        reasons[parent].append(f"{child} depends on it")
        child = parent
        parent = parents[parent]


def _newest_proven_backups(
    entries: Sequence[CatalogueEntry], *, must_be_complete: bool = False
) -> list[tuple[Backup, str]]:
    """Return the newest full and AOF backups that have passed a test restore, which are kept regardless of age."""
    proven_entries = [entry for entry in restorable_entries(entries) if entry.state is BackupState.PROVEN]
    if must_be_complete:
        proven_entries = [entry for entry in proven_entries if not entry.gaps]
    kept = []
    for kind in (BackupKind.FULL, BackupKind.AOF):
        backups = [entry.backup for entry in proven_entries if entry.backup.kind is kind]
        newest = sorted(backups, key=_end_time_key)[-PROVEN_MIN:]
        kept += [(backup, f"one of the newest {PROVEN_MIN} proven {kind} backups") for backup in newest]
    return kept


@dataclass(frozen=True, slots=True)
class _ArchivedRange:
    """An archived piece of WAL or oplog, with its start and end positions encoded as sortable strings."""

    log: LogRange
    begins: str
    ends: str


class _WindowBases:
    """Selects the base backups that must be kept so that the whole PITR window remains restorable.

    The selection is made for each server history (incarnation) and timeline.
    """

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

        # Each event is (time, incarnation, timeline), so `max` returns the latest.
        self._activity = [(log.stored_at, log.incarnation, log.timeline) for log in logs]
        for entry in entries:
            if entry.backup.incarnation:
                self._activity.append((entry.backup.ended_at, entry.backup.incarnation, _timeline_of(entry.backup)))

        self._usable: dict[str, list[CatalogueEntry]] = defaultdict(list)
        if self.has_window:
            for entry in restorable_entries(entries):
                # A dump cannot replay WAL, and pgBackRest has its own archive.
                if not entry.backup.is_logical and not entry.backup.is_pgbackrest:
                    self._usable[entry.backup.incarnation].append(entry)
        self.chosen = [pair for incarnation in list(self._usable) for pair in self._choose_bases(incarnation)]

    def first_needed_position(self, incarnation: str) -> str | None:
        """Return the position from which WAL or oplog must be kept for the point-in-time recovery window.

        `incarnation` identifies the server's history. Return None if that history has no base backup.
        """
        bases = [backup for backup, _ in self.chosen if backup.incarnation == incarnation]
        bases += [entry.backup for entry in self._usable.get(incarnation, ()) if entry.backup.ended_at >= self.opens]
        return min((encode_position(replay_start(backup)) for backup in bases), default=None)

    def _choose_bases(self, incarnation: str) -> list[tuple[Backup, str]]:
        """Choose the base backups that a restore to the start of the point-in-time recovery window would need.

        For each timeline in the window, these are the newest usable backup and the newest test-restored backup from
        before the window.
        """
        usable_entries = self._usable[incarnation]
        logs = self.logs.get(incarnation, [])
        # The newest backup may still fail its test restore, and an unchecked incremental backup is restored only by
        # name. The newest backup of each class is therefore kept.
        old = [entry for entry in usable_entries if entry.backup.ended_at < self.opens]
        proven = [entry for entry in old if entry.state is BackupState.PROVEN]
        with_all_blocks = [entry for entry in old if not entry.backup.may_lack_blocks]
        proven_with_all_blocks = [entry for entry in proven if not entry.backup.may_lack_blocks]

        starts = {branch: position for (name, branch), position in self._forks.items() if name == incarnation}
        for span in logs:
            starts[span.log.timeline] = min(span.begins, starts.get(span.log.timeline, span.begins))

        chosen: dict[str, tuple[Backup, str]] = {}
        for branch in self._active_timelines(incarnation):
            gapless_from = self._contiguous_from(logs, branch)
            for entries, label in (
                (old, "newest backup"),
                (proven, "newest proven backup"),
                (with_all_blocks, "newest backup with all blocks"),
                (proven_with_all_blocks, "newest proven backup with all blocks"),
            ):
                # Replay cannot cross a gap, so a backup from before one does not reach the window.
                candidates = [entry.backup for entry in entries if _first_needed_position(entry.backup) >= gapless_from]
                for backup in _newest_on_branch(candidates, starts, branch):
                    reason = f"the {label} from which the PITR window is replayed"
                    chosen.setdefault(backup.backup_id, (backup, reason))
        return list(chosen.values())

    def _active_timelines(self, incarnation: str) -> list[int]:
        """Return the timelines that a server was on at some time during the point-in-time recovery window.

        These are the timelines with a backup, WAL or oplog in the window. The timeline of the last activity before the
        window counts too, because an idle server archives nothing more. So does the new timeline of a server that was
        just recovered, of which only the start is known.
        """
        timelines = {branch for at, name, branch in self._activity if at >= self.opens and name == incarnation}
        # Another cluster's activity is ignored for the primary, which keeps its last state even if only a staging
        # server has been archived since.
        activity = [event for event in self._activity if incarnation in self.foreign or event[1] not in self.foreign]
        if activity and max(activity)[1] == incarnation:
            newest = max(branch for _, name, branch in activity if name == incarnation)
            timelines |= {branch for name, branch in self._forks if name == incarnation and branch > newest}
        last_before_window = max((event for event in activity if event[0] < self.opens), default=None)
        if last_before_window:
            _, last_incarnation, last_timeline = last_before_window
            if last_incarnation == incarnation:
                timelines.add(last_timeline)
        return sorted(timelines)

    def _contiguous_from(self, logs: Iterable[_ArchivedRange], branch: int) -> str:
        """Return the position from which the archived WAL or oplog has no gap up to the start of the PITR window.

        All earlier timelines are included: its ancestors are unknown without the history files, and keeping too much is
        the safer error.
        """
        covered = ""
        gapless_from = ""
        for span in logs:
            if span.log.timeline <= branch:
                is_own = span.log.timeline == branch
                if span.begins > covered and is_own and span.log.stored_at < self.opens:
                    gapless_from = span.begins
                covered = max(covered, span.ends)
        return gapless_from


def _newest_on_branch(candidates: Sequence[Backup], starts: Mapping[int, str], branch: int) -> list[Backup]:
    """Return the newest backup on the timeline `branch`, or else the backups that the timeline may descend from.

    In the second case, the result has each earlier timeline's newest backup from before each fork. Several are needed
    because the timeline's ancestors are unknown without the history files.
    """
    if on_branch := [backup for backup in candidates if _timeline_of(backup) == branch]:
        return [max(on_branch, key=_end_time_key)]
    newest = []
    for earlier in {_timeline_of(backup) for backup in candidates if _timeline_of(backup) < branch}:
        forks = [starts[later] for later in starts if earlier < later <= branch]
        earlier_backups = [backup for backup in candidates if _timeline_of(backup) == earlier]
        for fork in forks or [_AFTER_ALL]:
            before_fork = [backup for backup in earlier_backups if encode_position(backup.ends) <= fork]
            if before_fork:
                newest.append(max(before_fork, key=_end_time_key))
    return newest


def _first_needed_position(backup: Backup) -> str:
    """Return the first WAL or oplog position that must be archived for a restore from this backup."""
    position = encode_position(replay_start(backup))
    if backup.store in _NEEDS_LOG_TO_START:
        return position
    # A MongoDB backup includes the oplog up to its end, so the archive may begin one increment later.
    head, dot, tail = position.rpartition(".")
    return f"{head}{dot}{int(tail) + 1:0{len(tail)}d}"


def replay_start(backup: Backup) -> str:
    """Return the WAL or oplog position at which a restore of this backup starts to replay."""
    return backup.begins if backup.store in _NEEDS_LOG_TO_START else backup.ends


def _plan_ranges(
    strategy: StoreStrategy, kept: Sequence[Backup], bases: _WindowBases, companions: Sequence[CompanionBackup]
) -> tuple[LogVerdict, ...]:
    """Decide whether to keep each archived WAL or oplog range, and return the decisions oldest first."""
    backup_ranges = [
        _consistency_range(backup) for backup in kept if strategy.store in _NEEDS_LOG_TO_START and backup.begins
    ]
    for companion in companions:
        backup = companion.backup
        if companion.replays_until and backup.ends:
            positions = (encode_position(backup.ends), encode_position(companion.replays_until))
            backup_ranges.append((backup.backup_id, backup.incarnation, *positions))
    verdicts = []
    for incarnation, logs in bases.logs.items():
        floor = bases.first_needed_position(incarnation)
        needed_logs = [needed for needed in backup_ranges if needed[1] == incarnation]
        for span in logs:
            reason = _reason_to_keep_range(span, floor, needed_logs, bases.opens if bases.has_window else None)
            verdicts.append(
                LogVerdict(span.log, bool(reason), reason or "no restore to a time in the PITR window needs it")
            )
    return tuple(sorted(verdicts, key=lambda verdict: verdict.log.stored_at))


def _reason_to_keep_range(
    span: _ArchivedRange,
    floor: str | None,
    backup_ranges: Sequence[tuple[str, str, str, str]],
    window_start: datetime | None,
) -> str | None:
    if window_start is not None and span.log.stored_at >= window_start:
        return "inside the PITR window"
    if floor is not None and span.ends > floor:
        return "needed to reach the PITR window from the backup before it"
    backup_ids = (backup_id for backup_id, _, first, last in backup_ranges if span.begins < last and span.ends > first)
    backup_id = next(backup_ids, None)
    return f"{backup_id} needs it to become consistent" if backup_id else None


def _consistency_range(backup: Backup) -> tuple[str, str, str, str]:
    """Return the range of WAL that a backup needs to become consistent, as (backup ID, cluster ID, start, end)."""
    # A restore to the backup's end time also needs the commits between its last WAL record and that time.
    ends = str(backup.facts.get(WAL_ENDS, backup.ends))
    # Recovery reads a segment from its first page, which may be in an earlier range.
    begins = lsn_number(backup.begins)
    begins -= begins % int(str(backup.facts.get("wal_segment_bytes", 1)))
    return backup.backup_id, backup.incarnation, encode_position(lsn_text(begins)), encode_position(ends)


def _reason_to_keep_all(entries: Sequence[CatalogueEntry], reasons: Mapping[str, Sequence[str]]) -> str | None:
    """Return the reason why no backup may be deleted yet, such as the lack of a tested full backup, or None."""
    if not entries:
        return "there is no backup"
    for entry in restorable_entries(entries):
        is_proven_full = entry.state is BackupState.PROVEN and entry.backup.kind is not BackupKind.INCREMENTAL
        if is_proven_full and reasons[entry.backup.backup_id]:
            return None
    return "no full backup has passed a test restore"


def _expiry_reason(strategy: StoreStrategy, entry: CatalogueEntry) -> str:
    if entry.is_key_missing:
        return "its key is missing"
    period = strategy.retention.get(entry.backup.kind, strategy.retention[BackupKind.FULL])
    return f"older than {_format_period(period)}, and nothing depends on it"


def _format_period(length: timedelta) -> str:
    days = length.days
    seconds = length.seconds
    return f"{days} d" if not seconds else f"{length.total_seconds() / 3600:g} h"


def _timeline_of(backup: Backup) -> int:
    return int(str(backup.facts.get("timeline", 1 if backup.store is StoreName.POSTGRESQL else 0)))


def _end_time_key(backup: Backup) -> tuple[datetime, str]:
    return backup.ended_at, backup.backup_id
