"""Unique indexes and foreign keys cover moved rows: a write ends as in the plain twin, or fails and changes nothing."""

import subprocess
import uuid
from contextlib import closing
from datetime import UTC, datetime

import psycopg2
import pytest
import sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations

from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS, FAMILY, PARENT_AND_CHILD
from tiering.access import open_sync_access
from tiering.embedded.binaries import find_postgres_bin
from tiering.stores.postgres.moved_keys import index

pytestmark = pytest.mark.slow

ORDERS = ("orders",)
ORDER = "INSERT INTO orders (id, number, customer, total, created_at) OVERRIDING SYSTEM VALUE VALUES"
ONLY_MOVED = "UPDATE orders SET customer = 1 WHERE id > 600; INSERT INTO customers VALUES (10);"
"""Customers 0 and 2 to 9 have only old orders, and 10 has none."""
CASCADING = """ALTER TABLE orders DROP CONSTRAINT orders_customer_fkey,
               ADD FOREIGN KEY (customer) REFERENCES customers ON DELETE CASCADE;"""
PARTITIONS = """ALTER TABLE events RENAME TO old; DROP INDEX events_at_idx;
    CREATE TABLE events (LIKE old, PRIMARY KEY (id, at), UNIQUE (n, at), customer int REFERENCES customers)
        PARTITION BY RANGE (at);
    CREATE TABLE january PARTITION OF events FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z');
    CREATE TABLE rest PARTITION OF events DEFAULT; INSERT INTO events SELECT *, nullif(id % 2, 0) FROM old;
    DROP TABLE old; DROP TABLE IF EXISTS orders CASCADE;"""
COLD = ("hot-to-warm", "warm-to-cold")


def outcome(run, statement):
    """Return a statement's rows, or its SQLSTATE and constraint."""
    try:
        return run(statement)
    except psycopg2.Error as exc:
        return exc.pgcode, exc.diag.constraint_name


def assert_like_twin(shop, *statements):
    for statement in statements:
        assert outcome(shop.own, statement) == outcome(shop.twin, statement), statement


@pytest.mark.parametrize("two_databases", [False, True])
def test_a_duplicate_of_a_moved_row_ends_as_in_a_plain_table(open_shop, two_databases):
    shop = open_shop(FAMILY, two_databases=two_databases)
    for transition in COLD:
        shop.move("orders", transition)
        assert_like_twin(
            shop,
            f"{ORDER} (7, 'N7', 7, 0, '2025-01-01 07:00') ON CONFLICT DO NOTHING RETURNING id",
            f"{ORDER} (7, 'N7', 7, 0, '2025-01-01 07:00')",
            f"{ORDER} (8, 'other', 7, 0, '2026-06-01')",
            f"{ORDER} (9000, 'N9', 7, 0, '2026-06-01')",
            f"{ORDER} (9000, 'N9', 7, 0, '2026-06-01') ON CONFLICT (number) DO NOTHING RETURNING id",
            f"{ORDER} (9000, 'N9', 7, 0, '2026-06-01') ON CONFLICT (id) DO NOTHING RETURNING id",
            f"{ORDER} (9, 'x', 7, 0, NULL) ON CONFLICT ON CONSTRAINT orders_pkey DO NOTHING RETURNING id",
            f"DO $$ BEGIN {ORDER} (9, 'x', 7, 0, NULL) ON CONFLICT DO NOTHING; END $$",
            f"PREPARE p (int) AS {ORDER} ($1, 'x', 7, 0, NULL) ON CONFLICT DO NOTHING; EXECUTE p (9)",
            f"{ORDER} (9, 'on conflict do nothing', 7, 0, NULL) -- ON CONFLICT DO NOTHING",
            f"{ORDER} (9, 'x', 7, 0, NULL) ON CONFLICT DO NOTHING; {ORDER} (10, 'x', 7, 0, NULL)",
            "UPDATE orders SET number = 'N11' WHERE id = 605",
            "UPDATE orders SET total = 1, number = number WHERE id = 605 RETURNING id",
            "INSERT INTO items VALUES (20, 605, 'again')",
            "INSERT INTO notes VALUES (5, 1220, 'again') ON CONFLICT DO NOTHING RETURNING id",
            f"{ORDER} (12, 'N12', 7, 0, NULL), (9001, 'late', 7, 0, '2025-01-05') ON CONFLICT DO NOTHING RETURNING id",
        )
        with pytest.raises(psycopg2.errors.UniqueViolation, match="tiering update orders"):
            shop.own(f"{ORDER} (7, 'N7', 7, 5, NULL) ON CONFLICT (id) DO UPDATE SET total = orders.total + 5")
    shop.assert_same_answer(*FAMILY)
    assert not shop.ok("fsck", "--deep", "--at", NOW, "--json").json["findings"]


