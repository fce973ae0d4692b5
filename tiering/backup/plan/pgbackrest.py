"""Translate the JSON of pgBackRest's `info` and `repo-ls` into backups and WAL ranges."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from tiering.backup.plan import wal
from tiering.model.backup import (
    HAS_ALL_BLOCKS,
    PGBACKREST_SUFFIX,
    Backup,
    BackupKind,
    LogRange,
    StoreName,
    lsn_number,
    lsn_text,
)
from tiering.model.text import TimeStyle, format_time


def current_cluster(info: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the PostgreSQL cluster that a stanza currently archives. Each `stanza-upgrade` adds a cluster."""
    clusters: list[Mapping[str, Any]] = info["db"]
    return max(clusters, key=lambda cluster: cluster["id"])


def parse_backups(info: Mapping[str, Any], source: str, server_facts: Mapping[str, object]) -> list[Backup]:
    """Convert the output of `pgbackrest info` to the online backups of the current cluster, oldest first.

    The backups' `incarnation` (server identity) is left empty, so that Tiering's built-in backup method never mistakes
    them for its own.
    """
    cluster = current_cluster(info)
    by_label: dict[str, Backup] = {}
    for item in info["backup"]:
        if item["database"]["id"] != cluster["id"] or not item.get("lsn"):
            continue
        kind = BackupKind.FULL if item["type"] == "full" else BackupKind.INCREMENTAL
        began_at = datetime.fromtimestamp(item["timestamp"]["start"], UTC)
        ended_at = datetime.fromtimestamp(item["timestamp"]["stop"] + 1, UTC)  # pgBackRest rounds down
        # The ID has no random part, so that every run derives the same ID for the same backup.
        digest = hashlib.sha256(f"{info['name']}/{cluster['repo-key']}/{item['label']}".encode()).hexdigest()
        facts = {
            **server_facts,
            "stanza": info["name"],
            "repo": cluster["repo-key"],
            "label": item["label"],
            "system_id": str(cluster["system-id"]),
            "archive_path": f"archive/{info['name']}/{cluster['version']}-{cluster['id']}",
            "timeline": int(item["archive"]["stop"][:8], 16),
            "file_bytes": item["info"]["size"],
            "repository_bytes": item["info"]["repository"]["delta"],
            "has_page_errors": bool(item.get("error")),
            HAS_ALL_BLOCKS: True,
        }
        backup_id = f"{format_time(began_at, TimeStyle.ID_SECOND)}-{kind}-{digest[:6]}{PGBACKREST_SUFFIX}"
        parent = by_label.get(item["prior"])
        by_label[item["label"]] = Backup(
            backup_id=backup_id,
            store=StoreName.POSTGRESQL,
            source=source,
            kind=kind,
            parent_id=parent.backup_id if parent else None,
            incarnation="",
            began_at=began_at,
            ended_at=ended_at,
            begins=item["lsn"]["start"],
            ends=item["lsn"]["stop"],
            objects=(),
            facts=facts,
        )
    return list(by_label.values())


def find_inherited_ranges(segments: Sequence[LogRange], histories: Mapping[int, str]) -> list[LogRange]:
    """Find the WAL of a parent timeline that is stored only in the first segment of its child timeline.

    After a failover, the old primary never completes its last segment, so the new primary's first segment is the only
    copy of that WAL.
    """
    paths = {timeline: wal.parse_history(timeline, text) for timeline, text in histories.items()}
    inherited = []
    for segment in segments:
        for ancestor in paths.get(segment.timeline, ())[:-1]:
            if lsn_number(segment.begins) < ancestor.ends < lsn_number(segment.ends):
                inherited.append(replace(segment, timeline=ancestor.timeline, ends=lsn_text(ancestor.ends)))
    return inherited
