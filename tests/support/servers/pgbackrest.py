"""An owner's PostgreSQL that archives to an encrypted pgBackRest repository, all in one directory."""

import json
import os
import shutil
import signal
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import psycopg2
import pytest

from tests.support.servers.older_postgres import OPTIONS
from tests.support.setups.rented_postgres import run_sql
from tests.support.wait import wait_until
from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import (
    NOBODY,
    ServerCommand,
    bare_environment,
    chown_to_nobody,
    is_running,
    run_tool,
    spawn,
    stop_process,
)

PASSPHRASE = "the-owners-passphrase"
CONFIGURATION = """\
[global]
repo1-path={0}/repository
repo1-cipher-type=aes-256-cbc
repo1-cipher-pass={2}
repo1-retention-full=1
repo1-bundle=y
compress-type=zst
compress-level=1
start-fast=y
job-retry=0
lock-path={0}/lock
spool-path={0}/spool
log-path={0}
log-level-file=off
[shop]
pg1-path={0}/data
pg1-socket-path={0}
pg1-port={1}
pg1-user=tiering
"""
# If the tests run as root, the repository still belongs to the server's user.
WRAPPER = """#!/bin/sh
export LD_LIBRARY_PATH="{libraries}"
case "$*" in *" backup "*)
    [ "$(id -u)" = 0 ] && exec setpriv --reuid={user} --regid={user} --clear-groups "{path}" "$@"
esac
exec "{path}" "$@"
"""
SETTINGS = """
archive_mode = on
archive_command = '{command}'
unix_socket_directories = '{directory}'
listen_addresses = '127.0.0.1'
fsync = off
"""


@contextmanager
def installed_programs():
    """Yield a directory with pgBackRest and PostgreSQL, which the server's user can run wherever the checkout is.

    PostgreSQL is Debian's if `make engines` has extracted it, and otherwise the embedded version.
    """
    if not (program := shutil.which("pgbackrest")):
        pytest.skip("pgBackRest is not installed here; `make engines` fetches it")
    program = Path(program).resolve()
    with tempfile.TemporaryDirectory(prefix="tiering-programs-", dir="/var/tmp") as name:  # /dev/shm may be noexec
        directory = Path(name)
        directory.chmod(0o755)
        programs = []
        if program.match("backrest/usr/bin/pgbackrest"):
            shutil.copytree(program.parents[1], directory / "usr", symlinks=True)
            programs = list(directory.glob("usr/lib/postgresql/*/bin/*"))
        libraries = ":".join(map(str, directory.glob("usr/lib/*-linux-gnu")))
        (directory / "bin").mkdir()
        for path in (Path(shutil.copy(program, directory)), *programs):
            if path.name.startswith(("pg", "postgres", "initdb")):
                wrapper = directory / "bin" / path.name
                wrapper.write_text(WRAPPER.format(libraries=libraries, path=path, user=NOBODY))
                wrapper.chmod(0o755)
        yield directory / "bin"


class ArchivedServer(ExitStack):
    """Our role owns the database `shop` and may read the settings. `variables` are what Tiering's processes need."""

    def __init__(self, programs):
        super().__init__()
        self.programs = programs
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="tiering-pgbr-")))
        self.data = self.directory / "data"
        self.port = choose_port(set())
        self.configuration = self.directory / "pgbackrest.conf"
        self.archive_command = f"{programs}/pgbackrest --config={self.configuration} --stanza=shop archive-push %p"
        self.variables = {
            "PATH": f"{programs}:{os.environ['PATH']}",
            "PGBACKREST_CONFIG": str(self.configuration),
            "PGBACKREST_ALLOW_ROOT": "y",
        }

    def create(self):
        chown_to_nobody([self.directory])
        self.configuration.write_text(CONFIGURATION.format(self.directory, self.port, PASSPHRASE))
        run_tool(self._command("initdb", "-D", self.data, *OPTIONS, "--wal-segsize=1", "--data-checksums"))
        with (self.data / "postgresql.conf").open("a") as file:
            file.write(SETTINGS.format(command=self.archive_command, directory=self.directory))
        self.start()
        self.pgbackrest("stanza-create")
        self.admin("CREATE ROLE owner LOGIN IN ROLE pg_read_all_settings; CREATE ROLE analyst LOGIN", "postgres")

    def start(self):
        self._process = self.start_on(self.data, self.port)

    def stop(self, how=signal.SIGINT):
        stop_process(self._process, how, 60.0)

    def start_on(self, data, port):
        chown_to_nobody([data, *data.rglob("*")])
        command = self._command("postgres", "-D", data, "-p", str(port))
        process = spawn(command)
        self.callback(stop_process, process, signal.SIGQUIT, 60.0)

        def is_open():
            assert is_running(process), command.log.read_text()
            with suppress(psycopg2.OperationalError):
                return self.admin("SELECT 1", "postgres", port)

        wait_until(is_open, "PostgreSQL answers")
        return process

    def add_backup_standby(self):
        """Start a standby, from which pgBackRest then copies the tables."""
        data = self.directory / "standby"
        port = choose_port({self.port})
        run_tool(self._command("pg_basebackup", "-d", self.url("postgres", "tiering"), "-D", data, "-RNc", "fast"))
        self.start_on(data, port)
        with self.configuration.open("a") as file:
            file.write(f"pg2-path={data}\npg2-socket-path={self.directory}\npg2-port={port}\npg2-user=tiering\n")
            file.write("backup-standby=y\n")

    def url(self, database, role="owner", port=None):
        return f"postgresql://{role}@127.0.0.1:{port or self.port}/{database}"

    def admin(self, statement, database="shop", port=None):
        return run_sql(self.url(database, "tiering", port), statement)

    def create_database(self):
        self.admin("CREATE DATABASE shop OWNER owner STRATEGY file_copy", "postgres")
        return "shop"

    def create_tablespace(self, name):
        location = self.directory / name
        location.mkdir()
        chown_to_nobody([location])
        self.admin(f"CREATE TABLESPACE {name} LOCATION '{location}'")
        self.admin(f"CREATE TABLE {name} TABLESPACE {name} AS SELECT 1 AS n")
        return location

    def pgbackrest(self, *words):
        """Run a command as the owner does."""
        return run_tool(self._command("pgbackrest", f"--config={self.configuration}", "--stanza=shop", *words))

    def backups(self):
        return json.loads(self.pgbackrest("info", "--output=json"))[0]["backup"]

    def time_after_backups(self):
        """Return the time, once the second is over in which the last backup ended."""
        stop = self.backups()[-1]["timestamp"]["stop"]
        wait_until(lambda: datetime.now(UTC).timestamp() > stop + 1, "the next second")
        return self.admin("SELECT clock_timestamp()")[0][0]

    def switch_wal(self):
        self.admin("SELECT pg_logical_emit_message(true, 'test', '')")
        return self.admin("SELECT pg_walfile_name(pg_switch_wal())")[0][0]

    def archive(self):
        """Commit, and return the file in the repository that has this commit."""
        name = self.switch_wal()
        wait_until(lambda: self.archived(f"{name}-*.zst"), f"{name} is archived")
        return self.archived(f"{name}-*.zst")[0]

    def archived(self, pattern):
        return sorted((self.directory / "repository/archive").rglob(pattern))

    def _command(self, name, *words):
        log = self.directory / f"{name}.log"
        environment = bare_environment(self.directory)
        programs = self.programs if (self.programs / name).exists() else find_postgres_bin()
        return ServerCommand(name, [programs / name, *words], log, environment, self.directory, True)
