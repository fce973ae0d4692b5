"""An owner's database with ordinary tables, and beside them their twins, which are never tiered."""

from __future__ import annotations

import json
import subprocess
from contextlib import closing, contextmanager
from dataclasses import replace

import psycopg2

from tests.support.setups.installation import NOW, Installation
from tiering.cli.lifecycle.transitions import shown_name
from tiering.context import open_current_stores
from tiering.embedded.binaries import find_postgres_bin
from tiering.model.unfinished import Staleness
from tiering.query import QueryOptions
from tiering.query.postgres.api import query

DROP_GUARD = 'DROP INDEX tiering."that keeps moved values; see tiering enum-migration --help"'
REPLACING = "SET LOCAL tiering.late = 'replace';"
"""Put this before a write that is meant to replace a moved row, or to leave a duplicate or an orphan."""
TABLES = """
CREATE TABLE customers (id int PRIMARY KEY);
CREATE TABLE orders (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, number text NOT NULL UNIQUE,
                     customer int REFERENCES customers DEFERRABLE INITIALLY DEFERRED, buyer text, total int,
                     doubled int GENERATED ALWAYS AS (2 * total) STORED, created_at timestamp);
CREATE TABLE items (id int PRIMARY KEY, order_id int REFERENCES orders ON DELETE CASCADE, sku text);
CREATE TABLE notes (id int PRIMARY KEY, item_id int NOT NULL REFERENCES items ON DELETE RESTRICT, note text);
CREATE TABLE events (id int PRIMARY KEY, n int, at timestamptz NOT NULL);
CREATE INDEX ON orders (created_at);
CREATE INDEX ON items (order_id);
CREATE INDEX ON notes (item_id);
CREATE INDEX ON events (at);
INSERT INTO customers SELECT generate_series(0, 9);
INSERT INTO orders (number, customer, buyer, total, created_at)
SELECT 'N' || n, n % 10, 'buyer-number-' || n % 7, n,
       CASE WHEN n <= 600 THEN timestamp '2025-01-01' + n * interval '2 h' WHEN n < 610 THEN '2026-06-15' END
FROM generate_series(1, 610) n;
INSERT INTO items SELECT n, nullif(n / 2, 0), 'sku' || n FROM generate_series(1, 1221) n;
INSERT INTO notes SELECT n, 3 * n, 'note' || n FROM generate_series(1, 407) n;
INSERT INTO events SELECT n, n, timestamptz '2025-01-01Z' + n * interval '10 min' FROM generate_series(1, 2000) n;
INSERT INTO events VALUES (0, 0, '2026-06-15Z');
"""
"""600 orders of January and February are due, and 2,000 events of January. Of the other orders, one has no time."""

POLICY = """
shop: {hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 6mo, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  notes: {parent: items, table: Shop.notes, key: [id]}
  items: {parent: orders, table: Shop.items, key: [id]}
  orders: {class: shop, table: Shop.orders, time_column: created_at, time_zone: UTC, key: [id], unit: 1mo,
           subject: buyer}
  events: {class: shop, table: Shop.events, time_column: at, key: [id], unit: 1mo}
"""
FAMILY = ("orders", "items", "notes")
PARENT_AND_CHILD = ("orders", "items")
EVENTS = ("events",)


def write_suite(file, column):
    """Write a suite that a negative value in a column fails."""
    expectation = {"type": "expect_column_values_to_be_between", "kwargs": {"column": column, "min_value": 0}}
    file.write_text(json.dumps({"name": file.stem, "expectations": [expectation]}))


class OrdersInstallation(Installation):
    policy = POLICY

    @classmethod
    def open(cls, settings, directory):
        shop = cls.configured(settings, directory)
        shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        shop.both(TABLES)
        shop.ok("install")
        return shop

    def set_policy(self, *replacements):
        text = self.policy
        for old, new in replacements:
            assert old in text, old
            text = text.replace(old, new)
        (self.directory / "deployments").mkdir(exist_ok=True)
        (self.directory / "deployments" / "policies.yaml").write_text(text)

    def add_key(self, dataset, key):
        """Use the policy with one more key in a dataset."""
        self.set_policy((f"  {dataset}: {{", f"  {dataset}: {{{key}, "))

    def own(self, statement):
        return self.sql(f'SET search_path = "Shop"; {statement}')

    def twin(self, statement):
        return self.sql(f"SET search_path = twin; {statement}")

    def both(self, statement):
        self.own(statement)
        self.twin(statement)

    @contextmanager
    def uncommitted(self, statement):
        """Keep a transaction of the application open, and commit it at the end."""
        with closing(psycopg2.connect(self.setting("hot_pg_url"))) as connection, connection:
            connection.cursor().execute(f'SET search_path = "Shop"; {statement}')
            yield connection

    def run(self, dataset, transition="hot-to-warm"):
        return self.tiering("run", shown_name(transition), "--dataset", dataset, "--at", NOW)

    def count(self, table):
        return self.own(f"SELECT count(*) FROM {table}")[0][0]

    def query(self, statement):
        return [tuple(row) for row in self.ok("query", statement, "--json").json["rows"]]

    def query_remains(self, statement):
        """Read the moved rows of dropped tables as a delete does. `tiering query` refuses them."""
        with self.entered(), open_current_stores() as stores:
            stores = replace(stores, tolerates=lambda dataset, staleness: staleness is Staleness.DROP)
            return [tuple(row.values()) for row in query(stores, statement, QueryOptions(None, print)).to_pylist()]

    def assert_same_remains(self, *datasets):
        self.assert_same_answer(*datasets, ask=self.query_remains)

    def dump(self, schema="Shop"):
        """Dump a schema's definitions, without our triggers and the default partition `others`, which has more."""
        options = ["--schema-only", "--quote-all-identifiers", f'--schema="{schema}"', "--exclude-table=*.others"]
        text = subprocess.check_output([find_postgres_bin() / "pg_dump", *options, self.setting("hot_pg_url")])
        lines = text.decode().replace(f'"{schema}"', "s").splitlines()
        return [line for line in lines if line and not line.startswith(("--", "\\")) and "zz_tiering_" not in line]

    def assert_same_answer(self, *datasets, ask=None):
        """Compare `tiering query`, or another function, with the twins, in all of their columns."""
        for name in datasets:
            columns = self.twin(
                f"SELECT attname FROM pg_attribute WHERE attrelid = '{name}'::regclass AND attnum > 0 AND atttypid > 0"
            )
            listed = ", ".join(f'"{column}"::text' for (column,) in columns)
            select = f"SELECT {listed} FROM {name} t ORDER BY t.id"
            assert (ask or self.query)(select) == self.twin(f"SET TimeZone = UTC; {select}"), name

    def assert_all_in_place(self, *tables):
        for name in tables:
            assert self.own(f"TABLE {name} ORDER BY id") == self.twin(f"TABLE {name} ORDER BY id"), name
