"""Verify a deduplicated backup without rereading all the chunks that it shares with earlier backups.

Chunks are immutable, so a chunk that was verified for an earlier backup is skipped, and the cost is proportional to the
changes. A sample of old chunks is reread to detect decay (`plan/rereading.py`). Only the chunks of the last backup that
passed a check count as verified. If a backup was never checked, the next check therefore reads its chunks.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import cast

from tiering.backup.catalogue import Catalogue, parse_start_time
from tiering.backup.chunks import corrupt_chunks
from tiering.backup.interface import verify_objects
from tiering.backup.listing import read_chunks
from tiering.backup.plan.rereading import choose_rereads
from tiering.errors import CorruptCopy, KeyMissing, NotFound
from tiering.model.backup import Backup, BackupState

UNREADABLE = (CorruptCopy, NotFound, KeyMissing)
SUSPECT_CHUNKS = "suspect_chunks"
"""The key in `Backup.facts` that lists the existing data chunks that could not be read during a backup.

Verification always reads these chunks again.
"""


def verify_changes(catalogue: Catalogue, backup: Backup, details: dict[str, object], reread_percent: float) -> None:
    """Verify the chunks added since the last verified backup, plus a sample of the older chunks."""
    vault = catalogue.vault
    verified_names: set[str] = set()
    verified_at = backup.began_at
    # Without a readable earlier backup, every chunk counts as new.
    with suppress(*UNREADABLE):
        earlier = find_last_passed(catalogue, backup, (BackupState.VERIFIED, BackupState.PROVEN))
        verified_at = earlier.began_at
        verified_names = {chunk.name for chunk in read_chunks(vault, earlier)}
    # A chunk that was found corrupt since is read again, so that this backup cannot pass with it.
    verified_names -= corrupt_chunks(catalogue, backup.store, backup.source)
    verified_names -= set(cast(list[str], backup.facts.get(SUSPECT_CHUNKS, [])))
    chunks = read_chunks(vault, backup)
    new_chunks = [chunk for chunk in chunks if chunk.name not in verified_names]
    old_chunks = [chunk for chunk in chunks if chunk.name in verified_names]
    share = choose_rereads(old_chunks, verified_at, backup.began_at, reread_percent)
    try:
        verify_objects(vault, backup, details, new_chunks + share)
    except CorruptCopy:
        # There may be more damage, and the next backup replaces only the chunks that are recorded as corrupt.
        if share:
            verify_objects(vault, backup, details, chunks)
        raise


def find_last_passed(catalogue: Catalogue, backup: Backup, states: Collection[BackupState]) -> Backup:
    """Return the newest earlier backup that has reached one of these states; otherwise raise NotFound."""
    for listed in reversed(catalogue.list_backups(backup.store, backup.source)):
        is_earlier = listed.backup_id != backup.backup_id and parse_start_time(listed.backup_id) <= backup.began_at
        has_passed = any(record.state in states for record in listed.records)
        if listed.exists and is_earlier and has_passed:
            return catalogue.read_entry(listed).backup
    raise NotFound(
        "find",
        f"{backup.store}/{backup.source}",
        f"no earlier backup has the state {' or '.join(states)}",
        "To list the backups and their states, run `tiering backups`.",
    )
