"""Tables without a key, with further unique indexes, and with foreign keys among their own rows."""

import re

import pytest

from tests.suites.hints.following import remedies_of
from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS, PARENT_AND_CHILD, REPLACING

APPEND_ONLY = ("time_column: at, key: [id]", "time_column: at, append_only: true, subject: n")
DUPLICATES = "ALTER TABLE events DROP CONSTRAINT events_pkey; INSERT INTO events SELECT * FROM events WHERE id < 50;"
LATE_DUPLICATES = "INSERT INTO events SELECT 1, 1, '2025-01-01 00:10Z' FROM generate_series(1, 2)"
UNINDEXED = ("  events: {", "  events: {acknowledge: [unindexed_key], ")
REPLACES = ("  events: {", "  events: {late: replace, ")
PARTITIONS = """ALTER TABLE events RENAME TO old; CREATE TABLE events (LIKE old) PARTITION BY RANGE (at);
                CREATE TABLE january PARTITION OF events FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z');
                CREATE TABLE rest PARTITION OF events DEFAULT; INSERT INTO events TABLE old"""


def quarantine_problem(shop, transition="hot-to-warm"):
    result = shop.run("events", transition)
    assert result.code == 3, result
    [(problem,)] = shop.sql("SELECT problem FROM tiering.move WHERE state = 'QUARANTINED'", database="warm")
    return problem


@pytest.mark.slow
def test_a_quiet_month_moves(open_shop):
    shop = open_shop(EVENTS)
    shop.move("events", "hot-to-warm")
    shop.both("INSERT INTO events VALUES (5000, 1, '2025-02-10Z')")
    shop.move("events", "hot-to-warm")
    assert shop.count("events") == 1
    shop.assert_same_answer("events")


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["", PARTITIONS], ids=["rows", "partitions"])
def test_an_append_only_table_keeps_its_duplicates(open_shop, layout):
    shop = open_shop(EVENTS, DUPLICATES + layout, APPEND_ONLY, ("warm_to_cold: 6mo", "warm_to_cold: 6y"))
    shop.move("events", "hot-to-warm", "compress")
    shop.both(LATE_DUPLICATES)
    assert shop.sql("TABLE live.events ORDER BY id") == shop.twin("TABLE events ORDER BY id")
    shop.set_policy(APPEND_ONLY)
    shop.move("events", "merge", "warm-to-cold")
    shop.both(LATE_DUPLICATES)
    shop.assert_same_answer("events")
    shop.move("events", "merge")
    assert shop.count("events") == 2
    shop.both(LATE_DUPLICATES)
    shop.ok("undo", "events/2025-01-01")
    shop.ok("fsck", "--deep", "--at", NOW)
    shop.ok("untier", "events")
    shop.assert_all_in_place("events")


@pytest.mark.slow
def test_an_append_only_table_is_erased_and_refuses_what_needs_a_key(open_shop):
    shop = open_shop(EVENTS, DUPLICATES + "UPDATE events SET n = 987654321 WHERE n = 7", APPEND_ONLY)
    shop.move("events", "hot-to-warm", "warm-to-cold")
    shop.both(LATE_DUPLICATES)
    shop.ok("erase", "--user", "987654321", "--reason", "asked")
    shop.twin("DELETE FROM events WHERE id = 7")
    shop.assert_same_answer("events")
    (shop.directory / "events.csv").write_text("id,n,at\n1,7,2025-01-01T00:10:00Z\n")
    assert "append_only" in shop.tiering("load", "events.csv", "--dataset", "events").err
    deleted = shop.ok("delete", "events", "--where", "id < 9", "--json").json
    assert deleted["row_count"] == len(shop.twin("DELETE FROM events WHERE id < 9 RETURNING id"))
    shop.assert_same_answer("events")
    shop.set_policy((APPEND_ONLY[0], "time_column: at, key: [at]"))
    assert re.search(r"moved \d+ time ranges? with no `key`", shop.tiering("install").err)


@pytest.mark.slow
def test_a_child_can_be_append_only(open_shop):
    change = "ALTER TABLE items DROP CONSTRAINT items_pkey CASCADE; INSERT INTO items TABLE items"
    shop = open_shop(PARENT_AND_CHILD, change, ("Shop.items, key: [id]", "Shop.items, append_only: true"))
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    shop.assert_same_answer("items")
    shop.ok("untier", "orders")
    shop.assert_all_in_place(*PARENT_AND_CHILD)


