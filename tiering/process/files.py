"""Helpers for local files that must survive a crash or be used by one process at a time."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, Any, BinaryIO


@contextmanager
def replace_file(
    path: Path, temporary: Path | None = None, *, mode: int = 0o600, syncs: bool = True
) -> Iterator[BinaryIO]:
    """Yield a temporary file that atomically replaces `path` when the `with` block succeeds.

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
            yield file
            if syncs:
                file.flush()
                os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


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
