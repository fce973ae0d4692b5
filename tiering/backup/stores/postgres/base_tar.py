"""The tar stream of a base backup: every file is hashed when it is backed up, and again when it is unpacked."""

from __future__ import annotations

import hashlib
import os
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO

import google_crc32c

from tiering.backup.stores.postgres.incremental import PREFIX, SentBlocks
from tiering.backup.stores.postgres.manifest import (
    NAME,
    HashedFile,
    Manifest,
    ManifestFile,
    compare,
    parse_manifest,
    rehash,
)
from tiering.backup.vault.encrypted import BLOCK_BYTES
from tiering.errors import CorruptCopy
from tiering.stores.limits import too_much

_BLOCK = 512
_UNLISTED_BYTES_MAX = 1 << 30
"""Of a file that no manifest lists: those of the log are the largest, a segment each."""
_SIZE = slice(124, 136)
_KIND, _MAGIC, _PREFIX = slice(156, 157), slice(257, 262), slice(345, 500)
_FILES, _DIRECTORIES = (b"0", b"\0"), (b"5",)


class HashedTar:
    """Hashes the files of a base backup while it is stored, and writes the manifest that is stored behind them.

    The server's manifest has CRC32C; files that differ from it are refused. Ours lists SHA-256. `progress` is told of
    every so many bytes.

    Why not let the server hash: it does that on the trading database's processor, and one that was built without
    OpenSSL manages 200 MB a second, a fifth of what all else here does.
    """

    def __init__(self, progress: Callable[[int], None], subject: str) -> None:
        self._progress, self._subject = progress, subject
        self._files: dict[str, HashedFile] = {}
        self._name, self._size, self._left = "", 0, 0
        self._digest, self._crc = hashlib.sha256(), 0
        self._is_over = False
        self.sent = SentBlocks()

    def keep(self, block: memoryview) -> memoryview:
        """Take in what comes next of the server's tar stream; return what of it belongs to files.

        Raises:
            CorruptCopy: it is no such stream, or one that was cut.
        """
        if len(block) % _BLOCK:
            raise self._cut()
        at = 0
        while at < len(block) and not self._is_over:
            if self._left:
                at += self._hash(block[at : at + self._left])
            elif any(header := bytes(block[at : at + _BLOCK])):
                self._begin(header)
                at += _BLOCK
            else:
                self._is_over = True
        self._progress(at)
        return block[:at]

    def end(self, server_manifest: bytes) -> tuple[bytes, bytes]:
        """Hold every file to the server's manifest; return ours, and as the end of the stored tar stream.

        Raises:
            CorruptCopy: a file is not what the server read, or the stream was cut.
        """
        if not self._is_over:
            raise self._cut()
        manifest = rehash(server_manifest, self._files, self._subject)
        member = tarfile.TarInfo(NAME)
        member.size = len(manifest)
        padding = bytes(-len(manifest) % _BLOCK + 2 * _BLOCK)
        return manifest, member.tobuf(tarfile.USTAR_FORMAT) + manifest + padding

    def _cut(self) -> CorruptCopy:
        return CorruptCopy("back up", self._subject, "its tar stream ends in the middle", "Back up again.")

    def _begin(self, header: bytes) -> None:
        name, is_directory, size = _parse_header(header, self._subject)
        if not is_directory:
            self._name, self._size, self._left = name, size, size
            self._digest, self._crc = hashlib.sha256(), 0
            self._hash(memoryview(b""))  # an empty file has ended

    def _hash(self, plain: memoryview) -> int:
        """Take in what comes next of a file; return how much of the stream that is."""
        self._digest.update(plain)
        self._crc = google_crc32c.extend(self._crc, plain)
        if PREFIX in self._name:
            self.sent.keep(self._name, plain)
        self._left -= len(plain)
        if not self._left:
            self._files[self._name] = HashedFile(self._size, self._digest.hexdigest(), self._crc)
        return len(plain) + -len(plain) % _BLOCK


