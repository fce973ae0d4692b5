"""Check and extract the tar stream of a PostgreSQL base backup.

Every file is hashed during the backup, and again during extraction.
"""

from __future__ import annotations

import hashlib
import os
import re
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import IO

from tiering.backup.hints import OTHER_BACKUP_HINT
from tiering.backup.stores.postgres.incremental import PREFIX, SentBlocks
from tiering.backup.stores.postgres.manifest import (
    MANIFEST_NAME,
    READ_BYTES,
    BackupManifest,
    FileHasher,
    ManifestFile,
    compare_files,
    parse_manifest,
)
from tiering.errors import CorruptCopy
from tiering.model.backup import lsn_number
from tiering.stores.limits import over_limit_error

_BLOCK = 512
_WRITEBACK_BYTES = 32 * READ_BYTES
_UNLISTED_BYTES_MAX = 1 << 30
"""The size limit for files that the manifest does not list, of which WAL segments are the largest."""
_SIZE = slice(124, 136)
_KIND = slice(156, 157)
_MAGIC = slice(257, 262)
_PREFIX = slice(345, 500)
_FILES = (b"0", b"\0")
_DIRECTORIES = (b"5",)


class HashedTar:
    """Hashes the files in a base backup's tar stream, and then compares them with the server's manifest.

    `progress` receives byte counts.
    """

    def __init__(self, progress: Callable[[int], None], subject: str) -> None:
        self._progress = progress
        self._subject = subject
        self._files: dict[str, ManifestFile] = {}
        self._hasher = FileHasher("")
        self._left = 0
        self._is_over = False
        self.sent = SentBlocks()

    def consume_block(self, block: memoryview) -> memoryview:
        """Consume the next block of the tar stream, and return the part that precedes the end-of-archive marker.

        Raises:
            CorruptCopy: the stream is malformed or truncated.
        """
        if len(block) % _BLOCK:
            raise self._truncated_error()
        offset = 0
        while offset < len(block) and not self._is_over:
            if self._left:
                offset += self._hash_bytes(block[offset : offset + self._left])
            elif any(header := bytes(block[offset : offset + _BLOCK])):
                self._begin_file(header)
                offset += _BLOCK
            else:
                self._is_over = True
        self._progress(offset)
        return block[:offset]

    def finish(self, manifest: bytes) -> bytes:
        """Check every file against the server's manifest, and return the tar trailer, which contains the manifest.

        Raises:
            CorruptCopy: a file differs from what the server read, or the stream is truncated.
        """
        if not self._is_over:
            raise self._truncated_error()
        for path, entry in parse_manifest(manifest, self._subject).files.items():
            if self._files.get(path) != entry:
                cause = f"the received file {path} differs from what the server read"
                raise CorruptCopy("back up", self._subject, cause, "Repeat the backup.")
        member = tarfile.TarInfo(MANIFEST_NAME)
        member.size = len(manifest)
        padding = bytes(-len(manifest) % _BLOCK + 2 * _BLOCK)
        return member.tobuf(tarfile.USTAR_FORMAT) + manifest + padding

    def _truncated_error(self) -> CorruptCopy:
        return CorruptCopy("back up", self._subject, "the base backup's tar stream is truncated", "Repeat the backup.")

    def _begin_file(self, header: bytes) -> None:
        name, is_directory, size = _parse_header(header, self._subject)
        if not is_directory:
            self._hasher = FileHasher(name)
            self._left = size
            self._hash_bytes(memoryview(b""))  # completes an empty file

    def _hash_bytes(self, data: memoryview) -> int:
        """Hash the next bytes of a file, and return their length in the stream, including padding."""
        self._hasher.update(data)
        if PREFIX in self._hasher.path:
            self.sent.consume_bytes(self._hasher.path, data)
        self._left -= len(data)
        if not self._left:
            self._files[self._hasher.path] = self._hasher.finish()
        return len(data) + -len(data) % _BLOCK


def parse_start_lsn(first_block: memoryview, subject: str) -> int:
    """Parse the backup's start LSN from backup_label, which the server sends first; raise CorruptCopy if it did not."""
    match = re.match(rb"START WAL LOCATION: ([0-9A-F]+/[0-9A-F]+)", bytes(first_block[_BLOCK : 2 * _BLOCK]))
    if match is None:
        raise CorruptCopy(
            "back up", subject, "the base backup's tar stream does not start with backup_label", "Repeat the backup."
        )
    return lsn_number(match[1].decode())