@pytest.mark.slow
@pytest.mark.parametrize("two_databases", [False, True])
def test_forced_duplicates_return_and_move_as_append_only(open_shop, two_databases):
    shop = open_shop(EVENTS, "", UNINDEXED, two_databases=two_databases)
    shop.both(DUPLICATES)
    assert "append_only" in quarantine_problem(shop)
    shop.ok("release", "events", "--force", "--reason", "they are real")
    assert "cannot override" in quarantine_problem(shop)
    shop.assert_all_in_place("events")
    shop.ok("untier", "events")
    shop.set_policy(APPEND_ONLY)
    if two_databases:
        assert "one database" in shop.tiering("install").err
        return
    shop.ok("install")
    shop.ok("untier", "events", "--resume-tiering")
    shop.move("events", "hot-to-warm")
    assert shop.count("events") == 2
    shop.assert_same_answer("events")


@pytest.mark.slow
@pytest.mark.parametrize(("index", "two_databases"), [("(n, at)", False), ("((n % 5000)) WHERE n > 0", True)])
def test_a_repeated_import_is_reported_until_the_older_rows_are_deleted(open_shop, index, two_databases):
    shop = open_shop(EVENTS, "", REPLACES, two_databases=two_databases)
    shop.both(f"CREATE UNIQUE INDEX natural_key ON events {index}; UPDATE events SET n = NULL WHERE id > 1990")
    shop.move("events", "hot-to-warm", "warm-to-cold")
    shop.both(f"""INSERT INTO events SELECT 5000 + id, n, at FROM twin.events WHERE id IN (1, 2, 1999)
                  ON CONFLICT {index} DO UPDATE SET id = excluded.id""")
    assert "2 values of the unique index natural_key" in quarantine_problem(shop, "merge")
    findings = shop.tiering("fsck", "--deep", "--at", NOW, "--json").json["findings"]
    assert [finding["finding"][:6] for finding in findings if finding["code"] == "reused_key"] == ["2 keys"], findings
    shop.ok("delete", "events", "--where", "id IN (1, 2)")
    shop.move("events", "merge")
    assert shop.count("events") == 1
    shop.assert_same_answer("events")


@pytest.mark.slow
def test_rows_that_refer_to_each_other_move_together_or_stay(open_shop):
    links = """
        ALTER TABLE orders ADD follows int REFERENCES orders ON DELETE SET NULL,
                           ADD last_item int REFERENCES items ON DELETE SET NULL;
        ALTER TABLE items ADD exchanged_in int REFERENCES orders ON DELETE SET NULL;
        UPDATE orders SET last_item = 2 * id,
                          follows = CASE WHEN id <= 300 THEN 301 - id WHEN id = 605 THEN 1 WHEN id = 310 THEN 500 END;
        UPDATE items SET exchanged_in = CASE id WHEN 1 THEN 320 WHEN 4 THEN 370 END"""
    shop = open_shop(PARENT_AND_CHILD, links, months=2)
    assert "DROP CONSTRAINT" not in remedies_of(shop, "table")
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    advised = re.findall(r'DROP CONSTRAINT "(\w+)"', remedies_of(shop, "table"))
    assert sorted(advised) == ["items_exchanged_in_fkey", "orders_follows_fkey"]  # `last_item` keeps no row
    assert shop.own("SELECT array_agg(id ORDER BY id) FROM orders WHERE id <= 600") == [([1, 300, 310, 320, 500],)]
    assert shop.sql("SELECT DISTINCT tier FROM tiering.unit") == [("cold",)]
    shop.assert_same_answer(*PARENT_AND_CHILD)
    shop.ok("untier", "orders")
    shop.assert_all_in_place(*PARENT_AND_CHILD)


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE events ADD previous int REFERENCES events; UPDATE events SET previous = nullif(id - 1, -1)",
        "CREATE TABLE devices (last_event int REFERENCES events ON DELETE SET NULL)",
    ],
    ids=["a chain through all units", "rows that outlive"],
)
def test_a_refusal_has_the_statement_that_helps(open_shop, change):
    shop = open_shop(EVENTS)
    shop.both(change)
    refusal = shop.run("events")
    assert (refusal.code, "parent:" in refusal.err) == (1, False)
    shop.assert_all_in_place("events")
    shop.own(next(text for text in refusal.err.split("`") if text.startswith("ALTER")))
    shop.move("events", "hot-to-warm")
    assert shop.count("events") == 1
    shop.assert_same_answer("events")


