"""Move a restored PostgreSQL data directory into place, and make the user that runs PostgreSQL its owner.

An ordinary directory is replaced by two renames (`backup/directories.py`). A mounted volume cannot be renamed, so the
entries inside it are exchanged instead. In that case, the restored files and the previous contents are kept in
subdirectories of the volume whose names begin with `pgsql_tmp`. Base backups omit directories with that prefix, and
PostgreSQL does not delete them at the top level of its data directory.
"""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tiering.backup import directories
from tiering.errors import PermanentError
from tiering.stores.temporary import temporary_directory

_OWN_PREFIX = "pgsql_tmp."
_VERSION_FILE = "PG_VERSION"


def is_volume(directory: Path) -> bool:
    """Return whether an existing directory cannot be renamed, being a mount point or having a read-only parent."""
    return directory.is_dir() and (os.path.ismount(directory) or not os.access(directory.absolute().parent, os.W_OK))


def list_contents(directory: Path) -> list[Path]:
    """List the files and folders in a PostgreSQL data directory that a recovery would replace.

    `PG_VERSION` comes first, because no server can start once that file has been moved away.
    """
    entries = [entry for entry in directory.iterdir() if not entry.name.startswith((_OWN_PREFIX, "lost+found"))]
    return sorted(entries, key=lambda entry: entry.name != _VERSION_FILE)


@contextmanager
def stage(directory: Path) -> Iterator[Path]:
    """Yield a temporary path in which to build the restored data directory that will replace `directory`.

    The path is deleted after the `with` block, unless `put_in_place` has moved its contents.
    """
    if is_volume(directory):
        # A restore also needs the parent of its destination, for WAL and for combining backups.
        with temporary_directory(f"{_OWN_PREFIX}recovered-", directory) as parent:
            yield Path(parent, "data")
    else:
        directory.parent.mkdir(parents=True, exist_ok=True)
        with directories.stage_beside(directory) as staged:
            yield staged


def put_in_place(staged: Path, directory: Path) -> Path | None:
    """Replace a directory's contents with a finished restore; return the old contents' new path, or None."""
    if is_volume(directory):
        try:
            return _exchange_entries(staged, directory)
        except OSError as exc:
            hint = (
                "Fix the problem, and repeat the recovery. The files that were already moved are in the folders "
                f"{_OWN_PREFIX}data*."
            )
            cause = f"{exc.filename} cannot be moved: {exc.strerror}"
            raise PermanentError("recover", str(directory), cause, hint) from exc
    if directory.exists() and (directory.is_file() or any(directory.iterdir())):
        return directories.swap_in(staged, directory)
    os.sync()
    staged.replace(directory)
    return None


def _exchange_entries(staged: Path, volume: Path) -> Path | None:
    """Replace the contents of a mounted data directory with the restored files in `staged`.

    The old files are moved to a subfolder, whose path is returned. After a crash, the directory holds either a complete
    cluster or one on which PostgreSQL cannot start.
    """
    # Without the sync, a power cut could preserve the renames but lose the contents of the files.
    os.sync()
    # This folder gets its final name only when it is complete, so the next recovery adds what a crash has left out.
    collected = volume / f"{_OWN_PREFIX}data"
    for entry in list_contents(volume):
        collected.mkdir(mode=0o700, exist_ok=True)
        entry.rename(collected / entry.name)
    previous = None
    if collected.exists():
        _copy_owner(staged, collected)
        previous = directories.move_aside(collected)

    _copy_owner(staged, volume)
    with suppress(PermissionError):  # the volume is another user's, who must have given it this mode
        volume.chmod(0o700)
    for entry in reversed(list_contents(staged)):
        entry.rename(volume / entry.name)
    os.sync()
    return previous


def _copy_owner(source: Path, target: Path) -> None:
    stat = source.stat()
    with suppress(PermissionError):
        os.chown(target, stat.st_uid, stat.st_gid)


def find_owner(directory: Path) -> tuple[int, int] | None:
    """Return the UID and GID that should own a restored data directory, or None to keep the current user.

    This is normally the directory's present owner. PostgreSQL refuses to run as root, so a process running as root
    falls back to the owner of the parent directory, and then to the user `postgres`.
    """
    is_root = os.geteuid() == 0
    for path in (directory, directory.absolute().parent) if is_root else (directory,):
        if path.exists() and (stat := path.stat()).st_uid not in (0, os.geteuid()):
            return stat.st_uid, stat.st_gid
    if is_root:
        with suppress(KeyError):
            user = pwd.getpwnam("postgres")
            return user.pw_uid, user.pw_gid
    return None


def hand_over(directory: Path, owner: tuple[int, int] | None) -> list[str]:
    """Recursively chown a restored directory to `owner`; return a remark if the operator must do that instead."""
    if owner is None:
        return ["the files belong to root: give them to the user that runs PostgreSQL"] if os.geteuid() == 0 else []
    try:
        # The top is last, so that its new owner cannot redirect the walk with a symbolic link.
        for path in [*directory.rglob("*"), directory]:
            os.chown(path, *owner, follow_symlinks=False)
    except PermissionError:
        return [f"the files could not be given to uid {owner[0]}, who owned the directory: run `chown -R` as root"]
    return []
