"""Run the embedded PostgreSQL server: create its cluster, configuration, databases and extensions."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import encrypt_password

from tiering.embedded.errors import read_log_tail
from tiering.embedded.processes import (
    NOBODY,
    ServerCommand,
    bare_environment,
    chown_to_nobody,
    may_serve_directory,
    run_tool,
)
from tiering.embedded.programs import program_path
from tiering.embedded.state import ProgramOrigin, StackState, write_private
from tiering.stores.postgres.restore_settings import STACK_FOLDER, remove_restore_settings
from tiering.upgrade.stack.leftovers import REASSIGN_TO_PREFECT

USER = "tiering"
PREFECT = "prefect"
"""Prefect's database and the role that owns it. The Prefect server does not get the password for the data."""

REPLICAS = "tiering.replicas"
"""The name of a custom PostgreSQL setting that lists the read replicas, so that clients can discover them."""

INCLUDE = "include 'stack.conf'\n"
DATABASES = ("trading", "trading_warm", PREFECT)
EXTENSIONS = ("pg_trgm", "btree_gist")
# sockaddr_un holds 107 characters, and the name ends in "/.s.PGSQL.<port>.lock".
SOCKET_DIRECTORY_LENGTH_MAX = 85

CONFIGURATION = """\
listen_addresses = '127.0.0.1'
port = {port}
unix_socket_directories = '{sockets}'
max_connections = 200
max_locks_per_transaction = 512
shared_buffers = 256MB
effective_cache_size = 2GB
work_mem = 16MB
maintenance_work_mem = 256MB
wal_level = replica
max_wal_senders = 10
max_wal_size = 2GB
max_slot_wal_keep_size = 8GB
checkpoint_timeout = 10min
wal_compression = {wal_compression}
summarize_wal = on
track_commit_timestamp = on
max_worker_processes = 8
max_parallel_workers = 2
random_page_cost = 1.1
password_encryption = scram-sha-256
timezone = 'UTC'
log_timezone = 'UTC'
log_line_prefix = '%m [%p] %a '
log_lock_waits = on
"""


