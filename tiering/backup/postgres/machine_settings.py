"""Find the settings of a restored PostgreSQL server that depend on the machine, such as paths and libraries.

A temporary test server overrides these settings. A server that is restored as the primary keeps them all, because it
may run in another container, and must not start without its TLS configuration. A copy that is restored to run beside
production overrides only the settings that would stop it from starting on this machine. Settings that hold shell
commands are never displayed, because they may contain passwords.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from tiering.backup.plan.external_configuration import is_on
from tiering.backup.postgres.external_configuration import RULES_FILE, write_loopback_rules
from tiering.backup.stores.postgres.programs import PgTools, has_locale, is_library_installed
from tiering.stores.postgres.restore_settings import override_in_side_copy

_TLS_FILES = {
    "ssl_cert_file": "server.crt",
    "ssl_key_file": "server.key",
    "ssl_ca_file": "",
    "ssl_crl_file": "",
    "ssl_crl_dir": "",
    "ssl_dh_params_file": "",
}
_NO_TLS = {"ssl": "off"}
_USUAL_SOCKETS = ("/tmp", "/run/postgresql", "/var/run/postgresql")
"""The socket directories that PostgreSQL's packages and container images already provide."""
_USUAL_ADDRESSES = ("*", "0.0.0.0", "::", "localhost", "127.0.0.1", "::1")
_USUAL_LOCALES = ("", "C", "POSIX")
_LIBRARY_LISTS = ("shared_preload_libraries", "session_preload_libraries", "local_preload_libraries")
_UNIT_BYTES = {"": 8192, "B": 1, "kB": 1 << 10, "MB": 1 << 20, "GB": 1 << 30, "TB": 1 << 40}
_RULES_REFERENCE = re.compile(r'(?:^\s*include(?:_dir)?\s+|[\s,]@)("[^"]+"|[^\s,]+)')
_INCLUDE_DEPTH_MAX = 10


@dataclass(frozen=True, slots=True)
class Requirement:
    """A file, library or other resource that a PostgreSQL setting needs, but that is not in the backup.

    Attributes:
        is_met: Whether this machine is known to have the resource.
        fallback: Settings that let a restored copy start without the resource. Empty if the settings that isolate such
            a copy from production already do so.
    """

    setting: str
    subject: str
    is_met: bool
    fallback: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.subject} ({self.setting})"


