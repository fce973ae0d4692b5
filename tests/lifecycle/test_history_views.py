"""With `cold_rows: read`, PostgreSQL itself answers from every tier as from one plain table."""

from __future__ import annotations

import re
import secrets
from contextlib import closing
from datetime import timedelta

import pandas as pd
import psycopg2
import pytest
import sqlalchemy
from pydantic import SecretStr

from tests.lifecycle.few_datasets import SmallInstallation
from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, days_ago
from tests.support.setups.reporting import DASHBOARD, TPCH, ReportingInstallation
from tests.support.setups.shop import FAMILY, REPLACING, OrdersInstallation
from tests.support.tiered_bars import AGES, remarks, session, spread
from tiering import access

READ = ("  market_bars:\n", "  market_bars:\n    cold_rows: read\n")
COLD = days_ago(AGES["cold"])
COUNT = "SELECT count(*) FROM history.market_bars"
DENIED = psycopg2.errors.InsufficientPrivilege
UNREACHABLE = psycopg2.errors.SqlclientUnableToEstablishSqlconnection
LEFTOVERS = """SELECT nspname FROM pg_namespace WHERE nspname IN ('history', 'tiering_cold')
               UNION ALL SELECT tgname FROM pg_trigger WHERE tgname = 'cold_ranges_have_slices'"""


@pytest.fixture(scope="module")
def module_service():
    """The saved database knows its address."""
    return SiteLakeService()


@pytest.fixture
def service(module_service):
    with closing(module_service):
        yield module_service


@pytest.fixture
def site(saved_stores, tmp_path, service):
    site = SmallInstallation.configured(service.configure(saved_stores.settings), tmp_path)
    site.set_policy(READ)

    def prepare():
        site.ok("install")
        spread(site)

    saved_stores.reset(prepare)
    service.start(site)
    return site


@pytest.fixture
def admin(fresh_settings, tmp_path_factory):
    """A superuser's connection settings, and two roles whose passwords are their names."""
    admin = SmallInstallation.configured(fresh_settings, tmp_path_factory.mktemp("admin"))
    admin.owner, admin.reader = roles = [f"{purpose}_{secrets.token_hex(6)}" for purpose in ("owner", "reader")]
    for role in roles:
        admin.sql(f"CREATE ROLE {role} LOGIN PASSWORD '{role}'")
    admin.sql(f"GRANT CREATE ON DATABASE {admin.sql('SELECT current_database()')[0][0]} TO {admin.owner}")
    yield admin
    admin.sql("DROP OWNED BY {0} CASCADE; DROP ROLE {0}".format(", ".join(roles)))


def test_the_views_have_every_tier_and_recent_rows_need_no_service(site, service):
    assert site.sql(COUNT) == site.sql("SELECT count(*) FROM live.market_bars") == [(8,)]
    rows_before = service.counts["rows"]
    assert site.sql(f"{COUNT} WHERE symbol = 'S1'") == [(4,)]
    assert service.counts["rows"] - rows_before == 1
    site.sql("INSERT INTO hot.market_bars VALUES ('S0', 'US', '1d', %s, 10, 12, 9, 12, 100, 1100, 'test')", (COLD,))
    assert site.sql("SELECT close FROM history.market_bars WHERE ts = %s ORDER BY symbol", (COLD,)) == [(12,), (11,)]
    service.close()
    assert site.sql(f"{COUNT} WHERE ts > %s", (COLD + timedelta(days=1),)) == [(6,)]
    assert site.sql(f"{COUNT} WHERE ts > now() + (%s - now())", (days_ago(30),)) == [(4,)]
    prepared = f"SET plan_cache_mode = force_generic_plan; PREPARE recent AS {COUNT} WHERE ts > $1; EXECUTE recent(%s)"
    assert site.sql(prepared, (days_ago(30),)) == [(4,)]
    assert site.sql(f"SET tiering.cold_rows = omit; {COUNT}") == [(7,)]
    with pytest.raises(UNREACHABLE):
        site.sql(COUNT)
    with pytest.raises(psycopg2.errors.ObjectNotInPrerequisiteState):
        site.sql("SELECT FROM live.market_bars_within('-infinity', 'infinity')")


