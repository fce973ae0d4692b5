"""A PostgreSQL that is laid out as CloudNativePG's: its settings name paths in the pod's directory `controller`."""

import shutil
import signal
import subprocess

from tests.support.servers.debian_postgres import DebianServer
from tests.support.servers.older_postgres import OPTIONS
from tiering.embedded.processes import chown_to_nobody, run_tool

SETTINGS = """
archive_mode = 'on'
archive_command = '{controller}/manager wal-archive --token secret %p'
archive_timeout = '5min'
allow_alter_system = 'off'
hot_standby = 'true'
listen_addresses = '127.0.0.1'
logging_collector = 'on'
log_destination = 'csvlog'
log_directory = '{controller}/log'
max_worker_processes = '32'
shared_buffers = '16MB'
shared_preload_libraries = ''
ssl = 'on'
ssl_ca_file = '{controller}/certificates/server.crt'
ssl_cert_file = '{controller}/certificates/server.crt'
ssl_key_file = '{controller}/certificates/server.key'
unix_socket_directories = '{controller}/run'
wal_keep_size = '512MB'
wal_level = 'logical'
wal_log_hints = 'on'
"""
OVERRIDES = """
recovery_target_timeline = 'latest'
restore_command = '{controller}/manager wal-restore %f %p'
primary_slot_name = '_cnpg_postgres_1'
"""
RULES = """\
local all all peer map=local
hostssl replication streaming_replica all cert
hostssl all tiering 127.0.0.1/32 trust
hostssl replication all all scram-sha-256
hostssl all all all scram-sha-256
"""


class OperatorServer(DebianServer):
    """`tiering` is its superuser, and `app` has the privileges that infra/kubernetes/stores gives its role."""

    def create(self):
        chown_to_nobody([self.directory])
        run_tool(self._command("initdb", "-D", self.data, *OPTIONS, "--wal-segsize=1"))
        self.start_pod()
        self.sql("ALTER ROLE tiering PASSWORD 'a-password'")
        self.sql("CREATE ROLE app LOGIN REPLICATION CREATEDB PASSWORD 'a-password' IN ROLE pg_monitor, pg_checkpoint")
        self.sql("ALTER DATABASE postgres OWNER TO app")

    @property
    def controller(self):
        return self.directory / "controller"

    def create_controller(self):
        for name in ("certificates", "log", "run"):
            (self.controller / name).mkdir(parents=True)
        (self.controller / "manager").write_text("#!/bin/sh\n")
        (self.controller / "manager").chmod(0o755)
        command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=postgres -keyout server.key -out server.crt"
        subprocess.run(command.split(), cwd=self.controller / "certificates", check=True, capture_output=True)
        chown_to_nobody([*self.controller.rglob("*")])

    def start_pod(self):
        """Write the files that the operator writes, which leaves postgresql.auto.conf alone, and start the server."""
        self.create_controller()
        (self.data / "postgresql.conf").write_text("include 'custom.conf'\ninclude 'override.conf'\n")
        (self.data / "custom.conf").write_text(SETTINGS.format(controller=self.controller))
        (self.data / "override.conf").write_text(OVERRIDES.format(controller=self.controller))
        (self.data / "pg_hba.conf").write_text(RULES)
        self.start(self.data)

    def socket_options(self):
        return ()

    def lose(self):
        self.stop(signal.SIGQUIT)
        shutil.rmtree(self.controller)
        shutil.rmtree(self.data)