@dataclass(frozen=True)
class MachineSettings:
    """Checks whether the settings of a restored PostgreSQL server need files or libraries that this machine lacks.

    The restored files are in `directory`, and the server will be started at `destination`.
    """

    settings: Mapping[str, str] = field(repr=False)
    directory: Path
    destination: Path
    tools: PgTools

    def describe_for_drill(self) -> list[str]:
        """Return a remark for a disaster recovery test that lists what the server needs besides its backup.

        Files and libraries that this machine has are listed too, because a real disaster may destroy this machine.
        """
        names = ", ".join(map(str, self._find_requirements()))
        return [f"a recovery also needs these things, which no backup contains: {names}"] if names else []

    def describe_for_primary(self) -> list[str]:
        """Return a warning that lists the files and libraries that the restored server needs and may not find here."""
        names = ", ".join(str(needed) for needed in self._find_requirements() if not needed.is_met)
        return [f"WARNING: make sure that the server has these, or change its settings: {names}"] if names else []

    def adapt_side_copy(self) -> list[str]:
        """Override the settings that would stop a restored copy from starting or accepting logins on this machine.

        Return remarks that describe the changes.
        """
        unmet = [needed for needed in self._find_requirements() if not needed.is_met]
        overrides: dict[str, str] = {}
        for needed in unmet:
            overrides |= needed.fallback
        remarks = []
        if overrides:
            override_in_side_copy(self.directory, overrides)
            values = ", ".join(f"{name} = '{value}'" for name, value in overrides.items())
            names = ", ".join(str(needed) for needed in unmet if needed.fallback)
            remarks.append(f"postgresql.auto.conf sets {values}, so that this copy starts without {names}")

        rules = self.directory / RULES_FILE
        has_tls = is_on(self.settings.get("ssl", "")) and "ssl" not in overrides
        is_locked_out = not has_tls and any(line.split()[:1] == ["hostssl"] for line in _read_rules(rules))
        if is_locked_out or any(needed.setting == RULES_FILE for needed in unmet):
            original = rules.rename(f"{rules}.original")
            remarks.append(f"{write_loopback_rules(self.directory)}, because {original.name} cannot work here")
        return remarks

    def _find_requirements(self) -> Iterator[Requirement]:
        yield from self._find_paths()
        yield from self._find_rule_files(self.directory / RULES_FILE)
        yield from self._find_software()
        for address in self._read_list("listen_addresses"):
            if address not in _USUAL_ADDRESSES:
                yield Requirement("listen_addresses", f"the address {address}", False)
        if standbys := self.settings.get("synchronous_standby_names"):
            yield Requirement("synchronous_standby_names", f"the standbys {standbys}", False)
        if is_on(self.settings.get("huge_pages", "")):
            yield Requirement("huge_pages", "reserved huge pages", False, {"huge_pages": "try"})
        size = re.fullmatch(r"(\d+(?:\.\d+)?)\s*(|[kMGT]?B)", self.settings.get("shared_buffers", ""))
        if size and float(size[1]) * _UNIT_BYTES[size[2]] > psutil.virtual_memory().total / 2:
            yield Requirement("shared_buffers", f"memory for {size[0]}", False, {"shared_buffers": "128MB"})

    def _find_paths(self) -> Iterator[Requirement]:
        settings = self.settings
        if is_on(settings.get("ssl", "")):
            for name, default in _TLS_FILES.items():
                yield from self._check_path(name, settings.get(name, default), _NO_TLS)
            if settings.get("ssl_passphrase_command"):
                yield Requirement("ssl_passphrase_command", "the key's passphrase", False, _NO_TLS)
        # The server creates a log directory that is inside the data directory.
        if is_on(settings.get("logging_collector", "")) and settings.get("log_directory", "").startswith(("/", "..")):
            yield from self._check_path("log_directory", settings["log_directory"], {})
        # The embedded stack writes this setting at each start.
        if not (self.directory / "stack.conf").exists():
            for path in self._read_list("unix_socket_directories"):
                if path.rstrip("/") not in _USUAL_SOCKETS and not path.startswith("@"):
                    yield from self._check_path("unix_socket_directories", path, {})

    def _find_rule_files(self, file: Path, depth: int = 0) -> Iterator[Requirement]:
        """Yield a requirement for each file that pg_hba.conf refers to, and that the backup did not restore.

        The server does not start if any of these files is missing.
        """
        for line in _read_rules(file) if depth < _INCLUDE_DEPTH_MAX else ():
            for name in _RULES_REFERENCE.findall(line):
                path = file.parent / name.strip('"')
                is_inside = path.is_relative_to(self.directory)
                yield from self._check_path(
                    RULES_FILE, str(path.relative_to(self.directory) if is_inside else path), {}
                )
                for included in (path, *path.glob("*.conf")) if is_inside else ():
                    yield from self._find_rule_files(included, depth + 1)

    def _find_software(self) -> Iterator[Requirement]:
        for name in _LIBRARY_LISTS:
            libraries = self._read_list(name)
            folder = "plugins" if name == "local_preload_libraries" else ""
            installed = [library for library in libraries if self._has_library(library, folder)]
            for library in libraries:
                yield Requirement(name, f"the library {library}", library in installed, {name: ",".join(installed)})
        for name in ("lc_messages", "lc_monetary", "lc_numeric", "lc_time"):
            if (locale := self.settings.get(name, "")) not in _USUAL_LOCALES:
                yield Requirement(name, f"the locale {locale}", has_locale(locale), {name: "C"})

        archive_mode = self.settings.get("archive_mode", "")
        if is_on(archive_mode) or archive_mode == "always":
            if library := self.settings.get("archive_library", ""):
                yield Requirement("archive_library", f"the library {library}", self._has_library(library))
            if words := self.settings.get("archive_command", "").split():
                yield Requirement("archive_command", "a working WAL archive", shutil.which(words[0]) is not None)

    def _has_library(self, library: str, folder: str = "") -> bool:
        name = library.removeprefix("$libdir/") if "/" in library else os.path.join(folder, library)
        return is_library_installed(name, int((self.directory / "PG_VERSION").read_text()), self.tools)

    def _check_path(self, setting: str, text: str, fallback: Mapping[str, str]) -> Iterator[Requirement]:
        """Yield a `Requirement` if a setting refers to a file or directory that the backup did not restore."""
        destination = Path(os.path.abspath(self.destination))
        path = Path(os.path.normpath(destination / text))
        if not path.is_relative_to(destination):
            yield Requirement(setting, text, os.access(path, os.R_OK), fallback)
        elif not os.path.exists(self.directory / path.relative_to(destination)):  # it was a symbolic link
            yield Requirement(setting, text, False, fallback)

    def _read_list(self, name: str) -> list[str]:
        items = (item.strip(' "') for item in self.settings.get(name, "").split(","))
        return [item for item in items if item]


def _read_rules(file: Path) -> list[str]:
    is_readable = os.path.isfile(file) and os.access(file, os.R_OK)
    text = file.read_text(errors="replace") if is_readable else ""
    return [line.partition("#")[0] for line in text.splitlines()]
