"""Repairs of tables from logical backups.

tests/suites/twin/test_repair.py has PITR, drawn histories and collections.
"""

import signal
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.difficult import TEXTS
from tests.support.setups.application import PARTITIONS
from tests.support.setups.application import POLICY as ONE_TABLE
from tests.support.setups.installation import NOW
from tests.support.setups.mistakes import BACKUPS, BackedUpShop, delete_orders
from tests.support.setups.shop import FAMILY, REPLACING
from tests.support.time_keys import make_key, make_undated_keys
from tests.support.wait import wait_until
from tiering import errors
from tiering.context import open_current_stores
from tiering.embedded.processes import find_descendants, is_running
from tiering.lifecycle.untier.api import untier_dataset
from tiering.model.repair import RowState
from tiering.repair.plan import TableShape
from tiering.repair.stores.selection import BATCH_BYTES, BATCH_ROWS, RowSelection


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
def test_the_next_repair_writes_refused_rows_and_cleans_up_after_a_killed_repair(shop):
    before = shop.back_up()
    shop.own(
        f"""{delete_orders("id < 9")}; INSERT INTO orders (number) VALUES ('N1');
        CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'no'; END$$;
        CREATE TRIGGER stamp BEFORE INSERT ON items FOR EACH ROW WHEN (new.id = 10) EXECUTE FUNCTION stamp()"""
    )
    ran = shop.tiering("repair", "orders", "--to", before, "--where", "id > 1", "--fire", "stamp", "--yes")
    assert (ran.code, shop.count("orders WHERE id < 9")) == (1, 0)
    assert "is refused: a trigger" in ran.err
    ran = shop.tiering("repair", "orders", "--to", before, "--suppress", "stamp", "--yes")
    assert (ran.code, shop.count("orders WHERE id < 9")) == (1, 7)
    assert "orders_number_key" in ran.err
    shop.own("DELETE FROM orders WHERE number = 'N1'; DROP TRIGGER stamp ON items")
    with shop.entered(), open_current_stores() as stores:
        untier_dataset(
            stores, stores.policies.dataset("orders"), NOW, NOW.replace(day=16), NOW, "repair by a killed run"
        )
    shop.repair("orders", before)
    shop.assert_all_in_place(*FAMILY)
    assert not shop.sql("SELECT unnest(ranges) FROM tiering.kept_hot")


@pytest.mark.slow
@pytest.mark.parametrize("orders", [20, 200])
def test_children_of_moved_parents_take_a_few_inserts_however_many_they_are(shop, orders):
    before = shop.back_up()
    items = f"items WHERE order_id <= {orders} OR order_id > 600 OR order_id IS NULL"
    shop.own(f"DELETE FROM notes WHERE item_id IN (SELECT id FROM {items}); DELETE FROM {items}")
    shop.move("orders", "hot-to-warm")
    shop.own(  # a sequence also counts the statements that are rolled back
        """CREATE SEQUENCE inserts;
        CREATE FUNCTION tally() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN PERFORM nextval('"Shop".inserts') WHERE current_query() ~ 'tiering_number'; RETURN NULL; END $$"""
    )
    with shop.compare("items", before, fire=("all",)) as repair:
        shop.own("CREATE TRIGGER tally BEFORE INSERT ON items EXECUTE FUNCTION tally()")
        assert not repair.apply(NOW, "test").problems
    assert shop.own("SELECT last_value FROM inserts") == [(6,)]
    shop.assert_same_answer(*FAMILY)


