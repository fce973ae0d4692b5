"""Install, verify and repair the locked servers. An installation is built aside and appears by one rename."""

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
from tiering.embedded.install.lock import PackageLock, current_platform, find_lock, read_lock
from tiering.settings import ServerSettings, load_server_settings

Report = Callable[[str, str], None]

PROGRESS, NOTICE = "servers", "notice"
"""The first argument of `report`. A progress message replaces the previous one; a notice should stay visible."""

FOLDER_LOCK = "lock.json"
"""In an offline folder: the packages that it holds."""


@dataclass(frozen=True)
class InstallationCheck:
    """The result of checking an installation: how many files it has, and which were missing or changed."""

    directory: Path
    files: int
    damaged: list[str]
    repaired: bool


def install(report: Report, without: Collection[str] = ()) -> Path:
    """Install the locked servers unless they are installed; return their `bin` directory.

    `without` names programs that are not needed (`mongod`, `redis-server`); a later call adds them.
    Several threads and processes may call this at once, and any of them may be killed.

    Raises:
        Unavailable: the channel cannot be reached, or there are no packages for this machine.
        StackError: any other failure, such as a full disk or a damaged archive.
    """
    settings = load_server_settings()
    lock = _require_lock(settings)
    prefix = cache.find_prefix(settings, lock)
    if prefix is None or not cache.is_complete(prefix, without):
        conda.require_rattler()
        machine.check_system(lock)
        prefix = prefix or cache.choose_cache(settings) / lock.digest
        with _changing(prefix.parent, report) as held:
            if not cache.is_complete(prefix, without):
                _build(settings, lock, prefix, cache.find_absent(prefix) & set(without), held, report)
    return prefix / "bin"


def verify(report: Report, repair: bool = False) -> InstallationCheck:
    """Compare every installed file with its hash. With `repair`, replace the damaged ones; servers may be running.

    Raises:
        StackError: the servers are not installed, or the repair failed.
    """
    settings = load_server_settings()
    lock = _require_lock(settings)
    if (prefix := cache.find_prefix(settings, lock)) is None:
        raise StackError("verify", "servers", "they are not installed", "Run `tiering servers install`.")
    report(PROGRESS, f"verifying {prefix}")
    damaged = cache.find_damage(prefix)
    if damaged and repair:
        with _changing(prefix.parent, report) as held:
            _build(settings, lock, prefix, cache.find_absent(prefix), held, report)
    return InstallationCheck(prefix, len(cache.read_manifest(prefix)), damaged, repaired=bool(damaged) and repair)


def download_to(folder: Path, report: Report) -> PackageLock:
    """Fill a folder with the archives that a machine without network needs; return what it now holds.

    Raises:
        StackError: they cannot be downloaded or written.
    """
    settings = load_server_settings()
    lock = _require_lock(settings)
    with _changing(folder, report, "Choose a writable folder with enough free space."):
        report(NOTICE, f"downloading {_describe(lock)} to {folder}: {lock.size / 1e6:.0f} MB")
        lock = _fetch(settings, lock, folder, report)
        (folder / FOLDER_LOCK).write_text(lock.text())
    return lock


def _require_lock(settings: ServerSettings) -> PackageLock:
    if (lock := find_lock(settings)) is None:
        hint = f"Run `tiering servers lock FILE` and set TIERING_SERVERS_LOCK to that file. Or: {machine.OWN_SERVERS}"
        raise Unavailable("install", "servers", f"there is no lock for {current_platform()}", hint)
    return lock


