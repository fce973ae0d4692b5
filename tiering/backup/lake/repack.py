"""Rewrite the chunks of an S3 bucket backup without the bytes of deleted objects, so that erased rows can expire.

A backup packs several S3 objects into one chunk, and the chunk is kept as long as any of those objects is needed.
Without repacking, erased rows could therefore stay in the backup repository indefinitely. After repacking, they expire
with the backups that list them. The bytes to keep are read from the backup repository, because the original objects may
be large or in S3 Deep Archive.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

from tiering.backup.catalogue import Progress
from tiering.backup.chunks import ChunkRange, ChunkWriter
from tiering.backup.lake.inventory import Inventory
from tiering.backup.vault.encrypted import Vault
from tiering.errors import CorruptCopy, KeyMissing, NotFound

log = logging.getLogger(__name__)


def repack_chunks(
    vault: Vault, writer: ChunkWriter, inventory: Inventory, progress: Progress
) -> tuple[Inventory, list[str]]:
    """Rewrite the backup chunks that still contain bytes of deleted S3 objects, leaving those bytes out.

    Return the updated inventory, and the names of the chunks that could not be read.
    """
    pieces_by_chunk: dict[int, set[ChunkRange]] = defaultdict(set)
    for version in inventory.versions:
        for piece in version.pieces:
            pieces_by_chunk[piece.chunk].add(piece)

    table = list(inventory.table)
    unreadable_names = []
    moved: dict[ChunkRange, ChunkRange] = {}
    for number, chunk in enumerate(inventory.table):
        pieces = sorted(pieces_by_chunk[number])
        if _covered_until(pieces) == chunk.size_bytes:
            continue
        try:
            data = vault.fetch(chunk)
        except (CorruptCopy, KeyMissing, NotFound) as exc:
            # The chunk stays. Once a check has recorded the damage, the next backup copies its objects again.
            log.warning("a chunk of the lake backups is unreadable. Run `tiering backups verify --store lake`: %s", exc)
            unreadable_names.append(chunk.name)
            continue
        kept = bytearray()
        for piece in pieces:
            moved[piece] = replace(piece, begin=len(kept))
            kept += data[piece.begin : piece.begin + piece.length]
        table[number] = writer.put_chunk(bytes(kept))
        progress(len(kept), chunk.name)

    if not moved:
        return inventory, unreadable_names
    versions = []
    for version in inventory.versions:
        versions.append(replace(version, pieces=tuple(moved.get(piece, piece) for piece in version.pieces)))
    return Inventory(table, versions), unreadable_names


def _covered_until(pieces: Sequence[ChunkRange]) -> int:
    """Return the offset of the first byte that the sorted ranges do not cover."""
    end = 0
    for piece in pieces:
        if piece.begin <= end:
            end = max(end, piece.begin + piece.length)
    return end
