"""Writers, migrations and obstacles around a row move: each is right, or refused by name with nothing lost."""

import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest

from tests.lifecycle.rows.failures import TRIGGER, interrupt, require_positive
from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS, FAMILY, PARENT_AND_CHILD, REPLACING
from tests.support.wait import wait_until

slow = pytest.mark.slow


@contextmanager
def migrating(shop, statement):
    """Move the events, and run a statement between two of the batches. Yields the move's result."""
    when = "AFTER DELETE ON events FOR EACH ROW WHEN (OLD.id = 1 AND current_setting('tiering.moving') = 'on')"
    # The pause ends when the statement waits for the batch, or when the test has moved on, whether it failed or not.
    ends = "EXISTS (SELECT FROM pg_locks WHERE relation = TG_RELID AND NOT granted) OR pg_try_advisory_xact_lock(7)"
    shop.own(TRIGGER.format("pause", when, f"WHILE NOT ({ends}) LOOP PERFORM pg_sleep(0.01); END LOOP; RETURN NULL"))
    sleeping = """SELECT 1 FROM pg_stat_activity
        WHERE wait_event = 'PgSleep' AND datname = current_database() AND application_name <> 'tiering watchdog'"""
    with ThreadPoolExecutor(1) as pool:
        with shop.uncommitted("SELECT pg_advisory_xact_lock(7)"):
            ran = pool.submit(shop.run, "events")
            wait_until(lambda: ran.done() or shop.sql(sleeping), "the first batch runs")
            shop.both(statement)
        yield ran.result()
    shop.own("DROP TRIGGER pause ON events")


def test_every_obstacle_is_named_before_a_row_moves(open_shop):
    shop = open_shop(FAMILY)
    shop.own(TRIGGER.format("audit", "AFTER DELETE ON notes FOR EACH ROW", "RETURN NULL"))
    shop.own("CREATE PUBLICATION warehouse FOR TABLE orders")
    shop.own("CREATE TABLE refunds (item int CONSTRAINT refund_of REFERENCES items ON DELETE CASCADE)")
    shop.own("CREATE RULE soft AS ON DELETE TO items DO INSTEAD NOTHING")
    ran = shop.run("orders")
    assert ran.code == 1
    assert all(name in ran.err for name in ("audit", "warehouse", "refund_of", "soft")), ran.err
    shop.assert_all_in_place(*FAMILY)


@slow
def test_acknowledged_triggers_and_publications_let_rows_move(open_shop):
    shop = open_shop(EVENTS)
    shop.own(TRIGGER.format("audit", "AFTER DELETE ON events FOR EACH ROW", "RETURN NULL"))
    shop.own("CREATE PUBLICATION everything FOR ALL TABLES")
    shop.add_key("events", "acknowledge: [audit, everything]")
    shop.move("events", "hot-to-warm")
    assert shop.count("events") == 1


@slow
def test_a_role_needs_four_rights_and_every_row_but_not_ownership(open_shop, caplog):
    shop = open_shop(PARENT_AND_CHILD)
    role = f"mover_{secrets.token_hex(4)}"
    url = urlsplit(shop.setting("hot_pg_url"))
    shop.sql(f"""CREATE ROLE {role} LOGIN PASSWORD 'secret'; GRANT CREATE ON DATABASE {url.path[1:]} TO {role};
                 DROP SCHEMA hot, warm, live, tiering, tiering_stage, tier_trash CASCADE;
                 GRANT USAGE ON SCHEMA "Shop" TO {role}; GRANT SELECT ON ALL TABLES IN SCHEMA "Shop" TO {role};
                 ALTER TABLE "Shop".orders ENABLE ROW LEVEL SECURITY""")
    mover = type(shop)(shop.directory / "mover")
    mover.directory.mkdir()
    settings = (shop.directory / ".env").read_text().replace(url.netloc, f"{role}:secret@{url.hostname}:{url.port}")
    (mover.directory / ".env").write_text(settings)
    mover.policy = shop.policy
    mover.set_policy()
    error = " ".join(mover.tiering("install").err.split())
    assert "GRANT INSERT, UPDATE, DELETE" in error
    assert "BYPASSRLS" in error
    assert 'GRANT TRIGGER ON "Shop"."customers"' in error
    shop.sql(f"""GRANT INSERT, UPDATE, DELETE, TRIGGER ON ALL TABLES IN SCHEMA "Shop" TO {role};
                 ALTER ROLE {role} BYPASSRLS""")
    mover.ok("install")
    shop.sql("REVOKE SELECT ON pg_replication_slots FROM PUBLIC")
    assert "`sweep.wal_budget` is not enforced" in mover.ok("plan", "--at", NOW).err + caplog.text
    mover.move("orders", "hot-to-warm")
    assert shop.count("orders") == 10
    mover.ok("sweep", "--at", NOW)
    assert "the table belongs to" in mover.tiering("shrink", "orders", "--apply").err


