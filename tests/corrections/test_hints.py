"""Follow each hint of an update, a delete or an undo that changes data, and compare the result with a plain table.

The hints about skipped rows and triggers are followed in test_safe_updates.py.
"""

import re
from contextlib import closing

import pytest

from tests.corrections.notes import COLD, DOCUMENTS, HOT, TODAY, WARM, time_of, unit_of
from tests.corrections.orders import HALVE, ITEMS, ITEMS_ENTRY, Orders, list_commands, saved_orders
from tests.corrections.stopped_moves import stores_of
from tests.corrections.tiered_notes import TieredNotes
from tests.corrections.tiered_prices import apply, select
from tests.lifecycle.saved_stores import SavedStores
from tests.support.setups.few_datasets import without_mongo
from tiering import errors

pytestmark = pytest.mark.slow
HALVE_PLAIN = "UPDATE plain SET total = total / 2"


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, without_mongo(module_settings))) as stores:
        yield stores


@pytest.fixture
def orders(saved_stores, tmp_path):
    with saved_orders(saved_stores, tmp_path) as site:
        yield site


def update_as_advised(orders, assignment, where):
    untier, resume = list_commands(orders.refused("update", "orders", "--set", assignment, "--where", where))
    orders.ok(*untier)
    orders.both(f"UPDATE {{}} SET {assignment} WHERE {where}")
    orders.ok(*resume)
    orders.compare()
    orders.move_all()
    orders.compare()
    assert orders.sql(f"SELECT FROM {orders.table} WHERE ts < '{time_of(WARM - 1)}'") == []


@pytest.mark.parametrize("is_partitioned", [False, True])
def test_a_time_a_key_and_a_subject_are_changed_as_advised(fresh_settings, tmp_path, is_partitioned):
    orders = Orders.at(without_mongo(fresh_settings), tmp_path, is_partitioned=is_partitioned)
    orders.fill()
    # The new times satisfy the same condition as the old ones, and are in another unit.
    hours = f"SELECT 7, '{time_of(COLD)}'::timestamptz + n * interval '1 hour' FROM generate_series(11, 6, -1) n"
    orders.both(f"INSERT INTO {{}} {hours}")
    orders.move_all()

    update_as_advised(orders, "ts = ts + interval '6 hours'", "id = 7")
    update_as_advised(orders, "id = id + 10" if is_partitioned else "person = 'carl'", "person = 'anna'")


def test_a_column_with_a_unique_index_is_changed_as_advised(orders):
    orders.sql("CREATE UNIQUE INDEX ON orders (id, total)")

    update_as_advised(orders, "total = total / 2", "true")


@pytest.mark.parametrize("finishes", [False, True])
def test_an_open_update_is_undone_or_finished_before_another(orders, finishes):
    orders.interrupt_update()
    other = "update", "orders", "--set", "total = total + 1", "--where", "true"
    refusal = orders.refused(*other)

    if finishes:
        assert "finish that update first, by repeating it with the same --set, --where and --reason" in refusal
        orders.ok("update", "orders", *HALVE)
        orders.sql(HALVE_PLAIN)
    else:
        orders.ok(*list_commands(refusal)[0])
    orders.ok(*other)

    orders.sql("UPDATE plain SET total = total + 1")
    orders.compare()


def test_a_finished_update_is_repeated_and_undone_as_advised(orders):
    [first_undo] = list_commands(orders.ok("update", "orders", *HALVE).err)
    assert "give another --reason" in orders.refused("update", "orders", *HALVE)
    orders.ok("update", "orders", *HALVE, "--reason", "another")
    assert orders.rows("orders", "total") == orders.rows("public.plain", "total / 2 / 2")

    [later_undo] = list_commands(orders.refused(*first_undo))
    orders.ok(*later_undo)
    orders.ok(*first_undo)

    orders.compare()


def test_an_undo_waits_for_an_open_update_and_a_partly_undone_one_is_repeated_as_advised(orders):
    [undo] = list_commands(orders.ok("update", "orders", "--set", "status = 'old'", "--where", "true").err)
    orders.interrupt_update()
    orders.ok(*list_commands(orders.refused(*undo))[0])
    orders.ok(*undo)
    orders.compare()

    orders.ok("update", "orders", *HALVE)
    orders.ok("undo", unit_of("orders", HOT))
    orders.ok(*list_commands(orders.refused("update", "orders", *HALVE))[0])
    orders.ok("update", "orders", *HALVE)

    orders.sql(HALVE_PLAIN)
    orders.compare()


def test_a_row_that_stops_an_update_is_corrected_as_advised(orders):
    orders.both("ALTER TABLE {} ADD CHECK (total >= 1)")
    write = f"INSERT INTO orders VALUES (3, '{time_of(WARM)}', 'anna', %s, 'new', NULL, '{TODAY}')"
    with stores_of(orders, "orders") as (stores, dataset):
        notes = TieredNotes(stores, dataset)
        selected = select(notes, "true", "", total="total / 2")
        orders.sql(write, (1,))
        with pytest.raises(errors.RowsRefused, match="Correct that row and run the same command again"):
            apply(notes, selected)

    orders.sql("UPDATE orders SET total = 100 WHERE id = 3")
    orders.ok("update", "orders", *HALVE)

    orders.sql(HALVE_PLAIN)
    orders.compare()


