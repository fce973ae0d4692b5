"""Under policies, grants and migrations, a history view gives what the untiered twin gives, or an error."""

from __future__ import annotations

import secrets
from contextlib import closing
from datetime import UTC, datetime, timedelta

import psycopg2
import pytest

from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation
from tests.support.tiered_bars import remarks, session
from tiering import access

DENIED = psycopg2.errors.InsufficientPrivilege
OUTDATED = psycopg2.errors.DatatypeMismatch
AS_TENANT = "SET ROLE pg_read_all_data"
TYPES = """CREATE SCHEMA "Shop"; CREATE SCHEMA twin; CREATE DOMAIN posint AS int CHECK (VALUE > 0);
           CREATE DOMAIN size AS posint; CREATE DOMAIN code AS varchar(5) COLLATE "und-x-icu";
           CREATE TYPE state AS ENUM ('new'); CREATE DOMAIN stage AS state"""
TABLES = f"""
    CREATE TABLE orders (id int PRIMARY KEY, at timestamptz NOT NULL, tenant int, size public.size,
                         sizes public.posint[], code public.code, stage public.stage, name varchar(9), qty int);
    CREATE TABLE items (id int PRIMARY KEY, order_id int NOT NULL REFERENCES orders);
    CREATE INDEX ON orders (at); CREATE INDEX ON items (order_id);
    INSERT INTO orders SELECT n, (ARRAY['2025-01-05Z', '2026-02-05Z', '{NOW}'])[1 + n % 3]::timestamptz, n % 2, 5,
                              '{{5}}', 'a', 'new', 'a', n FROM generate_series(1, 30) n;
    INSERT INTO items SELECT id, id FROM orders"""
OWN_ORDERS = "ALTER TABLE orders ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON orders USING (tenant = 1)"
RECENT = "SELECT id, tenant, qty, name > 'B' FROM {} WHERE at > '2026-01-01Z' ORDER BY id"
slow = pytest.mark.slow


class Shop(OrdersInstallation):
    """Ten orders are cold, ten compressed and ten hot."""

    policy = """
shop: {hot_to_warm: 1mo, compression: 2mo, warm_to_cold: 9mo, retention: 100y}
datasets:
  orders: {class: shop, table: Shop.orders, time_column: at, key: [id], unit: 1mo, cold_rows: read}
  items: {parent: orders, table: Shop.items, key: [id]}
"""

    def assert_same(self, statement, table="orders"):
        assert self.sql(statement.format(f"history.{table}")) == self.sql(statement.format(f"twin.{table}")) != []

    def assert_refused(self, error, match, statement, table="orders"):
        with pytest.raises(error, match=match):
            self.assert_same(statement, table)

    def assert_client_reads(self):
        with self.entered(), access.open_sync_access() as client:
            for begin, count in ((NOW, 10), (datetime(2026, 1, 1, tzinfo=UTC), 20)):
                assert len(client.read("orders", begin, NOW + timedelta(days=1), budget=120)) == count


@pytest.fixture(scope="module")
def service():
    return SiteLakeService()


@pytest.fixture
def shop(saved_stores, tmp_path, service):
    shop = Shop.configured(service.configure(saved_stores.settings), tmp_path)

    def prepare():
        shop.sql(TYPES)
        shop.both(TABLES)
        shop.ok("install")
        shop.move("orders", "hot-to-warm", "warm-to-cold", "compress")

    saved_stores.reset(prepare)
    with closing(service):
        service.start(shop)
        yield shop


@slow
@pytest.mark.parametrize(
    "condition",
    [
        "EXISTS (SELECT FROM orders o WHERE o.id = order_id)",
        "NOT EXISTS (SELECT FROM secret s WHERE s.id = order_id)",
        "order_id IN (SELECT id FROM shares)",
        "is_shared(order_id)",
        "is_listed(order_id)",
    ],
    ids=["parent", "view", "policy", "function", "dynamic"],
)
def test_a_policy_that_reads_a_tiered_table_is_refused(shop, condition, caplog):
    shop.both(f"""{OWN_ORDERS}; CREATE VIEW secret AS SELECT id FROM orders WHERE id % 10 = 0;
        CREATE TABLE shares AS SELECT generate_series(1, 20) id; ALTER TABLE shares ENABLE ROW LEVEL SECURITY;
        CREATE POLICY own ON shares USING (id IN (SELECT id FROM orders));
        CREATE FUNCTION is_shared(int) RETURNS bool LANGUAGE sql SET search_path FROM CURRENT
            AS 'SELECT $1 IN (TABLE Shares)';
        CREATE FUNCTION is_listed(n int, OUT listed bool) LANGUAGE plpgsql SET search_path FROM CURRENT
            AS $$ BEGIN EXECUTE format('SELECT %s IN (TABLE %ss)', n, 'share') INTO listed; END $$;
        ALTER TABLE items ENABLE ROW LEVEL SECURITY; CREATE POLICY by_order ON items USING ({condition})""")
    shop.ok("install")  # or an upgrade would keep the workers and archivers from starting
    shop.assert_refused(DENIED, "policy by_order .* tiered table", AS_TENANT + "; SELECT count(*) FROM {}", "items")
    assert "by_order" in caplog.text
    shop.sql("DROP VIEW history.items")
    refusal = shop.tiering("install")
    assert refusal.code == 1
    assert "by_order" in refusal.err
    assert shop.sql("SELECT to_regclass('history.items')") == [(None,)]


