"""The vault: write-once objects in the backup bucket, compressed, encrypted, and checked whenever they are read.

One object is a header and frames. Each frame is compressed and sealed with AES-256-GCM under a key of the
object's own; the object's name, the frame's number and both headers are bound in. So a flipped, cut,
exchanged or reordered byte is an error before any plain byte of its frame is handed out, and nothing in the bucket can
be read without the key.

    header  magic 8 · key id 8 · salt 16
    frame   sealed length 4 (top bit: last) · how packed 1 · plain length 4 · sealed bytes

Does not: know what a backup is; that is `backup/catalogue.py`.

Why: framed sealing is the STREAM construction (Hoang, Reyhanitabar, Rogaway, Vizár 2015): bounded memory, and nothing
unauthenticated ever leaves.
"""

from __future__ import annotations

import hashlib
import io
import os
import struct
from base64 import b64decode
from binascii import Error as NotBase64
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain
from queue import SimpleQueue
from typing import BinaryIO, Protocol, cast

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from pydantic import SecretStr
from tenacity import Retrying, retry_if_exception_type, stop_after_attempt, wait_exponential

from tiering.backup.vault.compression import pack, unpack
from tiering.errors import (
    AlreadyExists,
    CommitConflict,
    CorruptCopy,
    KeyMissing,
    NotFound,
    ObjectLocked,
    SettingsError,
    Throttled,
)
from tiering.model.backup import StoredObject
from tiering.stores.limits import RECORD_RATIO_MAX, fetch_bytes, plain_limit, too_much
from tiering.stores.ports import ObjectStat, ObjectStore

MAGIC = b"TIERBK1\n"
HEADER = struct.Struct("<8s8s16s")
FRAME = struct.Struct("<IBI")
FRAME_BYTES = 4 << 20
LAST = 1 << 31
PART_BYTES = 64 << 20
TAG_BYTES = 16
THREADS = 4
KEY_BYTES = 32

BLOCK_BYTES = 256 << 10
"""Streams are read in blocks of this size. Larger ones malloc returns to the system each time: thrice the cost."""


@dataclass(frozen=True, slots=True)
class Keyring:
    """The keys of the vault: the first one seals, all of them open. `repr` shows none.

    Attributes:
        keys: 32 bytes each, base64, parted by commas; the newest first.
    """

    keys: SecretStr

    def newest(self) -> tuple[bytes, bytes]:
        """Return id and bytes of the key that seals.

        Raises:
            SettingsError: there is no key, or it is not 32 bytes in base64.
        """
        return next(iter(self._parsed().items()))

    def find(self, key_id: bytes, name: str) -> bytes:
        """Return the key that an object was sealed with.

        Raises:
            KeyMissing: it is not on this ring; the message names the id, never a key.
        """
        key = self._parsed().get(key_id)
        if key is None:
            known_ids = ", ".join(known.hex() for known in self._parsed())
            cause = f"it was sealed with key {key_id.hex()}, and this machine has {known_ids}"
            hint = "Put the lost key, from its escrow, behind the newest one in TIERING_BACKUP_KEY, parted by a comma."
            raise KeyMissing("open", name, cause, hint)
        return key

    def every(self) -> tuple[bytes, ...]:
        """Return the bytes of every key, the newest first."""
        return tuple(self._parsed().values())

    def _parsed(self) -> dict[bytes, bytes]:
        return _parse_keys(self.keys.get_secret_value())


_HINT = "Nothing was restored from it. Choose another backup: `tiering backups`."


class Readable(Protocol):
    """A stream as far as it is needed: files are such, and whatever else fills a buffer."""

    def readinto(self, buffer: memoryview, /) -> int | None:
        """Read into a buffer; return how much, 0 at the end."""


_PATIENTLY = Retrying(
    retry=retry_if_exception_type((CommitConflict, Throttled)),
    wait=wait_exponential(max=15),
    stop=stop_after_attempt(8),
    reraise=True,
)
"""A minute for a bucket that is busy, or asks to come again (S3's 409): a backup may have taken hours by now. Names are
written once, and hashes are compared, so that nothing is stored twice."""


