"""Decide which database cluster to restore, if several clusters were backed up under the same server name.

A second cluster may be the new primary after pg_upgrade, a staging server, or an empty server that was started after a
data loss. The backups do not show which of these it is, so a restore to `latest` keeps using the known primary's
cluster until a person confirms another cluster.

Choosing the cluster that was archived last, as is done for timelines, could restore an empty server. The command
`tiering take-over`, which lets a new server replace the original, cannot serve as the confirmation, because an empty
server also needs that command before it can be backed up.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import cast

from tiering.backup.plan.timelines import SETTLED_AFTER, format_target_time
from tiering.errors import NotFound
from tiering.model.backup import Backup, StoreName

STANDALONE = "standalone"
"""The placeholder timeline name for MongoDB backups that were taken without an oplog."""


def clusters_by_incarnation(backups: Sequence[Backup]) -> dict[str, str]:
    """Map each server history ID (incarnation) in the backups to its cluster, in order of first backup.

    A PostgreSQL cluster is its system identifier. A MongoDB cluster is named after the timeline that the others descend
    from. Backups that do not record their ancestry, such as those of a standalone MongoDB, belong to no cluster.
    """
    clusters: dict[str, str] = {}
    for backup in backups:
        if backup.store is StoreName.POSTGRESQL and backup.incarnation:
            clusters[backup.incarnation] = backup.incarnation
        elif backup.store is StoreName.MONGODB and "fork" in backup.facts:
            fork = cast(Mapping[str, str], backup.facts["fork"])
            parent = fork.get("parent", backup.incarnation)
            # A timeline that a failover has started may have ended before its first backup.
            parent = next((name for name in (parent, *fork.get("ancestors", "").split()) if name in clusters), parent)
            if parent == STANDALONE and clusters:
                # A replica set that is restored to a backup from before its conversion is not another cluster.
                clusters.setdefault(backup.incarnation, next(reversed(clusters.values())))
            else:
                clusters[backup.incarnation] = clusters.setdefault(parent, parent)
    return clusters


def primary_cluster(backups: Sequence[Backup], confirmed: str) -> str:
    """Return the ID of the database cluster that counts as production.

    This is the cluster that an operator has `confirmed`, if it has backups, and otherwise the cluster of the oldest
    backup.
    """
    clusters = clusters_by_incarnation(backups)
    return clusters.get(confirmed) or next(iter(clusters.values()), "")


@dataclass(frozen=True, slots=True)
class ArchivedCluster:
    """A PostgreSQL cluster that has backups or WAL in the backup repository.

    Attributes:
        version: The cluster's major version, or 0 if it has no readable backup.
        begins_at, ends_at: The times of the cluster's first and last archived commit or backup.
    """

    system_id: str
    version: int
    begins_at: datetime
    ends_at: datetime

    def __str__(self) -> str:
        product = f"PostgreSQL {self.version}" if self.version else "no backup"
        begin = format_target_time(self.begins_at)
        end = format_target_time(self.ends_at)
        return f"cluster {self.system_id} ({product}) covers {begin} to {end}"


class ArchivedClusters:
    """Chooses among the PostgreSQL clusters that were backed up under one source name.

    `primary` is the production cluster's system identifier, as returned by `primary_cluster`.
    """

    def __init__(self, subject: str, clusters: Sequence[ArchivedCluster], primary: str) -> None:
        self.subject = subject
        self.all = sorted(clusters, key=lambda cluster: cluster.begins_at)
        self._primary = self.by_system_id(primary)

    def __str__(self) -> str:
        return "; ".join(map(str, self.all))

    def state_of(self, cluster: ArchivedCluster) -> str:
        """Classify a PostgreSQL cluster by how it relates to the production cluster.

        The result is one of:

        - `primary`: it is the production cluster.
        - `former`: it began before the production cluster.
        - `stray`: it began later, but the production cluster outlasted it.
        - `unconfirmed`: it may have replaced the production cluster.
        """
        primary = self._primary
        if cluster == primary:
            return "primary"
        if cluster.ends_at < primary.begins_at:
            return "former"
        # The primary has not clearly outlasted this cluster, so the cluster may have replaced it.
        if primary.ends_at - cluster.ends_at <= min(SETTLED_AFTER, cluster.ends_at - cluster.begins_at):
            return "unconfirmed"
        return "former" if cluster.begins_at < primary.begins_at else "stray"

    def choose(self, at: datetime | None, *, must_be_confirmed: bool = False) -> ArchivedCluster:
        """Return the PostgreSQL cluster whose backups should be used to restore to time `at` (None means latest).

        Set `must_be_confirmed` for a restore that replaces production. A cluster that was never confirmed as the
        primary is then refused.

        Raises:
            NotFound: The choice is ambiguous, so the operator has to name the cluster.
        """
        if at is None:
            if any(self.state_of(cluster) == "unconfirmed" for cluster in self.all):
                raise self._ambiguity_error(
                    "latest",
                    f"the most recently archived PostgreSQL cluster is not the known primary {self._primary.system_id}",
                )
            return self._primary

        covering = [cluster for cluster in self.all if cluster.begins_at <= at <= cluster.ends_at]
        if self._primary in covering:
            covering = [cluster for cluster in covering if self.state_of(cluster) != "stray"]
        if len(covering) != 1:
            raise self._ambiguity_error(
                format_target_time(at), f"{'more than one' if covering else 'no'} cluster covers that time"
            )
        if must_be_confirmed and self.state_of(covering[0]) in ("unconfirmed", "stray"):
            raise self._ambiguity_error(
                format_target_time(at), "only a cluster that was never confirmed as the primary covers that time"
            )
        return covering[0]

    def by_system_id(self, system_id: str) -> ArchivedCluster:
        """Return the cluster with this system identifier; raise NotFound if it has no backups or WAL."""
        for cluster in self.all:
            if cluster.system_id == system_id:
                return cluster
        cause = f"the backup repository has no cluster {system_id}: {self}"
        raise NotFound("restore", self.subject, cause, "Choose one of the listed clusters with --cluster.")

    def _ambiguity_error(self, target: str, cause: str) -> NotFound:
        source = self.subject.partition("/")[2]
        hint = (
            f"Choose the cluster with --cluster. After a data loss, choose {self._primary.system_id} "
            "(docs/runbooks/restore.md). Only if a new cluster contains your data, for example after pg_upgrade, "
            f"run `tiering backup postgresql --primary --source {source}` on that cluster."
        )
        return NotFound("restore", f"{self.subject} to {target}", f"{cause}: {self}", hint)
