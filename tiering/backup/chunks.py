"""Store and read the deduplicated chunks of data that backups of files and S3 buckets share.

A chunk never changes, and is named by a hash of its contents:

    chunks/<store>/<source>/<two digits>/<hash>[.<n>]

The hash is keyed with the backup encryption key, so a name reveals nothing about the contents. Retention deletes unused
chunks while it holds the lease that backups of the same source also take.

A chunk that was found corrupt is never reused: the next backup stores it again with the suffix `.<n>`.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field

from tiering.backup.catalogue import Catalogue
from tiering.backup.hints import DAMAGED_BACKUP_HINT
from tiering.backup.records import CHUNKS_PREFIX
from tiering.backup.vault.chunking import gear_table, split_chunks
from tiering.backup.vault.encrypted import THREADS, Vault
from tiering.errors import AlreadyExists, CorruptCopy, KeyMissing, NotFound
from tiering.model.backup import BackupState, StoredObject, StoreName

_CACHED_CHUNKS = 16
_READ_AHEAD = 3


@dataclass(frozen=True, slots=True, order=True)
class ChunkRange:
    """A byte range of a chunk. `chunk` is an index into the backup's chunk table."""

    chunk: int
    begin: int
    length: int


def chunk_prefix(store: StoreName, source: str) -> str:
    """Return the S3 key prefix under which the deduplicated data chunks of one source's backups are stored."""
    return f"{CHUNKS_PREFIX}{store}/{source}/"


def corrupt_chunks(catalogue: Catalogue, store: StoreName, source: str) -> set[str]:
    """Return the names of the data chunks that the verification of a backup has found to be corrupt."""
    failures = []
    for listed in catalogue.list_backups(store, source):
        if listed.exists and listed.state is BackupState.FAILED:
            failures += [record for record in listed.records if record.state is BackupState.FAILED]
    names: set[str] = set()
    for record in failures:
        with suppress(KeyMissing, CorruptCopy, NotFound):  # an unreadable record must not block new backups
            names.update(catalogue.read_check(record)["details"].get("spoiled", ()))
    return names


class ChunkWriter:
    """Splits a backup's data into chunks, and uploads the chunks that the backup repository does not have yet.

    The caller must hold the lease (lock) on the source's backups.
    """

    def __init__(self, vault: Vault, prefix: str, corrupt_names: set[str]) -> None:
        self._vault = vault
        self._place = prefix
        self.corrupt_names = corrupt_names
        self._key = vault.derive_secret(b"chunk names")
        # The cut points are keyed too, so that the sizes of the chunks do not identify known contents.
        self._gear = gear_table(vault.derive_secret(b"chunk cuts"))
        # One listing is enough, because the lease keeps retention from deleting chunks meanwhile.
        self._sizes = {stat.key: stat.size for stat in vault.list_objects(prefix)}
        self.table: list[StoredObject] = []
        self._ends: list[int] = []
        self.new_bytes = 0

    def find_lost(self, chunks: Iterable[StoredObject]) -> set[str]:
        """Return the names of the given chunks that are missing from the backup repository or have the wrong size."""
        return {chunk.name for chunk in chunks if self._sizes.get(chunk.name) != chunk.stored_bytes}

    def put(self, blocks: Iterable[bytes]) -> None:
        """Split a byte stream into chunks, upload the new chunks in parallel, and list every chunk in `table`."""
        with ThreadPoolExecutor(THREADS, "chunks") as pool:
            uploads: deque[Future[StoredObject]] = deque()
            for chunk in split_chunks(blocks, self._gear):
                uploads.append(pool.submit(self.put_chunk, chunk))
                # Waiting for the oldest upload bounds the memory, and keeps the table in the order of the stream.
                if len(uploads) > THREADS:
                    self._append_to_table(uploads.popleft().result())
            for future in uploads:
                self._append_to_table(future.result())

    def locate(self, ranges: Sequence[tuple[int, int]]) -> list[tuple[ChunkRange, ...]]:
        """Find out which chunks contain given parts of the stored byte stream.

        `ranges` holds (offset, length) pairs, sorted by offset. The result has, for each pair, the byte ranges within
        chunks that hold its data.
        """
        pieces: list[tuple[ChunkRange, ...]] = []
        number = 0
        for begin, length in ranges:
            while number < len(self._ends) and self._ends[number] <= begin:
                number += 1
            pieces.append(self._pieces_from(number, begin, length))
        return pieces

    def _pieces_from(self, number: int, begin: int, length: int) -> tuple[ChunkRange, ...]:
        pieces = []
        end = begin + length
        while begin < end:
            chunk_start = self._ends[number] - self.table[number].size_bytes
            last = min(end, self._ends[number])
            pieces.append(ChunkRange(number, begin - chunk_start, last - begin))
            begin = last
            number += 1
        return tuple(pieces)

    def _append_to_table(self, stored: StoredObject) -> None:
        self.table.append(stored)
        self._ends.append((self._ends[-1] if self._ends else 0) + stored.size_bytes)

    def put_chunk(self, chunk: bytes) -> StoredObject:
        """Upload one chunk unless the backup repository already has it. The chunk is not added to `table`."""
        digest = hashlib.blake2b(chunk, key=self._key, digest_size=32).hexdigest()
        base = f"{self._place}{digest[:2]}/{digest}"
        name = base
        number = 0
        while name in self.corrupt_names:
            number += 1
            name = f"{base}.{number}"

        if name not in self._sizes:
            try:
                stored = self._vault.put(name, chunk)
            except AlreadyExists:  # a lost response, or two threads storing the same chunk
                self._sizes[name] = next(self._vault.list_objects(name)).size
            else:
                self._sizes[name] = stored.stored_bytes
                self.new_bytes += stored.stored_bytes
                return stored
        return StoredObject(name, len(chunk), self._sizes[name], "")  # no hash: the name identifies the contents


