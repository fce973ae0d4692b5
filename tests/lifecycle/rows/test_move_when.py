"""Old rows that do not meet `move_when` wait in their table, and every answer stays that of the plain twin."""

import json
from contextlib import closing

import psycopg2
import pytest

from tests.lifecycle.rows.failures import TRIGGER
from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS, FAMILY, PARENT_AND_CHILD, REPLACING, write_suite

pytestmark = pytest.mark.slow

STATUS = """ALTER TABLE orders ADD status text DEFAULT 'closed';
            UPDATE orders SET status = CASE WHEN id % 20 > 0 THEN 'open' END WHERE id % 10 = 0"""
"""A tenth of the orders is not closed. For half of those, the condition is NULL."""
CLOSED = "status = 'closed'"
REOPEN = (
    REPLACING
    + """INSERT INTO orders (id, number, buyer, total, created_at, status) OVERRIDING SYSTEM VALUE
            SELECT id, number, buyer, total, created_at, 'open' FROM twin.orders WHERE id IN ({0});
            UPDATE twin.orders SET status = 'open', customer = NULL WHERE id IN ({0})"""
)
SHORT_RETENTION = ("retention: 10y", "retention: 16mo")


def when(condition, dataset="orders"):
    return f"  {dataset}: {{", f"  {dataset}: {{move_when: {json.dumps(condition)}, "


def old_ids(shop, table="orders", time="created_at"):
    return [number for (number,) in shop.own(f"SELECT id FROM {table} WHERE {time} < '2026-01-01' ORDER BY id")]


def traces(shop):
    """Return what any move, merge or rewrite would change."""
    return shop.sql("SELECT count(*) FROM tiering.move", database="warm"), shop.lake_keys()


def delete_orders(shop, ids):
    shop.both(f"""DELETE FROM notes USING items WHERE item_id = items.id AND order_id IN ({ids});
                  DELETE FROM orders WHERE id IN ({ids})""")


def run_quietly(shop, *transitions):
    for transition in transitions:
        result = shop.run("orders", transition)
        assert not result.code, result.err
        assert "moved version" not in result.err + result.out


def test_rows_wait_with_their_children_cause_no_move_and_follow_when_they_qualify(open_shop):
    all_open = f"{STATUS}; UPDATE orders SET status = 'open' WHERE created_at >= '2025-02-01'"
    shop = open_shop(FAMILY, all_open, when(CLOSED), months=2)
    waiting = [n for (n,) in shop.twin(f"SELECT id FROM orders WHERE id <= 600 AND ({CLOSED}) IS NOT TRUE ORDER BY 1")]
    plan = shop.ok("plan", "orders", "--at", NOW, "--json").json
    assert [move["row_count"] for move in plan["plans"][0]["moves"]] == [600 - len(waiting)]
    assert f"{len(waiting)} old rows wait" in plan["notes"]["orders"][0]["text"]

    run_quietly(shop, "hot-to-warm", "warm-to-cold")
    assert old_ids(shop) == waiting
    of_waiting = f"SELECT count(*) FROM items WHERE order_id = ANY(ARRAY{waiting})"
    assert shop.own(of_waiting) == shop.twin(of_waiting)
    shop.assert_same_answer(*FAMILY)
    january, february, _ = shop.ok("explain", "orders", "--at", NOW, "--json").json["units"]
    assert (january["tier"], january["late_rows"], january["waiting_rows"]) == ("cold", 0, 37)
    assert (february["tier"], february["waiting_rows"], february["reasons"][0]["code"]) == ("hot", 229, "move_when")

    before = traces(shop)
    run_quietly(shop, "hot-to-warm", "merge", "warm-to-cold", "expire")
    assert traces(shop) == before
    assert not shop.ok("fsck", "--deep", "--at", NOW, "--json").json["findings"]

    shop.both("UPDATE orders SET status = 'closed' WHERE id IN (10, 20, 500)")
    run_quietly(shop, "hot-to-warm", "merge")
    assert old_ids(shop) == [n for n in waiting if n not in (10, 20, 500)]
    shop.assert_same_answer(*FAMILY)

    shop.set_policy()
    run_quietly(shop, "merge")
    assert not old_ids(shop)
    shop.ok("untier", "orders", "--at", NOW)
    shop.assert_all_in_place(*FAMILY)


