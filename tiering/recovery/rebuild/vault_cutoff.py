"""Make `tiering rebuild` ignore the backups of a newer installation that used the same backup location.

For example, someone may have started empty servers after the original servers were lost. The backups of those empty
servers are the newest, but must not be restored.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import override

from tiering.backup import Catalogue, ListedBackup, parse_start_time
from tiering.backup.plan import ArchivedClusters
from tiering.model.backup import LogRange, StoreName


def find_cutoff(clusters: ArchivedClusters, system_id: str) -> datetime | None:
    """Return the time after which other stores' backups belong to a later installation than cluster `system_id`.

    Return None if that PostgreSQL cluster was the last to be archived.
    """
    target = clusters.by_system_id(system_id)
    # The upper half of a system identifier is the time of initdb, before which that installation backed up nothing.
    initdb_times = [int(cluster.system_id) >> 32 for cluster in clusters.all if cluster.ends_at > target.ends_at]
    return max(target.ends_at, datetime.fromtimestamp(min(initdb_times) - 1, UTC)) if initdb_times else None


@dataclass(frozen=True)
class EarlierCatalogue(Catalogue):
    """A catalogue that hides the backups that began after `cutoff`.

    PostgreSQL backups are not hidden, because they are selected by cluster instead.
    """

    cutoff: datetime = field(kw_only=True)

    @override
    def list_backups(self, store: StoreName | None = None, source: str | None = None) -> list[ListedBackup]:
        return [
            listed
            for listed in super().list_backups(store, source)
            if listed.store is StoreName.POSTGRESQL or parse_start_time(listed.backup_id) <= self.cutoff
        ]

    @override
    def logs(self, store: StoreName, source: str, incarnation: str | None = None) -> list[LogRange]:
        ranges = super().logs(store, source, incarnation)
        if store is StoreName.POSTGRESQL:
            return ranges
        backed_up = {backup.incarnation for backup in self.backups(store, source)}
        return [log for log in ranges if log.incarnation in backed_up]
