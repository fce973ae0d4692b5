"""Buffer a query result in a temporary file, so that an export needs little memory.

The export starts only after the query has produced every row.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import IO

import pyarrow as pa

from tiering import errors
from tiering.query.stores.duck import SCRATCH_HINT

_MEMORY_BYTES = 8 << 20


class ResultSpool:
    """A query result stored in a temporary file. Offers `schema`, `num_rows` and `to_batches` like an Arrow table."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.schema = pa.schema([])
        self.num_rows = 0
        self._convert: Callable[[pa.RecordBatch], pa.RecordBatch] = lambda batch: batch

    def convert_to(self, schema: pa.Schema, convert: Callable[[pa.RecordBatch], pa.RecordBatch]) -> None:
        """Convert each batch to another schema whenever it is read from now on."""
        self.schema = schema
        self._convert = convert

    def fill(self, batches: Iterable[pa.RecordBatch]) -> None:
        """Replace the stored result with `batches`, which must not be empty. Raises StoreFull if the disk is full."""
        other_batches = iter(batches)
        first_batch = next(other_batches)
        self.schema = first_batch.schema
        self.num_rows = 0
        options = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
        try:
            self._file.seek(0)
            with pa.ipc.new_stream(self._file, self.schema, options=options) as writer:
                for batch in chain([first_batch], other_batches):
                    writer.write_batch(batch)
                    self.num_rows += batch.num_rows
            self._file.flush()
        except OSError as exc:
            raise errors.StoreFull(
                "query", "SQL", f"Tiering cannot store the result in a temporary file: {exc}", SCRATCH_HINT
            ) from exc

    def to_batches(self) -> Iterator[pa.RecordBatch]:
        """Yield the stored rows as Arrow record batches, using the column names and metadata of `self.schema`."""
        self._file.seek(0)
        for batch in pa.ipc.open_stream(self._file):
            yield pa.record_batch(self._convert(batch).columns, schema=self.schema)


@contextmanager
def open_spool(scratch_dir: Path | None) -> Iterator[ResultSpool]:
    """Yield an empty ResultSpool, which buffers a query result in a temporary file.

    The file is anonymous, so a crash leaves nothing behind.
    """
    with tempfile.SpooledTemporaryFile(_MEMORY_BYTES, dir=str(scratch_dir) if scratch_dir else None) as file:
        yield ResultSpool(file)