@pytest.mark.slow
def test_the_views_follow_the_ledger_the_columns_and_the_policy(site, service):
    site.sql("GRANT SELECT ON live.market_bars TO pg_monitor; ALTER TABLE hot.market_bars ADD lot integer DEFAULT 7")
    site.sql("CREATE VIEW report AS TABLE history.market_bars; CREATE VIEW short AS SELECT ts FROM hot.market_bars")
    site.ok("install", "--class", "market_data")
    assert site.sql(f"{COUNT} WHERE lot = 7") == site.sql("SELECT count(*) FROM report") == [(8,)]
    assert site.sql("SELECT has_table_privilege('pg_monitor', 'live.market_bars', 'SELECT')") == [(True,)]
    assert "reaches the lake service" in remarks(site, "live.market_bars")
    assert "search_path: public.short." in remarks(site, "history.market_bars")
    service.close()
    assert "tiering lake serve" in remarks(site, "live.market_bars")
    with site.entered(), access.open_sync_access() as client:
        assert len(client.read("market_bars", days_ago(900), NOW + timedelta(days=1), budget=120)) == 8
    site.ok("rehydrate", "market_bars", "--from", COLD, "--to", COLD + timedelta(hours=1))
    assert site.sql(COUNT) == [(8,)]
    site.sql("DROP VIEW report")
    site.set_policy()
    site.ok("install", "--class", "market_data")
    assert site.sql(LEFTOVERS) == []


@pytest.mark.slow
def test_a_family_of_an_ordinary_role_from_install_to_uninstall(fresh_settings, tmp_path, admin, service):
    owner, reader = admin.owner, admin.reader
    url = SecretStr(re.sub("//.*@", f"//{owner}:{owner}@", fresh_settings.hot_pg_url.get_secret_value()))
    settings = service.configure(without_mongo(fresh_settings)).model_copy(
        update={"hot_pg_url": url, "warm_pg_url": url}
    )
    shop = OrdersInstallation.open(settings, tmp_path)
    shop.both("CREATE TYPE state AS ENUM ('new'); ALTER TABLE orders ADD state state DEFAULT 'new'")
    assert shop.sql(LEFTOVERS) == []
    shop.add_key("orders", "cold_rows: read")
    admin.sql(re.search("`(CREATE EXTENSION.*?)`", shop.tiering("install").err, re.DOTALL)[1])
    shop.sql("CREATE SCHEMA history; CREATE VIEW history.orders AS SELECT 'theirs'")
    assert "history_schema" in shop.tiering("install").err
    shop.add_key("orders", "cold_rows: read, history_schema: Reports")
    shop.ok("install")
    service.start(shop)

    def compare(role):
        with session(admin, f"SET ROLE {role}", 'SET search_path = "Reports", "Shop"') as run:
            for table in FAMILY:
                assert run(f"TABLE {table} ORDER BY id") == run(f"TABLE twin.{table} ORDER BY id")

    for name in FAMILY:
        shop.move(name, "hot-to-warm", "warm-to-cold")
        compare(owner)
    assert service.counts["rows"]
    shop.sql(f'GRANT USAGE ON SCHEMA "Shop", twin TO {reader}')
    with pytest.raises(DENIED, match="table .*orders"):
        compare(reader)
    shop.both(f"""GRANT SELECT ON orders, items, notes TO {reader}; ALTER TABLE orders ENABLE ROW LEVEL SECURITY;
                  CREATE POLICY own ON orders USING (customer = 1)""")
    shop.twin("UPDATE orders SET customer = 2 WHERE id = 1")
    columns = "id, number, customer, buyer, total, created_at"
    shop.own(f"""{REPLACING} INSERT INTO orders ({columns}) OVERRIDING SYSTEM VALUE
                 SELECT {columns} FROM twin.orders WHERE id = 1""")
    shop.ok("install")
    compare(reader)
    shop.own(f"REVOKE SELECT ON orders FROM {reader}")
    with pytest.raises(DENIED):
        compare(reader)

    shop.ok("enum-migration", "begin")
    with pytest.raises(DENIED, match="during a migration"):
        compare(owner)
    with pytest.raises(DENIED, match="during a migration"):
        shop.sql("""SELECT count(*) FROM "Reports".orders WHERE number = 'N1'""")
    shop.both("""ALTER TYPE state RENAME TO old_state; CREATE TYPE state AS ENUM ('new', 'paid');
                 ALTER TABLE orders ALTER state DROP DEFAULT, ALTER state TYPE state USING state::text::state;
                 DROP TYPE old_state; ALTER TABLE notes ALTER id TYPE bigint""")
    shop.ok("enum-migration", "end")
    compare(owner)

    shop.ok("untier", "orders")
    service.close()
    compare(owner)
    shop.own('CREATE VIEW report AS TABLE "Reports".orders')
    assert "report" in shop.tiering("uninstall", "--yes").err
    shop.own("DROP VIEW report")
    shop.ok("uninstall", "--yes")
    assert shop.sql(LEFTOVERS) == [("history",)]
    assert shop.sql("TABLE history.orders") == [("theirs",)]
    assert shop.sql("""SELECT count(*), to_regnamespace('"Reports"') FROM pg_foreign_server""") == [(0, None)]
    assert shop.sql("SELECT FROM pg_namespace WHERE nspname IN ('live', 'warm')") == []


