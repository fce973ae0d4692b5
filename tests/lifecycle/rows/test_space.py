"""Disk space on real servers: estimates, the budgets, the vacuum after the sweep, and `tiering shrink`."""

import random
import shutil
from contextlib import closing
from datetime import timedelta

import pytest
from pydantic import SecretStr

from tests.support.servers.older_postgres import older_postgres
from tests.support.servers.pgbackrest import installed_programs
from tests.support.servers.stock_postgres import on_path
from tests.support.setups.document_dataset import NewsInstallation
from tests.support.setups.installation import NOW, days_ago
from tests.support.setups.shop import EVENTS, FAMILY, PARENT_AND_CHILD
from tests.support.wait import wait_until
from tiering.backup.stores.postgres.programs import major_version
from tiering.context import open_current_stores
from tiering.errors import NoProgress
from tiering.lifecycle.api import begin_moves, plan_dataset
from tiering.lifecycle.space.budget import begin_wave
from tiering.lifecycle.stores.collection_space import compact_collection, measure_collection
from tiering.lifecycle.stores.table_rewrite import require_rewritable, rewrite_table
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.postgres.connection import Postgres, execute, fetch

BACKLOG = """
    ALTER TABLE events SET (autovacuum_enabled = off), ADD body text; DELETE FROM events WHERE id > 0;
    INSERT INTO events SELECT n, n, timestamptz '2025-01-01Z' + n * interval '1 h', repeat(md5(n::text), 30)
    FROM generate_series(1, 2150) n; ANALYZE events"""
"""Three months of about 0.8 MB. Autovacuum could truncate the table, or hold the lock that the sweep's VACUUM needs."""
SLOW_TO_INDEX = """
    CREATE EXTENSION pg_repack; CREATE TABLE slow (id int PRIMARY KEY, body char(900)) WITH (fillfactor = 10);
    INSERT INTO slow SELECT n, n FROM generate_series(1, 140) n;
    CREATE FUNCTION slowly(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN $1; END';
    CREATE INDEX ON slow (slowly(id));
    CREATE OR REPLACE FUNCTION slowly(int) RETURNS int IMMUTABLE LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_sleep(0.1) WHERE current_query() ~ ''^CREATE INDEX''; RETURN $1; END'"""
FILE = "SELECT pg_relation_filenode('events'), pg_total_relation_size('events')"


def limit(shop, keys, route="batches"):
    chosen_route = ("time_column: ", f"route: {route}, time_column: ")
    shop.set_policy(("hot_to_warm: 3mo, compression: 3mo, ", ""), ("grace: 1d", f"grace: 1d, {keys}"), chosen_route)


def run(shop, days=0, dataset="events"):
    return shop.tiering("run", "to-cold", "--dataset", dataset, "--at", NOW + timedelta(days), "--json")


def waiting(result):
    return result.code, sum(wait["unit_count"] for wait in result.json["waiting"])


@pytest.mark.slow
def test_a_backlog_waits_for_the_sweep_and_its_space_is_returned(open_shop):
    shop = open_shop(EVENTS)
    shop.both(BACKLOG)
    limit(shop, "disk_budget: 2MB")
    plan = shop.ok("plan", "--dataset", "events", "--at", NOW, "--json")
    first_file = shop.own(FILE)
    first = run(shop)
    assert waiting(plan) == waiting(first) == (0, 1)
    assert "sweep.disk_budget" in first.err
    space = first.json["space"]["events"]
    assert 1e6 < space["trash_bytes"] < 2e6
    assert (space["reusable_bytes"], space["returned_bytes"]) == (pytest.approx(space["trash_bytes"], rel=0.3), 0)
    assert waiting(run(shop, 5)) == (1, 1), "no sweep for days needs a person"

    shop.ok("sweep", "--at", NOW + timedelta(5))
    assert shop.own("SELECT pg_stat_get_vacuum_count('events'::regclass)") == [(1,)]
    assert waiting(run(shop, 5)) == (0, 0)
    for cost, table in (("extra_bytes", "trash"), ("lake_bytes", "unit")):
        [(actual,)] = shop.sql(f"SELECT sum(size_bytes)::bigint FROM tiering.{table}")
        assert plan.json["space"][cost] == pytest.approx(actual, rel=0.3)

    assert "EXCLUSIVE" in shop.ok("shrink", "events").err
    assert shop.own(FILE)[0][0] == first_file[0][0]
    shop.both("ALTER TABLE events ADD channel text DEFAULT 'web'")  # which a rewrite makes PostgreSQL forget
    [(_, size_before)] = shop.own(FILE)
    space = shop.ok("shrink", "events", "--apply", "--json").json["space"]["events"]
    assert (space["reusable_bytes"], space["returned_bytes"]) == (0, pytest.approx(size_before, rel=0.1))
    shop.assert_same_answer("events")


