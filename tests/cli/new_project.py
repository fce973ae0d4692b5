"""A new user's empty directory and database. The schema `plain` holds a copy of the tables that is never tiered."""

import io
import json
import os
import pty
import sys
from contextlib import chdir, closing, redirect_stdout

import psycopg2

from tests.support.commands import run_in_process
from tests.text.outputs import terminal
from tiering.cli import commands as cli

# An order a day, with two items each. The old ones are from January and February 2024.
TABLES = """
CREATE TABLE orders (id bigint PRIMARY KEY, total numeric(10, 2), created_at timestamptz NOT NULL);
CREATE TABLE items (id bigint PRIMARY KEY, order_id bigint NOT NULL REFERENCES orders ON DELETE CASCADE, product text);
CREATE INDEX ON orders (created_at);
CREATE INDEX ON items (order_id);
INSERT INTO orders SELECT n, n * 1.25, timestamptz '2024-01-01 12:00Z' + n * interval '1 day'
FROM generate_series(0, 59) n;
INSERT INTO orders VALUES (100, 1, '{newest}');
INSERT INTO items SELECT id * 2 + n, id, 'tea' FROM orders, generate_series(0, 1) n;
ANALYZE orders, items;
"""
AT = "2024-06-15T00:00Z"
POLICY = """
history: {ages}
datasets:
  orders: {{class: history, table: public.orders, time_column: created_at, key: [id], unit: {unit}}}
  items: {{parent: orders, table: public.items, key: [id]}}
"""


class Project:
    """An empty directory, and a shell in which only the database's URL is exported."""

    def __init__(self, settings, directory):
        self.url = settings.hot_pg_url.get_secret_value()
        self.directory = directory
        self.new_terminal = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
        self.variables = self.new_terminal | {"TIERING_HOT_PG_URL": self.url}
        tables = TABLES.format(newest=AT)
        self.sql(f"{tables}; CREATE SCHEMA plain; SET search_path = plain; {tables}")

    def sql(self, statement):
        with closing(psycopg2.connect(self.url)) as connection, connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def write_policy(self, ages="{warm_to_cold: 1mo, retention: never}", unit="1mo", more=""):
        (self.directory / "policies.yaml").write_text(POLICY.format(ages=ages, unit=unit) + more)

    def tiering(self, *words, code=0, variables=None):
        done = run_in_process(variables or self.variables, self.directory, *words)
        assert code in (None, done.returncode), done.stdout + done.stderr
        return done

    def run(self, *words, code=0, at=AT):
        return json.loads(self.tiering("run", "--at", at, "--json", *words, code=code).stdout)

    def run_on_terminal(self, answer, monkeypatch):
        """Return the exit code of `tiering run`, and what it has shown before and after its question."""
        monkeypatch.setenv("TIERING_HOT_PG_URL", self.url)
        ours, theirs = pty.openpty()
        os.write(ours, answer)
        stdin = sys.stdin
        try:
            with open(theirs) as sys.stdin, terminal() as shown, redirect_stdout(io.StringIO()), chdir(self.directory):
                code = cli.run(["run", "--at", AT])
        finally:
            sys.stdin = stdin
            os.close(ours)
        return code, " ".join(b"".join(shown).decode().split())

    def relations(self):
        return self.sql("SELECT relnamespace::regnamespace::text, relname FROM pg_class ORDER BY 1, 2")

    def files(self):
        return sorted(path.name for path in self.directory.iterdir())

    def hot_ids(self):
        return [row[0] for row in self.sql("SELECT id FROM public.orders ORDER BY id")]

    def assert_same_rows(self, variables=None):
        for query in ("SELECT id, (total * 100)::bigint FROM {}orders", "SELECT id, order_id, product FROM {}items"):
            answer = self.tiering("query", f"{query.format('')} ORDER BY 1", "--json", variables=variables)
            rows = [tuple(row) for row in json.loads(answer.stdout)["rows"]]
            assert rows == self.sql(f"{query.format('plain.')} ORDER BY 1")
