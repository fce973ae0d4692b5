"""A delete or update that races a table's move or untier either stays or matches nothing."""

import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count

import psycopg2
import pytest

from tests.support.seeds import choose_seed
from tests.support.setups.shop import EVENTS, FAMILY

pytestmark = pytest.mark.slow

PARTITIONED_EVENTS = """
DROP TABLE events;
CREATE TABLE events (id int, n int, at timestamptz NOT NULL, PRIMARY KEY (id, at)) PARTITION BY RANGE (at);
CREATE TABLE events_january PARTITION OF events FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z');
CREATE TABLE events_june PARTITION OF events FOR VALUES FROM ('2026-06-01Z') TO ('2026-07-01Z');
CREATE TABLE events_other PARTITION OF events DEFAULT;
INSERT INTO events SELECT n, n, '2025-01-02Z' FROM generate_series(1, 2000) n;
INSERT INTO events VALUES (0, 0, '2026-06-15Z');
"""


def event_statements(dice):
    for late_id in count(2001):
        yield f"INSERT INTO events VALUES ({late_id}, 0, '2025-01-03Z')"
        for first_id in (1, late_id - 20):
            yield f"UPDATE events SET n = n + 1 WHERE id = {dice.randint(first_id, late_id)}"
            yield f"DELETE FROM events WHERE id = {dice.randint(first_id, late_id)}"


def family_statements(dice):
    while True:
        yield f"UPDATE orders SET total = total + 1 WHERE id = {dice.randint(1, 600)}"
        yield f"UPDATE items SET sku = sku || '+' WHERE id = {dice.randint(1, 1200)}"
        yield f"DELETE FROM notes WHERE id = {2 * dice.randint(1, 200)}"
        yield f"DELETE FROM orders WHERE id = {3 * dice.randrange(200) + 2}"  # its items have no notes


def write_until(stop, shop, statements):
    """Repeat on the twin each statement that has matched a row. Count the statements by verb and row count."""
    outcomes = Counter()
    with closing(psycopg2.connect(shop.setting("hot_pg_url"))) as connection:
        connection.autocommit = True
        cursor = connection.cursor()
        while not stop.wait(0.01):
            statement = next(statements)
            try:
                cursor.execute(f'SET search_path = "Shop"; {statement}')
            except psycopg2.errors.ObjectNotInPrerequisiteState, psycopg2.errors.CheckViolation:
                continue  # not acknowledged
            outcomes[statement.split()[0], cursor.rowcount] += 1
            if cursor.rowcount:
                cursor.execute(f"SET search_path = twin; {statement}")
    return outcomes


@pytest.mark.parametrize("layout", ["ordinary", "partitioned", "family"])
def test_tables_equal_the_log_of_a_racing_writer(open_shop, layout):
    tables = FAMILY if layout == "family" else EVENTS
    if layout == "partitioned":
        shop = open_shop(tables, PARTITIONED_EVENTS, ("key: [id]", "key: [id, at]"))
    else:
        shop = open_shop(tables, two_databases=layout == "ordinary")
    dice = random.Random(choose_seed())
    statements = family_statements(dice) if layout == "family" else event_statements(dice)
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write_until, stop, shop, statements)
        try:
            shop.move(tables[0], "hot-to-warm", "merge", "warm-to-cold", "merge")
            shop.ok("untier", tables[0])
        finally:
            stop.set()
    assert {("DELETE", 0), ("DELETE", 1), ("UPDATE", 0), ("UPDATE", 1)} <= writer.result().keys()
    shop.assert_all_in_place(*tables)
    shop.assert_same_answer(*tables)