def test_a_partitioned_table_refuses_duplicates_and_accepts_new_late_rows(open_shop):
    shop = open_shop(EVENTS, PARTITIONS)
    for number, transition in enumerate(COLD):
        shop.move("events", transition)
        assert_like_twin(
            shop,
            "INSERT INTO events VALUES (1, 77, '2025-01-01 00:10Z') ON CONFLICT DO NOTHING RETURNING id",
            "INSERT INTO events VALUES (-1, 1, '2025-01-01 00:10Z') ON CONFLICT (at, n) DO NOTHING RETURNING id",
            f"INSERT INTO events VALUES (900{number}, 1, '2025-01-0{number + 2}Z') RETURNING id",
            "INSERT INTO events VALUES (9000, 1, '2025-01-02Z') ON CONFLICT DO NOTHING RETURNING id",
            "DELETE FROM customers WHERE id = 1",
        )
        for values in ("1, 77, '2025-01-01 00:10Z'", "-1, 1, '2025-01-01 00:10Z'"):
            assert outcome(shop.own, f"INSERT INTO events VALUES ({values})")[0] == "23505"
    shop.assert_same_answer("events")
    shop.move("events", "merge")
    shop.own("CREATE TABLE again PARTITION OF events FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z')")
    assert outcome(shop.own, "INSERT INTO events VALUES (9001, 1, '2025-01-03Z')")[0] == "23505"
    shop.ok("untier", "events")
    assert shop.sql("TABLE tiering.key_set") == []


@pytest.mark.parametrize(
    ("column", "definition", "moved", "equal", "other"),
    [
        ("text", "(lower(v))", "'Ann'", "'aNN'", "'Anne'"),
        ("text", "(v) WHERE n = 1", "'a'", "'a'", "'b'"),
        ("int", "(v, n) NULLS NOT DISTINCT", "NULL", "NULL", "0"),
        ("numeric", "(v)", "1.50", "1.5", "-1.5"),
        ("bigint", "(n, v)", "4294967296", "4294967296", "1"),
        ("uuid", "(v)", f"'{uuid.UUID(int=1)}'", f"'{uuid.UUID(int=1)}'", f"'{uuid.UUID(int=2)}'"),
        ("timestamptz", "(v)", "'2020-01-01 08:00+08'", "'2020-01-01Z'", "'2020-01-01 08:00Z'"),
        ("char(3)", "(v)", "'a'", "'a  '", "'b'"),
        ("text COLLATE blind", "(v)", "'Ann'", "'ANN'", "'Bob'"),
        ("mood", "(v)", "'sad'", "'sad'", "'fine'"),
        ("text", "(normalized(v))", "'a b'", "'AB'", "'c'"),
        ("bytea", "(v)", "'\\x01'", "'\\x01'", "'\\x02'"),
    ],
)
def test_every_kind_of_unique_index_is_covered(open_shop, column, definition, moved, equal, other):
    change = f"""CREATE TYPE mood AS ENUM ('sad', 'fine');
                 CREATE COLLATION blind (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
                 CREATE FUNCTION normalized(text) RETURNS text IMMUTABLE RETURN lower(replace($1, ' ', ''));
                 DELETE FROM events WHERE id > 5; ALTER TABLE events ADD v {column};
                 UPDATE events SET v = {moved} WHERE id = 1; CREATE UNIQUE INDEX special ON events {definition}"""
    shop = open_shop(EVENTS, change)
    shop.move("events", "hot-to-warm")
    target = definition.replace("NULLS NOT DISTINCT", "")
    for is_rebuilt in (False, True):
        assert_like_twin(
            shop,
            f"SET TimeZone = 'Asia/Shanghai'; INSERT INTO events VALUES (-1, 1, now(), {equal})",
            f"INSERT INTO events VALUES (-1, 1, now(), {equal}) ON CONFLICT {target} DO NOTHING RETURNING id",
            f"BEGIN; INSERT INTO events VALUES (-2, 1, now(), {other}); ROLLBACK",
            f"BEGIN; INSERT INTO events VALUES (-3, -3, now(), {equal}); ROLLBACK",
        )
        if not is_rebuilt:
            shop.move("events", "warm-to-cold")
            shop.ok("install", "--rebuild-keys")


