"""A PostgreSQL that is laid out as Debian's: its data directory has no configuration files."""

import signal
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import psycopg2

from tests.support.servers.older_postgres import OPTIONS
from tests.support.setups.rented_postgres import run_sql
from tests.support.wait import wait_until
from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import (
    ServerCommand,
    bare_environment,
    chown_to_nobody,
    is_running,
    run_tool,
    spawn,
    stop_process,
)

TOKEN = "it's a \\ secret 名"
LDAP_PASSWORD = "ldap-secret"
SETTINGS = r"""
data_directory = '{data}'
external_pid_file = '{etc}/pid'
logging_collector = on
log_directory = '{etc}'
archive_command = 'true --password=secret'
timezone = 'Asia/Kathmandu'
app.token = 'it''s a \\ secret 名'
fsync = off
include_dir 'conf.d'
"""
RULES = f"""\
# Maintained by Ren\xe9e @ the office
host all "all" 127.0.0.1/32 reject
host all nobody 127.0.0.1/32 ldap ldapserver=127.0.0.1 ldapbasedn=x ldapbinddn=x ldapbindpasswd={LDAP_PASSWORD}
include_if_exists absent.conf
include_dir "hba.d"
"""


class DebianServer(ExitStack):
    """`tiering` is its superuser, and `backups` has the privileges that the manual lists."""

    def __init__(self, programs=None):
        super().__init__()
        self.programs = programs or find_postgres_bin()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="tiering-deb-")))
        self.data = self.directory / "data"
        self.etc = self.directory / "etc"
        self.port = choose_port(set())

    def create(self):
        chown_to_nobody([self.directory])
        run_tool(self._command("initdb", "-D", self.data, *OPTIONS, "--wal-segsize=1"))
        for name in ("conf.d", "hba.d"):
            (self.etc / name).mkdir(parents=True)
        (self.data / "pg_hba.conf").rename(self.etc / "hba.d/default.conf")
        (self.data / "postgresql.conf").unlink()
        (self.data / "pg_ident.conf").unlink()
        (self.etc / "postgresql.conf").write_text(SETTINGS.format(data=self.data, etc=self.etc), "utf-8")
        (self.etc / "conf.d/memory.conf").write_text("work_mem = 7MB\n")
        (self.etc / "pg_hba.conf").write_text(RULES, "latin-1")
        (self.etc / "pg_ident.conf").write_text("admins root tiering\n")
        self.start(self.etc, "--max_prepared_transactions=3")
        self.sql("ALTER ROLE tiering PASSWORD 'a-password'")
        self.sql("CREATE ROLE backups LOGIN REPLICATION IN ROLE pg_read_all_settings")

    def start(self, directory, *options):
        chown_to_nobody([directory, *directory.rglob("*")])
        command = self._command("postgres", "-D", directory, "-p", str(self.port), *self.socket_options(), *options)
        self._process = spawn(command)
        self.callback(stop_process, self._process, signal.SIGQUIT, 60.0)

        def is_open():
            assert is_running(self._process), command.log.read_text()
            with suppress(psycopg2.OperationalError):
                return self.sql("SELECT 1")

        wait_until(is_open, "PostgreSQL answers")

    def socket_options(self):
        return "-k", self.directory

    def stop(self, how):
        stop_process(self._process, how, 60.0)

    def url(self, role):
        return f"postgresql://{role}:a-password@127.0.0.1:{self.port}/postgres"

    def sql(self, statement, role="tiering"):
        return run_sql(self.url(role), statement)

    def _command(self, name, *words):
        log = self.directory / f"{name}.log"
        environment = bare_environment(self.directory)
        return ServerCommand(name, [self.programs / name, *words], log, environment, self.directory, True)
