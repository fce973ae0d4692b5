"""Work out the branches (timelines) of a MongoDB server's history from its backups and archived oplog.

Each restore, replacement or forced failover of the server starts a new timeline, whose ID is called an incarnation.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import cast

from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo.promotions import read_promotions
from tiering.backup.mongo.ranges import read_newest_range
from tiering.backup.plan.clusters import STANDALONE, clusters_by_incarnation
from tiering.backup.plan.timelines import Timeline, Timelines
from tiering.backup.primary import find_primary
from tiering.errors import CorruptCopy, KeyMissing
from tiering.model.backup import Backup, LogRange, StoreName
from tiering.stores.mongo.server.entries import raw_wall_time
from tiering.stores.mongo.server.position import OplogPosition


def read_timelines(catalogue: Catalogue, source: str) -> Timelines:
    """Return a source's timelines, each spanning from its first backup to its last archived operation."""
    backups = defaultdict[str, list[Backup]](list)
    logs = defaultdict[str, list[LogRange]](list)
    # The placeholder for a corrupt record has no facts.
    entries = [entry for entry in catalogue.readable_entries(StoreName.MONGODB, source) if entry.backup.facts]
    previous = ""
    for entry in entries:
        # Only the last series of standalone backups counts, or their timeline would overlap a replica set's between.
        if entry.backup.incarnation == STANDALONE and previous != STANDALONE:
            backups[STANDALONE] = []
        previous = entry.backup.incarnation
        backups[previous].append(entry.backup)
    for span in catalogue.logs(StoreName.MONGODB, source):
        logs[span.incarnation].append(span)
    forks = {name: cast(Mapping[str, str], group[0].facts.get("fork") or {}) for name, group in backups.items()}
    promotions = read_promotions(catalogue, source)
    for name, started in promotions.items():
        forks[name] = {"parent": started.parent, "position": str(started.position), "at": started.forked_at.isoformat()}

    timelines = []
    for name in backups.keys() | logs.keys():
        end_times = [consistent_at(backup) for backup in backups[name]]
        times = list(end_times)
        try:
            times += archived_until(catalogue, logs[name])
        except KeyMissing, CorruptCopy:  # unreadable oplog must not block the other timelines
            archive_end = max(OplogPosition.parse(span.ends) for span in logs[name])
            times.append(datetime.fromtimestamp(archive_end.seconds, UTC))
        if not times:
            continue
        fork = forks.get(name, {})
        ancestors = [name]
        while (parent := forks.get(ancestors[0], {}).get("parent")) and parent not in ancestors:
            ancestors.insert(0, parent)
        begins_at = min(end_times or times)
        continues = False
        if promotion := promotions.get(name):
            begins_at = promotion.promoted_at
            parent_ends = [OplogPosition.parse(span.ends).preceding for span in logs.get(promotion.parent, ())]
            parent_ends += [OplogPosition.parse(backup.ends) for backup in backups.get(promotion.parent, ())]
            continues = all(ends <= promotion.position for ends in parent_ends)
        timelines.append(
            Timeline(
                name, begins_at, max([begins_at, *times]), tuple(ancestors[:-1]),
                fork.get("position", ""), datetime.fromisoformat(fork["at"]) if fork else None,
                continues=continues, is_promotion=promotion is not None, is_one_backup=end_times == [max(times)],
            )
        )  # fmt: skip

    clusters = clusters_by_incarnation([entry.backup for entry in entries])
    foreign = []
    if len(set(clusters.values())) > 1:
        primary = find_primary(catalogue, StoreName.MONGODB, source)
        foreign = [name for name, cluster in clusters.items() if cluster != primary]
    return Timelines(f"{StoreName.MONGODB}/{source}", timelines, foreign)


def archived_until(catalogue: Catalogue, ranges: Sequence[LogRange]) -> list[datetime]:
    """Return the time up to which these archived oplog ranges contain all writes, as a list of at most one item."""
    if not ranges:
        return []
    wall_times = []
    for _, raw in read_newest_range(catalogue, ranges):
        if wall_time := raw_wall_time(raw):
            wall_times.append(wall_time)
    # An entry shows only that the millisecond before it is complete.
    return [max(wall_times) - timedelta(milliseconds=1)] if wall_times else []


def consistent_at(backup: Backup) -> datetime:
    """Return the time at which a backup is consistent, by the server's clock."""
    return datetime.fromisoformat(str(backup.facts["ends_wall"]))
