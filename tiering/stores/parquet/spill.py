"""Write sorted rows to temporary files and read them back in blocks, for the external sort in `sort.py`."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from io import BufferedRandom
from pathlib import Path
from typing import Any

import pyarrow as pa

_COMPRESSED_ROW_BYTES = 2_048
"""The mean row size from which spilled blocks are compressed.

PostgreSQL compresses rows of this size, so an uncompressed spill file could be many times as large as the table.
"""


@dataclass(frozen=True, slots=True)
class SpilledBlock:
    """A block of sorted rows in a temporary file.

    `size_bytes` is the size of the values, `message_bytes` their size as an Arrow IPC message, and `stored_bytes` the
    size on disk after any compression.
    """

    file: BufferedRandom
    first_key: tuple[Any, ...]
    size_bytes: int
    schema: pa.Schema
    offset: int
    stored_bytes: int
    message_bytes: int

    def read(self) -> pa.Table:
        """Read the block's rows from the spill file. A memory map is avoided because it would count towards RSS."""
        message = pa.allocate_buffer(self.stored_bytes)
        self.file.seek(self.offset)
        if (bytes_read := self.file.readinto(message)) != self.stored_bytes:
            raise OSError(f"read {bytes_read} of {self.stored_bytes} bytes from the spill file")
        if self.stored_bytes < self.message_bytes:
            message = pa.decompress(message, self.message_bytes, "lz4_raw")
        return pa.Table.from_batches([pa.ipc.read_record_batch(message, self.schema)])


class SortedRun:
    """A temporary file of sorted rows, which is written completely before it is read.

    `level` is the number of merges that the rows have been through.
    """

    def __init__(self, scratch: Path | None, level: int) -> None:
        self.file = tempfile.TemporaryFile(dir=scratch, prefix="tiering-sort-")  # noqa: SIM115 - closed by `close`
        self.level = level
        self.blocks: list[SpilledBlock] = []
        self.last_key: tuple[Any, ...] = ()
        self.stored_bytes = 0

    def append(self, rows: pa.Table, first_key: tuple[Any, ...], size_bytes: int) -> None:
        """Append a block of sorted rows to the temporary file, compressing it if the rows are wide."""
        (batch,) = rows.combine_chunks().to_batches()
        stored = message = batch.serialize()
        if message.size >= _COMPRESSED_ROW_BYTES * batch.num_rows:
            stored = min(message, pa.compress(message, "lz4_raw"), key=len)
        schema = self.blocks[-1].schema if self.blocks and self.blocks[-1].schema == batch.schema else batch.schema
        self.blocks.append(
            SpilledBlock(self.file, first_key, size_bytes, schema, self.file.tell(), stored.size, message.size)
        )
        self.file.write(stored)
        self.stored_bytes += stored.size

    def close(self) -> None:
        """Close the temporary file, which frees its disk space."""
        self.blocks = []
        self.file.close()