@pytest.mark.slow
def test_the_budget_counts_the_saved_file_of_an_export_in_place(open_shop):
    shop = open_shop(EVENTS)
    incompressible = "(SELECT string_agg(md5(n || '/' || part), '') FROM generate_series(1, 30) part)"
    shop.both(BACKLOG.replace("repeat(md5(n::text), 30)", incompressible))
    limit(shop, "disk_budget: 1MB", "prefer_in_place")  # in batches, one month would fit
    plan = shop.ok("plan", "--dataset", "events", "--at", NOW, "--json")
    first = run(shop)
    assert waiting(plan) == waiting(first) == (0, 1)
    assert 5e5 < first.json["space"]["events"]["trash_bytes"] <= 1e6
    shop.assert_same_answer("events")


@pytest.mark.slow
def test_a_budget_holds_after_the_sweep_for_units_that_are_too_large_to_count(open_shop):
    shop = open_shop(EVENTS)
    shop.both("""
        ALTER TABLE events SET (autovacuum_enabled = off); DELETE FROM events WHERE id > 0;
        INSERT INTO events SELECT n, n, timestamptz '2025-01-01Z' + n * interval '1 min'
        FROM generate_series(1, 129000) n; ANALYZE events""")
    limit(shop, "disk_budget: 5MB")
    for days in (0, 2):
        assert 2.5e6 < run(shop, days).json["space"]["events"]["trash_bytes"] <= 5e6
        shop.ok("sweep", "--at", NOW + timedelta(days + 2))


@pytest.mark.slow
def test_a_budget_holds_for_planned_moves_saved_plans_and_other_runs(open_shop):
    shop = open_shop(FAMILY + EVENTS, months=2)
    shop.both(BACKLOG)
    with shop.entered(), open_current_stores() as stores:  # as a run leaves them that has filled the disk
        plan = plan_dataset(stores, stores.policies.dataset("events"), NOW)
        begin_moves(stores, plan)
    limit(shop, "disk_budget: 100kB")
    assert waiting(run(shop)) == (1, 3), "no unit can ever fit"
    limit(shop, "disk_budget: 900kB")
    with shop.entered(), open_current_stores() as stores:
        assert list(begin_wave(stores, plan)) == list(begin_wave(stores, plan)) == [plan.moves[0]]
    assert waiting(run(shop, dataset="orders")) == (0, 2)
    assert "sweep.disk_budget" in shop.ok("explain", "orders", "--at", NOW).err
    shop.ok("plan", "--dataset", "events", "--at", NOW, "--out", "plan.json")
    applied = shop.tiering("plan", "--apply", "plan.json", "--at", NOW, "--json")
    assert (applied.code, len(applied.json["receipts"]), list(applied.json["problems"])) == (1, 2, ["events"])


@pytest.mark.slow
def test_a_family_gets_through_a_small_budget_and_shrinks(open_shop):
    shop = open_shop(FAMILY, months=2, two_databases=True)
    limit(shop, "disk_budget: 340kB")
    assert waiting(run(shop, 0, "orders")) == (0, 1)
    shop.ok("sweep", "--at", NOW + timedelta(2))
    assert waiting(run(shop, 2, "orders")) == (0, 0)
    with shop.uncommitted("SELECT FROM orders"):
        assert shop.tiering("shrink", "orders", "--apply").code == 1
    assert len(shop.ok("shrink", "orders", "--apply", "--json").json["steps"]) == len(FAMILY)
    shop.assert_same_answer(*FAMILY)


@pytest.fixture
def packaged_server(fresh_settings):
    """The settings of a private server, which archives its WAL."""
    with older_postgres(15, None, "-c", "archive_mode=on") as url:
        urls = dict.fromkeys(("hot_pg_url", "warm_pg_url"), SecretStr(url("shop")))
        yield fresh_settings.model_copy(update=urls)


