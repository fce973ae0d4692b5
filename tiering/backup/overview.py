"""Collect the data that `tiering backups` displays.

This is read-only, and needs only the recovery kit: the backup key and the settings of the backup location.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

from tiering import errors
from tiering.backup import api
from tiering.backup.catalogue import open_catalogue
from tiering.backup.losses import list_open_losses
from tiering.backup.plan.losses import ContentLoss
from tiering.model.backup import BackupStrategy, CatalogueEntry, StoreName
from tiering.policy.backups import BackupDue, list_due_backups
from tiering.settings import load_recovery_settings, load_settings

GRACE = timedelta(hours=1)
"""How late a scheduled backup may be before it counts as overdue."""


@dataclass(frozen=True, slots=True)
class BackupOverview:
    """The data for `tiering backups`: backups, due times, WAL and oplog archives, gaps and unaccepted losses."""

    entries: list[CatalogueEntry]
    due: list[BackupDue]
    archives: list[api.ArchiveState]
    gaps: list[api.LogGap]
    losses: list[ContentLoss]


def read_backup_overview(store: StoreName | None, now: datetime) -> BackupOverview:
    """Collect what `tiering backups` shows about the backups of one kind of system, or of all if `store` is None.

    If only the backups' location and key are configured, the result does not say which backups are due.
    """
    kit = load_recovery_settings()
    strategy = None
    with suppress(errors.SettingsError):
        strategy = api.read_strategy(load_settings())
    catalogue = open_catalogue(kit)
    entries = catalogue.all_entries(store)
    due = _due_backups(strategy, entries, now, store) if strategy else []
    archives = api.describe_archives(catalogue, entries, kit.scratch_dir)
    gaps = api.find_log_gaps(catalogue, entries, archives)
    gaps = [gap for gap in gaps if strategy is None or gap.store in strategy.archived]
    return BackupOverview(entries, due, archives, gaps, list_open_losses(catalogue.vault, store))


def _due_backups(
    strategy: BackupStrategy, entries: list[CatalogueEntry], now: datetime, store: StoreName | None
) -> list[BackupDue]:
    usable = [entry.backup for entry in entries if entry.is_recoverable]
    usable = [backup for backup in usable if not backup.is_dated_after(now)]
    due: list[BackupDue] = []
    for rules in strategy.stores:
        if store in (None, rules.store):
            starts = [(backup.kind, backup.began_at) for backup in usable if backup.store is rules.store]
            due += list_due_backups(rules, starts, now, GRACE)
    return due
