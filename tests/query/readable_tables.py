"""Tables with the names and types that PostgreSQL accepts, each tiered beside a plain copy in another database."""

import json
from contextlib import closing, contextmanager
from dataclasses import dataclass, field

import psycopg2
import pyarrow as pa

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.cli.lifecycle.transitions import shown_name
from tiering.context import load_policies
from tiering.model.choices import QueryEngine
from tiering.query import QueryOptions, run_query
from tiering.query.postgres.results import convert_result
from tiering.stores.opening import open_stores

TIMES = (days_ago(600), days_ago(600), days_ago(200), days_ago(200), NOW)


def quote(name):
    return '"' + name.replace('"', '""') + '"'


@dataclass(frozen=True)
class Table:
    """A table with a key, a time, and further columns, each with its type and two values."""

    dataset: str
    columns: dict = field(default_factory=lambda: {"v": ("int", "1", "2")})
    schema: str = "public"
    name: str = ""
    key: str = "id"
    time: str = "created"

    @property
    def path(self):
        return f"{quote(self.schema)}.{quote(self.name or self.dataset)}"

    def create(self, cursor):
        columns = "".join(f", {quote(name)} {pg_type}" for name, (pg_type, *_) in self.columns.items())
        cursor.execute(f"CREATE SCHEMA IF NOT EXISTS {quote(self.schema)}")
        fixed = f"{quote(self.key)} int PRIMARY KEY, {quote(self.time)} timestamptz NOT NULL"
        cursor.execute(f"CREATE TABLE {self.path} ({fixed}{columns})")
        for number, at in enumerate(TIMES):
            self.insert(cursor, number, at)

    def insert(self, cursor, number, at):
        """Insert a row. The first four have the two values in turn, and the fifth has NULLs."""
        values = [None if number == 4 else column[1 + number % 2] for column in self.columns.values()]
        row = cursor.mogrify("%s", [(number, at, *values)]).decode()
        cursor.execute(f"INSERT INTO {self.path} VALUES {row}")

    @property
    def policy(self):
        keys = {"class": "web", "table": self.path, "time_column": self.time, "key": [self.key], "unit": "1mo"}
        return f"  {json.dumps(self.dataset)}: {json.dumps(keys, ensure_ascii=False)}\n"


def write_policy(site, tables):
    head = "web: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: 3y}\ndatasets:\n"
    (site.directory / "deployments" / "policies.yaml").write_text(head + "".join(table.policy for table in tables))


@contextmanager
def connect(site, database=None):
    with closing(psycopg2.connect(site.setting("hot_pg_url"), dbname=database)) as connection:
        connection.autocommit = True
        with connection.cursor() as cursor:
            cursor.execute("SET TimeZone = UTC")
            yield cursor


class ReadableSite(Installation):
    def read_plain(self, statement):
        """Return the plain table's result, with the Arrow types that the PostgreSQL engine gives to its text."""
        self.plain.execute(f"SELECT * FROM ({statement}) result LIMIT 0")
        oids = [column.type_code for column in self.plain.description]
        with self.plain.connection.cursor() as cursor:
            psycopg2.extensions.register_type(psycopg2.extensions.new_type(tuple(oids), "TEXT", _keep), cursor)
            cursor.execute(statement)
            texts = [pa.array(column, pa.string()) for column in zip(*cursor.fetchall(), strict=True)]
            return convert_result(pa.table(texts, [column.name for column in cursor.description]), oids)

    def accepts(self, statement):
        try:
            self.plain.execute(statement)
        except psycopg2.errors.UndefinedFunction, psycopg2.errors.AmbiguousFunction:
            return False
        return True

    def assert_as_plain(self, statement, engines=(QueryEngine.AUTO,)):
        expected = self.read_plain(statement)
        for engine in engines:
            warnings = []
            rows = run_query(self.stores, statement, engine, QueryOptions(None, warnings.append)).rows
            assert (rows.column_names, warnings) == (expected.column_names, []), (engine, statement)
            for name, ours, plain in zip(rows.column_names, rows.columns, expected.columns, strict=True):
                assert repr(ours.to_pylist()) == repr(plain.to_pylist()), (engine, name, statement)


def _keep(text, _cursor):
    return text


@contextmanager
def open_site(settings, directory, setup, tables):
    """Create and tier the tables. Each then has rows in the lake, in the warm tier, and a late and a hot row."""
    settings = without_mongo(settings)
    site = ReadableSite.configured(settings, directory)
    write_policy(site, tables)
    plain_database = site.sql("SELECT current_database()")[0][0] + "_plain"
    site.sql(f"CREATE DATABASE {plain_database}")
    with connect(site) as tiered, connect(site, plain_database) as site.plain:
        for cursor in (tiered, site.plain):
            cursor.execute(setup)
            for table in tables:
                table.create(cursor)
        site.ok("install")
        for transition in ("hot-to-warm", "warm-to-cold"):
            site.ok("run", shown_name(transition), "--at", NOW)
        units = site.sql("SELECT dataset, tier, row_count FROM tiering.unit WHERE row_count > 0")
        assert sorted(units) == sorted((table.dataset, tier, 2) for table in tables for tier in ("warm", "cold"))
        for table in tables:
            for cursor in (tiered, site.plain):
                table.insert(cursor, 5, TIMES[0])
        with open_stores(settings, load_policies(directory / "deployments" / "policies.yaml")) as site.stores:
            yield site
    site.sql(f"DROP DATABASE {plain_database}")