def unpack(stream: IO[bytes], manifest_data: bytes, directory: Path | None, subject: str) -> None:
    """Unpack a base backup and hold every file to the manifest meanwhile; without a directory only look.

    Raises:
        CorruptCopy: a file is missing, changed or too many, or the manifest is another one.
    """
    manifest = parse_manifest(manifest_data, subject)
    files: dict[str, ManifestFile] = {}
    for name, is_directory, size in _members(stream, subject):
        path = _inside(directory, name) if directory is not None else os.devnull
        if not is_directory:
            _check_size(manifest, name, size, len(manifest_data), subject)
            files[name] = _unpack_file(stream, name, size, path, subject)
        elif directory is not None:
            os.makedirs(path, mode=0o700, exist_ok=True)
    while stream.read(1 << 20):
        pass  # nothing but zeros, and checked like all else
    own = files.pop(NAME, None)
    if own is None or own.sha256 != hashlib.sha256(manifest_data).hexdigest():
        raise CorruptCopy("unpack", subject, "its manifest is not the one that was kept apart", "Choose another.")
    compare(manifest, {path: file for path, file in files.items() if not path.startswith("pg_wal/")}, subject)


def _check_size(manifest: Manifest, name: str, size: int, manifest_bytes: int, subject: str) -> None:
    """Refuse a file that is larger than it can be before any of it is written."""
    listed = manifest.files.get(name)
    most = manifest_bytes if name == NAME else listed.size_bytes if listed else _UNLISTED_BYTES_MAX
    if not 0 <= size <= most:
        raise too_much("unpack", subject, f"bytes of {name}", size, most, "Choose another backup: `tiering backups`.")


def _members(stream: IO[bytes], subject: str) -> Iterator[tuple[str, bool, int]]:
    """Yield name, whether it is a directory, and size of what follows; the caller reads files' bytes."""
    while any(header := _exactly(stream, _BLOCK, subject)):
        yield _parse_header(header, subject)


def _parse_header(header: bytes, subject: str) -> tuple[str, bool, int]:
    """Read name, whether it is a directory, and size.

    Why not `tarfile`: an empty database is two thousand files, on which it spends more than on hashing them.
    """
    name = header[:100].rstrip(b"\0").decode("utf-8", "surrogateescape").removeprefix("./").rstrip("/")
    kind = header[_KIND]
    if header[_MAGIC] != b"ustar" or any(header[_PREFIX]):
        raise CorruptCopy("unpack", subject, "it is no tar stream of PostgreSQL", "Choose another backup.")
    if kind not in _FILES + _DIRECTORIES:
        raise CorruptCopy("unpack", name, "it is neither file nor directory", "Choose another backup.")
    try:
        return name, kind in _DIRECTORIES, tarfile.nti(header[_SIZE])  # type: ignore[attr-defined]
    except tarfile.HeaderError as exc:
        raise CorruptCopy("unpack", name, f"its size is not understood: {exc}", "Choose another backup.") from exc


def _unpack_file(stream: IO[bytes], name: str, size: int, path: str, subject: str) -> ManifestFile:
    digest = hashlib.sha256()
    target = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        for begin in range(0, size, BLOCK_BYTES):
            block = _exactly(stream, min(size + -size % _BLOCK - begin, BLOCK_BYTES), subject)
            plain = memoryview(block)[: size - begin]
            digest.update(plain)
            while plain:
                plain = plain[os.write(target, plain) :]
    finally:
        os.close(target)
    return ManifestFile(name, size, digest.hexdigest())


def _exactly(stream: IO[bytes], size: int, subject: str) -> bytes:
    data = stream.read(size) if size else b""
    if len(data) != size:
        raise CorruptCopy("unpack", subject, "its tar stream ends in the middle", "Choose another backup.")
    return data


def _inside(directory: Path, name: str) -> str:
    """Refuse names that lead out of the directory: the vault is authentic, but a server's file names are not ours."""
    if name.startswith("/") or ".." in name.split("/"):
        raise CorruptCopy("unpack", name, "its name leads out of the directory", "Choose another backup.")
    return f"{directory}/{name}"
