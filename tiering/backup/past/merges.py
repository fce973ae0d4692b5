"""Preserve the upload times of small WAL or oplog ranges when they are merged into one object.

The merged object has a new timestamp, so without these records it would look like a late upload.

    merged/<store>/<source>/<when the first part was stored>-<random>       the names and times of one merge's parts
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from tiering.backup.plan.cutoff import is_stored_by
from tiering.backup.vault.encrypted import Vault
from tiering.errors import KeyMissing
from tiering.model.backup import BackupStrategy, LogRange, StoredObject, StoreName
from tiering.stores.limits import parse_json

_PREFIX = "merged/"


def record_merge(vault: Vault, parts: Sequence[LogRange]) -> None:
    """Record the names and upload times of the ranges that a merge replaces.

    Call this after storing the merged object, and before deleting the ranges.
    """
    first = min(parts, key=lambda part: part.stored_at)
    rows = [
        (part.stored.name, part.stored.stored_bytes, part.begins, part.ends, part.stored_at.isoformat())
        for part in parts
    ]
    record = {"incarnation": first.incarnation, "timeline": first.timeline, "parts": rows}
    name = f"{first.stored_at.astimezone(UTC):%Y%m%dT%H%M%SZ}-{secrets.token_hex(8)}"
    vault.put(f"{_PREFIX}{first.store}/{first.source}/{name}", json.dumps(record).encode())


def read_merged_parts(vault: Vault, store: StoreName, source: str, cutoff: datetime) -> Iterator[LogRange]:
    """Yield small WAL or oplog ranges that have since been merged, to reconstruct the archive as of `cutoff`.

    A merge is included if it ran after `cutoff` and replaced at least one range that was stored before `cutoff`.
    """
    prefix = f"{_PREFIX}{store}/{source}/"
    for stat in vault.list_objects(prefix):
        first_stored_at = datetime.fromisoformat(stat.key.removeprefix(prefix).partition("-")[0])
        if first_stored_at > cutoff:
            return
        if is_stored_by(stat.modified_at, cutoff):
            continue
        with suppress(KeyMissing):  # the merged object has the same key
            record = parse_json(vault.read(stat.key), "read", stat.key)
            for name, stored_bytes, begins, ends, stored_at in record["parts"]:
                yield LogRange(
                    store, source, record["incarnation"], record["timeline"], begins, ends,
                    StoredObject(name, 0, stored_bytes, ""), datetime.fromisoformat(stored_at),
                )  # fmt: skip


def list_outdated_merges(vault: Vault, strategy: BackupStrategy, now: datetime) -> list[str]:
    """List the records of past WAL or oplog merges that can be deleted, because no restore goes back that far."""
    window = max((rules.log_window for rules in strategy.stores if rules.log_window), default=timedelta(0))
    return [stat.key for stat in vault.list_objects(_PREFIX) if stat.modified_at < now - window]