@slow
def test_a_refused_policy_stops_only_its_roles(shop):
    shop.both("""ALTER TABLE items ENABLE ROW LEVEL SECURITY; CREATE TABLE shares AS SELECT generate_series(1, 9) id;
                 CREATE POLICY by_order ON items TO pg_monitor USING (order_id IN (SELECT id FROM orders));
                 CREATE POLICY shared ON items USING (order_id IN (TABLE shares))""")
    shop.add_key("orders", """acknowledge: ['policy by_order on table "Shop".items']""")
    shop.move("orders", "merge")
    shop.assert_same(AS_TENANT + "; TABLE {} ORDER BY id", "items")
    assert "policy by_order" in remarks(shop, "live.items")


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param(["ALTER qty TYPE numeric(10, 2)"], id="type", marks=slow),
        pytest.param(['ALTER name TYPE varchar(9) COLLATE "und-x-icu"'], id="collation", marks=slow),
        pytest.param(["RENAME qty TO x", "RENAME tenant TO qty", "RENAME x TO tenant"], id="swap"),
        pytest.param(["RENAME qty TO x", "ADD qty int"], id="successor", marks=slow),
    ],
)
def test_after_a_migration_the_views_fail_until_they_are_rebuilt(shop, changes):
    shop.both("; ".join(f"ALTER TABLE orders {change}" for change in changes))
    shop.both("UPDATE orders SET qty = 2.5 WHERE id = 2")
    shop.assert_refused(OUTDATED, "tiering install", RECENT)
    for relation in ("live.orders", "live.orders_within('2026-01-01Z', 'infinity')"):
        with pytest.raises(OUTDATED):
            shop.sql(RECENT.format(relation))
    if "COLLATE" in changes[0]:  # which the client cannot tell from the views' types
        shop.assert_client_reads()
    if "numeric" in changes[0]:
        assert shop.tiering("convert", "orders", "--set", "qty = qty + 0 / (id - 28)").code
        shop.assert_refused(psycopg2.errors.ObjectNotInPrerequisiteState, "tiering convert", RECENT)
        shop.ok("convert", "orders", "--set", "qty = qty")
    else:
        shop.ok("install")
    shop.assert_same(RECENT)


@slow
def test_the_function_compares_text_by_the_columns_collation(shop):
    shop.both('ALTER TABLE orders ALTER name TYPE varchar(9) COLLATE "und-x-icu"')
    shop.ok("install")
    select = "SELECT id, name > 'B', code > 'B' FROM {} WHERE at > '2026-01-01Z' ORDER BY id"
    within = select.format("live.orders_within('2026-01-01Z', 'infinity')")
    assert shop.sql(f"SET tiering.cold_rows = omit; {within}") == shop.sql(select.format("twin.orders"))
    shop.ok("untier", "orders")
    shop.ok("uninstall", "--yes")
    assert shop.sql("SELECT to_regnamespace('live')") == [(None,)]


@slow
def test_harmless_migrations_leave_the_views_readable(shop):
    shop.both("ALTER TABLE orders ADD note text, ALTER name TYPE varchar(20), ALTER qty SET DEFAULT 1")
    shop.assert_same(f"SET quote_all_identifiers = on; SET search_path = ''; {RECENT}")


def test_a_new_constraint_of_a_domain_leaves_old_rows_readable(shop, caplog):
    shop.sql("ALTER DOMAIN posint ADD CHECK (VALUE > 10) NOT VALID; ALTER DOMAIN code ADD CHECK (false) NOT VALID")
    shop.assert_same("SET search_path = ''; SELECT o::text, code > 'B' FROM {} o ORDER BY id")
    shop.assert_client_reads()
    assert "reads are slower" not in caplog.text


