"""Decide how to treat a backup whose test restore failed for an unclear reason.

An error does not always show whether the backup or the temporary test server is at fault. Such a backup is not marked
FAILED, so that a recovery can still try it. Reports assume that the backup is bad. Retention keeps enough backups to be
safe whether it is good or bad.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from tiering.model.backup import BackupState, CatalogueEntry


def find_suspects(outcomes: Mapping[str, bool | None]) -> dict[str, str]:
    """Find the untested backups that may be faulty, and map each ID to the ID of the related failed backup.

    `outcomes` says for each backup of one source, oldest first, whether it passed its last test restore, or None if it
    is untested. An untested backup is suspect if the next tested backup failed. If no later backup was tested, the
    newest tested backup decides.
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
    """Return the backups with the state FAILED for each backup that a failed test restore has put in doubt."""
    return [entry if entry.is_recoverable else replace(entry, state=BackupState.FAILED) for entry in entries]


def assume_good(entries: Iterable[CatalogueEntry]) -> list[CatalogueEntry]:
    """Return the backups, counting those with a failed test restore as passed, as if the test server was at fault.

    Backups whose state is FAILED are unchanged.
    """
    assumed = []
    for entry in entries:
        if entry.has_failed_test_restore and entry.state is not BackupState.FAILED:
            assumed.append(replace(entry, state=BackupState.PROVEN))
        else:
            assumed.append(entry)
    return assumed
