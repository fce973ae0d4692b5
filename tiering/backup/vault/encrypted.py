"""Read and write the backup repository (the vault), whose objects are compressed, encrypted and write-once.

Every read authenticates the object.

An object is a header followed by frames. Each frame is compressed, then encrypted with AES-256-GCM under a per-object
key. The frame number is the nonce, and the object's name and both headers are the associated data. A modified,
truncated, substituted or reordered frame is therefore rejected before any of its plaintext is returned.

    header  magic 8 · key id 8 · salt 16
    frame   ciphertext length 4 (top bit: last frame) · compression method 1 · plaintext length 4 · ciphertext

This is the STREAM construction (Hoang, Reyhanitabar, Rogaway, Vizár 2015), which works in bounded memory.
"""

from __future__ import annotations

import copy
import hashlib
import io
import os
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import datetime
from itertools import chain
from queue import SimpleQueue
from typing import BinaryIO, Protocol, cast

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from tenacity import Retrying, retry_if_exception_type, stop_after_attempt, wait_exponential

from tiering.backup.hints import OTHER_BACKUP_HINT
from tiering.backup.vault.cache import ObjectCache
from tiering.backup.vault.compression import compress, decompress
from tiering.backup.vault.transfer import Transfer, pause
from tiering.errors import (
    AlreadyExists,
    CommitConflict,
    CorruptCopy,
    NotFound,
    ObjectLocked,
    Throttled,
)
from tiering.model.backup import StoredObject
from tiering.stores.keyring import KEY_BYTES
from tiering.stores.keyring import Keyring as Keyring
from tiering.stores.limits import RECORD_RATIO_MAX, decompressed_limit, fetch_bytes, over_limit_error
from tiering.stores.objects.directory import BackupDirectory
from tiering.stores.ports import ObjectStat, ObjectStore

MAGIC = b"TIERBK1\n"
HEADER = struct.Struct("<8s8s16s")
FRAME = struct.Struct("<IBI")
FRAME_BYTES = 4 << 20
LAST_FRAME_BIT = 1 << 31
TAG_BYTES = 16
THREADS = 4

PART_BYTES_MIN = 8 << 20
PART_BYTES = 32 << 20
PART_SHARE = 1 / 64
"""The size of each uploaded part of a large backup, as a fraction of the bytes read so far.

Parts grow only slowly, so that an outage of the object store wastes only a small share of the upload.
"""

BLOCK_BYTES = 256 << 10
"""The read size for streams. malloc returns larger blocks to the system each time, which triples the cost."""


_HINT = f"Nothing was restored from this object. {OTHER_BACKUP_HINT}"


class ReadableStream(Protocol):
    """A file, or any other stream that supports `readinto`."""

    def readinto(self, buffer: memoryview, /) -> int | None:
        """Read into a buffer; return the number of bytes, or 0 at the end."""


_WITH_RETRIES = Retrying(
    retry=retry_if_exception_type((CommitConflict, Throttled)),
    wait=wait_exponential(max=15),
    stop=stop_after_attempt(8),
    reraise=True,
)
"""Retries an upload for about a minute after throttling or an S3 409 conflict.

A backup may already have run for hours, so it should not fail at once. Retrying is safe, because objects are never
overwritten and hashes are compared.
"""


