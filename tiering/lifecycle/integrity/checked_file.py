"""Read parts of a lake file, and check every byte before it is used (docs/decisions/0087-checked-reads.md).

A read is extended to whole blocks, and compared with their checksums in the ledger. The file's SHA-256 has the last
word: if the checksums are missing or differ, the whole file is read, and is either damaged or gives new checksums.
"""

from __future__ import annotations

import hashlib
import threading
from typing import IO, cast

from cachetools import LRUCache

from tiering import errors
from tiering.lifecycle.integrity.damage import describe_damage, report_damage, save_checksums, summarize_object
from tiering.lifecycle.plan.fsck import FindingCode
from tiering.stores.hints import RETRY_HINT
from tiering.stores.ledger.object_checks import LiveObject, read_block_checksums
from tiering.stores.objects.blocks import CHECKSUM_BYTES, block_bytes, checksum_blocks
from tiering.stores.objects.ranges import RangedReader
from tiering.stores.opening import Stores
from tiering.stores.ports import Bucket

_CACHE_BYTES = 8 << 20


class BlockCache:
    """The checked blocks in which recent reads began or ended. The neighboring reads need them too."""

    def __init__(self) -> None:
        self._blocks: LRUCache[tuple[str, int], bytes] = LRUCache(_CACHE_BYTES, getsizeof=len)
        self._lock = threading.Lock()

    def get(self, location: str, number: int) -> bytes:
        """Return a block, or no bytes if it is not cached."""
        with self._lock:
            return self._blocks.get((location, number), b"")

    def put(self, location: str, number: int, block: bytes) -> None:
        """Cache a block."""
        with self._lock:
            self._blocks[location, number] = block


class CheckedFile:
    """A lake file that returns only the bytes that were written to it. Threads may share it.

    A file with a recorded problem is checked as a whole before the first read.
    """

    def __init__(self, stores: Stores, file: LiveObject, cache: BlockCache, mirror: Bucket | None = None) -> None:
        self.size = file.size_bytes
        self._stores = stores
        self._file = file
        self._cache = cache
        self._objects = mirror or stores.objects
        self._key = self._objects.key(file.location)
        self._block_size = block_bytes(self.size)
        self._checksums = b""
        self._lock = threading.Lock()

    def read(self, begin: int, end: int) -> bytes:
        """Return the bytes from offset `begin` up to, but not including, `end`.

        Raises:
            CorruptCopy: The file is damaged. That has been recorded.
        """
        end = min(end, self.size)
        if begin >= end:
            return b""
        location = self._file.location
        size = self._block_size
        first = begin // size
        last = (end - 1) // size
        head = self._cache.get(location, first)
        tail = self._cache.get(location, last) if last > first else b""
        missing = range(first + 1 if head else first, last if tail else last + 1)
        middle = self._read_blocks(missing) if missing else b""
        if middle:
            self._cache.put(location, missing[0], middle[:size])
            self._cache.put(location, missing[-1], middle[(len(missing) - 1) * size :])

        # Views avoid a second copy of a large read.
        parts = []
        offset = first * size
        for part in (head, middle, tail):
            parts.append(memoryview(part)[max(begin - offset, 0) : max(end - offset, 0)])
            offset += len(part)
        return b"".join(parts)

    def _read_blocks(self, numbers: range) -> bytes:
        data = self._try_blocks(numbers)
        if data is None:
            with self._lock:
                self._checksums = self._check_whole_file()
            data = self._try_blocks(numbers)
        if data is None:
            cause = "the file is intact, but the store sent wrong bytes twice"
            raise errors.StoreUnavailable("read", self._file.location, cause, f"Check the network. {RETRY_HINT}")
        return data

    def _try_blocks(self, numbers: range) -> bytes | None:
        """Read consecutive blocks, and return None if they fail their check."""
        begin = numbers.start * self._block_size
        end = min(numbers.stop * self._block_size, self.size)
        try:
            data = self._objects.read_range(self._key, begin, end)
        except errors.NotFound:  # also S3's answer for a file that is too short
            return None
        if len(data) != end - begin:
            return None
        if self.size <= self._block_size:
            return data if self._file.has_hash(hashlib.sha256(data).hexdigest()) else None
        expected = self._load_checksums()[numbers.start * CHECKSUM_BYTES : numbers.stop * CHECKSUM_BYTES]
        return data if checksum_blocks(data, self._block_size) == expected else None

    def _load_checksums(self) -> bytes:
        with self._lock:
            if not self._checksums and not self._file.problem:
                location = self._file.location
                with self._stores.warm.transaction("read the checksums of", location, read_only=True) as connection:
                    self._checksums = read_block_checksums(connection, location)
            if not self._checksums:
                self._checksums = self._check_whole_file()
            return self._checksums

    def _check_whole_file(self) -> bytes:
        """Compare the file with its hash, and return the checksums of its blocks."""
        summary = summarize_object(self._objects, self._file)
        if summary.size_bytes != self.size or not self._file.has_hash(summary.sha256):
            code = FindingCode.WRONG_HASH if summary.size_bytes == self.size else FindingCode.WRONG_SIZE
            if self._objects is self._stores.objects:  # another region's bucket can have the same name
                report_damage(self._stores, self._file.location, code)
            raise describe_damage(self._file)
        save_checksums(self._stores, self._file, summary)
        return summary.checksums


def open_checked(stores: Stores, file: LiveObject, mirror: Bucket | None = None) -> IO[bytes]:
    """Open a `CheckedFile` as a seekable file. `mirror` is the file's bucket, if that is in another region."""
    checked = CheckedFile(stores, file, BlockCache(), mirror)

    def fill(view: memoryview, begin: int) -> None:
        view[:] = checked.read(begin, begin + len(view))

    return cast(IO[bytes], RangedReader(checked.size, fill))