def unpack_backup(stream: IO[bytes], manifest_data: bytes, directory: Path | None, subject: str) -> None:
    """Extract a base backup, and check every file against the manifest. Without a directory, only check.

    Raises:
        CorruptCopy: a file is missing, changed or unlisted, or the manifest belongs to another backup.
    """
    manifest = parse_manifest(manifest_data, subject)
    files: dict[str, ManifestFile] = {}
    while any(header := _read_exactly(stream, _BLOCK, subject)):
        name, is_directory, size = _parse_header(header, subject)
        path = _safe_path(directory, name) if directory is not None else os.devnull
        if not is_directory:
            _check_size(manifest, name, size, len(manifest_data), subject)
            files[name] = _unpack_file(stream, manifest.hasher_for(name), size, path, subject)
        elif directory is not None:
            os.makedirs(path, mode=0o700, exist_ok=True)
    while stream.read(1 << 20):
        pass  # only padding is left, but reading it authenticates it
    inner_manifest = files.pop(MANIFEST_NAME, None)
    if inner_manifest is None or inner_manifest.checksum != hashlib.sha256(manifest_data).hexdigest():
        raise CorruptCopy(
            "unpack",
            subject,
            "the manifest inside the backup differs from the separate copy of that manifest",
            "This backup is probably damaged. Choose another backup.",
        )
    compare_files(manifest, {path: file for path, file in files.items() if not path.startswith("pg_wal/")}, subject)


def _check_size(manifest: BackupManifest, name: str, size: int, manifest_bytes: int, subject: str) -> None:
    """Reject an oversized file before any of it is written."""
    entry = manifest.files.get(name)
    if name == MANIFEST_NAME:
        limit = manifest_bytes
    elif entry:
        limit = entry.size_bytes
    else:
        limit = _UNLISTED_BYTES_MAX
    if not 0 <= size <= limit:
        raise over_limit_error("unpack", subject, f"bytes of {name}", size, limit, OTHER_BACKUP_HINT)


def _parse_header(header: bytes, subject: str) -> tuple[str, bool, int]:
    """Parse a tar header into (name, is_directory, size).

    `tarfile` is too slow here: it spends longer on the 2,000 files of an empty database than hashing them takes.
    """
    name = header[:100].rstrip(b"\0").decode("utf-8", "surrogateescape").removeprefix("./").rstrip("/")
    kind = header[_KIND]
    if header[_MAGIC] != b"ustar" or any(header[_PREFIX]):
        raise CorruptCopy(
            "unpack",
            subject,
            "the backup is not a PostgreSQL tar stream",
            "This backup is probably damaged. Choose another backup.",
        )
    if kind not in _FILES + _DIRECTORIES:
        raise CorruptCopy(
            "unpack",
            name,
            "this entry in the backup's tar stream is neither file nor directory",
            "This backup is probably damaged. Choose another backup.",
        )
    try:
        return name, kind in _DIRECTORIES, tarfile.nti(header[_SIZE])  # type: ignore[attr-defined]
    except tarfile.HeaderError as exc:
        raise CorruptCopy(
            "unpack",
            name,
            f"the file's size cannot be parsed in the backup's tar stream: {exc}",
            "This backup is probably damaged. Choose another backup.",
        ) from exc


def _unpack_file(stream: IO[bytes], hasher: FileHasher, size: int, path: str, subject: str) -> ManifestFile:
    """Write and hash one file."""
    target = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        for begin in range(0, size, READ_BYTES):
            block = _read_exactly(stream, min(size + -size % _BLOCK - begin, READ_BYTES), subject)
            data = memoryview(block)[: size - begin]
            hasher.update(data)
            while data:
                data = data[os.write(target, data) :]
            if begin and begin % _WRITEBACK_BYTES == 0 and hasattr(os, "posix_fadvise"):
                # This starts the writeback now, which the server would otherwise wait for at startup.
                os.posix_fadvise(target, 0, begin, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(target)
    return hasher.finish()


def _read_exactly(stream: IO[bytes], size: int, subject: str) -> bytes:
    data = stream.read(size) if size else b""
    if len(data) != size:
        raise CorruptCopy(
            "unpack",
            subject,
            "the backup's tar stream is truncated",
            "This backup is probably damaged. Choose another backup.",
        )
    return data


def _safe_path(directory: Path, name: str) -> str:
    """Return the path at which to extract a file of a backup; raise CorruptCopy if it is outside `directory`.

    The check is needed although backups are tamper-proof, because the file names originally came from the server.
    """
    if name.startswith("/") or ".." in name.split("/"):
        raise CorruptCopy(
            "unpack",
            name,
            "this path in the backup points outside the directory that is being restored",
            "This backup is probably damaged. Choose another backup.",
        )
    return f"{directory}/{name}"
