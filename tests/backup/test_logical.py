"""Logical backups of PostgreSQL: the choice of method, their contents, test restores and retention."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.servers.older_postgres import older_postgres
from tests.support.setups.rented_postgres import POLICY, RentedServer, RentedShop, rented_server, run_sql
from tiering.backup import api
from tiering.backup.plan.dumps import manifest_to_json, parse_dump_manifest
from tiering.backup.plan.retention import plan_retention
from tiering.embedded.binaries import find_postgres_bin
from tiering.model.backup import BackupKind, StoreName
from tiering.policy.backups import parse_strategy
from tiering.settings import load_settings

WITH_LOG = POLICY.replace("postgresql: {", "postgresql: {log: continuous, ")
SCRATCH_DATABASES = "SELECT datname FROM pg_database WHERE datname LIKE 'tiering_scratch%'"
ODD_TABLE = '"Odd ""%s"" *.\n名"'


@pytest.fixture(scope="module")
def server():
    with rented_server() as running:
        yield running


@pytest.fixture
def shop(server, fresh_settings, tmp_path):
    shop = RentedShop.create(server, fresh_settings, tmp_path)
    shop.set("scratch_pg_url", server.url("postgres"))
    return shop


def restore(shop, url, *options):
    return shop.tiering("restore", "--store", "postgresql", "--into", url, *options, "--json")


def test_a_role_that_cannot_replicate_gets_a_proven_dump_and_the_scratch_server_is_left_clean(server, shop):
    server.create_database(f"tiering_scratch_{'0' * 24}")  # as a killed test restore leaves it
    others = server.create_database("tiering_scratch_of_a_person")
    backup = shop.back_up()
    assert (backup["state"], backup["backup_id"].rpartition("-")[2]) == ("PROVEN", "logical")
    assert server.admin(SCRATCH_DATABASES) == [(others,)]
    assert shop.ok("backups", "--json").json["latest_recoverable"][0]["at"] == backup["began_at"]
    assert "always full" in shop.tiering("backup", "postgresql", "--kind", "incremental").err
    assert "need a URL" in restore(shop, shop.directory / "data").out
    assert "never overwrites data" in restore(shop, "env:TIERING_HOT_PG_URL", "--overwrite").out


@pytest.mark.slow
def test_an_incomplete_backup_is_not_proven_in_the_ledger(server, shop):
    shop.ok("install")
    server.admin("CREATE TABLE public.secrets (id int)", *shop.databases)
    taken = shop.tiering("backup", "postgresql", "--json")
    assert taken.code == 3, taken.err
    assert shop.sql("SELECT state, proven_at FROM tiering.backup") == [("VERIFIED", None)]


@pytest.mark.slow
def test_what_the_role_cannot_read_or_create_is_named_and_the_rest_is_restored(server, shop):
    [name] = shop.databases
    server.admin(
        f"""CREATE EXTENSION pg_stat_statements; CREATE ROLE app; GRANT app TO owner;
            GRANT CREATE ON SCHEMA public TO app; ALTER TABLE shops OWNER TO app;
            CREATE TABLE {ODD_TABLE} (id serial PRIMARY KEY); INSERT INTO {ODD_TABLE} VALUES (1), (2);
            CREATE VIEW over_it AS TABLE {ODD_TABLE};
            ALTER TABLE orders ADD CONSTRAINT outward FOREIGN KEY (shop_id) REFERENCES {ODD_TABLE};
            COMMENT ON CONSTRAINT outward ON orders IS 'to a table of the provider';
            ALTER DATABASE {name} SET search_path = "My Schema", public""",
        name,
    )
    shop.sql(f'CREATE SCHEMA "My Schema"; CREATE TABLE "My Schema".{ODD_TABLE} AS SELECT 1 AS {ODD_TABLE}')
    taken = shop.tiering("backup", "postgresql", "--json")
    [backup] = taken.json["backups"]
    assert (taken.code, backup["state"], "public.over_it" in backup["omitted"]) == (3, "INCOMPLETE", True)
    assert "lacks 3 relations" in backup["consistency"]
    assert "over_it" in shop.backup_remarks()[-1]["text"]
    url = server.url(server.create_database())
    restored = shop.tiering("restore", "--store", "postgresql", "--into", url, "--json")
    assert (restored.code, restored.json["omitted"]) == (3, backup["omitted"])
    summary = restored.json["what"]
    assert "the extension pg_stat_statements is missing" in summary
    owner = "SELECT tableowner FROM pg_tables WHERE tablename = 'shops'"
    for query in ("TABLE orders", f"TABLE {ODD_TABLE}", "SHOW search_path", owner):
        assert run_sql(url, query) == shop.sql(query), summary
    shop.sql("ALTER TABLE orders FORCE ROW LEVEL SECURITY")
    assert "cannot read every row of public.orders" in shop.tiering("backup", "postgresql", "--json").out
    assert "BYPASSRLS" in shop.backup_remarks()[-1]["remedy"]


@pytest.mark.slow
def test_a_restore_with_other_rows_fails_and_never_owns_the_stores(server, shop):
    shop.ok("install")
    catalogue = shop.catalogue()
    [name] = shop.databases
    backup = catalogue.entry(shop.back_up("--no-prove")["backup_id"]).backup
    [dumped] = parse_dump_manifest(catalogue.vault.fetch(backup.objects[0]), 1, "")
    dumped.tables["public.orders"] = (30, "1")
    catalogue.vault.discard([backup.objects[0].name, f"catalogue/postgresql/main/{backup.backup_id}/UPLOADED"])
    manifest = catalogue.vault.put(backup.objects[0].name, manifest_to_json([dumped]))
    catalogue.publish(replace(backup, objects=(manifest, *backup.objects[1:])))
    assert shop.tiering("backups", "verify", "--prove", "--json").json["backups"][0]["state"] == "FAILED"
    server.admin(f"ALTER DATABASE {name} RENAME TO {name}_before")
    url = server.url(server.create_database(name))
    assert "public.orders has other values" in restore(shop, url, "--backup", backup.backup_id).out
    assert "NotOwner" in shop.tiering("sweep", "--json").out
    assert "did not finish" in shop.tiering("take-over", "--json").out
    assert "did not finish" in restore(shop, url, "--backup", backup.backup_id).out


@pytest.mark.slow
def test_only_a_fault_of_the_dump_fails_a_backup_and_no_row_or_password_is_shown(server, shop):
    shop.sql("""CREATE FUNCTION is_fine() RETURNS bool LANGUAGE sql AS 'SELECT true';
                ALTER TABLE shops ADD CHECK (is_fine());
                CREATE OR REPLACE FUNCTION is_fine() RETURNS bool LANGUAGE sql AS 'SELECT false'""")
    backup_id = shop.back_up("--no-prove")["backup_id"]
    for url in (server.url("mistyped"), server.url("postgres", "analyst")):
        shop.set("scratch_pg_url", url)
        assert "TIERING_SCRATCH_PG_URL" in shop.tiering("backups", "verify", "--prove").err
        assert shop.catalogue().entry(backup_id).state == "VERIFIED"
    url = server.url(server.create_database())
    failed = restore(shop, url)
    assert "violates check constraint" in failed.out
    assert "North" not in failed.out + failed.err
    assert run_sql(url, "SELECT FROM pg_tables WHERE schemaname = 'public'") == []
    shop.set("scratch_pg_url", server.url("postgres"))
    assert shop.tiering("backups", "verify", "--prove", "--json").json["backups"][0]["state"] == "FAILED"


@pytest.mark.slow
def test_a_dump_has_each_row_once_while_rows_move_by_truncation(server, shop):
    """TRUNCATE empties a table for older snapshots too, so a snapshot from before its lock would have no rows."""
    shop.sql("CREATE TABLE here AS SELECT generate_series(1, 100) n; CREATE TABLE there (n int)")
    url = shop.setting("hot_pg_url")
    stop = threading.Event()
    move = """DO $$ BEGIN LOCK here, there NOWAIT; INSERT INTO there TABLE here; TRUNCATE here; PERFORM pg_sleep(0.2);
              INSERT INTO here TABLE there; TRUNCATE there; EXCEPTION WHEN lock_not_available THEN NULL; END $$"""

    def keep_moving():
        while not stop.wait(0.02):
            run_sql(url, move)

    with ThreadPoolExecutor(1) as pool:
        mover = pool.submit(keep_moving)
        try:
            shop.back_up("--no-prove")
        finally:
            stop.set()
    mover.result()
    copy = server.url(server.create_database())
    assert restore(shop, copy).code == 0
    assert run_sql(copy, "TABLE here UNION ALL TABLE there ORDER BY 1") == [(n,) for n in range(1, 101)]


@pytest.mark.slow
def test_a_policy_that_expects_pitr_is_told_and_retention_still_works(shop):
    shop.write_policy(WITH_LOG)
    assert "method: logical" in shop.backup_remarks()[0]["remedy"]
    with shop.entered():
        settings = load_settings()
        catalogue = shop.catalogue()
        now = datetime.now(UTC)
        backup = api.take_backup(settings, catalogue, StoreName.POSTGRESQL, BackupKind.FULL, "main", now)
        api.backups_with(catalogue, backup).prove(backup, now)
        assert "no PITR" in api.check_configured_archives(now, timedelta())[0].text
    shop.ok("backups", "retention", "--apply")
    entry = catalogue.entry(backup.backup_id)
    entries = [
        replace(entry, backup=replace(backup, backup_id=f"{9 - age}-full-logical", ended_at=now - timedelta(days=age)))
        for age in range(10)
    ]
    plan = plan_retention(parse_strategy(WITH_LOG, "").stores[0], "main", entries, [], now)
    assert [verdict.entry for verdict in plan.removed] == entries[8:]


@pytest.mark.slow
def test_physical_backups_stay_usable_after_a_change_of_method(fresh_settings, stack, tmp_path):
    site = RentedShop.configured(fresh_settings, tmp_path)
    site.write_policy(POLICY)
    physical = site.back_up("--no-prove")["backup_id"]
    site.write_policy(POLICY.replace("postgresql: {", "postgresql: {method: logical, "))
    logical = site.back_up("--no-prove")["backup_id"]
    assert (physical.endswith("-logical"), logical.endswith("-logical")) == (False, True)
    site.ok("backups", "verify", physical)
    site.ok("backups")
    site.ok("backups", "retention")
    assert physical in restore(site, tmp_path / "data").json["what"]
    assert logical in restore(site, "env:TIERING_HOT_PG_URL").json["what"]


@pytest.mark.slow
def test_a_late_run_is_not_dated_before_the_writes_that_it_has(server, shop):
    shop.back_up("--no-prove")
    orders = shop.sql("TABLE orders")
    target = datetime.now(UTC)
    scheduled_at = target - timedelta(hours=3)
    shop.sql("DELETE FROM orders")
    with shop.entered():
        api.take_backup(load_settings(), shop.catalogue(), StoreName.POSTGRESQL, BackupKind.FULL, "main", scheduled_at)
    url = server.url(server.create_database())
    assert "no logical backup from" in restore(shop, url, "--to", scheduled_at + timedelta(hours=1)).out
    assert restore(shop, url, "--to", target).code == 0
    assert run_sql(url, "TABLE orders") == orders


@pytest.mark.slow
def test_a_lost_privilege_changes_the_method_with_a_warning(fresh_settings, tmp_path, caplog):
    with older_postgres(18, programs=find_postgres_bin()) as url:
        server = RentedServer(url("postgres"))
        shop = RentedShop.create(server, fresh_settings, tmp_path)
        server.admin("ALTER ROLE owner SUPERUSER")
        assert not shop.back_up("--no-prove")["backup_id"].endswith("-logical")
        server.admin("ALTER ROLE owner NOSUPERUSER")
        assert shop.back_up("--no-prove")["backup_id"].endswith("-logical")
    assert "now gets logical backups" in caplog.text
    assert "because Tiering's role cannot stream the WAL" in caplog.text
