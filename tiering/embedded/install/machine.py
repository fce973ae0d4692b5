"""Check that this machine can store and run the embedded servers' programs, before they are downloaded."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from pathlib import Path

from tiering.embedded.errors import StackError, Unavailable
from tiering.embedded.install.lock import PackageLock, current_platform

PREFIX_BYTES_MAX = 200
"""conda packages reserve 255 bytes for the installation's path in their programs."""

UNPACKED_RATIO = 5
"""The assumed ratio of installed size to download size.

The measured ratio is 4.3, but files that contain the installation path temporarily exist twice.
"""

OWN_SERVERS = "Put PostgreSQL 17+, Redis 8+ and MongoDB 6+ on PATH, or set TIERING_*_URL to servers of your own."


def check_cpu(cpuinfo: Path = Path("/proc/cpuinfo")) -> None:
    """Check that MongoDB can run here: on x86-64 it needs AVX. The other servers do not.

    Raises:
        StackError: the CPU has no AVX.
    """
    flags = None
    with contextlib.suppress(OSError):
        flags = re.search(r"^flags\s*:(.*)$", cpuinfo.read_text(), re.MULTILINE)  # only x86 has this line
    if flags and "avx" not in flags[1].split():
        hint = (
            "In a virtual machine, select the CPU type `host`; otherwise set TIERING_HOT_MONGO_URL to a MongoDB "
            "on another machine."
        )
        raise StackError("start", "MongoDB", "this CPU has no AVX instructions, which mongod requires", hint)


def check_system(lock: PackageLock) -> None:
    """Raise Unavailable if the locked packages cannot run on this machine's platform or C library."""
    if lock.platform != current_platform():
        cause = f"the package lock file is for {lock.platform}, but this machine is {current_platform()}"
        raise Unavailable("install", "servers", cause, "Set TIERING_SERVERS_LOCK to a lock file for this platform.")
    libc_version = ""
    with contextlib.suppress(OSError, ValueError):
        libc_version = os.confstr("CS_GNU_LIBC_VERSION") or ""
    if _version_parts(libc_version) < _version_parts(lock.glibc):
        cause = (
            f"the server programs need glibc {lock.glibc} or later, and this system has "
            f"{libc_version or 'another C library'}"
        )
        raise Unavailable("install", "servers", cause, OWN_SERVERS)


def check_prefix(prefix: Path) -> None:
    """Check that programs can be installed in this directory and run from it.

    Raises:
        StackError: the path is too long, or its file system is mounted `noexec`.
    """
    if (length := len(os.fsencode(prefix))) > PREFIX_BYTES_MAX:
        cause = f"the path {prefix} has {length} bytes, and the limit is {PREFIX_BYTES_MAX}"
        raise StackError("install", "servers", cause, "Set TIERING_SERVERS_DIR to a shorter path.")
    if os.statvfs(prefix.parent).f_flag & getattr(os, "ST_NOEXEC", 0):
        cause = f"{prefix.parent} is on a file system that is mounted noexec"
        raise StackError(
            "install",
            "servers",
            cause,
            "Set TIERING_SERVERS_DIR to a directory on a file system that allows running programs.",
        )


def check_space(directory: Path, needed_bytes: int) -> None:
    """Raise StackError if the directory's disk has less than `needed_bytes` of free space."""
    if (free_bytes := shutil.disk_usage(directory).free) < needed_bytes:
        free_mb = free_bytes / 1e6
        needed_mb = needed_bytes / 1e6
        cause = f"{directory} has {free_mb:,.0f} MB of free disk space, and {needed_mb:,.0f} MB are needed"
        raise StackError("install", "servers", cause, "Free some space, or set TIERING_SERVERS_DIR to another disk.")


def _version_parts(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
