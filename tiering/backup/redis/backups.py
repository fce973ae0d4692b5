"""Redis backups: RDB snapshots or append-only files (AOF) of every master."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import override

from pydantic import SecretStr

from tiering.backup.catalogue import Progress, no_progress
from tiering.backup.interface import (
    LATEST,
    Details,
    RestoredStore,
    RestoreRequest,
    RestoreResult,
    StoreBackups,
    verify_objects,
)
from tiering.backup.redis.restore import Servers, check_slot_map, open_loaded_backup, restore_keys
from tiering.backup.redis.take import master_name, master_parts, snapshot_at, snapshot_time, take_redis_backup
from tiering.backup.source_inventory import compare_with_source
from tiering.backup.stores.redis.keys import count_keys
from tiering.embedded import scratch_redis
from tiering.model.backup import Backup, BackupKind, BackupState, StoreName
from tiering.model.hash_slots import SLOTS
from tiering.model.recovery import Beat, Defect, Window
from tiering.model.text import TimeStyle, format_time, plural
from tiering.policy.instants import parse_instant
from tiering.settings import Settings
from tiering.stores.redis.slots import read_topology
from tiering.stores.redis.urls import format_node, parse_redis_url
from tiering.stores.servers.heartbeat import RedisBeats

_OMISSIONS = "ACL users, modules and server settings are not restored: the destination needs its own"
BEATS_MAX = 10_000


@dataclass(frozen=True)
class RedisBackups(StoreBackups):
    """The backups of one Redis server or cluster. A destination is the URL of a server, or of any cluster node."""

    store = StoreName.REDIS
    scratch_servers: Servers = scratch_redis

    @override
    def take(self, settings: Settings, url: SecretStr, kind: BackupKind, now: datetime, progress: Progress) -> Backup:
        return take_redis_backup(
            self.catalogue, url, self.source, now, progress, kind=kind, scratch_dir=settings.scratch_dir
        )

    @override
    def verify(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        with self.catalogue.record_check(backup, BackupState.VERIFIED, now) as details:
            check_slot_map(backup, master_parts(backup))
            verify_objects(self.catalogue.vault, backup, details)
        return details

    @override
    def prove(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        """Test a Redis backup: load it into temporary servers, and check their key counts and hash slots."""
        with (
            self.catalogue.record_check(backup, BackupState.PROVEN, now) as details,
            open_loaded_backup(self.catalogue, backup, self.scratch_servers, self.scratch_dir) as copy,
        ):
            details.update(keys=copy.keys, expired=copy.expired, servers=len(copy.urls))
            key_counts = {master_name(number): count for number, count in enumerate(copy.master_keys)}
            details.update(compare_with_source(self.catalogue.vault, backup, key_counts, "key"))
        return details

    @override
    def backup_id_for(self, at: datetime, place: str) -> str:
        return snapshot_at(self.catalogue, self.source, at).backup_id

    @override
    def restore(self, request: RestoreRequest) -> RestoreResult:
        if request.backup_id is not None:
            backup = self.catalogue.entry(request.backup_id).backup
        elif request.to == LATEST:
            backup = self.newest_entry().backup
        else:
            backup = snapshot_at(self.catalogue, self.source, parse_instant(request.to))
        keys = restore_keys(
            self.catalogue, backup, SecretStr(request.into), self.scratch_servers, is_approved=request.is_approved,
            with_sessions=request.with_sessions, scratch=self.scratch_dir, progress=request.progress,
        )  # fmt: skip
        backup_time = format_time(snapshot_time(backup), TimeStyle.SECOND_UTC)
        left_out = "cached values" if request.with_sessions else "cached values and sessions"
        contents = f"{plural(keys, 'key')} as of {backup_time}, from {backup.backup_id}, without its {left_out}"
        return RestoreResult(f"{contents}; {_OMISSIONS}")

    @override
    def describe_contents(self, place: str) -> str | None:
        keys = count_keys(SecretStr(place))
        return plural(keys, "key") if keys else None

    @override
    def redact(self, place: str) -> str:
        nodes = ",".join(format_node(host, port) for host, port in parse_redis_url(SecretStr(place)).seeds)
        return f"unix://{nodes}" if place.startswith("unix:") else f"redis://{nodes}"

    @override
    @contextmanager
    def restore_to_scratch(self, at: datetime) -> Iterator[RestoredStore]:
        backup = snapshot_at(self.catalogue, self.source, at)
        with open_loaded_backup(self.catalogue, backup, self.scratch_servers, self.scratch_dir) as copy:
            is_cluster = bool(backup.facts["is_cluster"])
            facts = {"keys": copy.keys, "expired": copy.expired, "is_cluster": is_cluster, "ended_at": backup.ended_at}
            yield RestoredStore(
                self.store,
                self.source,
                snapshot_time(backup),
                copy.urls[0],
                None,
                backup.backup_id,
                facts,
                remarks=[_OMISSIONS],
            )

    @override
    def check(self, restored: RestoredStore) -> Sequence[Defect]:
        """Check that a restored Redis cluster serves every hash slot. Key counts were checked during loading."""
        topology = read_topology(restored.url)
        if topology.is_cluster and topology.slots_served != SLOTS:
            return (Defect("wrong_slot_map", self.subject, f"{topology.slots_served} of {SLOTS} slots are served"),)
        return ()

    @override
    def heartbeats(self, restored: RestoredStore, site: Mapping[str, str]) -> list[Beat] | None:
        with closing(RedisBeats(self.subject, restored.url)) as beats:
            return beats.read(BEATS_MAX)

    @override
    def window(self) -> Window:
        moments = tuple(sorted(snapshot_time(entry.backup) for entry in self.snapshots()))
        return Window(self.store, self.source, moments[0], moments[-1], moments)
