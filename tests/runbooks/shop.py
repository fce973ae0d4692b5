"""The reader of the manual's main pages: one ordinary table, on a PostgreSQL of their own, with no superuser."""

import os
import subprocess
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta

import psycopg2

from tests.runbooks.lost import new_directory
from tests.runbooks.pages import Shell, code_block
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
BACKUPS = "../guides/backups"
DATA = "/srv/pg/data"
SIDE_COPY = "/var/tmp/before"
VAULT = "/mnt/backup/tiering"
ORDERS = """
    CREATE TABLE orders (id bigint PRIMARY KEY, customer text NOT NULL, shop_id int NOT NULL,
                         total numeric(10, 2) NOT NULL, created_at timestamptz NOT NULL);
    CREATE INDEX ON orders (created_at);
    INSERT INTO orders
    SELECT n, 'u-' || 4700 + n % 100, n % 10, 10 + n % 90, timestamptz '2024-01-01 00:00Z' + n * interval '1 hour'
    FROM generate_series(0, 2903) n;
    ANALYZE orders
"""


@contextmanager
def open_shop():
    """Yield a shop with four months of orders and a drafted policy. Nothing is installed."""
    with new_directory() as root, ExitStack() as cleanup:
        shop = Shop(root)
        for directory in (DATA, SIDE_COPY):
            cleanup.callback(shop.shell.run, f"pg_ctl -D {root}{directory} -m immediate stop", None)
        cleanup.callback(shop.stop_services)
        shop.create_database()
        shop.shell.run("tiering init orders --after 1mo")
        yield shop


class Shop:
    """A project directory and a server. The pages' absolute paths are below `root`."""

    def __init__(self, root):
        self.root = root
        self.port = choose_port(set())
        self.url = f"postgresql://owner@127.0.0.1:{self.port}/shop"
        self.directory = root / "shop"
        self.policy = self.directory / "policies.yaml"
        self._services = []
        for name in ("shop", "srv/pg", "var/tmp", "mnt/backup"):
            (root / name).mkdir(parents=True)
        variables = {"TIERING_HOT_PG_URL": self.url, "TIERING_WARM_PG_URL": self.url}
        self.shell = Shell(self.directory, prepared=False, variables=variables | {"TIERING_POLICIES": str(self.policy)})
        self.shell.run(f'export PATH="$PATH:{find_postgres_bin()}"')
        for program in ("initdb", "pg_ctl"):
            self.shell.run(f"alias {program}='{AS_OWNER}{find_postgres_bin()}/{program}'")

    def create_database(self):
        data = f"{self.root}{DATA}"
        options = f"-c port={self.port} -c unix_socket_directories= -c fsync=off"
        self.shell.run(f"initdb -D {data} -U postgres -A trust -E UTF8 --no-locale --no-sync {options}")
        self.shell.run(f"pg_ctl -D {data} -l {data}.log start")
        role = "CREATE ROLE owner LOGIN REPLICATION IN ROLE pg_read_all_settings"
        self.shell.run(
            f"psql -h 127.0.0.1 -p {self.port} -U postgres -c '{role}' -c 'CREATE DATABASE shop OWNER owner'"
        )
        self.sql(ORDERS)

    def sql(self, statement):
        with closing(psycopg2.connect(self.url)) as connection, connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def orders(self):
        """Read the rows of all tiers."""
        return self.shell.run("tiering query 'SELECT id, customer, total FROM orders ORDER BY 1' --json").json["rows"]

    def places(self, *paths):
        """Return the `fill` for these paths of a page."""
        return {path: f"{self.root}{path}" for path in paths}

    def extend_policy(self, page, heading):
        self.policy.write_text(self.policy.read_text() + code_block(page, heading, "yaml"))

    def set_up_backups(self):
        """Follow the guide, up to a running archiver."""
        self.shell.follow(BACKUPS, "Take a backup", fill=self.places(VAULT))
        self.extend_policy(BACKUPS, "Back up continuously")
        self.start_service(code_block(BACKUPS, "Back up continuously", "sh"))
        self.wait_archived()

    def start_service(self, command):
        self._services.append(subprocess.Popen(command.split(), cwd=self.directory, env=self.shell.variables))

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

    def hand_over(self, path):
        """Give a directory that root has restored to PostgreSQL's user, as whom the reader works."""
        if AS_OWNER:
            self.shell.run(f"chown -R {NOBODY} {self.root}{path}")

    def wait_open(self, port):
        wait_until(
            lambda: self.shell.run(f"pg_isready -h 127.0.0.1 -p {port}", None).code == 0, "the end of the replay"
        )
