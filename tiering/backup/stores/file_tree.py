"""Read and write directory trees for backups, without following symbolic links or leaving the root.

Regular files, directories and symbolic links are restored with their mode and times and, as root, their owner. Hard
links become separate files. Devices, sockets and pipes are skipped and counted. Each file is read consistently, but the
tree as a whole is not a snapshot.
"""

from __future__ import annotations

import hashlib
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from errno import EDQUOT, ELOOP, ENOENT, ENOSPC
from pathlib import Path, PurePosixPath
from typing import IO

from tiering import errors
from tiering.backup.hints import DAMAGED_BACKUP_HINT

FILE = "file"
DIRECTORY = "dir"
LINK = "link"
BLOCK = 1 << 20
ATTEMPTS = 3
# File timestamps advance in kernel ticks, so two changes within one tick have the same timestamp.
_TICK_NS = 20_000_000
_DATABASE_FILES = (("WiredTiger", "mongod.lock"), ("PG_VERSION", "postmaster.pid"))
"""For each server, a file that marks its directory, and one that it empties or removes when it shuts down."""


@dataclass(frozen=True, slots=True)
class TreeNode:
    """A file, directory or symbolic link in a tree.

    Attributes:
        path: relative to the root and separated by `/`; empty for the root. Undecodable bytes are kept as surrogates.
        kind: FILE, DIRECTORY or LINK.
        is_torn: the file changed during every attempt to read it.
    """

    path: str
    kind: str
    mode: int
    mtime_ns: int
    uid: int
    gid: int
    size: int = 0
    sha256: str = ""
    target: str = ""
    is_torn: bool = False


def walk_tree(
    root: Path, is_left_out: Callable[[Path], bool] = lambda _: False
) -> Iterator[tuple[Path, TreeNode] | None]:
    """Yield a directory's entries recursively, parents first and sorted by name, and None for each special file.

    Entries that are deleted during the walk are skipped, and so is each directory below the root that `is_left_out`.

    Raises:
        NotFound: the directory does not exist.
        AccessDenied: a directory is not readable.
    """
    try:
        info = os.stat(root)
        if not stat.S_ISDIR(info.st_mode):
            raise NotADirectoryError
    except (FileNotFoundError, NotADirectoryError) as exc:
        raise errors.NotFound("read", str(root), "there is no such directory", "Check the path.") from exc
    yield root, _node_from_stat("", DIRECTORY, info)
    yield from _walk_children(root, "", is_left_out)


def has_running_database(directory: Path) -> bool:
    """Return whether a MongoDB or PostgreSQL server is using a directory for its data, or has crashed in it.

    Files that are copied from there one by one do not form a database, and restoring them would destroy the server's.
    """
    for marker, lock in _DATABASE_FILES:
        with suppress(OSError):
            if (directory / marker).is_file() and (directory / lock).stat().st_size:
                return True
    return False


def _walk_children(
    directory: Path, path: str, is_left_out: Callable[[Path], bool]
) -> Iterator[tuple[Path, TreeNode] | None]:
    try:
        with os.scandir(directory) as listing:
            entries = sorted(listing, key=lambda entry: entry.name)
    except FileNotFoundError:
        return
    except PermissionError as exc:
        raise _translate_os_error(exc, str(directory), "read") from exc
    for entry in entries:
        entry_path = Path(entry.path)
        name = f"{path}{entry.name}"
        with suppress(FileNotFoundError):
            info = entry.stat(follow_symlinks=False)
            if stat.S_ISLNK(info.st_mode):
                yield entry_path, _node_from_stat(name, LINK, info, target=os.readlink(entry_path))
            elif stat.S_ISDIR(info.st_mode):
                if not is_left_out(entry_path):
                    yield entry_path, _node_from_stat(name, DIRECTORY, info)
                    yield from _walk_children(entry_path, f"{name}/", is_left_out)
            else:
                yield (entry_path, _node_from_stat(name, FILE, info)) if stat.S_ISREG(info.st_mode) else None


def _node_from_stat(path: str, kind: str, info: os.stat_result, target: str = "") -> TreeNode:
    size = info.st_size if kind == FILE else 0
    return TreeNode(
        path, kind, stat.S_IMODE(info.st_mode), info.st_mtime_ns, info.st_uid, info.st_gid, size, "", target
    )


