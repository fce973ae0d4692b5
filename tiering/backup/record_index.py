"""Cache the descriptions (records) of all backups of a server in a single object in the backup repository.

Without this index, listing 720 hourly backups would take 720 requests.

    index/<store>/<source>/<random>     the IDs of the keys that read the records, then one record per line

Backup retention rewrites the index. An outdated index does no harm, because records never change, and the object names
in the backup catalogue still decide which backups exist.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from contextlib import suppress

from tiering.backup.records import backup_to_json, parse_backup
from tiering.backup.vault.encrypted import Vault
from tiering.errors import CorruptCopy, KeyMissing, NotFound
from tiering.model.backup import Backup, StoreName

INDEXED_MIN = 24
"""The number of backups from which their metadata is cached in one index object, instead of read one by one."""


def write_index(vault: Vault, store: StoreName, source: str, backups: Sequence[Backup]) -> list[str]:
    """Store the metadata of all of a source's backups in one index object, so that they can be listed quickly.

    Return the names of the previous index objects, which the caller should delete.
    """
    prefix = f"index/{store}/{source}/"
    # The listing precedes the write, so that the new index is not among the names that the caller deletes.
    old_names = [stat.key for stat in vault.list_objects(prefix)]
    # The records of a database are left out, because they grow with its size.
    records = [backup_to_json(backup) for backup in backups if backup.chunks]
    if len(records) >= INDEXED_MIN:
        vault.put(prefix + secrets.token_hex(8), b"\n".join([" ".join(vault.key_ids).encode(), *records]))
    return old_names


def read_index(vault: Vault, store: StoreName, source: str) -> list[Backup]:
    """Return the backups in a source's newest index, or an empty list if that index is missing or unusable."""
    stats = vault.list_objects(f"index/{store}/{source}/")
    if newest := max(stats, key=lambda stat: stat.modified_at, default=None):
        with suppress(CorruptCopy, KeyMissing, NotFound):
            key_ids, *records = vault.read(newest.key).split(b"\n")
            # A backup whose key has since been lost must not pass for readable.
            if set(key_ids.decode(errors="replace").split()) <= set(vault.key_ids):
                return [parse_backup(record, newest.key) for record in records]
    return []