@pytest.mark.slow
def test_mistyped_names_are_reported_before_a_backup_is_needed(shop, caplog):
    def repair(*words):
        return shop.tiering("repair", *words, "--to", NOW, "--yes").err

    assert "totl cannot be compared" in repair("orders", "--replace", "--column", "totl")
    assert "schema does not exist" in repair("orders", "--into", "Shoop.copied")
    assert "There is no" not in caplog.text
    repair("Shop.odrers")
    assert "There is no table Shop.odrers" in caplog.text
    repair("clikcs", "--collection")
    assert "There is no collection clikcs" in caplog.text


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
    shop.own(f"{REPLACING} INSERT INTO t VALUES (9, '2025-01-10Z', -1)")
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
    assert "`--replace --column tree_id --where CONDITION`" in shop.repair("Shop.tree", before)["warnings"][-1]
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
        (["events", "--into", "Shop.log"], "exists"),
    ):
        assert cause in shop.tiering("repair", *words, "--to", before, "--yes").err
    shop.repair("Shop.log", before, "--into", "Shop.copied")
    assert shop.own("TABLE copied ORDER BY id") == shop.twin("TABLE log ORDER BY id")
    shown = shop.ok("repair", "events", "--to", before, "--where", "events.id < 9", "--replace", "--dry-run").out
    assert "n=5" in shown
    assert "n=-1" in shown
    assert shop.count("events WHERE n = -1") == 1


@pytest.mark.slow
def test_a_condition_is_one_expression_that_only_reads(shop):
    assert shop.sql("SHOW is_superuser") == [("on",)]
    with shop.entered(), open_current_stores() as stores:
        selection = RowSelection(stores.hot, 0, TableShape("Shop.customers", (), ["id"], ()), None, ())
        selection.create()
        for condition, cause in (
            ("true); SELECT (1", "syntax error"),
            ("true] IS NULL; SELECT ARRAY[1", "multi-query"),
            ("false) UNION SELECT (77", "syntax error"),
            ("pg_read_file('PG_VERSION') > ''", "permission denied"),
            ("EXISTS (TABLE pg_authid)", "permission denied"),
            ("set_config('role', session_user, true) > ''", "security-definer"),
            ("query_to_xml('SELECT lo_create(0)', true, true, '') IS NULL", "read-only"),
        ):
            with pytest.raises(errors.BadArgument, match=cause):
                selection.select_where(condition)
        selection.select_where("customers.id IN (SELECT id FROM twin.items WHERE sku LIKE '%u3') -- {a} $$")
        assert selection.summarize().counts[RowState.MISSING] == 1


@pytest.mark.slow
def test_a_person_who_was_erased_in_another_spelling_does_not_return(shop):
    shop.both("UPDATE events SET n = 7000000 + id")
    shop.add_key("events", "subject: n")
    before = shop.back_up()
    shop.own("DELETE FROM events WHERE id < 10")
    shop.erase("+07000003")
    shop.twin("DELETE FROM events WHERE n = '+07000003'")
    shop.repair("events", before)
    shop.assert_all_in_place("events")


@pytest.mark.slow
@pytest.mark.parametrize("steps", ["erase delete", "erase archive delete", "delete erase", "untier erase"])
def test_cold_rows_return_or_are_reported_if_an_erasure_has_deleted_their_file(shop, steps):
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    before = shop.back_up()
    for step in steps.split():
        if step == "erase":
            shop.erase("buyer-number-3")
        elif step == "archive":
            shop.add_key("orders", "storage: {STANDARD_IA: 7mo}")
            shop.move("orders", "archive")
            assert shop.sql("SELECT FROM tiering.unit WHERE storage_class = 'STANDARD_IA'")
        elif step == "delete":
            shop.ok("delete", "orders", "--where", "id < 10")
        else:  # the new file has the same generation as the old one
            shop.ok("untier", "orders")
            shop.own(delete_orders("id < 10"))
            shop.ok("untier", "orders", "--resume-tiering")
            shop.move("orders", "hot-to-warm", "warm-to-cold")
    result = shop.repair("orders", before, "--where", "id < 10")
    if steps.startswith("erase"):
        assert result["unchecked"] == []
        shop.assert_same_answer(*FAMILY)
    else:
        assert "orders/2025-01-01" in result["unchecked"]
        assert any("an erasure then deleted its earlier Parquet file" in warning for warning in result["warnings"])


