"""A delete or an erasure does not hide that a warm range had lost rows before it."""

import pytest

from tests.support.setups.installation import NOW, days_ago
from tests.support.setups.shop import OrdersInstallation

pytestmark = pytest.mark.slow

POLICY = """
shop: {hot_to_warm: 3mo, %swarm_to_cold: 2y, retention: 9y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  orders: {class: shop, time_column: ts, unit: 1mo, subject: buyer, %s}
"""
AT = days_ago(200)


@pytest.mark.parametrize("command", ["delete", "erase"])
@pytest.mark.parametrize("kind", ["collection", "table", "compressed"])
def test_fsck_still_finds_the_loss(fresh_settings, tmp_path, kind, command):
    site = OrdersInstallation.configured(fresh_settings, tmp_path)
    rows = [(number, f"buyer-number-{number}", AT if number else NOW) for number in range(4)]
    if kind == "collection":
        site.policy = POLICY % ("", "collection: orders, key: [_id], fields: {buyer: text}")
        with site.mongo() as database:
            database.orders.insert_many({"_id": number, "buyer": buyer, "ts": at} for number, buyer, at in rows)
    else:
        site.policy = POLICY % ("compression: 4mo, ", "table: public.orders, key: [id]")
        site.sql("CREATE TABLE orders (id int PRIMARY KEY, buyer text, ts timestamptz NOT NULL)")
        site.sql("INSERT INTO orders VALUES %s, %s, %s, %s", rows)
    site.set_policy()
    site.ok("install")
    site.move("orders", "hot-to-warm", *(["compress"] if kind == "compressed" else []))
    # The record says that the range had a fourth row.
    site.sql("UPDATE tiering.unit SET row_count = 4")

    for number in (1, 2, 3):
        buyer = f"buyer-number-{number}"
        if command == "delete":
            site.ok("delete", "orders", "--where", f"buyer = '{buyer}'", "--yes")
        else:
            site.ok("erase", "--user", buyer, "--reason", "a request", "--at", NOW, "--json")
        assert site.sql("SELECT row_count FROM tiering.unit") == [(4 - number,)]
    assert site.query("SELECT count(*) FROM orders") == [(1,)]
    assert "wrong_rows" in site.tiering("fsck", "--deep", "--at", NOW, "--json").out
