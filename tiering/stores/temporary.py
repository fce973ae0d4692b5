"""Create temporary directories that are cleaned up even if their process is killed.

A directory that a killed process left behind is removed by the next process that uses the same name prefix.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

SUFFIX = ".held"
"""The name suffix of temporary directories that are locked by the process that uses them.

A directory gets it only once it is locked, so that no other process takes a new directory for an abandoned one.
"""


@contextmanager
def temporary_directory(prefix: str, parent: Path | None = None) -> Iterator[str]:
    """Create a private temporary directory, and remove it on exit.

    Directories with the same prefix that dead processes left behind are removed first. Each place that calls this needs
    its own prefix.
    """
    with find_abandoned(prefix, parent) as leftovers:
        for leftover in leftovers:
            shutil.rmtree(leftover, ignore_errors=True)
    with locked_directory(prefix, parent) as directory:
        yield str(directory)


@contextmanager
def locked_directory(prefix: str, parent: Path | None) -> Iterator[Path]:
    """Create a private directory and remove it on exit.

    A lock on the directory shows that its process is alive: the kernel releases it however the process exits.
    """
    new_directory = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
    with _open_directory(new_directory) as descriptor:
        with suppress(OSError):  # on a file system without locks, no other process can lock and remove it either
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        directory = new_directory.rename(f"{new_directory}{SUFFIX}")  # only now can `find_abandoned` see it
        try:
            yield directory
        finally:
            shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def find_abandoned(prefix: str, parent: Path | None) -> Iterator[list[Path]]:
    """Yield the directories that `locked_directory` created for processes that have since died.

    They are locked until the `with` block ends.
    """
    with ExitStack() as locks:
        leftovers = []
        for leftover in Path(parent or tempfile.gettempdir()).glob(f"{prefix}*{SUFFIX}"):
            with suppress(OSError):  # locked, already removed, or another user's
                fcntl.flock(locks.enter_context(_open_directory(leftover)), fcntl.LOCK_EX | fcntl.LOCK_NB)
                if leftover.exists():  # its process may have removed it, and so released the lock, since we opened it
                    leftovers.append(leftover)
        yield leftovers


@contextmanager
def _open_directory(directory: Path) -> Iterator[int]:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
