"""Read `.env` for `settings.py`, and notice when it changes."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from dotenv import dotenv_values


@dataclass(eq=False)
class EnvFile:
    """The values of `.env`, reloaded when the file changes. If it cannot be read, the previous values stay."""

    file: Path
    values: dict[str, str] = field(default_factory=dict, repr=False)
    seen: tuple[int, int] = (0, 0)

    def read(self, name: str, default: str) -> str:
        """Return a variable's current value, or `default` if the file does not set it."""
        return self.read_all().get(name, default)

    def read_all(self) -> dict[str, str]:
        """Return the current values that are not empty."""
        try:
            stat = self.file.stat()
            if self.seen != (version := (stat.st_ino, stat.st_mtime_ns)):
                lines = dotenv_values(self.file, encoding="utf-8")
                self.values = {key.upper(): value for key, value in lines.items() if value}
                self.seen = version
        except (OSError, UnicodeDecodeError):
            pass
        return self.values


def shared_env_file(file: Path, environment: Mapping[str, str]) -> EnvFile:
    """Return the same object while the file and the environment, which it can quote, are the same."""
    try:
        version = (file.stat().st_mtime_ns, file.read_bytes()) if file.exists() else None
    except OSError:
        return EnvFile(file.absolute())
    return _cached_env_file(file.absolute(), version, frozenset(environment.items()))


@functools.lru_cache(maxsize=16)
def _cached_env_file(file: Path, *_: object) -> EnvFile:
    return EnvFile(file)
