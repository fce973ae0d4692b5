"""Locate the per-user cache of downloaded server programs, and check what is installed there and whether it is intact.

    <cache>/<lock digest>/   the installed programs and their manifest, put in place by a single rename
    <cache>/archives/        downloaded packages, kept for repairs
    <cache>/*.json           a lock file generated here, if Tiering ships none for this platform
    <cache>/staging/         an installation in progress
    <cache>/install.lock     locked by any process that changes the cache

The installation's path is written into its programs, so it cannot be moved.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import sys
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tiering.embedded.errors import StackError
from tiering.embedded.install.lock import LOCKS, PackageLock, current_platform, read_lock, solved_lock_name
from tiering.process.files import try_lock
from tiering.settings import ServerSettings, load_server_settings

MANIFEST = "tiering-manifest.json"
"""The SHA-256 of every installed file. It is written last, and marks the installation as complete."""

INSTALLED_LOCK = "tiering-lock.json"
"""The file that lists the installed packages. They differ from the lock file if the mirror lacked a package."""

PROGRAMS = ("postgres", "initdb", "redis-server", "mongod")
OPTIONAL_PACKAGES = {"redis-server": "redis-server", "mongod": "mongodb"}
"""The programs that an installation may be without, and their packages. They are added when they are needed."""
OTHER_DIRECTORY_HINT = "Set TIERING_SERVERS_DIR to a writable directory with 1.5 GB of free space."


def find_installed(program: str = "", settings: ServerSettings | None = None) -> Path | None:
    """Return the `bin` directory of the downloaded servers, or None if `program` is not installed there.

    If `program` is empty, all server programs must be installed.
    """
    settings = settings or load_server_settings()
    lock = find_lock(settings)
    prefix = lock and find_prefix(settings, lock)
    without = OPTIONAL_PACKAGES.keys() - {program} if program else ()
    return prefix / "bin" if prefix and is_complete(prefix, without) else None


def find_lock(settings: ServerSettings) -> PackageLock | None:
    """Read the package lock file, or return None if there is none.

    The configured file is preferred, then the file shipped for this platform, then the file generated on first use.
    """
    if settings.servers_lock is not None:
        return read_lock(settings.servers_lock)
    files = [LOCKS / f"{current_platform()}.json", *(cache / solved_lock_name() for cache in list_caches(settings))]
    return next((read_lock(file) for file in files if os.path.exists(file)), None)


def list_caches(settings: ServerSettings) -> list[Path]:
    """List the directories in which servers may be installed, in order of preference.

    If a directory is configured, only it is listed. Otherwise the user's cache comes first, followed by a directory in
    the Python environment, for when the home directory is read-only. Running programs from the Python environment adds
    no risk, because anyone who can write there can already change Tiering's code.
    """
    if settings.servers_dir is not None:
        return [Path(os.path.realpath(os.path.expanduser(settings.servers_dir)))]
    cache_dirs = [settings.xdg_cache_home or "", os.path.expanduser("~/.cache")]
    bases = [*[path for path in cache_dirs if os.path.isabs(path)][:1], Path(sys.prefix, "share")]
    return [Path(os.path.realpath(Path(base, "tiering", "servers"))) for base in bases]


def find_prefix(settings: ServerSettings, lock: PackageLock) -> Path | None:
    """Return the directory in which a lock file's packages are installed, or None.

    A complete installation is preferred, but a damaged installation is returned too.
    """
    prefixes = [cache / lock.digest for cache in list_caches(settings) if os.path.isdir(cache / lock.digest)]
    return max(prefixes, key=lambda prefix: (is_complete(prefix), is_complete(prefix, OPTIONAL_PACKAGES)), default=None)


def is_complete(prefix: Path, without: Collection[str] = ()) -> bool:
    """Return whether an installation has its manifest and all server programs, except those in `without`."""
    names = (MANIFEST, INSTALLED_LOCK, *(f"bin/{program}" for program in PROGRAMS if program not in without))
    return all(os.path.exists(prefix / name) for name in names)


def find_absent_programs(prefix: Path) -> set[str]:
    """Return the optional programs that were never installed in a directory."""
    manifest = read_manifest(prefix)
    return {
        name for name in OPTIONAL_PACKAGES if f"bin/{name}" not in manifest and not (prefix / "bin" / name).exists()
    }


def choose_cache(settings: ServerSettings) -> Path:
    """Create and return the first writable directory in which servers can be installed. Raises StackError if there is
    none.
    """
    failures = []
    for cache in list_caches(settings):
        try:
            cache.mkdir(parents=True, exist_ok=True)
            (cache / "install.lock").open("a").close()
            return cache
        except OSError as exc:
            failures.append(f"{cache} ({exc.strerror})")
    raise StackError("install", "servers", f"cannot write to {' or '.join(failures)}", OTHER_DIRECTORY_HINT)


@contextmanager
def lock_directory(directory: Path, on_wait: Callable[[], None]) -> Iterator[int]:
    """Lock a directory against other threads and processes within the block. Yield the lock's file descriptor."""
    with (directory / "install.lock").open("a") as file:
        if not try_lock(file):
            on_wait()
            fcntl.flock(file, fcntl.LOCK_EX)
        yield file.fileno()


def write_manifest(prefix: Path) -> None:
    """Flush every file to disk, and then record their hashes."""
    files = [path for path in prefix.rglob("*") if path.is_symlink() or path.is_file()]
    with ThreadPoolExecutor(8) as pool:
        digests = pool.map(lambda file: fingerprint(file, flush=True), files)
        manifest = {str(file.relative_to(prefix)): digest for file, digest in zip(files, digests, strict=True)}
    (prefix / MANIFEST).write_text(json.dumps(manifest, indent=0, sort_keys=True))
    fingerprint(prefix / MANIFEST, flush=True)


def read_manifest(prefix: Path) -> dict[str, str]:
    """Return the recorded hash of each installed file, or an empty dictionary if the manifest is missing or damaged."""
    try:
        return dict(json.loads((prefix / MANIFEST).read_bytes()))
    except OSError, ValueError, TypeError:
        return {}


def find_damage(prefix: Path) -> list[str]:
    """List the installed files that are missing or differ from the manifest."""
    if not (manifest := read_manifest(prefix)):
        return [MANIFEST]
    return [name for name, digest in manifest.items() if not matches_fingerprint(prefix / name, digest)]


def matches_fingerprint(path: Path, digest: str) -> bool:
    """Return whether a file can be read and still has the recorded hash `digest`."""
    try:
        return fingerprint(path) == digest
    except OSError:
        return False


def fingerprint(path: Path, flush: bool = False) -> str:
    """Return a symbolic link's target, or a file's SHA-256 followed by `*` if it is executable."""
    if path.is_symlink():
        return f"-> {os.readlink(path)}"
    with path.open("rb") as file:
        if flush:
            os.fsync(file.fileno())
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    is_executable = path.stat().st_mode & 0o100
    return f"{digest}*" if is_executable else digest
