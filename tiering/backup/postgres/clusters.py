"""Find the PostgreSQL clusters that were backed up under the same server name, and choose which cluster to restore."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path

from tiering.backup.catalogue import Catalogue
from tiering.backup.plan import wal
from tiering.backup.plan.clusters import ArchivedCluster, ArchivedClusters
from tiering.backup.postgres.pgbackrest.archive import RepositoryArchive
from tiering.backup.postgres.timelines import read_timelines
from tiering.backup.postgres.wal.archive import STORE, LogArchive, newest_backup, readable_backups, segment_bytes_of
from tiering.backup.postgres.wal.scan import WalScan
from tiering.backup.primary import find_primary
from tiering.backup.stores.postgres.programs import PgTools
from tiering.errors import SettingsError
from tiering.stores.temporary import temporary_directory


def choose_cluster(
    catalogue: Catalogue, source: str, tools: PgTools, temp_parent: Path | None, at: datetime | None,
    *, named: str = "", must_be_confirmed: bool = False,
) -> str:  # fmt: skip
    """Return the system identifier of the PostgreSQL cluster to restore to time `at` (None means latest).

    If the operator has chosen a cluster, pass it as `named`. No WAL is read if only one cluster was ever backed up.

    Raises:
        NotFound: There is no backup, or the operator has to choose a cluster.
    """
    system_ids = _list_clusters(catalogue, source)
    if named in system_ids:
        return named
    if len(system_ids) == 1 and not named:
        return system_ids[0]
    clusters = read_clusters(catalogue, source, tools, temp_parent)
    cluster = clusters.by_system_id(named) if named else clusters.choose(at, must_be_confirmed=must_be_confirmed)
    return cluster.system_id


def has_several_clusters(catalogue: Catalogue, source: str) -> bool:
    """Return whether several PostgreSQL clusters were backed up under this source name; raise NotFound if none was."""
    return len(_list_clusters(catalogue, source)) > 1


def read_clusters(catalogue: Catalogue, source: str, tools: PgTools, temp_parent: Path | None) -> ArchivedClusters:
    """Find the period that the backups and WAL of each PostgreSQL cluster of this source cover.

    WAL is downloaded into a temporary directory under `temp_parent`.
    """
    backups = [entry.backup for entry in catalogue.readable_entries(STORE, source)]
    clusters = []
    for system_id in _list_clusters(catalogue, source):
        own_backups = [backup for backup in backups if backup.incarnation == system_id]
        times = [wal.consistent_at(backup) for backup in own_backups]
        version = 0
        timelines = []
        if own_backups:
            version = int(str(own_backups[-1].facts["server_version"])) // 10_000
            # The programs of a former major version may be uninstalled, which must not block the other clusters.
            with suppress(SettingsError), open_wal_scan(catalogue, source, tools, temp_parent, system_id) as scan:
                timelines = read_timelines(scan).all
        if timelines:
            times += [timeline.ends_at for timeline in timelines]
        else:
            # Without commit times, the upload times of the WAL are the best estimate.
            stored_times = [span.stored_at for span in catalogue.logs(STORE, source, system_id)]
            times += sorted(stored_times)[-1:] if own_backups else stored_times
        if times:  # retention may have deleted its last WAL meanwhile
            clusters.append(ArchivedCluster(system_id, version, min(times), max(times)))
    return ArchivedClusters(f"{STORE}/{source}", clusters, find_primary(catalogue, STORE, source))


@contextmanager
def open_wal_scan(
    catalogue: Catalogue, source: str, tools: PgTools, temp_parent: Path | None, incarnation: str | None = None
) -> Iterator[WalScan]:
    """Open a cluster's archived WAL for searching, by default the primary's. The fetched segments are deleted on exit.

    Raises:
        NotFound: the cluster has no backup.
    """
    newest = newest_backup(catalogue, source, incarnation)
    tools = tools.of_version(int(str(newest.facts["server_version"])), f"postgresql/{source}", newest.extensions)
    if newest.is_pgbackrest:
        archive: LogArchive = RepositoryArchive(catalogue, newest)
    else:
        archive = LogArchive(catalogue, source, newest.incarnation, segment_bytes_of(newest))
    with temporary_directory(".tiering-log-", temp_parent) as temp_dir:
        yield WalScan(archive, tools, Path(temp_dir), newest.incarnation)


def _list_clusters(catalogue: Catalogue, source: str) -> list[str]:
    backed_up = {backup.incarnation for backup in readable_backups(catalogue, source)}
    return sorted(backed_up.union(catalogue.incarnations(STORE, source)))