class RetryingReader:
    """Reads a file, and reads it again if it changed in the meantime.

    Attributes:
        begin: the offset of the last attempt in the bytes yielded.
        node: the file as it was last read.
        is_gone: the file no longer exists.
    """

    def __init__(self, path: Path, node: TreeNode) -> None:
        self._place = path
        self.begin = 0
        self.node = node
        self.is_gone = False

    def blocks(self) -> Iterator[bytes]:
        """Yield the file's contents in blocks, starting over if the file changes while it is being read.

        Only the bytes of the last attempt, which start at the offset `begin`, are valid.

        Raises:
            AccessDenied: The file is not readable.
            PermanentError: An I/O error occurred.
        """
        offset = 0
        for _ in range(ATTEMPTS):
            descriptor = self._open()
            if descriptor is None:
                self.is_gone = True
                return
            self.begin = offset
            digest = hashlib.sha256()
            with os.fdopen(descriptor, "rb", buffering=0) as file:
                before = os.fstat(descriptor)
                # Once the tick of the last change is over, any write during the read gets a new timestamp.
                if time.time_ns() - before.st_ctime_ns < _TICK_NS:
                    time.sleep(_TICK_NS / 1e9)
                while block := self._read_block(file):
                    digest.update(block)
                    offset += len(block)
                    yield block
                after = os.fstat(descriptor)
            is_torn = _change_signature(before) != _change_signature(after) or after.st_size != offset - self.begin
            last = _node_from_stat(self.node.path, FILE, after)
            self.node = replace(last, size=offset - self.begin, sha256=digest.hexdigest(), is_torn=is_torn)
            if not is_torn:
                return

    def _read_block(self, file: IO[bytes]) -> bytes:
        try:
            return file.read(BLOCK)
        except OSError as exc:
            raise _translate_os_error(exc, str(self._place), "read") from exc

    def _open(self) -> int | None:
        """Open the file; return None if it has been deleted or is no longer a regular file."""
        try:
            # Without O_NONBLOCK, opening a FIFO would block until it has a writer.
            descriptor = os.open(self._place, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError as exc:
            if exc.errno in (ENOENT, ELOOP):
                return None
            raise _translate_os_error(exc, str(self._place), "read") from exc
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.close(descriptor)
            return None
        return descriptor


def _change_signature(info: os.stat_result) -> tuple[int, ...]:
    return info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns


class TreeWriter:
    """Writes restored files, directories and links into an empty directory, and never outside it.

    Parent directories must be added first. Paths are resolved without following links, and symbolic links are created
    last, so that nothing is written through a link.
    """

    def __init__(self, root: Path) -> None:
        """Create the directory or use an empty one; raise AlreadyExists if it is not empty."""
        try:
            root.mkdir(mode=0o700, parents=True, exist_ok=True)
            if any(root.iterdir()):
                hint = "Choose an empty or new directory."
                raise errors.AlreadyExists("restore", str(root), "the directory is not empty", hint)
            self._root = os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except OSError as exc:
            raise _translate_os_error(exc, str(root)) from exc
        self._directories: dict[str, TreeNode] = {}
        self._links: list[TreeNode] = []
        self._seen: set[str] = set()

    def __enter__(self) -> TreeWriter:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._root)

    def add(self, node: TreeNode, blocks: Iterable[bytes] = ()) -> None:
        """Restore one file, directory or symbolic link. A file's contents are checked against its recorded hash.

        Raises:
            CorruptCopy: its path is invalid or its hash differs; the file is not kept.
            StoreFull: the disk is full.
        """
        self._check_path(node)
        try:
            if node.kind == DIRECTORY:
                if node.path:
                    with self._open_parent(node.path) as (parent, name):
                        os.mkdir(name, 0o700, dir_fd=parent)
                self._directories[node.path] = node
            elif node.kind == LINK:
                self._links.append(node)
            else:
                self._write_file(node, blocks)
        except OSError as exc:
            raise _translate_os_error(exc, node.path) from exc

    def finish(self, *, outside_links: bool) -> list[str]:
        """Create the links and set the directories' metadata. Return the links skipped for pointing outside."""
        skipped_links = []
        try:
            for node in self._links:
                if not outside_links and _points_outside(node):
                    skipped_links.append(node.path)
                    continue
                with self._open_parent(node.path) as (parent, name):
                    os.symlink(node.target, name, dir_fd=parent)
                    if os.geteuid() == 0:
                        os.chown(name, node.uid, node.gid, dir_fd=parent, follow_symlinks=False)
                    os.utime(name, ns=(node.mtime_ns, node.mtime_ns), dir_fd=parent, follow_symlinks=False)

            # Directories come last, because creating an entry changes their times. Children precede their parents,
            # whose final mode may deny access.
            for path in sorted(self._directories, reverse=True):
                with self._open_directory(path) as descriptor:
                    _apply_metadata(descriptor, self._directories[path])
        except OSError as exc:
            raise _translate_os_error(exc, "links and directories") from exc
        return skipped_links

    def _write_file(self, node: TreeNode, blocks: Iterable[bytes]) -> None:
        digest = hashlib.sha256()
        size = 0
        with self._open_parent(node.path) as (parent, name):
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
            with os.fdopen(os.open(name, flags, 0o600, dir_fd=parent), "wb") as file:
                for block in blocks:
                    file.write(block)
                    digest.update(block)
                    size += len(block)
                # A write at close would change the modification time that is set below.
                file.flush()
                if (size, digest.hexdigest()) != (node.size, node.sha256):
                    os.unlink(name, dir_fd=parent)
                    raise errors.CorruptCopy(
                        "restore",
                        node.path,
                        "the restored file's contents differ from the contents that were backed up",
                        DAMAGED_BACKUP_HINT,
                    )
                _apply_metadata(file.fileno(), node)

    def _check_path(self, node: TreeNode) -> None:
        parts = node.path.split("/") if node.path else []
        parent = node.path.rpartition("/")[0]
        is_invalid = any(part in ("", ".", "..") for part in parts) or "\0" in node.path or node.path in self._seen
        if is_invalid or (node.path and parent not in self._directories) or (not node.path and node.kind != DIRECTORY):
            raise errors.CorruptCopy(
                "restore",
                repr(node.path),
                "this path in the backup is not a valid path inside the directory",
                DAMAGED_BACKUP_HINT,
            )
        self._seen.add(node.path)

    @contextmanager
    def _open_parent(self, path: str) -> Iterator[tuple[int, str]]:
        directory, _, name = path.rpartition("/")
        with self._open_directory(directory) as parent:
            yield parent, name

    @contextmanager
    def _open_directory(self, path: str) -> Iterator[int]:
        descriptor = os.dup(self._root)
        try:
            for part in path.split("/") if path else ():
                inner = os.open(part, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=descriptor)
                os.close(descriptor)
                descriptor = inner
            yield descriptor
        finally:
            os.close(descriptor)


