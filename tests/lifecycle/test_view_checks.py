"""A view's checks run once for a statement, whatever the planner makes of it, and `doctor` names the cost of JIT."""

from __future__ import annotations

import os
import re
import subprocess
from contextlib import closing

import psycopg2
import pytest
from pydantic import SecretStr

from tests.suites.upgrade.releases import check_out, released_python
from tests.support.servers.older_postgres import older_postgres
from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation
from tests.support.tiered_bars import remarks, session

pytestmark = pytest.mark.slow

POLICY = """
shop: {warm_to_cold: 9mo, retention: 100y}
datasets:
  orders: {class: shop, table: public.orders, time_column: at, key: [id], unit: 1y, cold_rows: read}
  events: {class: shop, table: public.events, time_column: at, key: [id, at], unit: 1y, cold_rows: read}
"""
TABLES = f"""
    CREATE TABLE orders (id int PRIMARY KEY, at timestamptz NOT NULL, qty int); CREATE INDEX ON orders (at);
    CREATE TABLE events (LIKE orders, PRIMARY KEY (id, at)) PARTITION BY RANGE (at);
    CREATE TABLE events_2024 PARTITION OF events FOR VALUES FROM ('2024-01-01Z') TO ('2025-01-01Z');
    CREATE TABLE events_2026 PARTITION OF events FOR VALUES FROM ('2026-01-01Z') TO ('2027-01-01Z');
    INSERT INTO orders SELECT n, (ARRAY['2024-01-05Z', '{NOW}'])[1 + n % 2]::timestamptz, n
        FROM generate_series(1, 30) n;
    INSERT INTO events TABLE orders;
    CREATE TABLE keys AS SELECT generate_series(1, 30) n; ANALYZE"""
STATEMENTS = (
    "SELECT count(qty) FROM {} v",
    "SELECT count(qty) FROM keys LEFT JOIN {} v ON id = n",
    "SELECT count(qty) FROM keys LEFT JOIN {} v ON id = -n",
    "SELECT count(qty) FROM {} v RIGHT JOIN keys ON id = -n",
    "SELECT count(qty) FROM keys FULL JOIN {} v ON id = -n",
    "SELECT count(qty) FROM keys a LEFT JOIN ({} v JOIN keys b ON id = b.n) ON id = -a.n",
    "SELECT count(qty) FROM keys LEFT JOIN LATERAL (SELECT * FROM {} v WHERE id = -n) l ON true",
    "SELECT count(*) FROM keys WHERE NOT EXISTS (SELECT FROM {} v WHERE id = -n)",
    "SELECT (SELECT max(qty) FROM {} v WHERE id = n) FROM keys LIMIT 3",
    "SELECT count(qty) FROM {} v WHERE at = '2020-01-01Z'",  # which only the default partition can have
    "SELECT count(qty) FROM {} v WHERE at = now() - interval '1000 years'",
)
CALLS = """SELECT funcname, calls FROM pg_stat_xact_user_functions
           WHERE funcname IN ('check_policies', 'digest_columns', 'require_lake_known')"""
ONCE = {"check_policies": 1, "digest_columns": 1, "require_lake_known": 1}


def create_site(settings, directory):
    site = Installation.configured(without_mongo(settings), directory)
    (site.directory / "deployments" / "policies.yaml").write_text(POLICY)
    site.sql(TABLES)
    return site


def count_checks(site, statement):
    with session(site, "SET track_functions = 'all'; BEGIN", statement) as run:
        return dict(run(CALLS))


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    with closing(SiteLakeService()) as service:
        site = create_site(service.configure(module_settings), tmp_path_factory.mktemp("site"))
        site.ok("install")
        site.move("orders", "warm-to-cold")
        service.start(site)
        yield site


@pytest.mark.parametrize("view", ["history.orders", "history.events"])
@pytest.mark.parametrize("statement", STATEMENTS)
def test_each_check_runs_once(site, view, statement):
    assert count_checks(site, statement.format(view)) == ONCE


@pytest.mark.parametrize("view", ["history.orders", "live.orders", "live.orders_within('2026-01-01Z', 'infinity')"])
def test_an_outer_join_that_matches_nothing_fails_on_an_outdated_view(site, view):
    swap = "ALTER TABLE orders RENAME qty TO x; ALTER TABLE orders ADD qty int"
    with session(site, f"BEGIN; {swap}") as run, pytest.raises(psycopg2.errors.DatatypeMismatch):
        run(f"SELECT count(id) FROM keys LEFT JOIN {view} v ON qty = -n AND at > '2026-01-01Z'")


def test_doctor_says_nothing_of_jit_to_a_server_without_it(site):
    assert [("jit = off" in remarks(site, "history.orders"),)] == site.sql("SELECT pg_jit_available()")


def test_the_next_run_replaces_the_views_of_a_release(fresh_settings, tmp_path):
    site = create_site(fresh_settings, tmp_path)
    with site.entered():
        variables = os.environ | {"PYTHONPATH": str(check_out("ad546d89"))}
        subprocess.run([released_python(), "-m", "tiering.cli", "install"], env=variables, check=True)
    site.sql("CREATE VIEW report AS TABLE history.orders")
    assert count_checks(site, STATEMENTS[0].format("report")) != ONCE
    site.move("orders", "merge")
    assert count_checks(site, STATEMENTS[0].format("report")) == ONCE


@pytest.fixture
def jit_site(fresh_settings, tmp_path):
    """An installation on Debian's PostgreSQL 15, because the embedded server has no JIT."""
    with older_postgres(15) as url, closing(SiteLakeService()) as service:
        urls = dict.fromkeys(("hot_pg_url", "warm_pg_url"), SecretStr(url("shop")))
        site = create_site(service.configure(fresh_settings.model_copy(update=urls)), tmp_path)
        site.ok("install")
        site.move("orders", "warm-to-cold")
        service.start(site)
        yield site


def test_each_check_runs_once_with_the_older_planner(jit_site):
    for statement in STATEMENTS:
        assert count_checks(jit_site, f"SET jit = off; {statement.format('history.orders')}") == ONCE, statement


def test_doctor_names_the_readers_with_jit_until_its_hint_is_followed(jit_site):
    site = jit_site
    assert "jit = off" in remarks(site, "history.orders")
    roles = [f'"Reader {number}"' for number in range(3)]
    for role in roles:
        site.sql(f"CREATE ROLE {role}; ALTER ROLE {role} SET search_path = history, public")
    site.sql(f"ALTER ROLE {roles[1]} SET jit = off; ALTER ROLE {roles[2]} IN DATABASE shop SET jit = on")
    (hint,) = re.findall("`(ALTER ROLE .*)`", remarks(site, "history.orders"))
    assert [role in hint for role in roles] == [True, False, True]
    site.sql(hint)
    assert "jit" not in remarks(site, "history.orders")
