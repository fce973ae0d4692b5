"""Restore a directory safely: write into a sibling directory, and rename that into place once it is complete."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from errno import EACCES, EPERM, EROFS
from itertools import count
from pathlib import Path

from tiering.backup.interface import with_outcome
from tiering.errors import AccessDenied, HeldError, PermanentError, TieringError
from tiering.model.text import TimeStyle, format_time
from tiering.stores.temporary import temporary_directory

log = logging.getLogger(__name__)

_HINT = "Recover into a new directory."


def require_replaceable(directory: Path) -> None:
    """Raise HeldError if a directory cannot be renamed."""
    if os.path.ismount(directory):
        hint = "Recover into a new directory, which may be inside the mount point."
        raise HeldError(
            "recover",
            str(directory),
            "the directory is a mount point, so it cannot be renamed to make way for the restored directory",
            hint,
        )
    if not os.access(directory.absolute().parent, os.W_OK):
        raise HeldError(
            "recover",
            str(directory),
            "the parent directory is read-only",
            "Choose a directory whose parent this user can write to.",
        )


@contextmanager
def stage_beside(directory: Path) -> Iterator[Path]:
    """Yield an empty sibling of a directory, which is removed on exit unless `swap_in` has renamed it."""
    require_replaceable(directory)
    # A sibling is on the same file system, so the swap needs only renames.
    with temporary_directory(".tiering-recovered-", directory.absolute().parent) as staged:
        yield Path(staged)


@contextmanager
def reporting_unchanged(destination: str) -> Iterator[None]:
    """Append "nothing was changed in <destination>" to any TieringError that the block raises."""
    try:
        yield
    except TieringError as exc:
        raise with_outcome(exc, f"nothing was changed in {destination}") from exc


@contextmanager
def raising_access_denied(destination: str) -> Iterator[None]:
    """Convert permission and read-only errors from the block into AccessDenied for the restore destination."""
    try:
        yield
    except OSError as exc:
        if exc.errno not in (EACCES, EPERM, EROFS):
            raise
        hint = (
            "Run the command as the directory's owner or as root, or choose a destination inside a writable "
            "directory. In Compose, use the service `recover` (docs/runbooks/compose.md)."
        )
        raise AccessDenied("restore into", destination, f"{exc.strerror}: {exc.filename}", hint) from exc


def swap_in(staged: Path, directory: Path) -> Path:
    """Replace `directory` by `staged`, and return the new path of the old directory."""
    # Without the sync, a power cut could preserve the rename but lose the contents of the files.
    os.sync()
    previous = _name_aside(directory)
    # This is logged first, because a crash between the two renames leaves no directory under the name.
    log.warning("moving %s to %s; to return to the previous data, move that directory back", directory, previous)
    try:
        directory.rename(previous)
        staged.rename(directory)
    except OSError as exc:
        if os.path.lexists(previous):
            previous.rename(directory)
        raise PermanentError(
            "recover", str(directory), f"the directory cannot be replaced: {exc.strerror}", _HINT
        ) from exc
    return previous


def move_aside(path: Path) -> Path:
    """Rename a file or directory to `<name>.before-<time>`, and return that path."""
    return path.rename(_name_aside(path))


def _name_aside(path: Path) -> Path:
    name = f"{path}.before-{format_time(datetime.now(UTC), TimeStyle.ID_SECOND)}"
    names = (f"{name}-{number}" if number else name for number in count())
    return Path(next(name for name in names if not os.path.lexists(name)))
