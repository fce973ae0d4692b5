"""Resolve conda package versions and unpack the packages, using py-rattler in a child process.

Downloading the packages is left to download.py.
"""

from __future__ import annotations

import importlib.util
import json
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from importlib import metadata
from pathlib import Path
from typing import Any

from tiering.embedded.errors import StackError, Unavailable
from tiering.embedded.install.lock import OPTIONAL_SPECS, SPECS, PackageLock
from tiering.settings import ServerSettings

CAUSE_CHARACTERS_MAX = 400
OTHER_SOURCE_HINT = (
    "Set TIERING_SERVERS_MIRROR to a reachable mirror of conda-forge, or TIERING_SERVERS_ARCHIVES to a folder "
    "made with `tiering servers install --download-to DIR`."
)


def pip_command(extra: str) -> str:
    """Return the pip command that installs the dependencies of one of Tiering's optional extras."""
    wheels = [text.split(";")[0].strip() for text in metadata.requires("tiering") or [] if f'"{extra}"' in text]
    return shlex.join([sys.executable, "-m", "pip", "install", *wheels])


def require_rattler() -> None:
    """Raise Unavailable unless py-rattler, the library that installs conda packages, is installed."""
    if importlib.util.find_spec("rattler") is None:
        hint = f"Install the extra `embedded`: {pip_command('embedded')}"
        raise Unavailable("install", "servers", "the Python package py-rattler is not installed", hint)


def channel_url(settings: ServerSettings) -> str:
    """Return the URL of the configured mirror, or else of conda-forge. It may contain a password."""
    mirror = settings.servers_mirror
    return (mirror.get_secret_value() if mirror else _run_rattler("address")).rstrip("/")


def solve(settings: ServerSettings, platform: str) -> PackageLock:
    """Choose the newest server packages on the conda channel that are within the supported major versions.

    Raises:
        Unavailable: the channel cannot be reached, or has no such packages.
    """
    url = channel_url(settings)
    timeout = 10 * settings.servers_timeout_seconds  # here it limits a whole request
    with tempfile.TemporaryDirectory(prefix="tiering-solve-") as cache:
        request = {"platform": platform, "specs": SPECS, "optional": OPTIONAL_SPECS, "cache": cache, "timeout": timeout}
        try:
            return PackageLock.parse(_run_rattler("solve", (), url=url, **request))
        except StackError as exc:
            raise Unavailable("solve", f"{'; '.join(SPECS)} for {platform}", exc.cause, OTHER_SOURCE_HINT) from None


def unpack_packages(lock: PackageLock, archives: Path, target: Path, prefix: Path, lock_fd: int) -> None:
    """Unpack verified archives into `target`, which the caller then renames to `prefix`.

    The child inherits the file lock `lock_fd`: if the caller is killed, the next installer waits for the child.
    """
    paths = {"archives": archives, "target": target, "prefix": prefix, "cache": target.with_name("unpacked")}
    _run_rattler("link", [lock_fd], packages=[asdict(package) for package in lock.packages], **paths)


def _run_rattler(action: str, descriptors: Sequence[int] = (), **request: Any) -> Any:
    require_rattler()
    result = subprocess.run(
        [sys.executable, "-P", str(Path(__file__).with_name("child.py")), action],
        input=json.dumps(request, default=str),
        capture_output=True,
        text=True,
        errors="replace",
        pass_fds=descriptors,
        check=False,
    )
    if result.returncode == 0:
        return json.loads(result.stdout)
    message = re.split(r"^[\w.]+(?:Error|Exception): ", result.stderr, flags=re.MULTILINE)[-1]
    # A mirror's URL may contain a password or a token.
    cause = " ".join(re.sub(r"https?://\S+", "the channel", message).split())[-CAUSE_CHARACTERS_MAX:]
    hint = "Check the free disk space in the cache (TIERING_SERVERS_DIR), then run `tiering servers install`."
    raise StackError("install", "servers", cause or f"py-rattler ended with status {result.returncode}", hint)
