"""`python -m tests.suites.faults.row_kills [--kills 200] [--seed N] [--out FILE]`: kill row moves and `untier`.

Ordinary tables go into quarantine, to the lake and back. Each command gets SIGKILL just before a random one of its
commits, until it completes. A writer makes the same changes to the tables and to their twins. After each kill,
`tiering query` must give the twins' rows, and after each `untier` the tables themselves must.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import random
import secrets
import sys
import tempfile
from collections import Counter
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg2

from tests.suites.faults.rows import OUT, merge
from tests.suites.history.kill import run_killed
from tests.suites.history.runner import say, shared_stack
from tests.suites.history.shared_world import SharedServerEnvironment
from tests.support.interrupts import run_interruptible
from tests.support.setups.installation import NOW
from tests.support.setups.shop import FAMILY, POLICY, TABLES, OrdersInstallation, write_suite
from tiering.cli.lifecycle.transitions import shown_name

COMPARED = {
    "orders": "number, customer, buyer, total, doubled, created_at::text",
    "items": "order_id, sku",
    "notes": "item_id, note",
    "events": 'n, "at"::text',
}
HIGHEST_ID = {"orders": 600, "items": 1200, "notes": 400, "events": 2000}
WRITES = (
    ("events", "UPDATE events SET n = n + 1 WHERE id = %(id)s"),
    ("events", "UPDATE events SET at = %(at)s WHERE id = %(id)s"),
    ("events", "DELETE FROM events WHERE id = %(id)s; INSERT INTO events VALUES (%(new)s, 0, %(at)s)"),
    ("orders", "UPDATE orders SET total = total + 1, created_at = %(at)s WHERE id = %(id)s"),
    ("orders", "INSERT INTO items VALUES (%(new)s, %(id)s, 'added')"),
    (
        "orders",
        """DELETE FROM notes USING items i WHERE item_id = i.id AND order_id = %(id)s;
           DELETE FROM orders WHERE id = %(id)s;
           INSERT INTO orders (id, number, total, created_at) OVERRIDING SYSTEM VALUE
           VALUES (%(new)s, %(new)s, 0, %(at)s)""",
    ),
    ("items", "UPDATE items SET sku = %(new)s WHERE id = %(id)s"),
    ("items", "INSERT INTO notes VALUES (%(new)s, %(id)s, 'added')"),
    ("notes", "DELETE FROM notes WHERE id = %(id)s"),
)
"""Each runs only if the table still has the row. The rows with the id 1 are left to the campaign."""

FAULTS = ("lost", "doubled", "changed", "brought_back")
FORKS = multiprocessing.get_context("fork")


def write(url, seed, may_write, is_over, count):
    """Change old rows, and hold their locks for a moment. Any error ends the process."""
    dice = random.Random(seed)
    ids = {table: list(range(2, last + 1)) for table, last in HIGHEST_ID.items()}
    with closing(psycopg2.connect(url)) as connection:
        for new in itertools.count(10_000):
            if is_over.wait(0.02):
                return
            table, statement = dice.choice(WRITES)
            values = {"id": dice.choice(ids[table]), "new": new, "at": f"2025-01-{dice.randint(2, 30)} 12:00Z"}
            with may_write, connection, connection.cursor() as cursor:
                cursor.execute(f'SELECT FROM "Shop".{table} WHERE id = %(id)s FOR KEY SHARE', values)
                if cursor.rowcount:
                    for schema in ("Shop", "twin"):
                        cursor.execute(f'SET search_path = "{schema}"; {statement}', values)
                    for name in (name for name in ids if f"INSERT INTO {name}" in statement):
                        ids[name].append(new)
                    count.value += 1
                    is_over.wait(dice.choice((0, 0.005, 0.03)))


class OrdersEnvironment(SharedServerEnvironment):
    def install(self):
        self.site = OrdersInstallation(self.site.directory)
        for name, column in (("orders", "total"), ("events", "n")):
            write_suite(self.directory / f"{name}.json", column)
        policy = POLICY.replace("Shop.orders,", "Shop.orders, suite: orders.json,")
        (self.directory / "policies.yaml").write_text(
            policy.replace("Shop.events,", "Shop.events, suite: events.json,")
        )
        self.site.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        self.site.both(TABLES)
        self.site.ok("install")


class Campaign:
    """Takes one world's datasets round and round, until `counts` has the wanted number of kills."""

    def __init__(self, world, dice, counts, wanted):
        self.world = world
        self.shop = world.site
        self.dice = dice
        self.counts = counts
        self.wanted = wanted
        self.may_write = FORKS.Lock()

    @contextmanager
    def writer(self):
        is_over = FORKS.Event()
        count = FORKS.Value("i")
        arguments = self.shop.setting("hot_pg_url"), self.dice.random(), self.may_write, is_over, count
        process = FORKS.Process(target=write, args=arguments, daemon=True)
        process.start()
        try:
            yield
        finally:
            is_over.set()
            process.join()
        assert process.exitcode == 0, "the writer saw an error"
        self.counts["writes"] += count.value

    def round_trip(self, name):
        tables, column = (FAMILY, "total") if name == "orders" else ((name,), "n")
        if self.dice.random() < 0.5:
            self.shop.both(f"UPDATE {name} SET {column} = -1 WHERE id = 1")
            self.complete("quarantine", tables, ("run", "hot-to-warm", "--dataset", name), codes=(0, 3))
            self.shop.both(f"UPDATE {name} SET {column} = 1 WHERE id = 1")
            self.shop.ok("release", name)
        for transition in ("hot-to-warm", "merge", "warm-to-cold", "merge"):
            if transition == "merge":
                self.add_late_row(name)
            if not self.complete(
                transition, tables, ("run", shown_name(transition), "--dataset", name), may_give_up=True
            ):
                break
        self.complete("untier", tables, ("untier", name))
        with self.may_write:
            self.shop.assert_all_in_place(*tables)
        self.shop.ok("untier", name, "--resume-tiering")

    def add_late_row(self, name):
        self.counts["late rows"] += 1
        key = -self.counts["late rows"]
        order = f"""INSERT INTO orders (id, number, created_at) OVERRIDING SYSTEM VALUE
                    VALUES ({key}, {key}, '2025-01-09');
                    INSERT INTO items VALUES ({key}, {key}, 'late')"""
        self.shop.both(order if name == "orders" else f"INSERT INTO events VALUES ({key}, 0, '2025-01-09Z')")

    def complete(self, kind, tables, words, codes=(0,), may_give_up=False):
        """Kill a command at later and later points until it completes. Return False if it was left unfinished."""
        words = (*words, "--at", NOW)
        for attempt in itertools.count():
            if kind == "warm-to-cold" or self.counts["kills"] >= self.wanted:  # the export has its own campaign
                ran = self.world.tiering(*words)
            else:
                ran = run_killed(self.world, words, self.dice.randint(1 + attempt, 10 + 4 * attempt))
            if ran is not None:
                assert ran.code in codes, f"{words}: {ran.err}"
                return True
            is_between = any(self.shop.count(f"hot.{table}_sealed") for table in tables)
            self.counts.update({"kills": 1, f"in {kind}": 1, "with sealed rows": is_between})
            self.compare(tables)
            if not self.counts["kills"] % 10:
                say(f"… {self.counts['kills']} kills")
            if may_give_up and self.dice.random() < 0.08:
                break
        return False

    def compare(self, tables):
        select = " UNION ALL ".join(f"SELECT '{t}/' || id, concat_ws('|', {COMPARED[t]}) FROM {t}" for t in tables)
        with self.may_write:
            ran = self.world.tiering("query", select, "--json")
            expected = dict(self.shop.twin(f"SET TimeZone = UTC; {select}"))
        assert ran.code == 0, ran.err
        rows = ran.json["rows"]
        found = Counter(key for key, _ in rows)
        doubled = [key for key, count in found.items() if count > 1]
        changed = [key for key, value in rows if expected.get(key, value) != value]
        for fault, keys in zip(
            FAULTS, (expected.keys() - found, doubled, changed, found.keys() - expected), strict=True
        ):
            self.counts[fault] += len(keys)
            if keys:
                say(f"{fault} after kill {self.counts['kills']}: {sorted(keys)[:5]}")


def carry_out(kills, seed):
    """Make half of the kills with one database and half with two, and return the counts."""
    counts = Counter()
    dice = random.Random(seed)
    with shared_stack() as stack:
        for is_one_database, wanted in ((True, kills // 2), (False, kills)):
            with (
                tempfile.TemporaryDirectory() as name,
                closing(OrdersEnvironment(Path(name), stack, is_one_database)) as world,
            ):
                world.open()
                campaign = Campaign(world, dice, counts, wanted)
                names = itertools.cycle(dice.sample(["events", "orders"], 2))
                with campaign.writer():
                    while counts["kills"] < wanted:
                        campaign.round_trip(next(names))
                world.site.ok("fsck", "--at", NOW)
    return counts


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.row_kills", description=__doc__)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(100_000))
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    say(f"row kills: seed {arguments.seed}")
    counts = carry_out(arguments.kills, arguments.seed)
    row = {"name": "rows.kill", "seed": arguments.seed, **counts, "ok": not any(counts[fault] for fault in FAULTS)}
    merge(arguments.out, [row])
    say(row)
    return 0 if row["ok"] else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("row kills", main))