class Vault:
    """The backup repository: reads and writes encrypted objects on any `ObjectStore`. Thread-safe."""

    def __init__(self, objects: ObjectStore, keys: Keyring, transfer: Transfer | None = None) -> None:
        self._objects = objects
        self._keys = keys
        self.transfer = transfer or Transfer()
        self._cache: ObjectCache | None = None
        self._intact: set[StoredObject] | None = None

    def for_one_check(self) -> Vault:
        """Return a copy of this backup repository client that caches downloads and remembers what it has verified.

        Use the copy for only one verification or test restore, because it does not notice later damage to objects that
        it has read.
        """
        vault = copy.copy(self)
        vault._cache = ObjectCache()
        vault._intact = set()
        return vault

    def has_checked(self, stored: StoredObject) -> bool:
        """Return whether this backup object has already been downloaded and verified during the current check.

        This is always false unless the repository client came from `for_one_check`.
        """
        return self._intact is not None and stored in self._intact

    def without_waits(self) -> Vault:
        """Return a copy of this backup repository client that fails at once in an outage, and has no rate limits."""
        vault = copy.copy(self)
        vault.transfer = Transfer()
        return vault

    @property
    def key_ids(self) -> tuple[str, ...]:
        """The IDs of the configured encryption keys. The first key is used to encrypt new objects."""
        return self._keys.ids()

    def put(self, name: str, data: bytes) -> StoredObject:
        """Encrypt `data` and store it atomically under a new name.

        Raises:
            AlreadyExists: the name is taken. Encryption is randomised, so the plaintext may or may not be the same.
        """
        encryptor = _Encryptor(self._keys, name)
        view = memoryview(data)
        # Empty data gets one frame too, because an object without a last frame is rejected as truncated.
        begins = range(0, len(data) or 1, FRAME_BYTES)
        blocks = (view[offset : offset + FRAME_BYTES] for offset in begins)
        last = len(begins) - 1
        return self._store_frames(
            encryptor, (encryptor.encrypt_frame(n, block, n == last) for n, block in enumerate(blocks))
        )

    def put_stream(
        self,
        prefix: str,
        stream: ReadableStream,
        filter_block: Callable[[memoryview], memoryview] = lambda block: block,
    ) -> tuple[StoredObject, ...]:
        """Store a stream of any length as the parts `<prefix>00000`, `<prefix>00001` and so on, in parallel.

        About `THREADS + 1` encrypted parts of up to 32 MiB are held in memory. After an error, retention deletes the
        parts already stored as leftovers.

        Args:
            prefix: the prefix of the parts' names.
            stream: the data to store, which is read into a small pool of reused buffers.
            filter_block: a function that is called with each block in order, while the next block is being read. It
                returns the bytes of that block to store.
        """
        parts: list[StoredObject] = []
        uploads: deque[Future[StoredObject]] = deque()
        frames: deque[Future[bytes]] = deque()
        buffers: SimpleQueue[memoryview] = SimpleQueue()
        for _ in range(THREADS + 2):
            buffers.put(np.empty(FRAME_BYTES, np.uint8).data)
        cancelled = threading.Event()
        with ThreadPoolExecutor(THREADS, "vault") as pool, ExitStack() as on_exit:
            on_exit.callback(cancelled.set)  # after an error or Ctrl-C, the uploads must not wait out an outage
            for block, is_last in _read_blocks(stream, filter_block, buffers):
                if not frames:
                    encryptor = _Encryptor(self._keys, f"{prefix}{len(parts) + len(uploads):05d}")
                frames.append(pool.submit(_encrypt_and_free, encryptor, len(frames), block, is_last, buffers))
                if is_last:
                    # _store_frames waits for its frames. They were submitted first, so this cannot deadlock.
                    uploads.append(pool.submit(self._store_frames, encryptor, _drain_results(frames), cancelled))
                    frames = deque()
                if len(uploads) > THREADS:
                    parts.append(uploads.popleft().result())
            parts += [future.result() for future in uploads]
        return tuple(parts)

    def read(self, name: str, *, ratio: int = RECORD_RATIO_MAX, limit: int = 0) -> bytes:
        """Download and decrypt an object from the backup repository, and return its contents.

        To guard against decompression bombs, the contents of a large object may be at most `ratio` times its stored
        size. Up to `limit` bytes are always accepted.

        Raises:
            NotFound: The object does not exist.
            CorruptCopy: The object is damaged, was stored under another name, or exceeds the size limit.
            KeyMissing: The object's encryption key is not configured.
        """
        return _join_frames(self._decrypt_object(name, self._load_ciphertext(name), ratio, limit))

    def fetch(self, stored: StoredObject) -> bytes:
        """Download and decrypt one object of a backup, and check it against the hash that the backup recorded.

        Raises:
            NotFound: The object does not exist.
            CorruptCopy: The object is damaged, or is a different object with the same name.
            KeyMissing: The object's encryption key is not configured.
        """
        return _join_frames(self.fetch_frames(stored))

    def fetch_frames(self, stored: StoredObject, cancelled: threading.Event | None = None) -> deque[bytes]:
        """Download, verify and decrypt one object of a backup, and return its contents as separate blocks.

        Unlike `fetch`, this avoids copying the blocks into a single buffer.
        """
        body = self._load_ciphertext(stored.name, cancelled)
        frames = self._decrypt_object(stored.name, body)
        is_recorded = not stored.sha256 or hashlib.sha256(body).hexdigest() == stored.sha256
        # Early builds recorded the hash of the plaintext, and their backups remain valid.
        if not is_recorded and hashlib.sha256(b"".join(frames)).hexdigest() != stored.sha256:
            raise _corrupt_error(
                stored.name, "the object's hash differs from the hash that was recorded with the backup"
            )
        if self._intact is not None:
            self._intact.add(stored)
        return frames

    def stream(self, objects: Sequence[StoredObject]) -> BinaryIO:
        """Open the objects of a backup as one decrypted stream. The next objects are downloaded in advance.

        Each object is verified before any of its bytes are returned, so reading may raise CorruptCopy, NotFound or
        KeyMissing. Close the stream to stop its threads.
        """
        return cast(BinaryIO, io.BufferedReader(_PartStream(self, objects), buffer_size=64 << 10))

    def list_objects(self, prefix: str, *, after: str = "") -> Iterator[ObjectStat]:
        """List the objects under a prefix whose names sort after `after`, in order."""
        listing: Iterator[ObjectStat] | None = None

        def read_next() -> ObjectStat | None:
            nonlocal listing, after
            stats = listing or self._objects.list(prefix, after=after)
            listing = None  # if this page fails, a new listing continues after the last name
            stat = next(stats, None)
            listing = stats
            after = stat.key if stat else after
            return stat

        return iter(lambda: self.transfer.run(read_next), None)

    def discard(self, names: Sequence[str]) -> None:
        """Delete objects from the backup repository.

        An object that S3 Object Lock protects remains until a later run finds that its lock has expired.
        """
        with suppress(ObjectLocked):
            self.transfer.run(lambda: self._objects.delete(names))

    def drop_unfinished(self, older_than: datetime) -> None:
        """Delete the partial files that killed processes left in a backup directory before the time `older_than`.

        An S3 bucket needs no such cleanup, because each upload is a single request.
        """
        if isinstance(self._objects, BackupDirectory):
            self._objects.drop_unfinished(older_than)

    def derive_secret(self, purpose: bytes) -> bytes:
        """Derive a 32-byte secret for one purpose, such as naming chunks, from the newest key."""
        return HKDF(SHA256(), KEY_BYTES, None, b"tiering vault " + purpose).derive(self._keys.newest_key()[1])

    def _store_frames(
        self, encryptor: _Encryptor, frames: Iterable[bytes], cancelled: threading.Event | None = None
    ) -> StoredObject:
        body = io.BytesIO()
        digest = hashlib.sha256()
        size = 0
        for piece in chain((encryptor.header,), frames):
            body.write(piece)
            digest.update(piece)
            if piece is not encryptor.header:
                _, _, plain_bytes = FRAME.unpack_from(piece)
                size += plain_bytes
        stored_bytes = body.tell()
        sha256 = digest.hexdigest()
        pause(self.transfer.uploads.reserve(stored_bytes), cancelled)
        self.transfer.run(lambda: self._upload(encryptor.name, body, stored_bytes, sha256), cancelled)
        return StoredObject(encryptor.name, size, stored_bytes, sha256)

    def _upload(self, name: str, body: BinaryIO, size: int, sha256: str) -> None:
        try:
            _WITH_RETRIES(self._objects.put_new, name, body, size, sha256)
        except AlreadyExists:
            # An object with this hash is from an attempt whose response was lost: no other writer produces the same
            # ciphertext.
            if not self._has_object(name, sha256):
                raise

    def _has_object(self, name: str, sha256: str) -> bool:
        try:
            return self._objects.stat(name).sha256 == sha256
        except NotFound:
            return False

    def _load_ciphertext(self, name: str, cancelled: threading.Event | None = None) -> memoryview:
        def download() -> bytes:
            body = self.transfer.run(lambda: fetch_bytes(self._objects, name), cancelled)  # `open` would add a request
            pause(self.transfer.downloads.reserve(len(body)), cancelled)
            return body

        return memoryview(self._cache.load(name, download) if self._cache else download())

    def _decrypt_object(
        self, name: str, body: memoryview, ratio: int = RECORD_RATIO_MAX, limit: int = 0
    ) -> deque[bytes]:
        """Decrypt all frames, enforcing the limit on the plaintext size."""
        limit = max(limit, decompressed_limit(len(body), ratio))
        frames: deque[bytes] = deque()
        size = 0
        for block in self._decrypt_frames(name, body):
            size += len(block)
            if size > limit:
                raise over_limit_error("decrypt", name, "bytes or more", size, limit, _HINT)
            frames.append(block)
        return frames

    def _decrypt_frames(self, name: str, body: memoryview) -> Iterator[bytes]:
        if len(body) < HEADER.size or bytes(body[:8]) != MAGIC:
            raise _corrupt_error(name, "the object lacks the header of an encrypted backup object")
        header = bytes(body[: HEADER.size])
        _, key_id, salt = HEADER.unpack(header)
        cipher = AESGCM(_object_key(self._keys.find(key_id, name), salt))

        offset = HEADER.size
        number = 0
        last = False
        while not last:
            if offset + FRAME.size > len(body):
                raise _corrupt_error(name, "the object is truncated")
            frame = bytes(body[offset : offset + FRAME.size])
            length, method, plain_bytes = FRAME.unpack(frame)
            last = bool(length & LAST_FRAME_BIT)
            length = length & ~LAST_FRAME_BIT
            offset += FRAME.size
            try:
                block = cipher.decrypt(_nonce(number), body[offset : offset + length], header + frame + name.encode())
            except InvalidTag, ValueError:
                raise _corrupt_error(
                    name, f"frame {number} failed authentication, so the object was damaged or changed"
                ) from None
            try:
                plain = decompress(method, block, plain_bytes, FRAME_BYTES)
            except ValueError as exc:
                raise _corrupt_error(name, f"frame {number} cannot be decompressed: {exc}") from None
            yield plain
            offset += length
            number += 1
        if offset != len(body):
            raise _corrupt_error(name, "the object has unexpected bytes after its last frame")