@pytest.mark.slow
def test_queries_and_policies_use_the_collations_that_a_migration_gives(fresh_settings, tmp_path, admin, service):
    shop = OrdersInstallation.open(service.configure(without_mongo(fresh_settings)), tmp_path)
    shop.add_key("events", "cold_rows: read")
    shop.move("events", "hot-to-warm", "warm-to-cold")
    service.start(shop)
    shop.sql(f'GRANT USAGE ON SCHEMA "Shop", twin TO {admin.reader}')
    shop.both(f"""ALTER TABLE events ADD kind text COLLATE "und-x-icu" DEFAULT 'a', ENABLE ROW LEVEL SECURITY;
                  CREATE POLICY late ON events USING (kind > 'B'); GRANT SELECT ON events TO {admin.reader}""")

    def assert_counts(count):
        shop.ok("install")
        for table in ("twin.events", "history.events"):
            assert shop.sql(f"SELECT count(*) FROM {table} WHERE kind > 'B'") == [(count,)]
            assert shop.sql(f"SET ROLE {admin.reader}; SELECT count(*) FROM {table}") == [(count,)]

    assert_counts(0)
    shop.both("""DROP POLICY late ON events; ALTER TABLE events ALTER kind TYPE text COLLATE "C";
                 CREATE POLICY late ON events USING (kind > 'B')""")
    assert_counts(2001)
    service.close()
    assert shop.sql("SELECT id FROM history.events WHERE at > '2026-01-01Z'") == [(0,)]


@pytest.mark.slow
def test_a_new_database_has_no_answer_until_it_knows_the_lake(site):
    site.sql("DROP SCHEMA history, hot, warm, live, tiering, tiering_cold, tier_trash, tiering_stage CASCADE")
    site.sql("DROP EXTENSION postgres_fdw CASCADE")
    site.ok("take-over", "--confirm", site.ok("take-over", "--json").json["phrase"])
    site.ok("install", "--class", "market_data")
    with pytest.raises(psycopg2.errors.ObjectNotInPrerequisiteState, match="tiering reconcile"):
        site.sql(COUNT)
    site.tiering("reconcile", "--accept-loss")
    assert site.sql(COUNT) == [(2,)]


@pytest.mark.slow
def test_two_databases_are_refused(fresh_two_database_settings, tmp_path):
    site = SmallInstallation.configured(fresh_two_database_settings, tmp_path)
    site.set_policy(READ)
    assert "in one database" in site.tiering("install").err


@pytest.mark.slow
def test_sqlalchemy_reflects_the_view_for_pandas(site):
    url = site.setting("hot_pg_url").replace("postgresql://", "postgresql+psycopg2://")
    options = {"options": "-c search_path=history,hot"}
    engine = sqlalchemy.create_engine(url, connect_args=options, poolclass=sqlalchemy.NullPool)
    frame = pd.read_sql_table("market_bars", engine)
    assert (len(frame), frame.ts.min()) == (8, COLD)


@pytest.mark.slow
@pytest.mark.parametrize(("workload", "equal_min"), [(DASHBOARD, 26), (TPCH, 21)], ids=["dashboard", "tpch"])
def test_unchanged_reports_equal_the_twin(workload, equal_min, fresh_settings, tmp_path, service):
    queries = workload.queries()
    settings = service.configure(without_mongo(fresh_settings))
    queries.pop("q20", None)  # its correlated subquery reads all cold items for each of a thousand rows
    qualified = [name for name, statement in queries.items() if "public" in statement]
    with ReportingInstallation.open(settings, tmp_path, workload, dataset_keys="cold_rows: read") as site:
        service.start(site)
        with session(
            site, "SET search_path = history, public; SET TimeZone = UTC; SET statement_timeout = '5min'"
        ) as run:
            comparison = site.compare(queries, run)
            redirected = site.compare(
                {name: queries[name] for name in qualified}, lambda text: run(text.replace("public", "history"))
            )
    print(comparison, service.counts)
    assert len(comparison.equal) >= equal_min
    assert list(comparison.different) == redirected.equal == qualified  # they name the hot table, and not the view
    assert service.counts["rows"]