def test_retention_spares_waiting_rows_and_doctor_reports_them(open_shop):
    shop = open_shop(PARENT_AND_CHILD, f"{STATUS}; DROP TABLE IF EXISTS notes", when(CLOSED), SHORT_RETENTION)
    run_quietly(shop, "hot-to-warm", "expire", "expire")
    shop.twin(f"DELETE FROM orders WHERE id <= 600 AND {CLOSED}")
    shop.assert_same_answer(*PARENT_AND_CHILD)
    assert not shop.ok("plan", "--at", NOW, "--json").json["past_retention"]
    # The report measures ages up to the newest row, which is from the day of NOW.
    assert "60 rows are past the retention of 1y4mo" in shop.tiering("doctor", "--json").out

    shop.own("UPDATE orders SET status = 'closed' WHERE id = 10")
    shop.twin("DELETE FROM orders WHERE id = 10")
    flagged_count = "SELECT count(*) FROM tiering.audit WHERE action = 'unusual-expiry'"
    before = shop.sql(flagged_count)
    run_quietly(shop, "expire")
    assert shop.sql(flagged_count) == before
    shop.assert_same_answer(*PARENT_AND_CHILD)


@pytest.mark.parametrize(("last_move", "two_databases"), [("warm-to-cold", False), ("compress", True)])
def test_a_reopened_row_gets_its_children_back_and_stays_deleted(open_shop, last_move, two_databases):
    shop = open_shop(FAMILY, STATUS, when(CLOSED), two_databases=two_databases)
    run_quietly(shop, "hot-to-warm", last_move)
    shop.own(REOPEN.format("3, 6, 9"))
    shop.own(
        f"{REPLACING} INSERT INTO items VALUES (12, 6, 'changed'); UPDATE twin.items SET sku = 'changed' WHERE id = 12"
    )
    assert "Reopened 3 rows of orders/2025-01-01." in shop.run("orders").err
    for children in ("items WHERE order_id IN (3, 6, 9)", "notes WHERE item_id IN (6, 12, 18)"):
        assert shop.own(f"SELECT * FROM {children} ORDER BY id") == shop.twin(f"SELECT * FROM {children} ORDER BY id")
    shop.assert_same_answer(*FAMILY)
    before = traces(shop)
    run_quietly(shop, "hot-to-warm", "merge")
    assert traces(shop) == before

    delete_orders(shop, "3, 6")
    shop.assert_same_answer(*FAMILY)
    refused = shop.tiering("undo", "orders/2025-01-01", "--at", NOW)  # it would bring back orders 3 and 6
    assert (refused.code, "were reopened" in refused.err) == (1, True)
    shop.both("UPDATE orders SET status = 'closed' WHERE id = 9")
    run_quietly(shop, "merge")
    assert 9 not in old_ids(shop)
    assert not shop.sweep_at_once().code
    shop.ok("fsck", "--deep", "--at", NOW)
    shop.ok("untier", "orders", "--at", NOW)
    shop.assert_all_in_place(*FAMILY)


def test_children_of_a_reopened_row_do_not_fire_an_insert_trigger(open_shop):
    shop = open_shop(FAMILY, STATUS, when(CLOSED))
    run_quietly(shop, "hot-to-warm", "warm-to-cold")
    shop.own("""CREATE TABLE sales (item bigint); CREATE FUNCTION sell() RETURNS trigger LANGUAGE plpgsql
                SET search_path FROM CURRENT AS 'BEGIN INSERT INTO sales VALUES (new.id); RETURN new; END'""")
    shop.own("CREATE TRIGGER sell AFTER INSERT ON items FOR EACH ROW EXECUTE FUNCTION sell()")
    shop.own(REOPEN.format("3"))
    run_quietly(shop, "hot-to-warm")
    assert shop.own("TABLE sales") == []
    delete_orders(shop, "3")
    shop.assert_same_answer(*FAMILY)


def test_an_interrupted_or_held_reopening_changes_no_answer_and_is_finished_later(open_shop):
    only_one = f"{STATUS}; UPDATE orders SET status = 'open' WHERE id <> 3"
    shop = open_shop(FAMILY, only_one, when(CLOSED))
    run_quietly(shop, "hot-to-warm", "warm-to-cold")
    shop.own(REOPEN.format("3"))
    shop.ok("hold", "place", "orders/2025-01-01", "--reason", "a lawsuit")
    before = traces(shop)
    result = shop.run("orders")
    assert (result.code, traces(shop)) == (0, before)
    assert "legal hold" in result.err
    shop.ok("hold", "lift", "orders/2025-01-01", "--reason", "settled")

    for member in reversed(FAMILY):
        event = f"AFTER DELETE ON tiering.unit FOR EACH ROW WHEN (OLD.dataset = '{member}')"
        shop.sql(TRIGGER.format("refuse", event, "RAISE 'refused'"))
        assert "its moved version remains" in shop.run("orders").err
        shop.assert_same_answer(*FAMILY)
    shop.sql("DROP FUNCTION refuse CASCADE")
    run_quietly(shop, "hot-to-warm")
    assert not shop.sql("TABLE tiering.unit")
    shop.assert_all_in_place(*FAMILY)

    shop.both("UPDATE orders SET status = 'closed'")
    run_quietly(shop, "hot-to-warm", "warm-to-cold")
    assert not old_ids(shop)
    shop.assert_same_answer(*FAMILY)


