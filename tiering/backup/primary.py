"""Record which database cluster is the production cluster, when several were backed up under one server name.

Each time a cluster is confirmed as production, an empty object `primary/<store>/<source>/<number>-<incarnation>` is
written to the backup repository. `<incarnation>` is the cluster's ID. The object with the highest number is in effect,
so the order does not depend on a clock.
"""

from __future__ import annotations

from contextlib import suppress

from tiering.backup.catalogue import Catalogue
from tiering.backup.plan.clusters import clusters_by_incarnation, primary_cluster
from tiering.errors import AlreadyExists, PermanentError
from tiering.model.backup import Backup, StoreName
from tiering.stores.owner.plan import RESTORE_RUNBOOK


def find_primary(catalogue: Catalogue, store: StoreName, source: str) -> str:
    """Return the ID of a source's production cluster, or "" if no backup records a cluster."""
    backups = [entry.backup for entry in catalogue.readable_entries(store, source)]
    return primary_cluster(backups, _read_last_confirmation(catalogue, store, source)[1])


def is_of_another_cluster(catalogue: Catalogue, backup: Backup) -> bool:
    """Return whether a backup was taken from a cluster other than the production cluster."""
    if backup.store not in (StoreName.POSTGRESQL, StoreName.MONGODB):
        return False
    clusters = clusters_by_incarnation(
        [entry.backup for entry in catalogue.readable_entries(backup.store, backup.source)]
    )
    cluster = clusters.get(backup.incarnation)
    return cluster is not None and cluster != find_primary(catalogue, backup.store, backup.source)


def confirm_primary(catalogue: Catalogue, store: StoreName, source: str, incarnation: str) -> None:
    """Record that the server with this history ID (`incarnation`) belongs to the production cluster. Idempotent."""
    number, confirmed = _read_last_confirmation(catalogue, store, source)
    if confirmed != incarnation:
        with suppress(AlreadyExists):
            catalogue.vault.put(f"primary/{store}/{source}/{number + 1:08x}-{incarnation}", b"")


def is_confirmed(catalogue: Catalogue, store: StoreName, source: str, incarnation: str) -> bool:
    """Return whether `incarnation` is the ID of the server that was last confirmed as the production server."""
    return _read_last_confirmation(catalogue, store, source)[1] == incarnation


def empty_server_error(store: StoreName, source: str) -> PermanentError:
    """Build the error that refuses to back up a new, empty server in place of one whose disk may have been lost."""
    cause = (
        "the server is new and started without the data that the existing backups contain, so Tiering does not add "
        "it to those backups"
    )
    hint = (
        f"If the data was lost, recover it: see {RESTORE_RUNBOOK}. "
        f"Only if this server now has all your data, run `tiering backup {store} --primary --source {source}`."
    )
    return PermanentError("archive", f"{store}/{source}", cause, hint)


def record_primary(catalogue: Catalogue, store: StoreName, source: str) -> None:
    """Record which database cluster is production, before the retention job deletes any backup.

    Without this record, the cluster of the oldest backup counts as production. Once old backups are deleted, that could
    be another cluster, such as a staging server.
    """
    clusters = clusters_by_incarnation([entry.backup for entry in catalogue.readable_entries(store, source)])
    primary = find_primary(catalogue, store, source)
    if incarnations := [incarnation for incarnation, cluster in clusters.items() if cluster == primary]:
        confirm_primary(catalogue, store, source, incarnations[-1])


def _read_last_confirmation(catalogue: Catalogue, store: StoreName, source: str) -> tuple[int, str]:
    prefix = f"primary/{store}/{source}/"
    name = max((stat.key.removeprefix(prefix) for stat in catalogue.vault.list_objects(prefix)), default="0-")
    number, _, incarnation = name.partition("-")
    return int(number, 16), incarnation
