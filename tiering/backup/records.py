"""Name, serialize and parse the JSON record that describes a backup in the catalogue."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict
from datetime import datetime
from typing import Any

from tiering.backup.hints import LIST_BACKUPS_HINT
from tiering.errors import CorruptCopy
from tiering.model.backup import Backup, BackupKind, ChunkTotals, StoredObject, StoreName
from tiering.stores.limits import RECORD_RATIO_MAX, STORED_BYTES_MAX, decompressed_limit, over_limit_error, parse_json

RECORDS_PREFIX = "catalogue/"
CHUNKS_PREFIX = "chunks/"
UPLOADED = "UPLOADED"


def record_prefix(store: StoreName, source: str, backup_id: str) -> str:
    """Return the S3 key prefix under which a backup's metadata and verification results are stored."""
    return f"{RECORDS_PREFIX}{store}/{source}/{backup_id}/"


def backup_to_json(backup: Backup) -> bytes:
    """Serialise a backup."""
    record = asdict(backup) | {"began_at": backup.began_at.isoformat(), "ended_at": backup.ended_at.isoformat()}
    if backup.chunks is None:
        del record["chunks"]
    return json.dumps(record, sort_keys=True).encode()


def _parse_stored_object(fields: Mapping[str, Any], name: str) -> StoredObject:
    """Parse the name, sizes and hash of one backup object from JSON; raise if a size exceeds the safety limits."""
    stored = StoredObject(**fields)
    for size, limit in (
        (stored.stored_bytes, STORED_BYTES_MAX),
        (stored.size_bytes, decompressed_limit(stored.stored_bytes, RECORD_RATIO_MAX)),
    ):
        if not 0 <= size <= limit:
            raise over_limit_error("read", name, f"bytes of {stored.name}", size, limit, LIST_BACKUPS_HINT)
    return stored


def parse_backup(data: bytes, name: str) -> Backup:
    """Reverse `backup_to_json`; raise CorruptCopy for anything else."""
    hint = "Another version of Tiering probably wrote this record. Use that version."
    record = parse_json(data, "read", name, hint)
    try:
        record["store"] = StoreName(record["store"])
        record["kind"] = BackupKind(record["kind"])
        for key in ("began_at", "ended_at"):
            record[key] = datetime.fromisoformat(record[key])
        record["objects"] = tuple(_parse_stored_object(stored, name) for stored in record["objects"])
        if "chunks" in record:
            record["chunks"] = ChunkTotals(**record["chunks"])
        return Backup(**record)
    except (ValueError, TypeError, KeyError, AttributeError) as exc:
        raise CorruptCopy("read", name, f"the backup's record cannot be parsed ({exc})", hint) from exc
