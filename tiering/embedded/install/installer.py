"""Install, verify and repair the server programs that the package lock file pins.

An installation is built in a staging directory, and then put in place with a single rename.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tiering.embedded.errors import NotOnMirror, StackError, Unavailable
from tiering.embedded.install import cache, conda, machine
from tiering.embedded.install.lock import PLATFORMS, SPECS, PackageLock, current_platform, read_lock, solved_lock_name
from tiering.settings import ServerSettings, load_server_settings

Report = Callable[[str, str], None]

PROGRESS = "servers"
NOTICE = "notice"
"""The message kind for a notice that should stay on the screen, unlike a progress message, which is replaced."""

FOLDER_LOCK = "lock.json"
"""The file in an offline download folder that lists the packages in that folder."""


@dataclass(frozen=True)
class InstallationCheck:
    """The result of checking an installation: how many files it has, and which were missing or changed."""

    directory: Path
    files: int
    damaged: list[str]
    repaired: bool


def install_servers(report: Report, without: Collection[str] = ()) -> Path:
    """Install the server programs from the lock file if necessary, and return their `bin` directory.

    `without` names programs that are not needed (`mongod`, `redis-server`); a later call adds them.
    Several threads and processes may call this at once, and any of them may be killed.

    Raises:
        Unavailable: the channel cannot be reached, or there are no packages for this machine.
        StackError: any other failure, such as a full disk or a damaged archive.
    """
    settings = load_server_settings()
    lock = _find_or_solve_lock(settings, report)
    prefix = cache.find_prefix(settings, lock)
    if prefix is None or not cache.is_complete(prefix, without):
        conda.require_rattler()
        machine.check_system(lock)
        prefix = prefix or cache.choose_cache(settings) / lock.digest
        with _lock_for_changes(prefix.parent, report) as lock_fd:
            if not cache.is_complete(prefix, without):
                _build_installation(
                    settings, lock, prefix, cache.find_absent_programs(prefix) & set(without), lock_fd, report
                )
    return prefix / "bin"


def verify_servers(report: Report, repair: bool = False) -> InstallationCheck:
    """Compare every installed file with its hash. With `repair`, replace the damaged ones; servers may be running.

    Raises:
        StackError: the servers are not installed, or the repair failed.
    """
    settings = load_server_settings()
    lock = cache.find_lock(settings)
    if lock is None or (prefix := cache.find_prefix(settings, lock)) is None:
        raise StackError(
            "verify",
            "servers",
            "the programs of the embedded servers are not installed",
            "Run `tiering servers install`.",
        )
    report(PROGRESS, f"verifying {prefix}")
    damaged_files = cache.find_damage(prefix)
    if damaged_files and repair:
        with _lock_for_changes(prefix.parent, report) as lock_fd:
            _build_installation(settings, lock, prefix, cache.find_absent_programs(prefix), lock_fd, report)
    return InstallationCheck(
        prefix, len(cache.read_manifest(prefix)), damaged_files, repaired=bool(damaged_files) and repair
    )


def download_to(folder: Path, report: Report) -> PackageLock:
    """Download the package archives into `folder` for an offline installation, and return their package list.

    Raises:
        StackError: they cannot be downloaded or written.
    """
    settings = load_server_settings()
    lock = _find_or_solve_lock(settings, report)
    with _lock_for_changes(folder, report, "Choose a writable folder with enough free space."):
        report(NOTICE, f"downloading {_describe_servers(lock)} to {folder}: {lock.size / 1e6:.0f} MB")
        lock = _fetch_archives(settings, lock, folder, report)
        (folder / FOLDER_LOCK).write_text(lock.text())
    return lock


def _find_or_solve_lock(settings: ServerSettings, report: Report) -> PackageLock:
    """Return the package lock, resolving the package versions first if no lock file exists.

    A newly resolved lock is saved, so that the versions stay fixed and no network is needed later.
    """
    if lock := cache.find_lock(settings):
        return lock
    platform = current_platform()
    if platform not in PLATFORMS:
        raise Unavailable("install", "servers", f"there are no packages for {platform}", machine.OWN_SERVERS)
    file = cache.choose_cache(settings) / solved_lock_name()
    with _lock_for_changes(file.parent, report):
        if file.exists():  # another process has solved it meanwhile
            return read_lock(file)
        if settings.servers_archives:
            lock = read_lock(settings.servers_archives.expanduser() / FOLDER_LOCK)
        else:
            report(NOTICE, f"{platform} is untested and has no lock file: solving {'; '.join(SPECS)} from conda-forge")
            lock = conda.solve(settings, platform)
        machine.check_system(lock)
        draft = file.with_suffix(".draft")
        draft.write_text(lock.text())
        cache.fingerprint(draft, flush=True)
        draft.replace(file)
    return lock


@contextmanager
def _lock_for_changes(directory: Path, report: Report, hint: str = cache.OTHER_DIRECTORY_HINT) -> Iterator[int]:
    """Lock an installation directory within the block, and convert file system errors to StackError."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with cache.lock_directory(directory, partial(report, PROGRESS, "waiting for another installation")) as lock_fd:
            yield lock_fd
    except OSError as exc:
        is_full = exc.errno in (errno.ENOSPC, errno.EDQUOT)
        cause = f"{exc.filename or directory}: {exc.strerror or exc}"
        raise StackError("install", "servers", cause, f"Free some disk space. Or: {hint}" if is_full else hint) from exc


