"""The record of one stack: ports, passwords, programs and processes. One JSON file, readable by its owner only."""

from __future__ import annotations

import base64
import contextlib
import fcntl
import json
import os
import re
import secrets
import threading
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from typing import Any

from tiering.embedded.errors import StackError
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import Process


class Origin(StrEnum):
    """Where a server program comes from."""

    CONDA = "conda-forge"
    WHEEL = "wheel"
    PATH = "PATH"


@dataclass(frozen=True)
class Program:
    """The server program that writes a data directory. Of an unrecorded one, `version` and `path` may be empty."""

    product: str
    version: tuple[int, ...]
    path: str
    origin: Origin

    def __str__(self) -> str:
        return f"{self.product} {'.'.join(map(str, self.version))}".strip()


class State:
    """Ports and passwords, chosen once and kept; processes, as last seen. Safe to use from several threads."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._file = directory / "stack.json"
        self._guard = threading.RLock()

    @contextlib.contextmanager
    def locked(self, name: str = "lock") -> Iterator[None]:
        """Hold the stack against another `up` or `down`; the lock goes away with the process that holds it."""
        with (self.directory / name).open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    def port(self, name: str, preferred: int | None = None) -> int:
        """Return the port of a server, choosing a free one the first time: the preferred one when it is free."""
        with self._guard:
            record = self._read()
            if name not in record["ports"]:
                record["ports"][name] = choose_port(set(record["ports"].values()), preferred)
                self._write(record)
            return int(record["ports"][name])

    def known_port(self, name: str) -> int | None:
        """Return the port of a server when one was chosen already."""
        with self._guard:
            port: int | None = self._read()["ports"].get(name)
            return port

    def drop_ports(self, *names: str) -> None:
        """Forget ports that another program has taken; the next call of `port` chooses new ones."""
        with self._guard:
            record = self._read()
            for name in names:
                record["ports"].pop(name, None)
            self._write(record)

    def secret(self, name: str) -> str:
        """Return a password, drawing it the first time."""
        with self._guard:
            record = self._read()
            if name not in record["secrets"]:
                record["secrets"][name] = secrets.token_urlsafe(18)
                self._write(record)
            return str(record["secrets"][name])

    def take_secrets(self, other: State) -> None:
        """Have the passwords of another stack, whose servers these are copies of; a new one replaces the former."""
        with other._guard:
            theirs = other._read()["secrets"]
        for name, value in theirs.items():
            with self._guard:
                record = self._read()
                known = record["secrets"].setdefault(name, value)
                self._write(record)
            if known != value:
                self.change_secret(name, value)

    def key(self, name: str) -> str:
        """Return 32 bytes in base64, drawing them the first time."""
        with self._guard:
            record = self._read()
            if name not in record["secrets"]:
                record["secrets"][name] = base64.b64encode(secrets.token_bytes(32)).decode()
                self._write(record)
            return str(record["secrets"][name])

    def change_secret(self, name: str, value: str = "") -> None:
        """Draw another password, or take the given one. The former stays known until `forget_former`.

        Called again before that, it changes nothing: a change that was cut off is carried on, not begun anew.
        """
        with self._guard:
            record = self._read()
            former = record.setdefault("former", {})
            if name not in former:
                former[name] = record["secrets"].get(name, "")
                record["secrets"][name] = value or secrets.token_urlsafe(18)
                record.setdefault("changed", {})[name] = datetime.now(UTC).isoformat(timespec="seconds")
                self._write(record)

    def former_secret(self, name: str) -> str | None:
        """Return what a server may still ask for, while a password is being changed."""
        with self._guard:
            former: str | None = self._read().get("former", {}).get(name)
            return former

    def forget_former(self, *names: str) -> None:
        """Note that servers and clients have the new passwords."""
        with self._guard:
            record = self._read()
            if any(name in record.get("former", {}) for name in names):
                record["former"] = {name: old for name, old in record["former"].items() if name not in names}
                self._write(record)

    def changed_at(self, name: str) -> str | None:
        """Say when a password was last changed; None: it is the first."""
        with self._guard:
            at: str | None = self._read().get("changed", {}).get(name)
            return at

    def program(self, service: str) -> Program | None:
        """Return the program that writes a service's directory; None if it has not been recorded yet."""
        with self._guard:
            found = self._read().get("programs", {}).get(service)
        if found is None:
            return None
        return Program(found["product"], tuple(found["version"]), found["path"], Origin(found["origin"]))

    def record_program(self, service: str, program: Program) -> None:
        """Record the program that writes a service's directory from now on."""
        with self._guard:
            record = self._read()
            record.setdefault("programs", {})[service] = asdict(program)
            self._write(record)

    def process(self, name: str) -> Process | None:
        """Return the process last started under this name; it may have ended since."""
        with self._guard:
            found = self._read()["processes"].get(name)
            return Process(**found) if found else None

    def processes(self) -> dict[str, Process]:
        """Return every recorded process by name."""
        with self._guard:
            return {name: Process(**found) for name, found in self._read()["processes"].items()}

    def record_process(self, name: str, process: Process | None) -> None:
        """Remember (or, with None, forget) the process of a name."""
        with self._guard:
            record = self._read()
            if process is None:
                record["processes"].pop(name, None)
            else:
                record["processes"][name] = {"pid": process.pid, "started": process.started}
            self._write(record)

    def _read(self) -> dict[str, Any]:
        try:
            record: dict[str, Any] = json.loads(self._file.read_text())
        except FileNotFoundError:
            return {"ports": {}, "secrets": {}, "processes": {}}
        return record

    def _write(self, record: dict[str, Any]) -> None:
        write_private(self._file, json.dumps(record, indent=1) + "\n")


def write_private(path: Path, text: str) -> None:
    """Replace a file in one step, readable by its owner only from its first byte on."""
    new = path.with_name(f"{path.name}.new")
    new.unlink(missing_ok=True)
    with open(new, "w", opener=lambda name, flags: os.open(name, flags | os.O_EXCL, 0o600)) as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    new.replace(path)


def env_line(name: str, value: str) -> str:
    """Write a line of `.env` that a shell (`set -a; . ./.env`) and python-dotenv read as the same value.

    Raises:
        StackError: no way of quoting reads the same in both.
    """
    if re.fullmatch(r"[\w@%+=:,./-]*", value, re.ASCII):
        return f"{name}={value}"
    # Between single quotes the one undoes backslashes before quotes and backslashes, and puts variables in.
    if not re.search(r"'|\\\\|\\$|\$\{|\n", value):
        return f"{name}='{value}'"
    if not re.search(r"[$`\n]", value):
        return f'{name}="' + re.sub(r'(["\\])', r"\\\1", value) + '"'
    cause = "its value has a quote beside a dollar sign, which shells and readers of .env take differently"
    raise StackError("write", name, cause, "Give the project's folder a plainer name.")
