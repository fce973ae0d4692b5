"""Store objects in a mounted directory instead of on S3, as one plain file per object.

A file is written and synced under a temporary name, and then hard-linked to its final name. Linking is atomic and fails
if the name exists, even on NFS. A marker file distinguishes the directory from the empty mount point of a
missing disk.

No hashes are stored next to the files, because the backup repository authenticates everything that it reads, and the
ledger has the hashes of the lake's files.
"""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, BinaryIO, ClassVar, Self, override

from tiering import errors
from tiering.process.files import give_to_project_owner, sync_directory
from tiering.stores.hints import RETRY_HINT
from tiering.stores.ports import BeforeWrite, ObjectStat, ObjectStore, ObjectVersion

MARKER = ".tiering-backups"
INCOMING = ".tiering-incoming"

NOT_KEYS = frozenset((INCOMING, "lost+found", ".snapshot", ".zfs", ".gitignore", ".DS_Store"))
"""The names at the top of a directory that belong to Tiering or to other programs, and are not objects."""

_CHUNK_BYTES = 1 << 20
_LINK_ATTEMPTS = 5


@dataclass(frozen=True)
class ObjectDirectory(ObjectStore):
    """A local or mounted directory that stores objects through the same interface as an S3 bucket.

    New files and folders get the owner and group permissions of `root`, and no permissions for other users. Files that
    the superuser writes belong to the owner of `root`. Every method raises StoreUnavailable if the marker file
    is missing, so that an unmounted disk is never mistaken for an empty one.

    Attributes:
        marker: The name of the marker file.
        purpose: What the directory is, for messages.
        setting: The variable that names the directory, for hints.
    """

    marker: ClassVar[str]
    purpose: ClassVar[str]
    setting: ClassVar[str]

    root: Path
    guard: BeforeWrite | None = field(default=None, kw_only=True, compare=False, repr=False)

    def initialize(self) -> None:
        """Create the directory and the marker file that identifies it. The parent directory must already exist."""
        with self._map_errors("initialize", "", is_marked=False):
            if not self.root.parent.is_dir():
                hint = "Mount the disk, or correct the path."
                raise errors.NotFound(
                    "initialize", str(self.root), f"the parent directory {self.root.parent} does not exist", hint
                )
            if not self.root.is_dir():
                self.root.mkdir(0o700, exist_ok=True)
                give_to_project_owner(self.root)
            with suppress(FileExistsError), self._create_file(self.root / self.marker) as marker:
                marker.write(f"This directory is a {self.purpose} of Tiering. Do not delete this file.\n".encode())
            fsync_folder(self.root)
            with suppress(PermissionError):  # an administrator has created the directory in a parent that is unreadable
                fsync_folder(self.root.parent)

    def require_bucket(self) -> None:
        """Raise StoreUnavailable if the directory is missing or unmounted, like `Bucket.require_bucket`."""
        with self._map_errors("inspect", ""):
            return

    def with_guard(self, guard: BeforeWrite | None) -> Self:
        """Return a copy of this object that calls `guard` before each write, to check that the write is allowed."""
        return replace(self, guard=guard)

    def set_modified_at(self, key: str, at: datetime) -> None:
        """Set an object's modification time, so that a copy can keep the time of its original."""
        with self._map_errors("set the time of", key):
            os.utime(self._path(key), (at.timestamp(), at.timestamp()))

    def digest(self, key: str) -> str:
        """Return the SHA-256 of an object, in hex."""
        return self.stat(key).sha256

    def location(self, key: str) -> str:
        """Return an object's path."""
        return str(self.root / key)

    @override
    def put_new(
        self, key: str, file: IO[bytes], size: int, sha256: str, *, locked_until: datetime | None = None
    ) -> None:
        target = self._path(key)
        incoming = self.root / INCOMING / uuid.uuid4().hex
        if locked_until:
            hint = "Use an S3 bucket with Object Lock enabled."
            raise errors.PermanentError("lock", str(target), "a local directory does not support Object Lock", hint)
        self._before_write(is_deletion=False)
        with self._map_errors("put", key):
            self._make_folder(incoming.parent)
            try:
                if self._write(incoming, file) != (size, sha256):
                    raise errors.CorruptCopy(
                        "put",
                        str(target),
                        "the source file does not have the expected hash and size",
                        "Check that nothing changes the file while it is copied, and try again.",
                    )
                self._link_into_place(incoming, target)
            finally:
                incoming.unlink(missing_ok=True)
            # If the disk was unmounted before the write began, the file is in the bare mount point.
            self._require_marker("put")

    @override
    def open(self, key: str) -> BinaryIO:
        with self._map_errors("open", key):
            return self._path(key).open("rb")

    @override
    def fetch(self, key: str, file: IO[bytes], version_id: str = "") -> None:
        with self.open(key) as source, self._map_errors("fetch", key):
            shutil.copyfileobj(source, file, _CHUNK_BYTES)

    @override
    def stat(self, key: str) -> ObjectStat:
        """Return an object's metadata. This reads the whole file to compute its hash."""
        with self._map_errors("stat", key), self._path(key).open("rb") as file:
            return _to_object_stat(key, os.fstat(file.fileno()), hashlib.file_digest(file, "sha256").hexdigest())

    @override
    def list(self, prefix: str = "", *, after: str = "") -> Iterator[ObjectStat]:
        """Yield the objects whose keys start with `prefix` and sort after `after`, in key order.

        Only the folders that can contain a matching key are read.
        """
        folder = prefix.rpartition("/")[0]
        if folder:
            # This only validates the prefix, which must not lead out of the directory.
            self._path(folder)
        with self._map_errors("list", prefix):
            yield from self._walk(folder and f"{folder}/", prefix, after)
        # A disk that was unmounted during the walk would otherwise yield an incomplete listing without an error.
        self._require_marker("list")

    @override
    def delete(self, keys: Iterable[str]) -> None:
        """Delete objects, and remove any folders that become empty."""
        for key in keys:
            path = self._path(key)
            self._before_write(is_deletion=True)
            with suppress(errors.NotFound), self._map_errors("delete", key):
                self._unlink(path)
            with suppress(OSError):  # not empty
                for folder in path.parents[: key.count("/")]:
                    folder.rmdir()

    @override
    def is_versioned(self) -> bool:
        return False

    @override
    def versions(self, prefix: str = "") -> Iterator[ObjectVersion]:
        for stat in self.list(prefix):
            yield ObjectVersion(stat.key, "", stat.size, True, False, stat.modified_at, stat.etag)

    @override
    def locked_until(self, key: str, version_id: str = "") -> datetime | None:
        # A file has no lock, but a missing object must raise NotFound, as in S3.
        self.open(key).close()
        return None

    @override
    def source_version(self, key: str, version_id: str) -> str:
        self.open(key).close()
        return ""

    @override
    def drop_unfinished(self, older_than: datetime, *, prefix: str = "") -> int:
        self._before_write(is_deletion=True)
        count = 0
        with self._map_errors("drop unfinished", INCOMING):
            for path in (self.root / INCOMING).glob("*"):
                with suppress(FileNotFoundError):  # its writer has just finished
                    if path.stat().st_mtime < older_than.timestamp():
                        path.unlink()
                        count += 1
        return count

    def _unlink(self, path: Path) -> None:
        path.unlink()

    def _is_reserved(self, name: str) -> bool:
        return name == self.marker or name in NOT_KEYS

    def _missing_hint(self) -> str:
        """Return what to do about a directory that is missing, or has no marker file."""
        raise NotImplementedError

    def _before_write(self, *, is_deletion: bool) -> None:
        if self.guard:
            self.guard(is_deletion)

    def _path(self, key: str) -> Path:
        parts = key.split("/")
        if self._is_reserved(parts[0]) or "\0" in key or any(part in ("", ".", "..") for part in parts):
            raise errors.PermanentError(
                "locate",
                repr(key),
                f"this is not a valid name for an object in the directory {self.root}",
                "Use a relative path without empty, `.` or `..` parts, and without the names of Tiering's own files.",
            )
        return self.root / key

    def _walk(self, folder: str, prefix: str, after: str) -> Iterator[ObjectStat]:
        """Yield the matching files below a folder, recursively and in key order.

        A `/` is appended to folder names, so that they sort as whole keys do.
        """
        try:
            with os.scandir(self.root / folder) as entries:
                keys = [
                    folder + entry.name + ("/" if entry.is_dir() else "")
                    for entry in entries
                    if folder or not self._is_reserved(entry.name)
                ]
        except FileNotFoundError, NotADirectoryError:
            return
        for key in sorted(key for key in keys if key.startswith(prefix)):
            if key.endswith("/"):
                if key > after or after.startswith(key):
                    yield from self._walk(key, prefix, after)
            elif key > after:
                with suppress(FileNotFoundError):  # deleted meanwhile
                    yield _to_object_stat(key, os.stat(f"{self.root}/{key}"))

    def _write(self, path: Path, file: IO[bytes]) -> tuple[int, str]:
        """Write a new file durably; return its size and hash."""
        digest = hashlib.sha256()
        file.seek(0)
        with self._create_file(path) as target:
            while chunk := file.read(_CHUNK_BYTES):
                digest.update(chunk)
                target.write(chunk)
            return target.tell(), digest.hexdigest()

    @contextmanager
    def _create_file(self, path: Path) -> Iterator[BinaryIO]:
        with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            self._inherit_permissions(path, 0o660)
            yield file
            file.flush()
            os.fsync(file.fileno())

    def _link_into_place(self, incoming: Path, target: Path) -> None:
        """Hard-link a finished temporary file to its final path, and sync the folders.

        The link is retried, because `delete` may remove an empty target folder at any time.
        """
        folders = target.parents[: len(target.relative_to(self.root).parts)]
        for attempts_left in reversed(range(_LINK_ATTEMPTS)):
            try:
                for folder in reversed(folders[:-1]):
                    self._make_folder(folder)
                _create_hard_link(incoming, target)
                break
            except FileExistsError:
                # The caller may take this for the success of an earlier attempt, which was killed before it synced.
                _fsync_folders(folders)
                raise
            except FileNotFoundError as exc:
                if not attempts_left:
                    cause = "another process removed the target folder or the temporary file during the write"
                    raise errors.StoreUnavailable("put", str(target), cause, RETRY_HINT) from exc
        # Any folder up to the root may be new, and a power loss could drop its entry together with the object.
        _fsync_folders(folders)

    def _make_folder(self, folder: Path) -> None:
        with suppress(FileExistsError):
            folder.mkdir(0o700)
            self._inherit_permissions(folder, 0o2770)

    def _inherit_permissions(self, path: Path, mask: int) -> None:
        root = self.root.stat()
        with suppress(PermissionError):  # a network file system may fix owner and mode
            os.chown(path, root.st_uid if os.geteuid() == 0 else -1, root.st_gid)
        with suppress(PermissionError):
            path.chmod(root.st_mode & mask)

    def _require_marker(self, operation: str) -> None:
        try:
            (self.root / self.marker).stat()
        except (FileNotFoundError, NotADirectoryError) as exc:
            cause = (
                f"the directory has no file {self.marker}, which marks it as a {self.purpose}"
                if self.root.is_dir()
                else "there is no such directory"
            )
            raise errors.StoreUnavailable(operation, str(self.root), cause, self._missing_hint()) from exc

    @contextmanager
    def _map_errors(self, operation: str, key: str, *, is_marked: bool = True) -> Iterator[None]:
        """Check that the directory's marker file exists, and convert OS errors to `tiering.errors`."""
        try:
            if is_marked:
                self._require_marker(operation)
            yield
        except (FileNotFoundError, IsADirectoryError, NotADirectoryError) as exc:
            # The disk may have been unmounted since the first check. That is an outage, not a missing object.
            self._require_marker(operation)
            raise errors.NotFound(
                operation,
                self.location(key),
                "there is no such object in the directory",
                f"Check that {self.setting} points to the right directory.",
            ) from exc
        except OSError as exc:
            raise _translate_error(exc, operation, str(self.root / key), self.setting) from exc


