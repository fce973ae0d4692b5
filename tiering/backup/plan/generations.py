"""Choose the weekly, monthly and yearly backups to keep, so that all systems can be restored to the same moments.

A recovery restores PostgreSQL, MongoDB and the other systems to one point in time. Once the WAL has expired, an old
backup of Tiering's metadata in PostgreSQL can be restored only to the moment when that backup ended. Retention must
therefore also keep the backups that the other systems need to reach that moment.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from tiering.backup.plan.clusters import clusters_by_incarnation
from tiering.backup.plan.timelines import format_target_time
from tiering.backup.plan.wal import consistent_at
from tiering.model.backup import (
    Backup,
    BackupKind,
    BackupPeriod,
    BackupState,
    CatalogueEntry,
    LogRange,
    StoreName,
    encode_position,
)

LEDGER_SOURCES = ("main", "warm")
TIMED_STORES = (StoreName.POSTGRESQL, StoreName.MONGODB, StoreName.APPLICATION_DATA)
"""The systems whose long-term backup must be older than the PostgreSQL backup that it is restored with.

A backup of the S3 buckets may be newer.
"""
_PERIOD_NAMES = {BackupPeriod.WEEKLY: "%G-W%V", BackupPeriod.MONTHLY: "%Y-%m", BackupPeriod.YEARLY: "%Y"}
_OPLOG_MARGIN_SECONDS = 2  # a restore needs one entry after its target


@dataclass(frozen=True, slots=True)
class CompanionBackup:
    """A backup of another system that is kept so that it can be restored with a long-term PostgreSQL backup.

    Attributes:
        replays_until: The position up to which the backup's WAL or oplog must be kept too, or "" if none is needed.
    """

    backup: Backup
    reason: str
    replays_until: str = ""


def choose_long_term(
    entries: Sequence[CatalogueEntry],
    lengths: Mapping[BackupPeriod, timedelta],
    now: datetime,
    reached_ids: Sequence[Collection[str]] = (),
) -> list[tuple[Backup, str]]:
    """Choose the backups to keep as weekly, monthly and yearly backups, and return each with the reason.

    For each period, the first full backup that passed a test restore is chosen, or else the first full backup.

    `reached_ids` has one set for each other backed-up system. The set holds the IDs of the backups to whose time that
    system can be restored too. The period's first backup from each set is also kept. The sets are considered
    separately, so adding a system cannot expire a backup that another system needs.
    """
    fulls = [entry for entry in entries if entry.backup.kind is BackupKind.FULL]
    fulls.sort(key=lambda entry: (entry.state is not BackupState.PROVEN, bool(entry.gaps), entry.backup.sort_key))
    # Each cluster has its own, so that a staging server's backup cannot take the place of the primary's.
    clusters = clusters_by_incarnation([entry.backup for entry in entries])
    chosen = []
    for period, length in lengths.items():
        candidates: dict[tuple[str | None, str], list[Backup]] = defaultdict(list)
        for entry in fulls:
            if entry.state is not BackupState.FAILED:
                name = entry.backup.began_at.astimezone(UTC).strftime(_PERIOD_NAMES[period])
                candidates[clusters.get(entry.backup.incarnation), name].append(entry.backup)
        for (_, name), backups in candidates.items():
            for backup in _choose_firsts(backups, reached_ids):
                if now - backup.ended_at <= length:
                    reason = f"the {period} backup of {name}, for --to {format_target_time(_restored_time(backup))}"
                    if any(backup.backup_id not in ids for ids in reached_ids):
                        reason += " (not every store reaches that time)"
                    chosen.append((backup, reason))
    return chosen


def _choose_firsts(backups: Sequence[Backup], reached_ids: Sequence[Collection[str]]) -> list[Backup]:
    firsts = [backups[0]]
    for ids in reached_ids:
        first = next((backup for backup in backups if backup.backup_id in ids), backups[0])
        if first not in firsts:
            firsts.append(first)
    return firsts


def find_reached_ids(
    entries: Sequence[CatalogueEntry], logs: Sequence[LogRange], ledger_backups: Sequence[Backup]
) -> set[str]:
    """Return the IDs of the PostgreSQL backups to whose time another system can be restored as well.

    `entries` and `logs` are the other system's backups and its archived WAL or oplog. `ledger_backups` are the backups
    of the PostgreSQL server that holds Tiering's metadata.
    """
    entries = sorted(entries, key=lambda entry: entry.backup.sort_key)
    spans = sorted((encode_position(log.begins), encode_position(log.ends), log.incarnation) for log in logs)

    def can_replay(companion: CompanionBackup) -> bool:
        if not (spans and companion.replays_until and companion.backup.ends):
            return True
        position = encode_position(companion.backup.ends)
        for begins, ends, incarnation in spans:
            if incarnation == companion.backup.incarnation and begins <= position < ends:
                position = ends
        return position >= encode_position(companion.replays_until)

    reached_ids = set()
    for ledger_backup in ledger_backups:
        for companion in choose_companions(entries, [ledger_backup]):
            if _restored_time(companion.backup) <= _restored_time(ledger_backup) and can_replay(companion):
                reached_ids.add(ledger_backup.backup_id)
    return reached_ids


def choose_companions(entries: Sequence[CatalogueEntry], ledger_backups: Sequence[Backup]) -> list[CompanionBackup]:
    """Choose the backups of one system that are needed to restore it to the time of each given PostgreSQL backup.

    `entries` are that system's backups, oldest first. `ledger_backups` are the long-term backups of the PostgreSQL
    server that holds Tiering's metadata.
    """
    fulls = [entry for entry in entries if entry.backup.kind is BackupKind.FULL]
    usable = [entry.backup for entry in fulls if entry.state is not BackupState.FAILED]
    # The nearest backup may yet fail a check, so the nearest PROVEN one stays too.
    proven = [entry.backup for entry in fulls if entry.state is BackupState.PROVEN]
    companions: list[CompanionBackup] = []
    for ledger_backup in ledger_backups:
        for backups in filter(None, (usable, proven)):
            companions += _reach_backup(backups, ledger_backup)
    return companions


def _reach_backup(backups: Sequence[Backup], ledger_backup: Backup) -> Iterator[CompanionBackup]:
    reason = f"this backup is restored with the long-term backup {ledger_backup.backup_id}"
    at = _restored_time(ledger_backup)
    match backups[0].store:
        case StoreName.MONGODB:
            until = f"{int(at.timestamp()) + _OPLOG_MARGIN_SECONDS},0"
            earlier = [backup for backup in backups if _restored_time(backup) <= at]
            yield from (CompanionBackup(backup, reason, until) for backup in earlier[-1:])
        case StoreName.POSTGRESQL:
            # An LSN tells no time, so the hot server keeps its WAL up to its next backup.
            earlier = [backup for backup in backups if _restored_time(backup) <= at]
            later = [backup for backup in backups if _restored_time(backup) > at and backup.ends][:1]
            until = later[0].ends if later else ""
            yield from (CompanionBackup(backup, reason, until) for backup in earlier[-1:] + later)
        case StoreName.LAKE | StoreName.APPLICATION_DATA | StoreName.CONFIGURATION as store:
            earlier = [backup for backup in backups if backup.began_at <= at]
            # Only the next inventory has the objects that were written since the last one.
            later = list(backups[len(earlier) :][:1]) if store is StoreName.LAKE else []
            yield from (CompanionBackup(backup, reason) for backup in earlier[-1:] + later)


def _restored_time(backup: Backup) -> datetime:
    if "ends_wall" in backup.facts:
        return datetime.fromisoformat(str(backup.facts["ends_wall"]))
    is_physical = backup.store is StoreName.POSTGRESQL and not backup.is_logical
    return consistent_at(backup) if is_physical else backup.began_at
