"""A family whose age is in its key. Rows with keys of other kinds stay hot and visible, whatever happens."""

from contextlib import closing
from datetime import UTC, datetime, timedelta

import psycopg2
import pytest
import yaml

from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import PARENT_AND_CHILD, REPLACING, OrdersInstallation
from tests.support.time_keys import EPOCH_MILLIS, KEY_TYPES, make_key, make_undated_keys, policy_keys
from tiering import access
from tiering.cli.lifecycle.transitions import shown_name
from tiering.context import open_current_stores, reuse_stores
from tiering.lifecycle.planning.hot_survey import read_grid
from tiering.lifecycle.planning.row_survey import count_units
from tiering.policy.spans import EARLIEST, LATEST
from tiering.stores.ledger.survey import newest_row_time
from tiering.stores.postgres.connection import fetch_value

COLD = datetime(2025, 1, 1, tzinfo=UTC)
WARM = datetime(2026, 1, 1, tzinfo=UTC)
POLICY = """
shop: {hot_to_warm: 3mo, warm_to_cold: 9mo, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  orders: {class: shop, table: Shop.orders, time_column: id, key: [id], unit: 1mo, subject: buyer, <keys>}
"""
CHILD = "  items: {parent: orders, table: Shop.items, key: [id]}\n"
PATIENT = access.Budgets(hot=120.0, warm=120.0, cold=120.0, write=120.0)


def create_orders(settings, directory, time_format, pg_type="", *, cold_rows="omit", clause=""):
    """Create three orders for each tier, and four undated ones."""
    shop = OrdersInstallation.configured(without_mongo(settings), directory)
    keys = policy_keys(time_format) | {"cold_rows": cold_rows}
    shop.policy = POLICY.replace("<keys>", ", ".join(f"{name}: {value}" for name, value in keys.items()))
    shop.set_policy()
    shop.undated = make_undated_keys(time_format, COLD + timedelta(days=1))
    shop.dated = [make_key(time_format, at, noise) for at in (COLD, WARM, NOW) for noise in range(3)]
    rows = ", ".join(f"('{key}', 'buyer-number-{n % 3}', {n})" for n, key in enumerate(shop.dated + shop.undated))
    shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    shop.both(f"CREATE TABLE orders (id {pg_type or KEY_TYPES[time_format]} PRIMARY KEY, buyer text, n int) {clause}")
    shop.both(f"INSERT INTO orders VALUES {rows}")
    return shop


def add_items(shop):
    shop.both("""CREATE TABLE items AS SELECT n AS id, id AS orders_id FROM orders; CREATE INDEX ON items (orders_id);
                 ALTER TABLE items ADD PRIMARY KEY (id),
                     ADD FOREIGN KEY (orders_id) REFERENCES orders ON DELETE CASCADE""")
    shop.policy += CHILD
    shop.set_policy()


def assert_same_filters(shop):
    for condition in (f"id < '{shop.dated[1]}'", f"id > '{shop.dated[1]}'", f"id = '{shop.dated[1]}'", "true"):
        select = f"SELECT n FROM orders WHERE {condition} ORDER BY n"
        assert shop.sql(f"SET search_path = history; {select}") == shop.twin(select)
    select = "SELECT id, orders_id FROM {}.items ORDER BY id"
    assert shop.sql(select.format("history")) == shop.sql(select.format("twin"))


@reuse_stores()
@pytest.mark.slow
@pytest.mark.parametrize(
    ("time_format", "pg_type"), [("uuid7", ""), ("ulid", 'varchar(26) COLLATE "en-x-icu"'), ("snowflake", "")]
)
def test_a_family_moves_is_erased_and_expires_without_its_undated_rows(fresh_settings, tmp_path, time_format, pg_type):
    with closing(SiteLakeService()) as service:
        shop = create_orders(service.configure(fresh_settings), tmp_path, time_format, pg_type, cold_rows="read")
        add_items(shop)
        shop.own("ALTER TABLE orders ENABLE ROW LEVEL SECURITY")
        shop.ok("install")
        service.start(shop)
        assert "4 rows whose id is not" in shop.ok("plan", "--at", NOW, "--json").out
        shop.move("orders", "hot-to-warm", "warm-to-cold")
        assert shop.count("orders") == shop.count("items") == 7
        shop.own(f"{REPLACING} INSERT INTO orders VALUES ('{shop.dated[0]}', 'buyer-number-0', 100)")
        shop.twin("UPDATE orders SET n = 100 WHERE n = 0")
        assert_same_filters(shop)
        with shop.entered(), access.open_sync_access(budgets=PATIENT) as client:
            assert len(client.read("orders", EARLIEST, LATEST)) == 13
            assert len(client.read("orders", EARLIEST, LATEST, limit=20)) == 13
            for key in (shop.dated[1], *shop.undated):
                assert client.read_row("orders", id=key)["id"] == key
        assert shop.ok("erase", "--user", "buyer-number-2", "--reason", "asked", "--json").json["complete"]
        shop.twin("DELETE FROM orders WHERE buyer = 'buyer-number-2'")
        assert_same_filters(shop)
        shop.set_policy(("10y", "1y"))
        shop.move("orders", "expire")
        shop.twin("DELETE FROM orders WHERE n IN (100, 1)")
        assert_same_filters(shop)
        shop.ok("reconcile")
        shop.sweep_at_once()
        shop.ok("fsck")
        shop.ok("untier", "orders")
        shop.assert_all_in_place(*PARENT_AND_CHILD)


