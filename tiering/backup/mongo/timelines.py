"""Describe the timelines of a MongoDB source. Each incarnation is one: a restore or a replaced server starts it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import cast

from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo.ranges import read_newest
from tiering.backup.plan.clusters import clusters_by_incarnation
from tiering.backup.plan.timelines import Timeline, Timelines
from tiering.backup.primary import find_primary
from tiering.errors import CorruptCopy, KeyMissing
from tiering.model.backup import Backup, LogRange, StoreName
from tiering.stores.mongo.server.entries import OplogPosition, wall_of_raw


def survey(catalogue: Catalogue, source: str) -> Timelines:
    """Find the times that each incarnation covers, from its first backup to its last archived operation."""
    backups, logs = defaultdict[str, list[Backup]](list), defaultdict[str, list[LogRange]](list)
    entries = catalogue.readable(StoreName.MONGODB, source)
    for entry in entries:
        backups[entry.backup.incarnation].append(entry.backup)
    for span in catalogue.logs(StoreName.MONGODB, source):
        logs[span.incarnation].append(span)
    forks = {name: cast(Mapping[str, str], own[0].facts.get("fork") or {}) for name, own in backups.items()}
    timelines = []
    for name in backups.keys() | logs.keys():
        ended = [ends_wall(backup) for backup in backups[name]]
        moments = list(ended)
        try:
            moments += archived_until(catalogue, logs[name])
        except (KeyMissing, CorruptCopy):  # unreadable oplog must not block the other timelines
            moments.append(
                datetime.fromtimestamp(max(OplogPosition.parse(span.ends) for span in logs[name]).seconds, UTC)
            )
        if not moments:
            continue
        fork, ancestors = forks.get(name, {}), [name]
        while (parent := forks.get(ancestors[0], {}).get("parent")) and parent not in ancestors:
            ancestors.insert(0, parent)
        timelines.append(
            Timeline(
                name, min(ended or moments), max(moments), tuple(ancestors[:-1]),
                fork.get("position", ""), datetime.fromisoformat(fork["at"]) if fork else None,
                is_one_backup=ended == [max(moments)],
            )
        )  # fmt: skip
    clusters = clusters_by_incarnation([entry.backup for entry in entries])
    foreign = []
    if len(set(clusters.values())) > 1:
        primary = find_primary(catalogue, StoreName.MONGODB, source)
        foreign = [name for name, cluster in clusters.items() if cluster != primary]
    return Timelines(f"{StoreName.MONGODB}/{source}", timelines, foreign)


def archived_until(catalogue: Catalogue, ranges: Sequence[LogRange]) -> list[datetime]:
    """Return the last time that the newest of these oplog ranges has completely, or nothing if it has no time."""
    walls = [wall for _, raw in (read_newest(catalogue, ranges) if ranges else ()) if (wall := wall_of_raw(raw))]
    # An entry shows only that the millisecond before it is complete.
    return [max(walls) - timedelta(milliseconds=1)] if walls else []


def ends_wall(backup: Backup) -> datetime:
    """Return the time at which a backup is consistent, by the server's clock."""
    return datetime.fromisoformat(str(backup.facts["ends_wall"]))
