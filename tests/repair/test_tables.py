"""Repairs of tables from logical backups. tests/twin/test_repair.py has PITR, drawn histories and collections."""

import pytest

from tests.support.difficult import TEXTS
from tests.support.setups.application import PARTITIONS
from tests.support.setups.application import POLICY as ONE_TABLE
from tests.support.setups.installation import NOW
from tests.support.setups.mistakes import BACKUPS, BackedUpShop, delete_orders
from tests.support.setups.shop import FAMILY
from tiering.context import open_current_stores
from tiering.lifecycle.untier.api import untier_dataset
from tiering.repair.stores.selection import BATCH_BYTES, BATCH_ROWS


@pytest.fixture
def shop(fresh_settings, tmp_path):
    return BackedUpShop.open(fresh_settings, tmp_path)


def counts_of(result):
    """Return the counts of the first table that are not zero."""
    return {state: count for state, count in result["tables"][0]["counts"].items() if count}


def test_deleted_orders_return_with_their_children_and_moved_ones_are_not_doubled(shop):
    before = shop.back_up()
    shop.own(delete_orders("id % 2 = 0"))
    shop.both("UPDATE orders SET total = 0 WHERE id = 601; INSERT INTO orders (number) VALUES ('later')")
    shop.move("orders", "hot-to-warm")
    epoch = shop.sql("TABLE tiering.access_epoch")
    assert shop.tiering("repair", "orders", "--to", before).code == 2, "nobody has agreed"
    assert counts_of(shop.repair("orders", before, "--reason", "a typo")) == {
        "equal": 304,
        "changed": 1,
        "written": 305,
    }
    shop.assert_same_answer(*FAMILY)
    assert shop.sql("TABLE tiering.access_epoch") != epoch
    audited = shop.sql("SELECT action FROM tiering.audit WHERE details ->> 'reason' = 'a typo' ORDER BY audit_id")
    assert audited == [("repair",), ("repair-done",)]


@pytest.mark.slow
def test_writes_moves_and_an_erasure_during_the_approval_stay(fresh_two_database_settings, tmp_path):
    shop = BackedUpShop.open(fresh_two_database_settings, tmp_path)
    before = shop.back_up()
    shop.own(f"{delete_orders('id < 50')}; UPDATE orders SET total = -1 WHERE id IN (51, 601, 602)")
    with shop.compare("orders", before, replaces=True) as repair:
        assert repair.report().tables[0].changed_columns == {"total": 3}
        shop.both(f"UPDATE orders SET total = 7 WHERE id = 601; {delete_orders('id = 603')}")
        shop.twin("UPDATE orders SET total = 8 WHERE id = 1")
        columns = "id, number, customer, buyer, total, created_at"
        shop.own(
            f"INSERT INTO orders ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM twin.orders WHERE id = 1"
        )
        shop.move("orders", "hot-to-warm")
        shop.erase("buyer-number-3")
        report = repair.apply(NOW, "test")
    assert not report.problems
    assert report.tables[0].counts["overtaken"] == 2
    shop.assert_same_answer(*FAMILY)


@pytest.mark.slow
def test_refused_rows_follow_in_the_next_repair_which_also_ends_a_killed_ones_untier(shop):
    before = shop.back_up()
    shop.own(
        f"""{delete_orders("id < 9")}; INSERT INTO orders (number) VALUES ('N1');
        CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.sku := 0; RETURN new; END';
        CREATE TRIGGER stamp BEFORE INSERT ON items FOR EACH ROW WHEN (new.id = 10) EXECUTE FUNCTION stamp()"""
    )
    ran = shop.tiering("repair", "orders", "--to", before, "--yes")
    assert (ran.code, shop.count("orders WHERE id < 9")) == (1, 7)
    assert "orders_number_key" in ran.err
    assert "1 row refused: a trigger" in ran.err
    shop.own("DELETE FROM orders WHERE number = 'N1'; DROP TRIGGER stamp ON items")
    with shop.entered(), open_current_stores() as stores:
        untier_dataset(
            stores, stores.policies.dataset("orders"), NOW, NOW.replace(day=16), NOW, "repair by a killed run"
        )
    shop.repair("orders", before)
    shop.assert_all_in_place(*FAMILY)
    assert not shop.sql("SELECT unnest(ranges) FROM tiering.kept_hot")


@pytest.mark.slow
def test_dropped_tables_return_with_their_definitions(shop):
    shop.move("orders", "hot-to-warm")
    before = shop.back_up()
    shop.own("DROP TABLE orders, items CASCADE")
    assert counts_of(shop.repair("orders", before)) == {"written": 10}
    assert shop.dump() == shop.dump("twin")
    shop.both("INSERT INTO orders (number) VALUES ('later')")
    shop.ok("install")
    shop.ok("untier", "orders")
    shop.assert_all_in_place(*FAMILY)