@pytest.mark.slow
def test_an_erased_person_does_not_return_to_the_table_that_a_subject_refers_to(shop):
    shop.both(
        """CREATE TABLE users (id varchar(20) PRIMARY KEY); INSERT INTO users SELECT DISTINCT buyer FROM orders;
           ALTER TABLE orders ADD FOREIGN KEY (buyer) REFERENCES users"""
    )
    before = shop.back_up()
    shop.own(f"{delete_orders('true')}; DELETE FROM users")
    shop.erase("buyer-number-3")
    shop.twin("DELETE FROM users WHERE id = 'buyer-number-3'")
    result = shop.repair("Shop.users", before, "--where", "id LIKE 'buyer%'")
    shop.assert_all_in_place("users", *FAMILY)
    assert sum("erase --verify" in warning for warning in result["warnings"]) == 1


@pytest.mark.slow
def test_rows_past_their_tenants_retention_stay_away_unless_they_are_held(shop):
    shop.add_key("orders", 'tenant_retention: {column: customer, keep: {"1": 30d, "2": 485d}}')  # until mid-February
    before = shop.back_up()
    shop.own(delete_orders("id <= 602"))
    shop.ok("hold", "place", "orders", "--reason", "a lawsuit")
    with shop.compare("orders", before) as repair:
        assert repair.report().tables[0].pending_count == 602
        shop.ok("hold", "lift", "orders", "--reason", "settled")
        assert not repair.apply(NOW, "test").problems
    shop.twin(delete_orders("customer = 1 AND id <= 600 OR customer = 2 AND created_at < '2025-02-01'"))
    shop.assert_all_in_place(*FAMILY)


@pytest.mark.slow
def test_rows_whose_age_is_in_their_key_return_once(fresh_settings, tmp_path):
    shop = BackedUpShop.configured(fresh_settings, tmp_path)
    old = datetime(2025, 1, 9, tzinfo=UTC)
    keys = [make_key("uuid7", old, noise) for noise in range(4)] + make_undated_keys("uuid7", old)
    rows = ", ".join(f"('{key}', {n})" for n, key in enumerate([*keys, make_key("uuid7", NOW)]))
    shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    shop.both(
        f"""CREATE TABLE t (id uuid PRIMARY KEY, n int); INSERT INTO t VALUES {rows};
        CREATE TABLE parts (id int PRIMARY KEY, t_id uuid REFERENCES t ON DELETE CASCADE);
        CREATE INDEX ON parts (t_id); INSERT INTO parts SELECT n, id FROM t"""
    )
    shop.policy = f"""shop: {{warm_to_cold: 6mo, retention: 10y}}
datasets:
  t: {{class: shop, table: Shop.t, time_column: id, time_format: uuid7, key: [id], unit: 1mo,
      tenant_retention: {{column: n, keep: {{"0": 30d, "6": 30d}}}}}}
  parts: {{parent: t, table: Shop.parts, key: [id]}}
{BACKUPS}"""
    shop.set_policy()
    shop.ok("install")
    before = shop.back_up()
    shop.own("DELETE FROM t WHERE n IN (0, 1, 5, 6); UPDATE t SET n = -1 WHERE n = 2; DELETE FROM parts WHERE id = 3")
    shop.move("t", "warm-to-cold")
    assert shop.count("t") == 3
    with shop.compare("t", before, replaces=True) as repair:
        assert not repair.apply(NOW, "test").problems
    shop.twin("DELETE FROM t WHERE n = 0")  # the other tenant's key has no time
    shop.assert_same_answer("t", "parts")


@pytest.mark.slow
def test_a_terminated_command_stops_its_side_copy(shop):
    command = [
        Path(sys.executable).with_name("tiering"),
        "repair",
        "events",
        "--to",
        shop.back_up().isoformat(),
        "--yes",
    ]
    shop.own("DELETE FROM events WHERE id = 1")
    with shop.uncommitted("LOCK events IN SHARE MODE"), shop.entered(), subprocess.Popen(command) as process:
        wait_until(lambda: shop.sql("SELECT FROM tiering.audit WHERE action = 'repair'"), "the repair writes")
        servers = find_descendants(process.pid)
        process.send_signal(signal.SIGTERM)
    assert servers
    assert not any(map(is_running, servers))