def test_a_hold_is_lifted_as_advised(orders):
    orders.ok("hold", "place", unit_of("orders", COLD), "--reason", "a case")
    delete = "delete", "orders", "--where", "person = 'anna'"

    listing, lift = list_commands(orders.refused(*delete), HOLD=unit_of("orders", COLD), REASON="closed")
    assert unit_of("orders", COLD) in orders.ok(*listing).out
    orders.ok(*lift)
    [undo] = list_commands(orders.ok(*delete).err)

    assert orders.rows("orders") == orders.rows("(SELECT * FROM public.plain WHERE person <> 'anna') others")
    orders.ok(*undo)
    orders.compare()


def test_a_row_that_blocks_the_undo_of_a_delete_is_changed_as_advised(orders):
    orders.both("UPDATE {} SET status = id WHERE id > 4")
    orders.sql("CREATE UNIQUE INDEX ON orders (status)")
    [undo] = list_commands(orders.ok("delete", "orders", "--where", "id = 5").err)
    orders.both(f"INSERT INTO {{}} VALUES (7, '{TODAY}', 'carl', 1, '5')")
    orders.refused(*undo)

    orders.both("UPDATE {} SET status = '7' WHERE id = 7")
    orders.ok(*undo)

    orders.compare()


def test_an_expiry_is_undone_before_a_delete_as_the_runbook_says(orders):
    [undo] = list_commands(orders.ok("delete", "orders", "--where", "id = 1").err)
    policy = orders.policy_file.read_text()
    orders.policy_file.write_text(policy.replace("1000y", "35d"))
    orders.move("orders", "expire", at=TODAY)
    assert "undo the expiry first" in orders.refused(*undo)

    orders.policy_file.write_text(policy)
    orders.ok("undo", "orders", "--expired", "--reason", "typo in retention")
    orders.ok(*undo)

    orders.compare()


def test_a_wrong_correction_is_withdrawn_as_the_runbook_says(orders):
    unit = unit_of("orders", COLD)
    orders.sql(f"INSERT INTO orders VALUES (1, '{time_of(COLD)}', 'anna', -1, 'wrong', NULL, NULL)")
    orders.move("orders", "merge", at=TODAY)

    orders.ok("hold", "place", unit, "--reason", "undo, ticket 4711")
    orders.ok("undo", unit, "--reason", "ticket 4711")
    orders.ok("hold", "lift", unit, "--reason", "undo done")
    orders.sql("SET LOCAL tiering.late = 'replace'; DELETE FROM orders WHERE status = 'wrong'")

    orders.compare()


def test_children_and_rows_that_others_refer_to_are_deleted_as_advised(fresh_settings, tmp_path):
    orders = Orders.at(without_mongo(fresh_settings), tmp_path, more_datasets=ITEMS_ENTRY)
    orders.fill(ITEMS)
    orders.sql("INSERT INTO items SELECT id, id, ts FROM orders; CREATE TABLE public.plain_items AS TABLE items")
    orders.move("orders", "hot-to-warm", at=TODAY)

    orders.sql("ALTER TABLE items ADD CHECK (id <> 3)")  # so that the untier withholds this child

    refusal = orders.refused("delete", "items", "--where", "id IN (1, 3, 5)")
    untier, resume, drop = list_commands(refusal, CONDITION="id = 3")
    orders.refused(*untier)
    orders.ok(*drop)
    orders.sql("DELETE FROM items WHERE id IN (1, 3, 5); DELETE FROM plain_items WHERE id IN (1, 3, 5)")
    orders.ok(*resume)
    orders.move("orders", "hot-to-warm", at=TODAY)

    orders.both("ALTER TABLE {} ADD follows int")
    orders.sql("ALTER TABLE orders ADD FOREIGN KEY (follows, ts) REFERENCES orders")
    orders.both("UPDATE {} SET follows = 5 WHERE id = 6")
    [statement] = re.findall("`(ALTER .*?)`", orders.refused("delete", "orders", "--where", "id = 5"))
    orders.sql(statement)
    orders.ok("delete", "orders", "--where", "id = 5")

    orders.sql("DELETE FROM plain WHERE id = 5")
    orders.compare()
    listings = [f"SELECT id, order_id FROM {table} ORDER BY id" for table in ("items", "public.plain_items")]
    tiered_items, plain_items = (orders.ok("query", text, "--engine", "postgres", "--json") for text in listings)
    assert tiered_items.json["rows"] == plain_items.json["rows"]


def test_parents_without_a_time_are_deleted_as_advised(fresh_settings, tmp_path):
    orders = Orders.at(without_mongo(fresh_settings), tmp_path, more_datasets=ITEMS_ENTRY)
    orders.fill(ITEMS)
    orders.both("INSERT INTO {} VALUES (7, 'infinity', 'anna')")
    orders.move("orders", "hot-to-warm", at=TODAY)
    delete = "delete", "orders", "--where", "person = 'anna'"
    assert "Delete them with SQL first" in orders.refused(*delete)

    orders.sql("DELETE FROM orders WHERE person = 'anna' AND ts = 'infinity'")
    orders.ok(*delete)

    orders.sql("DELETE FROM plain WHERE person = 'anna'")
    orders.compare()


@pytest.mark.parametrize("dataset", [DOCUMENTS])
def test_a_moved_document_is_changed_as_advised(site):
    site.fill(DOCUMENTS, (HOT, COLD))
    assert (
        "write the whole document again"
        in site.tiering("update", DOCUMENTS, "--set", "note = 'x'", "--where", "true").err
    )

    site.write(DOCUMENTS, [COLD], ["anna"], "x")
    site.run(DOCUMENTS, "merge")

    site.check(DOCUMENTS)
