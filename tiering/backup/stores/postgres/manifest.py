"""Parse PostgreSQL's backup manifests, and check files against them.

pg_verifybackup is not used: older versions reject newer manifests, some packaged builds crash, and it needs the whole
backup on disk. Here each file is hashed while it is extracted.

The checksum is CRC32C, PostgreSQL's default. It only has to detect accidents, because the backup's encryption already
protects every byte against tampering. A manifest names each file's algorithm, and SHA-256 is accepted too.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import google_crc32c

from tiering.backup.hints import OTHER_BACKUP_HINT
from tiering.backup.plan.wal import WalRange
from tiering.errors import CorruptCopy, PermanentError
from tiering.model.backup import lsn_number
from tiering.stores.limits import parse_json

MANIFEST_NAME = "backup_manifest"
# Written by pg_combinebackup or when recovery is configured, and never listed in a manifest.
UNLISTED = (MANIFEST_NAME, "postgresql.auto.conf", "standby.signal", "recovery.signal")
_CHECKSUM = b'"Manifest-Checksum"'
CRC32C = "CRC32C"
SHA256 = "SHA256"
READ_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class ManifestFile:
    """One file as the manifest lists it; `checksum` in hexadecimal."""

    path: str
    size_bytes: int
    algorithm: str
    checksum: str


class FileHasher:
    """Computes a file's manifest entry from its bytes."""

    def __init__(self, path: str, algorithm: str = CRC32C) -> None:
        self.path = path
        self._size_bytes = 0
        self._crc = 0
        self._sha256 = hashlib.sha256() if algorithm == SHA256 else None

    def update(self, data: bytes | memoryview) -> None:
        """Add the file's next bytes."""
        self._size_bytes += len(data)
        if self._sha256:
            self._sha256.update(data)
        else:
            self._crc = google_crc32c.extend(self._crc, data)

    def finish(self) -> ManifestFile:
        """Return the manifest entry, with the size and checksum of the bytes added so far."""
        if self._sha256:
            return ManifestFile(self.path, self._size_bytes, SHA256, self._sha256.hexdigest())
        # PostgreSQL writes the four bytes in its native byte order.
        return ManifestFile(self.path, self._size_bytes, CRC32C, self._crc.to_bytes(4, "little").hex())


@dataclass(frozen=True)
class BackupManifest:
    """A manifest with a valid checksum.

    Attributes:
        system_id: the server's system identifier; empty in manifests of version 1.
        ranges: the WAL that makes the backup consistent, oldest first.
    """

    system_id: str
    files: Mapping[str, ManifestFile]
    ranges: tuple[WalRange, ...]

    @property
    def size_bytes(self) -> int:
        """The total size of all files."""
        return sum(file.size_bytes for file in self.files.values())

    def hasher_for(self, path: str) -> FileHasher:
        """Return a hasher that uses the manifest's algorithm for this file, or SHA-256 if the file is not listed."""
        entry = self.files.get(path)
        return FileHasher(path, entry.algorithm if entry else SHA256)


def parse_manifest(data: bytes, subject: str) -> BackupManifest:
    """Parse a manifest, and verify its checksum.

    Raises:
        CorruptCopy: it is damaged.
        PermanentError: its version or a checksum algorithm is unknown.
    """
    manifest = _load_verified_json(data, subject)
    try:
        files = {}
        for entry in manifest["Files"]:
            file = _parse_file_entry(entry, subject)
            files[file.path] = file
        ranges = tuple(
            WalRange(int(span["Timeline"]), lsn_number(span["Start-LSN"]), lsn_number(span["End-LSN"]))
            for span in manifest["WAL-Ranges"]
        )
    except (ValueError, KeyError, TypeError, AttributeError) as exc:
        raise _corrupt_error(subject, f"the manifest cannot be parsed: {exc}") from exc
    if len(files) != len(manifest["Files"]):
        raise _corrupt_error(subject, "the manifest lists a file twice")
    if not ranges:
        raise _corrupt_error(subject, "the manifest lists no WAL range")
    return BackupManifest(
        str(manifest.get("System-Identifier", "")), files, tuple(sorted(ranges, key=lambda log_range: log_range.begins))
    )


