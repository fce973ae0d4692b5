"""Decide which backups a failed test restore puts in doubt, and what to assume about them.

An error does not always show whether the backup or the scratch server is at fault. Such a backup keeps its state, so
that a recovery can still try it. Reports assume that it is bad, and retention allows for both possibilities.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from tiering.model.backup import BackupState, CatalogueEntry


def find_suspects(outcomes: Mapping[str, bool | None]) -> dict[str, str]:
    """Map each untested backup that may share the fault of a failed one to the ID of that backup.

    `outcomes` says for each backup of one source, oldest first, whether it passed its last test restore. It has None
    for a backup that has had none. The next tested backup decides. After the newest tested backup, that one decides.
    """
    tested_ids = [backup_id for backup_id, has_passed in outcomes.items() if has_passed is not None]
    if not tested_ids:
        return {}
    suspects = {}
    deciding_id = tested_ids[-1]
    for backup_id in reversed(list(outcomes)):
        if outcomes[backup_id] is not None:
            deciding_id = backup_id
        elif not outcomes[deciding_id]:
            suspects[backup_id] = deciding_id
    return suspects


def assume_bad(entries: Iterable[CatalogueEntry]) -> list[CatalogueEntry]:
    """Return the entries, with the state FAILED for each one that does not count as recoverable."""
    return [entry if entry.is_recoverable else replace(entry, state=BackupState.FAILED) for entry in entries]


def assume_good(entries: Iterable[CatalogueEntry]) -> list[CatalogueEntry]:
    """Return the entries as they would be if only the scratch server had been at fault, and had been repaired."""
    assumed = []
    for entry in entries:
        if entry.has_failed_test_restore and entry.state is not BackupState.FAILED:
            assumed.append(replace(entry, state=BackupState.PROVEN))
        else:
            assumed.append(entry)
    return assumed
