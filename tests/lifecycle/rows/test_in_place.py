"""An ordinary table's units are exported in place, and the table then answers like its plain twin."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg2
import pytest

from tests.support.setups.in_place import (
    ANY_SIZE,
    EVENTS_IN_PLACE,
    MORE_EVENTS,
    NO_WARM_TIER,
    begin_move,
    count_exports,
    list_cancellations,
    run_steps,
    saved_files,
    set_parameter,
)
from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS, write_suite
from tests.support.wait import wait_until
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import State

pytestmark = pytest.mark.slow

BEFORE_COMMIT = (MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY, MoveStep.VERIFY)
JANUARY = "events/2025-01-01"
ERASE = ("erase", "--user", "person-number-3", "--reason", "a request")


@pytest.fixture
def open_events(open_shop):
    def install(change="", *replacements):
        shop = open_shop(EVENTS, EVENTS_IN_PLACE + change, NO_WARM_TIER)
        shop.policy = shop.policy.replace(*NO_WARM_TIER).replace(*ANY_SIZE)
        set_parameter(shop, "tiering.piece_bytes", "32kB")
        shop.set_policy(*replacements)
        shop.ok("install")
        return shop

    return install


def with_key(key):
    return "  events: {", f"  events: {{{key}, "


def move(shop):
    return shop.ok("run", "to-cold", "--dataset", "events", "--at", NOW)


def planned_routes(shop):
    return [estimate["route"] for estimate in shop.ok("plan", "--at", NOW, "--json").json["estimates"]]


def destroy_lake(shop):
    for key in shop.lake_keys():
        shop.destroy_object(key)


def test_unit_is_exported_without_a_holding_table_and_undone_from_its_saved_file(open_events):
    shop = open_events()
    assert planned_routes(shop) == ["in place"]
    assert "in place" in shop.ok("plan", "--at", NOW).out
    move(shop)

    assert (count_exports(shop), shop.count("events")) == (1, 1)
    shop.assert_same_answer("events")
    shop.ok("fsck", "--deep", "--at", NOW)
    [table] = saved_files(shop)
    [key] = [key for key in shop.lake_keys("lake/events/") if key.endswith(".parquet")]
    in_lake = shop.s3().get_object(Bucket=shop.setting("lake_bucket"), Key=key)["Body"].read()
    [(saved,)] = shop.sql(f"SELECT string_agg(\"tiering parquet bytes\", '' ORDER BY part) FROM {table}")
    assert bytes(saved) == in_lake

    shop.ok("undo", JANUARY, "--at", NOW)
    assert shop.count("warm.events") == 2000
    shop.assert_same_answer("events")
    shop.ok("fsck", "--deep", "--at", NOW)
    move(shop)
    shop.ok("untier", "events")
    shop.assert_all_in_place("events")


def test_sweep_drops_the_saved_file_only_while_the_lake_has_the_rows(open_events):
    shop = open_events()
    move(shop)
    [key] = [key for key in shop.lake_keys("lake/events/") if key.endswith(".parquet")]
    s3 = shop.s3()
    bucket = shop.setting("lake_bucket")
    intact = s3.get_object(Bucket=bucket, Key=key)
    body = intact["Body"].read()
    shop.destroy_object(key)
    shop.sweep_at_once()
    assert saved_files(shop)

    s3.put_object(Bucket=bucket, Key=key, Body=body, Metadata=intact["Metadata"])
    assert shop.sweep_at_once().code == 0
    assert not saved_files(shop)
    shop.assert_same_answer("events")


MIGRATIONS = """ALTER TABLE events RENAME who TO person; ALTER TABLE events ALTER n TYPE bigint;
                ALTER TABLE events ADD added int DEFAULT 7; ALTER TABLE events DROP price"""


@pytest.mark.parametrize("migration", ["", MIGRATIONS])
def test_lost_lake_returns_from_the_saved_file_with_rows_merged_since(open_events, migration):
    shop = open_events()
    move(shop)
    shop.both("INSERT INTO events (id, n, at) VALUES (5000, 1, '2025-01-09Z')")
    move(shop)
    if migration:
        shop.both(migration)
        shop.ok("install")
    destroy_lake(shop)

    shop.ok("reconcile", "--at", NOW)
    shop.assert_same_answer("events")
    move(shop)
    shop.assert_same_answer("events")


MOODS = """; CREATE TYPE mood AS ENUM ('calm', 'so so', 'busy');
    ALTER TABLE events ADD mood mood; UPDATE events SET mood = (enum_range(mood))[id % 4]"""
SWAP_LABELS = """ALTER TYPE mood RENAME VALUE 'calm' TO 'x'; ALTER TYPE mood RENAME VALUE 'busy' TO 'calm';
                 ALTER TYPE mood RENAME VALUE 'x' TO 'busy'"""


def test_renamed_enum_label_cancels_an_export_and_is_followed_by_the_saved_file(open_events):
    shop = open_events(MOODS)
    move_id = begin_move(shop)
    run_steps(shop, move_id, BEFORE_COMMIT)
    shop.both(SWAP_LABELS)
    assert run_steps(shop, move_id, MoveStep).state is State.RECLAIMED
    move(shop)
    assert count_exports(shop) == 1
    shop.assert_same_answer("events")

    shop.both(SWAP_LABELS)
    destroy_lake(shop)
    shop.ok("reconcile", "--at", NOW)
    moods = "SELECT id, mood::text FROM {} WHERE id > 0 ORDER BY id"
    assert shop.sql(moods.format("warm.events")) == shop.twin(moods.format("events"))


def test_enum_can_be_replaced_while_its_saved_file_is_kept(open_events):
    shop = open_events(MOODS)
    move(shop)
    shop.ok("enum-migration", "begin")
    shop.both(
        """ALTER TYPE mood RENAME TO old_mood; CREATE TYPE mood AS ENUM ('busy', 'calm', 'new', 'so so');
           ALTER TABLE events ALTER mood TYPE mood USING mood::text::mood; DROP TYPE old_mood"""
    )
    shop.ok("enum-migration", "end")
    shop.ok("undo", JANUARY, "--at", NOW)
    assert (count_exports(shop), shop.count("warm.events")) == (1, 2000)
    shop.assert_same_answer("events")


def test_damaged_saved_file_is_not_used_and_delays_an_erasure_until_the_sweep(open_events):
    shop = open_events("", with_key("subject: who"))
    move(shop)
    [table] = saved_files(shop)
    shop.sql(f'UPDATE {table} SET "tiering parquet bytes" = set_byte("tiering parquet bytes", 99, 1)')

    ran = shop.tiering("undo", JANUARY, "--at", NOW)
    assert ran.code != 0
    assert "does not match its checksums" in ran.err
    shop.assert_same_answer("events")

    assert "`tiering sweep`" in shop.tiering(*ERASE).err
    shop.ok("fsck", "--deep", "--at", NOW)
    assert not shop.sweep_at_once().code
    shop.ok(*ERASE)
    shop.twin("DELETE FROM events WHERE who = 'person-number-3'")
    shop.assert_same_answer("events")


def test_saved_file_is_written_and_erased_from_under_a_publication_of_all_tables(open_events):
    enum = "; CREATE TYPE mood AS ENUM ('a'); ALTER TABLE events ADD mood mood"
    shop = open_events(enum, with_key("acknowledge: [everything], subject: who"))
    shop.own("CREATE PUBLICATION everything FOR ALL TABLES")
    move(shop)
    assert count_exports(shop) == 1
    shop.ok(*ERASE)
    shop.twin("DELETE FROM events WHERE who = 'person-number-3'")
    shop.assert_same_answer("events")


def test_foreign_key_that_is_added_after_the_route_was_chosen_cancels_the_export(open_events):
    # Row 0 is young. Deleting row 7 in place would cascade to it.
    shop = open_events("; ALTER TABLE events ADD previous int; UPDATE events SET previous = 7 WHERE id = 0")
    move_id = begin_move(shop)
    migration = "LOCK events; ALTER TABLE events ADD FOREIGN KEY (previous) REFERENCES events ON DELETE CASCADE"
    waiting = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
    with ThreadPoolExecutor(1) as pool:
        with shop.uncommitted(migration):
            moving = pool.submit(run_steps, shop, move_id, MoveStep)
            wait_until(lambda: shop.sql(waiting), "the move waits for the migration")
        assert moving.result().state is State.RECLAIMED
    [cause] = list_cancellations(shop)
    assert "a foreign key refers to it" in cause
    shop.assert_all_in_place("events")


def test_row_that_is_in_no_backup_does_not_reach_the_lake_with_wait_for_backup(open_events):
    strategy = ("sweep:", "backup_strategy:\n  postgresql: {full: every 1h, retention: 7d}\nsweep:")
    shop = open_events("", with_key("wait_for_backup: true"), strategy)
    shop.ok("backup", "postgresql", "--no-prove")
    shop.both("INSERT INTO events (id, n, at) VALUES (5000, 1, '2025-01-09Z')")
    move(shop)
    assert shop.sql("SELECT tier FROM tiering.unit") == [("warm",)]
    shop.assert_same_answer("events")


WRITES = (
    "UPDATE events SET n = -n WHERE id = 7",
    "DELETE FROM events WHERE id = 8",
    "INSERT INTO events (id, n, at) VALUES (5000, 1, '2025-01-09Z')",
    "DELETE FROM events WHERE id = 9; INSERT INTO events (id, n, at) VALUES (5001, 1, '2025-01-09Z')",
    "UPDATE events SET at = '2026-06-15Z' WHERE id = 10",
    "ALTER TABLE events ADD added int DEFAULT 7",
    "ALTER TABLE events DROP price",
    "ALTER TABLE events ALTER n TYPE int USING n + 1",
)


@pytest.mark.parametrize("done_count", [1, 3, 4])
def test_write_or_migration_between_two_steps_cancels_the_export(open_events, done_count):
    # The checksums leave `n` out, so only the stamp of the row versions can reveal its update.
    shop = open_events("", with_key("fingerprint: [who]"))
    for number, write in enumerate(WRITES):
        move_id = begin_move(shop, hours_later=2 * number)  # earlier attempts are forgotten after an hour
        record = run_steps(shop, move_id, BEFORE_COMMIT[:done_count], hours_later=2 * number)
        assert record.direct_export.rows_stamp, write
        shop.both(write)
        assert run_steps(shop, move_id, MoveStep, hours_later=2 * number).state is State.RECLAIMED, write
        shop.assert_all_in_place("events")
    assert (count_exports(shop), saved_files(shop)) == (0, [])
    assert run_steps(shop, begin_move(shop, hours_later=99), MoveStep, hours_later=99).state is State.COMMITTED
    assert count_exports(shop) == 1
    shop.assert_same_answer("events")


def test_row_that_exists_only_during_the_export_does_not_reach_the_lake(open_events):
    shop = open_events()
    move_id = begin_move(shop)
    run_steps(shop, move_id, [MoveStep.SEAL])
    shop.own("INSERT INTO events (id, n, at) VALUES (5000, 1, '2025-01-09Z')")
    run_steps(shop, move_id, BEFORE_COMMIT)
    shop.own("DELETE FROM events WHERE id = 5000")

    assert run_steps(shop, move_id, MoveStep).state is State.RECLAIMED
    move(shop)
    shop.assert_same_answer("events")


def test_unit_with_a_locked_row_falls_back_to_batches(open_events):
    shop = open_events()
    with shop.uncommitted("SELECT FROM events WHERE id = 7 FOR UPDATE"):
        shop.run("events", "to-cold")
    assert len(list_cancellations(shop)) == 2
    assert (count_exports(shop), shop.count("events")) == (0, 2)
    move(shop)
    shop.assert_same_answer("events")


def test_unit_that_is_larger_than_planned_moves_in_batches(open_events):
    # One row on each page makes the delete log far more pages than the planned size suggests.
    scatter = """; DELETE FROM events WHERE id > 0;
        INSERT INTO events (id, n, at, who) SELECT n, n, CASE n % 50 WHEN 0 THEN timestamptz '2025-01-09Z'
            ELSE '2026-06-15Z' END, repeat('x', 100) FROM generate_series(1, 20000) n; ANALYZE events"""
    shop = open_events(scatter, ("undo_window: 1d,", "wal_budget: 1MB, undo_window: 1d,"))
    assert planned_routes(shop) == ["in place"]
    move(shop)

    [cause] = list_cancellations(shop)
    assert "too large for one transaction" in cause
    assert (count_exports(shop), shop.count("events")) == (0, 19601)
    shop.assert_same_answer("events")


@pytest.mark.parametrize(
    "change",
    [
        "DROP INDEX events_at_idx",
        "CREATE DOMAIN small AS int CHECK (VALUE < 9); ALTER TABLE events ADD size small DEFAULT 1",
        "ALTER TABLE events ADD previous int REFERENCES events",
    ],
)
def test_table_that_is_not_known_to_be_safe_moves_in_batches(open_events, change):
    shop = open_events(f"; {change}")
    assert planned_routes(shop) == ["batches"]
    move(shop)
    assert (count_exports(shop), shop.count("events")) == (0, 1)
    shop.assert_same_answer("events")


def test_policy_chooses_the_route(open_shop):
    shop = open_shop(EVENTS, "", NO_WARM_TIER)
    assert planned_routes(shop) == ["batches"]  # the unit is small
    shop.own(MORE_EVENTS)
    assert planned_routes(shop) == ["in place"]
    shop.set_policy(NO_WARM_TIER, with_key("route: batches"))
    assert planned_routes(shop) == ["batches"]
    shop.set_policy(ANY_SIZE)
    assert planned_routes(shop) == ["batches"]  # the rows stay in the warm tier


def test_invalid_rows_stay_in_the_table_until_they_are_corrected_or_forced(open_events, tmp_path):
    write_suite(tmp_path / "events.json", "n")
    shop = open_events("; UPDATE events SET n = -1 WHERE id = 7", with_key(f"suite: {tmp_path}/events.json"))
    assert shop.run("events", "to-cold").code == 3
    shop.assert_all_in_place("events")
    assert not shop.lake_keys("lake/events/year")

    for code in (3, 0):  # a forced unit passes through the warm tier, where it is checked again
        shop.ok("release", JANUARY, "--force", "--reason", "a test")
        assert shop.run("events", "to-cold").code == code
    assert (count_exports(shop), shop.count("events")) == (0, 1)
    shop.assert_same_answer("events")

    shop.ok("untier", "events")
    shop.ok("untier", "events", "--resume-tiering")
    assert shop.run("events", "to-cold").code == 3
    shop.both("UPDATE events SET n = 1 WHERE id = 7")
    shop.ok("release", JANUARY)
    move(shop)
    assert count_exports(shop) == 1
    shop.assert_same_answer("events")


def test_waiting_rows_stay_and_the_condition_uses_the_time_zone_of_the_database(open_events):
    shop = open_events()
    set_parameter(shop, "TimeZone", "Asia/Shanghai")
    condition = "n % 3 > 0 AND extract(hour FROM at) < 20"
    shop.set_policy(with_key(f'move_when: "{condition}"'))
    shop.ok("install")
    move(shop)

    assert count_exports(shop) == 1
    waiting = shop.twin(f"SELECT id FROM events WHERE ({condition}) IS NOT TRUE OR at > '2026-01-01' ORDER BY id")
    assert shop.own("SELECT id FROM events ORDER BY id") == waiting
    shop.ok("untier", "events")
    shop.assert_all_in_place("events")


def test_a_row_that_was_exported_in_place_is_reopened_and_stays_deleted(open_events):
    shop = open_events("", with_key("move_when: n > 0, late: replace"))
    move(shop)
    assert count_exports(shop) == 1
    shop.twin("UPDATE events SET n = 0 WHERE id = 7")
    shop.own("INSERT INTO events SELECT * FROM twin.events WHERE id = 7")
    move(shop)
    shop.both("DELETE FROM events WHERE id = 7")
    assert not shop.sweep_at_once().code
    shop.ok("untier", "events")
    shop.assert_all_in_place("events")


STALL = """; CREATE TABLE stall (is_read_only text);
    CREATE FUNCTION is_done(n int) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
    BEGIN
        IF n = 1000 AND current_setting('application_name') ^@ 'tiering export'
           AND current_setting('transaction_read_only') IN (TABLE "Shop".stall) THEN
            PERFORM pg_sleep(3600);
        END IF;
        RETURN true;
    END $$"""


@pytest.mark.parametrize(
    ("is_read_only", "statement"),
    [
        ("on", "ALTER TABLE events ADD added int DEFAULT 7"),
        ("off", "ALTER TABLE events ADD added int DEFAULT 7"),
        ("off", "UPDATE events SET who = 'changed' WHERE id = 7"),
    ],
)
def test_move_gives_way_to_a_statement_that_waits_for_its_lock(open_events, is_read_only, statement):
    """The move's read or its delete hangs at the 1,000th row, so the statement can only end if the move gives way."""
    shop = open_events(STALL, with_key("""move_when: '"Shop".is_done(n)'"""))
    shop.own(f"INSERT INTO stall VALUES ('{is_read_only}')")
    with ThreadPoolExecutor(1) as pool:
        moving = pool.submit(run_steps, shop, begin_move(shop), MoveStep)
        is_stalled = """SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()
                        AND application_name ^@ 'tiering export'"""
        wait_until(lambda: shop.sql(is_stalled), "the move hangs")
        shop.both(statement)
        assert moving.result().state is State.RECLAIMED
    [cause] = list_cancellations(shop)
    assert "waiting for one of its locks" in cause
    shop.assert_all_in_place("events")

    shop.own("DELETE FROM stall")
    move(shop)
    assert count_exports(shop) == 1
    shop.assert_same_answer("events")


