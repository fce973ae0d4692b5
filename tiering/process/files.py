"""Helpers for local files that must survive a crash or be used by one process at a time."""

from __future__ import annotations

import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any, BinaryIO


@contextmanager
def replace_file(
    path: Path, temporary: Path | None = None, *, mode: int = 0o600, syncs: bool = True
) -> Iterator[BinaryIO]:
    """Yield a temporary file that atomically replaces `path` when the `with` block succeeds.

    If root replaces a file, the file keeps its owner.

    Args:
        path: The file to create or replace.
        temporary: The temporary file's path, by default `path` with `.new` appended. Concurrent writers need different
            paths.
        mode: The new file's permissions, before the umask is applied.
        syncs: Whether to fsync the file before renaming it, so that a power failure cannot leave a partial file.

    Raises:
        OSError: The file cannot be written. `path` is unchanged.
    """
    temporary = temporary or path.with_name(f"{path.name}.new")
    # An existing file is never reused: it may be a symbolic link, or have wider permissions.
    temporary.unlink(missing_ok=True)
    try:
        with open(temporary, "xb", opener=partial(os.open, mode=mode)) as file:
            _keep_owner(path, file.fileno())
            yield file
            if syncs:
                file.flush()
                os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def _keep_owner(path: Path, descriptor: int) -> None:
    # In a directory like /tmp, anybody could have created the old file in order to receive the new one.
    if os.geteuid() == 0 and not path.parent.stat().st_mode & stat.S_ISVTX:
        with suppress(OSError):  # the file is new, or a network file system fixes its owner
            before = path.lstat()
            os.fchown(descriptor, before.st_uid, before.st_gid)


def give_to_project_owner(created: Path, env_file: Path = Path(".env")) -> None:
    """If root has created a file for somebody else's project, as with sudo, make that person its owner.

    The project's owner is the owner of its `env_file` or, before that exists, of its directory.
    """
    if os.geteuid() == 0:
        with suppress(OSError):
            project = (env_file if env_file.exists() else env_file.parent).stat()
            os.chown(created, project.st_uid, project.st_gid, follow_symlinks=False)


def sync_directory(directory: Path) -> None:
    """Write a directory's entries to disk, so that a new or renamed file in it survives a power failure."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def try_lock(file: IO[Any] | int) -> bool:
    """Take an exclusive lock on an open file without waiting. Return False if another process has the lock."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
