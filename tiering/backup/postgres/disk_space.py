"""Check that there is enough disk space for a restore, including the extra copies that pg_combinebackup writes."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from tiering.backup.stores.postgres.incremental import EMPTY_FILE_BYTES, PREFIX
from tiering.backup.stores.postgres.manifest import BackupManifest, parse_manifest
from tiering.backup.vault.encrypted import Vault
from tiering.errors import StoreFull
from tiering.model.backup import Backup


def find_space_shortage(
    vault: Vault, links: Sequence[Backup], wal_bytes: int, into: Path, *, can_link: bool
) -> StoreFull | None:
    """Return an error if there is not enough free disk space to restore a backup chain into `into`, or else None.

    The parent directory of `into` needs space too, because WAL is downloaded and incremental backups are combined
    there. It may be on a different file system.
    """
    result_bytes = links[0].size_bytes
    combining_bytes = 0
    if len(links) > 1:
        full, incremental = (parse_manifest(vault.fetch(link.objects[0]), link.backup_id) for link in links)
        result_bytes, rewritten_bytes = estimate_combined_bytes(full, incremental)
        combining_bytes = sum(link.size_bytes for link in links) + (rewritten_bytes if can_link else result_bytes)
    if into.exists() and into.stat().st_dev != into.parent.stat().st_dev:
        needs = {into.parent: combining_bytes + wal_bytes, into: result_bytes + 2 * wal_bytes}
    else:
        needs = {into.parent: max(combining_bytes, result_bytes) + 2 * wal_bytes}

    for directory, needed_bytes in needs.items():
        free_bytes = shutil.disk_usage(directory).free
        if free_bytes < needed_bytes:
            cause = (
                f"the restore needs about {needed_bytes >> 20} MiB, but only {free_bytes >> 20} MiB are free in "
                f"{directory}"
            )
            hint = "Restore into another file system; for a test restore, set TIERING_SCRATCH_DIR. Nothing was written."
            return StoreFull("restore", str(into), cause, hint)
    return None


def estimate_combined_bytes(full: BackupManifest, incremental: BackupManifest) -> tuple[int, int]:
    """Estimate the size of the data directory that pg_combinebackup builds from a full and an incremental backup.

    Return the total size, and the size of the files that must be rewritten instead of hard-linked. One changed block
    rewrites a whole file of up to 1 GB, and any block of an incremental file may extend the file.
    """
    result_bytes = 0
    rewritten_bytes = 0
    for path, file in incremental.files.items():
        original = full.files.get(path.replace(f"/{PREFIX}", "/")) if f"/{PREFIX}" in path else None
        size_bytes = file.size_bytes + (original.size_bytes if original else 0)
        result_bytes += size_bytes
        if original and file.size_bytes > EMPTY_FILE_BYTES:
            rewritten_bytes += size_bytes
    return result_bytes, rewritten_bytes
