"""Prove a backup of Redis: read every byte of it, then start servers on it and compare."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from pathlib import Path

from tiering.backup.catalogue import Catalogue
from tiering.backup.chunks import read_back
from tiering.backup.redis.restore import Servers, check_map, load
from tiering.backup.redis.take import parts_of
from tiering.model.backup import Backup, BackupState


def verify(catalogue: Catalogue, backup: Backup, now: datetime) -> Mapping[str, object]:
    """Read every part of a backup back, and look at its map of slots; mark it VERIFIED. Return what was noted.

    Raises:
        VerificationError: a part is not what was stored, or the map is not whole; the backup is FAILED.
    """
    with catalogue.checking(backup, BackupState.VERIFIED, now) as noted:
        check_map(backup, parts_of(backup))
        read_back(catalogue.vault, backup, noted)
    return noted


def prove(
    catalogue: Catalogue, backup: Backup, now: datetime, servers: Servers, scratch: Path | None = None
) -> Mapping[str, object]:
    """Start servers on a backup, compare keys and slots, mark it PROVEN. Return what was noted.

    Raises:
        TieringError: it does not start, or is not what it says; the backup is FAILED.
    """
    with (
        catalogue.checking(backup, BackupState.PROVEN, now) as noted,
        load(catalogue, backup, servers, scratch) as copy,
    ):
        noted.update(keys=copy.keys, expired=copy.expired, servers=len(copy.urls))
    return noted
