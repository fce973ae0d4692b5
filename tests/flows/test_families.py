"""The flows and the public tasks move a table together with its children."""

from datetime import UTC, datetime

import pytest
from prefect import flow

from flows.lifecycle import expire, hot_to_warm
from tasks.public import move_range
from tests.support.setups.installation import NOW
from tests.support.setups.shop import FAMILY, REPLACING, OrdersInstallation


@pytest.mark.slow
def test_a_family_is_moved_and_expired(prefect, fresh_settings, tmp_path):
    @flow
    def export_january():
        return move_range("orders", end=datetime(2025, 2, 1, tzinfo=UTC), transition="warm-to-cold", at=NOW)

    shop = OrdersInstallation.open(fresh_settings, tmp_path)
    shop.both("UPDATE orders SET created_at = '2026-06-15' WHERE created_at >= '2025-01-03'")
    january = [f"{name}/2025-01-01" for name in FAMILY]
    with shop.entered():
        assert hot_to_warm(dataset="orders", at=NOW).count == 3
        assert [receipt.unit.name for receipt in export_january()] == january
        shop.assert_same_answer(*FAMILY)
        shop.set_policy(("retention: 10y", "retention: 16mo"))
        shop.own("INSERT INTO orders (number, created_at) VALUES ('late', '2025-01-20')")
        assert [move.unit.name for move in expire(dataset="orders", at=NOW, dry_run=True).due] == january
        assert expire(dataset="orders", at=NOW).summary == f"3 units done; expire: {', '.join(january)}"


@pytest.mark.slow
def test_the_flows_leave_waiting_rows_and_reopen_one(prefect, fresh_settings, tmp_path):
    shop = OrdersInstallation.open(fresh_settings, tmp_path)
    shop.both("UPDATE orders SET created_at = '2026-06-15' WHERE created_at >= '2025-01-03'")
    shop.add_key("orders", "move_when: total > 2")
    with shop.entered():
        assert hot_to_warm(dataset="orders", at=NOW).count == 3
        shop.twin("UPDATE orders SET total = 0 WHERE id = 3")
        columns = "id, number, customer, buyer, total, created_at"
        shop.own(
            f"{REPLACING} INSERT INTO orders ({columns}) OVERRIDING SYSTEM VALUE "
            f"SELECT {columns} FROM twin.orders WHERE id = 3"
        )
        assert hot_to_warm(dataset="orders", at=NOW).count == 0
    assert shop.own("SELECT id FROM orders WHERE created_at < '2026-01-01' ORDER BY id") == [(1,), (2,), (3,)]
    shop.both("DELETE FROM notes WHERE item_id = 6; DELETE FROM orders WHERE id = 3")
    shop.assert_same_answer(*FAMILY)


@pytest.mark.slow
def test_a_flow_deletes_the_moved_rows_of_a_deleted_customer(prefect, fresh_settings, tmp_path):
    shop = OrdersInstallation.open(fresh_settings, tmp_path)
    shop.both("""UPDATE orders SET created_at = '2026-06-15' WHERE created_at >= '2025-01-03';
                 DELETE FROM notes WHERE item_id / 2 % 10 = 7;
                 ALTER TABLE orders DROP CONSTRAINT orders_customer_fkey,
                 ADD FOREIGN KEY (customer) REFERENCES customers ON DELETE CASCADE""")
    shop.add_key("orders", "cascade: [customer]")
    shop.ok("install")
    with shop.entered():
        assert hot_to_warm(dataset="orders", at=NOW).count == 3
        shop.both("DELETE FROM customers WHERE id = 7")
        shop.assert_same_answer(*FAMILY)
        hot_to_warm(dataset="orders", at=NOW)
    assert shop.sql("TABLE tiering.key_cascade") == []
    shop.assert_same_answer(*FAMILY)