def _build_installation(
    settings: ServerSettings, lock: PackageLock, prefix: Path, without: set[str], lock_fd: int, report: Report
) -> None:
    """Build the installation in the staging directory, then put it in place or update the existing one from it."""
    staging = prefix.with_name("staging")
    archives = settings.servers_archives or prefix.with_name("archives")
    shutil.rmtree(staging, ignore_errors=True)
    if cache.matches_fingerprint(
        prefix / cache.INSTALLED_LOCK, cache.read_manifest(prefix).get(cache.INSTALLED_LOCK, "")
    ):
        lock = read_lock(prefix / cache.INSTALLED_LOCK)  # a repair keeps the versions
    machine.check_prefix(prefix)
    selection = _without_programs(lock, without)
    machine.check_space(prefix.parent, selection.size * (machine.UNPACKED_RATIO + 1))
    if not prefix.exists() or cache.find_absent_programs(prefix) - without:
        megabytes = selection.size / 1e6
        sizes = f"{megabytes:.0f} MB of archives, about {megabytes * machine.UNPACKED_RATIO:.0f} MB on disk"
        report(NOTICE, f"installing {_describe_servers(selection)} from conda-forge into {prefix}: {sizes}")
    if settings.servers_archives:
        lock = _check_offline(lock, archives, report)
    else:
        archives.mkdir(exist_ok=True)
        lock = _fetch_archives(settings, lock, archives, report, without)
    report(PROGRESS, "unpacking")
    build_dir = staging / "prefix"
    try:
        build_dir.mkdir(parents=True)
        conda.unpack_packages(
            _without_programs(lock, without), archives.expanduser().absolute(), build_dir, prefix, lock_fd
        )
        (build_dir / cache.INSTALLED_LOCK).write_text(lock.text())
        cache.write_manifest(build_dir)
        if not cache.is_complete(build_dir, without):
            cause = f"the packages in the lock file do not contain all of {', '.join(cache.PROGRAMS)}"
            raise StackError("install", "servers", cause, "Create a lock file with `tiering servers lock FILE`.")
        _put_in_place(build_dir, prefix)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    report(PROGRESS, "installed")


def _without_programs(lock: PackageLock, programs: Collection[str]) -> PackageLock:
    names = {cache.OPTIONAL_PACKAGES[program] for program in programs}
    return replace(lock, packages=tuple(package for package in lock.packages if package.name not in names))


def _put_in_place(build_dir: Path, prefix: Path) -> None:
    """Move a finished build to `prefix`.

    If an installation exists there, replace only the files that differ, so that running servers keep working.
    """
    if not prefix.exists():
        build_dir.rename(prefix)
        return
    changed_files = [
        name
        for name, digest in cache.read_manifest(build_dir).items()
        if not cache.matches_fingerprint(prefix / name, digest)
    ]
    (prefix / cache.MANIFEST).unlink(missing_ok=True)
    for name in (*changed_files, cache.MANIFEST):
        (prefix / name).parent.mkdir(parents=True, exist_ok=True)
        os.replace(build_dir / name, prefix / name)


def _fetch_archives(
    settings: ServerSettings, lock: PackageLock, folder: Path, report: Report, without: Collection[str] = ()
) -> PackageLock:
    """Download the archives that are missing from `folder`, and return the package lock that was used.

    If the channel lacks a pinned package, the versions are resolved again and the new lock is returned.
    """
    from tiering.embedded.install.download import download, is_intact

    def fetch_missing(selection: PackageLock) -> None:
        if packages := [package for package in selection.packages if not is_intact(package, folder / package.archive)]:
            url = conda.channel_url(settings)
            download(packages, url, folder, settings.servers_timeout_seconds, partial(report, PROGRESS))

    try:
        fetch_missing(_without_programs(lock, without))
    except NotOnMirror as exc:
        report(NOTICE, f"{exc.subject}: {exc.cause}; solving within the same major versions")
        lock = conda.solve(settings, lock.platform)
        report(NOTICE, f"using {_describe_servers(lock)} instead of the locked packages, with the channel's own hashes")
        fetch_missing(_without_programs(lock, without))
    return lock


def _check_offline(lock: PackageLock, folder: Path, report: Report) -> PackageLock:
    """Verify the conda packages in a folder for offline installation, and return the lock file that they match.

    Normally that is `lock`. If the folder was filled with different packages, the folder's own lock file is returned.
    """
    from tiering.embedded.install.download import is_intact

    folder = folder.expanduser()
    if not all((folder / package.archive).exists() for package in lock.packages) and (folder / FOLDER_LOCK).exists():
        substitute = read_lock(folder / FOLDER_LOCK)
        if substitute != lock:
            machine.check_system(lock := substitute)
            report(NOTICE, f"{folder} holds other packages than the lock: using {_describe_servers(lock)}")
    for package in lock.packages:
        if not is_intact(package, file := folder / package.archive):
            hint = (
                "Fill the folder with `tiering servers install --download-to DIR`, or unset TIERING_SERVERS_ARCHIVES."
            )
            raise StackError("install", "servers", f"{file} is {'damaged' if file.exists() else 'missing'}", hint)
    return lock


def _describe_servers(lock: PackageLock) -> str:
    return ", ".join(f"{package.name} {package.version} (licence: {package.license})" for package in lock.servers)