@pytest.mark.parametrize("change", ["", CASCADING], ids=["deferred", "cascade"])
def test_a_row_that_moved_rows_refer_to_stays(open_shop, change):
    shop = open_shop(PARENT_AND_CHILD, change + ONLY_MOVED)
    shop.move("orders", *COLD)
    refusal = "23503", "orders_customer_fkey"
    clean_up = "DELETE FROM customers c WHERE NOT EXISTS (SELECT FROM orders WHERE customer = c.id)"
    assert outcome(shop.own, clean_up) == refusal
    assert outcome(shop.own, "UPDATE customers SET id = 77 WHERE id = 7") == refusal
    assert outcome(shop.own, "DELETE FROM customers WHERE id = 7; INSERT INTO customers VALUES (7)") == refusal
    assert_like_twin(shop, "UPDATE customers SET id = id", "DELETE FROM customers WHERE id = 10 RETURNING id")
    with pytest.raises(psycopg2.Error, match=r"tiering delete orders.*cascade: \[customer\]"):
        shop.own("DELETE FROM customers WHERE id = 7")

    number = shop.ok("delete", "orders", "--where", "customer = 7", "--json").json["number"]
    shop.own(f"BEGIN; DELETE FROM customers WHERE id = 7; {ORDER} (7, 'N7', 1, 0, NULL); ROLLBACK")
    shop.ok("undo", "--delete", number)
    shop.ok("untier", "orders")
    shop.assert_all_in_place(*PARENT_AND_CHILD)
    assert shop.sql("SELECT count(*) FROM tiering.key_block") == [(0,)]


def test_a_buffered_write_cannot_double_a_moved_row(open_shop):
    shop = open_shop(EVENTS)
    shop.move("events", *COLD)
    at = datetime(2025, 1, 20, tzinfo=UTC)
    with shop.entered(), open_sync_access() as client:
        client.write("events", [{"id": key, "n": 0, "at": at} for key in (7, 9000)], mode="analytical", budget=60)
        assert not client.flush(60)
        [rejected] = client.rejected()
    assert "events_pkey" in str(rejected)
    shop.twin("INSERT INTO events VALUES (9000, 0, '2025-01-20Z')")
    shop.assert_same_answer("events")


def test_the_keys_follow_updates_expiry_undo_and_erasures(open_shop):
    shop = open_shop(ORDERS, ONLY_MOVED)
    shop.move("orders", *COLD)

    def is_taken(number):
        return outcome(shop.own, f"BEGIN; {ORDER} (-1, '{number}', 1, 0, NULL); ROLLBACK") != []

    shop.ok("update", "orders", "--set", "customer = 10", "--where", "customer = 5")
    assert outcome(shop.own, "DELETE FROM customers WHERE id = 10")[0] == "23503"
    shop.own("DELETE FROM customers WHERE id = 5")
    shop.ok("erase", "--user", "buyer-number-3", "--reason", "asked")
    assert (is_taken("N3"), is_taken("N4")) == (False, True)
    assert shop.sql("SELECT FROM tiering.key_block WHERE 598 = ANY(keys)") == []
    shop.set_policy(("retention: 10y", "retention: 1y"))
    shop.move("orders", "expire")
    assert not is_taken("N4")
    shop.set_policy()
    shop.ok("undo", "orders", "--expired")
    assert is_taken("N4")


def test_fsck_finds_lost_keys_and_install_rebuilds_them(open_shop):
    shop = open_shop(EVENTS)
    shop.move("events", *COLD)
    shop.sql("DELETE FROM tiering.key_block WHERE 1000 = ANY(keys)")
    [finding] = shop.tiering("fsck", "--deep", "--at", NOW, "--json").json["findings"]
    assert finding["code"] == "missing_keys"
    assert "tiering install --rebuild-keys" in finding["remedy"]
    shop.sql("UPDATE tiering.key_set SET row_count = 1")
    assert [f["code"] for f in shop.ok("fsck", "--at", NOW, "--json").json["findings"]] == ["outdated_keys"]
    shop.ok("install", "--rebuild-keys")
    shop.ok("fsck", "--deep", "--at", NOW)
    assert_like_twin(shop, "INSERT INTO events VALUES (1000, 0, now())")