class Vault:
    """Sealed objects over any `ObjectStore`. Safe to share between threads."""

    def __init__(self, objects: ObjectStore, keys: Keyring) -> None:
        self._objects = objects
        self._keys = keys

    def put(self, name: str, data: bytes) -> StoredObject:
        """Seal `data` and store it under a new name, all or nothing.

        Raises:
            AlreadyExists: the name is taken. Bytes sealed twice differ, so this says nothing of their equality.
        """
        seal, view = _Seal(self._keys, name), memoryview(data)
        begins = range(0, len(data) or 1, FRAME_BYTES)
        blocks = (view[at : at + FRAME_BYTES] for at in begins)
        last = len(begins) - 1
        return self._store(seal, (seal.frame(n, block, n == last) for n, block in enumerate(blocks)))

    def put_stream(
        self, prefix: str, stream: Readable, keep: Callable[[memoryview], memoryview] = lambda block: block
    ) -> tuple[StoredObject, ...]:
        """Store a stream of any length as parts `<prefix>00000`, `<prefix>00001`, …, several at a time.

        Threads read, seal and send. They hold about `THREADS + 1` sealed parts in memory, of 64 MiB at most. An error
        leaves parts without a record, which are swept as leftovers.

        Args:
            prefix: of the parts' names.
            stream: read into the same few buffers again and again.
            keep: is shown every block, in order, while the next one is read; returns what of it is stored.
        """
        stored: list[StoredObject] = []
        storing: deque[Future[StoredObject]] = deque()
        frames: deque[Future[bytes]] = deque()
        free: SimpleQueue[memoryview] = SimpleQueue()
        for _ in range(THREADS + 2):
            free.put(np.empty(FRAME_BYTES, np.uint8).data)
        with ThreadPoolExecutor(THREADS, "vault") as pool:
            for block, is_last in _blocks(stream, keep, free):
                if not frames:
                    seal = _Seal(self._keys, f"{prefix}{len(stored) + len(storing):05d}")
                frames.append(pool.submit(_seal_and_free, seal, len(frames), block, is_last, free))
                if is_last:
                    # It waits for its frames, which were begun before it: threads take work in order.
                    storing.append(pool.submit(self._store, seal, _results(frames)))
                    frames = deque()
                if len(storing) > THREADS:
                    stored.append(storing.popleft().result())
            stored += [future.result() for future in storing]
        return tuple(stored)

    def read(self, name: str, *, ratio: int = RECORD_RATIO_MAX, most: int = 0) -> bytes:
        """Return the plain bytes of a small object.

        It may have `ratio` times its stored size where it is large, and `most` bytes in any case.

        Raises:
            NotFound: the store was asked and has no such object.
            CorruptCopy: it is not what was sealed under this name, or becomes too large.
            KeyMissing: its key is not on the ring.
        """
        return self._unpacked(name, self._load(name), ratio, most)

    def recall(self, name: str) -> tuple[StoredObject, bytes]:
        """Return what `put` returned for a small object, and its plain bytes. Raises as `read` does."""
        body = self._load(name)
        data = self._unpacked(name, body)
        return StoredObject(name, len(data), len(body), hashlib.sha256(body).hexdigest()), data

    def fetch(self, stored: StoredObject) -> bytes:
        """Return the plain bytes of a part, after comparing the object with what the catalogue says of it.

        Raises: as `read`; CorruptCopy also where it is an older object of the same name.
        """
        body = self._load(stored.name)
        data = self._unpacked(stored.name, body)
        # The first builds recorded the hash of the plain bytes; their backups stay good.
        if stored.sha256 and all(hashlib.sha256(content).hexdigest() != stored.sha256 for content in (body, data)):
            raise _corrupt(stored.name, "its bytes are not those that the catalogue recorded")
        return data

    def stream(self, objects: Sequence[StoredObject]) -> BinaryIO:
        """Open parts as one stream of plain bytes, read ahead by threads, each part checked before it is handed out.

        Reading raises as `fetch` does. Close it to let the threads go.
        """
        return cast(BinaryIO, io.BufferedReader(_Parts(self, objects), buffer_size=1 << 20))

    def names(self, prefix: str, *, after: str = "") -> Iterator[ObjectStat]:
        """List the objects under a prefix that sort behind `after`, in order of name."""
        return self._objects.list(prefix, after=after)

    def discard(self, names: Sequence[str]) -> None:
        """Destroy objects that nobody needs. Those under lock stay until a sweep after its end finds them again."""
        with suppress(ObjectLocked):
            self._objects.delete(names)

    def derive(self, purpose: bytes) -> bytes:
        """Make 32 secret bytes for a purpose from the newest key, e.g. for names that tell nothing."""
        return HKDF(SHA256(), KEY_BYTES, None, b"tiering vault " + purpose).derive(self._keys.newest()[1])

    def _store(self, seal: _Seal, frames: Iterable[bytes]) -> StoredObject:
        body, digest, size = io.BytesIO(), hashlib.sha256(), 0
        for piece in chain((seal.header,), frames):
            body.write(piece)
            digest.update(piece)
            size += FRAME.unpack_from(piece)[2] if piece is not seal.header else 0
        stored, sha256 = body.tell(), digest.hexdigest()
        try:
            _PATIENTLY(self._objects.put_new, seal.name, body, stored, sha256)
        except AlreadyExists:
            # By ourselves, if the answer to the first try was lost: nobody else seals to the same bytes.
            if not self._has(seal.name, sha256):
                raise
        return StoredObject(seal.name, size, stored, sha256)

    def _has(self, name: str, sha256: str) -> bool:
        try:
            return self._objects.stat(name).sha256 == sha256
        except NotFound:
            return False

    def _load(self, name: str) -> memoryview:
        return memoryview(fetch_bytes(self._objects, name))  # one request; `open` asks for the size first

    def _unpacked(self, name: str, body: memoryview, ratio: int = RECORD_RATIO_MAX, most: int = 0) -> bytes:
        """Join the frames, as long as that is not more than such an object can hold."""
        plain, most = io.BytesIO(), max(most, plain_limit(len(body), ratio))
        for block in self._opened(name, body):
            if plain.tell() + len(block) > most:
                raise too_much("open", name, "bytes and more", plain.tell() + len(block), most, _HINT)
            plain.write(block)
        return plain.getvalue()

    def _opened(self, name: str, body: memoryview) -> Iterator[bytes]:
        if len(body) < HEADER.size or bytes(body[:8]) != MAGIC:
            raise _corrupt(name, "it has no header of ours")
        header = bytes(body[: HEADER.size])
        _, key_id, salt = HEADER.unpack(header)
        cipher = AESGCM(_object_key(self._keys.find(key_id, name), salt))
        at, number, last = HEADER.size, 0, False
        while not last:
            if at + FRAME.size > len(body):
                raise _corrupt(name, "it ends in the middle")
            frame = bytes(body[at : at + FRAME.size])
            length, way, plain_bytes = FRAME.unpack(frame)
            last, length = bool(length & LAST), length & ~LAST
            at += FRAME.size
            try:
                block = cipher.decrypt(_nonce(number), body[at : at + length], header + frame + name.encode())
            except (InvalidTag, ValueError):
                raise _corrupt(name, f"frame {number} is not what was sealed") from None
            try:
                plain = unpack(way, block, plain_bytes, FRAME_BYTES)
            except ValueError as exc:
                raise _corrupt(name, f"frame {number} cannot be unpacked: {exc}") from None
            yield plain
            at, number = at + length, number + 1
        if at != len(body):
            raise _corrupt(name, "there are bytes after its end")