@dataclass(frozen=True)
class BackupDirectory(ObjectDirectory):
    """The directory in TIERING_BACKUP_DIR."""

    marker = MARKER
    purpose = "backup location"
    setting = "TIERING_BACKUP_DIR"

    @override
    def _missing_hint(self) -> str:
        return (
            "Mount the backup disk, or correct TIERING_BACKUP_DIR. To set up a new backup location, run `tiering "
            "backups init`."
        )


def _translate_error(exc: OSError, operation: str, subject: str, setting: str) -> errors.TieringError:
    cause = (exc.strerror or str(exc)).lower()
    if isinstance(exc, FileExistsError):
        return errors.AlreadyExists(
            operation, subject, "a file with this name already exists, and Tiering never overwrites a stored file"
        )
    if isinstance(exc, PermissionError):
        hint = f"Give this user access to {setting}, as its owner or through its group."
        return errors.AccessDenied(operation, subject, cause, hint)
    if exc.errno in (errno.ENOSPC, errno.EDQUOT):
        return errors.StoreFull(operation, subject, cause, "Free or add space on that disk, then run again.")
    return errors.StoreUnavailable(operation, subject, cause, f"Check the disk of {setting} and its mount.")


def _create_hard_link(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError as exc:
        if exc.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS):
            raise
        hint = "Use a file system that supports hard links, such as ext4, XFS, ZFS or NFS, or use an S3 bucket."
        raise errors.Unsupported(
            "put",
            str(target),
            "the file system has no hard links, which Tiering needs to create files atomically",
            hint,
        ) from exc


def _fsync_folders(folders: Iterable[Path]) -> None:
    for folder in folders:
        fsync_folder(folder)


def fsync_folder(folder: Path) -> None:
    """Make a folder's entries durable, if its file system can do so."""
    try:
        sync_directory(folder)
    except OSError as exc:
        if exc.errno not in (errno.EINVAL, errno.EBADF):  # SMB cannot sync a directory
            raise


def _to_object_stat(key: str, stat: os.stat_result, sha256: str = "") -> ObjectStat:
    modified_at = datetime.fromtimestamp(stat.st_mtime, UTC)
    return ObjectStat(key, stat.st_size, f"{stat.st_mtime_ns:x}-{stat.st_size:x}", modified_at, sha256)