def _apply_metadata(descriptor: int, node: TreeNode) -> None:
    """Set the owner, the mode and the times, in this order: chown clears the setuid and setgid bits."""
    mode = node.mode
    if os.geteuid() == 0:
        os.chown(descriptor, node.uid, node.gid)
    else:
        mode &= 0o777  # another user's setuid bit must not apply to the restoring user
    os.chmod(descriptor, mode)
    os.utime(descriptor, ns=(node.mtime_ns, node.mtime_ns))


def _points_outside(node: TreeNode) -> bool:
    """Return whether a symbolic link may point outside the restored directory.

    A target such as `a/../b` counts too, because `a` could itself be a link.
    """
    parts = PurePosixPath(node.target).parts
    levels_up = parts.count("..")
    return node.target.startswith("/") or levels_up > node.path.count("/") or ".." in parts[levels_up:]


def _translate_os_error(exc: OSError, subject: str, operation: str = "restore") -> errors.TieringError:
    if exc.errno in (ENOSPC, EDQUOT):
        return errors.StoreFull(
            operation,
            subject,
            "there is no space left on the disk",
            "Free some disk space, and then restore into an empty directory.",
        )
    if isinstance(exc, PermissionError):
        return errors.AccessDenied(
            operation, subject, "permission denied", "Run the command as a user who has access to this path."
        )
    return errors.PermanentError(
        operation,
        subject,
        (exc.strerror or type(exc).__name__).lower(),
        "Check the path and its file system, and try again.",
    )
