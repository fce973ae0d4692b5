"""Store and read the table of contents (the listing) of a deduplicated backup of files or S3 buckets.

A listing consists of the chunk table, and one line of JSON for each file or object. It is stored in two forms. `list`
is complete, and is all that a restore needs. `changes` has only the entries that are new since an earlier backup, which
lets code that reads all backups, such as retention, skip the entries that it has already seen.

    backups/<store>/<source>/<backup id>/list.<n>       everything
    backups/<store>/<source>/<backup id>/changes.<n>    what its base, an earlier backup, does not list
"""

from __future__ import annotations

import io
import json
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from tiering.backup.hints import DAMAGED_BACKUP_HINT
from tiering.backup.records import UPLOADED, parse_backup, record_prefix
from tiering.backup.vault.encrypted import Vault
from tiering.errors import CorruptCopy, NotFound
from tiering.model.backup import Backup, StoredObject
from tiering.stores.limits import parse_json
from tiering.upgrade.readers.backups import convert_chunk_table

LIST = "list."
CHANGES = "changes."


def put_listing(
    vault: Vault, prefix: str, table: Sequence[StoredObject], lines: Iterable[object]
) -> tuple[StoredObject, ...]:
    """Upload a backup's table of contents: the list of its data chunks, followed by one JSON line for each file.

    No hashes are stored for the chunks, because each chunk's name is already its hash.
    """
    body = io.BytesIO()
    body.write(json.dumps([(chunk.name, chunk.size_bytes, chunk.stored_bytes) for chunk in table]).encode())
    for line in lines:
        body.write(b"\n" + json.dumps(line).encode())
    body.seek(0)
    return vault.put_stream(prefix, body)


def read_listing(
    vault: Vault, backup: Backup, seen_ids: Container[object] = ()
) -> tuple[list[StoredObject], Iterator[Any]]:
    """Return a backup's chunk table and an iterator over its file entries.

    If the backup builds on a backup in `seen_ids`, only the changes since that backup are read.

    Raises:
        CorruptCopy, NotFound: the listing is damaged. A line is parsed, and may raise, when it is reached.
    """
    count = str(backup.facts.get("list_objects"))
    if not count.isdecimal() or int(count) > len(backup.objects):
        raise CorruptCopy(
            "read",
            backup.backup_id,
            f"the backup's file list should be stored in {count} objects, but the whole backup has "
            f"{len(backup.objects)}",
            DAMAGED_BACKUP_HINT,
        )
    if backup.facts.get("base_id") in seen_ids:
        # A backup's objects are the parts of its whole listing, followed by the parts of its changes.
        change_parts = backup.objects[int(count) :]
        if not change_parts:
            return [], iter(())
        with suppress(CorruptCopy, NotFound):  # the whole listing has the changes too
            return _read_parts(vault, backup, change_parts)
    return _read_parts(vault, backup, backup.objects[: int(count)])


def read_chunks(vault: Vault, backup: Backup) -> list[StoredObject]:
    """List the distinct chunks that a backup uses. The list is empty for a database backup."""
    if backup.chunks is None:
        return []
    table, _ = read_listing(vault, backup)
    return list(dict.fromkeys(table))


def _read_parts(
    vault: Vault, backup: Backup, parts: Sequence[StoredObject]
) -> tuple[list[StoredObject], Iterator[Any]]:
    body = io.BytesIO(b"".join(vault.fetch(part) for part in parts))
    rows = parse_json(body.readline(), "read", backup.backup_id)
    record = record_prefix(backup.store, backup.source, backup.backup_id) + UPLOADED
    try:
        rows = convert_chunk_table(rows, lambda: parse_backup(vault.read(record), record))
        table = [StoredObject(str(name), int(size), int(stored_size), "") for name, size, stored_size in rows]
    except (TypeError, ValueError, KeyError) as exc:
        raise CorruptCopy(
            "read",
            backup.backup_id,
            f"the backup's chunk table (its list of data objects) cannot be parsed ({exc!r})",
            DAMAGED_BACKUP_HINT,
        ) from exc
    return table, (parse_json(line, "read", backup.backup_id) for line in body)
