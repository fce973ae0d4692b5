"""A missing or absurd input does not make a metric look healthy."""

from contextlib import closing
from datetime import UTC, datetime

import psycopg2
import pytest
from psycopg2.extras import PhysicalReplicationConnection

from tests.support.move_units import NOW, cool
from tests.support.setups.table_dataset import own_policies
from tests.support.wait import wait_until
from tiering.model.watched import Series
from tiering.monitor.data import collect_data
from tiering.monitor.plan.alerts import BAR_AGE_MAX, HOUR
from tiering.monitor.plan.replicas import ReplicaTracker
from tiering.monitor.stores.collectors import collect_postgres
from tiering.stores.opening import open_stores
from tiering.stores.postgres.connection import Postgres, execute, fetch_value
from tiering.tradingagents.adoption.api import install_targets
from tiering.tradingagents.originals.stores.ledger import put_followed_until

pytestmark = pytest.mark.slow

BAR_AGE = Series("platform_bar_age")


@pytest.fixture
def stores(fresh_settings):
    with open_stores(fresh_settings, own_policies()) as opened:
        install_targets(opened, ["index_bars"])
        put_followed_until(opened, NOW)
        yield opened


def add_bar(stores, day):
    statement = "INSERT INTO hot.index_bars VALUES ('600519', 'CN', '1d', %s, 1, 1, 1, 1, 1, 1, 'test')"
    with stores.hot.transaction("add", "a bar") as connection:
        execute(connection, statement, (f"{day}T00:00Z",))


def test_bars_age_beyond_the_calendar(stores):
    add_bar(stores, "2127-01-03")  # a Friday
    assert collect_data(stores, datetime(2127, 1, 7, 12, tzinfo=UTC)).values[BAR_AGE] == 8 * HOUR


def test_a_bar_from_the_future_hides_no_stale_one(stores):
    add_bar(stores, "2025-07-11")
    add_bar(stores, "2052-07-11")
    values = collect_data(stores, datetime(2025, 7, 15, 12, tzinfo=UTC)).values
    assert values[BAR_AGE] == 8 * HOUR
    assert Series("data_freshness", "index_bars") not in values


def test_bars_stay_stale_after_the_last_has_left_the_hot_tier(stores):
    add_bar(stores, "2020-07-10")
    cool(stores, "index_bars")
    with stores.hot.transaction("count", "bars") as connection:
        assert fetch_value(connection, "SELECT count(*) FROM hot.index_bars") == 0
    assert collect_data(stores, NOW).values[BAR_AGE] > BAR_AGE_MAX


def test_a_replica_that_hangs_before_its_first_report_lags(fresh_settings):
    url = fresh_settings.hot_pg_url
    options = {"connection_factory": PhysicalReplicationConnection, "application_name": "hung"}
    with closing(Postgres(url, "pg")) as database, closing(psycopg2.connect(url.get_secret_value(), **options)) as hung:
        with database.transaction("write", "more WAL than a socket holds") as connection:
            start = fetch_value(connection, "SELECT pg_current_wal_flush_lsn()::text")
            execute(connection, "SELECT pg_logical_emit_message(true, 'test', repeat('x', 20000000))")
        hung.cursor().start_replication(start_lsn=start)
        replicas = ReplicaTracker("pg")
        lag = Series("replication_lag", "pg, hung")
        wait_until(lambda: lag in collect_postgres(database, "pg", replicas).values, "the replica")
        assert collect_postgres(database, "pg", replicas).values[lag] > 0
