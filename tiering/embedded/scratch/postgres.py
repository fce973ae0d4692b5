"""A PostgreSQL server on a restored directory, apart from everything: for proofs, drills and a look at the past."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import psycopg2
from psycopg2 import sql
from pydantic import SecretStr

from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import (
    Command,
    Process,
    bare_environment,
    find_descendants,
    give_away,
    is_running,
    spawn,
    stop,
    wait_ended,
)
from tiering.embedded.progress import Progress
from tiering.embedded.state import write_private
from tiering.errors import SettingsError, VerificationError
from tiering.stores.servers.scratch import ScratchServer

STOP_SECONDS_MAX = 60.0
RECOVER_SECONDS_MAX = 3600.0
"""Of processor time."""

_REFUSAL = re.compile("the database system is (starting up|not (yet )?accepting)|[Hh]ot standby mode is disabled")
_NO_LIBRARY = re.compile('FATAL: could not (access file|load library) "')
# Nobody but us: the private directory is closed, and over TCP the password is one drawn for this server.
HBA = "local all all trust\nhost all all 127.0.0.1/32 scram-sha-256\n"
SETTINGS = {
    "listen_addresses": "127.0.0.1",
    "shared_buffers": "64MB",
    "max_connections": "40",
    "max_locks_per_transaction": "1024",  # few connections share them, and one may look at every unit
    "huge_pages": "off",
    "fsync": "off",  # a scratch server is thrown away
    "autovacuum": "off",
    "ssl": "off",
    "archive_mode": "off",
    "primary_conninfo": "",
    "primary_slot_name": "",
    "synchronous_standby_names": "",
    "max_worker_processes": "0",  # no job of an extension runs on a copy
    "max_logical_replication_workers": "0",
    "logging_collector": "off",
    "log_min_messages": "log",
    "log_destination": "stderr",
    "log_line_prefix": "%m [%p] ",
    "external_pid_file": "",
}


SETTINGS_OF_17 = {"summarize_wal": "off"}


class LocalScratchPostgres:
    """Starts scratch servers with programs of their own version. Implements `stores.scratch.ScratchPostgres`.

    Args:
        parent: below which private directories are made; default: the system's place for temporary files.
        find_programs: of a major version, those given first; None: there are none.
    """

    def __init__(
        self,
        parent: Path | None = None,
        find_programs: Callable[[int, Path], Path | None] = lambda _, ours: ours,
    ) -> None:
        self._parent = parent
        self.bin = find_postgres_bin()
        self._find_programs = find_programs

    @contextlib.contextmanager
    def directory(self) -> Iterator[Path]:
        """See `ScratchPostgres.directory`."""
        directory = Path(tempfile.mkdtemp(prefix="tpg-", dir=self._parent))
        give_away([directory])
        try:
            yield directory
        finally:
            shutil.rmtree(directory, ignore_errors=True)

    @contextlib.contextmanager
    def start(self, directory: Path, superuser: str) -> Iterator[ScratchServer]:
        """See `ScratchPostgres.start`."""
        private = Path(tempfile.mkdtemp(prefix="tpg-", dir=self._parent))
        try:
            port = choose_port(set())
            process, log = self._spawn(directory, private, port)
            try:
                password = SecretStr(secrets.token_urlsafe(18))
                self._await_recovery(process, log, private, port, superuser, password)
                yield ScratchServer(directory, port, superuser, password)
            finally:
                end(process)
        finally:
            shutil.rmtree(private, ignore_errors=True)

    def _spawn(self, directory: Path, private: Path, port: int) -> tuple[Process, Path]:
        hba, log = private / "pg_hba.conf", private / "log"
        write_private(hba, HBA)
        log.touch(mode=0o600)
        give_away([private, hba, *_everything(directory)])
        major = int((directory / "PG_VERSION").read_text())
        programs = self._find_programs(major, self.bin)
        if programs is None:
            hint = f"Install PostgreSQL {major} on this machine."
            raise SettingsError("start", str(directory), f"there are no programs of PostgreSQL {major} here", hint)
        settings = SETTINGS | (SETTINGS_OF_17 if major >= 17 else {})
        settings |= {"port": str(port), "hba_file": str(hba), "unix_socket_directories": str(private)}
        arguments: list[str | Path] = [programs / "postgres", "-D", directory]
        for key, value in settings.items():
            arguments += ["-c", f"{key}={value}"]
        environment = bare_environment(private)
        return spawn(Command("scratch", arguments, log, environment, directory, unprivileged=True)), log

    def _await_recovery(
        self, process: Process, log: Path, private: Path, port: int, superuser: str, password: SecretStr
    ) -> None:
        progress = Progress(lambda: [process.pid], work_seconds_max=RECOVER_SECONDS_MAX)
        while not _is_promoted(private, port, superuser, password):
            if not is_running(process):
                words = _last_words(log)
                if _NO_LIBRARY.search(words):  # this machine's fault, and not the backup's
                    hint = "Install what the server has in shared_preload_libraries on this machine, too."
                    raise SettingsError("start", "restored PostgreSQL", words, hint)
                hint = "Nothing was opened on it; read its words."
                raise VerificationError("start", "restored PostgreSQL", words, hint)
            if cause := progress.stalled():
                raise VerificationError("start", "restored PostgreSQL", f"{cause}: {_last_words(log)}")
            progress.pause()


def end(process: Process) -> None:
    """Stop a server in good order, and whatever is left of it by force."""
    if not is_running(process):
        return
    everybody = find_descendants(process.pid)
    stop(process, signal.SIGINT, STOP_SECONDS_MAX)
    for left in everybody:
        if not wait_ended(left, 5.0):
            with contextlib.suppress(ProcessLookupError):
                os.kill(left.pid, signal.SIGKILL)


def _is_promoted(private: Path, port: int, superuser: str, password: SecretStr) -> bool:
    """Ask over the private socket, and set the password once the server takes writes."""
    try:
        connection = psycopg2.connect(
            host=str(private),
            port=port,
            user=superuser,
            dbname="template1",
            connect_timeout=5,
            application_name="proof",
        )
    except psycopg2.OperationalError:
        return False
    try:
        connection.autocommit = True
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_is_in_recovery()")
            if cursor.fetchall()[0][0]:
                return False
            cursor.execute("SET password_encryption = 'scram-sha-256'")
            statement = sql.SQL("ALTER ROLE {} PASSWORD {} VALID UNTIL 'infinity'")
            cursor.execute(statement.format(sql.Identifier(superuser), sql.Literal(password.get_secret_value())))
        return True
    finally:
        connection.close()


def _everything(directory: Path) -> Iterator[Path]:
    if os.geteuid() == 0:
        yield directory
        yield from directory.rglob("*")


def _last_words(log: Path) -> str:
    """Pick what matters out of a log: not that it refused us while it recovered."""
    lines = [line for line in log.read_text(errors="replace").splitlines() if not _REFUSAL.search(line)]
    grave = [line for line in lines if "FATAL" in line or "PANIC" in line]
    return "; ".join(" ".join(line.split()) for line in (grave or lines)[-4:]) or "it said nothing"