@reuse_stores()
def test_a_table_that_is_partitioned_by_its_key_moves_by_rows(fresh_settings, tmp_path):
    bounds = f"FROM ('{make_key('uuid7', COLD)}') TO ('{make_key('uuid7', WARM)}')"
    clause = f"""PARTITION BY RANGE (id); CREATE TABLE old PARTITION OF orders FOR VALUES {bounds};
                 CREATE TABLE rest PARTITION OF orders DEFAULT"""
    shop = create_orders(fresh_settings, tmp_path, "uuid7", cold_rows="error", clause=clause)
    shop.ok("install")
    shop.move("orders", "hot-to-warm")
    assert (shop.count("old"), shop.count("live.orders")) == (2, 13)
    shop.move("orders", "warm-to-cold")
    with pytest.raises(psycopg2.errors.ObjectNotInPrerequisiteState, match="cold_rows: read"):
        shop.count(f"live.orders WHERE id = '{shop.dated[1]}'")
    condition = f"id IN ('{shop.dated[1]}', '{shop.undated[2]}')"
    shop.ok("delete", "orders", "--where", condition)
    shop.twin(f"DELETE FROM orders WHERE {condition}")
    shop.assert_same_answer("orders")


@reuse_stores()
@pytest.mark.slow
def test_a_snowflake_bound_splits_its_millisecond_and_the_epoch_cannot_change(fresh_settings, tmp_path):
    shop = create_orders(fresh_settings, tmp_path, "snowflake")
    shop.ok("install")
    shop.move("orders", "hot-to-warm")
    select = f"SELECT n FROM orders WHERE id < {shop.dated[4]} ORDER BY n"
    assert shop.query(select) == shop.twin(select)
    with shop.entered(), access.open_sync_access(budgets=PATIENT) as client:
        assert client.delete("orders", end=WARM, dry_run=True).row_count == 3
        assert client.delete("orders", where={"id": shop.undated}).row_count == 4
    shop.set_policy((str(EPOCH_MILLIS), "0"))
    assert f"time_epoch: {EPOCH_MILLIS}" in shop.tiering("install").err


@reuse_stores()
@pytest.mark.slow
def test_a_range_of_ulids_has_the_other_text_that_its_collation_sorts_into_it(fresh_settings, tmp_path):
    shop = create_orders(fresh_settings, tmp_path, "ulid", 'text COLLATE "en-x-icu"')
    shop.ok("install")
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    for end in (shop.dated[3].lower(), shop.dated[3]):
        select = f"SELECT n FROM orders WHERE id >= '{shop.dated[0]}' AND id < '{end}' ORDER BY n"
        rows = shop.ok("query", select, "--engine", "postgres", "--json").json["rows"]
        assert [(int(n),) for (n,) in rows] == shop.twin(select)
    with shop.entered(), access.open_sync_access(budgets=PATIENT) as client:
        assert sorted((row["n"],) for row in client.read("orders", COLD, WARM)) == shop.twin(select)


@reuse_stores()
@pytest.mark.slow
@pytest.mark.parametrize("settings_name", ["fresh_settings", "fresh_two_database_settings"])
def test_the_client_sorts_ulids_and_other_text_by_the_collation(request, tmp_path, settings_name):
    shop = create_orders(request.getfixturevalue(settings_name), tmp_path, "ulid", 'text COLLATE "en-x-icu"')
    shop.ok("install")
    expected = shop.twin("SELECT n FROM orders ORDER BY id")
    assert expected != shop.twin('SELECT n FROM orders ORDER BY id COLLATE "C"')
    for transition in ("hot-to-warm", "warm-to-cold"):
        shop.move("orders", transition)
        with shop.entered(), access.open_sync_access(budgets=PATIENT) as client:
            for limit in (0, 5):
                rows = client.read("orders", EARLIEST, LATEST, limit=limit)
                assert [(row["n"],) for row in rows] == expected[: limit or None]


