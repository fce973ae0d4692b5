"""The fixed cost of a run, as PostgreSQL sees it. Statements are counted without BEGIN, COMMIT and ROLLBACK."""

import math
import re
from contextlib import closing, nullcontext
from urllib.parse import urlsplit

import pytest
from pydantic import SecretStr

from tests.support.servers.faulty_proxy import FaultyProxy
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.context import open_current_stores
from tiering.lifecycle.runs.due_moves import run_due_moves
from tiering.model import Transition
from tiering.stores.postgres.catalog_cache import cache_catalog
from tiering.stores.postgres.connection import Postgres, execute, fetch, fetch_value
from tiering.stores.postgres.liveness import PING
from tiering.stores.postgres.partitions import partition_column
from tiering.stores.postgres.pool import ConnectionPool

pytestmark = pytest.mark.slow

POLICY = """\
shop: {warm_to_cold: 4mo, retention: 100y}
datasets:
  orders: {class: shop, table: public.orders, time_column: ts, key: [id], unit: 1mo, guard_constraints: %s}
"""
ORDERS = """
    CREATE TABLE orders (id int PRIMARY KEY, ts timestamptz NOT NULL);
    CREATE INDEX ON orders (ts);
    INSERT INTO orders VALUES (0, %s);
    INSERT INTO orders SELECT n, %s FROM generate_series(1, 10) n"""
LOGIN = re.compile(rb"\0\0..\0\x03\0.user\0", re.DOTALL)
STATEMENT = re.compile(rb"Q\0...(?!BEGIN|COMMIT|ROLLBACK|" + PING.encode() + rb")", re.DOTALL)


def count_run(shop, proxy):
    """Run `warm-to-cold` on new connections, and return how many statements and logins the server got."""
    proxy.sent = []
    with shop.entered(), open_current_stores() as stores:
        # Without its timers, so that the counts do not depend on this machine's speed.
        stores.hot._pool = ConnectionPool(stores.hot._connect, ping_seconds=math.inf, read_age_seconds=math.inf)
        result = run_due_moves(
            stores,
            stores.policies.datasets,
            [Transition.WARM_TO_COLD],
            NOW,
            "test",
            fan_out=2,
            progress_bar=lambda *_: nullcontext(lambda _: None),
            expire_tenants=None,
            reconcile=None,
        )
    assert result.report.problems == {}
    statements = [data for data in proxy.sent if STATEMENT.match(data)]
    logins = [data for data in proxy.sent if LOGIN.match(data)]
    print(f"{len(statements)} statements, {len(logins)} connections")
    return len(statements), len(logins)


@pytest.mark.parametrize(("has_guards", "move_max", "idle_max"), [(False, 520, 120), (True, 560, 145)])
def test_a_small_move_and_an_idle_run_stay_within_their_counts(
    fresh_settings, tmp_path, has_guards, move_max, idle_max
):
    """The guards of the constraints are compared with the catalog, and their keys with the ledger, in every run."""
    url = fresh_settings.hot_pg_url.get_secret_value()
    with closing(FaultyProxy(url)) as proxy:
        proxied = SecretStr(url.replace(f":{urlsplit(url).port}/", f":{urlsplit(proxy.url).port}/"))
        servers = {"hot_pg_url": proxied, "warm_pg_url": proxied, "hot_mongo_url": None, "warm_mongo_url": None}
        shop = Installation.configured(fresh_settings.model_copy(update=servers), tmp_path)
        (tmp_path / "deployments" / "policies.yaml").write_text(POLICY % has_guards)
        shop.sql(ORDERS, (NOW, days_ago(210)))
        shop.ok("install")

        move_statements, move_connections = count_run(shop, proxy)
        idle_statements, idle_connections = count_run(shop, proxy)

        assert shop.sql("SELECT id FROM orders") == [(0,)]
        assert shop.sql("SELECT tier, row_count FROM tiering.unit") == [("cold", 10)]
    assert 0 < move_statements <= move_max
    assert 0 < move_connections <= 6
    assert 0 < idle_statements <= idle_max
    assert 0 < idle_connections <= 2


def test_a_session_returns_to_the_pool_without_its_locks_and_its_timeout(settings):
    with closing(Postgres(settings.hot_pg_url, "hot")) as database:
        with database.transaction("read", "nothing", read_only=True) as first:
            execute(first, "SELECT")
        with database.session("lease", "a move") as session:
            execute(session, "SELECT pg_advisory_lock(1)")
            assert fetch_value(session, "SHOW transaction_read_only") == "off"
            assert fetch_value(session, "SHOW idle_session_timeout") == "75s"
        with database.transaction("read", "the locks") as last:
            assert last is session is first
            assert not last.autocommit
            assert fetch(last, "SELECT FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()") == []
            assert fetch_value(last, "SHOW idle_session_timeout") == "0"


def test_the_catalog_is_read_again_after_an_inspection(settings):
    with closing(Postgres(settings.hot_pg_url, "hot").connect()) as connection:
        with cache_catalog(connection):
            assert partition_column(connection, "public.ticks") is None
        execute(connection, "CREATE TABLE public.ticks (at date) PARTITION BY RANGE (at)")
        assert partition_column(connection, "public.ticks") == "at"
        with cache_catalog(connection):
            assert partition_column(connection, "public.ticks") == "at"


@pytest.mark.parametrize("is_old", [True, False], ids=["old", "terminated"])
def test_a_lease_takes_a_new_connection_if_the_idle_one_is_unfit(settings, is_old):
    with closing(Postgres(settings.hot_pg_url, "hot")) as database, closing(database.connect()) as administrator:
        age_seconds = 0 if is_old else math.inf
        database._pool = ConnectionPool(database._connect, ping_seconds=math.inf, read_age_seconds=age_seconds)
        with database.transaction("read", "the PID") as first:
            pid = first.get_backend_pid()
        if not is_old:
            execute(administrator, "SELECT pg_terminate_backend(%s, 600000)", (pid,))
        with database.session("lease", "a move") as session:
            assert fetch_value(session, "SELECT pg_backend_pid()") != pid
            assert fetch_value(session, "SHOW idle_session_timeout") == "75s"
