"""Temporary directories that are cleaned up even after a kill, by the next process that uses the same prefix."""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

SUFFIX = ".held"
"""Distinguishes locked directories from those of earlier releases, which took no lock."""

FRESH_SECONDS = 60
"""A directory is created before it is locked, so one younger than this is never removed."""


@contextmanager
def temporary_directory(prefix: str, parent: Path | None = None) -> Iterator[str]:
    """Create a private directory and remove it on exit. Also remove those with this prefix that dead processes left.

    A lock on the directory shows that its process is alive: the kernel releases it however the process exits. Each use
    needs its own prefix.
    """
    for left in Path(parent or tempfile.gettempdir()).glob(f"{prefix}*{SUFFIX}"):
        with suppress(OSError):  # locked, already removed, or another user's
            if time.time() - left.lstat().st_mtime > FRESH_SECONDS:
                with _opened(left) as descriptor:
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(left)
    with tempfile.TemporaryDirectory(SUFFIX, prefix, parent) as directory, _opened(Path(directory)) as descriptor:
        with suppress(OSError):  # on a file system without locks, no other process can lock and remove it either
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield directory


@contextmanager
def _opened(directory: Path) -> Iterator[int]:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
