"""Read the environment variables in the `.env` file for Tiering's settings, and detect when the file changes."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from dotenv import dotenv_values
from pydantic import BaseModel, SecretStr

from tiering.config import prefect_api
from tiering.model.secret import LiveSecret

Model = TypeVar("Model", bound=BaseModel)


@dataclass(eq=False)
class EnvFile:
    """The values of `.env`, reloaded when the file changes. If it cannot be read, the previous values stay."""

    file: Path
    values: dict[str, str] = field(default_factory=dict, repr=False)
    seen: tuple[int, int] = (0, 0)

    def read(self, name: str, default: str) -> str:
        """Return the current value of a variable in the `.env` file, or `default` if the file does not set it."""
        return self.read_all().get(name, default)

    def read_all(self) -> dict[str, str]:
        """Return all non-empty variables in the `.env` file, rereading the file if it has changed."""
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
    """Return a cached EnvFile for a `.env` file. A new one is created when the file or the environment changes.

    The environment matters because values in the file can refer to environment variables.
    """
    try:
        version = (file.stat().st_mtime_ns, file.read_bytes()) if file.exists() else None
    except OSError:
        return EnvFile(file.absolute())
    return _cached_env_file(file.absolute(), version, frozenset(environment.items()))


@functools.lru_cache(maxsize=16)
def _cached_env_file(file: Path, *_: object) -> EnvFile:
    return EnvFile(file)


def with_live_secrets(settings: Model, lines: EnvFile, environment: Mapping[str, str]) -> Model:
    """Return a copy of `settings` whose secrets are reread from `.env` when they are used.

    Passwords can then be rotated while the program runs. Secrets that are set in the environment are not reread.
    """

    def read(name: str, before: str) -> str:
        value = lines.read(name, before)
        return before if prefect_api.is_reference(value) else value

    exported_names = {name.upper() for name in environment}
    live_secrets: dict[str, SecretStr] = {}
    for key in settings.model_fields_set:
        value = getattr(settings, key)
        name = f"TIERING_{key.upper()}"
        if isinstance(value, SecretStr) and name not in exported_names:
            live_secrets[key] = LiveSecret(functools.partial(read, name, value.get_secret_value()))
    return settings.model_copy(update=live_secrets)
