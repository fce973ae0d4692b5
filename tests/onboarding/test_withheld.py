"""Rows return although the application has deleted what they refer to, or has added constraints."""

import pytest

from tests.onboarding.shops import keep_one_month, open_orders
from tests.support.setups.application import OneTableApplication
from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tests.support.setups.installation import NOW, days_ago
from tests.support.setups.shop import FAMILY, REPLACING

USERS = "CREATE TABLE users (id int PRIMARY KEY); INSERT INTO users SELECT generate_series(0, 9)"
pytestmark = pytest.mark.usefixtures("shared_connections")
slow = pytest.mark.slow


def open_cold(settings, directory, columns, values, is_partitioned=False):
    site = OneTableApplication.create(
        without_mongo(settings), directory, columns, values, before=USERS, is_partitioned=is_partitioned
    )
    site.ok("install")
    site.move("t", "hot-to-warm", "warm-to-cold")
    return site


@slow
def test_rows_that_lost_their_referenced_row_are_withheld_whatever_its_action(fresh_settings, tmp_path):
    site = open_cold(fresh_settings, tmp_path, "a int REFERENCES users ON DELETE CASCADE", "n % 10")
    site.both(f"{REPLACING} DELETE FROM users WHERE id = 1")
    [unit] = site.tiering("untier", "t", "--json").json["units"]
    assert (unit["returned"], unit["withheld"]) == (270, 30)
    site.ok("withheld", "t", "--where", "a = 1", "--drop")
    site.assert_all_in_place("t")


@slow
def test_a_key_that_may_have_been_updated_removes_nothing(fresh_settings, tmp_path):
    site = open_cold(fresh_settings, tmp_path, "a int REFERENCES users ON DELETE CASCADE ON UPDATE CASCADE", "n % 10")
    site.both(f"{REPLACING} UPDATE users SET id = 11 WHERE id = 1")
    assert site.tiering("untier", "t").code == 1
    site.ok("withheld", "t", "--where", "a = 1", "--set", "a = 11")
    site.assert_all_in_place("t")


@slow
@pytest.mark.parametrize("is_partitioned", [False, True])
def test_only_bad_rows_are_withheld_until_they_are_corrected_or_dropped(fresh_settings, tmp_path, is_partitioned):
    columns = "a int REFERENCES users, v int"
    values = "n % 2, CASE n WHEN 2 THEN NULL WHEN 6 THEN 4 ELSE n END"
    site = open_cold(fresh_settings, tmp_path, columns, values, is_partitioned)
    site.both(f"{REPLACING} DELETE FROM t WHERE a = 1; DELETE FROM users WHERE id = 1; UPDATE t SET v = id")
    site.both("ALTER TABLE t ALTER v SET NOT NULL, ADD UNIQUE (v, at)")
    site.ok("convert", "t", "--keep", "v")
    ran = site.tiering("untier", "t")
    assert (ran.code, site.count("t")) == (1, 153), ran.err
    assert "148 rows" in ran.out
    assert "tiering withheld t" in ran.err
    assert site.query("SELECT count(*) FROM t") == site.sql("SELECT count(*) FROM live.t") == [(305,)]
    assert [row[0] for row in site.ok("withheld", "t", "--where", "a = 0", "--json").json["rows"]] == ["2", "6"]
    site.ok("withheld", "t", "--out", "rows.csv")
    assert len((tmp_path / "rows.csv").read_text().splitlines()) == 1 + 152
    for words in ("--drop", "--where nothing", "--where true --set at='2020-01-01'", "--where true --set v=1 --drop"):
        assert site.tiering("withheld", "t", *words.split()).code == 2, words
    site.ok("withheld", "t", "--where", "id % 2 = 0", "--set", "v = id")
    assert site.ok("withheld", "t", "--where", "true", "--drop", "--json").json["dropped"] == 150
    site.assert_all_in_place("t")
    site.ok("uninstall")


@slow
def test_a_bad_row_does_not_withhold_the_rows_that_it_refers_to(fresh_settings, tmp_path):
    columns = "next int REFERENCES t (id), v int UNIQUE, UNIQUE (id)"
    site = open_cold(fresh_settings, tmp_path, columns, "CASE WHEN n < 4 THEN n + 1 END, n")
    site.both(f"{REPLACING} DELETE FROM t WHERE id = 1; UPDATE t SET v = 1 WHERE id = 310")
    assert site.tiering("untier", "t").code == 1
    site.assert_all_in_place("t")


@slow
def test_children_are_withheld_and_dropped_with_their_parents(fresh_two_database_settings, tmp_path):
    shop = open_orders(fresh_two_database_settings, tmp_path)
    keep_one_month(shop)
    shop.both("""ALTER TABLE orders DROP CONSTRAINT orders_customer_fkey,
                 ADD FOREIGN KEY (customer) REFERENCES customers ON DELETE CASCADE""")
    shop.move("orders", "hot-to-warm")
    shop.both(f"""{REPLACING}
                 DELETE FROM notes USING items i, orders o WHERE (item_id, order_id, customer) = (i.id, o.id, 1);
                 DELETE FROM customers WHERE id = 1; UPDATE items SET sku = 'new' WHERE id = 4""")
    shop.both("ALTER TABLE items ADD CHECK (sku <> 'sku4')")
    units = [unit for unit in shop.tiering("untier", "orders", "--json").json["units"] if "orders" in unit["unit"]]
    assert sum(unit["withheld"] for unit in units) == 61
    assert shop.tiering("withheld", "orders", "--where", "id = 2", "--set", "id = 9000").code == 2
    shop.ok("withheld", "items", "--where", "sku = 'sku4'", "--set", "sku = 'new'")
    shop.ok("hold", "place", "orders", "--reason", "case")
    assert "legal hold" in shop.tiering("withheld", "orders", "--where", "true", "--drop").err
    shop.ok("hold", "lift", "orders", "--reason", "closed")
    shop.ok("withheld", "orders", "--where", "true", "--drop")
    shop.assert_all_in_place(*FAMILY)
    shop.ok("fsck", "--at", NOW)
    assert shop.ok("erase", "--user", "buyer-number-1", "--reason", "request", "--json").json["complete"]
    shop.ok("uninstall")


@slow
def test_a_managed_partition_returns_without_its_bad_row_and_moves_again_with_it(fresh_settings, tmp_path):
    site = FewDatasets.on(without_mongo(fresh_settings), tmp_path, "market_bars")
    for at in (days_ago(60), NOW):
        site.add_bars(at, 5)
    site.move("market_bars", "hot-to-warm")
    site.sql(
        "UPDATE hot.market_bars SET volume = 7; ALTER TABLE hot.market_bars ADD CHECK (volume = 7 OR symbol > 'S0')"
    )
    assert site.tiering("untier", "market_bars").code == 1
    assert "withheld" in site.tiering("untier", "market_bars", "--resume-tiering").err
    site.move("market_bars", "hot-to-warm")
    assert (site.sql("SELECT count(*) FROM hot.market_bars"), site.count("market_bars")) == ([(9,)], 10)
    site.ok("fsck", "--at", NOW)
    site.ok("withheld", "market_bars", "--where", "true", "--set", "volume = 7")
    site.ok("untier", "market_bars", "--resume-tiering")
    site.move("market_bars", "hot-to-warm")
    assert site.count("market_bars") == 10
