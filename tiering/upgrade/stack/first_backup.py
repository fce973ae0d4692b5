"""Take a full backup after an upgrade has migrated the embedded MongoDB server's data directory.

The migration starts a new oplog, which does not continue from the earlier backups.
"""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

from tiering.embedded import Report, Stack
from tiering.errors import TieringError
from tiering.settings import load_settings
from tiering.upgrade.stack.secantusdb import needs_backup, record_backup


def back_up_migrated(stack: Stack, env: Path, report: Report) -> None:
    """Back up and test-restore each region's MongoDB that has had no backup since its migration.

    After a failure, the next `tiering up` tries again.
    """
    regions = [(region, env.with_name(f"{env.name}.{region.directory.name}")) for region in stack.regions()]
    for region_stack, file in [(stack, env), *regions]:
        if needs_backup(region_stack.state) and region_stack.pids("mongo"):
            try:
                report("mongo", f"took and verified full backup {_take_verified_backup(file)}")
            except TieringError as exc:
                report("mongo", f"the migrated data has no backup yet; the next `up` retries: {exc}")
            else:
                record_backup(region_stack.state)


def _take_verified_backup(env: Path) -> str:
    from tiering.backup.api import backups_of, take_backup
    from tiering.backup.catalogue import open_catalogue
    from tiering.backup.sources import choose_source
    from tiering.model.backup import BackupKind, StoreName

    settings = load_settings(env)
    now = datetime.now(UTC)
    catalogue = open_catalogue(settings, for_transfer=True)
    source, _ = choose_source(settings, StoreName.MONGODB, None)
    backup = take_backup(settings, catalogue, StoreName.MONGODB, BackupKind.FULL, source, now)
    backups_of(catalogue, StoreName.MONGODB, source, settings.scratch_dir).prove(backup, now)
    return backup.backup_id