class _Encryptor:
    """Encrypts the frames of one object with a per-object key. Thread-safe."""

    def __init__(self, keys: Keyring, name: str) -> None:
        key_id, master = keys.newest_key()
        salt = os.urandom(16)
        self.name = name
        self.header = HEADER.pack(MAGIC, key_id, salt)
        self._cipher = AESGCM(_object_key(master, salt))

    def encrypt_frame(self, number: int, block: memoryview, is_last: bool) -> bytes:
        """Compress and encrypt one frame. Numbers start at zero, and each may be used only once."""
        method, body = compress(block)
        head = FRAME.pack(len(body) + TAG_BYTES | (LAST_FRAME_BIT if is_last else 0), method, len(block))
        return head + self._cipher.encrypt(_nonce(number), body, self.header + head + self.name.encode())


class _PartStream(io.RawIOBase):
    """The parts of a backup as one readable stream, with read-ahead."""

    def __init__(self, vault: Vault, objects: Sequence[StoredObject]) -> None:
        super().__init__()
        self._pool = ThreadPoolExecutor(2, "vault-read")
        self._vault = vault
        self._cancelled = threading.Event()
        self._left = deque(objects)
        self._waiting: deque[Future[deque[bytes]]] = deque()
        self._frames: deque[bytes] = deque()
        self._now = memoryview(b"")
        self._read_ahead()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        while not self._now:
            if not self._frames:
                if not self._waiting:
                    return 0
                self._frames = self._waiting.popleft().result()
                self._read_ahead()
            self._now = memoryview(self._frames.popleft())
        count = min(len(buffer), len(self._now))
        buffer[:count] = self._now[:count]
        self._now = self._now[count:]
        return count

    def close(self) -> None:
        self._cancelled.set()
        self._pool.shutdown(wait=False, cancel_futures=True)
        super().close()

    def _read_ahead(self) -> None:
        while self._left and len(self._waiting) < 2:
            self._waiting.append(self._pool.submit(self._vault.fetch_frames, self._left.popleft(), self._cancelled))