def test_snapshot_from_before_the_commit_has_each_row_once_or_is_refused(open_events):
    shop = open_events()
    with closing(psycopg2.connect(shop.setting("hot_pg_url"))) as reader, reader.cursor() as cursor:
        cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT")
        move(shop)
        assert count_exports(shop) == 1
        cursor.execute("SELECT count(*) FROM live.events WHERE at > '2026-01-01'")
        assert cursor.fetchall() == [(1,)]
        cursor.execute("SET LOCAL tiering.cold_rows = omit; SELECT count(*) FROM live.events")
        assert cursor.fetchall() == [(2001,)]


def test_erasure_removes_the_person_from_the_saved_file(open_events):
    shop = open_events("", with_key("subject: who"))
    move(shop)
    assert saved_files(shop)[0] in shop.ok("erase", "--user", "person-number-3", "--dry-run").out
    shop.ok("erase", "--user", "nobody-of-that-name", "--reason", "a request")
    assert saved_files(shop)

    shop.ok("erase", "--user", "person-number-3", "--reason", "a request")
    shop.twin("DELETE FROM events WHERE who = 'person-number-3'")
    shop.assert_same_answer("events")
    destroy_lake(shop)
    shop.ok("reconcile", "--at", NOW)
    assert shop.count("warm.events") == shop.twin("SELECT count(*) - 1 FROM events")[0][0]
    shop.assert_same_answer("events")


def test_erasure_reports_a_mention_that_only_the_saved_file_still_has(open_events):
    mention = '; UPDATE events SET payload = \'{"by": "mentioned-person"}\' WHERE id = 7'
    shop = open_events(mention, with_key("subject: who"))
    move(shop)
    ran = shop.tiering("erase", "--user", "mentioned-person", "--reason", "a request")
    assert ran.code == 3
    assert saved_files(shop)[0] in ran.out + ran.err


def test_erasure_during_an_export_leaves_no_trace_in_its_file(open_events):
    shop = open_events("", with_key("subject: who"))
    move_id = begin_move(shop)
    run_steps(shop, move_id, BEFORE_COMMIT)
    shop.ok("erase", "--user", "person-number-3", "--reason", "a request")
    shop.twin("DELETE FROM events WHERE who = 'person-number-3'")

    move(shop)
    assert count_exports(shop) == 1
    shop.assert_same_answer("events")
    shop.ok("erase", "--user", "person-number-3", "--reason", "a request")
