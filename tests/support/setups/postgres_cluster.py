"""An owner's PostgreSQL primary and standby, operated with PostgreSQL's own programs. A member is named by its port."""

from __future__ import annotations

import shutil
import signal
import tempfile
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psycopg2

from tests.support.wait import wait_until
from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import (
    ServerCommand,
    bare_environment,
    chown_to_nobody,
    is_running,
    run_tool,
    send_signal,
    spawn,
)

PASSWORD = "of-a-test"
_SETTINGS = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
wal_keep_size = 128MB
summarize_wal = on
hot_standby_feedback = on
log_line_prefix = '%m [%p] %a '
log_lock_waits = on
"""


@contextmanager
def postgres_cluster():
    with tempfile.TemporaryDirectory(prefix="tiering-cluster-") as name:
        chown_to_nobody([Path(name)])
        with closing(PostgresCluster(Path(name))) as cluster:
            cluster.create()
            yield cluster


class PostgresCluster:
    """Our role owns the database `shop`, and is no superuser."""

    def __init__(self, directory):
        self.directory = directory
        self.primary = choose_port(set())
        self.standby = choose_port({self.primary})
        hosts = f"127.0.0.1:{self.primary},127.0.0.1:{self.standby}"
        self.url = f"postgresql://shop:{PASSWORD}@{hosts}/shop?target_session_attrs=read-write"
        self._processes = {}

    def create(self):
        (self.directory / "password").write_text(PASSWORD)
        login = ("-U", "admin", "--pwfile=password", "--auth=scram-sha-256")
        run_tool(self._command(self.primary, "initdb", *login, "--no-sync", "--encoding=UTF8", "--wal-segsize=1"))
        with (self.directory / str(self.primary) / "postgresql.conf").open("a") as file:
            file.write(_SETTINGS)
        self.start(self.primary)
        self.sql(self.primary, f"CREATE ROLE shop LOGIN REPLICATION PASSWORD '{PASSWORD}' IN ROLE pg_monitor")
        self.sql(self.primary, "CREATE DATABASE shop OWNER shop")
        self.rebuild_standby()

    def close(self):
        for port in list(self._processes):
            self.stop(port, signal.SIGQUIT)

    def member_url(self, port, user="shop", database="shop"):
        return f"postgresql://{user}:{PASSWORD}@127.0.0.1:{port}/{database}"

    def sql(self, port, statement, parameters=None, database="postgres"):
        """Run a statement on one member, as a superuser."""
        with closing(psycopg2.connect(self.member_url(port, "admin", database))) as connection:
            connection.autocommit = True
            with connection.cursor() as cursor:
                cursor.execute(statement, parameters)
                return cursor.fetchall() if cursor.description is not None else []

    def set_everywhere(self, name, value):
        for port in self._processes:
            self.sql(port, f"ALTER SYSTEM SET {name} = %s", [value])
            self.sql(port, "SELECT pg_reload_conf()")

    def start(self, port):
        def answers():
            with suppress(psycopg2.OperationalError):
                return self.sql(port, "SELECT true")

        source = f"host=127.0.0.1 port={self.primary} user=admin application_name=member_{port}"
        self._processes[port] = spawn(self._command(port, "postgres", f"--port={port}", f"--primary_conninfo={source}"))
        wait_until(answers, "the member's start")

    def stop(self, port, how=signal.SIGINT):
        """Request a shutdown, by default a fast one, and never force it."""
        send_signal(self._processes[port], how)
        wait_until(lambda: not is_running(self._processes[port]), "the member's shutdown")
        del self._processes[port]

    def start_standby(self):
        (self.directory / str(self.standby) / "standby.signal").touch()
        chown_to_nobody([self.directory / str(self.standby) / "standby.signal"])
        self.start(self.standby)
        self.await_replay()

    def rebuild_standby(self):
        shutil.rmtree(self.directory / str(self.standby), ignore_errors=True)
        source = ("-h", "127.0.0.1", "-p", str(self.primary), "-U", "admin")
        run_tool(self._command(self.standby, "pg_basebackup", *source, "--checkpoint=fast", "--no-sync"))
        self.start_standby()

    def await_replay(self):
        [(lsn,)] = self.sql(self.primary, "SELECT pg_current_wal_flush_lsn()")
        has_replayed = "SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming' AND pg_last_wal_replay_lsn() >= %s"
        wait_until(lambda: self.sql(self.standby, has_replayed, [lsn]), "the standby's replay")

    def cut_off_standby(self):
        """End replication, while both members keep running."""
        with (self.directory / str(self.primary) / "pg_hba.conf").open("r+") as file:
            rules = file.read()
            file.seek(0)
            file.write(f"host replication admin all reject\n{rules}")
        self.sql(self.primary, "SELECT pg_reload_conf()")
        end = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_replication WHERE usename = 'admin'"
        wait_until(lambda: not self.sql(self.primary, end), "the end of replication")

    def switch_over(self):
        self.stop(self.primary)
        self._promote()
        self.start_standby()

    def fail_over(self):
        """Crash the primary, and promote the standby. The cluster has no standby until `rebuild_standby`."""
        self.stop(self.primary, signal.SIGQUIT)
        self._promote()

    def _promote(self):
        self.sql(self.standby, "SELECT pg_promote(wait_seconds => 600)")
        self.primary, self.standby = self.standby, self.primary

    def _command(self, port, program, *options):
        words = [find_postgres_bin() / program, "-D", self.directory / str(port), *options]
        environment = bare_environment(self.directory) | {"PGPASSWORD": PASSWORD}
        log = self.directory / f"{port}.log"
        return ServerCommand(program, words, log, environment, self.directory, unprivileged=True)