@pytest.mark.slow
def test_a_repeated_value_in_a_partitioned_table_is_deleted_or_forced(open_shop):
    shop = open_shop(EVENTS, PARTITIONS + "; CREATE UNIQUE INDEX natural_key ON events (n, at)", REPLACES)
    repeat = "INSERT INTO events VALUES (5001, 1, '2025-01-01 00:10Z')"
    shop.move("events", "hot-to-warm")
    shop.own(repeat)
    assert "natural_key" in quarantine_problem(shop, "merge")
    shop.ok("delete", "events", "--where", "id = 5001")
    shop.move("events", "merge")
    shop.assert_same_answer("events")
    shop.own(repeat)
    assert "natural_key" in quarantine_problem(shop, "merge")
    shop.ok("release", "events", "--force", "--reason", "both are real")
    shop.move("events", "merge")
    assert shop.count("warm.events") == 2001


@pytest.mark.slow
def test_a_rewrite_of_an_append_only_table_is_no_migration(open_shop):
    readings = """INSERT INTO events SELECT 5000 + n, n, timestamptz '2026-06-01Z' + n / 10 * interval '1 h'
                  FROM generate_series(0, 2999) n"""
    shop = open_shop(EVENTS, readings, APPEND_ONLY)
    shop.move("events", "hot-to-warm")
    shop.both("ALTER TABLE events ALTER id TYPE int USING id + 0")
    shop.ok("untier", "events")
    shop.assert_all_in_place("events")


@pytest.mark.slow
def test_a_natural_key_may_allow_null(open_shop):
    shop = open_shop(EVENTS, "CREATE UNIQUE INDEX ON events (n, at)", (APPEND_ONLY[0], "time_column: at, key: [n, at]"))
    remedies = [remark["remedy"] for remark in shop.tiering("doctor", "--json").json["remarks"]]
    assert 'Run `ALTER TABLE "Shop"."events" ALTER "n" SET NOT NULL`.' in remedies
    shop.move("events", "hot-to-warm")
    shop.both(f"""{REPLACING} INSERT INTO events VALUES (5000, 1, '2025-01-01 00:10Z')
                  ON CONFLICT (n, at) DO UPDATE SET id = 5000""")
    shop.ok("untier", "events")
    shop.assert_all_in_place("events")


@pytest.mark.slow
def test_forced_late_rows_with_null_keys_reach_a_cold_unit(open_shop):
    shop = open_shop(EVENTS, "CREATE UNIQUE INDEX ON events (n, at)", (APPEND_ONLY[0], "time_column: at, key: [n, at]"))
    shop.move("events", "hot-to-warm", "warm-to-cold")
    shop.both("INSERT INTO events SELECT id, NULL, '2025-01-05Z' FROM generate_series(5000, 5001) id")
    assert "NULL" in quarantine_problem(shop, "merge")
    shop.ok("release", "events", "--force", "--reason", "they are real")
    shop.move("events", "merge")
    assert shop.sql("SELECT row_count FROM tiering.unit") == [(2002,)]
    shop.ok("untier", "events")
    shop.assert_all_in_place("events")


@pytest.mark.slow
def test_forced_late_rows_with_one_key_do_not_reach_a_cold_unit(open_shop):
    shop = open_shop(EVENTS, "", UNINDEXED)
    shop.move("events", "hot-to-warm", "warm-to-cold")
    shop.own("""ALTER TABLE events DROP CONSTRAINT events_pkey;
                INSERT INTO events SELECT 5000, n, '2025-01-05Z' FROM generate_series(1, 2) n""")
    assert "share a key" in quarantine_problem(shop, "merge")
    shop.ok("release", "events", "--force", "--reason", "they are real")
    assert "cannot override" in quarantine_problem(shop, "merge")


@pytest.mark.slow
def test_a_merge_without_a_key_does_not_hide_that_the_warm_copy_lacks_a_row(open_shop):
    shop = open_shop(EVENTS, DUPLICATES, APPEND_ONLY)
    shop.move("events", "hot-to-warm")
    shop.sql("UPDATE tiering.unit SET row_count = row_count + 1")
    shop.own(LATE_DUPLICATES)
    assert "rows 2052 != 2051" in shop.run("events", "merge").err
    assert shop.sql("SELECT generation FROM tiering.unit") == [(1,)]