class _Seal:
    """What seals the frames of one object, under a key of its own. Threads may share it."""

    def __init__(self, keys: Keyring, name: str) -> None:
        key_id, master = keys.newest()
        salt = os.urandom(16)
        self.name, self.header = name, HEADER.pack(MAGIC, key_id, salt)
        self._cipher = AESGCM(_object_key(master, salt))

    def frame(self, number: int, block: memoryview, is_last: bool) -> bytes:
        """Pack and seal one frame; each number once, from zero."""
        way, body = pack(block)
        head = FRAME.pack(len(body) + TAG_BYTES | (LAST if is_last else 0), way, len(block))
        return head + self._cipher.encrypt(_nonce(number), body, self.header + head + self.name.encode())


class _Parts(io.RawIOBase):
    """Parts of a backup as one readable stream, the next ones being fetched meanwhile."""

    def __init__(self, vault: Vault, objects: Sequence[StoredObject]) -> None:
        super().__init__()
        self._pool = ThreadPoolExecutor(2, "vault-read")
        self._vault = vault
        self._left = deque(objects)
        self._waiting: deque[Future[bytes]] = deque()
        self._now = memoryview(b"")
        self._ahead()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        while not self._now:
            if not self._waiting:
                return 0
            self._now = memoryview(self._waiting.popleft().result())
            self._ahead()
        count = min(len(buffer), len(self._now))
        buffer[:count] = self._now[:count]
        self._now = self._now[count:]
        return count

    def close(self) -> None:
        self._pool.shutdown(wait=False, cancel_futures=True)
        super().close()

    def _ahead(self) -> None:
        while self._left and len(self._waiting) < 2:
            self._waiting.append(self._pool.submit(self._vault.fetch, self._left.popleft()))