@pytest.mark.slow
@pytest.mark.parametrize(("pg_type", "cause"), [('text COLLATE "cs-x-icu"', "collation"), ("char(26)", "needs text")])
def test_ulids_that_do_not_sort_are_refused(fresh_settings, tmp_path, pg_type, cause):
    shop = create_orders(fresh_settings, tmp_path, "ulid", pg_type)
    assert cause in shop.tiering("install").err
    assert shop.sql("SELECT to_regclass('hot.orders_sealed')") == [(None,)]


@reuse_stores()
@pytest.mark.slow
@pytest.mark.parametrize(
    ("time_format", "hashed_key"), [("uuid7", "md5(n::text)::uuid"), ("ulid", "n % 8 || upper(left(md5(n::text), 25))")]
)
def test_hashes_that_look_dated_pause_the_table_until_acknowledged(fresh_settings, tmp_path, time_format, hashed_key):
    shop = create_orders(fresh_settings, tmp_path, time_format)
    shop.add_key("orders", "tenant_retention: {column: buyer, keep: {buyer-number-2: 1y}}")
    shop.ok("install")
    shop.own(f"INSERT INTO orders SELECT {hashed_key} FROM generate_series(1, 500) n")
    for transition in ("hot-to-warm", "expire"):
        result = shop.tiering("run", shown_name(transition), "--at", NOW, "--yes")
        assert shop.count("orders") == 513
        assert "random_keys" in result.out + result.err
    shop.add_key("orders", "acknowledge: [random_keys]")
    shop.move("orders", "hot-to-warm")
    assert shop.count("orders WHERE n IS NOT NULL") == 7


@pytest.mark.slow
def test_a_key_of_another_type_is_refused_for_its_type(fresh_settings, tmp_path):
    shop = create_orders(fresh_settings, tmp_path, "uuid7", "text")
    assert "needs uuid" in shop.tiering("install").err


@pytest.mark.slow
def test_a_survey_skips_random_keys_through_the_index(fresh_settings, tmp_path):
    shop = create_orders(fresh_settings, tmp_path, "uuid7")
    shop.ok("install")
    rows_read = """SELECT sum(pg_stat_get_xact_tuples_returned(id))
                   FROM unnest(ARRAY['"Shop".orders', '"Shop".orders_pkey']::regclass[]) id"""
    for size in (2000, 20_000):
        shop.own(f"""INSERT INTO orders SELECT overlay(md5(n::text) PLACING '4' FROM 13)::uuid
                     FROM generate_series(1, {size}) n ON CONFLICT DO NOTHING; ANALYZE orders""")
        with shop.entered(), open_current_stores() as stores, stores.hot.transaction("test", "orders") as connection:
            [dataset] = stores.policies.datasets
            before = fetch_value(connection, rows_read)
            assert newest_row_time(connection, dataset.table, dataset) == NOW
            assert list(count_units(connection, dataset, read_grid(stores, dataset)).values()) == [3, 3, 3]
            assert 0 < fetch_value(connection, rows_read) - before < size / 10


@pytest.mark.slow
@pytest.mark.parametrize("time_format", KEY_TYPES)
def test_init_proposes_the_key_unless_a_timestamp_has_an_index(fresh_settings, tmp_path, time_format):
    shop = create_orders(fresh_settings, tmp_path, time_format)
    add_items(shop)
    shop.sql("DROP SCHEMA twin CASCADE")

    def draft(*words):
        if shop.tiering("init", "--min-mb", 0, "--out", "draft.yaml", "--force", "--at", NOW, *words).code == 3:
            return {}
        datasets = yaml.safe_load((shop.directory / "draft.yaml").read_text())["datasets"]
        return {entry["table"]: entry for entry in datasets.values()}

    entries = draft()
    if time_format == "snowflake":  # whose epoch needs a confirmation
        assert not entries
        entries = draft("--time-column", "Shop.orders=id")
    assert entries["Shop.orders"]["time_format"] == time_format
    assert "parent" in entries["Shop.items"]
    shop.own(f"ALTER TABLE orders ADD at timestamptz DEFAULT '{NOW}'; CREATE INDEX ON orders (at)")
    assert draft()["Shop.orders"]["time_column"] == "at"


@reuse_stores()
@pytest.mark.slow
def test_a_tenants_retention_spares_its_undated_rows(fresh_settings, tmp_path):
    shop = create_orders(fresh_settings, tmp_path, "uuid7")
    add_items(shop)
    shop.add_key("orders", "tenant_retention: {column: buyer, keep: {buyer-number-2: 1y}}")
    shop.ok("install")
    shop.move("orders", "hot-to-warm", "expire")
    shop.twin("DELETE FROM orders WHERE n = 2")  # and not 11, whose UUIDv4 sorts into the same month
    shop.assert_same_answer(*PARENT_AND_CHILD)
