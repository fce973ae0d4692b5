"""Drills and recoveries from logical backups, with a role that is neither a superuser nor may replicate."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.suites.runbooks.pages import Shell, follows
from tests.support.setups.installation import days_ago
from tests.support.setups.rented_postgres import POLICY, RentedShop, rented_server, run_sql

pytestmark = pytest.mark.slow

FDW = "CREATE EXTENSION postgres_fdw; GRANT USAGE ON FOREIGN DATA WRAPPER postgres_fdw TO owner"
MAPPINGS = "SELECT unnest(umoptions) FROM pg_user_mappings ORDER BY 1"


@pytest.fixture(scope="module")
def server():
    with rented_server() as running:
        yield running


@pytest.fixture
def shop(server, fresh_settings, tmp_path):
    return RentedShop.create(server, fresh_settings, tmp_path)


def add_cold_order(shop):
    shop.sql("INSERT INTO orders (placed_at, buyer, state, amount) VALUES (%s, 'late', 'open', 1)", (days_ago(210),))
    shop.move("orders", "hot-to-warm", "merge")


def test_a_lost_server_is_drilled_and_recovered_with_every_row(server, fresh_settings, tmp_path):
    with rented_server() as lost_server:
        shop = RentedShop.create(lost_server, fresh_settings, tmp_path)
        lost_server.admin(FDW, shop.databases[0])
        shop.write_policy(POLICY.replace("subject: buyer", "subject: buyer, cold_rows: read"))
        orders = shop.tier()
        shops = shop.sql("TABLE shops")
        [(password,), _] = mappings = shop.sql(MAPPINGS)
        shop.ok("backup", "lake", "--no-prove")
        assert shop.back_up()["state"] == "PROVEN"
        assert not shop.ok("policies", "lint", "--json").json["findings"]
        [remark] = shop.backup_remarks()
        assert remark["verdict"] == "ok"
        assert "up to 1 h" in remark["text"]
        print(shop.ok("drill", "--tier", "1", "--incident", "complete_outage").out)
    shop.use(server, server.create_database())
    refused = shop.recover()
    assert refused.code == 1
    assert "needs the extension postgres_fdw" in refused.out
    server.admin(FDW, shop.databases[0])
    recovered = shop.recover()
    print(recovered.out, recovered.err)
    assert recovered.json["reconciled"]
    assert password.partition("=")[2] not in recovered.out + recovered.err
    assert "a-password" not in recovered.out + recovered.err
    assert (shop.orders(), shop.sql("TABLE shops"), shop.sql(MAPPINGS)) == (orders, shops, mappings)
    assert len(shop.sql("TABLE shop_names")) == 2
    analyst = server.url(shop.databases[0], "analyst")
    assert run_sql(analyst, "SET tiering.cold_rows = omit; SELECT count(*) FROM history.orders") == [(10,)]
    add_cold_order(shop)
    assert shop.orders() == [*orders, [31, "late", "open", 1]]
    shop.ok("fsck", "--deep")


@follows("managed-postgresql", "Recover from a logical backup")
def test_a_recovery_keeps_the_old_database_a_rename_and_later_holds_and_erasures(server, shop):
    shop.sql("DELETE FROM orders WHERE buyer = 'user-3' AND placed_at = %s", (days_ago(90),))  # the unit that is held
    orders = shop.tier()
    [name] = shop.databases
    shop.sql("ALTER TABLE orders RENAME amount TO total; ALTER TABLE orders ADD amount bigint")
    shop.back_up("--no-prove")
    shop.ok("erase", "--user", "user-3", "--reason", "a request")
    shop.ok("hold", "place", "orders/2026-03-01", "--reason", "case 12")
    assert "never overwrites data" in shop.recover().out
    server.admin(f"ALTER DATABASE {name} RENAME TO {name}_before")
    server.create_database(name)
    Shell(shop.directory, prepared=False).follow("managed-postgresql", "Recover from a logical backup")
    assert shop.orders("total") == [order for order in orders if order[1] != "user-3"]
    assert shop.count("orders", "amount IS NOT NULL") == 0
    assert "case 12" in shop.ok("hold", "list", "--json").out
    shop.use(server, f"{name}_before")
    assert len(shop.sql("TABLE shops")) == 2
    assert "NotOwner" in shop.tiering("sweep", "--json").out


def test_two_databases_are_drilled_and_replace_a_living_original_only_by_take_over(server, fresh_settings, tmp_path):
    shop = RentedShop.create(server, fresh_settings, tmp_path, databases=2)
    shop.set("scratch_pg_url", server.url("postgres"))
    orders = shop.tier()
    shop.back_up("--no-prove")
    add_cold_order(shop)
    shop.ok("backup", "lake", "--no-prove")
    shop.ok("drill", "--tier", "1", "--incident", "complete_outage")
    hot = server.create_database()
    warm = server.create_database()
    assert "has 2 databases" in shop.recover(server.url(hot)).out
    shop.use(server, hot, warm)
    recovered = shop.recover().json
    assert recovered["reconciled"] is None
    assert "take-over" in recovered["notes"][0]
    shop.ok("take-over", "--confirm", shop.tiering("take-over", "--json").json["phrase"])
    shop.ok("reconcile")
    assert shop.orders() == orders


def test_the_sweep_keeps_what_a_dump_names_beyond_every_window(server, shop):
    shop.write_policy(POLICY.replace("undo_window: 50y", "undo_window: 1d"))
    orders = shop.tier()
    shop.back_up("--no-prove")
    shop.sql("INSERT INTO orders (placed_at) VALUES (%s)", (days_ago(210),))
    now = datetime.now(UTC)
    shop.move("orders", "hot-to-warm", "merge", at=now)
    [(location,)] = shop.sql("SELECT location FROM tiering.trash WHERE store = 'lake'")
    assert "a logical backup may need it" in shop.ok("sweep", "--at", now + timedelta(days=60), "--json").out
    original = shop.databases[0]
    copy = server.create_database()
    shop.ok("restore", "--store", "postgresql", "--into", server.url(copy))
    shop.use(server, copy)
    assert shop.orders() == orders
    shop.use(server, original)
    vault = shop.catalogue().vault
    vault.discard([stat.key for stat in vault.list_objects("catalogue/postgresql/")])
    shop.ok("sweep", "--at", now + timedelta(days=60))
    assert not any(location.endswith(key) for key in shop.lake_keys())


def test_a_drill_finds_the_last_backup_before_a_corruption(server, shop):
    shop.set("scratch_pg_url", server.url("postgres"))
    shop.write_policy(POLICY.replace(", archival_data", ""))
    shop.ok("install")
    good = shop.back_up("--no-prove")
    shop.sql("UPDATE orders SET amount = 0")
    shop.back_up("--no-prove")
    check = "SELECT FROM orders WHERE amount = 0"
    report = shop.ok("drill", "--tier", "1", "--incident", "data_corruption", "--check", check, "--json").json
    assert datetime.fromisoformat(report["points"][0]["at"]) == datetime.fromisoformat(good["began_at"])


@follows("managed-postgresql", "After the provider's restore")
def test_a_snapshot_of_the_provider_replaces_the_original_with_the_rows_of_its_time(server, shop):
    orders = shop.tier()
    [name] = shop.databases
    server.admin(f"CREATE DATABASE {name}_restored TEMPLATE {name} OWNER owner")
    add_cold_order(shop)
    shop.use(server, f"{name}_restored")
    shop.set("scratch_pg_url", server.url("postgres"))
    fill = {"replace shop at db.example.com:5432": shop.tiering("take-over", "--json").json["phrase"]}
    Shell(shop.directory, prepared=False).follow("managed-postgresql", "After the provider's restore", fill=fill)
    assert shop.orders() == orders
