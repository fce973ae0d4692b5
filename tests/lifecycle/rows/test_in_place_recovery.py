"""An export in place through its deployment, and with a lost host or a failover right after it."""

from __future__ import annotations

import shutil

import pytest
from pydantic import SecretStr

from tests.suites.deployed.cases import Case
from tests.suites.deployed.project import deployed
from tests.support.servers.prefect_server import serve
from tests.support.setups.archived import archived
from tests.support.setups.in_place import ANY_SIZE, MORE_EVENTS, NO_WARM_TIER, count_exports, saved_files
from tests.support.setups.installation import NOW
from tests.support.setups.postgres_cluster import postgres_cluster
from tests.support.setups.shop import EVENTS, TABLES, OrdersInstallation

pytestmark = pytest.mark.slow

POLICY = """
shop: {warm_to_cold: 3mo, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  events: {class: shop, table: Shop.events, time_column: at, key: [id], unit: 1mo}
"""
BACKUPS = """backup_strategy:
  postgresql: {full: every 1h, log: continuous, retention: 7d}
  lake: {full: every 1h, retention: 7d}
"""


def move(shop):
    shop.move("events", "to-cold")


def test_deployment_exports_in_place_and_keeps_only_the_file(open_shop, stack, fresh_settings):
    shop = open_shop(EVENTS, MORE_EVENTS, NO_WARM_TIER)
    shop.sql("CREATE DATABASE prefect_in_place")
    with (
        serve(stack, "prefect_in_place", PREFECT_SERVER_SERVICES_SCHEDULER_ENABLED="false") as server,
        deployed(Case(POLICY, ()), fresh_settings, server.client) as project,
    ):
        project.run_deployment("warm-to-cold/shop", at=NOW.isoformat())
    assert (count_exports(shop), shop.count("events")) == (1, 1)
    totals = "SELECT count(*), sum(n)::text, sum(id * (n % 7))::text FROM events"
    assert shop.query(totals) == shop.twin(totals)

    [table] = saved_files(shop)
    [(table_bytes, file_bytes)] = shop.sql("SELECT pg_total_relation_size(%s), size_bytes FROM tiering.unit", (table,))
    assert table_bytes <= 1.05 * file_bytes + 100_000


def test_host_that_is_lost_right_after_the_move_is_recovered_without_its_lake():
    with archived() as site:
        shop = OrdersInstallation(site.directory)
        shop.policy = POLICY + BACKUPS
        shop.set_policy()
        shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        shop.both(TABLES + MORE_EVENTS)
        shop.ok("install")
        with site.streaming():
            for store in ("postgresql", "lake"):
                shop.ok("backup", store, "--no-prove")
            before_move = site.insert(1)
            move(shop)
            after_move = site.insert(2)
            site.insert(3)
        assert count_exports(shop) == 1
        totals = "SELECT count(*), sum(n)::text, sum(id * (n % 7))::text FROM events"

        for target, hot_count in ((after_move, 1), (before_move, 100_001)):
            for key in shop.lake_keys():
                shop.destroy_object(key)
            site.stack.kill("postgres")
            shutil.rmtree(site.data)
            recovered = shop.ok("recover", "--to", target, "--into", f"postgresql={site.data}", "--json")
            assert recovered.json["reconciled"]["lost_rows"] == 0
            assert shop.count("events") == hot_count
            assert shop.query(totals) == shop.twin(totals)


@pytest.mark.parametrize("is_replicated", [True, False])
def test_failover_right_after_the_move_loses_no_row(open_shop, fresh_settings, is_replicated):
    with postgres_cluster() as cluster:
        urls = dict.fromkeys(("hot_pg_url", "warm_pg_url"), SecretStr(cluster.url))
        shop = open_shop(EVENTS, "", NO_WARM_TIER, ANY_SIZE, settings=fresh_settings.model_copy(update=urls))
        cluster.await_replay()
        if not is_replicated:
            cluster.cut_off_standby()
        move(shop)
        assert count_exports(shop) == 1
        if is_replicated:
            cluster.await_replay()
        cluster.fail_over()

        assert shop.count("events") == (1 if is_replicated else 2001)
        shop.both("UPDATE events SET n = -1 WHERE id = 0" if is_replicated else "DELETE FROM events WHERE id = 7")
        move(shop)
        assert (count_exports(shop), shop.count("events")) == (1, 1)
        shop.assert_same_answer("events")
