"""Backups of PostgreSQL: base backups and the write-ahead log."""

from __future__ import annotations

from datetime import datetime, timedelta
from pathlib import Path

from pydantic import SecretStr
from typing_extensions import override

from tiering import errors
from tiering.backup.catalogue import Catalogue, Progress
from tiering.backup.plan.wal import parse_target
from tiering.backup.port import RestoreOrder, StoreBackups
from tiering.backup.postgres import restore as restoration
from tiering.backup.postgres import verify as proof
from tiering.backup.postgres.recover import PostgresRecoverer
from tiering.backup.postgres.take import backup as take_backup
from tiering.backup.postgres.wal.archive import judge
from tiering.backup.postgres.wal.watch import check_log
from tiering.backup.stores.postgres.programs import PgTools, find_programs
from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.model.backup import Backup, BackupKind, lsn_text
from tiering.settings import Settings


class PostgresBackups(StoreBackups):
    """Base backups, incremental ones, and the write-ahead log."""

    @override
    def take(
        self, settings: Settings, catalogue: Catalogue, source: str, url: SecretStr, kind: BackupKind, now: datetime,
        progress: Progress,
    ) -> Backup:  # fmt: skip
        return take_backup(catalogue, url, source, kind, now, progress)

    @override
    def verify(self, catalogue: Catalogue, backup: Backup, now: datetime, progress: Progress) -> None:
        proof.verify(catalogue, backup, now)

    @override
    def prove(
        self, catalogue: Catalogue, backup: Backup, now: datetime, scratch_dir: Path | None, progress: Progress
    ) -> None:
        proof.prove(catalogue, backup, now, _tools(), _scratch(scratch_dir), progress)

    @override
    def restore(self, settings: Settings, catalogue: Catalogue, order: RestoreOrder) -> str:
        restored = restoration.restore(
            catalogue, parse_target(order.to), Path(order.into), order.source, _tools(), backup_id=order.backup_id,
            progress=order.progress,
        )  # fmt: skip
        return f"{restored.moment}; start PostgreSQL on {order.into}, and it recovers to there and opens"

    @override
    def recoverer(self, catalogue: Catalogue, source: str, scratch_dir: Path | None) -> PostgresRecoverer:
        return PostgresRecoverer(catalogue, source, _tools(), _scratch(scratch_dir))

    @override
    def find_gaps(self, catalogue: Catalogue, newest: Backup) -> list[str]:
        try:
            report = judge(catalogue, newest.source, newest.incarnation)
        except errors.NotFound as exc:
            return [str(exc)]
        gaps = [f"{lsn_text(gap.begins)} to {lsn_text(gap.ends)} on timeline {gap.timeline}" for gap in report.gaps]
        return gaps + ([f"a new full backup is needed: {report.needs_full}"] if report.needs_full else [])

    @override
    def find_log_problems(
        self, catalogue: Catalogue, newest: Backup, url: SecretStr, now: datetime, late: timedelta
    ) -> list[str]:
        return list(check_log(catalogue, url, newest.source, late.total_seconds()).problems)


def _tools() -> PgTools:
    return PgTools(find_postgres_bin())


def _scratch(scratch_dir: Path | None) -> LocalScratchPostgres:
    return LocalScratchPostgres(scratch_dir, find_programs)
