"""Save the ports, passwords, programs and processes of the embedded servers in the file stack.json.

Only the file's owner can read it.
"""

from __future__ import annotations

import base64
import contextlib
import json
import locale
import logging
import secrets
import threading
from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from typing import Any

from tiering.config.env_file import format_env_line
from tiering.embedded.errors import StackError
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ProcessIdentity, is_running
from tiering.process.files import replace_file, try_lock
from tiering.process.waiting import wait_while

log = logging.getLogger(__name__)

LOCK_POLL_SECONDS = 0.05
LOCK_QUIET_SECONDS = 5.0
LOCK_SECONDS_MAX = 1800.0


class ProgramOrigin(StrEnum):
    """Where a server program comes from."""

    CONDA = "conda-forge"
    WHEEL = "wheel"
    PATH = "PATH"


@dataclass(frozen=True)
class ServerProgram:
    """The server program that writes a data directory. `version` and `path` may be empty if it was not recorded."""

    product: str
    version: tuple[int, ...]
    path: str
    origin: ProgramOrigin

    def __str__(self) -> str:
        return f"{self.product} {'.'.join(map(str, self.version))}".strip()


class StackState:
    """Thread-safe access to stack.json. Ports and passwords are chosen on first use and then kept."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._file = directory / "stack.json"
        self._mutex = threading.RLock()

    @contextlib.contextmanager
    def hold_lock(self, name: str = "lock") -> Iterator[None]:
        """Hold a file lock within the block, so that two commands cannot start or stop the servers at the same time.

        The lock is released if the process dies.

        Raises:
            StackError: Another process has held the lock for too long.
        """
        path = self.directory / name
        with path.open("w") as file:
            if wait_while(lambda: not try_lock(file), LOCK_QUIET_SECONDS, LOCK_POLL_SECONDS):
                log.warning("waiting for another command that is starting or stopping servers in %s", path.parent)
                if wait_while(lambda: not try_lock(file), LOCK_SECONDS_MAX - LOCK_QUIET_SECONDS, LOCK_POLL_SECONDS):
                    minutes = LOCK_SECONDS_MAX / 60
                    cause = f"another command has been starting or stopping servers for {minutes:.0f} minutes"
                    raise StackError("lock", str(path), cause, "Wait for that command, or end it.")
            yield

    def is_locked(self) -> bool:
        """Return whether any of the stack's lock files is held. The holder may have stopped a process on purpose."""
        for path in self.directory.glob("*lock"):
            with path.open() as file:
                if not try_lock(file):
                    return True
        return False

    def port(self, name: str, preferred: int | None = None) -> int:
        """Return a server's port. The first call chooses a free one, the preferred one if possible."""
        with self._edit_section("ports") as ports:
            if name not in ports:
                ports[name] = choose_port(set(ports.values()), preferred)
            return int(ports[name])

    def known_port(self, name: str) -> int | None:
        """Return a server's port, or None if none has been chosen."""
        return self._read("ports").get(name)

    def drop_ports(self, *names: str) -> None:
        """Forget ports, so that the next call of `port` chooses new ones."""
        self._drop("ports", *names)

    def secret(self, name: str) -> str:
        """Return a password; the first call generates it."""
        with self._edit_section("secrets") as passwords:
            return str(passwords.setdefault(name, secrets.token_urlsafe(18)))

    def key(self, name: str) -> str:
        """Return a 32-byte key in base64; the first call generates it."""
        with self._edit_section("secrets") as passwords:
            return str(passwords.setdefault(name, generate_key()))

    def copy_secrets(self, other: StackState) -> None:
        """Copy the passwords from the primary region's servers, which these servers replicate.

        If a password differs from the current password, start a rotation to it.
        """
        for name, value in other._read("secrets").items():
            with self._edit_section("secrets") as passwords:
                is_same = passwords.setdefault(name, value) == value
            if not is_same:
                self.change_secret(name, value)

    def adopt(self, passwords: Mapping[str, str], names: Mapping[str, str]) -> None:
        """Reuse the passwords, database names and bucket names of a lost installation, when it is rebuilt from
        backups.
        """
        for section, values in (("secrets", passwords), ("names", names)):
            with self._edit_section(section) as entries:
                entries.update(values)

    def name(self, key: str, default: str) -> str:
        """Return the saved database or bucket name for `key`, such as "hot_pg", or else `default`.

        Names are saved only when an installation is rebuilt from backups.
        """
        return str(self._read("names").get(key, default))

    def change_secret(self, name: str, value: str = "") -> None:
        """Start changing the password `name` to `value`, or to a generated password if no value is given.

        The old password is kept until `forget_former_secrets` is called. Until then, further calls change nothing, so
        an interrupted change resumes with the same new password.
        """
        with self._mutex:
            record = self._load()
            old_secrets = record.setdefault("former", {})
            if name not in old_secrets:
                old_secrets[name] = record["secrets"].get(name, "")
                record["secrets"][name] = value or secrets.token_urlsafe(18)
                record.setdefault("changed", {})[name] = datetime.now(UTC).isoformat(timespec="seconds")
                self._save(record)

    def former_secret(self, name: str) -> str | None:
        """Return a server's previous password while a password rotation is in progress, and None at other times."""
        return self._read("former").get(name)

    def forget_former_secrets(self, *names: str) -> None:
        """Finish a password rotation by discarding the old passwords, once servers and clients have the new ones."""
        self._drop("former", *names)

    def changed_at(self, name: str) -> str | None:
        """Return when a password was last rotated; None if it never was."""
        return self._read("changed").get(name)

    def program(self, service: str) -> ServerProgram | None:
        """Return the server program that wrote a service's data directory, or None if that has not been recorded
        yet.
        """
        if (entry := self._read("programs").get(service)) is None:
            return None
        return ServerProgram(entry["product"], tuple(entry["version"]), entry["path"], ProgramOrigin(entry["origin"]))

    def record_program(self, service: str, program: ServerProgram) -> None:
        """Record which server program uses a service's data directory from now on."""
        with self._edit_section("programs") as programs:
            programs[service] = asdict(program)

    def process(self, name: str) -> ProcessIdentity | None:
        """Return the process last started under this name; it may have exited since."""
        return self.processes().get(name)

    def processes(self) -> dict[str, ProcessIdentity]:
        """Return every recorded process by name."""
        return {name: ProcessIdentity(**entry) for name, entry in self._read("processes").items()}

    def pids(self, names: Collection[str]) -> list[int]:
        """Return the pids that are recorded under these names."""
        return [process.pid for name, process in self.processes().items() if name in names]

    def record_process(self, name: str, process: ProcessIdentity | None) -> None:
        """Record a process under a name; None removes the record."""
        with self._edit_section("processes") as processes:
            if process is None:
                processes.pop(name, None)
            else:
                processes[name] = asdict(process)

    def paused_servers(self) -> list[str]:
        """Return the servers that an operator has stopped, and that nothing may restart automatically."""
        return sorted(self._read("paused"))

    def record_paused(self, name: str, is_paused: bool) -> None:
        """Record that an operator has stopped a server, or that it has been started again."""
        with self._edit_section("paused") as entries:
            if is_paused:
                entries[name] = True
            else:
                entries.pop(name, None)

    def unused_services(self) -> frozenset[str]:
        """Return the services that the last `up` left out, because nothing uses them."""
        return frozenset(self._read("unused"))

    def record_unused(self, services: Collection[str]) -> None:
        """Record which optional services are not started, because nothing uses them."""
        with self._edit_section("unused") as entries:
            entries.clear()
            entries.update(dict.fromkeys(sorted(services), True))

    def expected_processes(self) -> frozenset[str]:
        """Return the names of the servers and Prefect processes that `tiering up` keeps running.

        The result is empty if `tiering up` has never finished.
        """
        return frozenset(self._read("expected"))

    def record_expected(self, names: Collection[str]) -> None:
        """Record the names of the processes that `tiering up` runs. The record is kept after `tiering down`."""
        with self._edit_section("expected") as entries:
            entries.clear()
            entries.update(dict.fromkeys(sorted(names), True))

    def supervisor(self) -> ProcessIdentity | None:
        """Return the process of `tiering up --foreground`, if it is running."""
        entry = self._read("supervisor")
        return ProcessIdentity(**entry) if entry and is_running(ProcessIdentity(**entry)) else None

    def detached_gateway(self) -> ProcessIdentity | None:
        """Return the MongoDB gateway process that `tiering down` left running, or None if it is not running."""
        entry = self._read("detached_gateway")
        return ProcessIdentity(**entry) if entry and is_running(ProcessIdentity(**entry)) else None

    def record_detached_gateway(self, process: ProcessIdentity) -> None:
        """Record a MongoDB gateway process that keeps running after the stack's other processes have stopped."""
        with self._edit_section("detached_gateway") as entry:
            entry.update(asdict(process))

    def record_supervisor(self, process: ProcessIdentity) -> None:
        """Record the process of `tiering up --foreground`."""
        with self._edit_section("supervisor") as entry:
            entry.update(asdict(process))

    def _read(self, section: str) -> dict[str, Any]:
        return dict(self._load().get(section, {}))

    def _drop(self, section: str, *names: str) -> None:
        with self._edit_section(section) as entries:
            for name in names:
                entries.pop(name, None)

    @contextlib.contextmanager
    def _edit_section(self, section: str) -> Iterator[dict[str, Any]]:
        """Yield a copy of one section of stack.json, and save it if the block has changed it."""
        with self._mutex:
            record = self._load()
            entries = dict(record.get(section, {}))
            yield entries
            if entries != record.get(section, {}):
                self._save(record | {section: entries})

    def _load(self) -> dict[str, Any]:
        """Read stack.json. No lock is needed, because the file is always replaced atomically."""
        try:
            return dict(json.loads(self._file.read_text()))
        except FileNotFoundError:
            return {"ports": {}, "secrets": {}, "processes": {}, "version": 2}

    def _save(self, record: dict[str, Any]) -> None:
        # The directory is often inside a project, and its passwords and data must not be committed with it.
        if not (ignore_file := self.directory / ".gitignore").exists():
            write_private(ignore_file, "*\n")
        write_private(self._file, json.dumps(record, indent=1) + "\n")


def generate_key() -> str:
    """Generate a random 32-byte key, in base64."""
    return base64.b64encode(secrets.token_bytes(32)).decode()


def write_private(path: Path, text: str) -> None:
    """Replace a file atomically. The new file is never readable by other users."""
    with replace_file(path) as file:
        file.write(text.encode(locale.getpreferredencoding(False)))


def env_line(name: str, value: str) -> str:
    """Format a line of `.env` so that a shell (`set -a; . ./.env`) and python-dotenv read the same value.

    Raises:
        StackError: no quoting gives the same value in both.
    """
    if line := format_env_line(name, value):
        return line
    cause = (
        "the setting's value combines quotes or backslashes with a dollar sign, which shells and dotenv parse "
        "differently"
    )
    raise StackError("write", name, cause, "Move the project to a directory without such characters in its path.")