class EmbeddedPostgres:
    """Tiering's embedded PostgreSQL server.

    PostgreSQL's programs refuse to run as root, so if Tiering runs as root, it runs them as the user `nobody`.

    Args:
        state: The saved ports, passwords and processes of the embedded servers.
        name: The name used for this server's process, port, log and data directory.
    """

    def __init__(self, state: StackState, name: str = "postgres") -> None:
        self._state = state
        self.name = name
        self.port_names = (name,)
        self._data = state.directory / name
        self._log = state.directory / "logs" / f"{name}.log"

    @property
    def bin(self) -> Path:
        """The directory of PostgreSQL's programs."""
        return program_path(self._state, "postgres").parent

    def url(self, database: str) -> str:
        """Build the URL of a database, password included."""
        return self._url(USER, self._state.secret("postgres"), database)

    def prefect_url(self) -> str:
        """Build the URL of Prefect's database, with Prefect's role."""
        return self._url(PREFECT, self._state.secret("postgres.prefect"), PREFECT)

    def _url(self, user: str, password: str, database: str) -> str:
        return f"postgresql://{user}:{password}@127.0.0.1:{self._state.port(self.name)}/{database}"

    def prepare(self) -> None:
        """Create the database cluster if it is missing, rewrite its configuration, and clean up after a crash."""
        if not self._data.exists():
            self._create_data_directory()
        if os.geteuid() == 0 and self._data.stat().st_uid != NOBODY:  # root has restored or copied it
            chown_to_nobody([*self._data.rglob("*"), self._data])
        (self._data / "stack.conf").write_text(self._configuration())
        remove_restore_settings(self._data)  # a restored directory, or a standby's copy of one
        self.clear_stale_lock()

    def _configuration(self) -> str:
        is_too_long = len(str(self._data)) > SOCKET_DIRECTORY_LENGTH_MAX
        sockets = "" if is_too_long else str(self._data).replace("'", "''")
        program = self._state.program("postgres")
        # With lz4, deleting old rows takes a quarter of the CPU time. Other builds may lack it.
        method = "lz4" if program and program.origin is ProgramOrigin.CONDA else "pglz"
        return CONFIGURATION.format(port=self._state.port(self.name), sockets=sockets, wal_compression=method)

    def commands(self) -> Sequence[ServerCommand]:
        """Return the command that starts the postmaster."""
        folder = f"{STACK_FOLDER}={self._state.directory.stat().st_ino}"
        return [self._command(self.name, [self.bin / "postgres", "-c", folder, "-D", self._data])]  # see `find_server`

    def is_ready(self) -> bool:
        """Return whether the server accepts connections and has finished recovery."""
        try:
            return not self.is_in_recovery(seconds=3)
        except psycopg2.OperationalError:
            return False

    def is_in_recovery(self, seconds: int = 30) -> bool:
        """Return whether the server is replaying WAL, as a standby or after a crash; `seconds` limits the login."""
        return bool(self.query("SELECT pg_is_in_recovery()", seconds=seconds)[0][0])

    def provision(self) -> None:
        """Create the extensions (in template1, so that every new database has them), the databases and the roles."""
        with self.admin_connection("template1") as connection, connection.cursor() as cursor:
            for name in EXTENSIONS:
                cursor.execute(sql.SQL("CREATE EXTENSION IF NOT EXISTS {}").format(sql.Identifier(name)))
        with self.admin_connection("postgres") as connection, connection.cursor() as cursor:
            cursor.execute("SELECT datname FROM pg_database")
            databases = {name for (name,) in cursor.fetchall()}
            for name in DATABASES:
                if name not in databases:
                    cursor.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
            cursor.execute("SELECT FROM pg_roles WHERE rolname = %s", (PREFECT,))
            role = sql.Identifier(PREFECT)
            if not cursor.fetchall():
                cursor.execute(sql.SQL("CREATE ROLE {} LOGIN").format(role))
            set_password(connection, PREFECT, self._state.secret("postgres.prefect"))
            cursor.execute(sql.SQL("ALTER DATABASE {} OWNER TO {}").format(role, role))
        with self.admin_connection(PREFECT) as connection, connection.cursor() as cursor:
            cursor.execute(REASSIGN_TO_PREFECT)

    @contextlib.contextmanager
    def admin_connection(self, database: str) -> Iterator[psycopg2.extensions.connection]:
        """Open a connection whose commits do not wait for a synchronous standby.

        No standby can be connected before this server has started.
        """
        with self.connect(database) as connection:
            with connection.cursor() as cursor:
                cursor.execute("SET synchronous_commit = local")
            yield connection

    def apply_password(self, notify_clients: Callable[[], None]) -> None:
        """Change the password of the role that owns the data. Open connections are not affected."""
        with self.connect("postgres") as connection:
            set_password(connection, USER, self._state.secret("postgres"), notify_clients)

    def found_old_shared_memory(self) -> bool:
        """Return whether startup failed only because backends of a killed postmaster had not exited yet."""
        return "pre-existing shared memory block" in read_log_tail(self._log)

    def query(self, statement: str, *parameters: object, seconds: int = 30) -> list[tuple[Any, ...]]:
        """Run a query on a new connection to the database `postgres`, and return its rows."""
        with self.connect("postgres", seconds) as connection, connection.cursor() as cursor:
            cursor.execute(statement, parameters)
            return cursor.fetchall()

    @contextlib.contextmanager
    def connect(self, database: str, seconds: int = 30) -> Iterator[psycopg2.extensions.connection]:
        """Open an autocommit connection within the block. During a password rotation, the former password is tried
        too.
        """
        try:
            connection = psycopg2.connect(self.url(database), connect_timeout=seconds)
        except psycopg2.OperationalError as exc:
            old_password = self._state.former_secret("postgres")
            if old_password is None or "authentication failed" not in str(exc):
                raise
            connection = psycopg2.connect(self._url(USER, old_password, database), connect_timeout=seconds)
        try:
            connection.autocommit = True
            yield connection
        finally:
            connection.close()

    def _create_data_directory(self) -> None:
        """Run initdb in a temporary directory and rename it, so that a crash leaves no partial cluster."""
        new_dir = self._data.with_name("postgres.new")
        shutil.rmtree(new_dir, ignore_errors=True)
        new_dir.mkdir(mode=0o700)
        password = self._data.with_name("postgres.pw")
        write_private(password, self._state.secret("postgres"))
        chown_to_nobody([new_dir, password])
        options: list[str | Path] = ["--username", USER, "--pwfile", password, "--auth", "scram-sha-256"]
        options += ["--encoding", "UTF8"]
        options += ["--locale-provider", "builtin", "--builtin-locale", "C.UTF-8", "--locale", "C", "--data-checksums"]
        try:
            run_tool(self._command("initdb", [self.bin / "initdb", "-D", new_dir, *options]))
        finally:
            password.unlink()
        with (new_dir / "postgresql.conf").open("a") as file:
            file.write(INCLUDE)
        new_dir.rename(self._data)

    def publish_replicas(self, ports: Mapping[str, int]) -> None:
        """Write the ports of the read replicas to a PostgreSQL setting, from which clients discover them."""
        file = self._data / "stack.conf"
        kept_lines = [line for line in file.read_text().splitlines() if not line.startswith(REPLICAS)]
        replicas = " ".join(f"{name}:{port}" for name, port in ports.items())
        text = "\n".join([*kept_lines, *([f"{REPLICAS} = '{replicas}'"] if replicas else [])]) + "\n"
        if text != file.read_text():
            file.write_text(text)
            self.query("SELECT pg_reload_conf()")

    def clear_stale_lock(self) -> None:
        """Remove stale lock files, which would keep PostgreSQL from starting.

        A lock file is stale if its pid is now a zombie or belongs to another program.
        """
        for lock in (self._data / "postmaster.pid", *self._data.glob(".s.PGSQL.*.lock")):
            with contextlib.suppress(FileNotFoundError, ValueError):
                # A server in single-user mode writes its pid negated.
                if not may_serve_directory(abs(int(lock.read_text().partition("\n")[0])), self._data):
                    lock.unlink()

    def _command(self, name: str, arguments: Sequence[str | Path], **variables: str) -> ServerCommand:
        environment = bare_environment(self._state.directory) | variables
        return ServerCommand(name, arguments, self._log, environment, self._state.directory, unprivileged=True)


def set_password(
    connection: psycopg2.extensions.connection,
    role: str,
    password: str,
    before_change: Callable[[], None] = lambda: None,
) -> None:
    """Set a role's password. The server gets the SCRAM verifier instead, because statements may be logged."""
    verifier = encrypt_password(password, role, connection, "scram-sha-256")
    before_change()
    with connection.cursor() as cursor:
        cursor.execute(sql.SQL("ALTER ROLE {} PASSWORD %s").format(sql.Identifier(role)), (verifier,))
