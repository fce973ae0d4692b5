"""Read the records and listings of backups that earlier releases took."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from typing import Any

from tiering.model.backup import OMITTED, Backup, ChunkTotals, StoredObject

_CHUNKS_PREFIX = "chunks/"


def convert_record(backup: Backup) -> Backup:
    """Convert a backup's record to the current format."""
    return _with_omissions(_with_chunk_totals(backup))


def _with_omissions(backup: Backup) -> Backup:
    """Name what a backup from before 0.10.0 should have had, which it described only among everything it left out."""
    facts: Any = backup.facts
    texts = [text for text in facts.get("left_out", ()) if "cannot read in full" in text or "unreadable object" in text]
    names = [*facts.get("time_series", ()), *texts]
    return replace(backup, facts={**facts, OMITTED: names}) if names and OMITTED not in facts else backup


def _with_chunk_totals(backup: Backup) -> Backup:
    """Replace the chunks that a record from before 0.5.0 has among its objects with their totals."""
    chunks = [stored for stored in backup.objects if stored.name.startswith(_CHUNKS_PREFIX)]
    if not chunks:
        return backup
    own_objects = tuple(stored for stored in backup.objects if not stored.name.startswith(_CHUNKS_PREFIX))
    return replace(backup, objects=own_objects, chunks=ChunkTotals.of(chunks))


def convert_chunk_table(rows: Any, read_record: Callable[[], Backup]) -> Any:
    """Return the rows of a listing's chunk table as (name, size, stored size).

    Before 0.5.0, the table had only names, and the sizes were in the record. `read_record` returns it unconverted.
    """
    if not rows or not isinstance(rows[0], str):
        return rows
    recorded: dict[str, StoredObject] = {stored.name: stored for stored in read_record().objects}
    return [(name, recorded[name].size_bytes, recorded[name].stored_bytes) for name in rows]


def infer_dump_times(settings: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the TimeZone and DateStyle of a logical backup from before 0.8.0, which recorded no `times`.

    They are known only if they are among the database's `settings`, each of which is (role, `name=value`).
    """
    pairs = [setting.split("=", 1) for role, setting in settings if not role]
    return {name: value for name, value in pairs if name in ("TimeZone", "DateStyle")}


def choose_redis_database(backup: Backup, destination: int, used: Collection[int]) -> int:
    """Return the number of the logical database to restore from a standalone Redis server's snapshot.

    Backups up to 0.3.0 did not record it. The number of the `destination` is taken then, if the snapshot has `used` it.
    """
    if "database" in backup.facts:
        return int(str(backup.facts["database"]))
    return destination if destination in used else 0