@slow
def test_a_domain_stays_in_an_earlier_view_that_cannot_be_dropped(shop):
    shop.sql("DROP VIEW live.orders, history.orders")
    shop.set_policy((", cold_rows: read", ""))
    shop.ok("install")
    shop.sql("CREATE VIEW report AS SELECT id FROM live.orders")
    shop.set_policy()
    shop.ok("install")
    assert shop.sql("SELECT count(*) FROM report") == [(30,)]
    shop.sql("DROP VIEW report")
    shop.ok("install")
    assert shop.sql("SELECT DISTINCT pg_typeof(size)::text FROM history.orders") == [("integer",)]


@slow
def test_the_readers_settings_change_no_value(shop):
    shop.sql("CREATE TYPE offer AS (tags text[], price money)")
    shop.both("""ALTER TABLE items ADD offer public.offer DEFAULT '("{a,NULL}",12.5)'""")
    shop.ok("install")
    select = "SELECT id, (offer).* FROM {} WHERE (offer).price > 0::money ORDER BY id"
    error = psycopg2.errors.ObjectNotInPrerequisiteState
    shop.assert_same(select, "items")
    shop.assert_refused(error, "SET array_nulls", f"SET array_nulls = off; {select}", "items")
    quoting = "SET quote_all_identifiers"
    shop.assert_refused(psycopg2.NotSupportedError, f"{quoting} = off", f"{quoting} = on; {select}", "items")
    in_pesos = "SET lc_monetary = 'es_CL.utf8'"
    try:
        shop.sql(in_pesos)
    except psycopg2.errors.InvalidParameterValue:
        return  # few machines have the locale
    shop.assert_refused(error, "SET lc_monetary", f"{in_pesos}; {select}", "items")
    shop.assert_same(in_pesos + "; SELECT count(*) FROM {}", "items")


@slow
def test_the_catalog_has_no_key_bounds_under_row_security(shop):
    bounds = """SELECT FROM pg_constraint
                WHERE conrelid::regclass::text ~ '^tiering_cold..orders' AND pg_get_constraintdef(oid) ~ '>='"""
    assert shop.sql(bounds)
    shop.both(OWN_ORDERS)
    shop.ok("install")
    assert shop.sql(bounds) == []
    shop.assert_same(AS_TENANT + "; SELECT id FROM {} WHERE id IN (3, 6)")


def test_the_lake_services_password_alone_gives_no_access_to_rows(shop, service):
    shop.both(OWN_ORDERS)
    shop.ok("install")
    shop.assert_same(AS_TENANT + "; SELECT id FROM {} ORDER BY id")
    with session(shop, AS_TENANT) as run:
        [(login,)] = run("SELECT array_to_string(umoptions, ' ') FROM pg_user_mapping")
        files = run("""SELECT '1735689600 1738368000 ' || location FROM tiering.unit
                       WHERE dataset = 'orders' AND tier = 'cold'""")[0]
        host, port = service.address.split(":")
        with closing(psycopg2.connect(login, host=host, port=port)) as direct:
            direct.autocommit = True
            cursor = direct.cursor()
            cursor.execute("START TRANSACTION")
            scan = 'DECLARE c1 CURSOR FOR\nSELECT f3 FROM orders."0_2000000000" WHERE ((files <> %s::text))'
            with pytest.raises(psycopg2.errors.InvalidAuthorizationSpecification):  # noqa: PT012 - either may fail
                cursor.execute(scan, files)
                cursor.execute("FETCH 100 FROM c1")
        assert run('TABLE tiering_cold."orders token"') == []
        assert run('SET row_security = off; TABLE tiering_cold."items token"'), "as pg_dump reads it"


def test_grants_on_the_table_apply_at_once_and_leave_nothing_behind(shop):
    role = f"reader_{secrets.token_hex(6)}"
    grant = f'GRANT SELECT ON "Shop".orders TO {role}'
    shop.sql(f'CREATE ROLE {role}; GRANT USAGE ON SCHEMA "Shop" TO PUBLIC; {grant}')
    shop.sql(f"GRANT SELECT ON history.orders TO {role}")  # as release 0.4.0 did
    shop.ok("install")
    shop.sql(f'REVOKE SELECT ON "Shop".orders FROM {role}; DROP ROLE {role}')
    count = "SELECT count(*) FROM history.orders"
    with session(shop, f"PREPARE counted AS {count}", "EXECUTE counted", "SET ROLE pg_monitor") as run:
        for statement in ("EXECUTE counted", count, f"EXPLAIN {count}"):
            with pytest.raises(DENIED) as refusal:
                run(statement)
        assert "check_privilege" in refusal.value.diag.context, "before the planner has used any statistics"
        shop.sql(grant.replace(role, "pg_monitor"))
        assert run(count) == [(30,)]
