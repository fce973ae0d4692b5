"""Rows leave and return with exactly their own children, and never while a writer has one of them."""

from dataclasses import replace

import pytest
from psycopg2.sql import SQL

from tests.support.builders import unit
from tests.support.setups.small_tables import LINES, ORDERS, ORDERS_UNIT, SEALED_ORDERS, ids_in
from tests.support.setups.small_tables import orders as orders
from tiering import errors
from tiering.lifecycle.stores.waiting_rows import WaitingRows
from tiering.stores.postgres.connection import execute
from tiering.stores.postgres.rows import links, sealed, transfer


def members(connection):
    return list(transfer.read_members(connection, ORDERS, SEALED_ORDERS))


def lock_all(connection):
    return transfer.lock_free_rows(connection, members(connection), SQL("true"))


def move_out(connection):
    execute(connection, "SET LOCAL lock_timeout = '2s'")
    transfer.move_rows_out(connection, members(connection), lock_all(connection), replaces=False)


def move_back(connection):
    transfer.move_rows_back(connection, members(connection), SQL(f"DELETE FROM {SEALED_ORDERS} RETURNING *"))


def waiting(connection):
    return WaitingRows(connection, ORDERS_UNIT, SEALED_ORDERS, 1)


@pytest.mark.parametrize("write", [
    "UPDATE app.orders SET other_id = 7 WHERE id = 1",
    "UPDATE app.lines SET id = 11 WHERE id = 10",
    "INSERT INTO app.lines VALUES (11, 1)",
])  # fmt: skip
def test_a_row_stays_while_it_or_its_child_is_written(orders, write):
    with orders.uncommitted(execute, write):
        orders.call(move_out)
    assert ids_in(orders, "app.orders") == [1]
    assert ids_in(orders, "hot.lines_late") == [20]


def test_the_children_of_chosen_rows_cannot_change(orders):
    with orders.uncommitted(lock_all):
        assert orders.is_blocked(execute, "INSERT INTO app.lines VALUES (11, 1)")
        assert orders.is_blocked(execute, "DELETE FROM app.lines")


def test_a_child_that_leaves_again_replaces_its_older_version(orders):
    orders.run("INSERT INTO hot.lines_late VALUES (10, 2, '2024-01-05')")
    orders.call(move_out)
    assert ids_in(orders, "hot.lines_late WHERE order_id = 1") == [10]


def test_a_returning_row_takes_neither_a_newer_version_nor_a_namesakes_children(orders):
    orders.call(move_out)
    orders.run("INSERT INTO app.orders VALUES (1, DEFAULT, 7); INSERT INTO hot.lines_late VALUES (21, 2, '2023-01-01')")
    orders.call(move_back)
    assert orders.column("SELECT other_id FROM app.orders ORDER BY id") == [7, None]
    assert ids_in(orders, "app.lines") == [10, 20]


def test_a_row_without_a_key_returns_beside_an_equal_one(orders):
    orders.run("ALTER TABLE app.orders DROP CONSTRAINT orders_pkey CASCADE")
    orders.run(f"INSERT INTO {SEALED_ORDERS} TABLE app.orders")
    with orders.transaction("return", "rows") as connection:
        keyless = transfer.read_members(connection, replace(ORDERS, append_only=True, children=()), SEALED_ORDERS)
        transfer.move_rows_back(connection, list(keyless), SQL(f"DELETE FROM {SEALED_ORDERS} RETURNING *"))
    assert ids_in(orders, "app.orders") == [1, 1, 2, 2]


@pytest.mark.parametrize("obstacle", [
    "INSERT INTO app.orders VALUES (1, '2025-01-01')",
    "INSERT INTO app.orders VALUES (3); INSERT INTO app.lines VALUES (10, 3)",
    f"""CREATE TABLE app.shops (id int PRIMARY KEY); UPDATE {SEALED_ORDERS} SET other_id = 1 WHERE id = 1;
        ALTER TABLE app.orders ADD FOREIGN KEY (other_id) REFERENCES app.shops ON DELETE CASCADE""",
], ids=["reused key", "reused key of a child", "deleted referenced row"])  # fmt: skip
def test_rows_that_cannot_return_stay_sealed(orders, obstacle):
    orders.call(move_out)
    orders.run(obstacle)
    with pytest.raises(errors.RowsRefused):
        orders.call(move_back)
    assert ids_in(orders, SEALED_ORDERS) == [1, 2]


def test_a_delete_takes_only_its_own_children(orders):
    orders.call(transfer.delete_with_children, ORDERS, SQL("id = 1"))
    assert ids_in(orders, "app.lines") == [20]


def test_a_childs_seal_leaves_other_units(orders):
    orders.run("INSERT INTO hot.lines_late VALUES (1, 1, '2024-01-05'), (2, 1, '2024-01-06')")
    orders.call(sealed.seal_late_table, LINES, unit("2024-01-05", dataset="lines"))
    assert ids_in(orders, "hot.lines_late") == [2]


def test_a_chain_of_references_moves_whole_or_not_at_all(orders):
    orders.run("ALTER TABLE app.orders ADD FOREIGN KEY (other_id) REFERENCES app.orders ON DELETE CASCADE")
    orders.run("INSERT INTO app.orders (id, other_id) VALUES (3, 2), (4, 3)")
    for part in ("id < 4", "id > 2"):
        assert len(orders.call(links.find_linked_rows, ORDERS, SQL(part)).tied) == 2
    assert orders.call(links.find_keys_from_other_rows, ORDERS, SQL("id < 4"))


def test_dropping_withheld_rows_leaves_other_parents_and_units(orders):
    orders.call(move_out)
    orders.run("INSERT INTO hot.lines_late VALUES (11, 1, '2024-01-05 12:00'), (12, 1, '2024-01-06')")
    orders.call(lambda connection: waiting(connection).remove(ORDERS, SQL("id = 1")))
    orders.call(lambda connection: waiting(connection).remove(LINES, SQL("false OR id = 12")))
    assert ids_in(orders, "hot.lines_late") == [11, 12, 20]


def test_a_correction_does_not_separate_a_row_from_its_children(orders):
    orders.call(move_out)
    with pytest.raises(errors.BadArgument):
        orders.call(lambda connection: waiting(connection).correct(ORDERS, SQL("id = 3"), SQL("id = 1")))


def test_an_insert_trigger_does_not_skip_a_returning_child(orders):
    orders.call(move_out)
    orders.run("""CREATE FUNCTION app.skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
                  CREATE TRIGGER skip BEFORE INSERT ON app.lines FOR EACH ROW EXECUTE FUNCTION app.skip()""")
    orders.call(move_back)
    assert ids_in(orders, "app.lines") == [10, 20]