@pytest.mark.slow
def test_a_partitioned_table_gets_back_cold_rows_and_its_partitions_but_no_expired_row(fresh_settings, tmp_path):
    shop = BackedUpShop.configured(fresh_settings, tmp_path)
    shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    shop.both(
        f"""CREATE TABLE t (id int, at timestamptz, n int, PRIMARY KEY (id, at)) {PARTITIONS};
        INSERT INTO t SELECT n, CASE WHEN n <= 10 THEN timestamptz '2025-01-10Z' ELSE '2026-06-15Z' END, n
        FROM generate_series(1, 20) n"""
    )
    shop.policy = ONE_TABLE + BACKUPS
    shop.set_policy()
    shop.ok("install")
    shop.move("t", "hot-to-warm", "warm-to-cold")
    shop.own("INSERT INTO t VALUES (1, '2001-01-01Z', 1)")
    before = shop.back_up()
    shop.own("INSERT INTO t VALUES (9, '2025-01-10Z', -1)")
    assert counts_of(shop.repair("t", before, "--replace")) == {"equal": 20, "written": 1}
    shop.move("t", "hot-to-warm", "warm-to-cold", "expire")
    shop.ok("delete", "t", "--where", "id < 4")
    shop.own("DROP TABLE t CASCADE")
    assert counts_of(shop.repair("t", before)) == {"equal": 7, "written": 13, "expired": 1}
    shop.assert_same_answer("t")


@pytest.mark.slow
def test_an_untiered_table_returns_in_bounded_transactions_with_any_value(shop):
    shop.both(
        f"""CREATE TABLE tree (id serial PRIMARY KEY, up int REFERENCES tree, "100% {{r}}" text, j json, f float8[]);
        CREATE TABLE links (id int PRIMARY KEY, tree_id int REFERENCES tree ON DELETE SET NULL);
        INSERT INTO tree (j, f) SELECT '{{"a":  1}}', ARRAY[n / 7.0, NULL] FROM generate_series(1, {2 * BATCH_ROWS}) n;
        INSERT INTO tree ("100% {{r}}") SELECT repeat('x', {BATCH_BYTES // 2}) FROM generate_series(1, 4);
        INSERT INTO links VALUES (1, 5)"""
    )
    for schema in ('"Shop"', "twin"):
        texts = [text for text in TEXTS.values() if "\0" not in text and text.encode(errors="ignore").decode() == text]
        shop.sql(f'INSERT INTO {schema}.tree (up, "100%% {{r}}") SELECT 1, unnest(%s)', (texts,))
    shop.both("UPDATE tree SET up = 1500 WHERE id = 1")
    before = shop.back_up()
    shop.own("DELETE FROM tree; ALTER SEQUENCE tree_id_seq RESTART")
    shop.both("ALTER TABLE tree ADD fresh int DEFAULT 3")
    assert "`--replace --column tree_id`" in shop.repair("Shop.tree", before)["warnings"][-1]
    sizes = shop.own('SELECT count(*), coalesce(sum(length("100% {r}")), 0) FROM tree GROUP BY xmin::text')
    assert all(count <= BATCH_ROWS and size < 2 * BATCH_BYTES for count, size in sizes)
    shop.repair("Shop.links", before, "--replace", "--column", "tree_id")
    shop.both("INSERT INTO tree DEFAULT VALUES")
    shop.assert_all_in_place("tree", "links")


@pytest.mark.slow
def test_what_cannot_return_in_place_is_refused_and_can_be_copied(shop):
    shop.both("CREATE TABLE log AS SELECT n / 2 AS id FROM generate_series(1, 9) n")
    before = shop.back_up()
    shop.own("DELETE FROM log; ALTER TABLE notes RENAME note TO remark; UPDATE events SET n = -1 WHERE id = 5")
    for words, cause in (
        (["Shop.log"], "no key"),
        (["notes"], "renamed"),
        (["events", "--where", "true); SELECT (1"], "multi-query"),
        (["events", "--into", "Shop.log"], "exists"),
    ):
        assert cause in shop.tiering("repair", *words, "--to", before, "--yes").err
    shop.repair("Shop.log", before, "--into", "Shop.copied")
    assert shop.own("TABLE copied ORDER BY id") == shop.twin("TABLE log ORDER BY id")
    shown = shop.ok("repair", "events", "--to", before, "--where", "events.id < 9", "--replace", "--dry-run").out
    print(shown)
    assert "n=5" in shown
    assert "n=-1" in shown
    assert shop.count("events WHERE n = -1") == 1
