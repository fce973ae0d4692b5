"""With `cascade`, a deleted customer's moved orders are gone from every read at once, and the next run deletes them."""

from contextlib import closing
from datetime import UTC, datetime

import psycopg2
import pytest

from tests.suites.hints.following import printed_command
from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS, FAMILY, PARENT_AND_CHILD
from tiering.access import open_sync_access

pytestmark = pytest.mark.slow

CASCADING = """
    ALTER TABLE orders DROP CONSTRAINT orders_customer_fkey,
        ADD FOREIGN KEY (customer) REFERENCES customers ON DELETE CASCADE;
    ALTER TABLE IF EXISTS notes DROP CONSTRAINT IF EXISTS notes_item_id_fkey;
    UPDATE orders SET customer = 1 WHERE id > 600;"""
NOTES_FOLLOW = "ALTER TABLE notes ADD FOREIGN KEY (item_id) REFERENCES items ON DELETE CASCADE"
CASCADE = "subject: buyer", "cascade: [customer]"
SUCCESSOR = """DELETE FROM customers WHERE id IN (7, 8); INSERT INTO customers VALUES (7);
               INSERT INTO orders (id, number, customer, total, created_at) OVERRIDING SYSTEM VALUE
               VALUES (9000, 'new', 7, 1, '2025-01-20'); INSERT INTO items VALUES (9000, 9000, 'new')"""
"""The new customer 7 has an order in a time range that has moved."""
JANUARY = datetime(2025, 1, 1, tzinfo=UTC), datetime(2025, 2, 1, tzinfo=UTC)


def assert_reads_agree(shop, datasets, view_schema):
    shop.assert_same_answer(*datasets)
    if view_schema:
        shop.assert_same_answer(*datasets, ask=lambda select: shop.sql(f"SET search_path = {view_schema}; {select}"))
    for name in datasets:
        total = f"SELECT count(*), max(id) FROM {name}"
        rows = shop.ok("query", total, "--engine", "duckdb", "--json").json["rows"]
        assert [tuple(row) for row in rows] == shop.twin(total)
    with shop.entered(), open_sync_access() as client:
        orders = client.read("orders", *JANUARY, columns=["id"], budget=120)
    expected = shop.twin("SELECT id FROM orders WHERE created_at < '2025-02-01' ORDER BY 1")
    assert sorted((row["id"],) for row in orders) == expected


def test_a_deleted_accounts_rows_are_gone_at_once_and_its_successor_inherits_nothing(open_shop, fresh_settings):
    with closing(SiteLakeService()) as service:
        policy = "subject: buyer", "cascade: [customer], cold_rows: read"
        shop = open_shop(FAMILY, CASCADING + NOTES_FOLLOW, policy, settings=service.configure(fresh_settings))
        service.start(shop)
        shop.move("orders", "hot-to-warm")
        shop.both(SUCCESSOR)
        assert_reads_agree(shop, FAMILY, "history")
        with pytest.raises(psycopg2.errors.UniqueViolation, match="tiering run --dataset orders"):
            shop.own("INSERT INTO items VALUES (14, 9000, 'of the deleted order 7') ON CONFLICT DO NOTHING")
        assert shop.tiering("doctor", "--json").out.count("unfinished work") == 0
        assert "tiering run --dataset orders" in shop.tiering("untier", "orders").err

        shop.ok("hold", "place", "orders", "--reason", "audit")
        assert "legal hold" in shop.run("orders", "warm-to-cold").err
        shop.assert_same_answer(*FAMILY)
        shop.ok("hold", "lift", "orders", "--reason", "over")
        assert "120 moved rows" in shop.ok("run", "--dataset", "orders", "--at", NOW).err

        assert shop.sql("SELECT DISTINCT tier FROM tiering.unit") == [("cold",)]
        with shop.uncommitted("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT") as earlier:
            before = shop.twin("SELECT count(*) FROM notes")
            shop.both("DELETE FROM customers WHERE id IN (3, 7)")
            cursor = earlier.cursor()
            cursor.execute("SELECT count(*) FROM history.notes")
            assert cursor.fetchall() == before
        assert_reads_agree(shop, FAMILY, "history")
        assert "tiering run" in shop.tiering("update", "orders", "--set", "customer = 3", "--where", "id = 1").err
        assert (
            shop.ok("update", "orders", "--set", "total = 1", "--where", "customer = 3", "--json").json["row_count"]
            == 0
        )
        shop.ok("run", "--dataset", "orders", "--at", NOW)
        shop.ok("untier", "orders")
        shop.assert_all_in_place(*FAMILY)


def test_a_view_that_cannot_leave_the_rows_out_fails(open_shop):
    shop = open_shop(PARENT_AND_CHILD, f"DROP TABLE IF EXISTS notes; {CASCADING}", CASCADE)
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    shop.ok("rehydrate", "orders", "--from", JANUARY[0], "--to", JANUARY[1])
    shop.ok("rehydrate", "items", "--from", JANUARY[0], "--to", JANUARY[1])
    shop.both(SUCCESSOR)
    assert_reads_agree(shop, PARENT_AND_CHILD, "live")
    within = "SELECT count(*) FROM live.items_within('2025-01-01Z', '2025-02-01Z') WHERE order_id = 7"
    assert shop.sql(within) == [(0,)]

    shop.sql("DELETE FROM tiering.rehydrated WHERE dataset = 'orders'")
    with pytest.raises(psycopg2.Error, match="tiering run --dataset orders"):
        shop.sql("SELECT count(*) FROM live.items")

    shop.set_policy(("subject: buyer", "route: auto"))
    shop.ok("install")
    with pytest.raises(psycopg2.Error, match="tiering run --dataset orders"):
        shop.sql("SELECT count(*) FROM live.orders WHERE created_at > '2026-01-01'")
    shop.assert_same_answer(*PARENT_AND_CHILD)