@dataclass
class ChunkReader:
    """Downloads the data chunks of a backup, and returns byte ranges from them.

    The next chunks are downloaded in advance. Each chunk is checked for tampering before any of its bytes are returned.
    Reading may raise CorruptCopy, NotFound or KeyMissing.
    """

    vault: Vault
    table: Sequence[StoredObject]
    reads_ahead: bool = True
    _pool: ThreadPoolExecutor = field(default_factory=lambda: ThreadPoolExecutor(_READ_AHEAD, "chunks"), init=False)
    _held: OrderedDict[int, Future[bytes]] = field(default_factory=OrderedDict, init=False)

    def __enter__(self) -> ChunkReader:
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.shutdown(wait=False, cancel_futures=True)

    def read(self, pieces: Iterable[ChunkRange]) -> Iterator[bytes]:
        """Yield the contents of the given byte ranges of chunks, in order."""
        for piece in pieces:
            if not 0 <= piece.chunk < len(self.table):
                raise CorruptCopy(
                    "read",
                    "chunks",
                    f"the backup's file list refers to data chunk {piece.chunk}, but the number of chunks is "
                    f"{len(self.table)}",
                    DAMAGED_BACKUP_HINT,
                )
            chunk = self._fetch_chunk(piece.chunk)
            if min(piece.begin, piece.length) < 0 or piece.begin + piece.length > len(chunk):
                raise CorruptCopy(
                    "read",
                    self.table[piece.chunk].name,
                    "the backup's file list refers to data that extends beyond the chunk in which it is stored",
                    DAMAGED_BACKUP_HINT,
                )
            yield chunk[piece.begin : piece.begin + piece.length]

    def _fetch_chunk(self, number: int) -> bytes:
        count = _READ_AHEAD if self.reads_ahead else 1
        for index in range(number, min(number + count, len(self.table))):
            if index not in self._held:
                self._held[index] = self._pool.submit(self.vault.fetch, self.table[index])
        self._held.move_to_end(number)
        while len(self._held) > _CACHED_CHUNKS:
            self._held.popitem(last=False)
        return self._held[number].result()