@pytest.mark.slow
def test_moves_wait_for_a_slot_and_for_the_archive(open_shop, packaged_server):
    shop = open_shop(EVENTS, settings=packaged_server)

    def archive_with(command, condition):
        shop.sql(f"ALTER SYSTEM SET archive_command = '{command}'")
        shop.sql("SELECT pg_reload_conf(), pg_logical_emit_message(true, 'test', ''), pg_switch_wal()")
        wait_until(lambda: shop.sql(f"SELECT 1 FROM pg_stat_archiver WHERE {condition}"), condition)

    shop.both(BACKLOG)
    limit(shop, "wal_budget: 700kB")
    shop.sql("CHECKPOINT; SELECT pg_create_physical_replication_slot('behind', true)")
    result = run(shop)
    assert waiting(result) == (0, 2), "the first wave has used up the budget"
    assert "slot behind" in result.json["waiting"][0]["text"]
    shop.sql("SELECT pg_drop_replication_slot('behind'), pg_switch_wal()")
    limit(shop, "wal_budget: 10MB")
    archive_with("false", "failed_count > 0")
    assert "archive_command" in run(shop).json["waiting"][0]["text"]
    [(file,)] = shop.sql("SELECT pg_walfile_name(pg_current_wal_insert_lsn())")
    archive_with("true", f"last_archived_wal >= '{file}'")
    assert waiting(run(shop)) == (0, 0)


@pytest.fixture
def repack_server(request, fresh_settings):
    """Like `packaged_server`, from the packages of `make engines` if they are there."""
    if not shutil.which("postgres-14"):
        yield request.getfixturevalue("packaged_server")
        return
    with (
        installed_programs() as programs,
        on_path(programs),
        older_postgres(major_version(programs), programs=programs) as url,
    ):
        yield fresh_settings.model_copy(update=dict.fromkeys(("hot_pg_url", "warm_pg_url"), SecretStr(url("shop"))))


@pytest.mark.slow
def test_pg_repack_is_used_where_installed_and_is_no_migration(open_shop, repack_server):
    shop = open_shop(PARENT_AND_CHILD, settings=repack_server)
    if not shop.sql("SELECT 1 FROM pg_available_extensions WHERE name = 'pg_repack'"):
        pytest.skip("pg_repack is not installed here")
    shop.sql("CREATE EXTENSION pg_repack")
    shop.move("orders", "hot-to-warm")
    shop.both("ALTER TABLE orders ADD channel text DEFAULT 'web'")
    for step in shop.ok("shrink", "orders", "--apply", "--json").json["steps"]:
        assert (step["method"], step["bytes_after"] < step["size_bytes"]) == ("pg_repack", True)
    shop.both("INSERT INTO orders (number, total, created_at) VALUES ('late', 1, '2025-01-05')")
    shop.move("orders", "merge")
    assert shop.count("orders") == 10
    shop.assert_same_answer(*PARENT_AND_CHILD)


@pytest.mark.slow
def test_pg_repack_outlasts_the_owners_timeouts_but_not_an_endless_transaction(repack_server, monkeypatch, caplog):
    with closing(Postgres(repack_server.hot_pg_url, "hot")) as database:
        with database.transaction("create", "a table") as connection:
            if not fetch(connection, "SELECT FROM pg_available_extensions WHERE name = 'pg_repack'"):
                pytest.skip("pg_repack is not installed here")
            execute(connection, SLOW_TO_INDEX)
        monkeypatch.setenv("TIERING_NO_PROGRESS_SECONDS", "2")
        with database.transaction("hold", "a snapshot", read_only=True) as connection:
            execute(connection, "SELECT 1")
            notice = f"transactions to finish. First PID: {connection.get_backend_pid()}"
            with pytest.raises(NoProgress, match=notice):
                rewrite_table(database, "public.slow", is_online=True)
        assert notice in caplog.text
        with database.transaction("limit", "the sessions") as connection:
            require_rewritable(connection, "public.slow")  # it has removed its trigger
            for name in ("statement", "idle_in_transaction_session", "idle_session"):
                execute(connection, f"ALTER DATABASE shop SET {name}_timeout = '2s'")
        rewrite_table(database, "public.slow", is_online=True)


@pytest.fixture
def site(fresh_settings, tmp_path):
    return NewsInstallation.on(fresh_settings, tmp_path)


@pytest.fixture
def no_snapshot_history(site):
    """MongoDB otherwise keeps deleted documents for five minutes."""
    with site.mongo() as database:
        before = database.client.admin.command("setParameter", minSnapshotHistoryWindowInSeconds=0)["was"]
        yield
        database.client.admin.command("setParameter", minSnapshotHistoryWindowInSeconds=before)


def write_checkpoint(database):
    """Write a checkpoint without the deleted documents: a later majority write takes the oldest snapshot past them."""
    database.client.admin.command("appendOplogNote", data={}, writeConcern={"w": "majority"})
    database.client.admin.command("fsync")


