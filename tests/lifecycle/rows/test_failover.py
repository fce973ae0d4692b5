"""Moves on a primary with a standby: after a switchover or failover, and beside a report on the standby."""

import threading
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import SecretStr

from flows.lifecycle import hot_to_warm
from flows.reconcile import reconcile
from tests.suites.history.flow_calls import call_flow
from tests.support.setups.installation import NOW
from tests.support.setups.postgres_cluster import postgres_cluster
from tests.support.setups.shop import EVENTS, PARENT_AND_CHILD
from tests.support.wait import wait_until
from tiering.backup import WalArchiveService
from tiering.context import open_current_stores
from tiering.lifecycle.integrity import declare_divergence

pytestmark = pytest.mark.slow

VIEW_TABLES = """SELECT DISTINCT refobjid FROM pg_depend JOIN pg_rewrite r ON r.oid = objid
                 WHERE ev_class IN ('history.events'::regclass, 'live.events'::regclass)"""
REPLAYED_LOCKS = f"""
    SELECT array_agg(DISTINCT refobjid::regclass::text) FROM pg_get_wal_records_info(%s, pg_current_wal_flush_lsn())
    JOIN ({VIEW_TABLES}) tables ON description ~ (' rel ' || refobjid || ' ')
    WHERE (resource_manager, record_type) = ('Standby', 'LOCK') GROUP BY xid::text ORDER BY min(start_lsn)"""


@pytest.fixture
def cluster():
    with postgres_cluster() as members:
        yield members


@pytest.fixture
def settings(cluster, fresh_settings):
    return fresh_settings.model_copy(update=dict.fromkeys(("hot_pg_url", "warm_pg_url"), SecretStr(cluster.url)))


def lose_in_failover(cluster, work):
    cluster.await_replay()
    cluster.cut_off_standby()
    work()
    cluster.fail_over()


def run_command(shop, _prefect):
    return shop.run("events")


def run_move_flow(shop, prefect):
    return call_flow(prefect, shop, hot_to_warm, dataset="events", at=NOW)


def run_reconcile_flow(shop, prefect):
    return call_flow(prefect, shop, reconcile, at=NOW, unattended=True)


@pytest.mark.parametrize("run", [run_command, run_move_flow, run_reconcile_flow])
def test_a_failover_that_loses_a_move_needs_no_person(open_shop, cluster, settings, run, session_prefect):
    shop = open_shop(EVENTS, settings=settings)
    lose_in_failover(cluster, lambda: shop.move("events", "hot-to-warm", "warm-to-cold"))
    assert shop.ok("reconcile", "--dry-run", "--json").json["divergences"]

    ran = run(shop, session_prefect)
    assert ran.code == 0, ran.err
    assert shop.ok("reconcile", "--dry-run", "--json").json["divergences"] == []
    shop.move("events", "hot-to-warm", "warm-to-cold")
    assert shop.count("events") == 1
    shop.assert_same_answer("events")


def test_lost_rows_a_later_restore_and_a_recovery_wait_for_a_person(open_shop, cluster, settings):
    def assert_refused():
        assert "tiering reconcile" in shop.run("events").err
        assert shop.sql("SELECT FROM tiering.mark WHERE is_settlement") == []

    shop = open_shop((*EVENTS, *PARENT_AND_CHILD), settings=settings)
    shop.move("events", "hot-to-warm")
    lose_in_failover(cluster, lambda: shop.move("orders", "hot-to-warm"))

    [(table,)] = shop.sql("SELECT location FROM tiering.unit")
    shop.sql(f"ALTER TABLE {table} SET SCHEMA twin")
    assert_refused()
    shop.sql(f"ALTER TABLE twin.{table.partition('.')[2]} SET SCHEMA warm")

    shop.sql("UPDATE tiering.mark SET made_at = made_at + '1 day'")  # as if a dump had been restored since
    assert_refused()
    shop.sql("UPDATE tiering.mark SET made_at = made_at - interval '1 day'")

    with shop.entered(), open_current_stores() as stores:
        declare_divergence(stores, "a recovery has begun")
    assert_refused()


def test_the_archiver_advances_its_slot_on_the_former_primary(open_shop, cluster, settings):
    has_slot = "SELECT FROM pg_replication_slots WHERE slot_name = 'tiering' AND restart_lsn >= %s"
    shop = open_shop(EVENTS, settings=settings)
    with shop.entered():
        service = WalArchiveService(print, full=False)
    stop = threading.Event()
    archiver = threading.Thread(target=service.run, args=(stop,))
    archiver.start()
    try:
        wait_until(lambda: service.result()["objects"], "WAL is archived")
        cluster.switch_over()
        shop.own("UPDATE events SET n = -n")
        [(lsn,)] = shop.sql("SELECT pg_current_wal_flush_lsn()")
        wait_until(lambda: cluster.sql(cluster.standby, has_slot, [lsn]), "the former primary's slot")
    finally:
        stop.set()
        archiver.join()


def test_the_monitor_names_the_members_whose_slot_is_out_of_reach(cluster):
    from tiering.monitor.slots import FORMER_PRIMARY, list_unreachable_members

    now = datetime.now(UTC)
    assert list_unreachable_members(SecretStr(cluster.url), now) == []
    assert list_unreachable_members(SecretStr(cluster.member_url(cluster.primary)), now) == []

    cluster.fail_over()
    one_address = SecretStr(cluster.member_url(cluster.primary))
    assert list_unreachable_members(SecretStr(cluster.url), now) == [f"127.0.0.1:{cluster.standby}"]
    assert list_unreachable_members(one_address, now) == [FORMER_PRIMARY]
    assert list_unreachable_members(one_address, now + timedelta(days=1)) == []


def test_a_replica_replays_few_exclusive_locks_under_a_history_view(open_shop):
    def locks_of(transition):
        [(lsn,)] = shop.sql("SELECT pg_current_wal_flush_lsn()")
        shop.move("events", transition)
        shop.own("UPDATE customers SET id = id")
        return [tables for (tables,) in shop.sql(REPLAYED_LOCKS, [lsn])]

    shop = open_shop(EVENTS, "", ("  events: {", "  events: {history_schema: history, cold_rows: read, "))
    shop.sql("CREATE EXTENSION pg_walinspect")
    # One adds the table that takes the rows, and one exchanges it for the warm copy.
    assert locks_of("hot-to-warm") == [["hot.events_sealed"], ["hot.events_sealed"]]
    assert locks_of("hot-to-warm") == []
    assert locks_of("warm-to-cold") == [["tiering_cold.events", "warm.events"]]
    assert locks_of("warm-to-cold") == []