@contextmanager
def _changing(directory: Path, report: Report, hint: str = cache.ELSEWHERE) -> Iterator[int]:
    """Hold a directory's file lock, and turn failures of the file system into our error."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with cache.locked(directory, partial(report, PROGRESS, "waiting for another installation")) as held:
            yield held
    except OSError as exc:
        is_full = exc.errno in (errno.ENOSPC, errno.EDQUOT)
        cause = f"{exc.filename or directory}: {exc.strerror or exc}"
        raise StackError("install", "servers", cause, f"Free some disk space. Or: {hint}" if is_full else hint) from exc


def _build(
    settings: ServerSettings, lock: PackageLock, prefix: Path, without: set[str], held: int, report: Report
) -> None:
    """Build the installation in the staging directory, then put it in place or update the existing one from it."""
    staging, archives = prefix.with_name("staging"), settings.servers_archives or prefix.with_name("archives")
    shutil.rmtree(staging, ignore_errors=True)
    if cache.matches(prefix / cache.INSTALLED_LOCK, cache.read_manifest(prefix).get(cache.INSTALLED_LOCK, "")):
        lock = read_lock(prefix / cache.INSTALLED_LOCK)  # a repair keeps the versions
    machine.check_prefix(prefix)
    wanted = _leave_out(lock, without)
    machine.check_space(prefix.parent, wanted.size * (machine.UNPACKED_RATIO + 1))
    if not prefix.exists() or cache.find_absent(prefix) - without:
        megabytes = wanted.size / 1e6
        sizes = f"{megabytes:.0f} MB of archives, about {megabytes * machine.UNPACKED_RATIO:.0f} MB on disk"
        report(NOTICE, f"installing {_describe(wanted)} from conda-forge into {prefix}: {sizes}")
    if settings.servers_archives:
        lock = _check_offline(lock, archives, report)
    else:
        archives.mkdir(exist_ok=True)
        lock = _fetch(settings, lock, archives, report, without)
    report(PROGRESS, "unpacking")
    built = staging / "prefix"
    try:
        built.mkdir(parents=True)
        conda.link(_leave_out(lock, without), archives.expanduser().absolute(), built, prefix, held)
        (built / cache.INSTALLED_LOCK).write_text(lock.text())
        cache.write_manifest(built)
        if not cache.is_complete(built, without):
            cause = f"the lock's packages do not contain all of {', '.join(cache.PROGRAMS)}"
            raise StackError("install", "servers", cause, "Create a lock with `tiering servers lock`.")
        _put_in_place(built, prefix)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    report(PROGRESS, "installed")


def _leave_out(lock: PackageLock, programs: Collection[str]) -> PackageLock:
    names = {cache.OPTIONAL_PACKAGES[program] for program in programs}
    return replace(lock, packages=tuple(package for package in lock.packages if package.name not in names))


def _put_in_place(built: Path, prefix: Path) -> None:
    """Rename a new installation. In an existing one, replace each differing file, so that running servers go on."""
    if not prefix.exists():
        built.rename(prefix)
        return
    differing = [
        name for name, digest in cache.read_manifest(built).items() if not cache.matches(prefix / name, digest)
    ]
    (prefix / cache.MANIFEST).unlink(missing_ok=True)
    for name in (*differing, cache.MANIFEST):
        (prefix / name).parent.mkdir(parents=True, exist_ok=True)
        os.replace(built / name, prefix / name)


def _fetch(
    settings: ServerSettings, lock: PackageLock, folder: Path, report: Report, without: Collection[str] = ()
) -> PackageLock:
    """Download what the folder lacks; return the lock, or its substitute if the channel lacks a locked file."""
    from tiering.embedded.install.download import download, is_intact

    def fetch_missing(wanted: PackageLock) -> None:
        if missing := [package for package in wanted.packages if not is_intact(package, folder / package.archive)]:
            url = conda.channel_url(settings)
            download(missing, url, folder, settings.servers_timeout_seconds, partial(report, PROGRESS))

    try:
        fetch_missing(_leave_out(lock, without))
    except NotOnMirror as exc:
        report(NOTICE, f"{exc.subject}: {exc.cause}; solving within the same major versions")
        lock = conda.solve(settings, lock.platform)
        report(NOTICE, f"using {_describe(lock)} instead of the locked packages, with the channel's own hashes")
        fetch_missing(_leave_out(lock, without))
    return lock


def _check_offline(lock: PackageLock, folder: Path, report: Report) -> PackageLock:
    """Check the archives of an offline folder; return the lock, or the substitute that was downloaded into it."""
    from tiering.embedded.install.download import is_intact

    folder = folder.expanduser()
    if not all((folder / package.archive).exists() for package in lock.packages) and (folder / FOLDER_LOCK).exists():
        substitute = read_lock(folder / FOLDER_LOCK)
        if substitute != lock:
            machine.check_system(lock := substitute)
            report(NOTICE, f"{folder} holds other packages than the lock: using {_describe(lock)}")
    for package in lock.packages:
        if not is_intact(package, file := folder / package.archive):
            hint = (
                "Fill the folder with `tiering servers install --download-to DIR`, or unset TIERING_SERVERS_ARCHIVES."
            )
            raise StackError("install", "servers", f"{file} is {'damaged' if file.exists() else 'missing'}", hint)
    return lock


def _describe(lock: PackageLock) -> str:
    return ", ".join(f"{package.name} {package.version} (licence: {package.license})" for package in lock.servers)