def test_a_run_warns_that_an_erasure_or_a_quarantine_keeps_the_moved_version(open_shop):
    shop = open_shop(PARENT_AND_CHILD, f"{STATUS}; DROP TABLE IF EXISTS notes", when(CLOSED))
    run_quietly(shop, "hot-to-warm", "warm-to-cold")
    shop.own(REOPEN.format("3"))
    with closing(psycopg2.connect(shop.setting("warm_pg_url"))) as erasure:
        erasure.cursor().execute("SELECT pg_advisory_lock(hashtextextended('tiering.erase', 0))")
        assert "its moved version remains" in shop.run("orders").err

    write_suite(shop.directory / "deployments" / "own.json", "total")
    shop.set_policy(when(CLOSED), ("  orders: {", "  orders: {suite: own.json, "))
    shop.both("UPDATE orders SET status = 'closed', total = -1 WHERE id = 3")
    assert "QUARANTINED" in shop.run("orders", "merge").err
    shop.own(REOPEN.format("4"))
    warning = " ".join(shop.run("orders").err.split())
    assert "its moved version remains for now: a move of orders/2025-01-01 is quarantined" in warning


def test_waiting_rows_are_updated_deleted_erased_and_shown_by_the_view(open_shop):
    shop = open_shop(PARENT_AND_CHILD, f"{STATUS}; DROP TABLE IF EXISTS notes", when(CLOSED))
    run_quietly(shop, "hot-to-warm")
    assert shop.sql("SELECT count(*), sum(total) FROM live.orders") == shop.twin(
        "SELECT count(*), sum(total) FROM orders"
    )
    run_quietly(shop, "warm-to-cold")
    shop.ok("update", "orders", "--set", "total = 0", "--where", "id IN (10, 11)", "--at", NOW)
    shop.twin("UPDATE orders SET total = 0 WHERE id IN (10, 11)")
    shop.ok("delete", "orders", "--where", "id IN (20, 21)", "--at", NOW)
    shop.ok("erase", "--user", "buyer-number-2", "--reason", "a request")
    shop.twin("DELETE FROM orders WHERE id IN (20, 21) OR buyer = 'buyer-number-2'")
    run_quietly(shop, "hot-to-warm")
    shop.assert_same_answer(*PARENT_AND_CHILD)


def test_a_row_that_is_linked_to_a_waiting_row_waits_with_it(open_shop):
    chain = (
        "ALTER TABLE events ADD cause int REFERENCES events; UPDATE events SET cause = id - 1 WHERE id BETWEEN 2 AND 5"
    )
    shop = open_shop(EVENTS, chain, when("n BETWEEN 2 AND 5", "events"))
    before = traces(shop)
    shop.move("events", "hot-to-warm")
    assert traces(shop) == before
    shop.set_policy(when("n > 1", "events"))
    shop.move("events", "hot-to-warm")
    before = traces(shop)
    shop.move("events", "hot-to-warm")
    assert (old_ids(shop, "events", "at"), traces(shop)) == ([1, 2, 3, 4, 5], before)

    # Row 7 is inserted again. It meets the condition, and waits only because of its link.
    shop.own(f"{REPLACING} INSERT INTO events SELECT * FROM twin.events WHERE id = 7")
    shop.both("UPDATE events SET cause = 7 WHERE id = 1")
    shop.move("events", "hot-to-warm")
    shop.both("DELETE FROM events WHERE id IN (1, 2, 3, 4, 5, 7)")
    shop.assert_same_answer(*EVENTS)