def _read_blocks(
    stream: ReadableStream, filter_block: Callable[[memoryview], memoryview], buffers: SimpleQueue[memoryview]
) -> Iterator[tuple[memoryview, bool]]:
    """Read a stream into buffers as they become free, and yield each block with whether it ends a part."""
    reader = ThreadPoolExecutor(1, "vault-read")
    position = 0
    part_ends = PART_BYTES_MIN
    try:
        next_read = reader.submit(_fill_buffer, stream, buffers.get())
        while block := next_read.result():
            next_read = reader.submit(_fill_buffer, stream, buffers.get())
            data = filter_block(block)
            position += len(data)
            is_last = position >= part_ends or not next_read.result()
            yield data, is_last
            if is_last:
                part_ends = position + min(max(int(position * PART_SHARE), PART_BYTES_MIN), PART_BYTES)
    finally:
        # Do not wait for a read from a stalled server: that thread exits when the stream is closed.
        reader.shutdown(wait=False)


def _fill_buffer(stream: ReadableStream, buffer: memoryview) -> memoryview:
    """Read until the buffer is full or the stream ends, because a single read may be short."""
    count = 0
    while count < len(buffer) and (read_bytes := stream.readinto(buffer[count:])):
        count += read_bytes
    return buffer[:count]


def _encrypt_and_free(
    encryptor: _Encryptor, number: int, block: memoryview, is_last: bool, buffers: SimpleQueue[memoryview]
) -> bytes:
    try:
        return encryptor.encrypt_frame(number, block, is_last)
    finally:
        buffers.put(cast(np.ndarray, block.obj).data)


def _drain_results(frames: deque[Future[bytes]]) -> Iterator[bytes]:
    """Yield the results of these futures in order, removing each future from the queue to free its memory."""
    while frames:
        yield frames.popleft().result()


def _join_frames(frames: deque[bytes]) -> bytes:
    """Concatenate decrypted blocks into one `bytes`, removing each block from the queue to free its memory."""
    if len(frames) == 1:
        return frames.pop()
    plain = io.BytesIO()
    while frames:
        plain.write(frames.popleft())
    return plain.getvalue()


def _object_key(master: bytes, salt: bytes) -> bytes:
    return HKDF(SHA256(), KEY_BYTES, salt, b"tiering vault object").derive(master)


def _nonce(number: int) -> bytes:
    # Each key encrypts only one object, so a counter never repeats a nonce.
    return number.to_bytes(12, "big")


def _corrupt_error(name: str, cause: str) -> CorruptCopy:
    return CorruptCopy("decrypt", name, cause, _HINT)