@slow
def test_rows_that_a_long_transaction_holds_stay_and_follow_with_the_next_merge(open_shop):
    shop = open_shop(FAMILY + EVENTS)
    writes = """UPDATE events SET n = 0 WHERE id = 7; DELETE FROM events WHERE id = 900;
                UPDATE events SET at = '2026-06-01Z' WHERE id = 1500;
                INSERT INTO items VALUES (5000, 3, 'new'); UPDATE notes SET note = 'changed' WHERE id = 100"""
    with shop.uncommitted(writes):
        shop.ok("run", "hot-to-warm", "--at", NOW)
        assert (shop.count("events"), shop.count("orders")) == (4, 12)
    shop.twin(writes)
    shop.ok("run", "merge", "--at", NOW)
    assert (shop.count("events"), shop.count("orders")) == (2, 10)
    shop.assert_same_answer("events", *FAMILY)


@slow
def test_a_unit_of_locked_rows_is_reported_and_its_move_ends_when_they_are_deleted(open_shop):
    shop = open_shop(EVENTS)
    with shop.uncommitted("DELETE FROM events WHERE id > 0"):
        assert "long transaction" in shop.run("events").err
    shop.move("events", "hot-to-warm")
    assert shop.sql("SELECT state, row_count FROM tiering.move") == [("RECLAIMED", 0)]
    shop.ok("fsck")


@slow
def test_a_migration_between_two_batches_reaches_the_rows_that_have_left(open_shop):
    shop = open_shop(EVENTS)
    change = """ALTER TABLE events ADD channel text NOT NULL DEFAULT 'web'; ALTER TABLE events RENAME n TO amount"""
    with migrating(shop, change) as ran:
        assert ran.code == 0, ran.err
    shop.both("ALTER TABLE events ALTER id TYPE bigint, DROP amount")
    shop.move("events", "warm-to-cold")
    assert shop.count("events") == 1
    shop.assert_same_answer("events")


def test_a_foreign_key_added_between_two_batches_stops_the_move(open_shop):
    shop = open_shop(EVENTS)
    change = "CREATE TABLE tags (id int REFERENCES events ON DELETE CASCADE); INSERT INTO tags VALUES (1999)"
    with migrating(shop, change) as ran:
        assert "tags_id_fkey" in ran.err
    shop.assert_all_in_place("tags")
    shop.assert_same_answer("events")


@slow
def test_an_interrupted_seal_continues_after_writes_and_migrations(open_shop):
    shop = open_shop(FAMILY, two_databases=True)
    interrupt(shop, "orders", 300)
    shop.both("ALTER TABLE items ADD size int DEFAULT 3; ALTER TABLE orders RENAME total TO amount")
    shop.both("UPDATE orders SET amount = 0 WHERE id = 300; UPDATE orders SET created_at = '2025-01-01' WHERE id = 605")
    shop.own(f"""{REPLACING} INSERT INTO orders OVERRIDING SYSTEM VALUE
                 VALUES (1, 'again', 1, '', 1, DEFAULT, '2025-01-01 01:00')""")
    shop.twin("UPDATE orders SET number = 'again', buyer = '' WHERE id = 1")
    shop.assert_same_answer(*FAMILY)
    shop.move("orders", "hot-to-warm")
    assert shop.count("orders") == 9
    shop.assert_same_answer(*FAMILY)


@slow
def test_a_reused_key_keeps_only_its_row_from_returning_and_a_trigger_changes_none(open_shop):
    shop = open_shop(EVENTS)
    require_positive(shop, "events", "n")
    shop.both("UPDATE events SET n = -1 WHERE id = 5")
    interrupt(shop, "events", 1000)
    shop.own(f"{REPLACING} INSERT INTO events VALUES (1, 99, '2026-06-01Z')")
    touch = "IF NEW.id = 2 THEN NEW.n = 0; END IF; RETURN NEW"
    shop.own(TRIGGER.format("touch", "BEFORE INSERT ON events FOR EACH ROW", touch))
    assert "Key (id)=(1) already exists" in " ".join(shop.run("events").err.split())
    assert shop.sql("SELECT id FROM hot.events_sealed ORDER BY 1") == [(1,)]
    assert shop.query("SELECT n FROM events WHERE id = 1 ORDER BY 1") == [(1,), (99,)]
    shop.own("DELETE FROM events WHERE id = 1")
    shop.run("events")
    shop.assert_all_in_place("events")


@slow
@pytest.mark.parametrize("action", ["NEW.sku = 'touched'", "RETURN NULL"], ids=["changes", "skips"])
def test_a_trigger_on_a_child_does_not_reach_the_rows_that_return(open_shop, action):
    shop = open_shop(PARENT_AND_CHILD, "DROP TABLE IF EXISTS notes; DELETE FROM orders WHERE id BETWEEN 5 AND 600")
    require_positive(shop, "orders", "total")
    shop.both("UPDATE orders SET total = -1 WHERE id = 1")
    touch = f"IF NEW.id = 6 THEN {action}; END IF; RETURN NEW"
    shop.own(TRIGGER.format("touch", "BEFORE INSERT ON items FOR EACH ROW", touch))
    assert shop.run("orders").code == 3
    shop.assert_same_answer(*PARENT_AND_CHILD)
    shop.assert_all_in_place(*PARENT_AND_CHILD)