def test_moved_rows_that_a_new_index_cannot_cover_are_a_problem_until_it_does(open_shop):
    shop = open_shop(EVENTS)
    shop.move("events", *COLD)
    shop.both("ALTER TABLE events ADD UNIQUE (n)")
    [(location,)] = shop.sql("SELECT location FROM tiering.unit")
    shop.sql("UPDATE tiering.unit SET location = location || '.missing'")
    shop.tiering("install")
    report = shop.tiering("doctor", "--json")
    assert report.code != 0
    assert "its constraints may not cover them" in report.out
    shop.sql("UPDATE tiering.unit SET location = %s", (location,))
    shop.ok("install")
    assert "may not cover" not in shop.tiering("doctor", "--json").out
    assert_like_twin(shop, "INSERT INTO events VALUES (-1, 7, now())")


def test_install_guards_rows_that_moved_earlier_and_reports_their_violations(open_shop):
    shop = open_shop(ORDERS, ONLY_MOVED, ("subject: buyer", "guard_constraints: false"))
    shop.move("orders", *COLD)
    assert shop.sql("SELECT tgname FROM pg_trigger WHERE tgname ~ '^zz_tiering'") == [("zz_tiering_truncate",)]
    shop.own(f"DELETE FROM customers WHERE id = 7; {ORDER} (8, 'twice', 1, 0, '2026-06-01')")
    shop.set_policy(("subject: buyer", "route: auto"))
    report = shop.ok("install").err
    assert "cascade: [customer]" in report
    assert "no referenced row for 60 moved rows" in report
    assert "(id) = (8)" in report
    assert_like_twin(shop, f"{ORDER} (9, 'x', 1, 0, NULL)", "DELETE FROM customers WHERE id = 8")
    assert shop.ok("delete", "orders", "--where", "customer = 7", "--json").json["row_count"] == 60


def test_migrations_stay_free_and_the_guards_follow_them(open_shop):
    shop = open_shop(ORDERS, ONLY_MOVED)
    shop.move("orders", *COLD)
    steps = [
        ("ALTER TABLE orders RENAME number TO code; ALTER INDEX orders_number_key RENAME TO by_code", "code"),
        ("ALTER TABLE orders RENAME code TO number; ALTER TABLE orders ALTER id TYPE bigint", "number"),
        ("ALTER TABLE customers ALTER id TYPE bigint; ALTER TABLE orders ALTER customer TYPE bigint", "number"),
        ("ALTER TABLE customers RENAME id TO pk; ALTER TABLE customers RENAME TO clients", "number"),
        ("ALTER TABLE orders DROP CONSTRAINT by_code", "number"),
        ("ALTER TABLE orders DROP number; ALTER TABLE orders ADD number text UNIQUE", "number"),
        ("ALTER TABLE orders DROP CONSTRAINT orders_customer_fkey", "number"),
    ]
    # One session, as an application's pool has, so that the triggers' plans outlive the migrations.
    with closing(psycopg2.connect(shop.setting("hot_pg_url"), options='-c search_path=\\"Shop\\"')) as connection:

        def attempt(statement):
            try:
                connection.cursor().execute(f"{statement}; SET CONSTRAINTS ALL IMMEDIATE")
                return []
            finally:
                connection.rollback()

        for number, (migration, column) in enumerate(steps):
            shop.both(migration)
            table, key = ("customers", "id") if number < 3 else ("clients", "pk")
            insert = f"INSERT INTO orders (id, {column}) OVERRIDING SYSTEM VALUE VALUES"
            writes = [f"{insert} (-1, 'N9')", f"{insert} (9, 'x')", f"{insert} (-1, 'x')"]
            for _ in ("before", "after the installation"):
                for write in (*writes, f"DELETE FROM {table} WHERE {key} = 7"):
                    assert outcome(attempt, write) == outcome(
                        shop.twin, f"BEGIN; {write}; SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK"
                    ), (migration, write)
                shop.ok("install")
    shop.own("DROP TABLE orders; DELETE FROM clients; DROP TABLE clients")


