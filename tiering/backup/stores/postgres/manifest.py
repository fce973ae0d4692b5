"""Read PostgreSQL's backup manifests and hold files to them, by code of our own.

Why not pg_verifybackup: older ones refuse newer manifests, packaged ones were seen to crash, and it wants the whole
backup on a disk. Here a file is hashed while it is unpacked.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from tiering.backup.plan.wal import Stretch
from tiering.errors import CorruptCopy, PermanentError
from tiering.model.backup import lsn_number
from tiering.stores.limits import parse_json

NAME = "backup_manifest"
# Written by a recovery's preparation or by pg_combinebackup, never listed.
UNLISTED = (NAME, "postgresql.auto.conf", "standby.signal", "recovery.signal")
_CHECKSUM = b'"Manifest-Checksum"'
_ALGORITHM = "Checksum-Algorithm"


@dataclass(frozen=True, slots=True)
class ManifestFile:
    """One file as the manifest lists it; `sha256` in hexadecimal."""

    path: str
    size_bytes: int
    sha256: str


class HashedFile(NamedTuple):
    """A file as it was received; `sha256` in hexadecimal."""

    size_bytes: int
    sha256: str
    crc32c: int


@dataclass(frozen=True)
class Manifest:
    """A manifest whose own checksum was right.

    Attributes:
        system_id: of the server; empty in manifests of version 1, which do not say.
        ranges: the log that is needed to make the backup consistent, oldest first.
    """

    system_id: str
    files: Mapping[str, ManifestFile]
    ranges: tuple[Stretch, ...]

    @property
    def size_bytes(self) -> int:
        """Count the bytes of all files."""
        return sum(file.size_bytes for file in self.files.values())


def parse_manifest(data: bytes, subject: str) -> Manifest:
    """Read a manifest and check its own checksum.

    Raises:
        CorruptCopy: it is not what was written.
        PermanentError: its files are not hashed by SHA-256, or its version is not known.
    """
    manifest = _checked(data, subject)
    try:
        files = {file.path: file for file in map(lambda entry: _file(entry, subject), manifest["Files"])}
        ranges = tuple(
            Stretch(int(span["Timeline"]), lsn_number(span["Start-LSN"]), lsn_number(span["End-LSN"]))
            for span in manifest["WAL-Ranges"]
        )
    except (ValueError, KeyError, TypeError, AttributeError) as exc:
        raise _corrupt(subject, f"the manifest is not understood: {exc}") from exc
    if len(files) != len(manifest["Files"]):
        raise _corrupt(subject, "the manifest lists a file twice")
    if not ranges:
        raise _corrupt(subject, "the manifest names no log")
    return Manifest(
        str(manifest.get("System-Identifier", "")), files, tuple(sorted(ranges, key=lambda log_range: log_range.begins))
    )


def rehash(data: bytes, files: Mapping[str, HashedFile], subject: str) -> bytes:
    """Write a server's manifest anew, with SHA-256 of what arrived in the place of its CRC32C.

    Raises:
        CorruptCopy: a file that it lists did not arrive as the server read it.
    """
    manifest = _checked(data, subject)
    for entry in manifest["Files"]:
        path = _path(entry)
        file = files.get(path)
        # PostgreSQL writes the four bytes as they lie in its memory.
        crc = file.crc32c.to_bytes(4, "little").hex() if file else None
        if file is None or (file.size_bytes, crc, "CRC32C") != (entry["Size"], entry["Checksum"], entry[_ALGORITHM]):
            raise CorruptCopy("back up", subject, f"{path} did not arrive as the server read it", "Back up again.")
        entry |= {_ALGORITHM: "SHA256", "Checksum": file.sha256}
    del manifest["Manifest-Checksum"]
    head = json.dumps(manifest, ensure_ascii=False).removesuffix("}").encode() + b",\n"
    return head + f'"Manifest-Checksum": "{hashlib.sha256(head).hexdigest()}"}}\n'.encode()


def compare(manifest: Manifest, files: Mapping[str, ManifestFile], subject: str) -> None:
    """Hold files to the manifest.

    Raises:
        CorruptCopy: a file is missing, changed, or not in the manifest; the first few are named.
    """
    problems = [f"{path} is missing" for path in manifest.files if path not in files]
    for path, file in files.items():
        listed = manifest.files.get(path)
        if listed is None:
            problems += [] if is_unlisted(path) else [f"{path} is not in the manifest"]
        elif listed.size_bytes != file.size_bytes:
            problems.append(f"{path} has {file.size_bytes} bytes, not {listed.size_bytes}")
        elif listed.sha256 != file.sha256:
            problems.append(f"{path} has other bytes")
    if problems:
        raise _corrupt(subject, "; ".join(problems[:5]) + (f"; and {len(problems) - 5} more" if problems[5:] else ""))


def verify_directory(directory: Path, subject: str) -> Manifest:
    """Read every file of an unpacked backup and hold it to the manifest beside them; raises as `compare`."""
    manifest = parse_manifest((directory / NAME).read_bytes(), subject)
    compare(manifest, {file.path: file for file in _hashed(directory)}, subject)
    return manifest


def is_unlisted(path: str) -> bool:
    """Say whether a file belongs into a data directory without being in its manifest."""
    return path in UNLISTED or path.startswith("pg_wal/")


def _hashed(directory: Path) -> Iterator[ManifestFile]:
    top = len(str(directory)) + 1
    for folder, folders, names in os.walk(directory):
        folders[:] = [name for name in folders if folder != str(directory) or name != "pg_wal"]
        for path in (f"{folder}/{name}" for name in names):
            if path[top:] != NAME:
                with open(path, "rb", buffering=0) as file:
                    digest = hashlib.file_digest(file, "sha256").hexdigest()
                    yield ManifestFile(path[top:], file.tell(), digest)


def _checked(data: bytes, subject: str) -> dict[str, Any]:
    at = data.rfind(_CHECKSUM)
    manifest: dict[str, Any] = parse_json(data, "verify", subject)
    try:
        claimed = str(manifest["Manifest-Checksum"])
    except (KeyError, TypeError):
        raise _corrupt(subject, "the manifest cannot be read") from None
    # Everything before the line of the checksum is under it.
    if at < 0 or hashlib.sha256(data[:at]).hexdigest() != claimed:
        raise _corrupt(subject, "the manifest's own checksum is wrong")
    version = manifest.get("PostgreSQL-Backup-Manifest-Version")
    if version not in (1, 2):
        raise PermanentError("verify", subject, f"manifest of version {version}", "Update this program.")
    return manifest


def _file(entry: Mapping[str, object], subject: str) -> ManifestFile:
    path = _path(entry)
    if entry.get(_ALGORITHM) != "SHA256" or not path:
        hint = "Back up with `tiering backup`."
        raise PermanentError("verify", subject, f"{path or 'a file'} has no SHA-256 in the manifest", hint)
    if (size := int(str(entry["Size"]))) < 0:
        raise _corrupt(subject, f"the manifest states {size} bytes of {path}")
    return ManifestFile(path, size, str(entry["Checksum"]))


def _path(entry: Mapping[str, object]) -> str:
    encoded = entry.get("Encoded-Path")
    return bytes.fromhex(str(encoded)).decode("utf-8", "surrogateescape") if encoded else str(entry.get("Path", ""))


def _corrupt(subject: str, cause: str) -> CorruptCopy:
    return CorruptCopy("verify", subject, cause, "Nothing was started on it. Choose another backup: `tiering backups`.")
