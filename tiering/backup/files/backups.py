"""Backups of files: the application's own, and the platform's configuration."""

from __future__ import annotations

from contextlib import ExitStack, closing
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from pydantic import SecretStr
from typing_extensions import override

from tiering.backup.catalogue import Catalogue, Progress
from tiering.backup.files import configuration
from tiering.backup.files import restore as restoration
from tiering.backup.files.recover import FilesRecoverer
from tiering.backup.files.take import Sources
from tiering.backup.files.take import backup as take_backup
from tiering.backup.port import LATEST, RestoreOrder, StoreBackups
from tiering.launch import PROJECT
from tiering.model.backup import Backup, BackupKind, StoreName
from tiering.policy.instants import parse_instant
from tiering.settings import Settings
from tiering.stores.postgres.connection import Postgres


@dataclass(frozen=True, slots=True)
class FileBackups(StoreBackups):
    """Snapshots of one kind of files."""

    store: StoreName

    @override
    def take(
        self, settings: Settings, catalogue: Catalogue, source: str, url: SecretStr, kind: BackupKind, now: datetime,
        progress: Progress,
    ) -> Backup:  # fmt: skip
        taken = self.take_if_changed(settings, catalogue, source, now, progress, even_unchanged=True)
        assert taken is not None  # only what is taken on change may be left out
        return taken

    def take_if_changed(
        self, settings: Settings, catalogue: Catalogue, source: str, now: datetime, progress: Progress, *,
        even_unchanged: bool = False,
    ) -> Backup | None:  # fmt: skip
        """Take a backup if it would differ from the newest one; else return None."""
        return take_backup(
            catalogue, self.store, self._gather(settings), now, source=source, only_if_changed=not even_unchanged,
            progress=progress,
        )  # fmt: skip

    def _gather(self, settings: Settings) -> Sources:
        if self.store is StoreName.APPLICATION_DATA:
            assert settings.app_data_dir is not None  # else there is no such source
            return Sources({"": settings.app_data_dir})
        urls = {"hot": settings.hot_pg_url, "warm": settings.warm_pg_url}
        with ExitStack() as servers:
            databases = {
                "main" if settings.is_one_database else name: servers.enter_context(
                    closing(Postgres(url, f"{name} PostgreSQL"))
                )
                for name, url in urls.items()
            }
            return configuration.gather(Path(PROJECT), settings.policies, databases, settings.redis_url)

    @override
    def verify(self, catalogue: Catalogue, backup: Backup, now: datetime, progress: Progress) -> None:
        restoration.verify(catalogue, backup, now)

    @override
    def prove(
        self, catalogue: Catalogue, backup: Backup, now: datetime, scratch_dir: Path | None, progress: Progress
    ) -> None:
        restoration.prove(catalogue, backup, now, scratch_dir)

    @override
    def restore(self, settings: Settings, catalogue: Catalogue, order: RestoreOrder) -> str:
        at = None if order.to == LATEST else parse_instant(order.to)
        if order.backup_id:
            chosen = catalogue.entry(order.backup_id)
        else:
            chosen = catalogue.usable(self.store, order.source, at)[-1]
        files = restoration.restore(catalogue.vault, chosen.backup, Path(order.into), progress=order.progress)
        return f"{files.files} files of {chosen.backup.backup_id}"

    @override
    def recoverer(self, catalogue: Catalogue, source: str, scratch_dir: Path | None) -> FilesRecoverer:
        return FilesRecoverer(catalogue, self.store, source, scratch_dir)
