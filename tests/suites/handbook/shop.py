"""The reader of the handbook: a shop on a PostgreSQL server of its own, whose role is not a superuser."""

import os
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta

import psycopg2
import yaml

from tests.suites.runbooks.lost import new_directory
from tests.suites.runbooks.pages import Shell, code_block
from tests.support.wait import wait_until
from tiering.backup.api import backups_of
from tiering.backup.catalogue import open_catalogue
from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import NOBODY
from tiering.model.backup import StoreName
from tiering.settings import load_recovery_settings

AS_NOBODY = (
    f"setpriv --reuid={NOBODY} --regid={NOBODY} --clear-groups "
    "--inh-caps=+dac_override --ambient-caps=+dac_override --securebits=+no_setuid_fixup "
)
"""How the embedded stack runs PostgreSQL's programs under root."""
AS_OWNER = AS_NOBODY if os.geteuid() == 0 else ""
FIRST_TABLE = "../handbook/first-table"
CONNECT = "1. Connect to your database"
EXAMPLE_URL = "postgresql://owner:password@localhost:5432/shop"
DATA = "/srv/pg/data"
SIDE_COPY = "/var/tmp/before"
VAULT = "/mnt/backup/tiering"


@contextmanager
def open_shop(installed=None):
    """Yield a shop with an empty database and an empty project directory. `installed` is passed to `Shell`."""
    with new_directory() as root, ExitStack() as cleanup:
        shop = Shop(root, installed)
        for directory in (DATA, SIDE_COPY):
            cleanup.callback(shop.shell.run, f"pg_ctl -D {root}{directory} -m immediate stop", None)
        cleanup.callback(shop.stop_services)
        shop.create_database()
        yield shop


class Shop:
    """A project directory and a server. The pages' absolute paths are below `root`."""

    def __init__(self, root, installed):
        self.root = root
        self.port = choose_port(set())
        self.url = f"postgresql://owner@127.0.0.1:{self.port}/shop"
        self.directory = root / "shop"
        self.policy = self.directory / "policies.yaml"
        self._services = []
        for name in ("shop", "srv/pg", "var/tmp", "mnt/backup"):
            (root / name).mkdir(parents=True)
        self.lake_service_port = choose_port({self.port})
        variables = {"TIERING_LAKE_SERVICE_LISTEN": f"127.0.0.1:{self.lake_service_port}", "PYTHONPATH": ""}
        self.shell = Shell(self.directory, prepared=False, variables=variables, installed=installed)
        # The pages' SQL for a superuser is followed with `database="admin"`.
        self.shell.run(f"TIERING_ADMIN_PG_URL=postgresql://postgres@127.0.0.1:{self.port}/shop")
        self.shell.run(f'export PATH="$PATH:{find_postgres_bin()}"')
        for program in ("initdb", "pg_ctl"):
            self.shell.run(f"alias {program}='{AS_OWNER}{find_postgres_bin()}/{program}'")

    def create_database(self):
        data = f"{self.root}{DATA}"
        options = f"-c port={self.port} -c unix_socket_directories= -c fsync=off"
        self.shell.run(f"initdb -D {data} -U postgres -A trust -E UTF8 --no-locale --no-sync {options}")
        self.shell.run(f"pg_ctl -D {data} -l {data}.log start")
        role = "CREATE ROLE owner LOGIN"
        self.shell.run(
            f"psql -h 127.0.0.1 -p {self.port} -U postgres -c '{role}' -c 'CREATE DATABASE shop OWNER owner'"
        )

    def create_tables(self):
        self.sql(code_block(FIRST_TABLE, CONNECT, "sql"))

    def follow(self, page, *headings):
        for heading in headings:
            self.shell.follow(page, heading)

    def sql(self, statement, *, keep=True):
        """Run statements, and return the rows of the last one. Without `keep`, they are rolled back."""
        with closing(psycopg2.connect(self.url)) as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            if keep:
                connection.commit()
            return cursor.fetchall() if cursor.description else None

    def places(self, *paths):
        """Return the `fill` for these paths of a page."""
        return {path: f"{self.root}{path}" for path in paths}

    def edit_policy(self, page, heading):
        """Add or change the lines that the page shows, and keep the others."""
        policy = yaml.safe_load(self.policy.read_text())
        _merge(policy, yaml.safe_load(code_block(page, heading, "yaml")))
        self.policy.write_text(yaml.safe_dump(policy, sort_keys=False))

    def start_service(self, page, heading):
        self._services.append(self.shell.start(page, heading))

    def stop_services(self):
        for service in self._services:
            service.terminate()
            service.wait()

    def wait_archived(self):
        """Wait until the next whole second can be restored, and return it."""
        second = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1)
        catalogue = open_catalogue(load_recovery_settings(self.directory / ".env"))

        def is_archived():
            self.sql("CREATE TABLE written (); DROP TABLE written")  # an idle server's WAL is uploaded later
            return backups_of(catalogue, StoreName.POSTGRESQL, "main").window().ends > second

        wait_until(is_archived, "the WAL archive")
        return second

    def wait_open(self, port):
        wait_until(
            lambda: self.shell.run(f"pg_isready -h 127.0.0.1 -p {port}", None).code == 0, "the end of the replay"
        )


def _merge(section, changes):
    for key, value in changes.items():
        if isinstance(value, dict):
            _merge(section.setdefault(key, {}), value)
        else:
            section[key] = value
