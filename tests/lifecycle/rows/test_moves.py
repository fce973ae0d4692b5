"""Ordinary tables and their children go through the tiers, and give the answers of their twins."""

import pytest

from tests.lifecycle.rows.failures import require_positive
from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS, FAMILY

DEFINITIONS = """SELECT c.oid, relfilenode, relnatts, relchecks, relreplident, relacl::text,
                        ARRAY(SELECT xmin::text FROM pg_trigger WHERE tgrelid = c.oid ORDER BY oid)
                 FROM pg_class c WHERE relnamespace = '"Shop"'::regnamespace ORDER BY 1"""


def test_a_family_goes_to_the_lake_beside_an_open_writer_and_without_ddl(open_shop):
    shop = open_shop(FAMILY)
    before = shop.sql(DEFINITIONS)
    with shop.uncommitted("LOCK orders, items, notes IN ROW EXCLUSIVE MODE"):
        shop.move("orders", "hot-to-warm")
        shop.assert_same_answer(*FAMILY)
        shop.move("orders", "warm-to-cold")
    assert [shop.count(table) for table in FAMILY] == [10, 21, 7]
    cold = "SELECT dataset, sum(row_count) FROM tiering.unit WHERE tier = 'cold' GROUP BY 1"
    assert dict(shop.sql(cold, database="warm")) == {"orders": 600, "items": 1200, "notes": 400}
    shop.assert_same_answer(*FAMILY)
    assert shop.sql(DEFINITIONS) == before
    shop.ok("fsck", "--deep", "--at", NOW)


@pytest.mark.slow
def test_a_quarantined_unit_returns_its_rows_with_their_children(open_shop):
    shop = open_shop(FAMILY, two_databases=True)
    require_positive(shop, "orders", "total")
    shop.both("UPDATE orders SET total = -1 WHERE id IN (5, 500)")
    assert shop.run("orders").code == 3
    shop.assert_all_in_place(*FAMILY)
    shop.both("UPDATE orders SET total = 1 WHERE total < 0")
    shop.ok("release", "orders")
    shop.move("orders", "hot-to-warm")
    assert shop.count("orders") == 10
    shop.assert_same_answer(*FAMILY)


@pytest.mark.slow
def test_the_live_views_have_every_warm_and_compressed_row(open_shop):
    shop = open_shop(FAMILY)
    for transition in ("hot-to-warm", "compress"):
        shop.set_policy(("warm_to_cold: 6mo", "warm_to_cold: 6y"))
        shop.move("orders", transition)
        assert shop.sql("TABLE live.orders ORDER BY id") == shop.twin("TABLE orders ORDER BY id")
        assert shop.sql("SELECT id, item_id, note FROM live.notes ORDER BY id") == shop.twin("TABLE notes ORDER BY id")
    assert shop.count("warm.orders_packed") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        "DROP INDEX events_at_idx",
        "UPDATE events SET at = date_trunc('week', at + '5d') WHERE id > 100",
        "ALTER TABLE events DROP CONSTRAINT events_pkey",
        """ALTER TABLE events RENAME TO old; CREATE TABLE events (LIKE old INCLUDING ALL) PARTITION BY HASH (id);
           CREATE TABLE even PARTITION OF events FOR VALUES WITH (MODULUS 2, REMAINDER 0);
           CREATE TABLE odd PARTITION OF events FOR VALUES WITH (MODULUS 2, REMAINDER 1);
           INSERT INTO events TABLE old""",
    ],
    ids=["no time index", "equal times", "no unique index", "hash partitions"],
)
def test_other_kinds_of_tables_move_in_batches(open_shop, change):
    shop = open_shop(EVENTS)
    shop.both(change)
    shop.move("events", "hot-to-warm")
    assert shop.count("events") == 1
    assert shop.sql("SELECT count(DISTINCT xmin::text) FROM warm.events")[0][0] > 2
    shop.assert_same_answer("events")


@pytest.mark.slow
def test_duplicates_of_a_key_without_an_index_all_return(open_shop):
    shop = open_shop(EVENTS)
    shop.add_key("events", "acknowledge: [unindexed_key]")
    shop.both("ALTER TABLE events DROP CONSTRAINT events_pkey; INSERT INTO events SELECT * FROM events WHERE id > 1")
    assert shop.run("events").code == 3
    shop.assert_all_in_place("events")


@pytest.mark.slow
def test_later_rows_are_merged_and_an_undo_returns_them(open_shop):
    shop = open_shop(FAMILY, two_databases=True)
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    shop.both("UPDATE orders SET created_at = '2025-01-20' WHERE id IN (603, 610)")
    shop.assert_same_answer(*FAMILY)
    shop.move("orders", "merge")
    assert [shop.count(table) for table in FAMILY] == [8, 17, 5]
    shop.assert_same_answer(*FAMILY)
    shop.ok("undo", "orders/2025-01-01")
    assert [shop.count(table) for table in FAMILY] == [10, 21, 7]
    shop.assert_same_answer(*FAMILY)