def compare_files(manifest: BackupManifest, files: Mapping[str, ManifestFile], subject: str) -> None:
    """Compare files with the manifest; raise CorruptCopy naming the first few that are missing, changed or unlisted."""
    problems = [f"{path} is missing" for path in manifest.files if path not in files]
    for path, file in files.items():
        entry = manifest.files.get(path)
        if entry is None:
            if path not in UNLISTED and not path.startswith("pg_wal/"):
                problems.append(f"{path} is not in the manifest")
        elif entry.size_bytes != file.size_bytes:
            problems.append(f"{path} has {file.size_bytes} bytes, not {entry.size_bytes}")
        elif entry.checksum != file.checksum:
            problems.append(f"{path} has a wrong checksum")
    if problems:
        cause = "; ".join(problems[:5])
        if len(problems) > 5:
            cause += f"; and {len(problems) - 5} more"
        raise _corrupt_error(subject, cause)


def verify_directory(directory: Path, subject: str) -> BackupManifest:
    """Check every file of an extracted base backup against its manifest; raise CorruptCopy if any differs."""
    manifest = parse_manifest((directory / MANIFEST_NAME).read_bytes(), subject)
    compare_files(manifest, {file.path: file for file in _hash_files(directory, manifest)}, subject)
    return manifest


def _hash_files(directory: Path, manifest: BackupManifest) -> Iterator[ManifestFile]:
    prefix_length = len(str(directory)) + 1
    for folder, folders, names in os.walk(directory):
        folders[:] = [name for name in folders if folder != str(directory) or name != "pg_wal"]
        for path in (f"{folder}/{name}" for name in names):
            if path[prefix_length:] != MANIFEST_NAME:
                hasher = manifest.hasher_for(path[prefix_length:])
                with open(path, "rb", buffering=0) as file:
                    while data := file.read(READ_BYTES):
                        hasher.update(data)
                yield hasher.finish()


def _load_verified_json(data: bytes, subject: str) -> dict[str, Any]:
    offset = data.rfind(_CHECKSUM)
    manifest: dict[str, Any] = parse_json(data, "verify", subject)
    try:
        checksum = str(manifest["Manifest-Checksum"])
    except KeyError, TypeError:
        raise _corrupt_error(subject, "the manifest cannot be read") from None
    # The checksum covers everything before its own line.
    if offset < 0 or hashlib.sha256(data[:offset]).hexdigest() != checksum:
        raise _corrupt_error(subject, "the manifest's own checksum is wrong")
    version = manifest.get("PostgreSQL-Backup-Manifest-Version")
    if version not in (1, 2):
        raise PermanentError("verify", subject, f"manifest version {version} is not supported", "Upgrade Tiering.")
    return manifest


def _parse_file_entry(entry: Mapping[str, object], subject: str) -> ManifestFile:
    path = _entry_path(entry)
    algorithm = str(entry.get("Checksum-Algorithm"))
    if algorithm not in (CRC32C, SHA256) or not path:
        hint = "Back up with `tiering backup postgresql`."
        raise PermanentError("verify", subject, f"{path or 'a file'} has no CRC32C or SHA-256 in the manifest", hint)
    if (size := int(str(entry["Size"]))) < 0:
        raise _corrupt_error(subject, f"the manifest states {size} bytes as the size of {path}, which is invalid")
    return ManifestFile(path, size, algorithm, str(entry["Checksum"]))


def _entry_path(entry: Mapping[str, object]) -> str:
    encoded = entry.get("Encoded-Path")
    return bytes.fromhex(str(encoded)).decode("utf-8", "surrogateescape") if encoded else str(entry.get("Path", ""))


def _corrupt_error(subject: str, cause: str) -> CorruptCopy:
    return CorruptCopy("verify", subject, cause, f"No server was started. {OTHER_BACKUP_HINT}")
