"""Lock files, which pin the exact conda packages and hashes of the embedded servers for one platform.

A lock file does not say from which host to download them.
"""

from __future__ import annotations

import hashlib
import json
import platform
import re
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from tiering.embedded.errors import StackError

LOCKS = Path(__file__).with_name("locks")

PLATFORMS = ("linux-64", "linux-aarch64", "osx-64", "osx-arm64")

SPECS = ("postgresql 18.*", "redis-server >=8.2,<9", "mongodb 8.0.*")
"""The server versions that can open existing data directories. For MongoDB, 8.0 and 8.3 are different major
versions.
"""

OPTIONAL_SPECS = ("pgvector",)
"""Packages installed only if the channel offers them. A restored database may use `vector`."""

ARCHIVE = re.compile(r"[\w-]+/(?P<name>\w[\w.+-]*)-(?P<version>[\w.+!]+)-[\w.+]+\.(conda|tar\.bz2)")


@dataclass(frozen=True)
class LockedPackage:
    """One conda package in a lock file. `file` is its path in the channel, such as
    `linux-64/zstd-1.5.7-hb78ec9c_7.conda`.
    """

    file: str
    sha256: str
    size: int
    license: str

    def __post_init__(self) -> None:
        if not (ARCHIVE.fullmatch(self.file) and re.fullmatch("[0-9a-f]{64}", self.sha256) and self.size > 0):
            raise ValueError(f"{self.file} is not a conda package with a SHA-256 and a size")

    @property
    def archive(self) -> str:
        """The archive's file name."""
        return self.file.partition("/")[2]

    @property
    def name(self) -> str:
        """The package's name."""
        return self.archive.rsplit("-", 2)[0]

    @property
    def version(self) -> str:
        """The package's version."""
        return self.archive.rsplit("-", 2)[1]


@dataclass(frozen=True)
class PackageLock:
    """The pinned conda packages of the servers for one platform.

    `glibc` is the oldest glibc version that they run on, or empty if they do not need glibc.
    """

    platform: str
    glibc: str
    packages: tuple[LockedPackage, ...]

    @classmethod
    def parse(cls, document: dict[str, Any]) -> PackageLock:
        """Parse the JSON contents of a package lock file."""
        return cls(
            document["platform"], document["glibc"], tuple(LockedPackage(**entry) for entry in document["packages"])
        )

    @property
    def digest(self) -> str:
        """A short hash of all packages, used as the name of their installation directory."""
        return hashlib.sha256("".join(package.sha256 for package in self.packages).encode()).hexdigest()[:12]

    @property
    def size(self) -> int:
        """The total size of the packages to download, in bytes."""
        return sum(package.size for package in self.packages)

    @property
    def servers(self) -> list[LockedPackage]:
        """The packages that were requested, without their dependencies."""
        names = [spec.split()[0] for spec in (*SPECS, *OPTIONAL_SPECS)]
        return [package for name in names for package in self.packages if package.name == name]

    def text(self) -> str:
        """Format the lock as JSON, one package per line."""
        packages = ",\n".join(json.dumps(asdict(package)) for package in self.packages)
        return f'{{"platform": "{self.platform}", "glibc": "{self.glibc}", "packages": [\n{packages}\n]}}\n'


def current_platform() -> str:
    """Return conda's name for this machine's platform, such as `linux-64` or `osx-arm64`."""
    machine = platform.machine().lower()
    return f"{'osx' if sys.platform == 'darwin' else sys.platform}-{'64' if machine == 'x86_64' else machine}"


def solved_lock_name() -> str:
    """Return the file name for a lock that was generated on this machine.

    The name depends on `SPECS`, so a release with other version requirements generates a new lock.
    """
    return f"{current_platform()}-{hashlib.sha256(' '.join(SPECS).encode()).hexdigest()[:8]}.json"


def read_lock(file: Path) -> PackageLock:
    """Read a lock file.

    Raises:
        StackError: it is missing or malformed.
    """
    try:
        return PackageLock.parse(json.loads(file.read_bytes()))
    except (OSError, ValueError, TypeError, KeyError) as exc:
        cause = exc.strerror if isinstance(exc, OSError) else f"the file is not a lock file of server packages ({exc})"
        raise StackError("read", str(file), str(cause), "Create a lock file with `tiering servers lock FILE`.") from exc
