"""Check that an incremental backup contains every changed block.

PostgreSQL 17 and 18 merge WAL summaries in the order in which the file system lists them. If VACUUM truncated a table
that then grew again, the new blocks may be missing from an incremental backup. After a restore their rows are lost, or
deleted rows reappear, although every checksum is valid.
Source: PrepareForIncrementalBackup in PostgreSQL's basebackup_incremental.c.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from tiering.backup.stores.postgres.wal import WalServer
from tiering.errors import CorruptCopy
from tiering.model.backup import Backup, lsn_text
from tiering.stores.postgres.connection import fetch

PREFIX = "INCREMENTAL."
_HEAD = struct.Struct("<III")
_MAGIC = 0xD3AE1F0D
EMPTY_FILE_BYTES = _HEAD.size
"""The size of an incremental file without changed blocks."""

# pg_wal_summary_contents returns a summary's limit blocks (truncation points) and modified blocks. Only the truncated
# file matters: the relation's later files are sent in full, and so is a file that was truncated to zero.
_REGROWN = """
    WITH summary AS (
        SELECT * FROM pg_available_wal_summaries() WHERE tli = %s AND end_lsn > %s::pg_lsn AND start_lsn < %s::pg_lsn
    ), cut AS (
        SELECT reldatabase, relfilenode, min(relblocknumber) AS least
        FROM summary, LATERAL pg_wal_summary_contents(tli::int, start_lsn, end_lsn)
        WHERE is_limit_block AND relforknumber = 0 GROUP BY 1, 2 HAVING min(relblocknumber) > 0
    )
    SELECT reldatabase::bigint, relfilenode::bigint, relblocknumber, is_limit_block
    FROM summary CROSS JOIN LATERAL pg_wal_summary_contents(tli::int, start_lsn, end_lsn)
         JOIN cut USING (reldatabase, relfilenode)
    WHERE relforknumber = 0 AND relblocknumber >= least AND relblocknumber / %s = least / %s
    ORDER BY start_lsn, is_limit_block DESC"""


@dataclass(frozen=True, slots=True)
class _BlockBitmap:
    """A bitmap of the blocks in an incremental file, and the complete file's minimum length in blocks."""

    length: int
    blocks: np.ndarray


class SentBlocks:
    """Records which blocks each incremental file contains, while the tar stream is read."""

    def __init__(self) -> None:
        self._files: dict[str, _BlockBitmap] = {}
        self._head = bytearray()

    def consume_bytes(self, name: str, data: memoryview) -> None:
        """Consume the next bytes of a file; raise CorruptCopy if it lacks the header of an incremental file."""
        while data and name not in self._files:
            count = _HEAD.unpack_from(self._head)[1] if len(self._head) >= _HEAD.size else 0
            missing_bytes = _HEAD.size + 4 * count - len(self._head)
            self._head += data[:missing_bytes]
            data = data[missing_bytes:]
            self._parse_header(name)

    def _parse_header(self, name: str) -> None:
        if len(self._head) < _HEAD.size:
            return
        magic, count, length = _HEAD.unpack_from(self._head)
        if magic != _MAGIC:
            raise CorruptCopy(
                "back up",
                name,
                "the file that PostgreSQL sent is not an incremental file, although its name says so",
                "Repeat the backup.",
            )
        if len(self._head) == _HEAD.size + 4 * count:
            blocks = np.frombuffer(self._head, "<u4", count, _HEAD.size)
            bits = np.zeros(max(length, int(blocks.max(initial=0)) + 1), bool)
            bits[blocks] = True
            self._files[name] = _BlockBitmap(length, np.packbits(bits))
            self._head = bytearray()

    def files_missing_blocks(
        self, needed_blocks: Mapping[tuple[int, int], Iterable[int]], file_blocks: int
    ) -> Iterator[str]:
        """Yield the names of the files in an incremental backup that lack a block that they should contain.

        `needed_blocks` maps (database OID, relation file number) to block numbers, which all lie in one file of that
        relation.
        """
        for (database, relation), blocks in needed_blocks.items():
            directory = f"base/{database}" if database else "global"
            for block in blocks:
                number, index = divmod(block, file_blocks)
                name = f"{directory}/{PREFIX}{relation}" + (f".{number}" if number else "")
                sent = self._files.get(name)  # a file that was sent in full, or dropped, lacks nothing
                if sent and index < sent.length and not sent.blocks[index // 8] & (128 >> index % 8):
                    yield name
                    break


def regrown_blocks(rows: Iterable[tuple[int, int, int, bool]]) -> dict[tuple[int, int], set[int]]:
    """Find the blocks that were written to each relation after it was truncated, from WAL summaries.

    `rows` are the entries of the summaries, oldest first. The result is keyed by (database OID, relation file number).
    """
    by_relation: dict[tuple[int, int], set[int]] = {}
    for database, relation, block, is_limit in rows:
        blocks = by_relation.setdefault((database, relation), set())
        if is_limit:
            by_relation[database, relation] = {number for number in blocks if number < block}
        else:
            blocks.add(block)
    return by_relation


def incomplete_files(server: WalServer, sent: SentBlocks, parent: Backup, timeline: int, begins: int) -> list[str]:
    """Return the files of an incremental backup that lack blocks. `begins` is the backup's start LSN."""
    with server.open_connection("check incremental backup") as connection:
        file_blocks = int(fetch(connection, "SELECT setting FROM pg_settings WHERE name = 'segment_size'")[0][0])
        window = (timeline, parent.begins, lsn_text(begins), file_blocks, file_blocks)
        needed_blocks = regrown_blocks(fetch(connection, _REGROWN, window))
    return list(sent.files_missing_blocks(needed_blocks, file_blocks))
