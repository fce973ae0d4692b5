"""Check whether two different rows have the same hash, using limited memory for any number of rows.

`tiering fsck` uses this to look for duplicate keys. DuckDB's GROUP BY needs too much memory even when it spills to
disk: more than 128 MB for 60 million groups.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import chain
from pathlib import Path
from typing import IO

import numpy as np
from numpy.typing import NDArray

Pairs = NDArray[np.uint64]
"""An array with two columns: a hash, and a number that identifies the row that was hashed (the hash's owner)."""

CHUNK_ROWS = 1 << 19
_FILE_COUNT = 32


def has_shared_hash(batches: Iterable[Pairs], scratch_dir: Path | None, chunk_rows: int = CHUNK_ROWS) -> bool:
    """Return whether two different rows have the same hash, given batches of (hash, row identifier) pairs.

    Input that does not fit in one chunk is first partitioned by hash into temporary files.

    Raises:
        OSError: The scratch directory is full.
    """
    chunks = _join_batches(batches, chunk_rows)
    first_chunk = next(chunks)
    if len(first_chunk) < chunk_rows:
        hashes, owners = first_chunk[np.argsort(first_chunk[:, 0])].T
        return bool(np.any((hashes[1:] == hashes[:-1]) & (owners[1:] != owners[:-1])))
    with ExitStack() as stack:
        files = [stack.enter_context(tempfile.TemporaryFile(dir=scratch_dir)) for _ in range(_FILE_COUNT)]
        # One hash is settled here, so that the division ends even if all rows have the same.
        first_pair = first_chunk[0]
        for chunk in chain([first_chunk], chunks):
            is_same_hash = chunk[:, 0] == first_pair[0]
            if np.any(chunk[is_same_hash, 1] != first_pair[1]):
                return True
            _distribute(chunk[~is_same_hash], files)
        return any(has_shared_hash(_read_pairs(file, chunk_rows), scratch_dir, chunk_rows) for file in files)


def _join_batches(batches: Iterable[Pairs], chunk_rows: int) -> Iterator[Pairs]:
    """Concatenate batches into chunks of at least `chunk_rows` rows. The last chunk is shorter, and may be empty."""
    pending = [np.empty((0, 2), np.uint64)]
    row_count = 0
    for batch in batches:
        pending.append(batch)
        row_count += len(batch)
        if row_count >= chunk_rows:
            yield np.concatenate(pending)
            del pending[1:]
            row_count = 0
    yield np.concatenate(pending)


def _distribute(chunk: Pairs, files: Sequence[IO[bytes]]) -> None:
    """Partition (hash, row identifier) pairs into `files` by the lowest bits of the hash.

    Those bits are shifted out, so that partitioning a file again uses the next bits.
    """
    numbers = (chunk[:, 0] % _FILE_COUNT).astype(np.uint8)
    chunk[:, 0] //= _FILE_COUNT
    for number, file in enumerate(files):
        file.write(chunk.compress(numbers == number, axis=0).tobytes())


def _read_pairs(file: IO[bytes], chunk_rows: int) -> Iterator[Pairs]:
    file.seek(0)
    while data := file.read(16 * chunk_rows):
        yield np.frombuffer(data, np.uint64).reshape(-1, 2)