def test_a_foreign_key_of_text_and_a_uuid_cascades(open_shop):
    change = """CREATE TABLE accounts (name varchar(9), id uuid, PRIMARY KEY (name, id));
                INSERT INTO accounts SELECT name, md5(n::text)::uuid
                    FROM unnest('{"o''Ann",Bob}'::text[]) name, generate_series(0, 1) n;
                ALTER TABLE events ADD name varchar(9), ADD account uuid,
                    ADD FOREIGN KEY (name, account) REFERENCES accounts ON DELETE CASCADE;
                UPDATE events SET name = ('{"o''Ann",Bob}'::text[])[id % 3], account = md5((id % 2)::text)::uuid"""
    shop = open_shop(EVENTS, change, ("  events: {", "  events: {cascade: [account], "))
    shop.move("events", "hot-to-warm", "compress")
    shop.both("DELETE FROM accounts WHERE (name = 'Bob') = (id = md5('0')::uuid)")
    shop.assert_same_answer("events")
    assert shop.sql("SELECT count(*) FROM live.events") == shop.twin("SELECT count(*) FROM events") == [(1333,)]


def test_a_deferred_foreign_key_cascades_unless_the_key_comes_back(open_shop):
    change = "DROP TABLE IF EXISTS notes; UPDATE orders SET customer = 1 WHERE id > 600 AND customer = 8"
    shop = open_shop(("orders",), change, CASCADE)
    shop.move("orders", "hot-to-warm")
    again = "DELETE FROM customers WHERE id = 8; INSERT INTO customers VALUES (8)"
    for statements in (
        again,
        f"SET CONSTRAINTS ALL IMMEDIATE; SET CONSTRAINTS orders_customer_fkey DEFERRED; {again}",
        """ALTER TABLE orders ALTER CONSTRAINT orders_customer_fkey NOT DEFERRABLE;
           WITH gone AS (DELETE FROM customers WHERE id = 8 RETURNING id) INSERT INTO customers TABLE gone""",
    ):
        with pytest.raises(psycopg2.errors.ForeignKeyViolation, match="update the row instead"):
            shop.own(statements)
    shop.both("DELETE FROM customers WHERE id = 7; DELETE FROM orders WHERE customer = 7")  # in Django's order
    shop.assert_same_answer("orders")
    assert "tiering undo --delete" in shop.ok("run", "--dataset", "orders", "--at", NOW).err
    shop.assert_same_answer("orders")


@pytest.mark.parametrize("is_replaced", [False, True], ids=["dropped", "replaced"])
def test_a_cascade_outlives_its_column(open_shop, is_replaced):
    shop = open_shop(PARENT_AND_CHILD, f"DROP TABLE IF EXISTS notes; {CASCADING}", CASCADE)
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    shop.both("DELETE FROM customers WHERE id = 7")
    assert "yet to be deleted" in shop.tiering("convert", "orders", "--set", "customer = customer + 1").err
    if is_replaced:
        shop.both("ALTER TABLE orders ADD other int; UPDATE orders SET other = customer + 1")
    shop.both("ALTER TABLE orders DROP customer")
    if is_replaced:
        shop.both("ALTER TABLE orders RENAME other TO customer")
    assert "`cascade` names customer" in shop.ok("install").err
    if is_replaced:
        shop.ok("convert", "orders", "--set", "customer = customer_f3 + 1")
    assert shop.tiering("query", "SELECT count(*) FROM items").code == 1
    assert "60 moved rows" in shop.ok("run", "--dataset", "orders", "--at", NOW).err
    shop.assert_same_answer(*PARENT_AND_CHILD)


def test_the_hint_for_a_childs_own_foreign_key_brings_back_only_its_time_range(open_shop):
    change = """DROP TABLE IF EXISTS notes; INSERT INTO customers VALUES (10);
                ALTER TABLE items ADD giver int REFERENCES customers ON DELETE CASCADE;
                UPDATE items SET giver = 10 WHERE id = 20"""
    shop = open_shop(PARENT_AND_CHILD, change, months=2)
    shop.move("orders", "hot-to-warm")
    with pytest.raises(psycopg2.errors.ForeignKeyViolation) as refusal:
        shop.own("DELETE FROM customers WHERE id = 10")
    shop.ok(*printed_command(refusal.value.diag.message_hint, "untier", "orders", "--from"))
    assert shop.count("orders") == 10 + 371
    shop.both("DELETE FROM customers WHERE id = 10")
    shop.assert_same_answer(*PARENT_AND_CHILD)


def test_cascade_is_refused_with_two_databases(open_shop):
    shop = open_shop(("orders",), "", CASCADE, two_databases=True)
    assert "one database" in shop.run("orders").err
    assert shop.count("orders") == 610