@pytest.mark.slow
def test_a_collection_is_estimated_budgeted_and_compacted(site, no_snapshot_history):
    rng = random.Random(0)
    with site.mongo() as database:
        for days in (100, 60, 0):
            fields = {"publish_time": days_ago(days), "symbol": "AAPL", "source": "test", "title": "A"}
            database.news.insert_many({**fields, "image": rng.randbytes(60_000)} for _ in range(300 if days else 9))
        database.client.admin.command("fsync")
        [source] = site.ok("init", "news", "--older-than", "1d", "--out", "draft.yaml", "--at", NOW, "--json").json[
            "sources"
        ]
        assert source["lake_bytes"] == pytest.approx(36e6, rel=0.3)
        for budget, count in (("27MB", 1), ("none", 0)):
            site.set_policy(("grace: 1d", f"grace: 1d, disk_budget: {budget}"))
            assert waiting(site.ok("run", "hot-to-warm", "--dataset", "news", "--at", NOW, "--json")) == (0, count)
        write_checkpoint(database)
    hot, warm = site.ok("shrink", "news", "--apply", "--json").json["steps"]
    assert (hot["location"], warm["location"]) == ("news", "warm_news")
    assert hot["bytes_after"] < 0.4 * source["size_bytes"], hot
    assert site.count("news") == 609


@pytest.mark.slow
@pytest.mark.parametrize("kept", [range(9), range(300, 309), range(0)], ids=["first", "middle", "none"])
def test_a_collection_shrinks_wherever_its_remaining_documents_are(site, no_snapshot_history, kept):
    """A single `compact` frees nothing here, because only the blocks of a checkpoint are at the end of the file."""
    rng = random.Random(0)
    documents = [{"_id": number, "image": rng.randbytes(60_000)} for number in range(600)]
    with site.mongo() as database:
        database.command("collMod", "news", validator={"image": {"$exists": True}})
        news = database.news
        news.insert_many(documents)
        database.client.admin.command("fsync")
        news.delete_many({"_id": {"$nin": list(kept)}})
        write_checkpoint(database)
        logged = {"$or": [{"ns": news.full_name}, {"o.applyOps.ns": news.full_name}]}
        changes = database.client.local.oplog.rs.count_documents(logged)
        step = site.ok("shrink", "news", "--apply", "--json").json["steps"][0]
        assert step["bytes_after"] < 0.1 * step["size_bytes"], step
        assert list(news.find().sort("_id")) == [documents[number] for number in kept]
        assert database.client.local.oplog.rs.count_documents(logged) == changes > 0


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"capped": True, "size": 10**8}], ids=["ordinary", "capped"])
def test_a_collection_shrinks_with_any_url_options_or_says_why_not(site, no_snapshot_history, caplog, options):
    """A transaction accepts neither these URL options nor a capped collection."""
    rng = random.Random(0)
    with site.mongo() as database:
        images = database.create_collection("images", **options)
        images.insert_many({"image": rng.randbytes(60_000)} for _ in range(100))
        database.client.admin.command("fsync")
        images.delete_many({})
        write_checkpoint(database)
    url = site.setting("hot_mongo_url") + "&w=0&readPreference=secondary"
    with closing(MongoDatabase(SecretStr(url), "hot")) as server:
        compact_collection(server, "images")
        has_shrunk = measure_collection(server, "images")[0] < 3e6
    assert has_shrunk or options
    assert ("images keeps its free space" in caplog.text) != has_shrunk


@pytest.mark.slow
def test_the_disk_budget_holds_for_rows_that_the_statistics_lack(open_shop):
    shop = open_shop(EVENTS)
    rows = """INSERT INTO events SELECT n, n, timestamptz '{}Z' + n % 600 * interval '1 h'
              FROM generate_series({}, {}) n"""
    shop.own("ALTER TABLE events SET (autovacuum_enabled = off); DELETE FROM events; CREATE INDEX ON events (at)")
    shop.own(rows.format("2026-05-20", 1, 30_000) + "; ANALYZE events")
    shop.own(rows.format("2025-01-01", 100_001, 160_000))
    shop.own(rows.format("2025-02-01", 200_001, 260_000))
    limit(shop, "disk_budget: 8MB")

    ran = run(shop)

    assert waiting(ran) == (0, 1)
    assert 0 < shop.sql("SELECT sum(pg_total_relation_size(location)) FROM tiering.trash")[0][0] < 8_000_000


@pytest.mark.slow
def test_the_trash_of_a_delete_has_its_real_size(open_shop):
    shop = open_shop(EVENTS)
    shop.run("events")
    shop.ok("delete", "events", "--where", "id < 5", "--reason", "a typo", "--yes")
    sizes = shop.sql("SELECT size_bytes, pg_total_relation_size(location) FROM tiering.trash WHERE store = 'hot'")
    assert sizes
    assert [recorded for recorded, _ in sizes] == [measured for _, measured in sizes]
