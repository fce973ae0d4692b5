"""Choose the weekly, monthly and yearly backups, and what the other stores keep in order to be restored with them.

A recovery takes all stores to one time. After its WAL has expired, a backup of the ledger can be restored only to its
own end, so that is the time which the other stores must still reach.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from tiering.backup.plan.clusters import clusters_by_incarnation
from tiering.backup.plan.timelines import format_target_time
from tiering.backup.plan.wal import consistent_at
from tiering.model.backup import Backup, BackupKind, BackupPeriod, BackupState, CatalogueEntry, StoreName

LEDGER_SOURCES = ("main", "warm")
_PERIOD_NAMES = {BackupPeriod.WEEKLY: "%G-W%V", BackupPeriod.MONTHLY: "%Y-%m", BackupPeriod.YEARLY: "%Y"}
_OPLOG_MARGIN_SECONDS = 2  # a restore needs one entry after its target


@dataclass(frozen=True, slots=True)
class CompanionBackup:
    """A backup that is restored together with a long-term backup of the ledger.

    Attributes:
        replays_until: the position up to which its WAL or oplog is needed; empty if none is.
    """

    backup: Backup
    reason: str
    replays_until: str = ""


def choose_long_term(
    entries: Sequence[CatalogueEntry], lengths: Mapping[BackupPeriod, timedelta], now: datetime
) -> list[tuple[Backup, str]]:
    """Return one source's backup of each period, with the reason: the first PROVEN full one, or else the first."""
    fulls = [entry for entry in entries if entry.backup.kind is BackupKind.FULL]
    fulls.sort(key=lambda entry: (entry.state is not BackupState.PROVEN, entry.backup.sort_key))
    # Each cluster has its own, so that a staging server's backup cannot take the place of the primary's.
    clusters = clusters_by_incarnation([entry.backup for entry in entries])
    chosen = []
    for period, length in lengths.items():
        firsts: dict[tuple[str | None, str], Backup] = {}
        for entry in fulls:
            if entry.state is not BackupState.FAILED:
                name = entry.backup.began_at.astimezone(UTC).strftime(_PERIOD_NAMES[period])
                firsts.setdefault((clusters.get(entry.backup.incarnation), name), entry.backup)
        for (_, name), backup in firsts.items():
            if now - backup.ended_at <= length:
                target = format_target_time(_restored_time(backup))
                chosen.append((backup, f"the {period} backup of {name}, for --to {target}"))
    return chosen


def choose_companions(entries: Sequence[CatalogueEntry], ledger_backups: Sequence[Backup]) -> list[CompanionBackup]:
    """Return what takes another source to the times of the ledger's long-term backups. `entries` are oldest first."""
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
    reason = f"it is restored with the long-term backup {ledger_backup.backup_id}"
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
