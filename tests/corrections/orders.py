"""A table of orders in every tier beside a plain table with the same rows, and the means to follow a printed hint."""

import re
import shlex
from contextlib import contextmanager

from tests.corrections.notes import COLD, HOT, POLICY, TODAY, WARM, time_of
from tests.corrections.stopped_moves import stores_of
from tests.corrections.tiered_notes import TieredNotes
from tests.corrections.tiered_prices import interrupt_update
from tests.support.setups.installation import Installation
from tiering.context import reuse_stores

COLUMNS = "id int, ts timestamptz, person text, total numeric, status text, due date, updated_at timestamptz"
ORDINARY = f"CREATE TABLE public.orders ({COLUMNS}, PRIMARY KEY (id, ts)); CREATE INDEX ON public.orders (ts)"
PARTITIONED = f"CREATE SCHEMA hot; CREATE TABLE hot.orders ({COLUMNS}, PRIMARY KEY (id, ts)) PARTITION BY RANGE (ts)"
ITEMS = """CREATE TABLE public.items (id int PRIMARY KEY, order_id int, order_ts timestamptz,
                                      FOREIGN KEY (order_id, order_ts) REFERENCES public.orders);
           CREATE INDEX ON public.items (order_id, order_ts)"""
ITEMS_ENTRY = "  items: {parent: orders, table: public.items, key: [id]}\n"
HALVE = "--set", "total = total / 2", "--where", "true"


class Orders(Installation):
    """The orders 1 and 2 are cold, 3 and 4 warm, and 5 and 6 hot. `plain` never moves."""

    table = "public.orders"

    @classmethod
    def at(cls, settings, directory, *, is_partitioned=False, more_datasets=""):
        site = cls.configured(settings, directory)
        site.table = "hot.orders" if is_partitioned else "public.orders"
        keys = "class: user_data, time_column: ts, key: [id, ts], unit: 1d, subject: person, lock: false, late: replace"
        if not is_partitioned:
            keys += ", table: public.orders"
        site.policy_file = directory / "deployments" / "policies.yaml"
        site.policy_file.write_text(f"{POLICY}  orders: {{{keys}}}\n{more_datasets}")
        with (directory / ".env").open("a") as file:
            file.write(f"TIERING_POLICIES='{site.policy_file}'\n")
        return site

    def fill(self, script=""):
        self.sql(PARTITIONED if self.table == "hot.orders" else ORDINARY)
        self.sql(f"CREATE TABLE public.plain ({COLUMNS}, PRIMARY KEY (id, ts)); {script}")
        self.ok("install", "--at", TODAY)
        for number, age in enumerate((COLD, COLD, WARM, WARM, HOT, HOT), 1):
            person = "anna" if number % 2 else "bert"
            self.both(f"INSERT INTO {{}} VALUES ({number}, '{time_of(age)}', '{person}', 100, 'new', NULL, '{TODAY}')")

    def move_all(self):
        self.move("orders", "hot-to-warm", "warm-to-cold", at=TODAY)

    def both(self, statement):
        """Run a statement on both tables, for which it has `{}`."""
        for table in (self.table, "public.plain"):
            self.sql(statement.replace("{}", table))

    def rows(self, table, columns="*"):
        statement = f"SELECT {columns} FROM {table} ORDER BY id, ts"
        return self.ok("query", statement, "--engine", "postgres", "--json").json["rows"]

    def compare(self, columns="*"):
        assert self.rows("orders", columns) == self.rows("public.plain", columns)

    def refused(self, *words):
        """Run a command that must fail, and return its message."""
        ran = self.tiering(*words)
        assert ran.code, ran.out
        return ran.err

    def interrupt_update(self, after_age=WARM):
        """Stop the update HALVE behind the unit of this age, and return its number. The newest unit comes first."""
        with stores_of(self, "orders") as (stores, dataset):
            notes = TieredNotes(stores, dataset)
            return interrupt_update(notes, after_age, where="true", reason="", total="total / 2")


@contextmanager
def saved_orders(saved_stores, directory):
    """Yield the orders after putting back their rows."""
    site = Orders.at(saved_stores.settings, directory)

    def prepare():
        site.fill()
        site.move_all()

    saved_stores.reset(prepare)
    with reuse_stores():
        yield site


def list_commands(text, **values):
    """Return the arguments of each `tiering …` command in a message. `values` fill in its placeholders."""
    commands = [shlex.split(command) for command in re.findall(r"`tiering ([^`]+)`", text)]
    return [[values.get(word, word) for word in command] for command in commands]


def list_options(text):
    """Return the words of each option that a message suggests adding."""
    return [shlex.split(option) for option in re.findall(r"`(--[^`]+)`", text)]
