"""A shop on a PostgreSQL like a managed one: our role owns its databases, and is neither superuser nor replicator."""

import secrets
import shutil
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg2
from dotenv import set_key

from tests.support.servers.older_postgres import older_postgres
from tests.support.setups.installation import NOW, Installation
from tiering.backup.catalogue import open_catalogue
from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.ports import choose_port
from tiering.settings import load_recovery_settings

POLICY = """\
shop: {hot_to_warm: 1mo, warm_to_cold: 4mo, retention: 100y}
sweep: {undo_window: 50y, grace: 1d}
datasets:
  orders: {class: shop, table: public.orders, time_column: placed_at, key: [id], unit: 1mo, subject: buyer}
backup_strategy:
  postgresql: {full: every 1h, retention: 7d}
  lake: {full: every 1h, retention: 7d}
disaster_recovery:
  probe: 10min
  components:
    shop_api: {store: postgresql, query: "SELECT * FROM live.orders JOIN shops ON shops.id = shop_id"}
  tiers:
    1: {components: [postgresql_primary, shop_api, archival_data], rto: 1h, rpo: 2h}
"""
TYPES = """CREATE EXTENSION citext; CREATE TYPE status AS ENUM ('open', 'paid');
           CREATE DOMAIN cents AS bigint CHECK (VALUE >= 0)"""
TABLES = """
    CREATE FUNCTION fee() RETURNS bigint LANGUAGE sql AS 'SELECT 7';
    CREATE TABLE shops (id serial PRIMARY KEY, name citext UNIQUE);
    CREATE TABLE orders (
        id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, dropped int, placed_at timestamptz NOT NULL,
        shop_id int REFERENCES shops, buyer text, state status, amount cents, fee bigint DEFAULT fee());
    ALTER TABLE orders DROP dropped;
    CREATE INDEX ON orders (placed_at);
    ALTER TABLE orders ENABLE ROW LEVEL SECURITY;
    CREATE POLICY paid_only ON orders TO analyst USING (state = 'paid');
    GRANT SELECT ON orders TO analyst;
    INSERT INTO shops (name) VALUES ('North'), (E'S\\\\.\\nouth');
    INSERT INTO orders (placed_at, shop_id, buyer, state, amount)
    SELECT %s - days * interval '1 day', 1 + n %% 2, 'user-' || n, (enum_range(NULL::status))[1 + n %% 2], n + days
    FROM unnest(ARRAY[0, 90, 210]) days, generate_series(1, 10) n;
    CREATE MATERIALIZED VIEW shop_names AS SELECT name FROM shops;
"""


def run_sql(url, statement, parameters=None):
    with closing(psycopg2.connect(url)) as connection:
        connection.autocommit = True
        cursor = connection.cursor()
        cursor.execute(statement, parameters)
        return cursor.fetchall() if cursor.description is not None else []


class RentedServer:
    def __init__(self, admin_url):
        self._base = admin_url.rpartition("/")[0]
        self.admin("CREATE ROLE owner LOGIN CREATEDB; CREATE ROLE analyst LOGIN")

    def url(self, database, role="owner"):
        return f"{self._base}/{database}".replace("//tiering@", f"//{role}:a-password@")

    def admin(self, statement, database="postgres"):
        return run_sql(self.url(database, "tiering"), statement)

    def create_database(self, name=None):
        name = name or f"shop_{secrets.token_hex(4)}"
        self.admin(f"CREATE DATABASE {name} OWNER owner")
        return name


@contextmanager
def rented_server():
    """Start PostgreSQL 14 if `make engines` has fetched it, and otherwise the embedded version."""
    link = shutil.which("postgres-14")
    with older_postgres(14, programs=Path(link).resolve().parent if link else find_postgres_bin()) as url:
        server = RentedServer(url("postgres"))
        print(server.admin("SELECT version()"))
        yield server


class RentedShop(Installation):
    """30 orders. After `tier`, each tier has ten."""

    @classmethod
    def create(cls, server, settings, directory, *, databases=1):
        shop = cls.configured(settings.model_copy(update={"hot_mongo_url": None, "warm_mongo_url": None}), directory)
        shop.write_policy(POLICY)
        shop.set("lake_service_listen", f"127.0.0.1:{choose_port(set())}")
        shop.use(server, *(server.create_database() for _ in range(databases)))
        for database in ("hot", "warm")[:databases]:
            shop.sql(TYPES, database=database)
        shop.sql(TABLES, (NOW,))
        return shop

    def write_policy(self, text):
        (self.directory / "deployments" / "policies.yaml").write_text(text)

    def set(self, name, value):
        set_key(self.directory / ".env", f"TIERING_{name.upper()}", value)

    def use(self, server, *names):
        self.databases = names
        self.set("hot_pg_url", server.url(names[0]))
        self.set("warm_pg_url", server.url(names[-1]))

    def tier(self):
        """Install and move; return the orders as the plain table had them."""
        orders = [list(row) for row in self.sql("SELECT id, buyer, state, amount FROM orders ORDER BY id")]
        self.ok("install")
        self.move("orders", "hot-to-warm", "warm-to-cold")
        assert self.sql("SELECT tier FROM tiering.unit ORDER BY 1", database="warm") == [("cold",), ("warm",)]
        return orders

    def orders(self, amount="amount"):
        return self.ok("query", f"SELECT id, buyer, state, {amount}::bigint FROM orders ORDER BY id", "--json").json[
            "rows"
        ]

    def allow_to_omit(self, *patterns):
        self.write_policy(POLICY.replace("postgresql: {", f"postgresql: {{may_omit: {list(patterns)}, "))

    def back_up(self, *options):
        return self.ok("backup", "postgresql", *options, "--json").json["backups"][0]

    def recover(self, into="env:TIERING_HOT_PG_URL", to="latest"):
        return self.tiering("recover", "--to", to, "--into", f"postgresql={into}", "--json")

    def catalogue(self):
        return open_catalogue(load_recovery_settings(self.directory / ".env"))

    def backup_remarks(self):
        remarks = self.tiering("doctor", "--json").json["remarks"]
        return [remark for remark in remarks if remark["topic"] in ("backups", "backup method")]
