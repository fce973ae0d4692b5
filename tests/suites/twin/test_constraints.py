"""Random duplicates, upserts and deletes of referenced rows, while rows move. Each ends as in the twin, or fails.

Every write goes to the tiered tables and to their plain twins in one transaction.
"""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random

import psycopg2
import pytest

from tests.support.seeds import choose_seed
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.in_place import count_exports
from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation

TABLES = {
    "rows": "CREATE TABLE orders ({columns}, PRIMARY KEY (id), UNIQUE (ref)); CREATE INDEX ON orders (at)",
    "partitions": """CREATE TABLE orders ({columns}, PRIMARY KEY (id, at), UNIQUE (ref, at)) PARTITION BY RANGE (at);
        CREATE TABLE first PARTITION OF orders FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z');
        CREATE TABLE second PARTITION OF orders FOR VALUES FROM ('2025-02-01Z') TO ('2025-03-01Z');
        CREATE TABLE rest PARTITION OF orders DEFAULT""",
}
ACTIONS = ("ON DELETE CASCADE", "ON DELETE SET NULL ON UPDATE CASCADE", "DEFERRABLE INITIALLY DEFERRED", "")
TIME = "timestamptz '2025-01-01Z' + {} * interval '1 hour'"
ROW_COUNT = 2000
BEYOND_THE_TWIN = {"23505", "23503", "40001", "40P01", "55000"}
"""The errors that a write may end in although the twin accepts it, if it concerns a moved row or overlaps a move."""


def draw_write(random, layout):
    """Return a statement, and whether it concerns only rows that have never existed."""
    kind = random.choice(("insert", "nothing", "nothing", "upsert", "new", "delete", "rekey"))
    if kind in ("delete", "rekey"):
        verb = "DELETE FROM customers" if kind == "delete" else "UPDATE customers SET id = -id"
        return f"{verb} WHERE id = {random.randint(1, 600)} RETURNING id", False
    old, fresh = random.randint(1, ROW_COUNT), random.randint(10**4, 10**9)
    key, ref = (fresh, fresh) if kind == "new" else random.choice(((old, old), (old, fresh), (fresh, old)))
    at = random.choice((TIME.format(old), TIME.format(old), "'2026-06-10Z'"))
    target = random.choice(("id", "ref")) + (", at" if layout == "partitions" else "")
    clause = {
        "nothing": f"ON CONFLICT {random.choice(('', f'({target})'))} DO NOTHING",
        "upsert": f"ON CONFLICT ({target}) DO UPDATE SET total = orders.total + 1",
    }.get(kind, "")
    return f"INSERT INTO orders VALUES ({key}, 'r{ref}', NULL, 1, {at}) {clause} RETURNING id, total", kind == "new"


def attempt(cursor, schema, statement):
    cursor.execute(f'SAVEPOINT attempt; SET LOCAL search_path = "{schema}"')
    try:
        cursor.execute(statement)
        rows = cursor.fetchall()
        cursor.execute("SET CONSTRAINTS ALL IMMEDIATE; SET CONSTRAINTS ALL DEFERRED")
        return rows
    except psycopg2.Error as exc:
        cursor.execute("ROLLBACK TO attempt")
        return exc.pgcode


def write_both(connection, random, layout, counts, *, is_exact):
    """With `is_exact`, neither a move nor a waiting cascade excuses an error for a new row or for DO NOTHING."""
    statement, is_new = draw_write(random, layout)
    connection.set_session(isolation_level=random.choice(("READ COMMITTED", "REPEATABLE READ")))
    cursor = connection.cursor()
    expected = attempt(cursor, "twin", statement)
    cursor.execute("SELECT pg_sleep(%s)", (0 if is_exact else random.choice((0, 0, 0.05)),))  # so that a snapshot ages
    actual = attempt(cursor, "Shop", statement)
    if actual == expected:
        connection.commit()
        counts["refused by both" if isinstance(actual, str) else "same result" if actual else "skipped by both"] += 1
        return
    connection.rollback()
    assert isinstance(actual, str), (statement, actual, expected)
    assert actual in BEYOND_THE_TWIN, (statement, actual, expected)
    assert not is_exact or not (is_new or ("NOTHING" in statement and expected == [])), (statement, actual, expected)
    counts[f"refused with {actual}"] += 1


@pytest.mark.slow
@pytest.mark.parametrize("route", ["batches", "in place", "partitions", "cascade"])
def test_a_write_ends_as_in_the_twin_or_changes_nothing(route, fresh_settings, tmp_path):
    random = Random(f"{route} {choose_seed()}")
    layout = "partitions" if route == "partitions" else "rows"
    shop = OrdersInstallation.configured(without_mongo(fresh_settings), tmp_path)
    cascades = route == "cascade"
    action = ACTIONS[0] if cascades else random.choice(ACTIONS)
    columns = f"id int, ref text, customer int REFERENCES customers {action}, total int, at timestamptz"
    shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    shop.both(f"""CREATE TABLE customers (id int PRIMARY KEY); INSERT INTO customers SELECT generate_series(1, 600);
                  {TABLES[layout].format(columns=columns)};
                  INSERT INTO orders SELECT n, 'r' || n, 1 + n / 4, 10, {TIME.format("n")}
                  FROM generate_series(1, {ROW_COUNT}) n""")
    key = "id, at" if layout == "partitions" else "id"
    keys = "route: prefer_in_place" if route == "in place" else "overrides: {hot_to_warm: 3mo}"
    if cascades:
        keys += ", cascade: [customer]"
    shop.policy = f"""
shop: {{warm_to_cold: 6mo, retention: 10y}}
datasets:
  orders: {{class: shop, table: Shop.orders, time_column: at, key: [{key}], unit: 1mo, {keys}}}
"""
    shop.set_policy()
    shop.ok("install")
    run = "run", "--dataset", "orders", "--at", NOW
    if route == "in place":  # writes would soon make it fall back to batches
        shop.ok("run", "to-cold", "--dataset", "orders", "--at", "2025-08-15T00:00:00Z")
        assert count_exports(shop) == 1

    everything = "SELECT id, ref, customer, total FROM orders ORDER BY id, at"
    counts = Counter()
    with closing(psycopg2.connect(shop.setting("hot_pg_url"))) as connection, ThreadPoolExecutor(1) as pool:
        for command in (run, run, ("untier", "orders", "--from", "2025-02-01", "--to", "2025-03-01")):
            running = pool.submit(shop.tiering, *command)
            while not running.done():
                write_both(connection, random, layout, counts, is_exact=False)
            # The writes may have held locks, or have looked like a migration.
            if running.result().code:
                if cascades:
                    shop.ok(*run)
                shop.ok(*command)
            for _ in range(150):
                write_both(connection, random, layout, counts, is_exact=not cascades)
            if cascades:
                assert shop.query(everything) == shop.twin(everything)
    print(dict(counts))
    assert {"refused by both", "skipped by both", "same result", "refused with 23505"} <= counts.keys()
    if cascades:
        shop.ok(*run)
    assert shop.query(everything) == shop.twin(everything)
    shop.ok("fsck", "--deep", "--at", NOW)
    shop.ok("untier", "orders")
    assert shop.own(everything) == shop.twin(everything)
    shop.assert_all_in_place("customers")
