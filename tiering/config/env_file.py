"""Read and save the variables in the `.env` file, and detect when the file changes."""

from __future__ import annotations

import functools
import io
import os
import re
import shlex
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from dotenv import dotenv_values
from dotenv.parser import parse_stream
from pydantic import BaseModel, SecretStr

from tiering.config import prefect_api
from tiering.config.git_ignore import keep_out_of_git
from tiering.errors import SettingsError
from tiering.model.secret import LiveSecret
from tiering.process.files import give_to_project_owner, replace_file, sync_directory

_SECRET = re.compile(r"^\w*(KEY|LOGIN|AUTH|TOKEN|PASSWORD|CONNECTION_STRING|NOTIFY|PING)\w*=|://[^/]*:[^/]*@|password=")
"""Matches a line of `.env` whose name or URL shows that it has a secret."""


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
        """Return all non-empty variables in the `.env` file, rereading the file if it has changed.

        Raises:
            SettingsError: The file exists, and this account has never been able to read it.
        """
        try:
            status = self.file.stat()
            if self.seen != (version := (status.st_ino, status.st_mtime_ns)):
                lines = dotenv_values(self.file, encoding="utf-8")
                self.values = {key.upper(): value for key, value in lines.items() if value}
                self.seen = version
        except PermissionError:
            if self.seen == (0, 0) and os.path.exists(self.file):
                hint = f"Run the command as the file's owner, or run `sudo chown $USER {shlex.quote(str(self.file))}`."
                raise SettingsError("read", str(self.file), "this account may not read the file", hint) from None
        except OSError, UnicodeDecodeError:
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


def with_live_secrets[Model: BaseModel](settings: Model, lines: EnvFile, environment: Mapping[str, str]) -> Model:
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


def format_env_line(name: str, value: str) -> str | None:
    """Format a line of `.env` that a shell and python-dotenv read alike, or return None if no quoting achieves that."""
    if re.fullmatch(r"[\w@%+=:,./-]*", value, re.ASCII):
        return f"{name}={value}"
    # Unlike a shell, python-dotenv processes escapes and expands ${…} between single quotes.
    if not re.search(r"'|\\\\|\\$|\$\{|\n", value):
        return f"{name}='{value}'"
    if not re.search(r"[$`\n]", value):
        return f'{name}="' + re.sub(r'(["\\])', r"\\\1", value) + '"'
    return None


def save_variables(file: Path, variables: Mapping[str, str]) -> None:
    """Set variables in a `.env` file, and keep its other lines. Only its owner can read a file of Tiering's own.

    Raises:
        SettingsError: The file cannot be read or written, a value cannot be quoted, or a secret would not be private.
    """
    new_lines = []
    for name, value in variables.items():
        new_line = format_env_line(name, value)
        if new_line is None:
            cause = "the value combines quotes or backslashes with a dollar sign, which `.env` cannot hold"
            raise SettingsError("save", name, cause, "Export the variable instead, and try again.")
        new_lines.append(f"{new_line}\n")
    target = file.resolve()  # `.env` is often a link to a file that several projects share
    try:
        old_text = target.read_bytes().decode() if target.exists() else ""
        entries = list(parse_stream(io.StringIO(old_text)))
        text = "".join(entry.original.string for entry in entries if (entry.key or "").upper() not in variables)
        if text and not text.endswith("\n"):
            text += "\n"
        names = [entry.key.upper() for entry in entries if entry.key]
        # An application reads the file too, maybe as another user.
        is_shared = not all(name.startswith(("TIERING_", "PREFECT_")) for name in names)
        has_secret = any(map(_SECRET.search, new_lines))
        if has_secret and is_shared and target.stat().st_mode & stat.S_IROTH:
            hint = f"Run `chmod 600 {shlex.quote(str(file))}`, or use 640 if your application reads it through a group."
            raise SettingsError("save a secret in", str(file), "every account can read the file", hint)
        write_env_file(target, text + "".join(new_lines), has_new_secret=has_secret, keeps_mode=is_shared)
    except UnicodeDecodeError:
        raise SettingsError("read", str(file), "the file is not UTF-8", "Save it as UTF-8, and try again.") from None
    except OSError as exc:
        hint = f"Run the command in a directory that you can write to, or export {' and '.join(variables)} yourself."
        raise SettingsError("write", str(file), exc.strerror or "failed", hint) from None


def write_env_file(file: Path, text: str, *, has_new_secret: bool = True, keeps_mode: bool = False) -> None:
    """Replace a `.env` file with one that has the same owner, that only the owner can read, and that Git ignores.

    Raises:
        SettingsError: Git tracks the file.
        OSError: The file cannot be written.
    """
    if has_new_secret:
        keep_out_of_git(file)
    with replace_file(file) as stream:
        give_to_project_owner(Path(stream.name), file)
        if keeps_mode:
            _copy_permissions(file, stream.fileno())
        stream.write(text.encode())
    sync_directory(file.parent)


def _copy_permissions(file: Path, descriptor: int) -> None:
    before = file.stat()
    os.fchown(descriptor, before.st_uid, before.st_gid)
    os.fchmod(descriptor, before.st_mode & 0o777)