def test_an_old_snapshot_cannot_miss_a_move(open_shop):
    shop = open_shop(ORDERS, CASCADING + ONLY_MOVED)
    begin = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT"
    connections = [psycopg2.connect(shop.setting("hot_pg_url"), options='-c search_path=\\"Shop\\"') for _ in range(4)]
    try:
        for connection in connections[:3]:
            connection.cursor().execute(begin)
        shop.move("orders", "hot-to-warm")
        writes = f"{ORDER} (9, 'x', 1, 0, NULL)", "DELETE FROM customers WHERE id = 7", f"{ORDER} (-1, 'x', 1, 0, NULL)"
        results = [outcome(c.cursor().execute, write) for c, write in zip(connections, writes, strict=False)]
        assert [result and result[0] for result in results[:2]] == ["40001", "40001"]
        assert results[2] is None or results[2][0] == "40001"  # any older snapshot on the server can cause that
        for connection in connections:
            connection.rollback()

        connections[3].cursor().execute(begin)
        shop.own(f"{ORDER} (9000, 'unseen', 1, 0, '2025-01-05')")
        shop.move("orders", "merge")
        assert outcome(connections[3].cursor().execute, f"{ORDER} (9000, 'x', 1, 0, NULL)")[0] == "40001"
    finally:
        for connection in connections:
            connection.close()


def test_a_deferred_check_still_finds_the_rows_that_were_about_to_move(open_shop):
    shop = open_shop(ORDERS, ONLY_MOVED)
    with pytest.raises(psycopg2.errors.ForeignKeyViolation), shop.uncommitted("DELETE FROM customers WHERE id = 7"):
        shop.run("orders")
    assert shop.count("customers") == 11


def test_untier_and_undo_fire_no_insert_trigger(open_shop):
    change = """CREATE TABLE balance AS SELECT 0 AS total;
                CREATE FUNCTION book() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT
                    AS $$ BEGIN UPDATE balance SET total = total + 1; RETURN new; END $$;
                CREATE TRIGGER book AFTER INSERT ON events FOR EACH ROW EXECUTE FUNCTION book();
                CREATE TRIGGER count BEFORE INSERT ON events EXECUTE FUNCTION book()"""
    shop = open_shop(EVENTS, change)
    shop.move("events", *COLD)
    shop.ok("undo", "--delete", shop.ok("delete", "events", "--where", "id < 9", "--json").json["number"])
    shop.ok("untier", "events")
    shop.both("INSERT INTO events VALUES (-1, 0, '2026-06-15Z')")
    assert shop.own("TABLE balance") == shop.twin("TABLE balance") == [(2,)]
    shop.assert_all_in_place("events")


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ("ALTER TABLE events ADD CONSTRAINT booked EXCLUDE (n WITH =)", "booked"),
        (
            "CREATE POLICY unbanned ON customers USING (NOT EXISTS (SELECT FROM events))",
            'policy unbanned on table "Shop".customers',
        ),
        ("ALTER TABLE events ADD CONSTRAINT later CHECK (n > 5) NOT VALID", "later"),
        ("ALTER TABLE events DROP CONSTRAINT events_pkey", "unindexed_key"),
    ],
)
def test_what_cannot_be_protected_pauses_the_moves(open_shop, change, name):
    shop = open_shop(EVENTS)
    shop.own(change)
    refusal = shop.run("events")
    assert refusal.code == 1
    assert "acknowledge" in refusal.err
    assert shop.count("events") == 2001
    shop.add_key("events", f"acknowledge: ['{name}']")
    shop.move("events", "hot-to-warm")
    assert shop.count("events") == 1


