"""Backups of MongoDB: dumps and the oplog."""

from __future__ import annotations

from datetime import datetime, timedelta
from functools import partial
from pathlib import Path

from pydantic import SecretStr
from typing_extensions import override

from tiering.backup.catalogue import Catalogue, Progress
from tiering.backup.mongo import restore as restoration
from tiering.backup.mongo import verify as proof
from tiering.backup.mongo.recover import MongoRecoverer
from tiering.backup.mongo.take import backup as take_backup
from tiering.backup.port import RestoreOrder, StoreBackups
from tiering.embedded.scratch.servers import scratch_mongo
from tiering.model.backup import Backup, BackupKind
from tiering.settings import Settings
from tiering.stores.mongo.server.entries import Position

PAUSES_UNTIL_LATE = 4
"""The oplog of a server that stands still has an entry every ten seconds, and they are archived by the range."""


class MongoBackups(StoreBackups):
    """Dumps of all databases, and the oplog."""

    @override
    def take(
        self, settings: Settings, catalogue: Catalogue, source: str, url: SecretStr, kind: BackupKind, now: datetime,
        progress: Progress,
    ) -> Backup:  # fmt: skip
        return take_backup(catalogue, url, source, now, progress)

    @override
    def verify(self, catalogue: Catalogue, backup: Backup, now: datetime, progress: Progress) -> None:
        proof.verify(catalogue, backup, now, progress)

    @override
    def prove(
        self, catalogue: Catalogue, backup: Backup, now: datetime, scratch_dir: Path | None, progress: Progress
    ) -> None:
        proof.prove(catalogue, backup, partial(scratch_mongo, scratch_dir), now, progress)

    @override
    def restore(self, settings: Settings, catalogue: Catalogue, order: RestoreOrder) -> str:
        done = restoration.restore(
            catalogue, order.to, SecretStr(order.into), now=order.now, source=order.source,
            is_approved=order.is_approved, backup_id=order.backup_id, progress=order.progress,
        )  # fmt: skip
        return f"{done.documents} documents as of {done.at}, {done.entries} of the oplog's entries on {done.backup_id}"

    @override
    def recoverer(self, catalogue: Catalogue, source: str, scratch_dir: Path | None) -> MongoRecoverer:
        return MongoRecoverer(catalogue, source, partial(scratch_mongo, scratch_dir))

    @override
    def find_gaps(self, catalogue: Catalogue, newest: Backup) -> list[str]:
        logs = catalogue.logs(newest.store, newest.source, newest.incarnation)
        reach = restoration.reach_of(newest, logs)
        behind = [log for log in logs if Position.parse(log.begins) > reach]
        return [f"{reach} to {behind[0].begins}"] if behind else []

    @override
    def find_log_problems(
        self, catalogue: Catalogue, newest: Backup, url: SecretStr, now: datetime, late: timedelta
    ) -> list[str]:
        logs = catalogue.logs(newest.store, newest.source, newest.incarnation)
        stored_at = max((log.stored_at for log in logs), default=newest.ended_at)
        is_late = now - stored_at > late * PAUSES_UNTIL_LATE
        problems = [f"nothing was archived since {stored_at:%Y-%m-%d %H:%M:%S}Z"] if is_late else []
        return self.find_gaps(catalogue, newest) + problems