def _blocks(
    stream: Readable, keep: Callable[[memoryview], memoryview], free: SimpleQueue[memoryview]
) -> Iterator[tuple[memoryview, bool]]:
    """Read a stream into buffers as they become free; say of each block whether a part ends with it."""
    reader, size = ThreadPoolExecutor(1, "vault-read"), 0
    try:
        coming = reader.submit(_fill, stream, free.get())
        while block := coming.result():
            coming = reader.submit(_fill, stream, free.get())
            kept = keep(block)
            size += len(kept)
            is_last = size >= PART_BYTES or not coming.result()
            yield kept, is_last
            size = 0 if is_last else size
    finally:
        # Who gives up need not wait for a silent server: its thread ends when the stream is closed.
        reader.shutdown(wait=False)


def _fill(stream: Readable, buffer: memoryview) -> memoryview:
    """Read until the buffer is full or the stream over; pipes give what they have."""
    count = 0
    while count < len(buffer) and (more := stream.readinto(buffer[count:])):
        count += more
    return buffer[:count]


def _seal_and_free(seal: _Seal, number: int, block: memoryview, is_last: bool, free: SimpleQueue[memoryview]) -> bytes:
    try:
        return seal.frame(number, block, is_last)
    finally:
        free.put(cast(np.ndarray, block.obj).data)


def _results(frames: deque[Future[bytes]]) -> Iterator[bytes]:
    """Wait for one after another, and let go of each."""
    while frames:
        yield frames.popleft().result()


@lru_cache
def _parse_keys(text: str) -> dict[bytes, bytes]:
    keys: dict[bytes, bytes] = {}
    for word in filter(None, (word.strip() for word in text.split(","))):
        try:
            key = b64decode(word, validate=True)
        except (NotBase64, ValueError):
            key = b""
        if len(key) != KEY_BYTES:
            hint = 'Make one: python -c "import base64, os; print(base64.b64encode(os.urandom(32)).decode())".'
            raise SettingsError("read", "TIERING_BACKUP_KEY", "a key is not 32 bytes in base64", hint)
        keys[hashlib.sha256(b"tiering key id" + key).digest()[:8]] = key
    if not keys:
        raise SettingsError("read", "TIERING_BACKUP_KEY", "it is empty", "`tiering stack up` makes a key and keeps it.")
    return keys


def _object_key(master: bytes, salt: bytes) -> bytes:
    return HKDF(SHA256(), KEY_BYTES, salt, b"tiering vault object").derive(master)


def _nonce(number: int) -> bytes:
    # A key seals one object only, so counting never repeats a nonce.
    return number.to_bytes(12, "big")


def _corrupt(name: str, cause: str) -> CorruptCopy:
    return CorruptCopy("open", name, cause, _HINT)