def test_alembic_migrations_pass_and_a_dump_restores_with_its_guards(open_shop):
    shop = open_shop(ORDERS, ONLY_MOVED)
    shop.move("orders", *COLD)
    url = shop.setting("hot_pg_url")
    engine = sqlalchemy.create_engine("postgresql+psycopg2://", creator=lambda: psycopg2.connect(url))
    with engine.begin() as connection:
        operations = Operations(MigrationContext.configure(connection))
        for schema in ("Shop", "twin"):
            operations.alter_column("orders", "number", new_column_name="code", schema=schema)
            operations.alter_column("orders", "customer", type_=sqlalchemy.BigInteger, schema=schema)
            operations.drop_column("orders", "doubled", schema=schema)
    engine.dispose()
    shop.ok("install")

    # The columns get other numbers, and everything gets another OID.
    dump = subprocess.check_output([find_postgres_bin() / "pg_dump", url])
    shop.sql('DROP SCHEMA "Shop", twin, tiering, hot, warm, live, tiering_stage, tier_trash CASCADE')
    subprocess.run(
        [find_postgres_bin() / "psql", "-qv", "ON_ERROR_STOP=1", url], input=dump, check=True, capture_output=True
    )
    shop.own("ALTER TABLE orders RENAME TO former")
    assert outcome(shop.own, "DELETE FROM customers WHERE id = 7")[0] == "23503"
    shop.own("ALTER TABLE former RENAME TO orders")
    shop.both("ALTER TABLE orders RENAME code TO number")
    writes = f"{ORDER} (9, 'x', 1, 0, NULL)", f"{ORDER} (-1, 'N9', 1, 0, NULL)", "DELETE FROM customers WHERE id = 7"
    assert_like_twin(shop, *writes, f"{ORDER} (-1, 'x', 1, 0, NULL) RETURNING id")


def test_a_generated_and_a_retyped_column_stay_guarded(open_shop):
    change = """ALTER TABLE orders ADD low text GENERATED ALWAYS AS (lower(number)) STORED UNIQUE;
                CREATE UNIQUE INDEX by_total ON orders (total) WHERE buyer = 'buyer-number-1'"""
    shop = open_shop(ORDERS, change, ("subject: buyer", "route: auto"))
    shop.move("orders", *COLD)
    assert_like_twin(shop, f"{ORDER} (-1, 'n7', 1, 0, NULL) ON CONFLICT (low) DO NOTHING RETURNING id")
    shop.both("ALTER TABLE orders ALTER buyer TYPE varchar(20)")
    shop.tiering("install")
    assert_like_twin(shop, "INSERT INTO orders (number, buyer, total) VALUES ('x', 'buyer-number-1', 8)")


def test_writes_go_on_if_an_index_needs_the_applications_search_path(open_shop):
    shop = open_shop(EVENTS, "CREATE FUNCTION twice(int) RETURNS int IMMUTABLE RETURN 2 * $1")
    shop.own("""CREATE FUNCTION code(int) RETURNS int IMMUTABLE LANGUAGE plpgsql
                    AS 'BEGIN RETURN CASE WHEN $1 < 0 THEN 0 ELSE $1 END; END';
                CREATE UNIQUE INDEX ON events (code(n));
                CREATE OR REPLACE FUNCTION code(int) RETURNS int IMMUTABLE LANGUAGE plpgsql
                    AS 'BEGIN RETURN twice($1) / 2; END'""")
    shop.ok("install")
    assert shop.run("events").code == 1
    shop.own("INSERT INTO events VALUES (-1, 5000, '2026-06-15Z') ON CONFLICT DO NOTHING")
    assert shop.count("events") == 2002


def test_a_customer_who_changes_partitions_keeps_the_moved_orders(open_shop):
    change = """CREATE TABLE regions (id int, region int, PRIMARY KEY (id, region)) PARTITION BY LIST (region);
                CREATE TABLE east PARTITION OF regions FOR VALUES IN (1);
                CREATE TABLE west PARTITION OF regions DEFAULT;
                INSERT INTO regions VALUES (1, 1); UPDATE events SET n = 1;
                ALTER TABLE events ADD region int DEFAULT 1,
                    ADD FOREIGN KEY (n, region) REFERENCES regions ON UPDATE CASCADE ON DELETE CASCADE"""
    shop = open_shop(EVENTS, change, ("  events: {", "  events: {cascade: [n], "))
    shop.move("events", "hot-to-warm")
    assert outcome(shop.own, "UPDATE regions SET region = 2")[0] == "23503"
    assert shop.sql("TABLE tiering.key_cascade") == []


def test_a_rebuild_keeps_a_set_to_which_a_move_has_added_keys(open_shop):
    shop = open_shop(EVENTS)
    shop.move("events", "hot-to-warm")
    with shop.uncommitted("SELECT") as connection:
        key_sets = index.read_sets(connection, "events")
    shop.both("INSERT INTO events VALUES (5000, 0, '2025-01-05Z')")
    shop.move("events", "merge")
    with shop.uncommitted("SELECT") as connection:
        assert not index.replace_sets(connection, "events", key_sets, 0, 0)
    assert_like_twin(shop, "INSERT INTO events VALUES (5000, 0, now())")
