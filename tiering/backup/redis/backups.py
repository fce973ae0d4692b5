"""Backups of Redis: snapshots and append-only files."""

from __future__ import annotations

from datetime import datetime
from functools import partial
from pathlib import Path

from pydantic import SecretStr
from typing_extensions import override

from tiering.backup.catalogue import Catalogue, Progress
from tiering.backup.port import LATEST, RestoreOrder, StoreBackups
from tiering.backup.redis import restore as restoration
from tiering.backup.redis import take as taking
from tiering.backup.redis import verify as proof
from tiering.backup.redis.recover import RedisRecoverer
from tiering.embedded.scratch.redis import scratch_redis
from tiering.model.backup import Backup, BackupKind, StoreName
from tiering.policy.instants import parse_instant
from tiering.settings import Settings


class RedisBackups(StoreBackups):
    """Snapshots of every master, and copies of append-only files."""

    @override
    def take(
        self, settings: Settings, catalogue: Catalogue, source: str, url: SecretStr, kind: BackupKind, now: datetime,
        progress: Progress,
    ) -> Backup:  # fmt: skip
        copy = taking.backup_aof if kind is BackupKind.AOF else taking.backup
        return copy(catalogue, url, source, now, progress)

    @override
    def verify(self, catalogue: Catalogue, backup: Backup, now: datetime, progress: Progress) -> None:
        proof.verify(catalogue, backup, now)

    @override
    def prove(
        self, catalogue: Catalogue, backup: Backup, now: datetime, scratch_dir: Path | None, progress: Progress
    ) -> None:
        proof.prove(catalogue, backup, now, partial(scratch_redis, parent=scratch_dir), scratch_dir)

    @override
    def restore(self, settings: Settings, catalogue: Catalogue, order: RestoreOrder) -> str:
        backup = _snapshot_at(catalogue, order)
        servers = partial(scratch_redis, parent=settings.scratch_dir)
        keys = restoration.restore(
            catalogue, backup, SecretStr(order.into), servers, is_approved=order.is_approved,
            scratch=settings.scratch_dir, progress=order.progress,
        )  # fmt: skip
        return f"{keys} keys of {backup.backup_id}"

    @override
    def recoverer(self, catalogue: Catalogue, source: str, scratch_dir: Path | None) -> RedisRecoverer:
        return RedisRecoverer(catalogue, source, partial(scratch_redis, parent=scratch_dir), scratch_dir)


def _snapshot_at(catalogue: Catalogue, order: RestoreOrder) -> Backup:
    """Choose the snapshot that an order names, or the last one at or before its moment."""
    if order.backup_id is not None:
        return catalogue.entry(order.backup_id).backup
    if order.to == LATEST:
        return catalogue.usable(StoreName.REDIS, order.source)[-1].backup
    return taking.snapshot_at(catalogue, order.source, parse_instant(order.to))