@pytest.mark.parametrize("change", ["", "DROP INDEX events_at_idx"])
def test_the_condition_has_the_time_zone_and_date_style_of_the_database(open_shop, change):
    condition = "at::date = '02/01/2025' OR at >= '13/01/2025 10:00' AND n::text LIKE '%0'"
    shop = open_shop(EVENTS, change)
    [(database,)] = shop.sql("SELECT current_database()")
    for setting in ("TimeZone = 'Asia/Kathmandu'", "DateStyle = 'SQL, DMY'"):
        shop.sql(f"ALTER DATABASE {database} SET {setting}")
    shop.set_policy(when(condition, "events"))
    waiting = [n for (n,) in shop.twin(f"SELECT id FROM events WHERE id > 0 AND NOT ({condition}) ORDER BY id")]
    shop.move("events", "hot-to-warm", "merge")
    assert old_ids(shop, "events", "at") == waiting
    assert len(shop.sql("TABLE tiering.move")) == 1


def test_an_unusable_condition_stops_moves_and_nothing_else(open_shop):
    shop = open_shop(EVENTS, "", when("n < 1000", "events"))
    shop.move("events", "hot-to-warm")
    shop.sql("CREATE FUNCTION is_done(int) RETURNS boolean LANGUAGE sql AS 'SELECT true'")
    shop.both("ALTER TABLE events RENAME n TO number")
    for condition, cause in {
        "n < 2000": 'column "n" does not exist',
        "random() < 2": "volatile",
        "is_done(number)": "volatile",
        "number": "must be type boolean",
        "max(number) > 0": "aggregate",
        "events.number > 0": "without the table's name",
    }.items():
        shop.set_policy(when(condition, "events"))
        result = shop.run("events")
        assert (result.code, cause in result.err) == (1, True), result.err
    assert "no row moves" in shop.ok("plan", "--at", NOW).err
    shop.ok("delete", "events", "--where", "id IN (1, 1500)", "--at", NOW)
    shop.twin("DELETE FROM events WHERE id IN (1, 1500)")
    assert len(old_ids(shop, "events", "at")) == 1000

    shop.set_policy(when("1 / (number - 1200) = 0", "events"))
    failure = shop.run("events", "merge").err
    assert ("division by zero" in failure, "Correct `move_when`" in failure) == (True, True)
    shop.ok("explain", "events", "--at", NOW)
    shop.set_policy(when("at < now() - interval '1 day'", "events"))
    shop.move("events", "hot-to-warm", "merge")
    assert not old_ids(shop, "events", "at")
    shop.assert_same_answer(*EVENTS)


@pytest.mark.parametrize(
    ("table", "cause"),
    [
        ("(id int, at timestamptz NOT NULL) PARTITION BY RANGE (at)", "moves whole partitions or chunks"),
        ("AS SELECT n AS id, now() AS at, repeat('x', 999) FROM generate_series(1, 10000) n", "CREATE INDEX"),
    ],
)
def test_partitions_and_a_large_table_without_a_time_index_are_refused(open_shop, table, cause):
    with pytest.raises(AssertionError, match=cause):
        open_shop(EVENTS, f"DROP TABLE events; CREATE TABLE events {table}", when("id > 0", "events"))


def test_init_mentions_the_key_for_a_status_column(open_shop, tmp_path):
    shop = open_shop(EVENTS)
    shop.sql("""CREATE TABLE tickets (id int PRIMARY KEY, created_at timestamptz, state text, status text);
                CREATE TABLE visits (id int PRIMARY KEY, created_at timestamptz, estate text);
                INSERT INTO tickets VALUES (1, '2025-01-01Z'); INSERT INTO visits VALUES (1, '2025-01-01Z')""")
    shop.ok("init", "tickets", "visits", "--out", tmp_path / "draft.yaml")
    draft = " ".join((tmp_path / "draft.yaml").read_text().replace("#", "").split())
    assert draft.count("move_when") == 1
    assert f'`move_when: "{CLOSED}"`' in draft


def test_a_table_that_init_adds_to_a_class_gets_its_condition_and_no_advice_to_write_one(open_shop):
    shop = open_shop(EVENTS, "CREATE TABLE jobs (LIKE events INCLUDING ALL, status text)")
    shop.own("INSERT INTO jobs SELECT *, CASE WHEN id > 7 THEN 'closed' END FROM events")
    add = ("init", "Shop.jobs", "--add-to", "deployments/policies.yaml")
    assert "whatever their status" in shop.ok(*add).out
    shop.set_policy(("retention: 10y", f"retention: 10y, move_when: {json.dumps(CLOSED)}"), when(True, "events"))
    assert "move_when" not in shop.ok(*add).out.replace("`move_when` of the class", "")
    shop.ok("install")
    shop.ok("run", "hot-to-warm", "--at", NOW)
    assert (old_ids(shop, "jobs", "at"), old_ids(shop, "events", "at")) == (list(range(1, 8)), [])
