"""Catalogue entries of PostgreSQL backups at given WAL positions."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from tiering.model.backup import HAS_ALL_BLOCKS, Backup, BackupKind, BackupState, CatalogueEntry, StoreName

NOON = datetime(2026, 11, 23, 12, tzinfo=UTC)


def lsn(position: int) -> str:
    return f"{position >> 32:X}/{position & 0xFFFFFFFF:X}"


def entry(
    name: str, begins: int, ends: int, *, parent: str | None = None, timeline: int = 1,
    state: BackupState = BackupState.PROVEN, hours: int = 0, incarnation: str = "7", whole: bool = True,
) -> CatalogueEntry:  # fmt: skip
    kind = BackupKind.INCREMENTAL if parent else BackupKind.FULL
    ended = NOON + timedelta(hours=hours)
    facts = {"timeline": timeline, "server_ended_at": ended.isoformat(), HAS_ALL_BLOCKS: whole}
    found = Backup(
        name, StoreName.POSTGRESQL, "main", kind, parent, incarnation, ended, ended, lsn(begins), lsn(ends), (), facts
    )  # fmt: skip
    return CatalogueEntry(found, state)
