"""An isolated PostgreSQL server on a restored data directory, for test restores, drills and PITR."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import shutil
import signal
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, override

import psycopg2
from psycopg2 import sql
from pydantic import SecretStr

from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import (
    ProcessIdentity,
    ServerCommand,
    bare_environment,
    chown_to_nobody,
    find_descendants,
    is_running,
    run_tool,
    send_signal,
    stop_process,
    wait_for_exit,
)
from tiering.embedded.progress import WORK_SECONDS_MAX, WaitProgress, list_replayed_segments
from tiering.embedded.scratch.directories import scratch_directory, spawn_scratch
from tiering.embedded.state import write_private
from tiering.errors import NoProgress, SettingsError, StoreFull, StoreUnavailable, VerificationError
from tiering.stores.postgres.restore_settings import ISOLATION
from tiering.stores.servers.scratch import SESSION_OPTIONS, ScratchPostgres, ScratchServer

STOP_SECONDS_MAX = 60.0
PREPARED_MIN = 20
"""The minimum max_prepared_transactions, in case that setting was raised after the base backup."""

_REFUSAL = re.compile("the database system is (starting up|not (yet )?accepting)|[Hh]ot standby mode is disabled")
_NO_LIBRARY = re.compile('FATAL: could not (access file|load library) "')
_OWN_FAILURE = re.compile("FATAL|PANIC|terminated by signal|^postgres: ")
_STOPPED = re.compile(r"terminated by signal 9\b|received \w+ shutdown request|postmaster exit|could not bind")
_FREE_BYTES_MIN = 1 << 20
_NO_LOCALE = re.compile('invalid value for parameter "lc_.*')
# The socket is in a private directory, and TCP connections need a password that is generated for this server.
HBA = "local all all trust\nhost all all 127.0.0.1/32 scram-sha-256\n"
SETTINGS = ISOLATION | {
    "shared_buffers": "64MB",
    "max_connections": "40",
    "max_locks_per_transaction": "1024",  # there are few connections, and one query may read every unit
    "huge_pages": "off",
    "fsync": "off",  # a scratch server is thrown away
    "autovacuum": "off",
    "ssl": "off",
    "update_process_title": "on",  # it shows the progress of the replay
    "lc_messages": "C",  # a shortage is recognized by its message
    "log_min_messages": "log",
    "log_line_prefix": "%m [%p] ",
}
SETTINGS_OF_17 = {"summarize_wal": "off", "event_triggers": "off"}


class LocalScratchPostgres(ScratchPostgres):
    """Starts scratch servers on this machine, with the programs of the data's major version.

    Args:
        parent: where the private directories are created; default: the system's temporary directory.
        find_programs: given a major version and the default `bin` directory, returns the one to use, or None.
        segment_cpu_seconds_max: the CPU seconds after which a replay that stays in one WAL segment has stalled.
    """

    def __init__(
        self,
        parent: Path | None = None,
        find_programs: Callable[[int, Path], Path | None] = lambda _, ours: ours,
        segment_cpu_seconds_max: float = WORK_SECONDS_MAX,
    ) -> None:
        self._segment_cpu_seconds_max = segment_cpu_seconds_max
        self._parent = parent
        self.bin = find_postgres_bin()
        self._find_programs = find_programs

    @override
    @contextlib.contextmanager
    def directory(self) -> Iterator[Path]:
        with scratch_directory(self._parent, "tpg-") as directory:
            chown_to_nobody([directory])
            yield directory

    @override
    @contextlib.contextmanager
    def start(self, directory: Path, superuser: str, databases: Sequence[str] = ()) -> Iterator[ScratchServer]:
        with scratch_directory(self._parent, "tpg-") as private_dir:
            server = ScratchServer(directory, choose_port(set()), superuser, SecretStr(secrets.token_urlsafe(18)))
            process, log = self._spawn(directory, private_dir, server.port)
            try:
                entries = [replace(server, database=name) for name in ("postgres", "template1", *databases)]
                yield _await_recovery(entries, process, log, private_dir, self._segment_cpu_seconds_max)
            finally:
                _shut_down(process)

    @contextlib.contextmanager
    def start_empty(self, initdb: str) -> Iterator[ScratchServer]:
        """Create an empty PostgreSQL cluster with the program `initdb`, and run a temporary server on it."""
        with self.directory() as directory:
            data = directory / "data"
            superuser = "tiering_scratch"
            arguments: list[str | Path] = [
                initdb,
                "-D",
                data,
                "-U",
                superuser,
                "--no-sync",
                "--no-locale",
                "-E",
                "UTF8",
            ]
            environment = bare_environment(directory)
            run_tool(ServerCommand("initdb", arguments, directory / "log", environment, directory, unprivileged=True))
            with self.start(data, superuser) as server:
                yield server

    def _spawn(self, directory: Path, private_dir: Path, port: int) -> tuple[ProcessIdentity, Path]:
        hba = private_dir / "pg_hba.conf"
        log = private_dir / "log"
        write_private(hba, HBA)
        log.touch(mode=0o600)
        if os.geteuid() == 0:  # other users need not list the files
            chown_to_nobody([private_dir, hba, directory, *directory.rglob("*")])
        major = int((directory / "PG_VERSION").read_text())
        programs = self._find_programs(major, self.bin)
        if programs is None:
            hint = f"Install PostgreSQL {major} on this machine."
            raise SettingsError("start", str(directory), f"PostgreSQL {major} is not installed", hint)
        settings = SETTINGS | (SETTINGS_OF_17 if major >= 17 else {})
        if major < 15:
            del settings["archive_library"]  # an unknown setting keeps a server from starting
        settings |= {"port": str(port), "hba_file": str(hba), "unix_socket_directories": str(private_dir)}
        settings["data_directory"] = str(directory.absolute())
        settings["max_prepared_transactions"] = _read_prepared_max(programs, directory, log)
        arguments: list[str | Path] = [programs / "postgres", "-D", directory]
        for key, value in settings.items():
            arguments += ["-c", f"{key}={value}"]
        environment = bare_environment(private_dir)
        command = ServerCommand("scratch", arguments, log, environment, directory, unprivileged=True)
        return spawn_scratch(private_dir, command), log


def _read_prepared_max(programs: Path, directory: Path, log: Path) -> str:
    """Return a max_prepared_transactions value that is large enough for the original server's transactions.

    It is read with pg_controldata, because the setting may have been stored outside the data directory.
    """
    control = run_tool(
        ServerCommand("pg_controldata", [programs / "pg_controldata", directory], log, bare_environment(directory))
    )
    match = re.search(r"max_prepared_xacts setting: +(\d+)", control)
    return str(max(int(match[1]) if match else 0, PREPARED_MIN))


def _await_recovery(
    entries: Sequence[ScratchServer], process: ProcessIdentity, log: Path, private_dir: Path, cpu_seconds_max: float
) -> ScratchServer:
    """Wait until the server is promoted; return the first of `entries` whose database accepts connections."""
    pids = [process.pid]
    progress = WaitProgress(lambda: pids, lambda: list_replayed_segments(pids), work_seconds_max=cpu_seconds_max)
    while (server := _find_promoted(entries, private_dir)) is None:
        if not is_running(process):
            errors = _summarize_log(log)
            if _NO_LIBRARY.search(errors):  # a problem of this machine, not of the backup
                hint = "Install the libraries in the server's shared_preload_libraries on this machine too."
                raise SettingsError("start", "restored PostgreSQL", errors, hint)
            if locale := _NO_LOCALE.search(log.read_text(errors="replace")):
                raise SettingsError("start", "restored PostgreSQL", locale[0], "Install that locale on this machine.")
            _require_resources(log)
            hint = "The server exited before it accepted connections; its log lines show why."
            raise VerificationError("start", "restored PostgreSQL", errors, hint)
        if cause := progress.stall_reason():
            hint = "Check this machine's load and free disk space, and run the command again."
            raise NoProgress("start", "restored PostgreSQL", f"{cause}: {_summarize_log(log)}", hint)
        progress.pause()
    return server


def _require_resources(log: Path) -> None:
    """Raise an error if the server exited because its disk was full, or because it was killed.

    A server with a full disk may have been unable to log the cause.
    """
    if shutil.disk_usage(log).free < _FREE_BYTES_MIN:
        hint = "Free disk space, or set TIERING_SCRATCH_DIR to a larger file system."
        raise StoreFull("start", "restored PostgreSQL", f"the server's disk is full: {_summarize_log(log)}", hint)
    lines = [line for line in log.read_text(errors="replace").splitlines() if not _REFUSAL.search(line)]
    if not any(map(_OWN_FAILURE.search, lines)) or any(map(_STOPPED.search, lines)):
        hint = "Check whether this machine ran out of memory, and run again."
        raise StoreUnavailable("start", "restored PostgreSQL", f"the server was killed: {_summarize_log(log)}", hint)


def _shut_down(process: ProcessIdentity) -> None:
    """Stop a server cleanly, and kill any of its processes that remain."""
    if not is_running(process):
        return
    children = find_descendants(process.pid)
    stop_process(process, signal.SIGINT, STOP_SECONDS_MAX)
    for child in children:
        if not wait_for_exit(child, 5.0):
            send_signal(child, signal.SIGKILL)


def _find_promoted(entries: Sequence[ScratchServer], private_dir: Path) -> ScratchServer | None:
    for server in entries:
        try:
            return server if _is_promoted(server, private_dir) else None
        except psycopg2.OperationalError as exc:
            if "setlocale()" in str(exc):
                cause = " ".join(str(exc).split())
                raise SettingsError(
                    "start", "restored PostgreSQL", cause, "Install that locale on this machine."
                ) from exc
            if _REFUSAL.search(str(exc)):
                break
    return None


def _is_promoted(server: ScratchServer, private_dir: Path) -> bool:
    """Check over the private socket whether recovery has ended; if it has, set the superuser's password."""
    login: dict[str, Any] = {
        "host": str(private_dir),
        "port": server.port,
        "user": server.user,
        "dbname": server.database,
    }
    connection = psycopg2.connect(**login, connect_timeout=5, application_name="proof", options=SESSION_OPTIONS)
    connection.autocommit = True
    with contextlib.closing(connection), connection.cursor() as cursor:
        cursor.execute("SELECT pg_is_in_recovery()")
        if cursor.fetchall()[0][0]:
            return False
        cursor.execute("SET password_encryption = 'scram-sha-256'")
        statement = sql.SQL("ALTER ROLE {} PASSWORD {} VALID UNTIL 'infinity'")
        cursor.execute(statement.format(sql.Identifier(server.user), sql.Literal(server.password.get_secret_value())))
    return True


def _summarize_log(log: Path) -> str:
    """Return the log's last fatal errors, or else its last lines, ignoring connections refused during recovery."""
    lines = [line for line in log.read_text(errors="replace").splitlines() if not _REFUSAL.search(line)]
    fatal_lines = [line for line in lines if "FATAL" in line or "PANIC" in line]
    return "; ".join(" ".join(line.split()) for line in (fatal_lines or lines)[-4:]) or "its log is empty"
